//! Gates that hold a deployment before it starts: an environment freeze, a missing approval, a build, a rehearsal or a
//! backup. The last two can find a hazard, which ends the deployment with nothing changed.

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::builds::BuildPhase;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::hazard::{Hazard, HazardName};
use optimus_common::{Reason, Timestamp, WorkloadKey};

use super::rehearsal::{self, Verdict};
use super::update_backup;
use crate::state::{Deployment, DeploymentStep, State, Workload};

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
    let is_ready = match rehearsal::verdict(state, held) {
        Verdict::Stop(reason) => return (Some(DeploymentStep::Expire { id, reason }), None),
        Verdict::Wait(_) => false,
        Verdict::Proceed => build.is_none(),
    };
    // The backup comes last, so that it has the newest data.
    let begin = || match is_ready.then(|| update_backup::verdict(state, held)) {
        Some(update_backup::Verdict::Proceed) => (Some(DeploymentStep::Admit { id }), None),
        Some(update_backup::Verdict::Request) => (Some(DeploymentStep::BackUp { id }), None),
        Some(update_backup::Verdict::Stop(reason)) => {
            (Some(DeploymentStep::Expire { id, reason }), None)
        }
        // The end of the build, the rehearsal or the backup triggers the next pass.
        Some(update_backup::Verdict::Wait(_)) | None => (
            (held.phase != DeploymentPhase::Building).then_some(DeploymentStep::Build { id }),
            None,
        ),
    };
    let rules = state
        .rules_of(&held.key)
        .filter(|_| held.approval.is_none());
    if let Some(frozen) = rules.and_then(|rules| rules.frozen_at(now)) {
        return wait(
            Reason::Frozen {
                until: frozen.until,
                why: frozen.why,
            },
            frozen.until,
        );
    }
    let owners = state.missing_host_approvals(held);
    let own_timeout = rules
        .filter(|rules| rules.protected)
        .map(|rules| rules.approve_within);
    let timeouts = owners
        .iter()
        .map(|owner| match state.environments.get(&owner.environment) {
            Some(row) => row.rules.approve_within,
            None => EnvironmentRules::default().approve_within,
        });
    let Some(within) = timeouts.chain(own_timeout).min() else {
        return begin();
    };
    // The approval timeout does not run while the environment is frozen.
    let until = rules.map_or(held.created_at, |rules| {
        rules.thawed_at(held.created_at, now)
    }) + within;
    if now >= until {
        let reason = Reason::NotApproved { within };
        return (Some(DeploymentStep::Expire { id, reason }), None);
    }
    let host_owners = owners
        .iter()
        .map(|owner| owner.environment.to_string())
        .collect();
    wait(Reason::AwaitingApproval { until, host_owners }, until)
}

/// Returns the hazards for which a gate has ended a deployment.
pub fn hazards(row: &Deployment) -> Vec<Hazard> {
    match (&row.reason, &row.rehearsal) {
        (Some(Reason::RehearsalStopped { fault }), Some(gate)) if fault.is_acceptable() => {
            let mut found = row
                .rehearsal_report()
                .map_or_default(|report| report.hazards());
            found.retain(|hazard| !gate.accepted().contains(&hazard.name));
            found
        }
        (Some(reason @ Reason::NotBackedUp { workload }), _) => {
            let WorkloadKey {
                project,
                environment,
                ..
            } = &row.key;
            let remedy = format!(
                "repair the backup; `optimus backup ls {project}/{environment}/{workload}` shows why it failed"
            );
            vec![Hazard::new(
                HazardName::NoBackup,
                reason.to_string(),
                remedy,
            )]
        }
        _ => vec![],
    }
}

/// Returns the workload's last request, if a hazard has ended it.
pub fn ended_by_hazard<'s>(state: &'s State, key: &'s WorkloadKey) -> Option<&'s Deployment> {
    let workload = state.workload(key)?;
    let newest = (state.deployments_of(key)).rfind(|row| is_newest_request(workload, row))?;
    (!hazards(newest).is_empty()).then_some(newest)
}

pub(crate) fn is_newest_request(workload: &Workload, row: &Deployment) -> bool {
    workload.newest == row.release && workload.held.is_none()
}
