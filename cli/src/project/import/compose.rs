//! Converts a Docker Compose file (`compose.yaml`).

use std::path::Path;

use optimus_common::spec::parse_line;
use serde_json::{Map, Value, json};

use super::hosts::{self, ServicePorts, ServiceReference};
use super::{Imported, ImportedWorkload, convert_size, sanitize_name, scalar, set_ports};

/// Fields that are ignored without a warning, because Optimus needs no setting for them.
const IGNORED_FIELDS: [&str; 9] = ["container_name", "hostname", "expose", "stdin_open", "tty", "init", "pull_policy", "version", "name"];
/// Unsupported fields, each with the explanation to show.
const UNSUPPORTED_FIELDS: [(&str, &str); 17] = [
    ("logging", "logs are stored on the node and read with `optimus logs`; `logs.size` sets the limit"),
    ("privileged", "extra privileges are not supported"),
    ("cap_add", "extra privileges are not supported"),
    ("cap_drop", "containers run with the engine's default privileges"),
    ("security_opt", "containers run with the engine's default privileges"),
    ("devices", "request devices with `devices = [\"gpu\"]`"),
    ("sysctls", "not supported"),
    ("ulimits", "not supported; `pids` limits processes"),
    ("extra_hosts", "not supported"),
    ("dns", "the node's DNS settings are used"),
    ("tmpfs", "not supported; use a volume for writable data"),
    ("shm_size", "not supported"),
    ("read_only", "not supported"),
    ("links", "services find each other by the address of their node and port, not by name"),
    ("network_mode", "only `host` and `none` are supported"),
    ("platform", "use `arch`"),
    ("extends", "not supported; inline the inherited fields"),
];

pub(super) fn read(text: &str, dir: &Path) -> Result<Imported, String> {
    let mut root: Value = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
    let mut imported = Imported::default();
    interpolate(&mut root, "", &mut imported);
    expand_merge_keys(&mut root);
    let services = root.get("services").and_then(Value::as_object).ok_or("the file has no `services`")?;
    let mut context = ComposeContext { dir, root: &root, listening: hosts::service_ports(services), references: vec![] };
    for (name, service) in services {
        let Some(service) = service.as_object() else { return Err(format!("service `{name}` is not a mapping")) };
        let workload = convert_service(name, service, &mut context, &mut imported);
        imported.workloads.push(workload);
    }
    hosts::publish_referenced_ports(&mut imported.workloads, &context.references);
    if root.get("networks").and_then(Value::as_object).is_some_and(|all| all.keys().any(|name| name != "default")) {
        imported
            .warn("networks", "containers share the engine's network; set `container.network` to use another existing network on the node");
    }
    if imported.workloads.is_empty() {
        return Err("the file defines no services".into());
    }
    Ok(imported)
}

/// The parts of the compose file and its directory that a service can refer to.
struct ComposeContext<'a> {
    dir: &'a Path,
    root: &'a Value,
    listening: ServicePorts,
    references: Vec<ServiceReference>,
}

/// Maximum size of a file that is included in the project.
const FILE_MAX: u64 = optimus_common::spec::TEMPLATE_MAX as u64;

/// Reads a file next to the compose file. Returns `None` if it is missing or cannot be a config file (empty, too large
/// or not text).
fn read_project_text(dir: &Path, path: &str) -> Option<String> {
    let file = dir.join(path);
    let small = std::fs::metadata(&file).is_ok_and(|meta| meta.is_file() && (1..=FILE_MAX).contains(&meta.len()));
    if small { std::fs::read_to_string(file).ok() } else { None }
}

/// Normalises a path inside the compose file's directory. Returns `None` for a path outside it.
fn relative_path(path: &str) -> Option<&str> {
    let path = path.trim_start_matches("./");
    let inside = !path.is_empty() && !path.starts_with(['/', '~']) && !path.split('/').any(|part| part == "..");
    inside.then_some(path)
}

/// Adds an entry to a workload's `files` under an unused name.
fn add_file(fields: &mut Map<String, Value>, name: &str, file: Value) {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    let mut name: String = name.rsplit('/').next().unwrap_or(name).chars().map(sanitize).collect();
    name = name.trim_start_matches('.').to_owned();
    let files = fields.entry("files").or_insert_with(|| json!({}));
    while name.is_empty() || files.get(&name).is_some() {
        name.push('x');
    }
    files[name] = file;
}

/// Expands YAML merge keys (`<<: *defaults`).
fn expand_merge_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(expand_merge_keys),
        Value::Object(fields) => {
            if let Some(base) = fields.remove("<<") {
                let bases = if let Value::Array(all) = base { all } else { vec![base] };
                for (key, value) in
                    bases.into_iter().filter_map(|base| if let Value::Object(base) = base { Some(base) } else { None }).flatten()
                {
                    fields.entry(key).or_insert(value);
                }
            }
            fields.values_mut().for_each(expand_merge_keys);
        }
        _ => {}
    }
}

/// Replaces `${NAME:-default}` with its default. A variable without one is known only to the shell that ran compose,
/// and produces a warning.
fn interpolate(value: &mut Value, location: &str, imported: &mut Imported) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| interpolate(item, location, imported)),
        Value::Object(fields) => {
            for (key, value) in fields {
                let location = if location.is_empty() { key.clone() } else { format!("{location}.{key}") };
                interpolate(value, location.trim_start_matches("services."), imported);
            }
        }
        Value::String(text) if text.contains('$') => {
            let (mut out, mut rest) = (String::new(), text.as_str());
            while let Some(start) = rest.find('$') {
                out.push_str(&rest[..start]);
                rest = &rest[start + 1..];
                if let Some(after) = rest.strip_prefix('$') {
                    out.push('$'); // `$$` is a literal `$`
                    rest = after;
                    continue;
                }
                let (inner, after) = match rest.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
                    Some(found) => found,
                    None => rest.split_at(rest.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(rest.len())),
                };
                rest = after;
                let name = inner.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).next().unwrap_or("");
                let default = inner[name.len()..].trim_start_matches(':').strip_prefix('-');
                out.push_str(default.unwrap_or(""));
                if default.is_none() {
                    imported.warn(location, format!("${name} comes from the shell environment; set its value, or use a secret"));
                }
            }
            out.push_str(rest);
            *text = out;
        }
        _ => {}
    }
}

fn convert_service(
    name: &str,
    service: &Map<String, Value>,
    context: &mut ComposeContext<'_>,
    imported: &mut Imported,
) -> ImportedWorkload {
    let mut fields = Map::new();
    let mut container = Map::new();
    let location = |field: &str| format!("{name}.{field}");
    for (field, value) in service.iter().filter(|(_, value)| !value.is_null()) {
        match field.as_str() {
            "image" if service.contains_key("build") => {} // only names the built image
            "image" => _ = fields.insert("image".into(), value.clone()),
            "build" => build(name, value, &mut fields, imported),
            "command" => match convert_command(value) {
                Some(run) => _ = fields.insert("run".into(), run),
                None => imported.warn(location(field), "not a valid command"),
            },
            "entrypoint" => match to_argv(value) {
                Some(arguments) => _ = container.insert("entrypoint".into(), json!(arguments)),
                None => imported.warn(location(field), "shell syntax is not supported; use a list of arguments"),
            },
            "environment" => environment(name, value, context, &mut fields, imported),
            "env_file" => env_file(name, value, context, &mut fields, imported),
            "secrets" => secrets(name, value, context, &mut fields, imported),
            "configs" => configs(name, value, context, &mut fields, imported),
            "ports" => ports(name, value, &mut fields, &mut container, imported),
            "volumes" => mounts(name, value, context.dir, &mut fields, &mut container, imported),
            "depends_on" => {
                fields.insert(
                    "after".into(),
                    json!(dependency_names(Some(value)).iter().map(|name| sanitize_name(name)).collect::<Vec<_>>()),
                );
            }
            "healthcheck" => health(name, value, &mut fields, imported),
            "restart" => {
                if matches!(scalar(value).as_deref(), Some("no" | "false")) {
                    imported.warn(location(field), "services are always restarted; use [job.NAME] for a task that runs to completion");
                }
            }
            "deploy" => deploy(name, value, &mut fields, imported),
            "scale" => _ = fields.insert("replicas".into(), value.clone()),
            "mem_limit" => _ = scalar(value).and_then(|text| convert_size(&text)).map(|size| fields.insert("memory".into(), size)),
            "cpus" => _ = scalar(value).and_then(|text| text.parse::<f64>().ok()).map(|cpus| fields.insert("cpu".into(), json!(cpus))),
            "pids_limit" => _ = fields.insert("pids".into(), value.clone()),
            "user" => _ = scalar(value).map(|user| fields.insert("user".into(), json!(user))),
            "working_dir" => _ = fields.insert("dir".into(), value.clone()),
            "stop_signal" | "stop_grace_period" => {
                let key = if field == "stop_signal" { "signal" } else { "grace" };
                let stop = fields.entry("stop").or_insert_with(|| json!({}));
                stop[key] = value.clone();
            }
            "labels" => {
                let is_valid_label = |(key, _): &(String, String)| {
                    !key.is_empty() && key.len() <= 63 && key.chars().all(|c| c.is_ascii_alphanumeric() || "_.-/".contains(c))
                };
                let (valid, invalid): (Vec<_>, Vec<_>) = pairs(value).into_iter().partition(is_valid_label);
                if !invalid.is_empty() {
                    imported.warn(location(field), "some label names are not valid in Optimus");
                }
                if valid.iter().any(|(key, _)| key.starts_with("traefik.")) {
                    imported.warn(location(field), "Traefik's rules are kept as labels, but have no effect");
                }
                fields.insert("labels".into(), Value::Object(valid.into_iter().map(|(key, value)| (key, json!(value))).collect()));
            }
            "network_mode" if matches!(value.as_str(), Some("host" | "none" | "bridge")) => {
                _ = container.insert("network".into(), value.clone())
            }
            "networks" => {
                let named = value
                    .as_object()
                    .map(|all| all.keys().cloned().collect())
                    .unwrap_or_else(|| value.as_array().into_iter().flatten().filter_map(scalar).collect::<Vec<_>>());
                if named.iter().any(|name| name != "default") {
                    imported.warn(location(field), "services reach each other by the address of a node and its port, on any network");
                }
            }
            "profiles" => {
                imported.warn(location(field), "all services are deployed; set `replicas = 0` in an environment overlay to disable one")
            }
            field if IGNORED_FIELDS.contains(&field) || field.starts_with("x-") => {}
            field => {
                let explanation = UNSUPPORTED_FIELDS
                    .iter()
                    .find(|(is_valid_label, _)| *is_valid_label == field)
                    .map_or("not supported", |(_, explanation)| explanation);
                imported.warn(location(field), explanation);
            }
        }
    }
    if !container.is_empty() {
        fields.insert("container".into(), Value::Object(container));
    }
    ImportedWorkload { kind: "service", name: sanitize_name(name), fields }
}

/// Returns the service names in `depends_on`.
fn dependency_names(depends_on: Option<&Value>) -> Vec<String> {
    match depends_on {
        Some(Value::Array(all)) => all.iter().filter_map(scalar).collect(),
        Some(Value::Object(all)) => all.keys().cloned().collect(),
        _ => vec![],
    }
}

/// Converts a command given as a string or as a list of arguments.
fn convert_command(value: &Value) -> Option<Value> {
    match value {
        Value::String(text) => parse_line(text).is_ok().then(|| json!(text)),
        Value::Array(arguments) => Some(json!(arguments.iter().filter_map(scalar).collect::<Vec<_>>())),
        _ => None,
    }
}

fn to_argv(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Array(arguments) => Some(arguments.iter().filter_map(scalar).collect()),
        Value::String(text) => match parse_line(text).ok()? {
            optimus_common::spec::CommandLine::Argv(arguments) => Some(arguments),
            optimus_common::spec::CommandLine::Shell(_) => None,
        },
        _ => None,
    }
}

/// Reads key-value pairs from a map or from a list of `NAME=value`.
fn pairs(value: &Value) -> Vec<(String, String)> {
    match value {
        Value::Object(fields) => fields.iter().map(|(key, value)| (key.clone(), scalar(value).unwrap_or_default())).collect(),
        Value::Array(items) => {
            let texts = items.iter().filter_map(scalar);
            texts
                .map(|text| text.split_once('=').map_or((text.clone(), String::new()), |(key, value)| (key.to_owned(), value.to_owned())))
                .collect()
        }
        _ => vec![],
    }
}

fn environment(name: &str, value: &Value, context: &mut ComposeContext<'_>, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let unset = |key: &str| match value {
        Value::Object(all) => all.get(key).is_some_and(Value::is_null),
        Value::Array(all) => all.iter().any(|item| item.as_str() == Some(key)),
        _ => false,
    };
    let mut env = Map::new();
    for (key, text) in pairs(value) {
        if unset(&key) {
            imported.warn(
                format!("{name}.environment.{key}"),
                format!("the value comes from the shell environment; run `optimus secret set {key}` and list it in `secrets`"),
            );
        } else if key == "PORT" || key.starts_with("PORT_") || key.starts_with("OPTIMUS_") {
            imported.warn(format!("{name}.environment.{key}"), "this variable is set by Optimus");
        } else {
            env.insert(key, json!(text));
        }
    }
    let lines = hosts::extract_host_variables(&mut env, name, &context.listening, &mut context.references);
    if !lines.is_empty() {
        add_file(fields, "services.env", json!({ "text": format!("{}\n", lines.join("\n")), "variables": true }));
    }
    if !env.is_empty() {
        // `environment` overrides any variables already set by `env_file`.
        let existing = fields.entry("env").or_insert_with(|| json!({}));
        existing.as_object_mut().into_iter().for_each(|existing| existing.extend(std::mem::take(&mut env)));
    }
}

/// Converts `env_file`. Variables that look like secrets become secrets, and their values are not written.
fn env_file(name: &str, value: &Value, context: &ComposeContext<'_>, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let files = match value {
        Value::Array(all) => all.iter().collect(),
        one => vec![one],
    };
    for path in files.into_iter().filter_map(|file| file.get("path").and_then(scalar).or_else(|| scalar(file))) {
        let location = format!("{name}.env_file");
        let Some(text) = read_project_text(context.dir, &path) else {
            imported
                .warn(location, format!("{path} was not found; add its variables to `env`, or store them with `optimus secret set NAME`"));
            continue;
        };
        let mut variables = Vec::new();
        for line in text.lines() {
            match optimus_common::spec::config_template::parse_env_file(line.as_bytes()) {
                Ok(found) => variables.extend(found),
                Err(error) => imported.warn(&location, format!("{path}: {}", error.trim_start_matches("line 1: "))),
            }
        }
        let looks_secret =
            |name: &str| ["PASS", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "DSN"].iter().any(|part| name.to_uppercase().contains(part));
        let (secret, plain): (Vec<_>, Vec<_>) = variables.into_iter().partition(|(name, _)| looks_secret(name));
        for (key, value) in plain {
            fields.entry("env").or_insert_with(|| json!({}))[key] = json!(value.as_str());
        }
        if !secret.is_empty() {
            let names: Vec<&str> = secret.iter().map(|(name, _)| name.as_str()).collect();
            imported.warn(location, format!("{} from {path} became secrets; set each with `optimus secret set NAME`", names.join(", ")));
            fields.insert("secrets".into(), json!(names));
        }
    }
}

/// Reads `secrets` or `configs` entries: names, or maps with `source` and `target`.
fn sources(value: &Value) -> Vec<(String, Option<String>)> {
    let parse_entry =
        |item: &Value| Some((item.get("source").and_then(scalar).or_else(|| scalar(item))?, item.get("target").and_then(scalar)));
    value.as_array().into_iter().flatten().filter_map(parse_entry).collect()
}

/// Converts each secret to a file under `/run/secrets`, as in compose.
fn secrets(name: &str, value: &Value, context: &ComposeContext<'_>, fields: &mut Map<String, Value>, imported: &mut Imported) {
    for (source, target) in sources(value) {
        let to_env_char = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        let secret: String = source.chars().map(to_env_char).collect();
        let target = target.unwrap_or_else(|| source.clone());
        let mount_path = if target.starts_with('/') { target } else { format!("/run/secrets/{target}") };
        let from = context.root.pointer(&format!("/secrets/{source}/file")).and_then(Value::as_str);
        let from = from.map_or_else(String::new, |file| format!(" --file {file}"));
        imported.warn(format!("{name}.secrets.{source}"), format!("set its value: `optimus secret set {secret}{from}`"));
        add_file(fields, &source, json!({ "secret": secret, "at": mount_path }));
    }
}

fn configs(name: &str, value: &Value, context: &ComposeContext<'_>, fields: &mut Map<String, Value>, imported: &mut Imported) {
    for (source, target) in sources(value) {
        let target = target.unwrap_or_else(|| format!("/{source}"));
        let config_value = |key: &str| context.root.pointer(&format!("/configs/{source}/{key}")).and_then(Value::as_str);
        let location = format!("{name}.configs.{source}");
        match (config_value("file").and_then(relative_path), config_value("content")) {
            (Some(path), _) => add_local_file(&location, path, &target, context.dir, fields, imported),
            (None, Some(text)) => add_file(fields, &source, json!({ "text": escape_template(text), "at": target })),
            (None, None) => imported.warn(location, "the content was not found; add it to `files`"),
        }
    }
}

/// Adds a file next to the project file as a config file, unchanged.
fn add_local_file(location: &str, path: &str, target: &str, dir: &Path, fields: &mut Map<String, Value>, imported: &mut Imported) {
    if read_project_text(dir, path).is_some_and(|text| escape_template(&text) != text) {
        imported.warn(location, format!("{path} is rendered as a template; wrap literal braces in {{% raw %}} and {{% endraw %}}"));
    }
    add_file(fields, path, json!({ "template": path, "at": target }));
}

/// Escapes text so that the template engine leaves it unchanged.
fn escape_template(text: &str) -> String {
    if ["{{", "{%", "{#"].iter().any(|mark| text.contains(mark)) { format!("{{% raw %}}{text}{{% endraw %}}") } else { text.to_owned() }
}

fn build(name: &str, value: &Value, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let context = value.as_str().or_else(|| value.get("context")?.as_str()).unwrap_or(".");
    let file = value.get("dockerfile").and_then(Value::as_str).unwrap_or("Dockerfile");
    fields.insert("build".into(), json!({ "dockerfile": file.trim_start_matches("./") }));
    if !matches!(context, "." | "./") {
        fields.insert("dir".into(), json!(context.trim_start_matches("./").trim_end_matches('/')));
    }
    for key in value.as_object().into_iter().flat_map(|all| all.keys()).filter(|key| !matches!(key.as_str(), "context" | "dockerfile")) {
        imported.warn(format!("{name}.build.{key}"), "not supported; move this setting into the Dockerfile");
    }
}

fn ports(name: &str, value: &Value, fields: &mut Map<String, Value>, container: &mut Map<String, Value>, imported: &mut Imported) {
    let (mut ports, mut inner) = (Vec::new(), Map::new());
    for item in value.as_array().into_iter().flatten() {
        let number = |key: &str| item.get(key).and_then(scalar);
        let (host, target, protocol, bound) = match item {
            Value::Object(_) => {
                (number("published"), number("target").unwrap_or_default(), number("protocol").unwrap_or_default(), number("host_ip"))
            }
            item => {
                let text = scalar(item).unwrap_or_default();
                let (text, protocol) = text.split_once('/').map_or((text.clone(), String::new()), |(t, p)| (t.to_owned(), p.to_owned()));
                let mut parts = text.rsplitn(3, ':').map(str::to_owned);
                let target = parts.next().unwrap_or_default();
                (parts.next(), target, protocol, parts.next())
            }
        };
        let location = format!("{name}.ports");
        let Ok(target) = target.parse::<u16>() else {
            imported.warn(location, format!("`{target}`: port ranges are not supported; list each port"));
            continue;
        };
        if protocol == "udp" {
            imported.warn(location, format!("{target}/udp: only TCP ports are published"));
            continue;
        }
        if let Some(address) = bound.filter(|address| address != "0.0.0.0") {
            imported.warn(&location, format!("{target} was bound to {address} only; it is now published on the node's address"));
        }
        let host = match host.as_deref().map(str::parse::<u16>) {
            Some(Ok(port)) => json!(port),
            None => json!("auto"),
            Some(Err(_)) => {
                imported.warn(location, format!("{target}: the host port is not a number"));
                json!("auto")
            }
        };
        let key = if ports.is_empty() { "http".to_owned() } else { format!("p{target}") };
        inner.insert(key.clone(), json!(target));
        ports.push((key, host));
    }
    if !ports.is_empty() {
        container.insert("ports".into(), Value::Object(inner));
    }
    set_ports(fields, ports);
}

fn mounts(
    name: &str,
    value: &Value,
    dir: &Path,
    fields: &mut Map<String, Value>,
    container: &mut Map<String, Value>,
    imported: &mut Imported,
) {
    let mut mounts = Vec::new();
    for item in value.as_array().into_iter().flatten() {
        let location = format!("{name}.volumes");
        let text = |key: &str| item.get(key).and_then(Value::as_str).unwrap_or("").to_owned();
        let (source, target, read_only) = match item {
            Value::Object(_) if text("type") == "tmpfs" => {
                imported.warn(location, format!("{}: tmpfs is not supported", text("target")));
                continue;
            }
            Value::Object(_) => (text("source"), text("target"), item.get("read_only") == Some(&json!(true))),
            item => {
                let text = scalar(item).unwrap_or_default();
                let parts: Vec<&str> = text.split(':').collect();
                match parts.as_slice() {
                    [source, target, mode @ ..] => {
                        let read_only = mode.first().is_some_and(|mode| mode.split(',').any(|one| one == "ro"));
                        ((*source).to_owned(), (*target).to_owned(), read_only)
                    }
                    _ => (String::new(), text, false),
                }
            }
        };
        if source.is_empty() {
            imported.warn(location, format!("{target} is an anonymous volume and would be empty for each replica; give it a name"));
            continue;
        }
        // A file inside the project becomes a config file, so that it is available on every node.
        if source.starts_with('.')
            && let Some(path) = relative_path(&source).filter(|path| read_project_text(dir, path).is_some())
        {
            add_local_file(&location, path, &target, dir, fields, imported);
            continue;
        }
        let is_path = source.starts_with(['.', '/', '~']);
        let source = if source.starts_with('.') { dir.join(source.trim_start_matches("./")).display().to_string() } else { source };
        if is_path {
            imported.warn(location, format!("{source} must exist on every node that runs a replica"));
        }
        mounts.push(format!("{source}:{target}{}", if read_only { ":ro" } else { "" }));
    }
    if !mounts.is_empty() {
        container.insert("mounts".into(), json!(mounts));
    }
}

fn health(name: &str, value: &Value, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let test = value.get("test");
    if value.get("disable") == Some(&json!(true)) || test.and_then(|t| t.get(0)).and_then(Value::as_str) == Some("NONE") {
        fields.insert("health".into(), json!("none"));
        return;
    }
    let command = match test {
        Some(Value::String(line)) => json!(["/bin/sh", "-c", line]),
        Some(Value::Array(arguments)) => match (arguments.first().and_then(Value::as_str), arguments.get(1..)) {
            (Some("CMD"), Some(arguments)) => json!(arguments),
            (Some("CMD-SHELL"), Some([line, ..])) => json!(["/bin/sh", "-c", line]),
            _ => return imported.warn(format!("{name}.healthcheck"), "`test` is not a command"),
        },
        _ => return imported.warn(format!("{name}.healthcheck"), "`test` is missing"),
    };
    let mut health = Map::from_iter([("command".to_owned(), command)]);
    for (from, to) in [("interval", "interval"), ("timeout", "timeout"), ("start_period", "grace"), ("retries", "unhealthy_after")] {
        if let Some(value) = value.get(from) {
            health.insert(to.into(), value.clone());
        }
    }
    fields.insert("health".into(), Value::Object(health));
}

fn deploy(name: &str, value: &Value, fields: &mut Map<String, Value>, imported: &mut Imported) {
    for (field, value) in value.as_object().into_iter().flatten() {
        match field.as_str() {
            "replicas" => _ = fields.insert("replicas".into(), value.clone()),
            "resources" => {
                let scalar_at = |pointer: &str| value.pointer(pointer).and_then(scalar);
                if let Some(cpus) =
                    scalar_at("/limits/cpus").or_else(|| scalar_at("/reservations/cpus")).and_then(|text| text.parse::<f64>().ok())
                {
                    fields.insert("cpu".into(), json!(cpus));
                }
                let memory = |pointer: &str| scalar_at(pointer).and_then(|text| convert_size(&text));
                let memory = match (memory("/reservations/memory"), memory("/limits/memory")) {
                    (Some(Value::String(low)), Some(Value::String(high))) => Some(json!(format!("{low}..{high}"))),
                    (low, high) => high.or(low),
                };
                fields.extend(memory.map(|memory| ("memory".to_owned(), memory)));
            }
            "update_config" => {
                if let Some(parallel) = value.get("parallelism").filter(|n| n.as_u64().is_some_and(|n| n > 0)) {
                    fields.insert("update".into(), json!({ "parallel": parallel }));
                }
            }
            "mode" if value == "replicated" => {}
            "mode" => imported.warn(format!("{name}.deploy.mode"), "use [daemon.NAME] to run one replica on every node"),
            "restart_policy" => {}
            "placement" => imported.warn(format!("{name}.deploy.placement"), "use `constraints = [\"label.NAME = VALUE\"]`"),
            field => imported.warn(format!("{name}.deploy.{field}"), "not supported"),
        }
    }
}
