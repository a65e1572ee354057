//! Parses `app.json`. Other tools use that name too, so an unusable part gets a note instead of an error.

use optimus_common::Name;
use optimus_common::spec::database::Engine;
use optimus_common::spec::secret_name_error;
use optimus_common::text::find_invisible_in_syntax;
use serde_json::Value;

use super::{Addon, AppManifest, Formation, Variable};
use crate::DatabaseProposal;
use crate::tree::SourceTree;

const FILE: &str = "app.json";
const SECTIONS: [&str; 3] = ["env", "addons", "formation"];
/// Maximum number of entries that are read from one section.
const ENTRIES_MAX: usize = 500;
/// The add-ons that a database replaces, with the variables that they set.
const ADDONS: [(&str, Engine, &str); 9] = [
    ("heroku-postgresql", Engine::Postgres, "DATABASE_URL"),
    ("heroku-redis", Engine::Valkey, "REDIS_URL"),
    ("rediscloud", Engine::Valkey, "REDISCLOUD_URL"),
    ("redistogo", Engine::Valkey, "REDISTOGO_URL"),
    ("redisgreen", Engine::Valkey, "REDISGREEN_URL"),
    ("openredis", Engine::Valkey, "OPENREDIS_URL"),
    ("jawsdb", Engine::Mariadb, "JAWSDB_URL"),
    ("jawsdb-maria", Engine::Mariadb, "JAWSDB_MARIA_URL"),
    ("cleardb", Engine::Mariadb, "CLEARDB_DATABASE_URL"),
];

impl AppManifest {
    /// Reads the manifest, and removes the `proposals` that its add-ons make unnecessary.
    pub(crate) fn read(tree: &SourceTree<'_>, proposals: &mut Vec<DatabaseProposal>) -> Self {
        let mut app = AppManifest::default();
        if !tree.has(FILE) {
            return app;
        }
        let text = tree.text(FILE);
        let json = match parse(text.as_deref()) {
            Ok(json) => json,
            Err(cause) => {
                app.skip("the file", &cause);
                let is_manifest = text.is_some_and(|text| {
                    SECTIONS
                        .iter()
                        .any(|key| text.contains(&format!("\"{key}\"")))
                });
                app.syntax_error = is_manifest.then_some(cause);
                return app;
            }
        };
        for section in SECTIONS {
            let entries: Vec<(&str, &Value)> = match (section, &json[section]) {
                (_, Value::Null) => continue,
                ("env" | "formation", Value::Object(table)) => table
                    .iter()
                    .map(|(name, value)| (name.as_str(), value))
                    .collect(),
                // Older files list their formation, with the name in `process`.
                ("addons" | "formation", Value::Array(list)) => list
                    .iter()
                    .map(|item| (item["process"].as_str().unwrap_or_default(), item))
                    .collect(),
                _ => {
                    app.skip(
                        section,
                        if section == "addons" {
                            "it must be an array"
                        } else {
                            "it must be an object"
                        },
                    );
                    continue;
                }
            };
            if entries.len() > ENTRIES_MAX {
                app.skip(section, &format!("it has more than {ENTRIES_MAX} entries"));
                continue;
            }
            for (name, value) in entries {
                match section {
                    "env" => app.read_variable(name, value),
                    "addons" => app.read_addon(value, proposals),
                    _ => app.read_formation(name, value),
                }
            }
        }
        if !json["scripts"]["postdeploy"].is_null() {
            app.skip(
                "scripts.postdeploy",
                "run it once with `optimus run SERVICE -- COMMAND`",
            );
        }
        if json["buildpacks"]
            .as_array()
            .is_some_and(|list| list.len() > 1)
        {
            app.skip(
                "buildpacks",
                "the language is detected; use a Dockerfile for system packages",
            );
        }
        if json["environments"]["review"].is_object() {
            app.skip(
                "environments.review",
                "set these values in an overlay of optimus.toml",
            );
        }
        app
    }

    fn read_variable(&mut self, name: &str, entry: &Value) {
        let what = format!("env.{name}");
        if secret_name_error(name).is_some() {
            return self.skip(&what, "the name is invalid, or Optimus sets the variable");
        }
        let value = if entry.is_object() {
            &entry["value"]
        } else {
            entry
        };
        let is_required =
            entry.is_object() && scalar(&entry["required"]).as_deref() != Some("false");
        let variable = match scalar(value) {
            _ if entry["generator"] == "secret" => Variable::Generated,
            _ if !entry["generator"].is_null() => {
                return self.skip(&what, "`generator` must be \"secret\"");
            }
            Some(text) if !text.is_empty() || !entry.is_object() => Variable::Value(text),
            None if !value.is_null() => return self.skip(&what, "its value must be a string"),
            _ if is_required => Variable::Required,
            _ => return,
        };
        self.variables.insert(name.to_owned(), variable);
    }

    fn read_addon(&mut self, entry: &Value, proposals: &mut Vec<DatabaseProposal>) {
        let Some(plan) = entry.as_str().or(entry["plan"].as_str()) else {
            return self.skip("an add-on", "it has no `plan`");
        };
        let service = plan.split(':').next().unwrap_or(plan).trim().to_lowercase();
        let what = format!("add-on {service}");
        let Some(&(_, engine, standard)) = ADDONS.iter().find(|(known, ..)| *known == service)
        else {
            return self.skip(
                &what,
                match service.as_str() {
                    "scheduler" => "add a [job.NAME] with a `schedule` to optimus.toml",
                    _ => "Optimus has no equivalent; set its variables with `optimus secret set`",
                },
            );
        };
        let variable = entry["as"].as_str().map_or_else(
            || standard.to_owned(),
            |name| format!("{}_URL", name.to_uppercase()),
        );
        // The name depends only on this entry, so that reordering the add-ons cannot swap their data.
        let name = match variable.as_str() {
            "DATABASE_URL" => "db".to_owned(),
            "REDIS_URL" => "cache".to_owned(),
            other => other
                .trim_end_matches("_URL")
                .to_lowercase()
                .replace('_', "-"),
        };
        if Name::new(name.as_str()).is_err()
            || secret_name_error(&variable).is_some()
            || self.addons.iter().any(|addon| addon.name == name)
        {
            return self.skip(&what, "it needs a valid name of its own in `as`");
        }
        let facts = engine.facts();
        let mut version = facts.example_version.trim_matches('"').to_owned();
        match scalar(&entry["options"]["version"]) {
            Some(wanted) if engine != Engine::Valkey && engine.parse_version(&wanted).is_some() => {
                version = wanted
            }
            Some(wanted) => self.skip(
                &format!("version {wanted} of {what}"),
                &format!("the default is {} {version}", facts.title),
            ),
            None => {}
        }
        self.variables.remove(&variable);
        let mut env = vec![(variable.clone(), format!("{{{{ databases.{name}.url }}}}"))];
        // Heroku's buildpacks derive variables such as JDBC_DATABASE_URL, and so does a proposal.
        let same = proposals
            .iter()
            .filter(|proposal| proposal.engine == facts.name && proposal.name == name);
        let derived = same
            .flat_map(|proposal| &proposal.env)
            .filter(|(key, _)| *key != variable);
        env.extend(derived.map(|(key, value)| (key.clone(), value.clone())));
        proposals.retain(|proposal| proposal.engine != facts.name && proposal.name != name);
        self.addons.push(Addon {
            service,
            name,
            engine,
            version,
            env,
            is_declared: true,
        });
    }

    fn read_formation(&mut self, process: &str, entry: &Value) {
        if !entry.is_object() {
            return self.skip(&format!("formation.{process}"), "it must be an object");
        }
        let quantity = scalar(&entry["quantity"])
            .and_then(|text| text.trim().trim_end_matches(".0").parse::<u16>().ok());
        if quantity.is_none() && !entry["quantity"].is_null() {
            self.skip(
                &format!("formation.{process}.quantity"),
                "it must be a whole number",
            );
        }
        let memory = match scalar(&entry["size"])
            .map(|size| size.trim().to_lowercase())
            .as_deref()
        {
            None => None,
            Some("free" | "eco" | "hobby" | "basic" | "standard-1x" | "1x") => Some("256M..512M"),
            Some("standard-2x" | "2x" | "private-s" | "shield-s") => Some("256M..1G"),
            Some("performance-m" | "private-m" | "shield-m") => Some("512M..2560M"),
            Some("performance-l" | "private-l" | "shield-l") => Some("1G..14G"),
            Some(_) => {
                self.skip(
                    &format!("formation.{process}.size"),
                    "the size is unknown; set `memory` instead",
                );
                None
            }
        };
        // One is the default, and a stated count would undo `optimus scale` at each deploy.
        let replicas = quantity.filter(|count| *count != 1);
        self.formation.insert(
            process.to_lowercase().replace('_', "-"),
            Formation { replicas, memory },
        );
    }
}

fn parse(text: Option<&str>) -> Result<Value, String> {
    let text = text.ok_or("it is unreadable or too large")?;
    let json: Value = serde_json::from_str(text).map_err(|error| {
        let line = text.lines().nth(error.line().saturating_sub(1));
        match line.and_then(|line| find_invisible_in_syntax(line, 0)) {
            Some((_, name)) => format!("line {} contains {name}", error.line()),
            None => format!("it is not valid JSON: {error}"),
        }
    })?;
    if json.is_object() {
        Ok(json)
    } else {
        Err("it must be a JSON object".to_owned())
    }
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}
