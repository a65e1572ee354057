//! Plans every rollback from the stored [changes](crate::state::Change). `apply` carries out the plans, and dry runs,
//! problems and the console describe them.
//!
//! [`targets`] chooses the release that one workload returns to. This file extends that to a whole deploy: each member
//! returns to the release that it had before, or is left alone with a reason. If a member thereby passes a deploy that it
//! never finished, that deploy is undone too. Scales and restarts are never read, so they cannot change an answer.
//!
//! - If a rollback keeps a setting, the restored release gets a new number.
//! - `optimus rollback` without `--all` cancels the rollout of one workload alone. A later `--all` returns the rest of that
//!   deploy.
//! - A workload that a backup or a restore has stopped returns afterwards. `--all` starts it at once, which fails that
//!   operation.

mod report;
mod running_data;
mod targets;

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::spec::Kind;
use optimus_common::{Reason, WorkloadKey};

pub(crate) use self::report::held_with;
pub use self::report::not_returned_with;
pub use self::report::partly_deployed;
pub use self::report::returned_with;
pub use self::report::rolled_back_with;
pub(crate) use self::running_data::awaits_migration;
pub use self::running_data::{data_obstacle, may_be_migrating};
pub use self::targets::artifacts_for_rollbacks;
pub(crate) use self::targets::{
    Symptom, earlier_baseline, previous_release, release_before, rollout_fallback,
};
use super::restore::{Kept, restored};
use crate::state::{
    ChangeKind, CodeSource, EnvironmentKey, LeftAlone, MemberOutcome, Obstacle, RunPhase, State,
    Workload,
};

/// Whether a user asked for a rollback. A user's request overrides `auto_rollback = false`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Initiator {
    User,
    Failure,
}

/// The effect of a rollback on one workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub key: WorkloadKey,
    pub target: Result<u64, LeftAlone>,
    /// Its held deployment belongs to a deploy that is undone.
    pub cancels_held: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The release that the named workload returns to, if it has one from before the deploy.
    pub to: Option<u64>,
    /// Whether the named workload has already returned alone, so that only the others are left.
    pub has_returned: bool,
    pub others: Vec<Step>,
}

/// Plans a user's rollback of the deploy that built a workload's current code. If the workload has already left a
/// deploy that others still run, the plan completes that rollback instead.
pub fn plan_deploy(state: &State, workload: &Workload, keeps_settings: bool) -> Plan {
    let key = &workload.key;
    let current = state.unit_of(key, workload.release);
    let plan = plan_rest(state, workload);
    let remains =
        |step: &Step| step.target.is_ok() && !state.pending_rollbacks.contains_key(&step.key);
    if plan.others.iter().any(remains) {
        return Plan {
            to: None,
            has_returned: true,
            ..plan
        };
    }
    let kept = Kept::on_request(keeps_settings);
    let changes_nothing = |to: &u64| {
        let both = state
            .release(key, workload.release)
            .zip(state.release(key, *to));
        both.is_some_and(|(now, old)| restored(state, now, old, kept).is_equivalent_to(now))
    };
    let mut planner = Planner::new(state, key, workload.release, Initiator::User);
    let mut next = current;
    while let Some(unit) = next.filter(|unit| !planner.leaves(key, Some(*unit))) {
        planner.undo(key, unit);
        let to = planner.target(workload).ok().filter(changes_nothing);
        next = to.and_then(|to| state.unit_of(key, to));
    }
    planner.finish()
}

/// Plans the rollback of the deploys that a workload has already left.
fn plan_rest(state: &State, workload: &Workload) -> Plan {
    let current = state.unit_of(&workload.key, workload.release);
    let mut rest = Planner::new(state, &workload.key, workload.release, Initiator::User);
    rest.undo_if(|unit, outcome| Some(unit) > current && outcome != MemberOutcome::Held);
    rest.finish()
}

/// Returns the workloads, running or stopped, that still have the code of a deploy that `workload` has left.
pub(crate) fn ahead_of(state: &State, workload: &Workload) -> Vec<WorkloadKey> {
    (plan_rest(state, workload).others.into_iter())
        .filter(|step| matches!(step.target, Ok(_) | Err(LeftAlone::Stopped)))
        .map(|step| step.key)
        .collect()
}

/// Plans the consequences of a failed, aborted or rejected `release`. Its workload returns to `to`, or else stays as it is.
pub(crate) fn plan_failure(
    state: &State,
    workload: &Workload,
    release: u64,
    to: Option<u64>,
) -> Plan {
    let key = &workload.key;
    let position = to.unwrap_or(workload.release);
    let mut planner = Planner::new(state, key, position, Initiator::Failure);
    let failed = state.unit_of(key, release);
    let floor = state.unit_of(key, position);
    // The failure of an edit or a rotation keeps the code, and so undoes no deploy.
    let has_no_way_back = to.is_none() && state.are_equivalent(key, release, position);
    if let Some(failed) = failed.filter(|_| failed > floor || has_no_way_back) {
        planner.undo(key, failed);
        planner.undo_if(|unit, outcome| {
            floor.is_some_and(|floor| floor < unit) && unit < failed && outcome.has_succeeded()
        });
    }
    planner.finish()
}

/// Returns the reason for which the other workloads follow the rollback or the abort of `cause`.
pub(crate) fn follower_reason(cause: &WorkloadKey, is_abort: bool) -> Reason {
    let outcome = if is_abort { "aborted" } else { "rolled back" };
    let why = format!("{}, from the same deploy, was {outcome}", cause.workload);
    Reason::Aborted { why: Some(why) }
}

struct Planner<'a> {
    state: &'a State,
    named: &'a WorkloadKey,
    /// The release that the named workload has, or is about to return to.
    position: u64,
    initiator: Initiator,
    /// The units that each workload must leave.
    undone: BTreeMap<WorkloadKey, BTreeSet<u64>>,
    /// The other members of those deploys.
    beside: BTreeSet<WorkloadKey>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a State, named: &'a WorkloadKey, position: u64, initiator: Initiator) -> Self {
        Planner {
            state,
            named,
            position,
            initiator,
            undone: BTreeMap::new(),
            beside: BTreeSet::new(),
        }
    }

    /// Undoes a deploy for a workload, and for the members that belong with it.
    fn undo(&mut self, key: &WorkloadKey, unit: u64) {
        self.undone.entry(key.clone()).or_default().insert(unit);
        let own = self.state.member(key, unit);
        for (other, member) in self.state.members(&EnvironmentKey::for_workload(key), unit) {
            if own.is_some_and(|own| own.belongs_with(member)) {
                self.undone.entry(other).or_default().insert(unit);
            } else {
                self.beside.insert(other);
            }
        }
    }

    /// Undoes the named workload's deploys that `is_undone` selects by their unit and outcome.
    fn undo_if(&mut self, is_undone: impl Fn(u64, MemberOutcome) -> bool) {
        for (_, member) in self.state.revisions_of(self.named) {
            // An edit can outlast the rollback of the code that it was made on.
            let has_code = !matches!(member.kind, ChangeKind::Edit | ChangeKind::Rotate);
            if has_code && is_undone(member.unit, member.outcome) {
                self.undo(self.named, member.unit);
            }
        }
    }

    fn leaves(&self, key: &WorkloadKey, unit: Option<u64>) -> bool {
        let units = self.undone.get(key);
        unit.zip(units)
            .is_some_and(|(unit, units)| units.contains(&unit))
    }

    fn position_of(&self, workload: &Workload) -> u64 {
        match workload.key == *self.named {
            true => self.position,
            false => workload.release,
        }
    }

    /// Finds a deploy that a workload passes on its way back, and never finished.
    fn unfinished_deploy(&self) -> Option<(WorkloadKey, u64)> {
        self.undone.iter().find_map(|(key, units)| {
            let workload = self.state.workload(key)?;
            let end = self.target(workload).unwrap_or(self.position_of(workload));
            let passed = self.state.unit_of(key, end)? + 1..*units.last()?;
            (self.state.revisions_of(key))
                .filter(|(_, member)| member.outcome == MemberOutcome::Superseded)
                .map(|(_, member)| member.unit)
                .find(|unit| passed.contains(unit) && !units.contains(unit))
                .map(|unit| (key.clone(), unit))
        })
    }

    fn finish(mut self) -> Plan {
        while let Some((key, unit)) = self.unfinished_deploy() {
            self.undo(&key, unit);
        }
        let state = self.state;
        let keys: BTreeSet<_> = self.undone.keys().chain(&self.beside).collect();
        let others = (keys.into_iter())
            .filter(|key| *key != self.named)
            .filter_map(|key| state.workload(key))
            .map(|workload| {
                let key = &workload.key;
                let held = state.held_deployment(workload);
                Step {
                    key: key.clone(),
                    target: self.target(workload),
                    cancels_held: self
                        .leaves(key, held.and_then(|it| state.unit_of(key, it.release))),
                }
            });
        Plan {
            others: others.collect(),
            to: (state.workload(self.named)).and_then(|row| self.target(row).ok()),
            has_returned: false,
        }
    }

    fn target(&self, workload: &Workload) -> Result<u64, LeftAlone> {
        let (state, key) = (self.state, &workload.key);
        let from = self.position_of(workload);
        let is_requested = self.initiator == Initiator::User && key == self.named;
        if let Some(reason) = self.reason_to_stay(workload, from, is_requested) {
            return Err(reason);
        }
        let check = |to: u64| match targets::obstacle(state, workload, to) {
            // Only a user may bring back a route on a host that another environment serves.
            None if !is_requested && !state.enforced_host_owners(key, to).is_empty() => {
                Err(LeftAlone::NoTarget(Obstacle::ForeignHost))
            }
            None => Ok(to),
            Some(obstacle) => Err(LeftAlone::NoTarget(obstacle)),
        };
        let mut to = targets::release_before(state, key, from)
            // A second rollback of the first deploy undoes the first rollback.
            .or_else(|| targets::release_left_for(state, key, from))
            .ok_or(LeftAlone::FirstRelease)?;
        let mut best = check(to);
        // A job keeps a release whose run failed, although the rest of that deploy was rolled back.
        while (self.leaves(key, state.unit_of(key, to)) || state.has_only_failed_runs(key, to))
            && let Some(earlier) = targets::release_before(state, key, to)
        {
            to = earlier;
            best = check(to).or(best);
        }
        match best {
            Ok(to) if self.initiator == Initiator::Failure && key != self.named => {
                data_obstacle(state, key, to).map_or(Ok(to), Err)
            }
            best => best,
        }
    }

    fn reason_to_stay(
        &self,
        workload: &Workload,
        from: u64,
        is_requested: bool,
    ) -> Option<LeftAlone> {
        let (state, key) = (self.state, &workload.key);
        let spec = &state.release(key, from)?.spec;
        let Some(units) = self.undone.get(key) else {
            return Some(match spec.database {
                Some(_) => LeftAlone::Database,
                None => LeftAlone::OtherCode,
            });
        };
        let unit = state.unit_of(key, from);
        let is_edited = (state.release_record(key, from)).is_some_and(|record| record.is_edited);
        let is_automatic = self.initiator == Initiator::Failure;
        let has_failed_run = (state.runs_of(key).next_back()).is_some_and(|run| {
            run.phase == RunPhase::Failed && state.unit_of(key, run.release) == unit
        });
        let has_new_image = (unit.and_then(|unit| state.member(key, unit)))
            .is_some_and(|member| matches!(member.source, CodeSource::Image(_)));
        let has_data = spec.kind != Kind::Job && !spec.placement.volumes.is_empty();
        // A backup or a restore starts the workload again, so it must not keep the code.
        let is_stopped = !workload.is_meant_to_run();
        Some(match () {
            _ if !self.leaves(key, unit) && unit < units.last().copied() => LeftAlone::NotDeployed,
            _ if !self.leaves(key, unit) => LeftAlone::Changed,
            _ if is_requested => return None,
            _ if is_edited && key != self.named => LeftAlone::Changed,
            _ if is_stopped && (is_automatic || spec.kind != Kind::Job) => LeftAlone::Stopped,
            _ if !is_automatic => return None,
            _ if !spec.update.auto_rollback => LeftAlone::OptedOut,
            _ if has_failed_run => LeftAlone::FailedRun,
            _ if has_new_image && has_data && workload.stable == Some(from) => LeftAlone::HasData,
            _ => return None,
        })
    }
}
