//! Rules for a replica that cannot start, or that never passes its health check.

use optimus_common::metric::Metric;
use optimus_common::model::diagnosis::Cause;
use optimus_common::model::diagnosis::Confidence::{High, Low, Medium};
use optimus_common::model::diagnosis::EvidenceSource::{Logs, Metrics, Status};
use optimus_common::{Reason, Span};

use crate::diagnosis::case::{Case, Replica};
use crate::diagnosis::log_errors::LogError;
use crate::diagnosis::proof::{Proof, http_status};
use crate::diagnosis::symptoms::time_to_verdict;

/// A program that has not opened its port after this long is not starting any more.
const START_MAX: Span = Span::secs(900);
/// A starting program that has logged within this time is making progress.
const PROGRESS_WINDOW: Span = Span::secs(10);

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
    let fix = "check the image's name and tag, `container.auth_secret`, and that the node can reach the registry";
    Some(
        Proof::new(
            Cause::ImagePullFailed,
            High,
            format!("the node cannot pull {image}"),
            fix,
        )
        .quote([error.as_str()]),
    )
}

/// A 5xx response or a timeout is the program's own failure, so only a rejection of the request counts.
pub(super) fn wrong_health_check(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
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
    Some(Proof::new(Cause::WrongHealthCheck, High, summary, fix))
}

pub(super) fn missing_dependency(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let logged = case
        .log_error(
            replica,
            &[LogError::MissingModule, LogError::MissingCommand],
        )
        .filter(|_| case.is_failing(replica));
    let cannot_run = match &replica.failure {
        Some(Reason::CommandNotFound { .. } | Reason::NotExecutable { .. }) => true,
        Some(Reason::Exited { exit }) => matches!(exit.code, Some(126 | 127)),
        _ => false,
    };
    let (summary, fix) = match logged {
        Some((LogError::MissingModule, _)) => (
            "a module or library that the program needs is not installed",
            "add it to the project's dependencies or image, and check `dir`",
        ),
        None if !cannot_run => return None,
        _ => (
            "a command does not exist or is not executable",
            "correct `run` and `dir`, or install the command on the node or in the image",
        ),
    };
    Some(
        Proof::new(
            Cause::MissingDependency,
            if cannot_run { High } else { Medium },
            summary,
            fix,
        )
        .logged(logged),
    )
}

pub(super) fn wrong_port(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let logged = case
        .log_error(replica, &[LogError::AddressInUse])
        .filter(|_| replica.failure.is_some());
    if logged.is_some() || matches!(replica.failure, Some(Reason::PortTaken { .. })) {
        let fix =
            "set `port = \"auto\"` and listen on $PORT, or stop the process that holds the port";
        return Some(
            Proof::new(
                Cause::WrongPort,
                High,
                "the port that the program needs is already in use",
                fix,
            )
            .logged(logged),
        );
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
    let fix = "make the program listen on $PORT, or declare its port in `port`, `expose` or `container.ports`";
    Some(Proof::new(Cause::WrongPort, High, summary, fix).evidence(
        Status,
        format!("open ports of {}: {ports}", replica.alloc.name()),
    ))
}

pub(super) fn bad_configuration(case: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let is_invalid = match &replica.failure {
        Some(Reason::DirMissing { .. } | Reason::UserUnknown { .. }) => true,
        Some(Reason::StartFailed { step, .. }) => {
            step.starts_with("render config file") || step == "resolve the environment variables"
        }
        _ => false,
    };
    if is_invalid {
        let fix = format!(
            "correct the project file; `optimus explain {}` shows the error",
            case.workload.key
        );
        return Some(Proof::new(
            Cause::BadConfiguration,
            High,
            "the node cannot apply a setting of the workload",
            fix,
        ));
    }
    let errors = [
        LogError::MissingVariable,
        LogError::BadCredentials,
        LogError::BadConfigFile,
    ];
    let logged = case
        .log_error(replica, &errors)
        .filter(|_| case.is_failing(replica))?;
    let (summary, fix) = match logged.0 {
        LogError::MissingVariable => (
            "the program needs a variable that is not set",
            "set the variable in `env`, or list it in `secrets`",
        ),
        LogError::BadCredentials => (
            "a password or key of the workload is wrong",
            "correct it with `optimus secret set`",
        ),
        _ => (
            "the program cannot load its configuration",
            "correct the config file and its path",
        ),
    };
    Some(Proof::new(Cause::BadConfiguration, Medium, summary, fix).logged(Some(logged)))
}

/// A program that is idle and silent may be stuck, and one that was killed long after its start has hung or crashed.
pub(super) fn slow_start(_: &Case<'_>, replica: &Replica<'_>) -> Option<Proof> {
    let uptime = replica.run.end.since(replica.run.start);
    let is_logging = replica.logs.last().is_some_and(|line| {
        replica.run.end.since(line.at) < PROGRESS_WINDOW.min(Span(uptime.0 / 2))
    });
    let is_computing = replica
        .usage
        .typical(Metric::Cpu)
        .is_some_and(|used| used * 10 >= u64::from(replica.spec.resources.cpu.0));
    let is_active = is_logging || is_computing;
    let proof = match replica.failure.as_ref().filter(|_| is_refused(replica))? {
        Reason::LivenessFailed { .. } => {
            let probe = replica.spec.health.liveness.as_ref()?;
            let first_verdict = time_to_verdict(probe)
                .0
                .saturating_add(probe.interval.0)
                .saturating_add(replica.spec.stop.grace.0);
            let summary = "the liveness check kills the program before it has opened its port";
            let fix = format!(
                "raise `liveness.grace` from {} to more than the start takes",
                probe.grace
            );
            (uptime.0 <= first_verdict).then(|| {
                Proof::new(
                    Cause::SlowStart,
                    if is_active { Medium } else { Low },
                    summary,
                    fix,
                )
            })?
        }
        _ if is_active && uptime < START_MAX => {
            let summary = format!(
                "the program is active, but has not opened its port after {}",
                Span::secs(uptime.0 / 1000)
            );
            let fix = "raise `health.grace` and `update.deadline` to more than the start takes; remove `port` if the program has none";
            Proof::new(Cause::SlowStart, Medium, summary, fix)
        }
        _ => return None,
    };
    let proof = if is_logging {
        proof
            .evidence(Logs, "the program keeps logging while it starts")
            .quote(replica.lines().take(1))
    } else {
        proof
    };
    Some(if is_computing {
        proof.evidence(Metrics, "the program keeps using CPU while it starts")
    } else {
        proof
    })
}
