//! Finds the workloads of one deploy, and decides which of them return with its rollback.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Kind;

use crate::state::{Feature, Release, RunPhase, State, Workload};

/// Why a workload of a deploy does not return with the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LeftAlone {
    #[error("it is a database")]
    Database,
    #[error("it was not built from the deploy's source")]
    NotBuilt,
    #[error("it has changed since")]
    Changed,
    #[error("it is stopped")]
    Stopped,
    #[error("it has `update.auto_rollback = false`")]
    OptedOut,
    /// The failure must stay visible, and the run must be repeatable.
    #[error("its run failed")]
    FailedRun,
    #[error("this is its first release")]
    FirstRelease,
    #[error("its previous release was rejected, or cannot be restored")]
    NoTarget,
    #[error("its previous release cannot be restored, or would change nothing")]
    Refused,
}

/// Whether a user asked for a rollback. A user's request overrides `auto_rollback = false`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Initiator {
    User,
    Failure,
}

/// A workload that a deploy changed, with the release that it returns to.
pub struct Member<'a> {
    pub workload: &'a Arc<Workload>,
    pub target: Result<u64, LeftAlone>,
}

/// Returns the unit that built the code of a release. A later change of settings keeps the code.
pub fn unit_of(state: &State, release: &Release) -> Option<u64> {
    let earlier = state
        .releases_of(&release.key)
        .filter(|row| row.number <= release.number && has_same_code(row, release));
    earlier
        .filter_map(|row| state.release_record(&row.key, row.number)?.unit)
        .last()
}

pub(crate) fn has_same_code(a: &Release, b: &Release) -> bool {
    if a.spec.is_rebuild_of(&b.spec) {
        return a.spec.run == b.spec.run;
    }
    a.spec.artifact == b.spec.artifact
        && a.spec.run == b.spec.run
        && a.spec.container().map(|c| (&c.image, &c.declared))
            == b.spec.container().map(|c| (&c.image, &c.declared))
}

/// Returns the workloads beside `key` that the deploys of `units` changed.
pub fn others<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    units: &BTreeSet<u64>,
    initiator: Initiator,
) -> Vec<Member<'a>> {
    let first_release = |unit: &u64| {
        let mut releases = state.releases_of(key);
        releases.find(|row| is_in(state, key, row.number, &BTreeSet::from([*unit])))
    };
    // One command gives all its releases the same time.
    let times: BTreeSet<_> = units
        .iter()
        .filter_map(first_release)
        .map(|row| row.created_at)
        .collect();
    let workloads = state
        .workloads_in(&key.project, &key.environment)
        .filter(|row| row.key != *key);
    let members = workloads.filter_map(|workload| {
        let releases = || state.releases_of(&workload.key);
        if releases().any(|row| is_in(state, &row.key, row.number, units)) {
            return Some(Member {
                workload,
                target: target(state, workload, units, initiator),
            });
        }
        let beside = releases().find(|row| times.contains(&row.created_at))?;
        let reason = match beside.spec.database {
            Some(_) => LeftAlone::Database,
            None => LeftAlone::NotBuilt,
        };
        Some(Member {
            workload,
            target: Err(reason),
        })
    });
    members.collect()
}

/// Returns the units whose unfinished rollouts `releases` superseded, and that the workload's rollback has passed too.
pub(crate) fn superseded_units(
    state: &State,
    key: &WorkloadKey,
    releases: &[u64],
) -> BTreeSet<u64> {
    let mut units = BTreeSet::new();
    let restored = state
        .workload(key)
        .and_then(|row| state.release(key, row.release));
    let Some(restored) = restored.filter(|_| state.supports(Feature::Verdicts)) else {
        return units;
    };
    let restored_unit = unit_of(state, restored);
    let mut is_undone = false;
    for row in state.deployments_of(key).rev() {
        let is_passed = is_undone && row.phase == DeploymentPhase::Superseded;
        let unit = state
            .release_record(key, row.release)
            .and_then(|record| record.unit);
        if is_passed && unit > restored_unit {
            units.extend(unit);
        }
        is_undone = is_passed || releases.contains(&row.release);
    }
    units
}

/// Returns the members that follow an automatic rollback of `units`. `all_units` adds the superseded units, which a
/// member leaves too, unless it had changed since them or has no earlier release.
pub(crate) fn followers<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    units: &BTreeSet<u64>,
    all_units: &BTreeSet<u64>,
) -> Vec<Member<'a>> {
    let mut members = others(state, key, all_units, Initiator::Failure);
    for member in &mut members {
        if let Ok(previous) = target(state, member.workload, units, Initiator::Failure)
            && (member.target.is_err() || !is_in(state, &member.workload.key, previous, all_units))
        {
            member.target = Ok(previous);
        }
    }
    members
}

pub(crate) fn is_in(state: &State, key: &WorkloadKey, release: u64, units: &BTreeSet<u64>) -> bool {
    let unit = state
        .release_record(key, release)
        .and_then(|record| record.unit);
    unit.is_some_and(|unit| units.contains(&unit))
}

fn target(
    state: &State,
    workload: &Workload,
    units: &BTreeSet<u64>,
    initiator: Initiator,
) -> Result<u64, LeftAlone> {
    let key = &workload.key;
    let release = state
        .release(key, workload.release)
        .filter(|release| is_in(state, key, release.number, units))
        .ok_or(LeftAlone::Changed)?;
    let is_automatic = initiator == Initiator::Failure;
    let has_failed_run = || {
        let last = state.runs_of(key).next_back();
        last.is_some_and(|run| run.release == release.number && run.phase == RunPhase::Failed)
    };
    if workload.stopped && release.spec.kind != Kind::Job {
        Err(LeftAlone::Stopped)
    } else if is_automatic && !release.spec.update.auto_rollback {
        Err(LeftAlone::OptedOut)
    } else if is_automatic && workload.stopped {
        Err(LeftAlone::Stopped)
    } else if is_automatic && has_failed_run() {
        Err(LeftAlone::FailedRun)
    } else {
        release_before(state, key, units)
    }
}

/// Returns the release that a workload ran before `units`.
pub(crate) fn release_before(
    state: &State,
    key: &WorkloadKey,
    units: &BTreeSet<u64>,
) -> Result<u64, LeftAlone> {
    let deployments = state
        .deployments_of(key)
        .filter(|row| is_in(state, key, row.release, units));
    let mut replaced = deployments.filter_map(|row| row.from_release.or(row.replaces));
    let mut previous = replaced
        .find(|from| !is_in(state, key, *from, units))
        .ok_or(LeftAlone::FirstRelease)?;
    // A job keeps a release whose run failed, although the rest of that deploy was rolled back.
    while state.has_only_failed_runs(key, previous) {
        let first = state
            .deployments_of(key)
            .find(|row| row.release == previous);
        let earlier = first
            .and_then(|row| row.from_release)
            .filter(|from| *from < previous);
        previous = earlier.ok_or(LeftAlone::NoTarget)?;
    }
    let is_rejected = state
        .release_record(key, previous)
        .is_some_and(|record| record.is_rejected());
    let can_return = state
        .release(key, previous)
        .is_some_and(|release| !release.held)
        && state.enforced_host_owners(key, previous).is_empty();
    (can_return && !is_rejected)
        .then_some(previous)
        .ok_or(LeftAlone::NoTarget)
}

/// Returns the workloads beside `key` of the deploy that built its current code, as a user would roll them back.
pub fn deployed_with<'a>(state: &'a State, key: &'a WorkloadKey) -> Vec<Member<'a>> {
    let current = state
        .workload(key)
        .and_then(|row| state.release(key, row.release));
    let units = current
        .and_then(|release| unit_of(state, release))
        .into_iter()
        .collect();
    others(state, key, &units, Initiator::User)
}

/// Describes the workloads that stayed when a release was rolled back automatically.
pub fn left_behind(state: &State, release: &Release) -> Vec<String> {
    let units = unit_of(state, release).into_iter().collect();
    let members = others(state, &release.key, &units, Initiator::Failure);
    let stayed = members.into_iter().filter_map(|member| {
        let key = &member.workload.key;
        let reason = member.target.err()?;
        let has_returned = state.releases_of(key).any(|row| {
            is_in(state, key, row.number, &units)
                && state
                    .release_record(key, row.number)
                    .is_some_and(|record| record.left.is_some())
        });
        (!has_returned).then(|| {
            format!(
                "{}, from the same deploy, was not rolled back: {reason}",
                key.workload
            )
        })
    });
    stayed.collect()
}
