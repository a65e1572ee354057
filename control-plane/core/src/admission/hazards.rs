//! The hazards that the state and the request show. [`super::lost_files`] and the gates find the others.

use optimus_common::WorkloadKey;
use optimus_common::model::hazard::{Hazard, HazardName};

use super::{Facts, Trial};
use crate::reconciler::memory_missing_for_overlap;
use crate::scheduler::SchedulerView;
use crate::state::{BackupGate, DeploymentTrigger, Release, SecretKey, State};

/// Maximum number of hazards of one change. Further ones appear once these are accepted.
pub(super) const LISTED_MAX: usize = 10;

pub(super) fn replaced_secrets(keys: &[SecretKey]) -> Option<Hazard> {
    let scope = &keys.first()?.scope;
    let names = Vec::from_iter(keys.iter().map(|key| key.name.as_str())).join(", ");
    Some(Hazard::new(
        HazardName::ReplacedSecret,
        format!(
            "a value from a file would replace the stored {names} of {scope}, and a database keeps expecting its old password"
        ),
        "to keep the stored value, deploy without that line of the file",
    ))
}

/// Finds a live commit of production that the deployed history lacks.
pub(super) fn older_code(trial: &Trial<'_>, history: &[String]) -> Option<Hazard> {
    let state = trial.before;
    let mut deploys = trial
        .started()
        .filter(|(row, _)| row.trigger == DeploymentTrigger::Deploy);
    let (key, live) = deploys.find_map(|(row, new)| {
        let live = state.guarded_commit(&row.key)?;
        let is_missing = match history {
            [] => is_promoted_past(state, new, &live.sha),
            _ => !(history.iter()).any(|hash| live.sha.starts_with(hash.as_str())),
        };
        is_missing.then_some((&row.key, live))
    })?;
    Some(Hazard::new(
        HazardName::OlderCode,
        format!(
            "{} runs commit {} \"{}\" by {}, which is not in the history of what is being deployed",
            key.workload,
            live.short(),
            live.message,
            live.author
        ),
        "pull or merge that commit first, unless you have rewritten it",
    ))
}

/// Returns whether `new` is promoted from a release that is older than the live commit's first one, which has bypassed that
/// environment, as a hotfix does.
fn is_promoted_past(state: &State, new: &Release, live: &str) -> bool {
    let Some(origin) = &new.origin else {
        return false;
    };
    let source = WorkloadKey {
        environment: origin.environment.clone(),
        ..new.key.clone()
    };
    let first_with_live = |key: &WorkloadKey| {
        let releases = state.releases_of(key);
        let same = releases.filter(|release| {
            release
                .commit
                .as_ref()
                .is_some_and(|commit| commit.sha == live)
        });
        same.map(|release| release.created_at).min()
    };
    let promoted = state.release(&source, origin.release);
    first_with_live(&source).is_none()
        && promoted.is_some_and(|release| {
            release.commit.is_some() && Some(release.created_at) < first_with_live(&new.key)
        })
}

impl State {
    /// Returns the live commit of a workload in [production](State::is_production).
    pub fn guarded_commit(&self, key: &WorkloadKey) -> Option<&optimus_common::commit::CommitInfo> {
        let stable = self
            .workload(key)
            .filter(|_| self.is_production(key))?
            .stable?;
        self.release(key, stable)?.commit.as_deref()
    }
}

/// Finds the services whose only replica must stop before its replacement starts, although their specs allow an overlap.
pub(super) fn downtime(trial: &Trial<'_>, facts: &Facts) -> Vec<Hazard> {
    let state = &trial.after;
    let mut view = None;
    let mut found = Vec::new();
    for (_, new) in trial.started().filter(|(_, new)| new.spec.has_ports()) {
        let is_alone = state
            .workload(&new.key)
            .is_some_and(|row| row.replicas == 1);
        // A service that is down already has no availability to lose.
        let old = trial
            .replaced_by(new)
            .find(|old| is_alone && old.is_ready());
        let Some((old, usage)) = old.zip(facts.usage.as_deref()) else {
            continue;
        };
        let view = view.get_or_insert_with(|| SchedulerView::new(state, trial.now));
        found.extend(memory_missing_for_overlap(state, view, usage, old, new).map(|missing| {
            Hazard::new(
                HazardName::Downtime,
                format!("{} would be down during this change, because {} lacks {} for a second replica", new.key.workload, state.volume_node_name(old.node), missing.human()),
                "free memory or add a node; or set `update.max_surge = 0` to always stop first",
            )
        }));
    }
    found
}

/// A server of the previous release cannot hold a deployment for its backups.
pub(super) fn no_gate_yet(gate: &BackupGate) -> Hazard {
    let names = Vec::from_iter(gate.workloads.iter().map(|key| key.workload.as_str())).join(", ");
    Hazard::new(
        HazardName::NoBackup,
        format!(
            "{names} cannot be backed up before the new image while the servers run two versions"
        ),
        "finish the upgrade of the servers",
    )
}
