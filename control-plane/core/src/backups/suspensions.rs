//! Finds the workloads that a backup or a restore has stopped, and will start again.

use std::collections::BTreeSet;

use optimus_common::{Name, WorkloadKey};

use crate::state::{Feature, State};

pub(crate) struct Suspension<'s> {
    /// The workload whose backup or restore is running. It differs from the stopped one if they share a volume.
    pub owner: &'s WorkloadKey,
    pub workload: &'s Name,
}

/// Returns the suspensions in an environment that a user's stop can end.
pub(crate) fn suspensions<'s>(
    state: &'s State,
    project: &Name,
    environment: &Name,
) -> Vec<Suspension<'s>> {
    let mut found = Vec::new();
    if !state.supports(Feature::StopsDuringBackups) {
        return found;
    }
    let rows = state.backups.iter();
    for (owner, row) in
        rows.filter(|(key, _)| key.project == *project && key.environment == *environment)
    {
        let own = row.live().any(|run| run.stopped).then_some(&owner.workload);
        let stopped = own.into_iter().chain(&row.stopped_users);
        found.extend(stopped.map(|workload| Suspension { owner, workload }));
    }
    found
}

/// Returns the names of the workloads in [`suspensions`].
pub(crate) fn suspended_workloads<'s>(
    state: &'s State,
    project: &Name,
    environment: &Name,
) -> BTreeSet<&'s Name> {
    let all = suspensions(state, project, environment);
    all.into_iter().map(|found| found.workload).collect()
}
