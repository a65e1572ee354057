//! Applies an edit in the syntax of the project file to a spec.
//!
//! The spec is written as a project file, which is parsed before and after the edit. Only the differences are carried
//! over, so everything that the edit does not touch stays exactly as it is, including build output.

use optimus_api_types::v1::UpdateSettingsRequest;
use optimus_common::spec::database::{BACKUP_CRON, BACKUP_JITTER};
use optimus_common::spec::{
    self, ConfigFile, Container, FieldError, InheritedFields, ParseContext, SpecErrors,
    WorkloadSpec,
};
use optimus_common::{Span, WorkloadKey};
use serde_json::{Map, Value, json};

use super::{document, values};

/// Stands for the project's directory, which the server does not have.
const PROJECT_DIR: &str = "/.project-file";
/// Maximum number of parts in a field's path.
const DEPTH_MAX: usize = 4;
/// Maximum number of fields and list entries in one edit.
const EDITS_MAX: usize = 2000;
/// Groups of keys of which a workload has only one.
const ALTERNATIVES: [&[&str]; 2] = [&["port", "ports"], &["volume", "volumes"]];
/// The keys of which a health check has only one.
const CHECKS: [&str; 5] = ["http", "https", "tcp", "grpc", "command"];

/// The result of an edit.
#[derive(Debug)]
pub struct Edited {
    pub spec: WorkloadSpec,
    /// The fields that the edit leaves to the environment.
    pub inherited: InheritedFields,
    pub warnings: Vec<String>,
}

/// The reason why an edit is invalid.
#[derive(Debug)]
pub struct EditError {
    pub detail: String,
    pub fields: Vec<FieldError>,
}

fn invalid(field: &str, message: impl Into<String>) -> EditError {
    let detail = message.into();
    let fields = vec![FieldError {
        pointer: format!("/{}", field.replace('.', "/")),
        message: detail.clone(),
    }];
    EditError { detail, fields }
}

/// Applies the request's `toml`, or its `unset`, `remove`, `set` and `add`, to `current`.
///
/// # Errors
/// Fails if the result is not a valid project file, or needs files from the project's directory.
pub fn edit(
    key: &WorkloadKey,
    current: &WorkloadSpec,
    request: &UpdateSettingsRequest,
) -> Result<Edited, EditError> {
    let mut table = values(current);
    let before = parse(
        key,
        &document(&key.workload, current, &table),
        without_lines,
    )?;
    let mut after = match &request.toml {
        Some(text) => parse(key, text, with_lines)?,
        None => {
            edit_table(key, &mut table, request)?;
            parse(
                key,
                &document(&key.workload, current, &table),
                without_lines,
            )?
        }
    };
    if before.spec.container().is_some() != after.spec.container().is_some() {
        return Err(invalid(
            "image",
            "only the project file can switch between a process and an `image`",
        ));
    }
    if before.spec.database != after.spec.database {
        return Err(invalid(
            "",
            "only a [database.NAME] section of the project file can change the engine, version, driver, standby, settings or extensions",
        ));
    }
    if before.spec.build != after.spec.build {
        return Err(invalid(
            "build",
            "only the project file can change `build`, which needs the source; to pass a variable to the build, use `optimus set --build NAME=VALUE`",
        ));
    }
    if let Some(key) = after.spec.network.ingress.unread_page() {
        let message = format!(
            "only the project file can name a file; set `ingress.{key}.html` to the page's content instead"
        );
        return Err(invalid(&format!("ingress.{key}"), message));
    }
    if request.toml.is_none() && !request.set.contains_key("backup.jitter") {
        drop_default_jitter(&before.spec, &mut after);
    }
    let merged = carry_over(&json!(current), &json!(before.spec), &json!(after.spec));
    after.spec = serde_json::from_value(merged).map_err(|error| invalid("", error.to_string()))?;
    resolve_files(&mut after.spec, current)?;
    after
        .warnings
        .retain(|warning| !before.warnings.contains(warning));
    Ok(after)
}

/// Drops a database's default jitter together with the default schedule, as the parser of a project file does.
fn drop_default_jitter(before: &WorkloadSpec, after: &mut Edited) {
    let was_default = before
        .backup
        .as_ref()
        .and_then(|policy| policy.schedule.as_ref())
        .is_some_and(|schedule| schedule.cron == BACKUP_CRON && schedule.jitter == BACKUP_JITTER);
    let policy = after
        .spec
        .backup
        .as_mut()
        .filter(|_| was_default && before.database.is_some());
    if let Some(schedule) = policy.and_then(|policy| policy.schedule.as_mut())
        && schedule.cron != BACKUP_CRON
        && schedule.jitter == BACKUP_JITTER
    {
        schedule.jitter = Span(0);
        after
            .warnings
            .retain(|warning| !warning.contains("`backup.jitter`"));
    }
}

fn with_lines(errors: SpecErrors) -> EditError {
    EditError {
        detail: errors.to_string().trim_end().to_owned(),
        fields: errors.field_errors(),
    }
}

/// Reports errors in text that the user has not seen, with pointers that start at the workload.
fn without_lines(mut errors: SpecErrors) -> EditError {
    for error in &mut errors.errors {
        error.path = error.path.iter().skip(2).cloned().collect();
    }
    let fields = errors.field_errors();
    let messages: Vec<&str> = fields.iter().map(|field| field.message.as_str()).collect();
    EditError {
        detail: messages.join("; "),
        fields,
    }
}

fn parse(
    key: &WorkloadKey,
    text: &str,
    report: fn(SpecErrors) -> EditError,
) -> Result<Edited, EditError> {
    let context = ParseContext {
        default_project: Some(key.project.clone()),
        base_dir: PROJECT_DIR.into(),
        environment: Some(key.environment.clone()),
    };
    let mut parsed = spec::parse_toml("optimus.toml", text, &context).map_err(report)?;
    let spec = parsed.spec.workloads.remove(&key.workload);
    match spec {
        Some(spec) if parsed.spec.workloads.is_empty() && parsed.spec.project == key.project => {
            Ok(Edited {
                spec,
                inherited: parsed.inherited.remove(&key.workload).unwrap_or_default(),
                warnings: parsed.warnings,
            })
        }
        _ => Err(invalid(
            "toml",
            format!("the text must define {key} and no other workload"),
        )),
    }
}

/// Returns the name in a field `env.NAME` if the workload has a secret with that name.
fn secret_named<'f>(table: &Map<String, Value>, field: &'f str) -> Option<&'f str> {
    let name = field.strip_prefix("env.")?;
    let secrets = table.get("secrets")?.as_array()?;
    secrets.contains(&json!(name)).then_some(name)
}

fn edit_table(
    key: &WorkloadKey,
    table: &mut Map<String, Value>,
    request: &UpdateSettingsRequest,
) -> Result<(), EditError> {
    let listed = request
        .add
        .values()
        .chain(request.remove.values())
        .flatten()
        .count();
    if request.set.len() + request.unset.len() + listed > EDITS_MAX {
        return Err(invalid(
            "",
            format!("at most {EDITS_MAX} settings can be changed at once"),
        ));
    }
    for field in &request.unset {
        if let Some(name) = secret_named(table, field) {
            return Err(invalid(
                field,
                format!("{name} is a secret; remove it with `optimus unset {key} --secret {name}`"),
            ));
        }
        unset(table, field)?;
    }
    for (field, items) in &request.remove {
        for item in items {
            remove_item(table, field, item)?;
        }
    }
    let has_fixed_count = request
        .set
        .iter()
        .any(|(field, value)| path(field) == ["replicas"] && value.is_number());
    if has_fixed_count {
        table.remove("autoscale");
    }
    for (field, value) in &request.set {
        if let Some(name) = secret_named(table, field)
            && !request.set.contains_key("secrets")
        {
            return Err(invalid(
                field,
                format!("{name} is a secret; change it with `optimus set {key} --secret {name}`"),
            ));
        }
        set(table, field, value.clone())?;
    }
    for (field, items) in &request.add {
        let mut list = list_at(table, field);
        for item in items.iter().map(|item| json!(item)) {
            if !list.contains(&item) {
                list.push(item);
            }
        }
        set(table, field, list.into())?;
    }
    Ok(())
}

/// Splits a field into its keys. The names of variables, labels, files and domains may contain dots.
fn path(field: &str) -> Vec<&str> {
    match field.split_once('.') {
        Some((table @ ("env" | "labels" | "files" | "domain"), name)) => vec![table, name],
        _ => field.splitn(DEPTH_MAX, '.').collect(),
    }
}

/// Returns the value of a field.
pub(super) fn get<'v>(table: &'v Map<String, Value>, field: &str) -> Option<&'v Value> {
    let path = path(field);
    let (first, rest) = path.split_first()?;
    rest.iter()
        .try_fold(table.get(*first)?, |value, key| value.get(*key))
}

fn list_at(table: &Map<String, Value>, field: &str) -> Vec<Value> {
    get(table, field)
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default()
}

fn set(table: &mut Map<String, Value>, field: &str, value: Value) -> Result<(), EditError> {
    if value.is_null() {
        return Err(invalid(
            field,
            format!("`{field}` cannot be null; unset it instead"),
        ));
    }
    let mut path = path(field);
    // A short form must not discard the rest of its table, such as the retention or the time zone.
    let abbreviated = match (field, value.as_str()) {
        ("backup", Some(_)) => Some("schedule"),
        ("schedule", Some(_)) => Some("cron"),
        ("health" | "liveness", Some(text)) if text.starts_with('/') => Some("http"),
        _ => None,
    };
    path.extend(abbreviated);
    match path.as_slice() {
        [key] => {
            for group in ALTERNATIVES.iter().filter(|group| group.contains(key)) {
                table.retain(|other, _| !group.contains(&other.as_str()));
            }
        }
        [probe @ ("health" | "liveness"), check] if CHECKS.contains(check) => {
            if let Some(Value::Object(probe)) = table.get_mut(*probe) {
                probe.retain(|key, _| !CHECKS.contains(&key.as_str()));
            }
        }
        // Naming another port keeps the one that was written in the short form.
        ["ports", _] => {
            if let Some(port) = table.remove("port") {
                table.insert("ports".into(), json!({ "http": port }));
            }
        }
        ["expose", _] => {
            if let Some(port) = table.get_mut("expose").filter(|port| port.is_number()) {
                *port = json!({ "main": port.take() });
            }
        }
        _ => {}
    }
    let mut slot = table.entry(path[0]).or_insert(Value::Null);
    for key in &path[1..] {
        if slot.is_array() {
            return Err(invalid(
                field,
                format!("`{field}` is part of a list; set the whole list"),
            ));
        }
        if !slot.is_object() {
            *slot = json!({});
        }
        slot = &mut slot[*key];
    }
    *slot = value;
    Ok(())
}

fn unset(table: &mut Map<String, Value>, field: &str) -> Result<(), EditError> {
    let removed = match path(field).as_slice() {
        [list @ ("domain" | "secrets"), item] => return remove_item(table, list, item),
        ["replicas"] => {
            table.remove("autoscale");
            table.remove("replicas")
        }
        ["port" | "ports"] => table.remove("port").or_else(|| table.remove("ports")),
        ["volume"] => table.remove("volumes"),
        [key] => table.remove(*key),
        [first, middle @ .., last] => table.get_mut(*first).and_then(|value| {
            let parent = middle
                .iter()
                .try_fold(value, |value, key| value.get_mut(*key))?;
            parent.as_object_mut()?.remove(*last)
        }),
        [] => None,
    };
    // A documented field that is absent has its default already. Any other name is probably mistyped.
    if removed.is_none() && (field.starts_with("env.") || spec::field(field).is_none()) {
        return Err(invalid(field, format!("`{field}` is not set")));
    }
    Ok(())
}

fn remove_item(table: &mut Map<String, Value>, field: &str, item: &str) -> Result<(), EditError> {
    let mut list = list_at(table, field);
    let Some(position) = list.iter().position(|listed| listed.as_str() == Some(item)) else {
        return Err(invalid(
            field,
            format!("`{field}` does not contain {item:?}"),
        ));
    };
    list.remove(position);
    if field != "backup.directories" || !list.is_empty() {
        return set(table, field, list.into());
    }
    // A policy that only listed directories goes with the last one.
    unset(table, field)?;
    if table.get("backup") == Some(&super::write::backup(&spec::BackupPolicy::default())) {
        table.remove("backup");
    }
    Ok(())
}

/// Applies the differences between `before` and `after` to `current`.
fn carry_over(current: &Value, before: &Value, after: &Value) -> Value {
    match (current, before, after) {
        _ if before == after => current.clone(),
        (Value::Object(ours), Value::Object(old), Value::Object(new))
            // A shell line without shell syntax is parsed as another variant, and variants do not mix.
            if ours.contains_key("shell") == old.contains_key("shell") =>
        {
            let keys = ours.keys().chain(new.keys().filter(|key| !ours.contains_key(*key)));
            keys.map(|key| (key.clone(), carry_over(&current[key], &before[key], &after[key])))
                .filter(|(_, value)| !value.is_null())
                .collect()
        }
        _ => after.clone(),
    }
}

/// Resolves references to the project's directory with the files that `current` was deployed with.
fn resolve_files(spec: &mut WorkloadSpec, current: &WorkloadSpec) -> Result<(), EditError> {
    if let Some(inside) = spec
        .dir
        .as_deref()
        .and_then(|dir| dir.strip_prefix(PROJECT_DIR))
    {
        spec.dir = inside.strip_prefix('/').map(str::to_owned);
    }
    for upload in spec.pending_uploads() {
        let mut uploaded = current.container().into_iter().flat_map(Container::uploads);
        let Some(known) = uploaded.find(|known| known.path == upload.path) else {
            let message = format!(
                "{} was not uploaded; mount it in the project file",
                upload.path
            );
            return Err(invalid("container.mounts", message));
        };
        upload.digest = known.digest;
    }
    if spec.runtime.files.values().any(ConfigFile::is_unread) {
        return Err(invalid(
            "files",
            "only the project file can name a `template`; use `text` instead",
        ));
    }
    Ok(())
}
