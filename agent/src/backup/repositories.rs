//! Resolves backup destinations to repository locations on this node.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use optimus_common::WorkloadKey;
use optimus_common::backup::{
    BackupFailure, BackupRequest, FailureKind, Finding, NOT_MOUNTED, RepositoryAccess,
    RepositoryConfig, RepositoryStorage, S3Credentials, S3Location,
};
use optimus_common::protocol::RepositoryOpen;
use optimus_common::spec::backup::destination::{BackupDestination, Bucket};
use tokio::task::JoinSet;

use super::Backups;
use super::remote::Tunnel;

/// The tunnel tasks to repositories on other nodes. Dropping the set closes them.
pub(super) type Tunnels = JoinSet<()>;

/// Why this node cannot reach a repository or a WAL archive.
#[derive(Debug, thiserror::Error)]
pub(super) enum LocationError {
    #[error("directory {0} {NOT_MOUNTED}")]
    NotMounted(String),
    #[error("{0}")]
    Other(String),
}

impl From<String> for LocationError {
    fn from(message: String) -> Self {
        LocationError::Other(message)
    }
}

impl From<LocationError> for BackupFailure {
    fn from(error: LocationError) -> Self {
        let finding = matches!(error, LocationError::NotMounted(_)).then_some(Finding::NotMounted);
        BackupFailure::new(FailureKind::Storage, error.to_string()).with(finding)
    }
}

impl Backups {
    /// Returns the repository that a request refers to.
    pub(super) fn repository(
        &self,
        request: &BackupRequest,
        tunnels: &mut Tunnels,
    ) -> Result<RepositoryConfig, LocationError> {
        self.repository_at(
            request,
            request.to.as_deref(),
            request.access.as_ref(),
            request.first,
            tunnels,
        )
    }

    /// Returns the environment's repository at the destination `to`. With `may_create`, the repository may not exist
    /// yet.
    pub(super) fn repository_at(
        &self,
        request: &BackupRequest,
        to: Option<&str>,
        access: Option<&RepositoryAccess>,
        may_create: bool,
        tunnels: &mut Tunnels,
    ) -> Result<RepositoryConfig, LocationError> {
        let storage = self.resolve_storage(request, to, access, may_create, tunnels)?;
        let BackupRequest {
            password,
            previous_passwords,
            recovery,
            attached,
            limits,
            abandoned_runs,
            ..
        } = request;
        let password = password.clone();
        let previous_passwords = previous_passwords.clone();
        let recovery = recovery.clone();
        let abandoned_runs = abandoned_runs.clone();
        let is_this =
            |other: &String| to.is_some_and(|to| BackupDestination::is_same_repository(to, other));
        Ok(RepositoryConfig {
            storage,
            password,
            previous_passwords,
            recovery,
            attached_keys: attached.keys.clone(),
            read_only: attached.read_only.iter().any(is_this),
            limits: *limits,
            abandoned_runs,
        })
    }

    pub(super) fn resolve_storage(
        &self,
        backup_request: &BackupRequest,
        to: Option<&str>,
        access: Option<&RepositoryAccess>,
        may_create: bool,
        tunnels: &mut Tunnels,
    ) -> Result<RepositoryStorage, LocationError> {
        let project = backup_request.workload.project.as_str();
        let environment = backup_request.workload.environment.as_str();
        let base_dir = match (to.map(BackupDestination::parse).transpose()?, access) {
            (None, _) => self.local_backups_dir.clone(),
            (Some(BackupDestination::Directory(to)), _) => require_mounted(&to)?,
            (Some(BackupDestination::Node(_)), Some(RepositoryAccess::Local)) => {
                return Ok(RepositoryStorage::Hosted(
                    self.hosted_repository_dir(project, environment),
                ));
            }
            (Some(BackupDestination::Node(name)), Some(RepositoryAccess::Servers)) => {
                // One request may open several tunnels, each with its own socket.
                static NUMBER: AtomicU64 = AtomicU64::new(0);
                let number = NUMBER.fetch_add(1, Ordering::Relaxed);
                let tunnel = Tunnel::new(
                    &self.local_backups_dir.join(".ways"),
                    &format!("{}-{number}", backup_request.id),
                );
                let tunnel = tunnel
                    .map_err(|error| format!("failed to open a tunnel to node {name}: {error}"))?;
                let socket = tunnel.path().to_owned();
                let request = RepositoryOpen {
                    workload: backup_request.workload.clone(),
                    run: backup_request.id,
                    to: to.unwrap_or_default().to_owned(),
                };
                tunnels.spawn(tunnel.serve(
                    self.link.subscribe(),
                    Arc::clone(&self.tunneled),
                    request,
                ));
                return Ok(RepositoryStorage::Node { name, socket });
            }
            (
                Some(BackupDestination::S3(bucket)),
                Some(RepositoryAccess::Key { id, secret, token }),
            ) => {
                let credentials = S3Credentials::Key {
                    id: id.clone(),
                    secret: secret.clone(),
                    token: token.clone(),
                };
                return Ok(bucket_storage(
                    &backup_request.workload,
                    bucket,
                    None,
                    credentials,
                ));
            }
            (Some(BackupDestination::S3(bucket)), None) => {
                return Ok(self.storage_with_instance_role(&backup_request.workload, bucket)?);
            }
            (Some(destination), _) => {
                return Err(
                    format!("the server sent no connection details for {destination}").into(),
                );
            }
        };
        let dir = base_dir.join(project).join(environment);
        if may_create {
            let created = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir);
            created.map_err(|error| format!("failed to create {}: {error}", dir.display()))?;
        }
        Ok(RepositoryStorage::Directory(dir))
    }

    /// Resolves a bucket for which the environment has no access key.
    fn storage_with_instance_role(
        &self,
        key: &WorkloadKey,
        bucket: Bucket,
    ) -> Result<RepositoryStorage, String> {
        let allowed = self
            .instance_role
            .as_ref()
            .and_then(|role| Some((role, role.allowed_entry(&key.project, &bucket)?)));
        let Some((role, entry)) = allowed else {
            let [id, secret, _] = bucket.secret_names();
            return Err(format!(
                "no credentials for bucket {}; set the secrets {id} and {secret} in {}/{}, or allow this destination in \
                 [backup.instance_role] of the node's node.toml",
                bucket.name, key.project, key.environment
            ));
        };
        let endpoint = role.credentials_endpoint(|name| std::env::var(name).ok())?;
        Ok(bucket_storage(
            key,
            bucket,
            entry.region.as_deref(),
            S3Credentials::Role(endpoint),
        ))
    }
}

fn bucket_storage(
    key: &WorkloadKey,
    bucket: Bucket,
    fallback_region: Option<&str>,
    credentials: S3Credentials,
) -> RepositoryStorage {
    let (endpoint, region) = bucket.locate(fallback_region);
    let prefix = if bucket.prefix.is_empty() {
        String::new()
    } else {
        format!("{}/", bucket.prefix)
    };
    let prefix = format!("{prefix}{}/{}/", key.project, key.environment);
    RepositoryStorage::S3(S3Location {
        endpoint,
        region,
        bucket: bucket.name,
        prefix,
        credentials,
    })
}

/// Checks that a policy's directory exists. It is never created, because the mount point of an unmounted disk would
/// fill the wrong disk.
pub(super) fn require_mounted(dir: &str) -> Result<PathBuf, LocationError> {
    if Path::new(dir).is_dir() {
        Ok(PathBuf::from(dir))
    } else {
        Err(LocationError::NotMounted(dir.to_owned()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::staging::tests::test_request;
    use super::*;

    #[test]
    fn missing_directory_is_a_typed_finding() {
        let failure = BackupFailure::from(require_mounted("/no/such/disk").unwrap_err());
        assert_eq!(failure.findings, [Finding::NotMounted].into());
    }

    #[tokio::test]
    async fn tunnels_of_one_request_have_distinct_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let backups = Backups::new(
            dir.path(),
            &dir.path().join("volumes"),
            "\0",
            Default::default(),
        );
        let request = test_request(1);
        let socket_for = |to: &str, tunnels: &mut Tunnels| match backups
            .resolve_storage(
                &request,
                Some(to),
                Some(&RepositoryAccess::Servers),
                false,
                tunnels,
            )
            .unwrap()
        {
            RepositoryStorage::Node { socket, .. } => socket,
            other => panic!("{other:?}"),
        };
        // Each destination of a WAL archive has its own worker.
        let mut may_create = Tunnels::new();
        let mut second = Tunnels::new();
        assert_ne!(
            socket_for("node:host-a", &mut may_create),
            socket_for("node:host-b", &mut second)
        );
    }

    #[tokio::test]
    async fn instance_role_needs_the_consent_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let request = test_request(1);
        let resolve = |config: &str| {
            let backups = Backups::new(
                dir.path(),
                &dir.path().join("volumes"),
                "\0",
                toml::from_str(config).unwrap(),
            );
            backups.resolve_storage(
                &request,
                Some("s3://acme/optimus"),
                None,
                false,
                &mut Tunnels::new(),
            )
        };
        let refused = resolve("").unwrap_err().to_string();
        assert!(
            refused.contains("AWS_ACCESS_KEY_ID") && refused.contains("[backup.instance_role]"),
            "{refused}"
        );
        let role = "[instance_role]\nsource = 'ec2'\nendpoint = 'http://127.0.0.1:1'";
        let allowed = resolve(&format!(
            "{role}\ndestinations.{} = ['s3://acme?region=eu-west-1']",
            request.workload.project
        ));
        let Ok(RepositoryStorage::S3(location)) = allowed else {
            panic!("{allowed:?}")
        };
        assert!(
            location.region == "eu-west-1"
                && matches!(location.credentials, S3Credentials::Role(_)),
            "{location:?}"
        );
    }
}
