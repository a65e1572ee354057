//! The rules that keep an automatic rollback from starting old code on migrated data.
//!
//! A running Compose service with data is never stopped and downgraded automatically. It migrates its data when it starts, which can take any time, and its previous image may not read the
//! result. A service that keeps crashing is not running, and is rolled back like any other.

use std::sync::Arc;

use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_common::{Name, WorkloadKey};

use crate::deployments::RESTARTS_MAX;
use crate::deployments::watch::CRASH_LOOP_CRASHES;
use crate::stack_updates::has_data;
use crate::state::{Alloc, Deployment, Feature, LeftAlone, Release, State, Workload};

/// Returns the target release of a Compose service with data.
fn protected_release<'s>(state: &'s State, workload: &Workload) -> Option<&'s Release> {
    let release = state.release(&workload.key, workload.release)?;
    let applies = state.had(Feature::StackUpdates)
        && has_data(&release.spec)
        && state.is_compose_release(workload, release);
    applies.then_some(release)
}

fn replicas<'s>(state: &'s State, release: &'s Release) -> impl Iterator<Item = &'s Arc<Alloc>> {
    (state.allocs_of(&release.key))
        .filter(|alloc| alloc.run && alloc.release == release.number && !alloc.is_release_step())
}

/// Returns why the data rules out an automatic return to release `to`.
pub fn data_obstacle(state: &State, key: &WorkloadKey, to: u64) -> Option<LeftAlone> {
    if crate::deployments::rehearsal::breaks_on_schema(state, key, to) {
        return Some(LeftAlone::NewSchema);
    }
    would_downgrade(state, key, to).then_some(LeftAlone::HasData)
}

/// Returns whether a return to release `to` would stop a running service, and start other code on its data.
fn would_downgrade(state: &State, key: &WorkloadKey, to: u64) -> bool {
    let Some(workload) = state.workload(key) else {
        return false;
    };
    let Some(release) = protected_release(state, workload) else {
        return false;
    };
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let is_running = |alloc: &Arc<Alloc>| {
        let crashes = newest.and_then(|row| row.crashes.get(&alloc.index));
        crashes.is_none_or(|count| *count < CRASH_LOOP_CRASHES)
            && (alloc.status.as_ref()).is_some_and(|status| {
                status.phase == Phase::Running && (status.ready || status.restarts < RESTARTS_MAX)
            })
    };
    state
        .release(key, to)
        .is_some_and(|old| !old.has_same_code(release))
        && replicas(state, release).any(is_running)
}

/// Returns whether a deployment's replica may be migrating its data, so that the deployment outlasts its deadline.
pub fn may_be_migrating(state: &State, deployment: &Deployment) -> bool {
    // A program may exit a few times before it starts in earnest, for example until its database is up.
    let is_alive = |alloc: &Arc<Alloc>| {
        alloc.status.as_ref().is_some_and(|status| {
            let restarts_soon = status.last_exit.is_some()
                && status.restarts < RESTARTS_MAX
                && !status.phase.is_terminal();
            status.phase == Phase::Running || restarts_soon
        })
    };
    let release = state
        .workload(&deployment.key)
        .and_then(|row| protected_release(state, row));
    deployment.phase.is_forward()
        && deployment.prepared
        && release.is_some_and(|release| {
            release.number == deployment.release
                && release.spec.kind == Kind::Service
                && replicas(state, release).any(is_alive)
        })
        && !state.tests_restored_data(deployment)
}

/// Returns whether a deployment waits, directly or through others, for a service that may be migrating its data.
pub(crate) fn awaits_migration(state: &State, deployment: &Deployment) -> bool {
    let after = |row: &Deployment| {
        let release = state
            .release(&row.key, row.release)
            .filter(|_| !row.prepared);
        release.map_or_else(Vec::new, |release| release.spec.update.after.clone())
    };
    let mut names: Vec<Name> = after(deployment);
    let mut next = 0;
    while let Some(workload) = names.get(next).cloned() {
        next += 1;
        let key = WorkloadKey {
            workload,
            ..deployment.key.clone()
        };
        let running = state
            .workload(&key)
            .and_then(|row| state.deployments.get(&row.deployment?));
        let Some(running) = running.filter(|row| row.phase.is_forward()) else {
            continue;
        };
        if may_be_migrating(state, running) {
            return true;
        }
        let further: Vec<Name> = after(running)
            .into_iter()
            .filter(|name| !names.contains(name))
            .collect();
        names.extend(further);
    }
    false
}
