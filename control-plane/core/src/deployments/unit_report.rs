//! Names the workloads that have returned with an automatic rollback or an abort, and those that have stayed.

use std::collections::BTreeSet;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Name, Reason, Timestamp, WorkloadKey};

use super::unit::{Initiator, delivers_unit, is_in, membership, others, unit_of};
use crate::backups::is_held_by_backup;
use crate::state::{Departure, Deployment, Release, State};

/// Returns the reason for which the other workloads follow the rollback or the abort of `cause`.
pub(crate) fn follower_reason(cause: &WorkloadKey, is_abort: bool) -> Reason {
    let outcome = if is_abort { "aborted" } else { "rolled back" };
    let why = format!("{}, from the same deploy, was {outcome}", cause.workload);
    Reason::Aborted { why: Some(why) }
}

/// Returns the names of the workloads that a failed or aborted deployment takes along, because they belong to its unit,
/// or to an earlier one that is undone with it.
pub(crate) fn rolled_back_with<'s>(state: &'s State, deployment: &'s Deployment) -> Vec<&'s str> {
    let key = &deployment.key;
    // An edit that supersedes a rollout delivers that rollout's unit.
    let unit = membership(state, key, deployment.release).or_else(|| {
        unit_of(state, state.release(key, deployment.release)?)
            .filter(|_| delivers_unit(state, deployment))
    });
    let has_left_unit = |other: &WorkloadKey| {
        let records = state.verdicts.get(other).into_iter();
        let mut records = records.flat_map(|row| row.releases.values());
        let is_pending = state.pending_rollbacks.contains_key(other);
        unit.is_some()
            && records.any(|record| {
                record.unit == unit && (is_pending || record.left == Some(Departure::Automatic))
            })
    };
    let reason = follower_reason(key, deployment.aborted);
    // A follower belongs to the last rollback that had begun by then.
    let is_caused = |at: Timestamp| {
        let rollbacks = state.deployments_of(key);
        let rollbacks = rollbacks.filter_map(|row| row.rollback_began_at());
        let last = rollbacks.filter(|began_at| *began_at <= at).max();
        last.is_some() && last == deployment.rollback_began_at()
    };
    let has_followed = |other: &WorkloadKey| {
        let pending = state.pending_rollbacks.get(other);
        let pending = pending.filter(|row| row.reason == reason);
        state
            .deployments_of(other)
            .filter(|row| row.reason.as_ref() == Some(&reason))
            .filter_map(|row| row.rollback_began_at())
            .chain(pending.map(|_| Timestamp(u64::MAX)))
            .any(is_caused)
    };
    state
        .workloads_in(&key.project, &key.environment)
        .filter(|other| other.key != *key)
        .filter(|other| has_left_unit(&other.key) || has_followed(&other.key))
        .map(|other| other.key.workload.as_str())
        .collect()
}

/// Returns those of [`rolled_back_with`] whose rollback does not wait for a backup or a restore.
pub(crate) fn returned_with<'s>(state: &'s State, deployment: &'s Deployment) -> Vec<&'s str> {
    let mut names = rolled_back_with(state, deployment);
    names.retain(|name| deferred(state, &deployment.key).all(|key| key.workload.as_str() != *name));
    names
}

/// Returns the workloads beside `key` whose rollback waits for a backup or a restore.
fn deferred<'s>(state: &'s State, key: &'s WorkloadKey) -> impl Iterator<Item = &'s WorkloadKey> {
    state.pending_rollbacks.keys().filter(move |other| {
        (&other.project, &other.environment) == (&key.project, &key.environment)
            && *other != key
            && is_held_by_backup(state, other)
    })
}

/// Describes each workload whose code no longer matches, after a deployment was rolled back or aborted.
pub(crate) fn not_returned_with(state: &State, deployment: &Deployment) -> Vec<String> {
    let key = &deployment.key;
    let is_reversed = matches!(
        deployment.phase,
        DeploymentPhase::RollingBack | DeploymentPhase::RolledBack
    );
    let Some(release) = state
        .release(key, deployment.release)
        .filter(|_| is_reversed)
    else {
        return vec![];
    };
    let waiting = deferred(state, key).map(|other| {
        format!(
            "{} will be rolled back when its backup or restore ends",
            other.workload
        )
    });
    let ahead = on_passed_deploy(state, release).map(|name| {
        format!(
            "{name} still runs the code of an earlier deploy that {} has left",
            key.workload
        )
    });
    left_behind(state, release)
        .into_iter()
        .chain(waiting)
        .chain(ahead)
        .collect()
}

/// Returns the workloads that run a deploy which the rollback of `release` has passed. One that was edited after that
/// deploy returns only to the edit.
fn on_passed_deploy<'s>(state: &'s State, release: &'s Release) -> impl Iterator<Item = &'s Name> {
    let key = &release.key;
    let unit = |key: &WorkloadKey, number: u64| unit_of(state, state.release(key, number)?);
    let restored = state.workload(key).and_then(|row| unit(key, row.release));
    let failed = unit_of(state, release);
    let passed: BTreeSet<u64> = (state.releases_of(key))
        .filter_map(|row| state.release_record(key, row.number)?.unit)
        .filter(|unit| restored.is_some() && restored < Some(*unit) && Some(*unit) < failed)
        .collect();
    let others = state.workloads_in(&key.project, &key.environment);
    others
        .filter(move |other| {
            let pending = state.pending_rollbacks.get(&other.key);
            let target = pending.map_or(other.release, |pending| pending.to);
            !passed.is_empty()
                && unit(&other.key, target).is_some_and(|unit| passed.contains(&unit))
        })
        .map(|other| &other.key.workload)
}

/// Describes the workloads that stayed when a release was rolled back automatically.
pub(crate) fn left_behind(state: &State, release: &Release) -> Vec<String> {
    let unit = unit_of(state, release);
    let current = state
        .workload(&release.key)
        .and_then(|row| state.release(&row.key, row.release));
    // The rollback of a rotation or an edit keeps the code, and so undoes no deploy.
    if current.is_some_and(|row| row.number != release.number && unit_of(state, row) == unit) {
        return vec![];
    }
    let units = unit.into_iter().collect();
    let members = others(state, &release.key, &units, Initiator::Failure);
    let stayed = members.into_iter().filter_map(|member| {
        let key = &member.workload.key;
        let name = &key.workload;
        let Err(reason) = member.target else {
            // It was stopped at the time, for example.
            return (!state.pending_rollbacks.contains_key(key))
                .then(|| format!("{name} still runs the same deploy"));
        };
        (!has_returned(state, key, &units))
            .then(|| format!("{name}, from the same deploy, was not rolled back: {reason}"))
    });
    stayed.collect()
}

/// Returns whether a rollback has left a workload's release of `units`, or has passed it.
fn has_returned(state: &State, key: &WorkloadKey, units: &BTreeSet<u64>) -> bool {
    let is_passed = |release: &Release| {
        let rollbacks = state.deployments_of(key);
        rollbacks
            .filter(|row| row.release > release.number && row.rollback_began_at().is_some())
            .filter_map(|row| state.release(key, row.from_release?))
            .any(|restored| unit_of(state, restored) < unit_of(state, release))
    };
    state
        .releases_of(key)
        .filter(|row| is_in(state, key, row.number, units))
        .any(|row| {
            let record = state.release_record(key, row.number);
            record.is_some_and(|record| record.left.is_some()) || is_passed(row)
        })
}
