//! Converts `volumes`: data becomes volumes, and the project's files are uploaded with the deploy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use optimus_common::spec::is_engine_socket;
use optimus_common::spec::placement::RULES_MAX;
use serde_json::Value;

use super::project::{Project, Service, flag};
use super::{Format, files, known_images, options, paths};
use crate::model::{Severity, parse_size, sanitize_name, unused_name};
use crate::source::Node;

/// A writable directory with one of these words in its last component holds data rather than code or configuration.
const DATA_WORDS: &str =
    "data pgdata db storage upload uploads media log logs cache backup backups state letsencrypt";
/// The directories in which Optimus does not mount volumes.
const SYSTEM_DIRS: [&str; 4] = ["/proc", "/sys", "/dev", "/run"];
/// Leaves space for a numeric suffix in a volume name.
const NAME_LENGTH_MAX: usize = 56;
/// Starts the source of an anonymous volume. It sorts after all names and paths, so that it never takes their names.
const ANONYMOUS: &str = "~~";
/// Maximum length of a chain of `volumes_from`.
const CHAIN_MAX: usize = 8;
/// Paths that are, or usually contain, the socket of the container engine.
const SOCKET_DIRS: [&str; 4] = ["/", "/run", "/var", "/var/run"];

/// A mount that becomes a volume.
struct VolumeUse<'s> {
    node: Node<'s>,
    service: usize,
    /// The name or path in the Compose file.
    source: String,
    target: String,
    read_only: bool,
}

pub(super) fn convert<'s>(project: &mut Project<'s>, services: &mut [Service<'s>]) {
    let mut uses = Vec::new();
    for (index, service) in services.iter_mut().enumerate() {
        service.set_some(
            "container.image_volumes",
            (!service.is_job()).then_some(true),
        );
        let mut targets = BTreeSet::new();
        // Of two mounts with the same target, the later one applies.
        for node in service.node.get("volumes").items().into_iter().rev() {
            let Some(kind) = node
                .get("type")
                .read(|kind| matches!(kind, "bind" | "volume" | "tmpfs").then(|| kind.to_owned()))
            else {
                project.refuse(&node, "the `type` of a mount must be bind, volume or tmpfs");
                continue;
            };
            let source = node.get("source").text();
            let target = paths::join("/", &node.get("target").text().unwrap_or_default());
            if source.as_deref() == Some("") || target == "/" {
                project.refuse(
                    &node,
                    "the volume has an empty source or target; set its variables in .env",
                );
                continue;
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
            // In Coolify, a mount without `content` is a directory in any case.
            ["is_directory", "isDirectory"]
                .into_iter()
                .for_each(|key| _ = flag(&node.get(key)));
            let read_only = flag(&node.get("read_only")).unwrap_or(false);
            if kind == "tmpfs" {
                add_tmpfs(service, &node, &target, read_only);
                continue;
            }
            let source = source.unwrap_or_else(|| format!("{ANONYMOUS}{}{target}", service.name));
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
            if kind == "volume"
                || mount.source.starts_with(ANONYMOUS)
                || convert_bind(project, service, &mount)
            {
                uses.push(mount);
            }
        }
    }
    uses.sort_by(|a, b| a.target.cmp(&b.target));
    add_volumes(project, services, &uses);
    // Each pass reaches one step further along a chain of `volumes_from`.
    let heirs: Vec<usize> = (0..services.len())
        .filter(|index| services[*index].node.get("volumes_from").exists())
        .collect();
    for heir in heirs
        .iter()
        .cycle()
        .take(heirs.len() * heirs.len().min(CHAIN_MAX))
    {
        for item in services[*heir].node.get("volumes_from").items() {
            inherit_mounts(project, services, *heir, &item);
        }
    }
}

/// Returns whether a service is known to keep data, but has no backups.
pub(super) fn lacks_backup(service: &Service<'_>) -> bool {
    let has_data = service.fields.contains_key("volumes")
        || known_images::lookup(service).1 == known_images::Size::Database;
    let is_declined = service.node.peek()[super::extension::KEY]
        .get("backup")
        .is_some();
    service.kind == "service" && has_data && !service.fields.contains_key("backup") && !is_declined
}

fn add_tmpfs(service: &mut Service<'_>, node: &Node<'_>, target: &str, read_only: bool) {
    let size = node
        .get("tmpfs")
        .get("size")
        .read(parse_size)
        .map(|bytes| format!("size={bytes}"));
    // As in Compose, a number without a leading zero is decimal.
    let mode = node
        .get("tmpfs")
        .get("mode")
        .read(|text| match text.strip_prefix('0') {
            Some(octal) => u32::from_str_radix(octal.trim_start_matches('o'), 8).ok(),
            None => text.parse().ok(),
        });
    let options = [
        size,
        mode.map(|mode| format!("mode={mode:o}")),
        read_only.then(|| "ro".to_owned()),
    ];
    options::add_tmpfs(
        service,
        target,
        &options.into_iter().flatten().collect::<Vec<_>>().join(","),
    );
}

fn texts(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items
        .filter_map(|item| Some(item.as_str()?.to_owned()))
        .collect()
}

/// Returns the name and the target of each Optimus volume of a service.
fn own_volumes(service: &Service<'_>) -> Vec<(String, String)> {
    let split = |text: &String| {
        text.trim_start_matches("shared ")
            .split_once(" at ")
            .map(|(name, target)| (name.to_owned(), target.to_owned()))
    };
    texts(service.fields.get("volumes"))
        .iter()
        .filter_map(split)
        .collect()
}

fn container_list(service: &Service<'_>, key: &str) -> Vec<String> {
    texts(
        service
            .fields
            .get("container")
            .and_then(|container| container.get(key)),
    )
}

/// Applies one entry of `volumes_from`. It copies the converted mounts, so that it cannot change the kind of a volume.
fn inherit_mounts(
    project: &mut Project<'_>,
    services: &mut [Service<'_>],
    heir: usize,
    item: &Node<'_>,
) {
    let text = item.text().unwrap_or_default();
    let (name, mode) = text.split_once(':').unwrap_or((&text, ""));
    let Some(owner) = services
        .iter()
        .position(|service| service.node.key() == name)
    else {
        return project.refuse(item, "it must name a service of this project");
    };
    project.warn(item, format!("only the mounts that the file lists for {name} are shared, not the VOLUME paths of its image"));
    let target_of = |mount: &str| mount.split(':').nth(1).unwrap_or_default().to_owned();
    let mut taken: Vec<String> = container_list(&services[heir], "mounts")
        .iter()
        .map(|mount| target_of(mount))
        .collect();
    taken.extend(
        own_volumes(&services[heir])
            .into_iter()
            .map(|(_, target)| target),
    );
    for mount in container_list(&services[owner], "mounts")
        .into_iter()
        .filter(|mount| !taken.contains(&target_of(mount)))
    {
        let suffix = if mode == "ro" && !mount.ends_with(":ro") {
            ":ro"
        } else {
            ""
        };
        services[heir].push("container.mounts", mount + suffix);
    }
    for (volume, target) in own_volumes(&services[owner])
        .into_iter()
        .filter(|(_, target)| !taken.contains(target))
    {
        let exclusive = format!("{volume} at {target}");
        let entries = services[owner]
            .fields
            .get_mut("volumes")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        entries
            .filter(|entry| **entry == *exclusive)
            .for_each(|entry| *entry = format!("shared {exclusive}").into());
        services[heir].push("volumes", format!("shared {exclusive}"));
        if mode == "ro" || container_list(&services[owner], "read_only_volumes").contains(&volume) {
            services[heir].push("container.read_only_volumes", volume);
        }
    }
}

/// Mounts the files that a template defines at or under the source of a bind mount. Returns whether the mount is
/// complete; a writable directory also needs a volume.
fn add_template_files(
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
    let mut found: Vec<(String, String)> = node
        .get("content")
        .text()
        .map(|text| (target.clone(), text))
        .into_iter()
        .collect();
    for (path, text) in &project.template.files {
        if let Ok(rest) = Path::new(path).strip_prefix(source)
            && !source.starts_with('/')
        {
            found.push((paths::join(target, &rest.to_string_lossy()), text.clone()));
        }
    }
    for (path, text) in &found {
        files::add_inline(project, service, path, text, path);
    }
    let is_init_script = target.starts_with("/docker-entrypoint");
    if !found.is_empty() && !read_only && !is_init_script {
        project.warn(
            node,
            "the template's files are mounted read-only, so the application cannot change them",
        );
    }
    found
        .first()
        .is_some_and(|(path, _)| path == target || *read_only || is_init_script)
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
    let exists = project.dir.exists(source);
    if project.template.format != Format::Compose {
        if add_template_files(project, service, mount) {
            return false;
        }
        // A template brings no other files, and the engine creates a directory for a missing source.
        if !source.starts_with('/') && !exists {
            return true;
        }
    }
    let is_file_name = |path: &str| Path::new(path).extension().is_some_and(|end| end != "d");
    let is_file =
        project.dir.is_file(source) || (!exists && (is_file_name(source) || is_file_name(target)));
    let entries = project.dir.list(source);
    let is_empty = entries
        .iter()
        .all(|path| path.ends_with("/.gitkeep") || path.ends_with("/.gitignore"));
    let note = if source.starts_with('/') {
        match source.as_str() {
            "/etc/localtime" | "/etc/timezone" => None,
            path if is_engine_socket(path) || SOCKET_DIRS.contains(&path) => {
                options::needs_consent(project, node, "engine-socket");
                Some(format!(
                    "{source} controls the node's engine, where containers have no Compose labels"
                ))
            }
            _ => Some(format!(
                "{source} must exist on every node that runs a replica, and is not backed up"
            )),
        }
    } else if !is_file
        && (is_empty || !paths::is_inside(source) || (!read_only && holds_data(source, target)))
    {
        return true;
    } else if !paths::is_inside(source) {
        project.report_as(
            Severity::Breaks,
            node,
            format!(
                "skipped, because {source} is outside of the project directory; move it inside"
            ),
        );
        return false;
    } else if !exists {
        project.missing_file(node, source);
        None
    } else {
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
    // An Optimus volume is mounted once per workload, and not in a system directory.
    let mut engine_volumes = BTreeSet::new();
    for (index, mount) in uses.iter().enumerate() {
        let earlier: Vec<_> = uses[..index]
            .iter()
            .filter(|other| other.service == mount.service)
            .collect();
        let is_inside = |dir: &str| Path::new(&mount.target).starts_with(dir);
        let conflicts = earlier.iter().any(|other| other.source == mount.source);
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
        if source.starts_with(ANONYMOUS) {
            project.note(
                Severity::Detail,
                node,
                format!("the anonymous volume at {target} became volume `{name}`"),
            );
        } else if is_path(source) {
            let has_data = project
                .dir
                .list(source)
                .iter()
                .any(|path| !path.contains("/.git"));
            project.note(
                if has_data {
                    Severity::Breaks
                } else {
                    Severity::Detail
                },
                node,
                format!("{source} became volume `{name}`, which starts empty"),
            );
        } else {
            let definition = project.root.get("volumes").get(source);
            definition.get("driver").accept(&["local"]);
            let options = definition.get("driver_opts");
            if options
                .peek()
                .as_object()
                .is_some_and(|table| table.values().all(|value| value == ""))
            {
                options.mark_used();
            }
            definition.get("name").mark_used(); // Volumes are private to their environment, so the engine's name has no use.
        }
        if engine_volumes.contains(source) {
            let why = format!(
                "`{name}` is mounted twice or in a system directory, so it is an engine volume: local to a node, and not backed up"
            );
            project.warn(node, why);
            add_mount(service, name, target, *read_only);
            continue;
        }
        if *read_only {
            service.push("container.read_only_volumes", name.as_str());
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
        if project.template.format == Format::Compose {
            project.imported.note(
                Severity::Detail,
                "volumes",
                "data in the engine's existing volumes is not migrated",
            );
        }
    }
}
