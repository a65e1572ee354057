//! Credentials for backup repositories, and how a node accesses each repository.

use std::sync::Arc;

use optimus_api_types::v1::BucketCredentials;
use optimus_common::backup::{
    AttachedAccess, BackupLimits, BackupOperation, BackupRequest, DerivedRecoveryKey, Inspection,
    RepositoryAccess,
};
use optimus_common::env::Entropy;
use optimus_common::secret::SecretValue;
use optimus_common::spec::BackupPolicy;
use optimus_common::spec::backup::destination;
use optimus_common::{NodeId, RunId, Timestamp, WorkloadKey};
use optimus_core::backups;
use optimus_core::state::{
    AttachedRepository, BackupRow, BucketSettings, Command, SecretKey, SecretScope, SecretVersion,
    State, WrappedDataKey,
};

use crate::identity::SecretBox;

/// Names under which the keys are sealed. The names of users' secrets cannot contain a dot.
const REPOSITORY: &str = "backup.repository";
const RECOVERY: &str = "backup.recovery";
const ATTACHED: &str = "backup.attached";
const BUCKET_CREDENTIALS: &str = "backup.bucket";
const BUCKET_IDENTITY: &str = "backup.state";

/// Seals and opens repository passwords, the recovery key and bucket credentials.
#[derive(Clone)]
pub struct BackupKeys(pub Arc<dyn SecretBox>);

/// The location of a repository: the node that accesses it and the backup destination.
#[derive(Debug, Clone, Copy)]
pub struct RepositoryLocation<'a> {
    pub node: NodeId,
    pub to: Option<&'a String>,
}

impl BackupKeys {
    fn open(
        &self,
        state: &State,
        scope: SecretScope,
        name: &str,
        sealed: &[u8],
    ) -> Result<SecretValue, String> {
        let version = SecretVersion {
            number: 1,
            sealed: sealed.to_vec(),
            created_at: Timestamp(0),
        };
        self.0
            .open(
                state,
                &SecretKey {
                    scope,
                    name: name.to_owned(),
                },
                &version,
            )
            .map_err(|error| error.to_string())
    }

    /// Returns the current and previous passwords of an environment's repositories.
    fn passwords(
        &self,
        state: &State,
        scope: &SecretScope,
    ) -> Result<(SecretValue, Vec<SecretValue>), String> {
        let key = state
            .backup_keys
            .get(scope)
            .ok_or_else(|| format!("{scope} has no backup key yet"))?;
        let open = |sealed: &Vec<u8>| self.open(state, scope.clone(), REPOSITORY, sealed);
        Ok((
            open(&key.sealed)?,
            key.previous_passwords
                .iter()
                .map(open)
                .collect::<Result<_, _>>()?,
        ))
    }

    /// Returns the credentials of the cluster's bucket.
    pub fn bucket_credentials(
        &self,
        state: &State,
        settings: &BucketSettings,
    ) -> Result<BucketCredentials, String> {
        let sealed = &settings.sealed_credentials;
        let text = self.open(state, SecretScope::cluster(), BUCKET_CREDENTIALS, sealed)?;
        serde_json::from_str(text.reveal())
            .map_err(|_| "the stored credentials of the bucket are corrupt".to_owned())
    }

    /// Returns the age identity of the state in the cluster's bucket.
    pub fn bucket_identity(
        &self,
        state: &State,
        settings: &BucketSettings,
    ) -> Result<SecretValue, String> {
        let sealed = &settings.sealed_identity;
        self.open(state, SecretScope::cluster(), BUCKET_IDENTITY, sealed)
    }

    pub fn seal_bucket_identity(
        &self,
        state: &State,
        identity: &SecretValue,
    ) -> Result<(Vec<u8>, WrappedDataKey), String> {
        self.seal(
            state,
            SecretScope::cluster(),
            BUCKET_IDENTITY,
            identity.reveal(),
        )
    }

    /// Returns the name under which the credentials of the cluster's bucket are sealed, and the value to seal.
    pub fn bucket_secret(
        credentials: &BucketCredentials,
    ) -> Result<(SecretKey, SecretValue), String> {
        let text = serde_json::to_string(credentials).map_err(|error| error.to_string())?;
        let key = SecretKey {
            scope: SecretScope::cluster(),
            name: BUCKET_CREDENTIALS.to_owned(),
        };
        Ok((
            key,
            SecretValue::new(text).map_err(|error| error.to_string())?,
        ))
    }

    /// Returns how `node` accesses a destination. Except for the cluster's bucket, credentials are secrets of the
    /// environment.
    pub(super) fn repository_access(
        &self,
        state: &State,
        environment: &SecretScope,
        node: NodeId,
        to: Option<&str>,
    ) -> Result<Option<RepositoryAccess>, String> {
        if let Some(host) = backups::repository_host(state, to) {
            return Ok(Some(if host? == node {
                RepositoryAccess::Local
            } else {
                RepositoryAccess::Servers
            }));
        }
        // The options must match too, or a project file could send the credentials to another endpoint.
        let cluster_bucket = state.bucket.as_ref().map(|bucket| &bucket.settings);
        if let Some(settings) = cluster_bucket.filter(|settings| to == Some(settings.to.as_str())) {
            let credentials = self.bucket_credentials(state, settings)?;
            return Ok(Some(RepositoryAccess::Key {
                id: credentials.access_key_id,
                secret: credentials.secret_access_key,
                token: credentials.session_token,
            }));
        }
        let Some(Ok(destination::BackupDestination::S3(bucket))) =
            to.map(destination::BackupDestination::parse)
        else {
            return Ok(None);
        };
        let secret = |name: &str| {
            let key = SecretKey {
                scope: environment.clone(),
                name: name.to_owned(),
            };
            let version = state
                .secrets
                .get(&key)
                .and_then(|secret| secret.versions.last());
            version
                .map(|version| {
                    self.0
                        .open(state, &key, version)
                        .map_err(|error| error.to_string())
                })
                .transpose()
        };
        let [id_name, key_name, token_name] = bucket.secret_names();
        let missing = |name: &str| {
            format!(
                "secret {name} not found in {environment}; it is required to access bucket {}",
                bucket.name
            )
        };
        let (id, key) = match (secret(&id_name)?, secret(&key_name)?) {
            (Some(id), Some(key)) => (id, key),
            (None, None) => return Ok(None), // the node decides whether its instance role may be used
            (None, Some(_)) => return Err(missing(&id_name)),
            (Some(_), None) => return Err(missing(&key_name)),
        };
        Ok(Some(RepositoryAccess::Key {
            id,
            secret: key,
            token: secret(&token_name)?,
        }))
    }

    /// Builds the command that rotates the password of an environment's repositories.
    pub fn rotate_password(
        &self,
        state: &State,
        environment: SecretScope,
        entropy: &dyn Entropy,
    ) -> Result<Command, String> {
        let mut command = self.create_password(state, environment, entropy)?;
        if let Command::SetBackupKey { replace, .. } = &mut command {
            *replace = true;
        }
        Ok(command)
    }

    /// Builds the command that sets a random password for an environment's repositories if they have none.
    pub fn create_password(
        &self,
        state: &State,
        environment: SecretScope,
        entropy: &dyn Entropy,
    ) -> Result<Command, String> {
        let mut random = [0u8; 32];
        entropy.fill(&mut random);
        let password = random
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>();
        self.seal_command(state, Some(environment), REPOSITORY, &password)
    }

    /// Returns the data derived from the recovery key, if there is one.
    pub fn recovery_access(&self, state: &State) -> Result<Option<DerivedRecoveryKey>, String> {
        let Some(key) = &state.recovery_key else {
            return Ok(None);
        };
        let text = self.open(state, SecretScope::cluster(), RECOVERY, &key.sealed)?;
        serde_json::from_str(text.reveal())
            .map(Some)
            .map_err(|_| "the stored data derived from the recovery key is corrupt".to_owned())
    }

    /// Builds the command that stores the data derived from the recovery key.
    pub fn set_recovery(
        &self,
        state: &State,
        access: &DerivedRecoveryKey,
    ) -> Result<Command, String> {
        let text = serde_json::to_string(access).map_err(|error| error.to_string())?;
        self.seal_command(state, None, RECOVERY, &text)
    }

    /// Builds the command that lets an environment open the repository at `to` with another cluster's recovery key.
    pub fn attach(
        &self,
        state: &State,
        environment: &SecretScope,
        to: &str,
        key: &DerivedRecoveryKey,
        read_only: bool,
    ) -> Result<Command, String> {
        let text = serde_json::to_string(key).map_err(|error| error.to_string())?;
        let (sealed_key, data_key) = self.seal(state, environment.clone(), ATTACHED, &text)?;
        Ok(Command::AttachRepository {
            environment: environment.clone(),
            repository: AttachedRepository {
                to: to.to_owned(),
                sealed_key,
                read_only,
            },
            data_key,
        })
    }

    /// Returns the keys of the environment's attached repositories, and those in which `task` must not write.
    fn attached_access(
        &self,
        state: &State,
        key: &WorkloadKey,
        to: Option<&String>,
        task: &BackupOperation,
    ) -> Result<AttachedAccess, String> {
        let environment = SecretScope::for_workload(key);
        // Before a restore, these two run only if a user moves a volume or removes a backup.
        let is_write = matches!(
            task,
            BackupOperation::Backup { .. } | BackupOperation::Forget { .. }
        );
        let awaiting = state.backups.get(key).filter(|row| row.awaits_restore());
        let mut access = AttachedAccess {
            is_rehearsal: backups::read_only_pause(state, key).is_some(),
            ..AttachedAccess::default()
        };
        let copied_to = match task {
            BackupOperation::Copy { to, .. } => Some(to),
            _ => None,
        };
        let used = to.into_iter().chain(copied_to);
        (access.read_only).extend(used.filter(|to| state.is_foreign_bucket(to)).cloned());
        let attached = backups::attached_repositories(state, &environment);
        // The same recovery key opens the other cluster's other destinations. They may have newer backups, which a
        // backup by this cluster would hide.
        let is_attached = |to: &String| {
            (attached.iter())
                .any(|found| destination::BackupDestination::is_same_repository(&found.to, to))
        };
        let adopts_repository = matches!(
            task,
            BackupOperation::Backup { .. }
                | BackupOperation::ShipWal { .. }
                | BackupOperation::Inspect(Inspection::Password | Inspection::AddRecoveryKey)
        );
        if adopts_repository && to.is_some_and(|to| !is_attached(to)) {
            return Ok(access);
        }
        for repository in attached {
            let text = self.open(state, environment.clone(), ATTACHED, &repository.sealed_key)?;
            let derived = serde_json::from_str(text.reveal())
                .map_err(|_| format!("the stored key of {} is corrupt", repository.to))?;
            access.keys.push(derived);
            if repository.read_only || (awaiting.is_some() && !is_write) {
                access.read_only.push(repository.to.clone());
            }
        }
        Ok(access)
    }

    fn seal(
        &self,
        state: &State,
        scope: SecretScope,
        name: &str,
        text: &str,
    ) -> Result<(Vec<u8>, WrappedDataKey), String> {
        let value = SecretValue::new(text.to_owned()).map_err(|error| error.to_string())?;
        let name = name.to_owned();
        self.0
            .seal(state, &SecretKey { scope, name }, &value)
            .map_err(|error| error.to_string())
    }

    fn seal_command(
        &self,
        state: &State,
        environment: Option<SecretScope>,
        name: &str,
        text: &str,
    ) -> Result<Command, String> {
        let scope = environment.clone().unwrap_or_else(SecretScope::cluster);
        let (sealed, data_key) = self.seal(state, scope, name, text)?;
        Ok(Command::SetBackupKey {
            environment,
            sealed,
            data_key,
            replace: false,
        })
    }

    /// Builds the request for the agent that works on the repository at `location`.
    pub fn build_request(
        &self,
        state: &State,
        key: &WorkloadKey,
        id: RunId,
        number: u64,
        location: RepositoryLocation<'_>,
        task: BackupOperation,
    ) -> Result<BackupRequest, String> {
        let RepositoryLocation { node, to } = location;
        let environment = SecretScope::for_workload(key);
        let needs_password = match &task {
            // WAL segments are already encrypted, even before the first backup creates a password.
            BackupOperation::ShipWal { handover, .. } => !handover.is_empty(),
            BackupOperation::Inspect(_) => state.backup_keys.contains_key(&environment),
            _ => true,
        };
        let (password, previous_passwords) = if needs_password {
            self.passwords(state, &environment)?
        } else {
            let none = SecretValue::new("none".to_owned()).map_err(|error| error.to_string())?;
            (none, vec![])
        };
        Ok(BackupRequest {
            id,
            number,
            workload: key.clone(),
            to: to.cloned(),
            access: self.repository_access(state, &environment, node, to.map(String::as_str))?,
            wal_destination: backups::policy(state, key)
                .map_or_else(|| to.cloned(), |(_, policy)| policy.to.clone()),
            first: matches!(
                task,
                BackupOperation::Backup { .. } | BackupOperation::ShipWal { .. }
            ) && is_empty_repository(state, &environment, location),
            password,
            previous_passwords,
            recovery: self.recovery_access(state)?,
            attached: self.attached_access(state, key, to, &task)?,
            limits: backups::policy(state, key)
                .map_or_else(BackupLimits::default, |(_, policy)| limits_of(policy)),
            abandoned_runs: state
                .backups
                .get(key)
                .map(|row| row.lost())
                .unwrap_or_default(),
            cancelled: false,
            fetch_only: false,
            new_database_volume: None,
            replaced_database: None,
            must_reach: None,
            granted_directories: optimus_core::backups::host_paths::granted(state, key),
            before: None,
            timeline: None,
            spares_disk: None,
            has_moved_away: backups::is_sqlite_elsewhere(state, key, node),
            expected_wal: optimus_core::backups::expected_wal(state, key, to, &task),
            task,
        })
    }
}

fn limits_of(policy: &BackupPolicy) -> BackupLimits {
    BackupLimits {
        rate: policy.rate.map(|rate| rate.0),
        cpu: policy.cpu,
        io: policy.io,
    }
}

/// Whether the state knows of no backup of the environment in this repository.
pub fn is_empty_repository(
    state: &State,
    environment: &SecretScope,
    RepositoryLocation { node, to }: RepositoryLocation<'_>,
) -> bool {
    let local = destination::BackupDestination::is_local(to.map(String::as_str));
    let has_backup_in_repository = |(workload_key, row): (&WorkloadKey, &Arc<BackupRow>)| {
        SecretScope::for_workload(workload_key) == *environment
            && row
                .points
                .iter()
                .any(|point| point.to.as_ref() == to && (!local || point.node == node))
    };
    !state.backups.iter().any(has_backup_in_repository)
}
