//! Derives a database's configuration file from its limits and the user's settings.

use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::{Database, Engine};

/// The extensions that work only if the server loads them at startup.
const PRELOADED: [&str; 4] = ["pg_cron", "pg_stat_statements", "pgaudit", "timescaledb"];

/// A rewind and the WAL archive need recent WAL after a failover. A lost standby must neither fill the disk nor delay a
/// shutdown for long.
const REPLICATION: &str = "wal_keep_size = 256MB\n\
    max_slot_wal_keep_size = 2GB\n\
    wal_sender_timeout = 15s\n\
    wal_receiver_timeout = 15s\n\
    wal_receiver_status_interval = 1s\n\
    wal_retrieve_retry_interval = 500ms\n";

/// Returns the configuration file. The user's settings come last, and so replace the derived ones.
pub(super) fn render(spec: &WorkloadSpec, database: &Database) -> String {
    let mib = spec.resources.memory_limit.0 >> 20;
    let mut text = match database.engine {
        Engine::Postgres => postgres(spec, database, mib),
        Engine::Mariadb => mariadb(mib),
        Engine::Valkey | Engine::Redis => valkey(mib),
    };
    if spec.has_standby() {
        text += REPLICATION;
    }
    for (name, value) in &database.settings {
        let escaped = value.replace('\\', "\\\\");
        text += &match (database.engine, value.as_str()) {
            (Engine::Postgres, _) => format!("{name} = '{}'\n", escaped.replace('\'', "''")),
            (Engine::Mariadb, _) => format!("{name} = \"{}\"\n", escaped.replace('"', "\\\"")),
            // A value can be several arguments, so it is not quoted.
            (_, "true") => format!("{name} yes\n"),
            (_, "false") => format!("{name} no\n"),
            (_, "") => format!("{name} \"\"\n"),
            _ => format!("{name} {value}\n"),
        };
    }
    text
}

fn postgres(spec: &WorkloadSpec, database: &Database, mib: u64) -> String {
    let extensions = database.extensions.iter().map(String::as_str);
    let preloaded: Vec<&str> = extensions.filter(|name| PRELOADED.contains(name)).collect();
    // A container's /dev/shm has 64 MiB, which parallel queries exceed.
    let shared_memory = match spec.container() {
        Some(_) => "sysv",
        None => "posix",
    };
    // Without background workers, its jobs would need a password.
    let cron = match preloaded.contains(&"pg_cron") {
        true => "cron.database_name = 'app'\ncron.use_background_workers = on\n",
        false => "",
    };
    format!(
        "shared_buffers = {}MB\n\
         effective_cache_size = {}MB\n\
         maintenance_work_mem = {}MB\n\
         work_mem = {}MB\n\
         max_connections = {}\n\
         shared_preload_libraries = '{}'\n\
         dynamic_shared_memory_type = {shared_memory}\n\
         archive_timeout = 60\n\
         default_text_search_config = 'pg_catalog.english'\n\
         jit = off\n\
         log_checkpoints = off\n\
         log_min_duration_statement = 1s\n\
         log_parameter_max_length = 0\n\
         log_timezone = 'UTC'\n\
         timezone = 'UTC'\n\
         {cron}",
        mib / 4,
        mib * 3 / 4,
        (mib / 16).min(2048),
        (mib / 256).clamp(1, 64),
        (mib / 10).clamp(25, 400),
        preloaded.join(","),
    )
}

fn mariadb(mib: u64) -> String {
    // Sandboxes and container engines deny io_uring, which native AIO uses.
    format!(
        "[mariadbd]\n\
         innodb_buffer_pool_size = {}M\n\
         max_connections = {}\n\
         aria_pagecache_buffer_size = 16M\n\
         key_buffer_size = 8M\n\
         character_set_server = utf8mb4\n\
         innodb_use_native_aio = 0\n\
         max_allowed_packet = 64M\n",
        mib * 2 / 5,
        (mib / 8).clamp(25, 400),
    )
}

fn valkey(mib: u64) -> String {
    // A rewrite of the log forks the server, which can double its memory. Queues must not lose keys to eviction.
    format!(
        "maxmemory {}mb\n\
         maxmemory-policy noeviction\n\
         repl-diskless-sync-delay 0\n\
         save \"\"\n",
        mib / 2
    )
}
