//! Converts `volumes`: data becomes volumes, and the project's files are uploaded with the deploy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use optimus_common::spec::SubpathMount;
use optimus_common::spec::placement::RULES_MAX;
use serde_json::Value;

use super::project::{Project, Service, flag};
use super::secrets::has_placeholder;
use super::volume_identity::{ANONYMOUS, Identity, Location, VolumeUse, path_inside};
use super::{Format, files, options, paths};
use crate::model::{Severity, parse_size};
use crate::source::Node;

/// A writable directory with one of these words in its last component holds data rather than code or configuration.
const DATA_WORDS: &str =
    "data pgdata db storage upload uploads media log logs cache backup backups state letsencrypt";
/// The directories in which Optimus does not mount volumes.
const SYSTEM_DIRS: [&str; 4] = ["/proc", "/sys", "/dev", "/run"];
/// A writable file with one of these extensions is a database.
const DATABASE_EXTENSIONS: [&str; 6] = ["db", "sqlite", "sqlite3", "rdb", "duckdb", "bolt"];
/// Maximum depth to which a directory is searched for files.
const SEARCH_DEPTH_MAX: usize = 3;
/// Maximum length of a chain of `volumes_from`.
const CHAIN_MAX: usize = 8;

pub(super) fn convert<'s>(
    project: &mut Project<'s>,
    services: &mut [Service<'s>],
    identity: Identity<'_>,
) {
    let mut mounts = Vec::new();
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
            let is_named = kind == "volume" && !source.starts_with(ANONYMOUS);
            let is_skipped = project.is_skipped(&node);
            let root = if is_skipped {
                &project.whole_file
            } else {
                &project.root
            };
            let name = is_named.then(|| root.get("volumes").get(&source).get("name").text());
            let name = name
                .flatten()
                .filter(|name| !name.is_empty() && !has_placeholder(name));
            let subpath = if kind == "volume" {
                read_subpath(project, &node)
            } else {
                String::new()
            };
            mounts.push(VolumeUse {
                node,
                service: index,
                is_skipped,
                workload: service.name.clone(),
                source,
                name,
                subpath,
                target,
                read_only,
            });
        }
    }
    let is_volume: Vec<bool> = mounts
        .iter()
        .map(|mount| {
            // The files of a skipped service must not add secrets to the deploy.
            let saved = mount
                .is_skipped
                .then(|| std::mem::take(&mut project.imported));
            let is_volume = mount.node.peek()["type"] == "volume"
                || mount.source.starts_with(ANONYMOUS)
                || convert_bind(
                    project,
                    &mut services[mount.service],
                    mount,
                    &mounts,
                    &identity,
                );
            if let Some(saved) = saved {
                project.imported = saved;
            }
            is_volume
        })
        .collect();
    let (uses, others): (Vec<_>, Vec<_>) = mounts
        .into_iter()
        .zip(is_volume)
        .partition(|(_, is_volume)| *is_volume);
    let mut uses: Vec<VolumeUse<'s>> = uses.into_iter().map(|(mount, _)| mount).collect();
    uses.sort_by(|a, b| a.target.cmp(&b.target));
    for (upload, _) in others
        .iter()
        .filter(|(mount, _)| mount.source.starts_with("./"))
    {
        let is_hidden = |mount: &&VolumeUse<'s>| {
            !mount.is_skipped
                && mount.service != upload.service
                && (mount.source == upload.source
                    || path_inside(&upload.source, &mount.source).is_some())
        };
        if let Some(hidden) = uses.iter().find(is_hidden) {
            let why = format!(
                "{} is uploaded from the project, so it lacks the data that {} keeps in {}",
                upload.source, hidden.workload, hidden.source
            );
            project.warn(&upload.node, why);
        }
    }
    let locations = identity.assign(project, &uses);
    add_volumes(project, services, &uses, &locations);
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

/// Returns whether a service can write files that the next start will not have.
pub(super) fn discards_files(service: &Service<'_>) -> bool {
    let container = service.fields.get("container");
    !service.is_job() && container.is_none_or(|container| container["read_only"] != true)
}

pub(super) fn has_writable_mount(service: &Service<'_>) -> bool {
    let read_only = container_list(service, "read_only_volumes");
    let mounts = [
        container_list(service, "mounts"),
        container_list(service, "subpaths"),
    ]
    .concat();
    // A volume in `x-optimus` can be a table, which counts as writable.
    let has_table = service.fields.contains_key("volume")
        || service
            .fields
            .get("volumes")
            .and_then(Value::as_array)
            .is_some_and(|all| all.iter().any(Value::is_object));
    has_table
        || mounts.iter().any(|mount| !mount.ends_with(":ro"))
        || own_volumes(service)
            .iter()
            .any(|(name, _)| !read_only.contains(name))
}

/// Returns the normalised `volume.subpath` of a mount, which is empty for the whole volume.
fn read_subpath(project: &mut Project<'_>, mount: &Node<'_>) -> String {
    let node = mount.get("volume").get("subpath");
    let text = node.text().unwrap_or_default();
    let parts: Vec<&str> = text
        .split('/')
        .filter(|part| !matches!(*part, "" | "."))
        .collect();
    if text.starts_with('/') || parts.contains(&"..") {
        project.refuse(
            &node,
            "it must be a path inside the volume, without `..` or a leading `/`",
        );
        return String::new();
    }
    parts.join("/")
}

/// Lists a volume of a service once, with the path of its whole mount if it has one.
fn add_volume(service: &mut Service<'_>, name: &str, target: Option<&str>, is_shared: bool) {
    let mut entries = texts(service.fields.get("volumes"));
    let is_same =
        |entry: &String| entry.trim_start_matches("shared ").split(' ').next() == Some(name);
    let position = entries.iter().position(is_same);
    let listed = position.map_or("", |at| entries[at].as_str());
    let listed_target = listed.split_once(" at ").map(|(_, target)| target);
    let sharing = if is_shared || listed.starts_with("shared ") {
        "shared "
    } else {
        ""
    };
    let mount = target
        .or(listed_target)
        .map(|target| format!(" at {target}"))
        .unwrap_or_default();
    // A second whole mount is listed too, so that the validation reports it.
    let is_second = target
        .zip(listed_target)
        .is_some_and(|(new, old)| new != old);
    let entry = format!("{sharing}{name}{mount}");
    match position.filter(|_| !is_second) {
        Some(at) => entries[at] = entry,
        None => entries.push(entry),
    }
    service.set("volumes", entries);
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
        .position(|service| service.node.key() == name && !project.is_skipped(&service.node))
    else {
        return project.refuse(item, "it must name a service of this project");
    };
    project.warn(item, format!("only the mounts that the file lists for {name} are shared, not the VOLUME paths of its image"));
    let target_of = |mount: &str| mount.split(':').nth(1).unwrap_or_default().to_owned();
    let mut taken: Vec<String> = container_list(&services[heir], "mounts")
        .iter()
        .chain(&container_list(&services[heir], "subpaths"))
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
        add_volume(&mut services[owner], &volume, None, true);
        add_volume(&mut services[heir], &volume, Some(&target), true);
        if mode == "ro" || container_list(&services[owner], "read_only_volumes").contains(&volume) {
            services[heir].push("container.read_only_volumes", volume);
        }
    }
    let subpaths = container_list(&services[owner], "subpaths");
    for mut mount in subpaths.iter().filter_map(|text| SubpathMount::parse(text)) {
        if !taken.contains(&mount.target) {
            mount.read_only |= mode == "ro";
            add_volume(&mut services[owner], mount.volume.as_str(), None, true);
            add_volume(&mut services[heir], mount.volume.as_str(), None, true);
            services[heir].push("container.subpaths", mount.to_string());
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
    all: &[VolumeUse<'_>],
    identity: &Identity<'_>,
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
    // The directories that the engine created for nested mounts do not make their parent an upload.
    let mut nested = all
        .iter()
        .filter(|other| path_inside(source, &other.source).is_some())
        .peekable();
    let is_parent = nested.peek().is_some() && nested.all(|other| !identity.has_volume(other));
    let is_empty = has_no_files(
        project,
        source,
        if is_parent { SEARCH_DEPTH_MAX } else { 0 },
    );
    if mount.is_directory() && !project.dir.is_file(source) && identity.stays_volume(mount) {
        return true;
    }
    if source.starts_with('/') {
        super::host_paths::convert(project, service, node, source, *read_only);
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
    } else if !read_only && !is_file {
        report_writable_directory(project, mount);
    }
    add_mount(service, source, target, *read_only);
    false
}

/// Returns whether a directory is missing, or has only placeholders and, down to `depth`, directories like itself.
fn has_no_files(project: &Project<'_>, dir: &str, depth: usize) -> bool {
    project.dir.list(dir).iter().all(|path| {
        path.ends_with("/.gitkeep")
            || path.ends_with("/.gitignore")
            || (depth > 0 && !project.dir.is_file(path) && has_no_files(project, path, depth - 1))
    })
}

/// A deploy gives a written file a volume, but not a directory, because the volume would hide later changes of its code.
fn report_writable_directory(project: &mut Project<'_>, mount: &VolumeUse<'_>) {
    let VolumeUse { node, source, .. } = mount;
    let is_database = |path: &String| {
        let extension = Path::new(path).extension().and_then(|end| end.to_str());
        path.ends_with("/acme.json")
            || extension.is_some_and(|end| DATABASE_EXTENSIONS.contains(&end))
    };
    match project.dir.list(source).into_iter().find(is_database) {
        Some(file) => {
            let why = format!(
                "{file} is uploaded with each deploy, so the data that the container writes to it is lost at every restart; mount that file by itself, which keeps it"
            );
            project.note(Severity::Breaks, node, why);
        }
        None => project.warn(
            node,
            "it is uploaded with each deploy, so the container's changes are lost at every restart; add `:ro`, or use a named volume",
        ),
    }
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

/// Reports how a mount's source became a volume.
fn describe_volume(project: &mut Project<'_>, mount: &VolumeUse<'_>, location: &Location) {
    let VolumeUse {
        node,
        source,
        target,
        ..
    } = mount;
    let name = &location.volume;
    if source.starts_with(ANONYMOUS) {
        project.note(
            Severity::Detail,
            node,
            format!("the anonymous volume at {target} became volume `{name}`"),
        );
    } else if mount.is_directory() {
        let has_files = project
            .dir
            .list(source)
            .iter()
            .any(|path| !path.contains("/.git"));
        let has_files = has_files && !has_no_files(project, source, SEARCH_DEPTH_MAX);
        let part = if location.subpath.is_empty() {
            ""
        } else {
            "a directory of "
        };
        let why = match (location.is_new, has_files) {
            (true, _) => format!("{source} became {part}volume `{name}`, which starts empty"),
            (false, false) => format!("{source} is {part}volume `{name}`"),
            (false, true) => format!(
                "{source} is {part}volume `{name}` and keeps its data, so the project's files there are not uploaded; add them with `optimus cp`, or add `:ro` to mount them instead"
            ),
        };
        let severity = if has_files {
            Severity::Breaks
        } else {
            Severity::Detail
        };
        project.note(severity, node, why);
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
    }
}

fn add_volumes(
    project: &mut Project<'_>,
    services: &mut [Service<'_>],
    uses: &[VolumeUse<'_>],
    locations: &[Location],
) {
    let all: Vec<(&VolumeUse<'_>, &Location)> = uses.iter().zip(locations).collect();
    // An entry of `volumes` is mounted once per workload, and not in a system directory. A subpath has no such limits.
    let mut irregular = BTreeSet::new();
    let mut has_subpaths = BTreeSet::new();
    let mut users: BTreeMap<&String, BTreeSet<usize>> = BTreeMap::new();
    for (index, (mount, location)) in all.iter().enumerate() {
        let volume = &location.volume;
        users.entry(volume).or_default().insert(mount.service);
        // A skipped service must not move existing data between an Optimus volume and an engine volume.
        if mount.is_skipped && location.is_new != location.subpath.is_empty() {
            continue;
        }
        if !location.subpath.is_empty() {
            has_subpaths.insert(volume);
            continue;
        }
        let earlier: Vec<_> = all[..index]
            .iter()
            .filter(|(other, _)| other.service == mount.service)
            .collect();
        let is_inside = |dir: &str| Path::new(&mount.target).starts_with(dir);
        let conflicts = earlier.iter().any(|(_, other)| other == location);
        if conflicts || earlier.len() >= RULES_MAX || SYSTEM_DIRS.into_iter().any(is_inside) {
            irregular.insert(volume);
        }
    }
    for (mount, location) in all.into_iter().filter(|(mount, _)| !mount.is_skipped) {
        let VolumeUse {
            node,
            target,
            read_only,
            ..
        } = mount;
        let name = &location.volume;
        let service = &mut services[mount.service];
        describe_volume(project, mount, location);
        if irregular.contains(name) && !has_subpaths.contains(name) {
            let why = format!(
                "`{name}` is mounted twice or in a system directory, so it is an engine volume: local to a node, and not backed up"
            );
            project.warn(node, why);
            add_mount(service, name, target, *read_only);
            continue;
        }
        let has_replicas = service
            .fields
            .get("replicas")
            .is_some_and(|replicas| replicas.as_u64() > Some(1));
        let is_shared = has_replicas || users[name].len() > 1;
        if location.subpath.is_empty() && !irregular.contains(name) {
            if *read_only {
                service.push("container.read_only_volumes", name.as_str());
            }
            add_volume(service, name, Some(target), is_shared);
        } else {
            let source = format!("{name}/{}", location.subpath);
            let mode = if *read_only { ":ro" } else { "" };
            service.push(
                "container.subpaths",
                format!("{}:{target}{mode}", source.trim_end_matches('/')),
            );
            add_volume(service, name, None, is_shared);
        }
        if project.template.format == Format::Compose {
            project.imported.note(
                Severity::Detail,
                "volumes",
                "data in the engine's existing volumes is not migrated",
            );
        }
    }
}
