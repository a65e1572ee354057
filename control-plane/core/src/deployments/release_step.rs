//! The release command, which runs once per deployment before the first replica of the release starts.
//!
//! The command is an allocation in a dedicated slot ([`RELEASE_SLOT`]). The agent runs it like a job: once, with a
//! timeout. The state command that places the allocation also records it in the deployment's row, and that reference
//! never changes. The release command therefore never runs twice, even if nodes or leaders fail. The deployment stays
//! in `preparing` until it succeeds.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::RELEASE_SLOT;
use optimus_common::{Reason, Span, Timestamp};

use crate::future_timestamps::wait_ends_at;
use crate::state::{Alloc, Deployment, DeploymentTrigger, Feature, Release, State, Workload};

/// Time allowed, in addition to the command's timeout, for a node to start the command and report its result.
pub const RELEASE_STEP_MARGIN: Span = Span::secs(60);

/// Whether the release command allows a deployment to proceed.
#[derive(Debug, Clone, PartialEq)]
pub enum ReleaseCommandGate {
    /// There is no command, or it has succeeded.
    Open,
    /// The command must be placed now.
    Place,
    /// The command, or that of an earlier deployment, is still running.
    Wait {
        why: Reason,
        until: Timestamp,
    },
    Failed(Reason),
}

/// Returns whether a deployment with this trigger runs the release command. A restart or scaling starts only a release
/// that is already prepared, and a rollback must not run migrations again.
pub(crate) fn needs_release_command(
    workload: &Workload,
    release: &Release,
    trigger: DeploymentTrigger,
) -> bool {
    release.spec.update.release.is_some()
        && (matches!(
            trigger,
            DeploymentTrigger::Deploy | DeploymentTrigger::Retry
        ) || workload.stable.is_none())
}

/// Returns whether a rollback has started the current release although its release command never succeeded.
pub(crate) fn owes_release_command(state: &State, workload: &Workload) -> bool {
    let key = &workload.key;
    let rows = || {
        let rows = state.deployments_of(key);
        rows.filter(|row| state.are_equivalent(key, row.release, workload.release))
    };
    let attempts = || rows().filter(|row| row.release_step.is_some());
    state.had(Feature::Verdicts)
        && rows().any(|row| row.trigger == DeploymentTrigger::Rollback)
        && attempts().next().is_some()
        && attempts().all(|row| !row.prepared && row.phase != DeploymentPhase::Succeeded)
}

/// Returns whether replicas of the newest deployment's release must wait because its release command has not succeeded.
pub(crate) fn awaits_release_command(
    state: &State,
    workload: &Workload,
    newest: &Deployment,
) -> bool {
    let release = state.release(&workload.key, newest.release);
    // A deployment whose replicas are all in place succeeds as soon as its command does, without being marked as
    // prepared.
    let unproven = !newest.prepared && newest.phase != DeploymentPhase::Succeeded;
    unproven
        && workload.release == newest.release
        && release.is_some_and(|r| needs_release_command(workload, r, newest.trigger))
}

pub fn release_command_gate(
    state: &State,
    workload: &Workload,
    deployment: &Deployment,
    now: Timestamp,
) -> ReleaseCommandGate {
    if !awaits_release_command(state, workload, deployment) || !deployment.phase.is_forward() {
        return ReleaseCommandGate::Open;
    }
    let command_of = |number: u64| {
        state
            .release(&workload.key, number)
            .and_then(|r| r.spec.update.release.as_ref())
    };
    let timeout = |number: u64| command_of(number).map_or(Span(0), |step| step.timeout);
    let until = |alloc: &Alloc| {
        // A pull that advances counts as progress of the deployment, and is not part of the command's time.
        let pulled_at =
            (deployment.release_step == Some(alloc.id)).then_some(deployment.progress_at);
        wait_ends_at(
            alloc.created_at.max(pulled_at.unwrap_or_default()),
            Span(timeout(alloc.release).0 + RELEASE_STEP_MARGIN.0),
            now,
        )
    };
    let node_name = |alloc: &Alloc| {
        state
            .nodes
            .get(&alloc.node)
            .map_or_else(|| alloc.node.to_string(), |n| n.facts.name.clone())
    };
    let Some(id) = deployment.release_step else {
        // An earlier deployment's command may still be running, and two migrations must not run at once.
        let other = state
            .allocs_in_slot(&workload.key, RELEASE_SLOT)
            .find(|a| !a.phase().is_terminal() && now < until(a));
        return match other {
            Some(other) => ReleaseCommandGate::Wait {
                why: Reason::ReleaseCommandRunning {
                    node: node_name(other),
                    release: other.release,
                },
                until: until(other),
            },
            None => ReleaseCommandGate::Place,
        };
    };
    let failed = |why: String| ReleaseCommandGate::Failed(Reason::ReleaseCommand { why });
    let Some(alloc) = state.allocs.get(&id) else {
        return failed(
            "its node was removed; the result is unknown and the command will not be retried"
                .into(),
        );
    };
    let timeout = timeout(deployment.release);
    match alloc.phase().is_terminal() {
        true if alloc.is_complete() => ReleaseCommandGate::Open,
        true => failed(
            alloc
                .status
                .as_ref()
                .and_then(|s| s.diagnosis())
                .map_or_else(|| "it exited".into(), |reason| reason.to_string()),
        ),
        false if now >= until(alloc) => failed(format!(
            "{} did not report a result within {timeout} plus {RELEASE_STEP_MARGIN}; the command will not be retried",
            node_name(alloc)
        )),
        false => ReleaseCommandGate::Wait {
            why: Reason::ReleaseCommandRunning {
                node: node_name(alloc),
                release: alloc.release,
            },
            until: until(alloc),
        },
    }
}
