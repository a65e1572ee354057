//! Reports the keys that no step converted, and the converted values that a project file does not accept.

use optimus_common::spec::{ParseContext, SpecError, parse_toml};
use serde_json::Value;

use super::task::location;
use crate::model::Imported;
use crate::source::Source;

const REMOVALS_MAX: usize = 200;
/// What to do instead, by the name of an unused key or of a block that contains it.
const HINTS: [(&str, &str); 24] = [
    (
        "artifact",
        "downloads are not supported; put the files into the image, or into the source with `build = \"auto\"`",
    ),
    (
        "auth",
        "store USER:PASSWORD in a secret, and name it in `container.auth_secret`",
    ),
    (
        "canary_tags",
        "canaries receive a share of the workload's traffic; see `update.steps`",
    ),
    (
        "connect",
        "there is no service mesh; connect by service name, which uses mutual TLS between nodes",
    ),
    ("consul", "service discovery and health checks are built in"),
    (
        "datacenters",
        "any node can run the workload; label the nodes and use `constraints`",
    ),
    ("device", "use `devices`"),
    (
        "dispatch_payload",
        "the path of the payload is in OPTIMUS_PAYLOAD_FILE",
    ),
    (
        "dynamic",
        "dynamic blocks are not expanded; write out the blocks",
    ),
    (
        "ephemeral_disk",
        "use `disk` to reserve space, or `volumes` to keep data",
    ),
    ("healthy_deadline", "`update.deadline` is the only deadline"),
    (
        "identity",
        "use `identity` with the audiences that the workload needs",
    ),
    (
        "meta_optional",
        "every parameter in `runs.params` is required",
    ),
    ("migrate", "replicas migrate according to `update`"),
    ("namespace", "use a project or an environment"),
    (
        "perms",
        "files are read-only, and readable only by the replica's user",
    ),
    (
        "privileged",
        "privileged containers are not supported; use `container.capabilities`",
    ),
    (
        "region",
        "the workload runs in the cluster that it is deployed to",
    ),
    (
        "reschedule",
        "replicas are replaced when their node is lost; see `disconnect`",
    ),
    ("scaling", "set the number of replicas with `optimus scale`"),
    (
        "shutdown_delay",
        "use `before_stop` to delay the stop signal",
    ),
    ("stagger", "use `update.min_ready` to pace an update"),
    (
        "vault",
        "set secrets with `optimus secret set NAME` and list them in `secrets`",
    ),
    (
        "volume",
        "not converted; a volume is a local directory on a node",
    ),
];

pub(super) fn unused_keys(source: &Source, imported: &mut Imported) {
    for node in source.unused() {
        let hint = node
            .path()
            .iter()
            .rev()
            .take(3)
            .find_map(|key| HINTS.iter().find(|(name, _)| name == key));
        let why = match hint {
            Some((_, hint)) => hint,
            None if node.peek() == "sysbatch" => "the job runs on one node, not on every node",
            None => "skipped, because the setting or its value has no equivalent",
        };
        imported.warn(location(node.path()), why);
    }
}

/// Removes and reports each value that makes the project file invalid. Fails if a workload cannot do without one.
pub(super) fn remove_invalid_fields(imported: &mut Imported) -> Result<(), String> {
    let context = ParseContext {
        default_project: "app".parse().ok(),
        base_dir: "/".into(),
        environment: None,
    };
    for _ in 0..REMOVALS_MAX {
        let Err(errors) = parse_toml("optimus.toml", &imported.to_project_file("a job"), &context)
        else {
            return Ok(());
        };
        let Some(error) = errors.errors.first() else {
            break;
        };
        let removed = remove(imported, error).ok_or_else(|| {
            format!(
                "the job cannot be converted: {}: {}",
                error.path.join("."),
                error.message
            )
        })?;
        imported.warn(
            removed,
            format!("removed from the result: {}", error.message),
        );
    }
    Err(format!(
        "the job has more than {REMOVALS_MAX} invalid values"
    ))
}

/// Removes the entry or field that an error names, and returns its path.
fn remove(imported: &mut Imported, error: &SpecError) -> Option<String> {
    let [_, name, field, rest @ ..] = &error.path[..] else {
        return None;
    };
    let workload = imported
        .workloads
        .iter_mut()
        .find(|workload| workload.name == *name && field != "run" && field != "image")?;
    let entry = rest
        .first()
        .filter(|key| match workload.fields.get_mut(field) {
            Some(Value::Object(table)) => table.len() > 1 && table.remove(*key).is_some(),
            Some(Value::Array(items)) if items.len() > 1 => key
                .parse()
                .ok()
                .filter(|at| *at < items.len())
                .map(|at| items.remove(at))
                .is_some(),
            _ => false,
        });
    match entry {
        Some(key) => Some(format!("{name}.{field}.{key}")),
        None => workload
            .fields
            .remove(field)
            .map(|_| format!("{name}.{field}")),
    }
}
