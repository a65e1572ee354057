//! Converts the settings for when and how often a service runs: `depends_on`, `restart`, `deploy` and stopping.

use super::project::{FALSE, Project, Service, duration, flag};
use super::{Format, extension};
use crate::model::Severity;
use crate::source::Node;

const COMPLETED: &str = "service_completed_successfully";
const SIGNALS: [&str; 6] = ["TERM", "INT", "QUIT", "HUP", "USR1", "USR2"];
/// The retries of a job with `restart: on-failure` and no count.
const DEFAULT_RETRIES: u32 = 3;

/// Decides whether a Compose service is a service, a job or a daemon.
pub(super) fn kind(project: &mut Project<'_>, node: &Node<'_>) -> &'static str {
    let services = project.whole_file.get("services").entries();
    let dependencies: Vec<_> = services
        .iter()
        .filter_map(|other| other.peek()["depends_on"].get(node.key()))
        .collect();
    let mode = node.get("deploy").get("mode");
    mode.accept(&["replicated"]);
    if mode.accept(&["replicated-job"])
        || dependencies
            .iter()
            .any(|dependency| dependency["condition"] == COMPLETED)
    {
        return "job";
    }
    if mode.accept(&["global"]) {
        return "daemon";
    }
    let serves = ["ports", "expose", "healthcheck", "labels"]
        .into_iter()
        .any(|key| node.get(key).exists())
        || node.get(extension::KEY).get("domain").exists()
        || project.template.routes.contains_key(node.key());
    let runs_command = node.get("command").exists() || node.get("entrypoint").exists();
    if services.len() > 1
        && runs_command
        && !serves
        && dependencies.is_empty()
        && !super::shared_network::is_owner(project, node)
        && node.get("restart").accept(&FALSE)
    {
        project.warn(
            &node.get("restart"),
            "it became a job that runs once per release; remove `restart` if it must keep running",
        );
        return "job";
    }
    "service"
}

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    let is_excluded = flag(&node.get("exclude_from_hc")) == Some(true);
    let deploy = node.get("deploy");
    if service.kind != "daemon" {
        let count = |node: Node<'_>| {
            node.read(|text| {
                text.parse::<u32>()
                    .ok()
                    .filter(|count| *count > 0 || !service.is_job())
            })
        };
        service.set_some(
            "replicas",
            count(deploy.get("replicas")).or_else(|| count(node.get("scale"))),
        );
        service.set_some(
            "distinct_hosts",
            deploy
                .get("placement")
                .get("max_replicas_per_node")
                .accept(&["1"])
                .then_some(true),
        );
    }
    let restart = node.get("restart");
    let policy = deploy.get("restart_policy");
    if service.is_job() {
        restart.accept(&FALSE);
        policy.get("condition").accept(&["none"]);
        let retries = restart.read(|text| match text.strip_prefix("on-failure")? {
            "" => Some(DEFAULT_RETRIES),
            count => count.strip_prefix(':')?.parse().ok(),
        });
        let on_failure = || {
            policy.get("condition").accept(&["on-failure"]).then(|| {
                policy
                    .get("max_attempts")
                    .parse()
                    .unwrap_or(DEFAULT_RETRIES)
            })
        };
        service.set_some(
            "runs.retries",
            retries.or_else(on_failure).map(|retries| retries.min(100)),
        );
    } else {
        // Coolify restarts every service by default. Those that it excludes from health checks usually run once.
        restart_policy(
            project,
            service,
            project.template.format == Format::Coolify && !is_excluded,
        );
        let update = deploy.get("update_config");
        service.set_some(
            "update.parallel",
            update
                .get("parallelism")
                .read(|text| text.parse::<u32>().ok().filter(|count| *count > 0)),
        );
        service.set_some(
            "update.min_ready",
            duration(&update.get("monitor")).map(|span| span.to_string()),
        );
        update.get("failure_action").accept(&["rollback"]);
    }
    let signal = |text: &str| {
        SIGNALS
            .into_iter()
            .find(|signal| *signal == text.to_uppercase().trim_start_matches("SIG"))
    };
    service.set_some("stop.signal", node.get("stop_signal").read(signal));
    service.set_some(
        "stop.grace",
        duration(&node.get("stop_grace_period")).map(|span| span.to_string()),
    );
}

/// Lets a service stay exited after a success, unless the file asks for restarts or the service takes requests.
fn restart_policy(project: &mut Project<'_>, service: &mut Service<'_>, restarts_by_default: bool) {
    let restart = service.node.get("restart");
    let condition = service
        .node
        .get("deploy")
        .get("restart_policy")
        .get("condition");
    let stated = if condition.exists() {
        &condition
    } else {
        &restart
    };
    let is_always = match stated.text().map(|text| text.to_lowercase()).as_deref() {
        None => restarts_by_default || service.node.get("deploy").get("restart_policy").exists(),
        Some("always" | "unless-stopped" | "any") => true,
        Some("on-failure") => false,
        Some(text)
            if !FALSE.contains(&text)
                && !matches!(text, "" | "none" | "never")
                && !text.starts_with("on-failure:") =>
        {
            project.refuse(
                stated,
                format!(
                    "`{text}` is not a restart policy; use no, always, unless-stopped or on-failure"
                ),
            );
            false
        }
        Some(_) => {
            project.note(
                Severity::Detail,
                stated,
                "a service that fails is restarted without limit",
            );
            false
        }
    };
    restart.mark_used();
    if service.kind == "service" && !service.is_routed() && !service.node.get("ports").exists() {
        service.set_some("restart.when", (!is_always).then_some("on-failure"));
    } else if !is_always && stated.exists() {
        project.note(Severity::Detail, stated, "a daemon, or a service with ports or a domain, is also restarted after it exits with 0");
    }
}

/// Converts `depends_on` to `after`. A link is also a dependency.
pub(super) fn order(project: &mut Project<'_>, services: &mut [Service<'_>]) {
    for index in 0..services.len() {
        let node = services[index].node.clone();
        let link_target =
            |link: Node<'_>| Some(link.peek().as_str()?.split(':').next()?.to_owned());
        let mut names: Vec<String> = node
            .get("depends_on")
            .entries()
            .iter()
            .map(|dependency| dependency.key().to_owned())
            .collect();
        names.extend(
            node.get("links")
                .items()
                .into_iter()
                .filter_map(link_target),
        );
        for name in names {
            let dependency = node.get("depends_on").get(&name);
            let Some(target) = services.iter().find(|service| service.node.key() == name) else {
                project.report(
                    &dependency,
                    "skipped, because the service is not defined or its profile is not enabled",
                );
                continue;
            };
            let condition = dependency.get("condition");
            condition.accept(&["service_started", "service_healthy", COMPLETED]);
            dependency.get("restart").accept(&FALSE);
            if flag(&dependency.get("required")) == Some(false) {
                project.note(
                    Severity::Detail,
                    &dependency.get("required"),
                    "the dependency is deployed, so it is required",
                );
            }
            let workload = target.name.clone();
            services[index].push("after", workload);
        }
    }
}
