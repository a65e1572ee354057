//! Converts the job's `type` and the `lifecycle` of its tasks.

use serde_json::json;

use super::command;
use super::task::Workload;
use crate::model::{field_mut, sanitize_name};
use crate::source::Node;

fn is_sidecar(task: &Node<'_>) -> bool {
    task.get("lifecycle")
        .get("sidecar")
        .parse()
        .unwrap_or(false)
}

fn has_hook(task: &Node<'_>, hook: &str) -> bool {
    task.get("lifecycle").get("hook").accept(&[hook])
}

/// Decides whether a task becomes a service, a job or a daemon.
pub(super) fn kind(job: &Node<'_>, task: &Node<'_>) -> &'static str {
    let kind = job.get("type");
    kind.accept(&["service"]);
    // `sysbatch` stays unused, so that it is reported: the job will not run on every node.
    let is_batch = kind.accept(&["batch"]) || kind.peek() == "sysbatch";
    let is_system = kind.accept(&["system"]);
    let runs_once = if task.get("lifecycle").exists() {
        !is_sidecar(task)
    } else {
        is_batch
    };
    match (runs_once, is_system) {
        (true, _) => "job",
        (false, true) => "daemon",
        (false, false) => "service",
    }
}

/// Removes and returns the tasks that are only a command in the image of the group's one main task.
pub(super) fn take_helpers<'s>(
    tasks: &mut Vec<Node<'s>>,
    is_container: impl Fn(&Node<'_>) -> bool,
) -> Vec<Node<'s>> {
    let mains: Vec<_> = tasks
        .iter()
        .filter(|task| !task.get("lifecycle").exists())
        .cloned()
        .collect();
    let [main] = &mains[..] else {
        return Vec::new();
    };
    let has_only = |node: &Node<'_>, keys: &[&str]| {
        node.entries()
            .iter()
            .all(|entry| keys.contains(&entry.key()))
    };
    let is_helper = |task: &mut Node<'s>| {
        let config = task.get("config");
        has_only(task, &["driver", "config", "lifecycle", "resources"])
            && has_only(&config, &["image", "command", "args"])
            && config.get("command").exists()
            && (is_container(task), config.get("image").peek())
                == (is_container(main), main.get("config").get("image").peek())
            && (has_hook(task, "prestart") || has_hook(task, "poststop"))
    };
    tasks.extract_if(.., is_helper).collect()
}

pub(super) fn convert(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    for helper in &task.helpers {
        helper.get("config").get("image").mark_used();
        let line = command::line(workload, &helper.get("config"));
        if has_hook(helper, "poststop") {
            let script = workload
                .fields
                .get("after_stop")
                .and_then(|earlier| earlier.as_str())
                .map(|earlier| format!("({earlier}); {line}"));
            workload.set("after_stop", script.unwrap_or(line));
        } else if is_sidecar(helper) {
            field_mut(&mut workload.fields, "sidecars")[sanitize_name(helper.key())] = json!(line);
        } else {
            workload.push("before", line);
        }
    }
    for other in workload
        .all_tasks
        .iter()
        .filter(|other| other.is_in_group_of(task))
    {
        if (task.is_main() && has_hook(&other.node, "prestart"))
            || (other.is_main() && has_hook(&task.node, "poststart"))
        {
            workload.push("after", other.name.clone());
        }
    }
    let lifecycle = task.node.get("lifecycle");
    if has_hook(&task.node, "poststop") {
        workload.set("runs.on", "request");
        workload.warn(&lifecycle, "it became a job that runs only on request; use `after_stop` for a command in the main task's image");
    } else if !task.is_main() && task.kind == "job" {
        workload.warn(
            &lifecycle,
            "it became a job that runs once per release, not with each replica",
        );
    } else if !task.is_main() {
        workload.warn(
            &lifecycle,
            "it became a separate workload that keeps running without the main task",
        );
    }
}
