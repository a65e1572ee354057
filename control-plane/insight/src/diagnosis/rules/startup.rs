//! Rules for a replica that cannot start, or that never passes its health check.

use optimus_common::model::diagnosis::Cause;
use optimus_common::model::diagnosis::Confidence::{High, Low, Medium};
use optimus_common::model::diagnosis::EvidenceSource::{Logs, Metrics, Status};
use optimus_common::reason::EXECUTE_STEP;
use optimus_common::spec::Check;
use optimus_common::{Reason, Span};
use optimus_core::deployments::readiness::{http_status, time_to_verdict};

use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::logs::LogError;
use crate::diagnosis::proof::Proof;

/// A program that has not opened its port after this long is not starting any more.
const START_MAX: Span = Span::secs(900);
/// A starting program that has logged within this time is making progress.
const PROGRESS_WINDOW: Span = Span::secs(10);

/// Docker's error for a mount of a host path that does not exist. The path follows.
const MISSING_BIND_SOURCE: &str = "bind source path does not exist:";

fn is_refused(replica: &Replica<'_>) -> bool {
    replica.check_result().is_some_and(|result| {
        result.starts_with("connection refused") || result.starts_with("nothing is listening")
    })
}

pub(super) fn image_pull(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let Some(Reason::StartFailed { step, error }) = &replica.failure else {
        return None;
    };
    let image = step.strip_prefix("pull image ")?;
    Some(
        Proof::new(
            Cause::ImagePullFailed,
            High,
            format!("the node cannot pull {image}"),
            pull_fix(error),
        )
        .quote([error.as_str()]),
    )
}

/// Returns the remedy for an agent's error about a pull.
pub fn pull_fix(error: &str) -> &'static str {
    if error.contains("without progress") || error.contains("still running after") {
        "check the network between the node and the registry, or raise `container.pull_timeout`"
    } else if error.contains("limits pulls") {
        "log in to the registry with `container.auth_secret`, or with `container.registries` in node.toml"
    } else if error.contains("the release runs image") {
        "load that image on the node, or pull the tag there and deploy again"
    } else if error.contains("manifest unknown") {
        "correct the image's name and tag, or push the image first"
    } else if ["unauthorized", "no basic auth", "docker login"]
        .iter()
        .any(|text| error.contains(text))
    {
        "Optimus does not use `docker login`; store USER:PASSWORD with `optimus secret set REGISTRY_LOGIN`, and set `container.auth_secret` to that name"
    } else {
        "check the image's name and tag, `container.auth_secret`, and that the node can reach the registry"
    }
}

/// A 5xx response or a timeout is the program's own failure, so only a rejection of the request counts.
pub(super) fn wrong_health_check(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    if case
        .log_error(
            replica,
            &[LogError::HostRejected, LogError::PermissionDenied],
        )
        .is_some()
    {
        return None;
    }
    let result = replica.check_result()?;
    let (summary, fix) = match http_status(result) {
        Some(404 | 405 | 410) => (
            "the program responds, but not on the path of the health check",
            "check a path that the program serves",
        ),
        Some(401 | 403) => (
            "the path of the health check requires authentication",
            "check a path that needs no credentials",
        ),
        Some(400 | 421) => (
            "the program rejects the health check's request",
            "set the check's `host`, or use `https` for a TLS port",
        ),
        Some(_) => return None,
        None if result.starts_with("the response is not valid HTTP") => (
            "the checked port does not speak plain HTTP",
            "use a `tcp`, `https`, `grpc` or `command` check",
        ),
        None if result.starts_with("exit status 126") || result.starts_with("exit status 127") => (
            "the command of the health check cannot be run",
            "install the command, or check with another one",
        ),
        None => return None,
    };
    // These statuses have other causes too, and so has a check that used to pass.
    let is_ambiguous = replica.has_responded || matches!(http_status(result), Some(400 | 403));
    let health = &replica.spec.health;
    let probe = match replica.failure {
        Some(Reason::LivenessFailed { .. }) => &health.liveness,
        _ => &health.readiness,
    };
    let summary = match (
        probe.as_ref().map(|probe| &probe.check),
        http_status(result),
    ) {
        (Some(Check::Http { path } | Check::Https { path }), Some(status)) => {
            format!("{summary}: {path} gets status {status}")
        }
        _ => summary.to_owned(),
    };
    Some(Proof::new(
        Cause::WrongHealthCheck,
        if is_ambiguous { Medium } else { High },
        summary,
        fix,
    ))
}

pub(super) fn cannot_execute(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let proof = |confidence, summary: &str, fix: &str| {
        Proof::new(Cause::MissingDependency, confidence, summary, fix)
    };
    Some(match replica.failure.as_ref()? {
        // Container engines and older agents report a missing interpreter in the same way.
        Reason::CommandNotFound { command } => proof(
            if command.contains('/') { Medium } else { High },
            "the command does not exist",
            "correct `run` and `dir`, or install the command on the node or in the image",
        ),
        Reason::NotExecutable { .. } => proof(High, "the command is not executable", "run `chmod +x` on the file and deploy again, or name its interpreter in `run`").subcause("cannot_execute"),
        Reason::StartFailed { step, error } if step.starts_with(EXECUTE_STEP) => {
            let (problem, fix) = error.rsplit_once("; ")?;
            proof(High, &format!("the command exists, but {problem}"), fix).subcause("cannot_execute")
        }
        Reason::StartFailed { step, error } if step == "provide the toolchain" => proof(
            High,
            "the node cannot provide a runtime or tool that the workload requires",
            "check its name and version in `build.tools` or the version file, and that the node can download it",
        )
        .subcause("missing_toolchain")
        .quote([error.as_str()]),
        Reason::StartFailed { error, .. } if error.contains(MISSING_BIND_SOURCE) => {
            let path = error.split_once(MISSING_BIND_SOURCE)?.1.trim();
            proof(
                High,
                &format!("the mounted path {path} does not exist on the node"),
                &format!("run `mkdir -p {path}` on the node, or mount a named volume"),
            )
        }
        Reason::StartFailed { step, error } if step == "open a volume" => {
            let (problem, fix) = error.rsplit_once("; ")?;
            proof(High, problem, fix)
        }
        _ => return None,
    })
}

pub(super) fn wrong_port(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    if matches!(replica.failure, Some(Reason::PortTaken { .. })) {
        let fix =
            "set `port = \"auto\"` and listen on $PORT, or stop the process that holds the port";
        return Some(Proof::new(
            Cause::WrongPort,
            High,
            LogError::AddressInUse.describe(),
            fix,
        ));
    }
    // Only a readiness check reports the open ports, so a liveness failure is compared with the current run's.
    let current = replica.status().and_then(|status| status.reason.as_ref());
    let (listening, port) =
        replica
            .failure
            .iter()
            .chain(current)
            .find_map(|reason| match reason {
                Reason::NotReady {
                    listening, port, ..
                } => Some((listening, (*port)?)),
                _ => None,
            })?;
    // A program that listens on no port may still be starting.
    if listening.is_empty() || replica.check_result().is_none() {
        return None;
    }
    if listening.contains(&port) {
        let summary = format!(
            "the program listens on port {port}, but not on the address that the health check uses"
        );
        let is_unreachable =
            is_refused(replica) && matches!(replica.failure, Some(Reason::NotReady { .. }));
        return is_unreachable
            .then(|| Proof::new(Cause::WrongPort, Medium, summary, "listen on 0.0.0.0"));
    }
    let ports = listening
        .iter()
        .map(u16::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let summary = format!("the program listens on {ports} instead of port {port}");
    // The open port may be for metrics or a debugger, while an error keeps the program from opening its main port.
    if is_logging(replica)
        && let Some(mut proof) = super::logged::earlier_error(case, replica)
    {
        proof.finding.confidence = Low;
        proof
            .finding
            .fix
            .push_str("; if the error is harmless, make the program listen on $PORT");
        return Some(proof.evidence(Status, summary));
    }
    let fix = "make the program listen on $PORT, or declare its port in `port`, `expose` or `container.ports`";
    Some(Proof::new(Cause::WrongPort, Medium, summary, fix).evidence(
        Status,
        format!("open ports of {}: {ports}", replica.alloc.name()),
    ))
}

pub(super) fn bad_setting(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let is_invalid = match &replica.failure {
        Some(Reason::DirMissing { .. } | Reason::UserUnknown { .. }) => true,
        Some(Reason::StartFailed { step, .. }) => {
            step.starts_with("render config file") || step == "resolve the environment variables"
        }
        _ => false,
    };
    let fix = format!(
        "correct the project file; `optimus explain {}` shows the error",
        case.workload.key
    );
    is_invalid.then(|| {
        Proof::new(
            Cause::BadConfiguration,
            High,
            "the node cannot apply a setting of the workload",
            fix,
        )
    })
}

/// Some servers open their port before they load the application, so a timeout counts if there never was a response.
/// A program that was killed long after its start has hung.
pub(super) fn killed_while_starting(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let probe = replica.spec.health.liveness.as_ref()?;
    let first_verdict = time_to_verdict(probe)
        .0
        .saturating_add(probe.interval.0)
        .saturating_add(replica.spec.stop.grace.0);
    let is_starting = is_refused(replica) || (replica.times_out() && !replica.has_responded);
    let was_killed = matches!(replica.failure, Some(Reason::LivenessFailed { .. }));
    if !was_killed || !is_starting || replica.run.end.since(replica.run.start).0 > first_verdict {
        return None;
    }
    let confidence = if is_logging(replica) || replica.is_computing() {
        Medium
    } else {
        Low
    };
    let summary = "the liveness check kills the program before it has begun to respond";
    let fix = format!(
        "raise `liveness.grace` from {} to more than the start takes",
        probe.grace
    );
    Some(with_activity(
        Proof::new(Cause::SlowStart, confidence, summary, fix),
        replica,
    ))
}

/// A program that is idle and silent may be stuck, or may not be a server.
pub(super) fn slow_start(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    if !is_refused(replica) || !matches!(replica.failure, Some(Reason::NotReady { .. })) {
        return None;
    }
    let uptime = Span::secs(replica.run.end.since(replica.run.start).0 / 1000);
    if replica.has_responded
        || uptime >= START_MAX
        || !(is_logging(replica) || replica.is_computing())
    {
        let summary =
            format!("the program is running, but does not listen on its port after {uptime}");
        let fix = "make the program listen on $PORT, and check what its start is waiting for; remove `port` if it is not a server";
        return Some(
            Proof::new(Cause::Unknown, Low, summary, fix)
                .subcause("not_listening")
                .quote(replica.last_lines()),
        );
    }
    let summary = format!("the program is active, but has not opened its port after {uptime}");
    let fix = "raise `health.grace` and `update.deadline` to more than the start takes; remove `port` if the program has none";
    Some(with_activity(
        Proof::new(Cause::SlowStart, Medium, summary, fix),
        replica,
    ))
}

fn is_logging(replica: &Replica<'_>) -> bool {
    let uptime = replica.run.end.since(replica.run.start);
    replica.logs.last().is_some_and(|line| {
        replica.run.end.since(line.at) < PROGRESS_WINDOW.min(Span(uptime.0 / 2))
    })
}

fn with_activity(mut proof: Proof, replica: &Replica<'_>) -> Proof {
    if is_logging(replica) {
        proof = proof.evidence(Logs, "the program keeps logging while it starts");
    }
    if replica.is_at_cpu_limit() {
        proof = proof.evidence(
            Metrics,
            "the program starts at its CPU limit, so a higher `cpu` will shorten the start",
        );
    } else if replica.is_computing() {
        proof = proof.evidence(Metrics, "the program keeps using CPU while it starts");
    }
    proof.quote(replica.last_lines())
}
