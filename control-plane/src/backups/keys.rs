//! Credentials for backup repositories, and how a node accesses each repository.

use std::sync::Arc;

use optimus_common::backup::place::{self, Bucket};
use optimus_common::backup::{Errand, Order, RecoveryAccess, Share, Way};
use optimus_common::env::Entropy;
use optimus_common::secret::SecretValue;
use optimus_common::spec::BackupPolicy;
use optimus_common::{NodeId, RunId, Timestamp, WorkloadKey};
use optimus_core::backups;
use optimus_core::state::{BackupRow, Command, SecretKey, SecretVersion, State, VaultKey};

use crate::identity::SecretBox;

/// Names under which the keys are sealed. The names of users' secrets cannot contain a dot.
const REPOSITORY: &str = "backup.repository";
const RECOVERY: &str = "backup.recovery";

/// Seals and opens repository passwords, the recovery key and bucket credentials.
#[derive(Clone)]
pub struct Keys(pub Arc<dyn SecretBox>);

/// The location of a repository: the node that accesses it and the backup destination.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    pub node: NodeId,
    pub to: Option<&'a String>,
}

impl Keys {
    fn open(&self, state: &State, at: VaultKey, name: &str, sealed: &[u8]) -> Result<SecretValue, String> {
        let version = SecretVersion { number: 1, sealed: sealed.to_vec(), created_at: Timestamp(0) };
        self.0.open(state, &SecretKey { vault: at, name: name.to_owned() }, &version).map_err(|error| error.to_string())
    }

    /// Returns the current and previous passwords of an environment's repositories.
    fn passwords(&self, state: &State, at: &VaultKey) -> Result<(SecretValue, Vec<SecretValue>), String> {
        let key = state.backup_keys.get(at).ok_or_else(|| format!("{at} has no key for backups yet"))?;
        let open = |sealed: &Vec<u8>| self.open(state, at.clone(), REPOSITORY, sealed);
        Ok((open(&key.sealed)?, key.former.iter().map(open).collect::<Result<_, _>>()?))
    }

    /// Returns how `node` accesses a destination. Bucket credentials are secrets of the environment.
    pub(super) fn way(&self, state: &State, environment: &VaultKey, node: NodeId, to: Option<&str>) -> Result<Option<Way>, String> {
        if let Some(keeper) = backups::keeper_for(state, to) {
            return Ok(Some(if keeper? == node { Way::Here } else { Way::Servers }));
        }
        let Some(Ok(place::Place::S3(bucket))) = to.map(place::Place::read) else { return Ok(None) };
        let secret = |name: String| {
            let key = SecretKey { vault: environment.clone(), name };
            let version = state.secrets.get(&key).and_then(|secret| secret.versions.last());
            let version = version.ok_or_else(|| format!("there is no secret {key}, which opens the bucket {}", bucket.name))?;
            self.0.open(state, &key, version).map_err(|error| error.to_string())
        };
        let (id, key) = Bucket::secrets(&bucket);
        Ok(Some(Way::Key { id: secret(id)?, secret: secret(key)? }))
    }

    /// Builds the command that rotates the password of an environment's repositories.
    pub fn replace(&self, state: &State, environment: VaultKey, entropy: &dyn Entropy) -> Result<Command, String> {
        let mut command = self.first(state, environment, entropy)?;
        if let Command::SetBackupKey { replace, .. } = &mut command {
            *replace = true;
        }
        Ok(command)
    }

    /// Builds the command that sets a random password for an environment's repositories if they have none.
    pub(super) fn first(&self, state: &State, environment: VaultKey, entropy: &dyn Entropy) -> Result<Command, String> {
        let mut random = [0u8; 32];
        entropy.fill(&mut random);
        let password = random.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        self.set(state, Some(environment), REPOSITORY, &password)
    }

    /// Returns the data derived from the recovery key, if there is one.
    pub fn recovery(&self, state: &State) -> Result<Option<RecoveryAccess>, String> {
        let Some(key) = &state.recovery_key else { return Ok(None) };
        let text = self.open(state, VaultKey::of_the_cluster(), RECOVERY, &key.sealed)?;
        serde_json::from_str(text.reveal()).map(Some).map_err(|_| "what the recovery key comes to is damaged".to_owned())
    }

    /// Builds the command that stores the data derived from the recovery key.
    pub fn set_recovery(&self, state: &State, access: &RecoveryAccess) -> Result<Command, String> {
        let text = serde_json::to_string(access).map_err(|error| error.to_string())?;
        self.set(state, None, RECOVERY, &text)
    }

    fn set(&self, state: &State, environment: Option<VaultKey>, name: &str, text: &str) -> Result<Command, String> {
        let value = SecretValue::new(text.to_owned()).map_err(|error| error.to_string())?;
        let at = SecretKey { vault: environment.clone().unwrap_or_else(VaultKey::of_the_cluster), name: name.to_owned() };
        let (sealed, vault) = self.0.seal(state, &at, &value).map_err(|error| error.to_string())?;
        Ok(Command::SetBackupKey { environment, sealed, vault, replace: false })
    }

    /// Builds the request for the agent that works on the repository at `location`.
    pub fn order(&self, state: &State, key: &WorkloadKey, id: RunId, number: u64, place: Place<'_>, task: Errand) -> Result<Order, String> {
        let Place { node, to } = place;
        let environment = VaultKey::of(key);
        let (password, former) = match task {
            // WAL segments are already encrypted, even before the first backup creates a password.
            Errand::Log { .. } => (SecretValue::new("none".to_owned()).map_err(|error| error.to_string())?, vec![]),
            _ => self.passwords(state, &environment)?,
        };
        Ok(Order {
            id,
            number,
            workload: key.clone(),
            to: to.cloned(),
            way: self.way(state, &environment, node, to.map(String::as_str))?,
            log_to: backups::policy(state, key).map_or_else(|| to.cloned(), |(_, policy)| policy.to.clone()),
            first: matches!(task, Errand::Backup { .. }) && is_new(state, &environment, place),
            password,
            former,
            recovery: self.recovery(state)?,
            share: backups::policy(state, key).map_or_else(Share::default, |(_, policy)| share_of(policy)),
            lost: state.backups.get(key).map(|row| row.lost()).unwrap_or_default(),
            called_off: false,
            task,
        })
    }
}

fn share_of(policy: &BackupPolicy) -> Share {
    Share { rate: policy.rate.map(|rate| rate.0), cpu: policy.cpu, io: policy.io }
}

/// Whether the state knows of no backup of the environment in this repository.
pub(super) fn is_new(state: &State, environment: &VaultKey, Place { node, to }: Place<'_>) -> bool {
    let local = place::Place::is_local(to.map(String::as_str));
    let there = |(other, row): (&WorkloadKey, &Arc<BackupRow>)| {
        VaultKey::of(other) == *environment && row.points.iter().any(|point| point.to.as_ref() == to && (!local || point.node == node))
    };
    !state.backups.iter().any(there)
}
