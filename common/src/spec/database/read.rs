//! Expands the `[database.NAME]` sections of a project file to services.

use serde_json::json;

use super::{
    BACKUP_CRON, BACKUP_JITTER, Database, DatabaseDriver, Engine, command, password_secret,
    standby_secret, volume_name,
};
use crate::ids::Name;
use crate::spec::check::Validator;
use crate::spec::error::{nearest, printable};
use crate::spec::node::{self, Entry, Node, Value};
use crate::spec::read::{Fields, SpecReader};
use crate::spec::{CommandLine, Kind, WorkloadSpec, fields};

/// The keys that a database has in common with a service.
pub const SERVICE_KEYS: [&str; 18] = [
    "affinity",
    "alerts",
    "allow_from",
    "anti_affinity",
    "arch",
    "constraints",
    "container",
    "cpu",
    "exclusive",
    "image",
    "io",
    "labels",
    "logs",
    "memory",
    "pids",
    "pool",
    "priority",
    "publish",
];

impl SpecReader<'_> {
    /// Reads one database. `span` is the location of its name.
    pub(in crate::spec) fn database(
        &mut self,
        name: &Name,
        entries: &[Entry],
        span: &Option<std::ops::Range<usize>>,
    ) -> Option<WorkloadSpec> {
        let first_error = self.errors.len();
        let mut known = fields::child_keys("database");
        known.extend(SERVICE_KEYS);
        known.push("backup");
        self.reject_unknown_keys(entries, &known, "database");
        let f = Fields { entries };
        let Some(engine) = f.get("engine") else {
            self.error(span, Some("engine"), "the database has no `engine`")
                .hint = Some("add `engine = \"postgres\"`, \"mariadb\" or \"valkey\"".into());
            return None;
        };
        let engine = self.engine(engine)?;
        let version = match f.get("version").map(|node| (&node.value, node)) {
            Some((Value::Integer(number), _)) => number.to_string(),
            Some((Value::Float(_, text), _)) => text.clone(),
            Some((_, node)) => self.text("version", node)?,
            None => {
                self.error(span, Some("version"), "the database has no `version`")
                    .hint = Some(format!(
                    "add `version = {}`",
                    engine.facts().example_version
                ));
                return None;
            }
        };
        let Some(volume) = volume_name(name) else {
            self.error(
                span,
                None,
                "the database's name is too long for the name of its volume",
            );
            return None;
        };
        let has_image = f.get("image").or(f.get("container")).is_some();
        let driver = f
            .get("driver")
            .and_then(|node| self.keyword("driver", node, &["container", "process"]));
        let has_standby =
            f.get("standby").and_then(|node| self.flag("standby", node)) == Some(true);
        let database = Database {
            standby_secret: has_standby.then(|| standby_secret(name)),
            engine,
            version,
            password_secret: password_secret(name),
            driver: driver.or(has_image.then_some(DatabaseDriver::Container)),
            settings: f
                .get("settings")
                .map(|node| self.string_table("settings", node))
                .unwrap_or_default(),
            extensions: f
                .get("extensions")
                .map(|node| self.list("extensions", node))
                .unwrap_or_default(),
        };
        let is_container = has_image || driver == Some(DatabaseDriver::Container);
        let mut service = defaults(&database, &volume, is_container);
        for entry in entries {
            match entry.key.as_str() {
                "backup" => merge_backup(&mut service, entry),
                key if SERVICE_KEYS.contains(&key) => replace(&mut service, entry),
                _ => {}
            }
        }
        let mut spec = self.workload(Kind::Service, &service, span)?;
        if let Some(size) = f.get("size").and_then(|node| self.size("size", node)) {
            spec.placement.sizes.insert(volume, size);
        }
        let backup = spec.backup.as_mut();
        if let Some(test) = backup.and_then(|policy| policy.restore_test.as_mut()) {
            test.check
                .get_or_insert_with(|| CommandLine::Argv(command(&["check"])));
        }
        spec.dir = None;
        spec.database = Some(Box::new(database));
        spec.set_database_driver(DatabaseDriver::of(&spec));
        let mut rules = Validator::default();
        super::check(&mut rules, &spec);
        self.report_violations(rules.0, entries, span, first_error);
        Some(spec)
    }

    fn engine(&mut self, node: &Node) -> Option<Engine> {
        let text = self.text("engine", node)?;
        let names = Engine::ALL.map(|engine| engine.facts().name);
        let found = Engine::ALL
            .into_iter()
            .find(|engine| engine.facts().name == text);
        if found.is_none() {
            let lowercase = text.to_ascii_lowercase();
            let meant = match lowercase.as_str() {
                "mysql" => Some("mariadb"),
                "pg" | "postgresql" => Some("postgres"),
                other => nearest(other, &names),
            };
            let hint = meant.map_or_else(
                || format!("valid values: {}", names.join(", ")),
                |name| format!("did you mean \"{name}\"?"),
            );
            let message = format!("unknown engine \"{}\"", printable(&text));
            self.error(&node.span, Some("engine"), message).hint = Some(hint);
        }
        found
    }
}

/// Returns the fields of the service, in the form of a project file.
fn defaults(database: &Database, volume: &Name, is_container: bool) -> Vec<Entry> {
    let facts = database.engine.facts();
    let mut service = json!({
        "run": command(&["start"]),
        "expose": facts.port,
        "volumes": [volume],
        "cpu": "0.1..2",
        "memory": facts.memory,
        // A busy database must not lose its clients to a slow check, and recovery can take long.
        "health": { "command": command(&["ready"]), "interval": "5s", "timeout": "30s", "grace": "30m" },
        "update": { "deadline": "10m" },
        "stop": { "grace": "2m" },
        "backup": { "schedule": BACKUP_CRON, "jitter": BACKUP_JITTER.to_string() },
    });
    if is_container {
        service["image"] = json!(database.engine.image(&database.version));
        service["volumes"] = json!([format!(
            "{volume} at {}",
            database.engine.image_volume(&database.version)
        )]);
    }
    if database.engine == Engine::Postgres {
        service["backup"]["continuous"] = json!("postgres");
        service["backup"]["restore_test"] = json!("7d");
    }
    match node::from_json(&service).map(|node| node.value) {
        Ok(Value::Table(entries)) => entries,
        _ => unreachable!("the defaults are a small table"),
    }
}

fn replace(entries: &mut Vec<Entry>, entry: &Entry) {
    entries.retain(|other| other.key != entry.key);
    entries.push(entry.clone());
}

/// Applies the user's `backup` on top of the default policy, so that adding a destination keeps the rest. `false`
/// turns off the whole policy, or one of its defaults. Another schedule does not get the default jitter.
fn merge_backup(service: &mut Vec<Entry>, backup: &Entry) {
    let Some(Value::Table(mut policy)) = Fields { entries: service }
        .get("backup")
        .map(|node| node.value.clone())
    else {
        return;
    };
    match &backup.node.value {
        Value::Bool(true) => return,
        Value::Bool(false) => return service.retain(|entry| entry.key != "backup"),
        Value::Text(_) => {
            let schedule = Entry {
                key: "schedule".to_owned(),
                ..backup.clone()
            };
            replace(&mut policy, &schedule);
            policy.retain(|default| default.key != "jitter");
        }
        Value::Table(entries) => {
            if entries.iter().any(|entry| entry.key == "schedule") {
                policy.retain(|default| default.key != "jitter");
            }
            for entry in entries {
                let key = entry.key.as_str();
                policy.retain(|default| default.key != key);
                let is_optional = ["continuous", "restore_test", "schedule"].contains(&key);
                if !(is_optional && entry.node.value == Value::Bool(false)) {
                    policy.push(entry.clone());
                }
            }
        }
        _ => return replace(service, backup),
    }
    let mut merged = backup.clone();
    merged.node.value = Value::Table(policy);
    replace(service, &merged);
}
