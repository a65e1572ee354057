//! Reads Render's `render.yaml`. Only the services that are built from the root directory belong to the application.

use optimus_common::spec::database::Engine;
use serde_json::Value;

use super::document::{is_blank, scalar, take, take_list, take_text};
use super::settings::Variable;
use super::{Declaration, Workload, health_path};
use crate::needs::{DatabaseNeed, KEY_LENGTH};
use crate::variables;

const LANGUAGES: [&str; 5] = ["node", "python", "ruby", "go", "rust"];
/// The service types that run a command, in the order in which one becomes the main workload.
const TYPES: [&str; 4] = ["web", "pserv", "worker", "cron"];
/// The variables with which a service selects the version of its runtime.
const VERSIONS: [(&str, &str); 3] = [
    ("NODE_VERSION", "node"),
    ("PYTHON_VERSION", "python"),
    ("RUBY_VERSION", "ruby"),
];
/// The keys of a service that have been considered, or only concern Render.
const IGNORED: &str = "type name runtime env repo branch rootDir dockerContext dockerfilePath region plan \
    autoDeploy autoDeployTrigger";
/// The length that Laravel requires of `APP_KEY`.
const APP_KEY_LENGTH: u16 = 32;

/// The resources of a file. Of a project with several environments, only production's are included.
#[derive(Default)]
struct Blueprint {
    services: Vec<Value>,
    databases: Vec<Value>,
    groups: Vec<Value>,
    /// The engine and the name of each database that the application gets.
    connected: Vec<(Engine, String)>,
}

pub(super) fn read(file: &mut Value, declared: &mut Declaration) -> Result<(), String> {
    let mut blueprint = Blueprint::default();
    blueprint.add(file);
    blueprint.add(&mut take(file, "ungrouped"));
    for mut project in take_list(file, "projects") {
        let mut environments = take_list(&mut project, "environments");
        environments.sort_by_key(|one| !text(one, "name").to_lowercase().starts_with("prod"));
        for (position, environment) in environments.iter_mut().enumerate() {
            match position {
                0 => blueprint.add(environment),
                _ => declared.skip(format!("environment {}", text(environment, "name"))),
            }
        }
    }
    if blueprint.services.iter().any(|one| !one.is_object()) {
        return Err("each entry of `services` must be a mapping with a `type` and a `name`".into());
    }
    let mut services = blueprint.services.clone();
    services.retain(|one| !is_key_value(one));
    services.sort_by_key(|one| TYPES.iter().position(|kind| one["type"] == *kind));
    let main = services.iter().find(|one| is_built_here(one)).cloned();
    for mut service in services {
        let same_build = |main: &Value| source(main) == source(&service);
        if is_built_here(&service) && main.as_ref().is_some_and(same_build) {
            blueprint.read_service(&mut service, declared)?;
        } else {
            declared.skip(format!("service {}", text(&service, "name")));
        }
    }
    let caches = blueprint.services.iter().filter(|one| is_key_value(one));
    for database in blueprint.databases.iter().chain(caches) {
        let name = text(database, "name");
        if blueprint.connected.iter().all(|(_, known)| known != name) {
            declared.skip(format!("database {name}"));
        }
    }
    declared.skip_rest("", file, "version");
    Ok(())
}

impl Blueprint {
    fn add(&mut self, section: &mut Value) {
        self.services.extend(take_list(section, "services"));
        self.databases.extend(take_list(section, "databases"));
        self.groups.extend(take_list(section, "envVarGroups"));
    }

    fn read_service(
        &mut self,
        service: &mut Value,
        declared: &mut Declaration,
    ) -> Result<(), String> {
        let name = text(service, "name").to_owned();
        let kind = text(service, "type").to_owned();
        let build_command = take_text(service, "buildCommand");
        if declared.workloads.is_empty() {
            let language = runtime(service);
            declared.language = LANGUAGES.into_iter().find(|known| *known == language);
            if language != "docker" {
                declared.root = "/opt/render/project/src";
            }
            declared.dockerfile = scalar(&service["dockerfilePath"]);
            declared.build_command = build_command;
            declared.release = take_text(service, "preDeployCommand");
        } else if build_command.is_some() && build_command != declared.build_command {
            declared.skip(format!("the buildCommand of {name}"));
        }
        let command_key = match runtime(service) {
            "docker" => "dockerCommand",
            _ => "startCommand",
        };
        let mut workload = Workload {
            name: name.clone(),
            run: take_text(service, command_key),
            listens: Some(kind == "web" || kind == "pserv"),
            ..Workload::default()
        };
        let settings = &mut workload.settings;
        // A site with an allow list must not become public.
        let mut allowed = service["ipAllowList"].as_array().into_iter().flatten();
        let is_restricted = !is_blank(&service["ipAllowList"])
            && !allowed.any(|rule| rule["source"] == "0.0.0.0/0");
        settings.is_private = kind != "web" || is_restricted;
        if kind == "web" {
            let path = take_text(service, "healthCheckPath");
            settings.health_path = path.and_then(|path| health_path(&path));
        } else if kind == "cron" {
            let missing = || format!("cron job {name:?} has no `schedule`");
            settings.schedule = Some(take_text(service, "schedule").ok_or_else(missing)?);
        }
        let mut disk = take(service, "disk");
        if !is_blank(&disk) {
            let missing = || format!("the disk of {name:?} has no `mountPath`");
            settings.disk = Some(take_text(&mut disk, "mountPath").ok_or_else(missing)?);
        }
        for entry in self.with_groups(take_list(service, "envVars"), declared) {
            self.read_variable(&entry, &mut workload, declared);
        }
        declared.workloads.push(workload);
        declared.skip_rest("", service, IGNORED);
        Ok(())
    }

    /// Replaces each reference to a group with its variables. A service's own variables come last, and so win.
    fn with_groups(&self, mut entries: Vec<Value>, declared: &mut Declaration) -> Vec<Value> {
        let references = entries.extract_if(.., |entry| entry["fromGroup"].is_string());
        let mut names: Vec<String> = references
            .map(|entry| text(&entry, "fromGroup").to_owned())
            .collect();
        let mut all = Vec::new();
        for group in &self.groups {
            if names.iter().any(|name| name == text(group, "name")) {
                all.extend(group["envVars"].as_array().into_iter().flatten().cloned());
                names.retain(|name| name != text(group, "name"));
            }
        }
        for name in names {
            declared.skip(format!("variable group {name}"));
        }
        all.extend(entries);
        all
    }

    fn read_variable(
        &mut self,
        entry: &Value,
        workload: &mut Workload,
        declared: &mut Declaration,
    ) {
        let key = text(entry, "key");
        let service = &entry["fromService"];
        let is_main = declared.workloads.is_empty();
        let main = declared.workloads.first().unwrap_or(workload);
        let own_host = format!("{}.onrender.com", main.name);
        let is_from_main = service["name"] == *main.name;
        if let Some(value) = scalar(&entry["value"]) {
            match VERSIONS.iter().find(|(name, _)| *name == key) {
                Some((_, tool)) if is_main => declared.versions.push((*tool, value)),
                Some(_) => {}
                None => declared.take_value(workload, key, &value, &own_host),
            }
        } else if key.is_empty() {
            declared.skip("a variable without a key");
        } else if !variables::is_valid(key) {
            declared.skip(key);
        } else if entry["generateValue"] == "true" || variables::is_secret_key(key) {
            let length = match key {
                "APP_KEY" => APP_KEY_LENGTH,
                _ => KEY_LENGTH,
            };
            let because = format!("render.yaml lists {key}");
            declared.needs.secret_key(key, length, because);
        } else if entry["fromDatabase"].is_object() {
            self.connect(Engine::Postgres, key, &entry["fromDatabase"], declared);
        } else if is_key_value(service) {
            self.connect(Engine::Valkey, key, service, declared);
        } else if is_from_main && let Some(copied) = service["envVarKey"].as_str() {
            let variable = match copied {
                "RENDER_EXTERNAL_URL" => Some(Variable::PublicUrl),
                "RENDER_EXTERNAL_HOSTNAME" => Some(Variable::PublicHost),
                _ => main.settings.defaults.get(copied).cloned(),
            };
            match variable {
                Some(variable) => _ = workload.settings.defaults.insert(key.to_owned(), variable),
                // Every process gets all secrets and databases.
                None if copied == key => {}
                None => declared.skip(key),
            }
        } else if service.is_object() {
            declared.skip(key);
        } else {
            let because = "render.yaml lists it without a value";
            declared.needs.require(key, because);
        }
    }

    /// Records that the variable `key` holds a property of a database.
    fn connect(&mut self, engine: Engine, key: &str, from: &Value, declared: &mut Declaration) {
        let name = text(from, "name");
        let value = match text(from, "property") {
            "connectionString" | "connectionPoolString" => "<url>",
            "host" => "<host>",
            "port" => "<port>",
            "hostport" => "<host>:<port>",
            "user" => "<user>",
            "password" => "<password>",
            "database" => "<name>",
            _ => return declared.skip(key),
        };
        match self.connected.iter().find(|(known, _)| *known == engine) {
            None => self.connected.push((engine, name.to_owned())),
            Some((_, known)) if known == name => {}
            // Two databases must not be merged into the one that the application gets.
            Some(_) => {
                let because = format!("render.yaml takes it from a second database, {name:?}");
                return declared.needs.require(key, because);
            }
        }
        let database = self.databases.iter().find(|one| one["name"] == *name);
        let version = database.and_then(|one| scalar(&one["postgresMajorVersion"]));
        let because = format!("render.yaml takes {key} from a database");
        declared.needs.database(DatabaseNeed {
            version: version.filter(|version| {
                engine == Engine::Postgres && engine.parse_version(version).is_some()
            }),
            ..DatabaseNeed::new(engine, &[(key, value)], because)
        });
    }
}

fn text<'v>(table: &'v Value, key: &str) -> &'v str {
    table[key].as_str().unwrap_or_default()
}

/// Older files call the runtime `env`.
fn runtime(service: &Value) -> &str {
    (service["runtime"].as_str()).unwrap_or_else(|| text(service, "env"))
}

fn is_key_value(service: &Value) -> bool {
    matches!(text(service, "type"), "keyvalue" | "redis")
}

/// Returns whether a service runs a command, and is built from the root directory.
fn is_built_here(service: &Value) -> bool {
    let is_root = |key| matches!(text(service, key), "" | "." | "./" | "/");
    TYPES.contains(&text(service, "type"))
        && !matches!(runtime(service), "static" | "image")
        && is_root("rootDir")
        && is_root("dockerContext")
}

/// Returns what two services must have in common to share a build.
fn source(service: &Value) -> [&str; 3] {
    let dockerfile = match text(service, "dockerfilePath").trim_start_matches("./") {
        "" => "Dockerfile",
        path => path,
    };
    [text(service, "repo"), runtime(service), dockerfile]
}
