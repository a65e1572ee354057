//! Converts `volume_mount`, and the `volumes` and `mount` settings of container drivers.

use super::task::Workload;
use super::templates::{TaskDirMount, task_path};
use crate::model::sanitize_name;
use crate::source::Node;

/// Converts volumes and paths on the node, and returns the mounts of the task directory, which templates fill.
pub(super) fn convert<'s>(workload: &mut Workload<'_, 's>) -> Vec<TaskDirMount<'s>> {
    let task = workload.task;
    let mut task_dir_mounts = Vec::new();
    let flag = |node: Node<'_>| node.parse().unwrap_or(false);
    for mount in task.node.get("volume_mount").items() {
        let volume = task
            .group
            .get("volume")
            .get(&mount.get("volume").text().unwrap_or_default());
        match (workload.literal(&volume.get("source")), workload.literal(&mount.get("destination"))) {
            (Some(source), Some(target)) => {
                volume.get("type").accept(&["host"]);
                let target = if target.starts_with('/') { target } else { format!("/{}", task_path(&target)) };
                add_volume(workload, &mount, &source, &target, flag(volume.get("read_only")) | flag(mount.get("read_only")));
            }
            _ => workload.report(&mount, "skipped, because its volume has no fixed `source` or it has no fixed `destination`"),
        }
    }
    if !task.is_container {
        return task_dir_mounts;
    }
    let mut mounts = Vec::new();
    for node in task.config("volumes").items() {
        let mount = node.read(|text| {
            let is_volume = task.config("volume_driver").exists() && !text.starts_with('/');
            let text = if text.starts_with("${NOMAD_") {
                task_path(text)
            } else {
                text.to_owned()
            };
            let (source, target, read_only) =
                match workload.expand(&text)?.split(':').collect::<Vec<_>>()[..] {
                    [source, target] | [source, target, "rw"] => {
                        (source.to_owned(), target.to_owned(), false)
                    }
                    [source, target, "ro"] => (source.to_owned(), target.to_owned(), true),
                    _ => return None,
                };
            Some((node.clone(), source, target, read_only, is_volume))
        });
        mounts.extend(mount);
    }
    for node in task
        .config("mount")
        .items()
        .into_iter()
        .chain(task.config("mounts").items())
    {
        let is_bind = node.get("type").accept(&["bind"]);
        let is_volume = !node.get("type").exists() || node.get("type").accept(&["volume"]);
        match (workload.literal(&node.get("source")).filter(|_| is_bind || is_volume), workload.literal(&node.get("target"))) {
            (Some(source), Some(target)) => mounts.push((node.clone(), source, target, flag(node.get("readonly")), is_volume)),
            _ => workload.report(&node, "skipped, because only bind mounts and volumes with a fixed source and target are supported"),
        }
    }
    for (node, source, target, read_only, is_volume) in mounts {
        if is_volume {
            add_volume(workload, &node, &source, &target, read_only);
        } else if source.starts_with('/') {
            workload.warn(
                &node,
                format!(
                    "{source} must exist on every node that runs a replica, and is not backed up"
                ),
            );
            workload.push(
                "container.mounts",
                format!("{source}:{target}{}", if read_only { ":ro" } else { "" }),
            );
        } else {
            task_dir_mounts.push(TaskDirMount {
                node,
                source: task_path(&source),
                target,
            });
        }
    }
    task_dir_mounts
}

fn add_volume(
    workload: &mut Workload<'_, '_>,
    node: &Node<'_>,
    source: &str,
    target: &str,
    read_only: bool,
) {
    let name = sanitize_name(source);
    let mounts_it = |task: &&super::task::Task<'_>| {
        let volume = |mount: &Node<'_>| {
            task.group.peek()["volume"][mount.peek()["volume"].as_str().unwrap_or_default()]["source"].clone()
        };
        task.kind != "job"
            && task
                .node
                .get("volume_mount")
                .items()
                .iter()
                .any(|mount| volume(mount) == source)
    };
    let has_replicas = workload.task.group.peek()["count"].as_u64() > Some(1);
    let is_shared = has_replicas || workload.all_tasks.iter().filter(mounts_it).count() > 1;
    workload.push(
        "volumes",
        format!(
            "{}{name} at {}",
            if is_shared { "shared " } else { "" },
            target.trim_end_matches('/')
        ),
    );
    let sharing = if is_shared {
        "; all its users run on one node and share its files"
    } else {
        ""
    };
    let access = if read_only {
        " and is mounted writable"
    } else {
        ""
    };
    workload.warn(node, format!("volume `{name}` is created empty on first use{access}{sharing}; existing data is not migrated"));
}
