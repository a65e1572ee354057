//! Finds the workloads of one deploy, and decides which of them return with its rollback.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Kind;

use crate::deployments::rollback::Initiator;
use crate::state::{
    Deployment, DeploymentTrigger, Feature, LeftAlone, Release, RunPhase, State, Workload,
};

/// A workload that a deploy changed, with the release that it returns to.
pub(in crate::apply) struct Member<'a> {
    pub workload: &'a Arc<Workload>,
    pub target: Result<u64, LeftAlone>,
}

/// Returns the unit that built the code of a release. A later change of settings keeps the code.
pub(in crate::apply) fn unit_of(state: &State, release: &Release) -> Option<u64> {
    let earlier = state
        .releases_of(&release.key)
        .filter(|row| row.number <= release.number && row.has_same_code(release));
    earlier
        .filter_map(|row| state.release_record(&row.key, row.number)?.unit)
        .last()
}

/// Returns the workloads beside `key` that the deploys of `units` changed.
pub(in crate::apply) fn others<'a>(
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
            None => LeftAlone::OtherCode,
        };
        Some(Member {
            workload,
            target: Err(reason),
        })
    });
    members.collect()
}

/// Returns the units whose unfinished rollouts `releases` superseded, and that a rollback to `restored` passes too.
pub(in crate::apply) fn superseded_units(
    state: &State,
    key: &WorkloadKey,
    releases: &[u64],
    restored: u64,
) -> BTreeSet<u64> {
    let mut units = BTreeSet::new();
    let restored = state.release(key, restored);
    let Some(restored) = restored.filter(|_| state.had(Feature::Verdicts)) else {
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

/// Returns the members that follow a rollback of `units`. `all_units` adds the superseded units, which a
/// member leaves too, unless it had changed since them or has no earlier release.
pub(in crate::apply) fn followers<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    units: &BTreeSet<u64>,
    all_units: &BTreeSet<u64>,
    initiator: Initiator,
) -> Vec<Member<'a>> {
    let mut members = others(state, key, all_units, initiator);
    for member in &mut members {
        if let Ok(previous) = target(state, member.workload, units, initiator)
            && (member.target.is_err() || !is_in(state, &member.workload.key, previous, all_units))
        {
            member.target = Ok(previous);
        }
        // A member that was added by one of the deploys returns as far as it can.
        let mut later = units.clone();
        while matches!(
            member.target,
            Err(LeftAlone::FirstRelease | LeftAlone::Refused)
        ) && later.pop_first().is_some()
        {
            member.target = target(state, member.workload, &later, initiator).or(member.target);
        }
    }
    members
}

/// Returns the unit that a release belongs to. A secret rotation keeps the spec, and so stays in the unit.
pub(in crate::apply) fn membership(state: &State, key: &WorkloadKey, release: u64) -> Option<u64> {
    let recorded = |number: u64| state.release_record(key, number)?.unit;
    recorded(release).or_else(|| {
        let spec = &state.release(key, release)?.spec;
        state
            .releases_of(key)
            .filter(|row| row.number < release)
            .filter_map(|row| recorded(row.number).filter(|_| row.spec == *spec))
            .max()
    })
}

pub(in crate::apply) fn is_in(
    state: &State,
    key: &WorkloadKey,
    release: u64,
    units: &BTreeSet<u64>,
) -> bool {
    membership(state, key, release).is_some_and(|unit| units.contains(&unit))
}

/// Returns whether a deployment brings a newer deploy to its workload, unlike a restart, an edit or a rollback.
pub(in crate::apply) fn delivers_unit(state: &State, deployment: &Deployment) -> bool {
    let unit = |number: u64| unit_of(state, state.release(&deployment.key, number)?);
    deployment.trigger != DeploymentTrigger::Rollback
        && deployment.from_release.is_some_and(|from| {
            !state.are_equivalent(&deployment.key, from, deployment.release)
                && unit(from) < unit(deployment.release)
        })
}

/// Returns the other workloads whose held deployments belong to the same deploy as that of `key`.
pub(in crate::apply) fn held_with(state: &State, key: &WorkloadKey) -> Vec<Workload> {
    let held_unit =
        |row: &Workload| membership(state, &row.key, state.held_deployment(row)?.release);
    let Some(unit) = state.workload(key).and_then(|row| held_unit(row.as_ref())) else {
        return vec![];
    };
    state
        .workloads_in(&key.project, &key.environment)
        .map(|row| &**row)
        .filter(|row| row.key != *key && held_unit(row) == Some(unit))
        .cloned()
        .collect()
}

pub(in crate::apply) fn target(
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
        last.is_some_and(|run| {
            run.phase == RunPhase::Failed
                && membership(state, key, run.release) == membership(state, key, release.number)
        })
    };
    // A backup or a restore starts the workload again, so it must not keep the code.
    let is_stopped = !workload.is_meant_to_run();
    if is_stopped && release.spec.kind != Kind::Job {
        Err(LeftAlone::Stopped)
    } else if is_automatic && !release.spec.update.auto_rollback {
        Err(LeftAlone::OptedOut)
    } else if is_automatic && is_stopped {
        Err(LeftAlone::Stopped)
    } else if is_automatic && has_failed_run() {
        Err(LeftAlone::FailedRun)
    } else {
        release_before(state, key, units)
    }
}

/// Returns the release that a workload ran before `units`.
pub(in crate::apply) fn release_before(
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
        previous = earlier.ok_or(LeftAlone::Refused)?;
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
        .ok_or(LeftAlone::Refused)
}

/// The plan for a user's rollback of a whole deploy.
pub(in crate::apply) struct DeployRollback<'a> {
    /// The deploy's unit, and the unfinished ones that it superseded.
    pub units: BTreeSet<u64>,
    /// The release that the named workload returns to.
    pub to: Option<u64>,
    pub others: Vec<Member<'a>>,
    /// Whether the named workload has already returned alone, so that only the others are left.
    pub has_returned: bool,
}

/// Returns the units newer than a workload's code that its rollbacks have left, starting with the last rollback.
fn left_units<'a>(state: &'a State, workload: &'a Workload) -> impl Iterator<Item = u64> {
    let unit = move |number: u64| unit_of(state, state.release(&workload.key, number)?);
    let current = unit(workload.release);
    (state.deployments_of(&workload.key).rev())
        // Later code without a unit, such as a pulled image, has replaced the result of earlier rollbacks.
        .filter(move |row| current.is_some() || workload.deployment == Some(row.id))
        .filter_map(|row| match row.phase {
            DeploymentPhase::RollingBack | DeploymentPhase::RolledBack => Some(row.release),
            _ if row.trigger == DeploymentTrigger::Rollback => row.replaces.or(row.from_release),
            _ => None,
        })
        .filter_map(unit)
        .filter(move |left| Some(*left) > current)
}

/// Returns the unit that a deploy completes: one that an `unchanged` workload runs, and whose code all the `changed`
/// ones get again after a rollback.
pub(in crate::apply) fn repeated(
    state: &State,
    changed: &[WorkloadKey],
    unchanged: &[WorkloadKey],
) -> Option<u64> {
    let unit = |key: &WorkloadKey, number: u64| unit_of(state, state.release(key, number)?);
    let returns_to = |key: &WorkloadKey| {
        let row = state.workload(key)?;
        let before = unit(key, row.stable?);
        unit(key, row.newest).filter(|next| Some(*next) > before)
    };
    (unchanged.iter())
        .filter_map(|key| unit(key, state.workload(key)?.release))
        .find(|running| changed.iter().all(|key| returns_to(key) == Some(*running)))
}

/// Returns the members that still run the deploy that the last rollback of `key` has left, with that deploy's unit.
pub(in crate::apply) fn left_in_place<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
) -> Option<(BTreeSet<u64>, Vec<Member<'a>>)> {
    let left = left_units(state, state.workload(key)?).next()?;
    let own = BTreeSet::from([left]);
    let units = &own | &unfinished_units(state, key, None, &own, Initiator::User);
    let members = followers(state, key, &own, &units, Initiator::User);
    let remains = |member: &Member<'_>| {
        member.target.is_ok() && !state.pending_rollbacks.contains_key(&member.workload.key)
    };
    members.iter().any(remains).then_some((units, members))
}

/// Returns the earlier deploys that a member of `units` never finished, and passes when it returns or has passed already.
/// `key` itself returns to `previous`, or stays.
pub(in crate::apply) fn unfinished_units(
    state: &State,
    key: &WorkloadKey,
    previous: Option<u64>,
    units: &BTreeSet<u64>,
    initiator: Initiator,
) -> BTreeSet<u64> {
    let returning = others(state, key, units, initiator)
        .into_iter()
        .map(|Member { workload, target }| (&workload.key, target.unwrap_or(workload.release)))
        .chain((state.workload(key)).map(|row| (key, previous.unwrap_or(row.release))));
    let passed = returning.flat_map(|(member, to)| {
        let releases: Vec<u64> = state
            .releases_of(member)
            .map(|row| row.number)
            .filter(|number| is_in(state, member, *number, units))
            .collect();
        superseded_units(state, member, &releases, to)
    });
    passed.filter(|unit| Some(unit) < units.last()).collect()
}

/// Plans the rollback of the deploy that built the current code of `key`. If any member returns past a deploy that it
/// never finished, all of them do.
pub(in crate::apply) fn plan_rollback<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
) -> DeployRollback<'a> {
    if let Some((units, others)) = left_in_place(state, key) {
        return DeployRollback {
            units,
            to: None,
            others,
            has_returned: true,
        };
    }
    let unit = state
        .workload(key)
        .and_then(|row| unit_of(state, state.release(key, row.release)?));
    let own: BTreeSet<u64> = unit.into_iter().collect();
    let previous = release_before(state, key, &own).ok();
    let mut units = own.clone();
    units.extend(unfinished_units(
        state,
        key,
        previous,
        &own,
        Initiator::User,
    ));
    let earlier = previous
        .filter(|previous| is_in(state, key, *previous, &units))
        .and_then(|_| release_before(state, key, &units).ok());
    DeployRollback {
        to: earlier.or(previous),
        others: followers(state, key, &own, &units, Initiator::User),
        units,
        has_returned: false,
    }
}
