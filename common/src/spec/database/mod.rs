//! Managed databases. A `[database.NAME]` section expands to an ordinary service whose spec has a [`Database`].
//!
//! The service runs one script, which the agent renders for the engine. [`command`] names its subcommands.

mod engine;
mod read;
#[cfg(test)]
mod tests;

pub use engine::{APPLICATION, Engine, EngineFacts};
pub use read::SERVICE_KEYS;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::build::toolchains::required_tool;
use super::check::Validator;
use super::error::printable;
use super::network::ExposedPort;
use super::{
    Constraint, Container, ContinuousDatabase, Driver, Kind, Port, VolumeMount, WorkloadSpec,
};
use crate::ids::Name;

/// The node attribute of agents that can run databases and resolve the references to them.
pub const ATTRIBUTE: &str = "agent.databases";
/// The node attribute of agents that can restore a backup as a new database.
pub const RESTORE_AS_ATTRIBUTE: &str = "agent.restore-as";
/// The label of a prefetched spec that the agent must start on empty data before the running server is replaced.
pub const TRIAL_LABEL: &str = "optimus-trial";
/// The default backup schedule. The jitter suits only this schedule, and is dropped with it.
pub const BACKUP_CRON: &str = "0 3 * * *";
pub const BACKUP_JITTER: crate::time::Span = crate::time::Span::secs(30 * 60);
/// The name of the script among a replica's config files.
pub const SCRIPT_FILE: &str = "database";
/// The prefix of password secrets. Users cannot set a secret with such a name.
const PASSWORD_PREFIX: &str = "OPTIMUS_DATABASE_";
const STANDBY_SUFFIX: &str = "_STANDBY";
/// The settings that a standby depends on, besides those that every database reserves.
const STANDBY_SETTINGS: [&str; 8] = [
    "primary_slot_name",
    "recovery_min_apply_delay",
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_timeline",
    "recovery_target_xid",
    "synchronous_commit",
];
/// Maximum number of settings, and of extensions.
const ENTRIES_MAX: usize = 100;
/// Maximum length of a setting's name or value, and of an extension's name.
const TEXT_MAX: usize = 1000;

/// The settings of a managed database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = DatabaseSpec)]
pub struct Database {
    pub engine: Engine,
    /// The major version, such as `17`, or `11.8` for MariaDB.
    pub version: String,
    /// The name of the secret that holds the application's password.
    pub password_secret: String,
    /// The driver that the user requires. If unset, the cluster chooses one when it creates the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<DatabaseDriver>,
    /// Engine settings, which replace those derived from the memory limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// The PostgreSQL extensions to create in the application's database.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extensions: Vec<String>,
    /// The name of the secret with which the standby connects. Set if the database has a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_secret: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DatabaseDriver {
    Process,
    Container,
}

impl DatabaseDriver {
    pub fn of(spec: &WorkloadSpec) -> Self {
        match spec.driver {
            Driver::Process => DatabaseDriver::Process,
            Driver::Container(_) => DatabaseDriver::Container,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            DatabaseDriver::Process => "process",
            DatabaseDriver::Container => "container",
        }
    }
}

impl std::str::FromStr for DatabaseDriver {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, ()> {
        let all = [DatabaseDriver::Process, DatabaseDriver::Container];
        all.into_iter()
            .find(|driver| driver.as_str() == text)
            .ok_or(())
    }
}

/// Returns the name of the secret that holds a database's password.
pub fn password_secret(database: &Name) -> String {
    let name = database.as_str().to_ascii_uppercase().replace('-', "_");
    format!("{PASSWORD_PREFIX}{name}_PASSWORD")
}

/// Returns the name of the secret that holds the password of a database's standby.
pub fn standby_secret(database: &Name) -> String {
    password_secret(database) + STANDBY_SUFFIX
}

/// Returns the database whose password, or whose standby's password, a secret holds.
pub fn password_owner(secret: &str) -> Option<Name> {
    let secret = secret.strip_suffix(STANDBY_SUFFIX).unwrap_or(secret);
    let name = secret
        .strip_prefix(PASSWORD_PREFIX)?
        .strip_suffix("_PASSWORD")?;
    let name = Name::new(name.to_ascii_lowercase().replace('_', "-")).ok()?;
    (password_secret(&name) == secret).then_some(name)
}

/// Returns the name of a database's volume, or `None` if it would be too long.
pub fn volume_name(database: &Name) -> Option<Name> {
    Name::new(format!("{database}-data")).ok()
}

/// Returns the command line that runs the database's script in its replica.
pub fn command(arguments: &[&str]) -> Vec<String> {
    let line = format!("exec /bin/sh \"$OPTIMUS_FILES/{SCRIPT_FILE}\" \"$@\"");
    ["/bin/sh", "-c", &line, SCRIPT_FILE]
        .iter()
        .chain(arguments)
        .map(|word| (*word).to_owned())
        .collect()
}

impl Database {
    /// Returns the names of the generated passwords.
    pub fn secrets(&self) -> impl Iterator<Item = &String> {
        [&self.password_secret]
            .into_iter()
            .chain(&self.standby_secret)
    }

    /// Returns the rules for a node that runs the database as a process.
    fn toolchain_constraints(&self) -> Vec<Constraint> {
        let Some((major, minor)) = self.engine.parse_version(&self.version) else {
            return vec![];
        };
        let next = match self.engine {
            Engine::Mariadb => format!("{major}.{}", minor + 1),
            _ => (major + 1).to_string(),
        };
        [format!(">= {}", self.version), format!("< {next}")]
            .iter()
            .filter_map(|range| {
                let rule = format!("toolchain.{} version {range}", self.engine);
                rule.parse().ok()
            })
            .collect()
    }
}

impl WorkloadSpec {
    /// Returns whether this is a database with a standby.
    pub fn has_standby(&self) -> bool {
        self.kind == Kind::Service
            && self
                .database
                .as_ref()
                .is_some_and(|database| database.standby_secret.is_some())
    }

    /// Sets everything in a database's spec that depends on its driver.
    pub fn set_database_driver(&mut self, driver: DatabaseDriver) {
        let Some(database) = &self.database else {
            return;
        };
        let engine = database.engine;
        let placement = &mut self.placement;
        placement
            .constraints
            .retain(|rule| required_tool(rule) != Some(engine.facts().name));
        placement.mounts.clear();
        if driver == DatabaseDriver::Process {
            placement
                .constraints
                .extend(database.toolchain_constraints());
            self.driver = Driver::Process;
            self.user = None;
            return;
        }
        let mut container = match &self.driver {
            Driver::Container(container) => Container::clone(container),
            Driver::Process => Container::from_image(engine.image(&database.version)),
        };
        // The script replaces the image's entrypoint.
        container.entrypoint = Some(vec!["/usr/bin/env".to_owned()]);
        container.explicit_stop_signal = true;
        self.driver = Driver::Container(Box::new(container));
        self.user = Some(engine.facts().image_user.to_owned());
        placement
            .mounts
            .extend(placement.volumes.first().map(|volume| VolumeMount {
                volume: volume.clone(),
                path: engine.image_volume(&database.version).to_owned(),
            }));
    }

    /// Gives a database a private port or, for nodes that have no private networks, a free host port. In both cases the
    /// server listens only on the loopback interface.
    pub fn set_database_port(&mut self, is_private: bool) {
        let Some(database) = &self.database else {
            return;
        };
        let port = database.engine.facts().port;
        if is_private {
            let moved = self
                .ports
                .drain(..)
                .map(|Port { name, .. }| ExposedPort { name, port });
            self.network.expose.extend(moved);
        } else {
            let moved = self
                .network
                .expose
                .drain(..)
                .map(|ExposedPort { name, .. }| Port { name, fixed: None });
            self.ports.extend(moved);
        }
        // A host port would make it a web service.
        self.network.ingress.default_url = is_private;
    }
}

/// Returns an error if a database's password secret or volume belongs to another name.
pub(super) fn name_error(name: &Name, spec: &WorkloadSpec) -> Option<String> {
    let database = spec.database.as_ref()?;
    let volume = volume_name(name);
    let is_own = database.password_secret == password_secret(name)
        && database
            .standby_secret
            .as_ref()
            .is_none_or(|secret| *secret == standby_secret(name))
        && volume.is_some()
        && spec.placement.volumes.first() == volume.as_ref();
    (!is_own).then(|| {
        format!(
            "database {name} must keep the volume {name}-data and the secret {}",
            password_secret(name)
        )
    })
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let Some(database) = spec.database.as_deref() else {
        return;
    };
    let Database {
        engine,
        version,
        password_secret: _,
        driver,
        settings,
        extensions,
        standby_secret,
    } = database;
    if standby_secret.is_some() {
        check_standby(rules, spec, database);
    }
    let facts = engine.facts();
    let title = facts.title;
    rules.require(engine.parse_version(version).is_some(), "version", || {
        let oldest = match facts.oldest {
            (major, 0) => major.to_string(),
            (major, minor) => format!("{major}.{minor}"),
        };
        format!(
            "`version` must be a major version of {title}, {oldest} or later, such as {}; to select an exact release, set `image`",
            facts.example_version
        )
    });
    let is_single = spec.kind == Kind::Service
        && spec.replicas.unwrap_or(1) <= 1
        && spec.autoscale.is_none()
        && spec.placement.shared.is_empty();
    rules.require(is_single, "replicas", || {
        "a database is a service with one replica, which alone uses its volume".into()
    });
    rules.require(
        spec.resources.memory_limit >= facts.memory_min,
        "memory",
        || {
            format!(
                "{title} needs a memory limit of at least {}; the default is \"{}\"",
                facts.memory_min, facts.memory
            )
        },
    );
    rules.require(
        driver.is_none_or(|driver| driver == DatabaseDriver::of(spec)),
        "driver",
        || "`driver = \"process\"` cannot be combined with `image` or `container`".into(),
    );
    let image = spec.container().map(|container| &container.image);
    if let Some(tag) = image.and_then(|image| official_tag(*engine, image)) {
        let is_same_version = tag
            .strip_prefix(version.as_str())
            .is_some_and(|rest| !rest.starts_with(|c: char| c.is_ascii_digit()));
        rules.require(is_same_version, "image", || {
            format!(
                "the image's tag `{}` is not {title} {}; use a tag that starts with the `version`",
                printable(tag),
                printable(version)
            )
        });
    }
    let continuous = spec.backup.as_ref().and_then(|policy| policy.continuous);
    rules.require(
        continuous.is_none()
            || (*engine == Engine::Postgres && continuous == Some(ContinuousDatabase::Postgres)),
        "backup.continuous",
        || format!("this `backup.continuous` does not work with {title}; remove it"),
    );
    rules.require(settings.len() <= ENTRIES_MAX, "settings", || {
        format!("at most {ENTRIES_MAX} settings are allowed")
    });
    for (name, value) in settings.iter().take(ENTRIES_MAX) {
        let shown = printable(name);
        rules.require_key(is_identifier(name), "settings", name, || {
            format!("`{shown}` is not the name of a setting")
        });
        let normalized = name.to_ascii_lowercase().replace('-', "_");
        let mut reserved = facts.reserved_settings.split_whitespace();
        rules.require_key(reserved.all(|known| known != normalized), "settings", name, || {
            format!("`{shown}` is set by Optimus, whose health checks or backups depend on it; remove it")
        });
        let is_one_line = value.len() <= TEXT_MAX && !value.contains(char::is_control);
        rules.require_entry(is_one_line, "settings", name, || {
            format!("the value of `{shown}` must be one line of at most {TEXT_MAX} bytes")
        });
    }
    rules.require(
        extensions.is_empty() || *engine == Engine::Postgres,
        "extensions",
        || format!("only PostgreSQL has `extensions`, and this database is {title}"),
    );
    let are_valid = extensions.len() <= ENTRIES_MAX && extensions.iter().all(|e| is_identifier(e));
    rules.require(are_valid, "extensions", || {
        format!("`extensions` must list at most {ENTRIES_MAX} names, such as \"pg_trgm\"")
    });
}

fn check_standby(rules: &mut Validator, spec: &WorkloadSpec, database: &Database) {
    rules.require(database.engine == Engine::Postgres, "standby", || {
        "only PostgreSQL can have a `standby`; `backup.failover_after` restores another engine on another node".into()
    });
    let restores = spec
        .backup
        .as_ref()
        .is_some_and(|policy| policy.failover_after.is_some());
    rules.require(!restores, "standby", || {
        "`backup.failover_after` would replace the standby's data by an older backup; remove it"
            .into()
    });
    rules.require(!spec.placement.exclusive, "standby", || {
        "`exclusive` would stop the database whenever the servers are unreachable, and a standby does not need it; remove it".into()
    });
    for (name, value) in database.settings.iter().take(ENTRIES_MAX) {
        let is_compatible = match name.to_ascii_lowercase().as_str() {
            "wal_level" => !value.eq_ignore_ascii_case("minimal"),
            "max_wal_senders" | "max_replication_slots" => {
                value.parse::<u32>().is_ok_and(|count| count >= 3)
            }
            name => !STANDBY_SETTINGS.contains(&name),
        };
        rules.require_key(is_compatible, "settings", name, || {
            format!(
                "this `{}` would keep the standby from having every commit; remove it",
                printable(name)
            )
        });
    }
}

/// Returns the tag of an image from the engine's official repository. An image that is pinned by digest has none.
fn official_tag(engine: Engine, image: &str) -> Option<&str> {
    let image = image.strip_prefix("docker.io/").unwrap_or(image);
    let image = image.strip_prefix("library/").unwrap_or(image);
    match image.strip_prefix(engine.facts().repository)? {
        "" => Some("latest"),
        rest => rest.strip_prefix(':'),
    }
}

/// Returns whether a name is safe in a configuration file, a shell script and an SQL identifier in quotes.
fn is_identifier(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    name.len() <= TEXT_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(is_plain)
}
