//! Names the workloads that have returned with a rollback, and those that are left on different deploys.

use optimus_common::WorkloadKey;

use crate::backups::is_held_by_backup;
use crate::state::{Deployment, Follower, LeftAlone, MemberOutcome, State, Workload};

fn followers<'s>(
    state: &'s State,
    deployment: &'s Deployment,
) -> impl Iterator<Item = (&'s Workload, Follower)> {
    let member = state.change_of(deployment).map(|(_, member)| member);
    (member.into_iter().flat_map(|member| &member.followers)).filter_map(|(name, follower)| {
        let key = WorkloadKey {
            workload: name.clone(),
            ..deployment.key.clone()
        };
        Some((&**state.workload(&key)?, *follower))
    })
}

fn awaits_backup(state: &State, key: &WorkloadKey) -> bool {
    state.pending_rollbacks.contains_key(key) && is_held_by_backup(state, key)
}

/// Returns the workloads that a failed or aborted deployment takes along.
pub fn rolled_back_with<'s>(state: &'s State, deployment: &'s Deployment) -> Vec<&'s str> {
    followers(state, deployment)
        .filter(|(_, follower)| follower.left_alone.is_none())
        .map(|(row, _)| row.key.workload.as_str())
        .collect()
}

/// Returns those of [`rolled_back_with`] that have returned, or are on their way.
pub fn returned_with<'s>(state: &'s State, deployment: &'s Deployment) -> Vec<&'s str> {
    followers(state, deployment)
        .filter(|(row, follower)| {
            follower.left_alone.is_none() && delay(state, row, *follower).is_none()
        })
        .map(|(row, _)| row.key.workload.as_str())
        .collect()
}

/// Describes each workload that has not returned with a failed or aborted deployment.
pub fn not_returned_with(state: &State, deployment: &Deployment) -> Vec<String> {
    let notes = followers(state, deployment).filter_map(|(row, follower)| {
        let name = &row.key.workload;
        let Some(reason) = follower.left_alone else {
            return Some(format!("{name} {}", delay(state, row, follower)?));
        };
        let record = state.release_record(&row.key, follower.release);
        let has_returned = record.is_some_and(|record| record.left.is_some());
        (reason != LeftAlone::NotDeployed && !has_returned)
            .then(|| format!("{name}, from the same deploy, was not rolled back: {reason}"))
    });
    notes.collect()
}

/// Describes a follower that still has the release that it should leave. A user may have stopped it meanwhile.
fn delay(state: &State, row: &Workload, follower: Follower) -> Option<&'static str> {
    let stays = !state.pending_rollbacks.contains_key(&row.key)
        && state.are_equivalent(&row.key, row.release, follower.release);
    match awaits_backup(state, &row.key) {
        true => Some("will be rolled back when its backup or restore ends"),
        false => stays.then_some("still runs the same deploy"),
    }
}

/// Returns the other workloads whose held deployments belong to the same deploy as that of `key`.
pub(crate) fn held_with(state: &State, key: &WorkloadKey) -> Vec<WorkloadKey> {
    let held = state
        .workload(key)
        .and_then(|row| state.held_deployment(row));
    let Some((number, own)) = held.and_then(|held| state.change_of(held)) else {
        return vec![];
    };
    (state.members(&crate::state::EnvironmentKey::for_workload(key), number))
        .filter(|(other, it)| {
            other != key && it.outcome == MemberOutcome::Held && own.belongs_with(it)
        })
        .map(|(other, _)| other)
        .collect()
}

/// Finds a deploy that only some of `workloads` have finished. Returns one that has not, and one that has.
pub fn partly_deployed<'a>(
    state: &State,
    workloads: &[&'a Workload],
) -> Option<(&'a Workload, &'a Workload)> {
    let finished = |row: &Workload| {
        let stable = state.unit_of(&row.key, row.stable?);
        stable.min(state.unit_of(&row.key, row.release))
    };
    workloads.iter().find_map(|ahead| {
        let unit = finished(ahead)?;
        let own = state.member(&ahead.key, unit)?;
        let behind = workloads.iter().find(|row| {
            // A workload that the deploy added has no earlier version to match those that have returned.
            let is_mixed = state.member(&row.key, unit).is_some_and(|member| {
                own.belongs_with(member)
                    && (own.before.is_some() || member.outcome != MemberOutcome::RolledBack)
            });
            is_mixed && finished(row) < Some(unit)
        })?;
        Some((*behind, *ahead))
    })
}
