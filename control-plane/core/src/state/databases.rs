//! What the cluster stores about managed databases, beyond their specs.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::{DatabaseDriver, Engine};
use optimus_common::{DeploymentId, Name, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::command::DeployItem;
use super::{Pair, PairChange, PairHistory, Upgrade, UpgradeChange, VolumeKey, WrappedDataKey};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Databases {
    /// The formats of databases, until their volumes are deleted. They apply while a database is removed or has no stable release.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub retained: OrdMap<WorkloadKey, DataFormat>,
    /// The databases that have not confirmed their new password yet.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub rotations: OrdMap<WorkloadKey, PasswordRotation>,
    /// The roles of each database with a standby. A removed database keeps them, because only its standby may have the data.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub pairs: OrdMap<WorkloadKey, Pair>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub pair_histories: OrdMap<WorkloadKey, PairHistory>,
    /// What the last checkup found. A healthy database has no entry.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub faults: OrdMap<WorkloadKey, BTreeSet<DatabaseFault>>,
    /// The last change of each database's major version, until its volume is deleted.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub upgrades: OrdMap<WorkloadKey, Arc<Upgrade>>,
}

impl Databases {
    pub fn is_empty(&self) -> bool {
        self.retained.is_empty()
            && self.rotations.is_empty()
            && self.pairs.is_empty()
            && self.pair_histories.is_empty()
            && self.faults.is_empty()
            && self.upgrades.is_empty()
    }
}

/// Something that keeps the application from writing to its database, or soon will.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DatabaseFault {
    PasswordRejected,
    LoginRefused,
    DiskFull,
    MemoryFull,
    ReadOnly,
    ConnectionsExhausted,
    WraparoundImminent,
    DiskLow,
    MemoryHigh,
    ConnectionsHigh,
    WraparoundNear,
}

/// The properties of a database that its data files depend on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFormat {
    pub engine: Engine,
    pub version: String,
    pub driver: DatabaseDriver,
}

impl DataFormat {
    /// Returns `None` unless the workload is a database.
    pub fn of(spec: &WorkloadSpec) -> Option<Self> {
        let database = spec.database.as_ref()?;
        Some(DataFormat {
            engine: database.engine,
            version: database.version.clone(),
            driver: DatabaseDriver::of(spec),
        })
    }
}

impl std::fmt::Display for DataFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let title = self.engine.facts().title;
        write!(f, "{title} {} as a {}", self.version, self.driver.as_str())
    }
}

/// A database that a restore deploys once its data is in place, so that it can never start empty.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewDatabase {
    pub key: WorkloadKey,
    pub spec: Arc<WorkloadSpec>,
    pub deployment: DeploymentId,
    /// The principal who requested the restore, and so cannot approve the deployment. `apply` sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_by: Option<String>,
    /// Whether it takes the place of an existing database or volume of its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
}

impl NewDatabase {
    pub(crate) fn deploy_item(&self) -> DeployItem {
        DeployItem {
            key: self.key.clone(),
            spec: self.spec.clone(),
            source: None,
            deployment: self.deployment,
            file: None,
            provenance: Default::default(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordRotation {
    /// The version of the password's secret.
    pub version: u64,
    pub since: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum DatabaseChange {
    /// Stores a new password, and sends it to the database's replica.
    RotatePassword {
        sealed: Vec<u8>,
        data_key: WrappedDataKey,
        deployment: DeploymentId,
    },
    /// The database accepts `version` of its password, so its clients are restarted.
    PasswordChanged {
        version: u64,
        deployments: Vec<(Name, DeploymentId)>,
    },
    /// Changes nothing. It commits the audit entry before a user gets the password.
    RevealUrl,
    /// Changes the database's pair, if that still has this version.
    Pair {
        version: u64,
        change: PairChange,
    },
    /// Replaces the faults of the previous checkup.
    Checkup {
        faults: BTreeSet<DatabaseFault>,
    },
    Upgrade(UpgradeChange),
}

/// The reason why a database, or a reference in `env`, is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DatabaseError {
    #[error("{0} is not a database")]
    NotADatabase(WorkloadKey),
    #[error(
        "database {key} holds data of {from}, which cannot be opened by {to}. {}. If you have removed the database, \
         first create it again as {from}, or delete its data with `optimus volume rm {key}-data --files`",
        how_to_move(.key, .from, .to)
    )]
    FormatChanged {
        key: WorkloadKey,
        from: DataFormat,
        to: DataFormat,
    },
    #[error(
        "{0} cannot change between a database and an ordinary workload; use another name, and move the data with \
         `optimus db dump` or `optimus db import`"
    )]
    KindChanged(WorkloadKey),
    #[error(
        "{0} is a database, which has one replica, or two with `standby = true`; to give it more capacity, raise `cpu` or `memory`"
    )]
    NotScalable(WorkloadKey),
    #[error(
        "database {0} is not ready, or is being deployed; try again when `optimus status` shows it as ready"
    )]
    NotReady(WorkloadKey),
    #[error(
        "`env` of {key} refers to database {name}, which does not exist in that environment; deploy or promote its [database.{name}] section first, or together with it"
    )]
    NoSuchDatabase { key: WorkloadKey, name: Name },
    #[error("`env` of {key} refers to service {name}, which does not exist in that environment")]
    NoSuchService { key: WorkloadKey, name: Name },
    #[error(
        "`env` of {key} refers to the public URL of {name}, which has none; set a base domain (see `optimus help domains`), \
         or give {name} a `domain`. Only a service with an HTTP port gets a URL"
    )]
    NoPublicUrl { key: WorkloadKey, name: Name },
    #[error(
        "`env` of {key} refers to `own_port` of {name}, which has no port or gets another one in each replica; to connect to \
         it, use `{{{{ services.{name}.port }}}}`"
    )]
    NoOwnPort { key: WorkloadKey, name: Name },
    #[error("{0} already exists; choose another name, or remove it and its volume first")]
    NameInUse(WorkloadKey),
    #[error(
        "volume {0} already exists or is in use; choose another name, or delete it with `optimus volume rm {0} --files`"
    )]
    VolumeExists(VolumeKey),
    #[error(
        "a restore is creating database {0}; try again when `optimus backup` shows that it has ended"
    )]
    BeingRestored(WorkloadKey),
    #[error(
        "database {0} is changing its version; follow that with `optimus db upgrade {0}`, or cancel it with `--revert`"
    )]
    Upgrading(WorkloadKey),
    #[error(
        "release {release} of {key} is from another major version; to return to the old data, run `optimus db upgrade {key} --revert`"
    )]
    OtherVersion { key: WorkloadKey, release: u64 },
    #[error("cannot change the version of {key}: {why}")]
    Upgrade {
        key: WorkloadKey,
        why: super::UpgradeError,
    },
    #[error(
        "a new password of {key} would lock out the old replicas of {client}; finish or abort its deployment first"
    )]
    ClientRollingOut { key: WorkloadKey, client: Name },
}

fn how_to_move(key: &WorkloadKey, from: &DataFormat, to: &DataFormat) -> String {
    let name = &key.workload;
    let version = |format: &DataFormat| Engine::Postgres.parse_version(&format.version);
    let is_upgrade = from.engine == Engine::Postgres
        && (from.engine, from.driver) == (to.engine, to.driver)
        && version(from) < version(to);
    match is_upgrade {
        true => format!(
            "Run `optimus db upgrade {key} --to {}` first, then deploy again",
            to.version
        ),
        false => format!(
            "To move the data: add a second [database.NEW] and deploy, stop the clients, run `optimus db dump {name} | \
             optimus db import NEW --yes`, then refer to NEW in `env` and deploy again"
        ),
    }
}
