//! Converts a Nomad job file. Each task becomes a workload, except simple `lifecycle` tasks, which become hooks.
//!
//! `syntax` and `evaluate` produce a document. Each other step converts a group of keys, and `report` lists the keys
//! that are left.

mod command;
mod environment;
mod evaluate;
mod go_template;
mod lifecycle;
mod placement;
mod policies;
mod ports;
mod report;
mod runtime;
mod services;
mod syntax;
mod task;
mod templates;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Map;

use crate::model::{Imported, ImportedWorkload, sanitize_name, unused_name};
use crate::source::{Node, Source};
use task::{Task, Workload, location};

const TASKS_MAX: usize = 500;
const CONTAINER_DRIVERS: [&str; 3] = ["docker", "podman", "containerd-driver"];
const PROCESS_DRIVERS: [&str; 4] = ["exec", "exec2", "raw_exec", "java"];

pub(super) fn read(text: &str, dir: &Path) -> Result<Imported, String> {
    let mut imported = Imported::default();
    let source = Source::new(evaluate::document(
        &syntax::parse(text)?,
        dir,
        &mut imported,
    ));
    let tasks = find_tasks(&source.root(), &mut imported)?;
    for task in &tasks {
        let fields = Map::new();
        let env = BTreeMap::new();
        let files = Vec::new();
        let mut workload = Workload {
            task,
            all_tasks: &tasks,
            dir,
            imported: &mut imported,
            fields,
            env,
            files,
        };
        convert(&mut workload).map_err(|cause| format!("task `{}`: {cause}", task.node.key()))?;
        let fields = workload.fields;
        imported.workloads.push(ImportedWorkload {
            kind: task.kind,
            name: task.name.clone(),
            fields,
        });
    }
    report::unused_keys(&source, &mut imported);
    report::remove_invalid_fields(&mut imported)?;
    imported.lost.sort_by(|a, b| a.what.cmp(&b.what));
    Ok(imported)
}

fn convert(workload: &mut Workload<'_, '_>) -> Result<(), String> {
    ports::convert(workload);
    let task_dir_mounts = volumes::convert(workload);
    templates::convert(workload, &task_dir_mounts);
    environment::read(workload);
    command::convert(workload)?;
    lifecycle::convert(workload);
    services::convert(workload);
    policies::convert(workload);
    placement::convert(workload);
    environment::write(workload);
    if serde_json::json!(workload.fields)
        .to_string()
        .contains(".service.consul")
    {
        workload.warn(
            &workload.task.node,
            "names in .service.consul do not resolve; use the name of the workload",
        );
    }
    Ok(())
}

fn find_tasks<'s>(root: &Node<'s>, imported: &mut Imported) -> Result<Vec<Task<'s>>, String> {
    let jobs = root.get("job").entries();
    if jobs.is_empty() {
        return Err("the file has no `job`".into());
    }
    let mut tasks = Vec::<Task<'s>>::new();
    let mut has_other_drivers = false;
    for job in &jobs {
        let groups = job
            .get("group")
            .entries()
            .into_iter()
            .map(|group| (group.get("task").entries(), group));
        let ungrouped = job
            .get("task")
            .entries()
            .into_iter()
            .map(|task| (vec![task], root.get("")));
        for (mut nodes, group) in groups.chain(ungrouped) {
            nodes.retain(|node| {
                let is_supported = node
                    .get("driver")
                    .accept(&[&CONTAINER_DRIVERS[..], &PROCESS_DRIVERS].concat());
                if !is_supported {
                    has_other_drivers = true;
                    node.mark_used();
                    imported.warn(
                        location(node.path()),
                        "the task is skipped, because its driver is not supported",
                    );
                }
                is_supported
            });
            if tasks.len() + nodes.len() > TASKS_MAX {
                return Err(format!("the file defines more than {TASKS_MAX} tasks"));
            }
            add_group(job, &group, nodes, &mut tasks, imported);
        }
    }
    match (tasks.is_empty(), has_other_drivers) {
        (true, true) => {
            Err("no task has a supported driver: docker, podman, exec, raw_exec or java".into())
        }
        (true, false) => Err("the job has no task; `dynamic` blocks are not expanded".into()),
        _ => Ok(tasks),
    }
}

fn add_group<'s>(
    job: &Node<'s>,
    group: &Node<'s>,
    mut nodes: Vec<Node<'s>>,
    tasks: &mut Vec<Task<'s>>,
    imported: &mut Imported,
) {
    let is_container = |node: &Node<'_>| node.get("driver").accept(&CONTAINER_DRIVERS);
    let mut helpers = lifecycle::take_helpers(&mut nodes, is_container);
    let first = tasks.len();
    let is_alone = nodes.len() == 1;
    if nodes.len() > 1 {
        let why = "each task becomes a separate workload and may run on a different node; use service names instead of localhost, \
                   and a shared volume instead of alloc/";
        imported.warn(location(group.path()), why);
    }
    for node in nodes {
        let named_after = if is_alone && group.exists() && group.key() != job.key() {
            group
        } else {
            &node
        };
        let name = named_after.key().to_owned();
        let group = group.clone();
        let kind = lifecycle::kind(job, &node);
        let job = job.clone();
        let helpers = if node.get("lifecycle").exists() {
            Vec::new()
        } else {
            std::mem::take(&mut helpers)
        };
        tasks.push(Task {
            job,
            group,
            is_container: is_container(&node),
            node,
            name,
            kind,
            ports: Vec::new(),
            services: Vec::new(),
            helpers,
        });
    }
    ports::assign(&mut tasks[first..]);
    for index in first..tasks.len() {
        // Other jobs look a task up by its service name, so that name is preferred.
        let task = &tasks[index];
        let service = task.services.iter().find_map(|service| {
            service
                .get("name")
                .peek()
                .as_str()
                .filter(|name| !name.contains("${"))
        });
        let base = sanitize_name(service.filter(|_| task.kind != "job").unwrap_or(&task.name));
        tasks[index].name = unused_name(&base, |name| {
            tasks[..index].iter().any(|task| task.name == name)
        });
    }
}
