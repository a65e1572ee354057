//! Converts the rules for running, restarting, updating and stopping a task.

use super::task::{Workload, duration};
use crate::source::Node;

const CRON_ALIASES: [(&str, &str); 6] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

pub(super) fn convert(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    let count = workload.task.group.get("count");
    if task.kind == "daemon" {
        count.accept(&["1"]);
    } else if task.is_main() || task.kind == "service" {
        workload.set_some("replicas", count.parse::<u32>());
    }
    restart(workload);
    if task.kind != "job" {
        update(workload);
    } else if task.is_main() {
        periodic(workload, &task.job.get("periodic"));
        parameterized(workload, &task.job.get("parameterized"));
    }
    workload.set_some(
        "stop.signal",
        task.node
            .get("kill_signal")
            .text()
            .map(|signal| signal.to_uppercase().replace("SIG", "")),
    );
    workload.set_some("stop.grace", duration(&task.node.get("kill_timeout")));
    let logs = task.node.get("logs");
    if logs.exists() {
        let [files, megabytes] = ["max_files", "max_file_size"]
            .map(|key| u64::from(logs.get(key).parse::<u32>().unwrap_or(10)));
        workload.set("logs.size", format!("{}M", files * megabytes));
    }
}

fn restart(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    let setting = |key: &str| task.inherited("restart", key);
    // Nomad's delay does not grow.
    let delay = duration(&setting("delay"));
    workload.set_some("restart.delay", delay.clone());
    workload.set_some("restart.delay_max", delay);
    workload.set_some("restart.reset_after", duration(&setting("interval")));
    if task.kind == "job" {
        setting("mode").accept(&["fail"]);
        workload.set_some("runs.retries", setting("attempts").parse::<u32>());
        return;
    }
    setting("mode").accept(&["delay"]);
    let limit = if setting("attempts").exists() {
        setting("attempts")
    } else {
        setting("mode")
    };
    if limit.exists() && limit.peek() != "delay" {
        setting("mode").accept(&["fail"]);
        workload.report(
            &limit,
            "a failing replica is restarted without a limit, on the same node",
        );
    }
}

fn update(workload: &mut Workload<'_, '_>) {
    let task = workload.task;
    let setting = |key: &str| task.inherited("update", key);
    let Some(block) = task.scoped("update").into_iter().next() else {
        return;
    };
    let positive =
        |node: Node<'_>| node.read(|text| text.parse::<u32>().ok().filter(|count| *count > 0));
    workload.set_some("update.parallel", positive(setting("max_parallel")));
    workload.set_some("update.min_ready", duration(&setting("min_healthy_time")));
    workload.set_some(
        "update.deadline",
        duration(&setting("progress_deadline")).or_else(|| duration(&setting("healthy_deadline"))),
    );
    setting("health_check").accept(&["checks"]);
    setting("canary").accept(&["0"]);
    setting("auto_promote").accept(&["false"]);
    if task.kind == "service"
        && let Some(canaries) = positive(setting("canary"))
    {
        workload.set("update.strategy", "canary");
        workload.set("update.canary", canaries);
        workload.set(
            "update.auto_promote",
            setting("auto_promote").parse().unwrap_or(false),
        );
    }
    match setting("auto_revert").parse::<bool>() {
        Some(is_on) => workload.set("update.auto_rollback", is_on),
        None => workload.warn(&block, "a failed release is rolled back automatically; set `update.auto_rollback = false` to disable this"),
    }
}

fn periodic(workload: &mut Workload<'_, '_>, periodic: &Node<'_>) {
    if !periodic.exists() {
        return;
    }
    // Even if the schedule cannot be converted, a deploy must not start a run.
    workload.set("runs.on", "request");
    if periodic.get("enabled").parse() == Some(false) {
        return workload.report(
            periodic,
            "the schedule is disabled, so the job runs only on request",
        );
    }
    let first = periodic
        .get("cron")
        .items()
        .into_iter()
        .chain(periodic.get("crons").items())
        .next();
    let Some(cron) = first.and_then(|cron| cron.text()) else {
        return;
    };
    // Nomad allows a field for the year, and with it one for seconds.
    let fields: Vec<&str> = cron.split_whitespace().collect();
    let cron = match &fields[..] {
        [standard @ .., "*"] if standard.len() == 5 => standard.join(" "),
        ["0", standard @ .., "*"] if standard.len() == 5 => standard.join(" "),
        _ => fields.join(" "),
    };
    workload.set(
        "schedule.cron",
        CRON_ALIASES
            .iter()
            .find(|(alias, _)| *alias == cron)
            .map_or(cron.as_str(), |(_, line)| line),
    );
    workload.set_some("schedule.timezone", periodic.get("time_zone").text());
    workload.set(
        "schedule.overlap",
        if periodic.get("prohibit_overlap").parse().unwrap_or(false) {
            "forbid"
        } else {
            "allow"
        },
    );
}

fn parameterized(workload: &mut Workload<'_, '_>, parameterized: &Node<'_>) {
    if !parameterized.exists() {
        return;
    }
    workload.set("runs.on", "request");
    workload.set_some("runs.payload", parameterized.get("payload").text());
    for name in parameterized
        .get("meta_required")
        .items()
        .iter()
        .filter_map(Node::text)
    {
        workload.push("runs.params", name.to_uppercase());
        workload.warn(
            parameterized,
            "the program receives parameters in OPTIMUS_PARAM_*, not NOMAD_META_*",
        );
    }
}
