//! The files with which a replica runs a managed database: its script, its settings and its password.
//!
//! The script is `common.sh` followed by the engine's file. The control plane and the CLI know only its subcommands.
//!
//! Durability cannot be turned off at run time: the health check undoes `CONFIG SET appendonly no`, and `ALTER SYSTEM` has no
//! effect on `fsync` and `full_page_writes`. Valkey and Redis start with more than `settings.databases` if their data needs it.
//! Redis loads its bundled modules if its memory limit is at least 128 MiB.

mod settings;

use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::{Database, Engine, SCRIPT_FILE};

/// Returns the name and content of each file of a database, or none for another workload. `volume_variable` names the
/// environment variable with the path of its volume.
pub fn files(spec: &WorkloadSpec, volume_variable: &str) -> Vec<(&'static str, String)> {
    let Some(database) = spec.database.as_deref() else {
        return vec![];
    };
    let mut files = vec![
        (SCRIPT_FILE, script(spec, database, volume_variable)),
        ("settings", settings::render(spec, database)),
    ];
    // Without the secret, the driver refuses to start the replica.
    let password = spec.secret_values.get(&database.password_secret);
    files.extend(password.map(|value| ("password", value.reveal().to_owned())));
    let password = database
        .standby_secret
        .as_ref()
        .and_then(|name| spec.secret_values.get(name));
    files.extend(password.map(|value| ("standby-password", value.reveal().to_owned())));
    files
}

/// Returns the command line that runs a subcommand of this agent's script. The file in a replica may be from the agent
/// that started it.
pub fn current_command(
    spec: &WorkloadSpec,
    volume_variable: &str,
    subcommand: &str,
) -> Option<Vec<String>> {
    let script = script(spec, spec.database.as_deref()?, volume_variable);
    let argv = ["/bin/sh", "-c", &script, SCRIPT_FILE, subcommand];
    Some(argv.map(str::to_owned).to_vec())
}

/// Returns the command that must precede a backup or a stop, if the engine lets its clients turn persistence off.
/// `variable_name` maps a volume to the environment variable with its path.
pub fn persist_command(
    spec: &WorkloadSpec,
    variable_name: fn(&str) -> String,
) -> Option<Vec<String>> {
    match spec.database.as_deref()?.engine {
        Engine::Postgres | Engine::Mariadb => None,
        Engine::Valkey | Engine::Redis => {
            let volume = variable_name(spec.placement.volumes.first()?.as_str());
            current_command(spec, &volume, "complete-log")
        }
    }
}

/// Validation restricts the interpolated values to characters that need no quoting.
fn script(spec: &WorkloadSpec, database: &Database, volume_variable: &str) -> String {
    let functions = match database.engine {
        Engine::Postgres if spec.has_standby() => concat!(
            include_str!("postgres.sh"),
            include_str!("postgres_upgrade.sh"),
            include_str!("standby.sh"),
            include_str!("standby_archive.sh"),
            include_str!("standby_watch.sh")
        ),
        Engine::Postgres => concat!(
            include_str!("postgres.sh"),
            include_str!("postgres_upgrade.sh")
        ),
        Engine::Mariadb => concat!(
            include_str!("mariadb.sh"),
            include_str!("mariadb_dump.sh"),
            include_str!("mariadb_backup.sh")
        ),
        Engine::Valkey | Engine::Redis => include_str!("valkey.sh"),
    };
    let archives_wal = spec.backup.iter().any(|policy| policy.continuous.is_some());
    format!(
        "ENGINE={}\nVERSION={}\nVOLUME=${{{volume_variable}:?the replica has no volume}}\nMEMORY_MIB={}\nEXTENSIONS='{}'\nARCHIVES_WAL={}\n{}{functions}main \"$@\"\n",
        database.engine,
        database.version,
        spec.resources.memory_limit.0 >> 20,
        database.extensions.join(" "),
        if archives_wal { "1" } else { "" },
        include_str!("common.sh"),
    )
}
