//! Converts `volumes`: data becomes volumes, and the project's files are uploaded with the deploy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use optimus_common::spec::placement::RULES_MAX;

use super::paths;
use super::project::{Project, Service, flag};
use crate::model::{sanitize_name, unused_name};
use crate::source::Node;

/// A writable directory with one of these words in its last component holds data rather than code or configuration.
const DATA_WORDS: &str =
    "data pgdata db storage upload uploads media log logs cache backup backups state letsencrypt";
/// The directories in which Optimus does not mount volumes.
const SYSTEM_DIRS: [&str; 4] = ["/proc", "/sys", "/dev", "/run"];
/// Leaves space for a numeric suffix in a volume name.
const NAME_LENGTH_MAX: usize = 56;

/// A mount that becomes a volume.
struct VolumeUse<'s> {
    node: Node<'s>,
    service: usize,
    /// The name or path in the Compose file.
    source: String,
    target: String,
    read_only: bool,
}

pub(super) fn convert<'s>(
    project: &mut Project<'s>,
    services: &mut [Service<'s>],
) -> Result<(), String> {
    let mut uses = Vec::new();
    for (index, service) in services.iter_mut().enumerate() {
        let mut targets = BTreeSet::new();
        // Of two mounts with the same target, the later one applies.
        for node in service.node.get("volumes").items().into_iter().rev() {
            let Some(kind) = node
                .get("type")
                .read(|kind| matches!(kind, "bind" | "volume").then(|| kind.to_owned()))
            else {
                project.report(&node, "only bind mounts and volumes are supported");
                continue;
            };
            let source = node.get("source").text();
            let target = paths::join("/", &node.get("target").text().unwrap_or_default());
            if source.as_deref() == Some("") || target == "/" {
                return Err(format!(
                    "service `{}`: a volume has an empty source or target; set its variables in .env",
                    service.node.key()
                ));
            }
            if !targets.insert(target.clone()) {
                project.report(
                    &node,
                    format!("skipped, because a later entry is also mounted at {target}"),
                );
                continue;
            }
            node.get("consistency").mark_used(); // Only Docker Desktop uses it.
            flag(&node.get("bind").get("create_host_path"));
            let read_only = flag(&node.get("read_only")).unwrap_or(false);
            let Some(source) = source else {
                let name = volume_name(&format!("{}{target}", service.name));
                project.warn(&node, format!("the anonymous volume at {target} became engine volume `{name}`, which is not backed up"));
                add_mount(service, &name, &target, read_only);
                continue;
            };
            let source = Path::new(&source)
                .strip_prefix(&project.dir.path)
                .map_or(source.clone(), |rest| {
                    paths::join(".", &rest.to_string_lossy())
                });
            let mount = VolumeUse {
                node,
                service: index,
                source,
                target,
                read_only,
            };
            if kind == "volume" || convert_bind(project, service, &mount) {
                uses.push(mount);
            }
        }
    }
    uses.sort_by(|a, b| a.target.cmp(&b.target));
    add_volumes(project, services, &uses);
    Ok(())
}

pub(super) fn add_mount(service: &mut Service<'_>, source: &str, target: &str, read_only: bool) {
    service.push(
        "container.mounts",
        format!("{source}:{target}{}", if read_only { ":ro" } else { "" }),
    );
}

/// Converts a bind mount, or returns true if it must become a volume.
fn convert_bind(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    mount: &VolumeUse<'_>,
) -> bool {
    let VolumeUse {
        node,
        source,
        target,
        read_only,
        ..
    } = mount;
    let local = project.dir.path.join(source);
    let is_file_name = |path: &str| Path::new(path).extension().is_some_and(|end| end != "d");
    let is_file =
        local.is_file() || (!local.exists() && (is_file_name(source) || is_file_name(target)));
    let entries = project.dir.list(source);
    let is_empty = entries
        .iter()
        .all(|path| path.ends_with("/.gitkeep") || path.ends_with("/.gitignore"));
    let note = if source.starts_with('/') {
        match source.as_str() {
            "/etc/localtime" | "/etc/timezone" => None,
            socket if socket.ends_with("docker.sock") => Some(format!(
                "{source} controls the node's engine, where containers have no Compose labels"
            )),
            _ => Some(format!(
                "{source} must exist on every node that runs a replica, and is not backed up"
            )),
        }
    } else if !is_file
        && (is_empty || !paths::is_inside(source) || (!read_only && holds_data(source, target)))
    {
        return true;
    } else if !paths::is_inside(source) {
        project.report(
            node,
            format!(
                "skipped, because {source} is outside of the project directory; move it inside"
            ),
        );
        return false;
    } else if !local.exists() {
        Some(format!(
            "{source} was not found; create it before you deploy"
        ))
    } else {
        let files = if is_file {
            vec![source.clone()]
        } else {
            entries
        };
        service
            .config_texts
            .extend(files.iter().filter_map(|path| project.dir.read_text(path)));
        (!read_only).then(|| format!("{source} is uploaded with each deploy; changes that the container makes to it are not kept"))
    };
    note.into_iter().for_each(|note| project.warn(node, note));
    add_mount(service, source, target, *read_only);
    false
}

fn holds_data(source: &str, target: &str) -> bool {
    let has_data_word = |path: &str| {
        let name = path.rsplit('/').next().unwrap_or(path).to_lowercase();
        name.split(['-', '_', '.'])
            .any(|word| DATA_WORDS.split(' ').any(|known| known == word))
    };
    let is_config = target.starts_with("/docker-entrypoint")
        || (target.starts_with("/etc/") && !has_data_word(target));
    !is_config
        && (target.starts_with("/var/lib/") || has_data_word(source) || has_data_word(target))
}

fn volume_name(source: &str) -> String {
    sanitize_name(
        &sanitize_name(source)
            .chars()
            .take(NAME_LENGTH_MAX)
            .collect::<String>(),
    )
}

fn add_volumes(project: &mut Project<'_>, services: &mut [Service<'_>], uses: &[VolumeUse<'_>]) {
    // An Optimus volume is mounted once per workload, and neither inside another volume nor in a system directory.
    let mut engine_volumes = BTreeSet::new();
    for (index, mount) in uses.iter().enumerate() {
        let earlier: Vec<_> = uses[..index]
            .iter()
            .filter(|other| other.service == mount.service)
            .collect();
        let is_inside = |dir: &str| Path::new(&mount.target).starts_with(dir);
        let conflicts = earlier
            .iter()
            .any(|other| other.source == mount.source || is_inside(&other.target));
        if conflicts || earlier.len() >= RULES_MAX || SYSTEM_DIRS.into_iter().any(is_inside) {
            engine_volumes.insert(&mount.source);
        }
    }
    // Named volumes choose first, so that a path never takes the name of one.
    let is_path = |source: &str| source.starts_with(['.', '~']);
    let mut names: BTreeMap<&str, String> = BTreeMap::new();
    for (_, source) in uses
        .iter()
        .map(|mount| (is_path(&mount.source), mount.source.as_str()))
        .collect::<BTreeSet<_>>()
    {
        names.insert(
            source,
            unused_name(&volume_name(source), |name| {
                names.values().any(|other| other == name)
            }),
        );
    }
    for VolumeUse {
        node,
        service,
        source,
        target,
        read_only,
    } in uses
    {
        let name = &names[source.as_str()];
        let service = &mut services[*service];
        if is_path(source) {
            project.warn(
                node,
                format!("{source} became volume `{name}`, which starts empty"),
            );
        } else {
            let definition = project.root.get("volumes").get(source);
            definition.get("driver").accept(&["local"]);
            definition.get("name").mark_used(); // Volumes are private to their environment, so the engine's name has no use.
        }
        if engine_volumes.contains(source) {
            let why = format!(
                "`{name}` is nested, mounted twice or in a system directory, so it is an engine volume: local to a node, and not backed up"
            );
            project.warn(node, why);
            add_mount(service, name, target, *read_only);
            continue;
        }
        if *read_only {
            project.warn(node, format!("volume `{name}` is mounted writable"));
        }
        let has_replicas = service
            .fields
            .get("replicas")
            .is_some_and(|replicas| replicas.as_u64() > Some(1));
        let is_shared =
            has_replicas || uses.iter().filter(|other| other.source == *source).count() > 1;
        service.push(
            "volumes",
            format!(
                "{}{name} at {target}",
                if is_shared { "shared " } else { "" }
            ),
        );
        project.imported.warn(
            "volumes",
            "existing data is not migrated; to schedule backups, set `backup` in the project file",
        );
    }
}
