//! Stored secrets: encrypted values by version, and their data keys. Data keys are encrypted with the root key, which
//! is never part of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::database::password_owner;
use optimus_common::spec::{Kind, SecretGenerator, WorkloadSpec};
use optimus_common::{DeploymentId, Name, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Command, Release, State, Workload};

pub const SECRETS_MAX: usize = 10_000;
/// Number of versions kept per secret, in addition to those that stored releases use.
pub const VERSIONS_KEPT: usize = 10;
/// Maximum size of an encrypted value, including the encryption overhead.
pub const SEALED_MAX: usize = optimus_common::secret::SECRET_MAX + 64;

/// One environment of a project. Each has its own data key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretScope {
    pub project: Name,
    pub environment: Name,
}

impl SecretScope {
    /// Returns the scope of a workload's environment.
    pub fn for_workload(workload: &WorkloadKey) -> Self {
        SecretScope {
            project: workload.project.clone(),
            environment: workload.environment.clone(),
        }
    }

    /// Returns the scope for secrets that belong to no environment. A real environment with this name would share the
    /// data key, but nothing else.
    pub fn cluster() -> Self {
        let name = |text: &str| Name::new(text).expect("the literal is a valid name");
        SecretScope {
            project: name("optimus"),
            environment: name("cluster"),
        }
    }
}

impl fmt::Display for SecretScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.environment)
    }
}

/// The encrypted data key for an environment's secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedDataKey {
    /// Identifies the key without revealing it.
    pub id: Vec<u8>,
    /// The data key, encrypted with the root key.
    pub key_sealed: Vec<u8>,
    /// Identifies that root key, as in [`CaRotationState::root_key`](super::CaRotationState::root_key). Set only in
    /// commands, not in stored rows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub root_key: Vec<u8>,
}

/// Identifies a secret. Its name is unique within its environment and is a valid variable name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretKey {
    /// The environment that owns the secret.
    #[serde(rename = "vault")]
    pub scope: SecretScope,
    pub name: String,
}

impl fmt::Display for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.name, self.scope)
    }
}

impl SecretKey {
    /// Returns the key of the secret that a workload's spec calls `name`.
    pub fn for_workload(workload: &WorkloadKey, name: &str) -> Self {
        SecretKey {
            scope: SecretScope::for_workload(workload),
            name: name.to_owned(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// Number of the newest version. Numbers are never reused.
    pub newest: u64,
    /// Oldest first.
    pub versions: Vec<Arc<SecretVersion>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretVersion {
    pub number: u64,
    /// The value, encrypted with the environment's data key.
    pub sealed: Vec<u8>,
    pub created_at: Timestamp,
}

impl State {
    /// Returns the current version of each secret in `spec`. Missing secrets are omitted.
    pub fn secret_versions(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> BTreeMap<String, u64> {
        let newest = |name: &String| {
            Some((
                name.clone(),
                self.secrets
                    .get(&SecretKey::for_workload(key, name))?
                    .newest,
            ))
        };
        spec.all_secrets().into_iter().filter_map(newest).collect()
    }

    /// Returns the secrets that must be generated before a command deploys its workloads.
    pub fn secrets_to_generate(&self, command: &Command) -> BTreeMap<SecretKey, SecretGenerator> {
        let restored;
        let items = match command {
            Command::Backup {
                step: super::BackupStep::RestoreAs { database, .. },
                ..
            } => {
                restored = [database.deploy_item()];
                &restored[..]
            }
            Command::Deploy { items }
            | Command::DeployIf { items, .. }
            | Command::Promote { items, .. } => items.as_slice(),
            Command::Patch { item } => std::slice::from_ref(item),
            Command::If { then: inner, .. } | Command::Audited { command: inner, .. } => {
                return self.secrets_to_generate(inner);
            }
            Command::Admitted(admitted) => return self.secrets_to_generate(&admitted.command),
            _ => &[],
        };
        let all = items.iter().flat_map(|item| {
            let generators = item.spec.secret_generators();
            generators
                .map(|(name, generator)| (SecretKey::for_workload(&item.key, name), generator))
        });
        all.filter(|(key, _)| !self.secrets.contains_key(key))
            .collect()
    }

    /// Adds an empty secret for each that a command would generate. Only for a simulation, on a clone of the state.
    pub fn assume_generated_secrets(&mut self, command: &Command, at: Timestamp) {
        for key in self.secrets_to_generate(command).into_keys() {
            let version = SecretVersion {
                number: 1,
                sealed: vec![],
                created_at: at,
            };
            let secret = Secret {
                newest: 1,
                versions: vec![Arc::new(version)],
            };
            self.secrets.insert(key, Arc::new(secret));
        }
    }

    /// Returns an environment's secrets in name order, without scanning other secrets.
    pub fn secrets_in<'s>(
        &'s self,
        vault: &'s SecretScope,
    ) -> impl Iterator<Item = (&'s String, &'s Arc<Secret>)> + 's {
        let first = SecretKey {
            scope: vault.clone(),
            name: String::new(),
        };
        self.secrets
            .range(first..)
            .take_while(move |(key, _)| key.scope == *vault)
            .map(|(key, row)| (&key.name, row))
    }

    /// Expands `secrets = "all"` to the secrets that the spec names and all others in the environment. Excluded are
    /// variables that the spec sets other than by default, the passwords of databases and the credentials of backup buckets.
    pub fn all_secrets_for(&self, vault: &SecretScope, spec: &WorkloadSpec) -> Vec<String> {
        let mut backup_credentials = backup_credential_names(spec);
        for row in self.workloads_in(&vault.project, &vault.environment) {
            backup_credentials.extend(
                self.release(&row.key, row.release)
                    .into_iter()
                    .flat_map(|release| backup_credential_names(&release.spec)),
            );
        }
        let should_add = |name: &&String| {
            !spec.secrets.contains(name)
                && (!spec.env.contains_key(*name) || spec.runtime.env_defaults.contains(*name))
                && !backup_credentials.contains(*name)
                && password_owner(name).is_none()
        };
        let stored = self.secrets_in(vault).map(|(name, _)| name);
        let all: BTreeSet<&String> = stored.chain(spec.generated_secrets.keys()).collect();
        spec.secrets
            .iter()
            .chain(all.into_iter().filter(should_add))
            .cloned()
            .collect()
    }

    /// Returns the secrets that `secrets = "all"` adds to `file`, which has become `merged` through its overrides. An
    /// overridden variable hides a secret of its name.
    pub fn unlisted_secrets(
        &self,
        key: &WorkloadKey,
        file: &WorkloadSpec,
        merged: &WorkloadSpec,
    ) -> Vec<String> {
        let is_overridden = |name: &String| {
            (merged.env.get(name)).is_some_and(|value| file.env.get(name) != Some(value))
        };
        let mut names = self.all_secrets_for(&SecretScope::for_workload(key), file);
        names.retain(|name| !file.secrets.contains(name) && !is_overridden(name));
        names
    }

    /// Returns a release with the secrets that were stored since it expanded `secrets = "all"`.
    pub(crate) fn with_new_secrets(&self, release: &Release) -> Release {
        let mut updated = release.clone();
        if !release.spec.runtime.all_secrets {
            return updated;
        }
        for name in self.unlisted_secrets(&release.key, release.file_spec(), &release.spec) {
            // An override of the name is the user's own decision.
            let fields = [format!("env.{name}"), format!("secrets.{name}")];
            if (fields.iter()).any(|field| release.override_entries().contains_key(field)) {
                continue;
            }
            Arc::make_mut(&mut updated.spec).add_secret(&name);
            if let Some(overrides) = updated.overrides.as_mut().map(Arc::make_mut) {
                overrides.file.add_secret(&name);
                overrides.values.add_secret(&name);
            }
        }
        updated
    }

    /// Returns the version of a secret that a release's replicas receive.
    pub fn secret_of(
        &self,
        release: &Release,
        name: &str,
    ) -> Option<(SecretKey, &Arc<SecretVersion>)> {
        let key = SecretKey::for_workload(&release.key, name);
        let number = release.secrets.get(name)?;
        let version = self
            .secrets
            .get(&key)?
            .versions
            .iter()
            .find(|v| v.number == *number)?;
        Some((key, version))
    }

    /// Returns the workloads whose current release uses the secret.
    pub fn secret_readers<'s>(
        &'s self,
        key: &'s SecretKey,
    ) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        let workloads = self.workloads_in(&key.scope.project, &key.scope.environment);
        workloads
            .filter(move |row| !row.removing && self.release_uses_secret(key, row, row.release))
    }

    /// Returns the workloads that back up to a bucket which the secret opens, or that have backups there.
    pub fn backups_needing_secret(&self, key: &SecretKey) -> Vec<Name> {
        let SecretScope {
            project,
            environment,
        } = &key.scope;
        let mut found = BTreeSet::new();
        for row in self
            .workloads_in(project, environment)
            .filter(|row| !row.removing)
        {
            let release = self.release(&row.key, row.release);
            if release
                .is_some_and(|release| backup_credential_names(&release.spec).contains(&key.name))
            {
                found.insert(row.key.workload.clone());
            }
        }
        for (owner, row) in self.backups_in(project, environment) {
            let destinations: BTreeSet<&String> = row
                .points
                .iter()
                .filter_map(|point| point.to.as_ref())
                .collect();
            if credential_names(destinations).contains(&key.name) {
                found.insert(owner.workload.clone());
            }
        }
        found.into_iter().collect()
    }

    /// Returns the command that gives a workload the newest value of a secret. A refresh suffices for a secret in an
    /// updatable file. Unlike a restart, it also neither starts a stopped workload nor repeats a job.
    pub fn secret_rollout(
        &self,
        key: WorkloadKey,
        secret: &str,
        deployment: DeploymentId,
    ) -> Command {
        let needs_restart = self
            .workload(&key)
            .filter(|row| !row.stopped)
            .and_then(|row| self.release(&key, row.release))
            .is_some_and(|release| {
                release.spec.kind != Kind::Job && release.spec.restarts_for_secret(secret)
            });
        if needs_restart {
            Command::Restart { key, deployment }
        } else {
            Command::RefreshSecrets { key, deployment }
        }
    }

    fn release_uses_secret(&self, key: &SecretKey, row: &Workload, release: u64) -> bool {
        self.release(&row.key, release)
            .is_some_and(|r| r.spec.all_secrets().contains(&key.name))
    }

    /// Returns the kept releases that need the secret, by workload. A rollback may return to any of them.
    pub fn secret_releases(&self, key: &SecretKey) -> BTreeMap<Name, Vec<u64>> {
        let mut found: BTreeMap<Name, Vec<u64>> = BTreeMap::new();
        for row in self
            .workloads_in(&key.scope.project, &key.scope.environment)
            .filter(|row| !row.removing)
        {
            for release in self
                .releases_of(&row.key)
                .filter(|release| release.spec.all_secrets().contains(&key.name))
            {
                found
                    .entry(row.key.workload.clone())
                    .or_default()
                    .push(release.number);
            }
        }
        found
    }

    /// Returns a workload that may need the secret, through its target, stable, rollback or held release.
    pub fn secret_user<'s>(&'s self, key: &'s SecretKey) -> Option<&'s Arc<Workload>> {
        self.workloads_in(&key.scope.project, &key.scope.environment)
            .filter(|row| !row.removing)
            .find(|row| {
                let deployment = row
                    .deployment
                    .and_then(|id| self.deployments.get(&id))
                    .filter(|d| d.phase != DeploymentPhase::Succeeded);
                let held = self.held_deployment(row).map(|d| d.release);
                let releases = [
                    Some(row.release),
                    row.stable,
                    deployment.and_then(|d| d.from_release),
                    held,
                ];
                releases
                    .into_iter()
                    .flatten()
                    .any(|release| self.release_uses_secret(key, row, release))
            })
    }
}

/// Returns the names of the secrets that hold the credentials of a workload's backup buckets.
fn backup_credential_names(spec: &WorkloadSpec) -> BTreeSet<String> {
    let destinations = spec.backup.iter().flat_map(|policy| policy.destinations());
    credential_names(destinations)
}

fn credential_names<'a>(destinations: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    let keys = destinations
        .into_iter()
        .filter_map(|to| match BackupDestination::parse(to) {
            Ok(BackupDestination::S3(bucket)) => Some(bucket.secret_names()),
            _ => None,
        });
    keys.flatten().collect()
}
