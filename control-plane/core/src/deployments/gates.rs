//! Gates that hold a deployment before it starts: an environment freeze, a missing approval or a pending build.

use optimus_common::model::builds::BuildPhase;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Reason, Timestamp};

use crate::state::{Deployment, DeploymentStep, State};

/// Returns the next step of a held deployment, and when to check again.
pub(crate) fn evaluate(
    state: &State,
    held: &Deployment,
    now: Timestamp,
) -> (Option<DeploymentStep>, Option<Timestamp>) {
    let id = held.id;
    let wait = |reason: Reason, until| {
        let is_recorded = held.reason.as_ref() == Some(&reason);
        (
            (!is_recorded).then_some(DeploymentStep::Hold { id, reason }),
            Some(until),
        )
    };
    let build = match state.awaited_build(held) {
        // A deployment whose build failed cannot run, so it needs no approval.
        Some(build) if matches!(build.phase, BuildPhase::Failed | BuildPhase::Cancelled) => {
            let reason = build.reason.clone().unwrap_or(Reason::Cancelled);
            return (Some(DeploymentStep::Expire { id, reason }), None);
        }
        build => build,
    };
    let begin = || match build {
        None => (Some(DeploymentStep::Admit { id }), None),
        // The end of the build triggers the next pass.
        Some(_) => (
            (held.phase != DeploymentPhase::Building).then_some(DeploymentStep::Build { id }),
            None,
        ),
    };
    let Some(rules) = state
        .rules_of(&held.key)
        .filter(|_| held.approval.is_none())
    else {
        return begin();
    };
    if let Some(frozen) = rules.frozen_at(now) {
        return wait(
            Reason::Frozen {
                until: frozen.until,
                why: frozen.why,
            },
            frozen.until,
        );
    }
    if !rules.protected {
        return begin();
    }
    // The approval timeout does not run while the environment is frozen.
    let until = rules.thawed_at(held.created_at, now) + rules.approve_within;
    match now < until {
        true => wait(Reason::AwaitingApproval { until }, until),
        false => (
            Some(DeploymentStep::Expire {
                id,
                reason: Reason::NotApproved {
                    within: rules.approve_within,
                },
            }),
            None,
        ),
    }
}
