//! Converts a Nomad job file. Each task becomes a separate workload.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};

use super::{Imported, ImportedWorkload, sanitize_name, scalar, set_ports};

/// Unsupported blocks of a task or group, each with the explanation to show.
const UNSUPPORTED_BLOCKS: [(&str, &str); 14] = [
    ("template", "add the file to `files`; `optimus explain files` lists the template variables"),
    ("vault", "set secrets with `optimus secret set NAME` and list them in `secrets`"),
    ("consul", "service discovery and health checks are built in"),
    ("artifact", "downloads are not supported; add the files to the source and use `build = \"auto\"`"),
    ("connect", "there is no service mesh"),
    ("volume", "use `volumes = [\"NAME at /PATH\"]` and create it with `optimus volume create`"),
    ("volume_mount", "use `volumes = [\"NAME at /PATH\"]` and create it with `optimus volume create`"),
    ("dispatch_payload", "use `runs = { payload = \"required\" }`"),
    ("scaling", "set the number of replicas with `optimus scale`"),
    ("lifecycle", "use `before` for setup, `sidecars` for sidecars and `after_stop` for cleanup"),
    ("identity", "not supported"),
    ("spread", "use `spread = [\"label.NAME\"]`"),
    ("affinity", "use `affinity = [\"+50 label.NAME = VALUE\"]`"),
    ("migrate", "replicas migrate according to `update`"),
];
/// Blocks that are ignored without a warning, because Optimus needs no setting for them.
const IGNORED_BLOCKS: [&str; 10] =
    ["datacenters", "region", "namespace", "restart", "reschedule", "ephemeral_disk", "meta", "service", "leader", "priority"];
/// Nomad measures CPU in MHz. This is the approximate speed of one typical server core.
const MHZ_PER_CORE: f64 = 2500.0;

pub(super) fn read(text: &str, _: &Path) -> Result<Imported, String> {
    let mut root: Value = hcl::from_str(text).map_err(|error| error.to_string())?;
    let mut imported = Imported::default();
    let variables = collect_variables(&root, &mut imported);
    interpolate(&mut root, &variables, &mut imported);
    let jobs = root.get("job").and_then(Value::as_object).ok_or("the file has no `job`")?;
    for (job_name, job) in jobs {
        for (group_name, group) in blocks(job, "group") {
            let tasks = blocks(group, "task");
            if tasks.len() > 1 {
                imported.warn(format!("{job_name}.{group_name}"), "each task becomes a separate workload and may run on a different node");
            }
            for &(task_name, task) in &tasks {
                let name = if tasks.len() > 1 || group_name == job_name { task_name } else { group_name };
                convert_task(job_name, job, group, name, task, &mut imported);
            }
        }
        for (task_name, task) in blocks(job, "task") {
            convert_task(job_name, job, &Value::Null, task_name, task, &mut imported);
        }
        if job.get("periodic").and_then(|periodic| periodic.get("prohibit_overlap")) == Some(&json!(false)) {
            imported.warn(
                format!("{job_name}.periodic"),
                "Nomad allows overlapping runs; to keep that, use `schedule = { cron = \"...\", overlap = \"allow\" }`",
            );
        }
        warn_unsupported(job_name, job, &["type", "group", "task", "periodic", "constraint", "update", "parameterized"], &mut imported);
    }
    if imported.workloads.is_empty() {
        return Err("the job has no task".into());
    }
    Ok(imported)
}

/// Collects the values of `var.NAME` and `local.NAME` that the file defines.
fn collect_variables(root: &Value, imported: &mut Imported) -> BTreeMap<String, Value> {
    let default = |(name, definition): (&String, &Value)| Some((format!("var.{name}"), definition.get("default")?.clone()));
    let mut variables: BTreeMap<String, Value> = blocks(root, "variable").into_iter().filter_map(default).collect();
    let mut locals = root.get("locals").cloned().unwrap_or_default();
    interpolate(&mut locals, &variables, imported);
    variables.extend(locals.as_object().into_iter().flatten().map(|(name, value)| (format!("local.{name}"), value.clone())));
    variables
}

/// Substitutes variables throughout `value`. Nomad's runtime variables are left in place.
fn interpolate(value: &mut Value, variables: &BTreeMap<String, Value>, imported: &mut Imported) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| interpolate(item, variables, imported)),
        Value::Object(fields) => fields.values_mut().for_each(|field| interpolate(field, variables, imported)),
        Value::String(text) => {
            let whole_value = text.strip_prefix("${").and_then(|rest| variables.get(rest.strip_suffix('}')?));
            *value = whole_value.cloned().unwrap_or_else(|| json!(interpolate_str(text, variables, imported)));
        }
        _ => {}
    }
}

fn interpolate_str(text: &str, variables: &BTreeMap<String, Value>, imported: &mut Imported) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, (name, after))) = rest.split_once("${").and_then(|(before, after)| Some((before, after.split_once('}')?))) {
        out.push_str(before);
        rest = after;
        match variables.get(name).and_then(scalar) {
            Some(substitution) => out.push_str(&substitution),
            None if name.starts_with("var.") || name.starts_with("local.") => {
                if !imported.lost.iter().any(|lost| lost.what == name) {
                    imported.warn(name, "the variable has no literal default; set its value where it is used, or use a secret");
                }
            }
            None => out.push_str(&format!("${{{name}}}")),
        }
    }
    out + rest
}

/// Returns the labelled blocks of one kind, such as `group "web" { ... }`.
fn blocks<'v>(value: &'v Value, kind: &str) -> Vec<(&'v String, &'v Value)> {
    value.get(kind).and_then(Value::as_object).into_iter().flatten().collect()
}

/// Returns all occurrences of a block that can appear once or several times.
fn repeated_blocks<'v>(value: &'v Value, kind: &str) -> Vec<&'v Value> {
    match value.get(kind) {
        Some(Value::Array(all)) => all.iter().collect(),
        Some(one) => vec![one],
        None => vec![],
    }
}

fn warn_unsupported(location: &str, value: &Value, supported: &[&str], imported: &mut Imported) {
    for field in value
        .as_object()
        .into_iter()
        .flat_map(|all| all.keys())
        .filter(|f| !supported.contains(&f.as_str()) && !IGNORED_BLOCKS.contains(&f.as_str()))
    {
        let explanation = UNSUPPORTED_BLOCKS.iter().find(|(name, _)| name == field).map_or("not supported", |(_, explanation)| explanation);
        imported.warn(format!("{location}.{field}"), explanation);
    }
}

fn convert_task(job_name: &str, job: &Value, group: &Value, name: &str, task: &Value, imported: &mut Imported) {
    let mut fields = Map::new();
    let kind = match job.get("type").and_then(Value::as_str) {
        Some("batch" | "sysbatch") => "job",
        Some("system") => "daemon",
        _ => "service",
    };
    let location = format!("{job_name}.{name}");
    let config = task.get("config").cloned().unwrap_or_default();
    let text = |key: &str| config.get(key).and_then(Value::as_str);
    let args: Vec<String> = config.get("args").and_then(Value::as_array).into_iter().flatten().filter_map(scalar).collect();
    let argv: Vec<String> = text("command").map(str::to_owned).into_iter().chain(args).collect();
    let in_container = matches!(task.get("driver").and_then(Value::as_str), Some("docker" | "podman"));
    match task.get("driver").and_then(Value::as_str) {
        Some("docker" | "podman") => {
            fields.insert("image".into(), json!(text("image").unwrap_or("")));
            if !argv.is_empty() {
                fields.insert("run".into(), json!(argv));
            }
        }
        Some("java") => _ = fields.insert("run".into(), json!(["java", "-jar", text("jar_path").unwrap_or("app.jar")])),
        _ => _ = fields.insert("run".into(), json!(argv)),
    }
    let mut unknown: Vec<String> = config.as_object().into_iter().flat_map(|all| all.keys().cloned()).collect();
    unknown.retain(|key| !["image", "command", "args", "ports", "jar_path", "volumes", "network_mode"].contains(&key.as_str()));
    unknown.iter().for_each(|key| imported.warn(format!("{location}.config.{key}"), "not supported"));

    if let Some(count) = group.get("count").filter(|_| kind != "daemon") {
        fields.insert("replicas".into(), count.clone());
    }
    let (mut ports, mut inner) = (Vec::new(), Map::new());
    for network in repeated_blocks(group, "network") {
        for (port, definition) in blocks(network, "port") {
            let number = |key: &str| definition.get(key).and_then(Value::as_u64);
            ports.push((sanitize_name(port), number("static").map_or(json!("auto"), |port| json!(port))));
            if let Some(to) = number("to").filter(|_| in_container) {
                inner.insert(sanitize_name(port), json!(to));
            }
        }
    }
    let (first, is_single_port) = (ports.first().map(|(name, _)| name.clone()), ports.len() == 1);
    let mut container = Map::new();
    if !inner.is_empty() {
        // Optimus names a single port `http`.
        let named = inner.into_iter().map(|(name, port)| (if is_single_port { "http".to_owned() } else { name }, port));
        container.insert("ports".into(), Value::Object(named.collect()));
    }
    if let Some(mounts) = config.get("volumes").filter(|_| in_container) {
        container.insert("mounts".into(), mounts.clone());
    }
    if let Some(mode) = text("network_mode").filter(|_| in_container) {
        container.insert("network".into(), json!(mode));
    }
    if !container.is_empty() {
        fields.insert("container".into(), Value::Object(container));
    }
    set_ports(&mut fields, ports);
    if kind == "service" && first.is_some() {
        let checks = repeated_blocks(group, "service")
            .into_iter()
            .chain(repeated_blocks(task, "service"))
            .flat_map(|service| repeated_blocks(service, "check"));
        if let Some(path) = checks.into_iter().find_map(|check| check.get("path")) {
            fields.insert("health".into(), path.clone());
        }
    }
    resources(&location, task, &mut fields, imported);
    environment(&location, task, &mut fields, imported);
    if let Some(user) = task.get("user") {
        fields.insert("user".into(), user.clone());
    }
    if let Some(signal) = task.get("kill_signal") {
        fields.insert("stop".into(), json!({ "signal": signal }));
    }
    if let Some(cron) = job.get("periodic").and_then(|p| p.get("cron").or_else(|| p.get("crons")?.get(0))).and_then(Value::as_str) {
        let zone = job.pointer("/periodic/time_zone").and_then(Value::as_str).unwrap_or("UTC");
        let known = [("@hourly", "0 * * * *"), ("@daily", "0 0 * * *"), ("@weekly", "0 0 * * 0"), ("@monthly", "0 0 1 * *")];
        let cron = known.iter().find(|(word, _)| *word == cron).map_or(cron, |(_, line)| line);
        fields.insert("schedule".into(), json!({ "cron": cron, "timezone": zone }));
    }
    if job.get("parameterized").is_some() {
        fields.insert("runs".into(), json!({ "on": "request" }));
    }
    update(&location, job, group, kind, &mut fields, imported);
    constraints(&location, &[job, group, task], &mut fields, imported);
    let known = [
        "driver",
        "config",
        "env",
        "resources",
        "user",
        "kill_signal",
        "kill_timeout",
        "constraint",
        "logs",
        "update",
        "count",
        "network",
        "task",
    ];
    warn_unsupported(&location, task, &known, imported);
    warn_unsupported(&location, group, &known, imported);
    imported.workloads.push(ImportedWorkload { kind, name: sanitize_name(name), fields });
}

fn resources(location: &str, task: &Value, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let resource = |key: &str| task.pointer(&format!("/resources/{key}")).and_then(Value::as_f64);
    if let Some(cores) = resource("cores") {
        fields.insert("cpu".into(), json!(cores));
    } else if let Some(mhz) = resource("cpu") {
        let cores = ((mhz / MHZ_PER_CORE * 100.0).round() / 100.0).max(0.05);
        fields.insert("cpu".into(), json!(cores));
        imported.warn(format!("{location}.resources.cpu"), format!("{mhz} MHz was converted to `cpu = {cores}`, which is a hard limit"));
    }
    if let Some(memory) = resource("memory") {
        let text = resource("memory_max").map_or(format!("{memory}M"), |max| format!("{memory}M..{max}M"));
        fields.insert("memory".into(), json!(text));
    }
}

fn environment(location: &str, task: &Value, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let mut env = Map::new();
    for (key, value) in task.get("env").and_then(Value::as_object).into_iter().flatten() {
        let text = scalar(value).unwrap_or_default();
        if text.contains("${") {
            imported.warn(
                format!("{location}.env.{key}"),
                format!("`{text}` is specific to Nomad; use the $PORT and OPTIMUS_* environment variables"),
            );
        } else if key == "PORT" {
            imported.warn(format!("{location}.env.{key}"), "this variable is set by Optimus");
        } else {
            env.insert(key.clone(), json!(text));
        }
    }
    if !env.is_empty() {
        fields.insert("env".into(), Value::Object(env));
    }
}

fn update(location: &str, job: &Value, group: &Value, kind: &str, fields: &mut Map<String, Value>, imported: &mut Imported) {
    let Some(update) = group.get("update").or_else(|| job.get("update")).filter(|_| kind != "job") else { return };
    let mut converted = Map::new();
    if let Some(parallel) = update.get("max_parallel").filter(|n| n.as_u64().is_some_and(|n| n > 0)) {
        converted.insert("parallel".into(), parallel.clone());
    }
    for (from, to) in [("min_healthy_time", "min_ready"), ("progress_deadline", "deadline")] {
        if let Some(value) = update.get(from) {
            converted.insert(to.into(), value.clone());
        }
    }
    if let Some(canary) = update.get("canary").filter(|n| n.as_u64().is_some_and(|n| n > 0) && kind == "service") {
        converted.insert("strategy".into(), json!("canary"));
        converted.insert("canary".into(), canary.clone());
        converted.insert("auto_promote".into(), update.get("auto_promote").cloned().unwrap_or(json!(false)));
    }
    if update.get("auto_revert") != Some(&json!(true)) {
        imported.warn(
            format!("{location}.update"),
            "a failed release is rolled back automatically; set `update.auto_rollback = false` to disable this",
        );
    }
    if !converted.is_empty() {
        fields.insert("update".into(), Value::Object(converted));
    }
}

fn constraints(location: &str, scopes: &[&Value], fields: &mut Map<String, Value>, imported: &mut Imported) {
    let mut rules = Vec::new();
    for constraint in scopes.iter().flat_map(|scope| repeated_blocks(scope, "constraint")) {
        let text = |key: &str| constraint.get(key).and_then(scalar).unwrap_or_default();
        let (attribute, operator, value) = (text("attribute"), text("operator"), text("value"));
        if operator == "distinct_hosts" || constraint.get("distinct_hosts") == Some(&json!(true)) {
            fields.insert("distinct_hosts".into(), json!(true));
            continue;
        }
        let name = attribute.trim_start_matches("${").trim_end_matches('}');
        let converted = match name {
            "attr.kernel.name" => Some("kernel.name".to_owned()),
            "attr.kernel.version" => Some("kernel.version".to_owned()),
            "attr.cpu.arch" => Some("arch".to_owned()),
            "node.unique.name" => Some("node.name".to_owned()),
            name => name.strip_prefix("meta.").or_else(|| name.strip_prefix("node.meta.")).map(|label| format!("label.{label}")),
        };
        let operator = match operator.as_str() {
            "" | "=" | "==" | "is" => "=",
            "regexp" => "~",
            "set_contains" => "contains",
            "not" => "!=",
            other @ ("!=" | "<" | "<=" | ">" | ">=" | "version") => other,
            _ => "",
        };
        match converted.filter(|_| !operator.is_empty()) {
            Some(name) => rules.push(format!("{name} {operator} {value}")),
            None => imported.warn(
                format!("{location}.constraint"),
                format!("`{attribute}` is not a known attribute; label the nodes and use `constraints = [\"label.NAME = VALUE\"]`"),
            ),
        }
    }
    if !rules.is_empty() {
        fields.insert("constraints".into(), json!(rules));
    }
}
