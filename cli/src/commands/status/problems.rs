//! Finds what is wrong with a workload, and how serious it is.

use optimus_api_types::v1::{Deployment, DeploymentPhase, ReasonView, Workload, WorkloadPhase};
use optimus_common::Reason;

use crate::ui::error::escape_control;
use crate::ui::remote_text::reason_text;

/// How serious a problem is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// No replica is ready.
    Down,
    /// Some replicas are missing or failing, or the last run of a job failed.
    Degraded,
    /// The previous release is running, because the latest one did not deploy.
    NotDeployed,
    Warning,
}

pub struct Problem {
    pub severity: Severity,
    /// Text for the STATUS column.
    pub status: &'static str,
    /// The causes, most relevant first. Each starts with its code, which `optimus explain` accepts.
    pub reasons: Vec<String>,
}

/// Returns the problem of a workload, if it has one. `failed` lists failed deployments, newest first.
pub fn diagnose(workload: &Workload, failed: &[Deployment]) -> Option<Problem> {
    if workload.phase == WorkloadPhase::Stopped {
        // A stopped workload has a reason only if its first release could not be built.
        let reason = workload.reason.as_ref()?;
        return Some(Problem {
            severity: Severity::Down,
            status: "build failed",
            reasons: vec![format_reason(reason)],
        });
    }
    let deployment = latest_deployment(workload, failed);
    let failure = deployment.and_then(|deployment| Some((failure_status(deployment)?, deployment)));
    // A canary that cannot be placed leaves the workload complete, so only its deployment has the reason.
    let blocked = deployment
        .filter(|deployment| deployment.phase.is_forward())
        .and_then(|deployment| deployment.reason.as_ref());
    let current = workload
        .reason
        .iter()
        .chain(blocked)
        .find(|reason| !reason.detail.is_benign());
    let specific = current.and_then(|reason| replica_status(&reason.detail));
    // Replicas that are starting normally also fail their first health checks, so other reasons count only later.
    let impaired = workload.phase == WorkloadPhase::Degraded || specific.is_some();
    let severity = match (impaired, failure, current) {
        (true, ..) if workload.copies_ready == 0 && workload.copies_wanted > 0 => Severity::Down,
        (true, ..) => Severity::Degraded,
        (false, Some(_), _) => Severity::NotDeployed,
        (false, None, Some(_)) => Severity::Warning,
        (false, None, None) => return None,
    };
    let status = specific
        .or(failure.map(|(status, _)| status))
        .unwrap_or(match workload.phase {
            WorkloadPhase::Deploying => "deploying",
            WorkloadPhase::Degraded => "degraded",
            WorkloadPhase::Ready | WorkloadPhase::Stopped => "ready",
        });
    let current = current.or(workload.reason.as_ref().filter(|_| failure.is_none()));
    let mut reasons: Vec<String> = current.map(format_reason).into_iter().collect();
    // A deployment that failed for the current reason would only repeat it.
    let repeats = |deployment: &Deployment| {
        current
            .zip(deployment.reason.as_ref())
            .is_some_and(|(now, then)| now.code == then.code)
    };
    if let Some((outcome, deployment)) = failure
        .filter(|(_, deployment)| deployment.release != workload.release || !repeats(deployment))
    {
        let cause = deployment
            .reason
            .as_ref()
            .map_or_else(|| outcome.to_owned(), format_reason);
        reasons.insert(
            if specific.is_some() { reasons.len() } else { 0 },
            format!("{cause} (release {})", deployment.release),
        );
    }
    Some(Problem {
        severity,
        status,
        reasons,
    })
}

/// Returns the workload's latest deployment. One whose build failed never started, so the workload does not refer to it.
fn latest_deployment<'a>(
    workload: &'a Workload,
    failed: &'a [Deployment],
) -> Option<&'a Deployment> {
    let since = workload
        .deployment
        .as_ref()
        .map_or(workload.created_at, |deployment| deployment.created_at);
    let newer = failed
        .iter()
        .find(|deployment| deployment.key == workload.key && deployment.created_at > since);
    newer.or(workload.deployment.as_ref())
}

fn failure_status(deployment: &Deployment) -> Option<&'static str> {
    let build_failed = deployment
        .reason
        .as_ref()
        .is_some_and(|reason| matches!(reason.detail, Reason::BuildFailed { .. }));
    match deployment.phase {
        DeploymentPhase::Failed if build_failed => Some("build failed"),
        DeploymentPhase::Failed => Some("deploy failed"),
        DeploymentPhase::RollingBack | DeploymentPhase::RolledBack => {
            Some(deployment.phase.as_str())
        }
        _ => None,
    }
}

fn replica_status(reason: &Reason) -> Option<&'static str> {
    match reason {
        Reason::NoNodes | Reason::NoNodeFits { .. } | Reason::OverQuota { .. } => Some("pending"),
        Reason::CrashLoop { .. } => Some("crash loop"),
        Reason::LastLine { reason, .. } => replica_status(reason),
        _ => None,
    }
}

/// Formats a reason, with its code if it indicates a problem.
pub fn format_reason(reason: &ReasonView) -> String {
    if reason.detail.is_benign() {
        reason_text(reason)
    } else {
        format!("{}: {}", escape_control(&reason.code), reason_text(reason))
    }
}
