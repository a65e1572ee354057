//! The rollback decisions of cluster versions below 9. From version 9, [`crate::deployments::rollback`] decides.

use std::collections::BTreeSet;

use optimus_common::DeploymentId;

use super::units;
use crate::apply::*;
use crate::deployments::restore::{Kept, restored};
use crate::deployments::rollback::{Initiator, follower_reason};

impl Applier<'_> {
    /// Records that the newest releases of `members` form a unit, or rejoin that of the `unchanged` workloads.
    pub(in crate::apply) fn record_unit(
        &mut self,
        members: &[WorkloadKey],
        unchanged: &[WorkloadKey],
    ) {
        let index = units::repeated(self.state, members, unchanged).unwrap_or(self.index);
        for key in members {
            let newest = self.state.workload(key).map(|row| row.newest);
            if let Some(record) = newest.and_then(|newest| self.record_mut(key, newest)) {
                record.unit = Some(index);
            }
        }
    }

    /// Rolls back the other members of the units that `releases` of the workload `failed` belong to.
    pub(in crate::apply) fn undo_units(
        &mut self,
        failed: &WorkloadKey,
        releases: &[u64],
        is_abort: bool,
    ) {
        let unit_of = |release: &u64| self.state.release_record(failed, *release)?.unit;
        let units: BTreeSet<u64> = releases.iter().filter_map(unit_of).collect();
        let mut all_units = units.clone();
        if let Some(row) = self.state.workload(failed) {
            all_units.extend(units::superseded_units(
                self.state,
                failed,
                releases,
                row.release,
            ));
        }
        if all_units.is_empty() {
            return;
        }
        let unfinished =
            units::unfinished_units(self.state, failed, None, &units, Initiator::Failure);
        all_units.extend(&unfinished);
        self.extend_rollback(failed, &(&unfinished - &units));
        let reason = follower_reason(failed, is_abort);
        let members = units::followers(self.state, failed, &units, &all_units, Initiator::Failure);
        let members: Vec<_> = members
            .iter()
            .map(|member| (Workload::clone(member.workload), member.target))
            .collect();
        for (mut workload, target) in members {
            self.cancel_held_member(&mut workload, &all_units, &reason);
            if let Ok(to) = target {
                self.follow_unit(workload, to, &reason, is_abort);
            }
        }
    }

    /// Takes a rollback further back, if it restores a deploy that another member never finished.
    fn extend_rollback(&mut self, key: &WorkloadKey, unfinished: &BTreeSet<u64>) -> Option<()> {
        let mut workload = Workload::clone(self.state.workload(key)?);
        let running = (self.running_deployment(&workload))
            .filter(|row| row.phase == DeploymentPhase::RollingBack)?;
        let reason = running.reason.clone()?;
        let to = units::target(self.state, &workload, unfinished, Initiator::Failure).ok()?;
        self.leave_releases_since(&workload, to);
        let to = self.restore_release(&mut workload, to, Kept::LiveSettings)?;
        self.reverse_deployment(running.id, workload, to, reason)
    }

    /// Cancels a member that still waits for its build or an approval.
    fn cancel_held_member(
        &mut self,
        workload: &mut Workload,
        units: &BTreeSet<u64>,
        reason: &Reason,
    ) {
        let held = self.state.held_deployment(workload).map(|row| row.release);
        if held.is_some_and(|held| units::is_in(self.state, &workload.key, held, units)) {
            self.drop_held(workload, DeploymentPhase::Cancelled, reason.clone());
            self.put_workload(workload.clone());
        }
    }

    /// Rolls back a workload and the other members of its unit. Nothing changes if the workload itself cannot return.
    pub(in crate::apply) fn roll_back_unit(
        &mut self,
        workload: Workload,
        kept: Kept,
        why: Option<String>,
        id: DeploymentId,
    ) -> ApplyResult {
        let key = workload.key.clone();
        let units::DeployRollback {
            units,
            to,
            others,
            has_returned,
        } = units::plan_rollback(self.state, &key);
        let members: Vec<_> = others
            .iter()
            .map(|member| (Workload::clone(member.workload), member.target))
            .collect();
        if !has_returned {
            let result = self.roll_back_on_request(workload, to, kept, why.clone(), id);
            if matches!(result, ApplyResult::Refused(_)) {
                return result;
            }
        }
        let reason = Reason::Aborted { why: why.clone() };
        for (offset, (mut member, target)) in (1u128..).zip(members) {
            self.cancel_held_member(&mut member, &units, &reason);
            if let Ok(to) = target {
                let id = DeploymentId(uuid::Uuid::from_u128(
                    id.0.as_u128().wrapping_add(offset << 8),
                ));
                // A member that cannot return is reported as left alone.
                self.roll_back_on_request(member, Some(to), kept, why.clone(), id);
            }
        }
        self.done()
    }

    /// Returns the newest different release that was deployed successfully and is still stored. Rejected releases,
    /// and those that an automatic rollback has left, are skipped. So is one that was rolled back while its requests
    /// failed, unless the current release fails too.
    pub(in crate::apply) fn previous_good_release(
        &self,
        workload: &Workload,
        kept: Kept,
    ) -> Option<u64> {
        let current = self.state.release(&workload.key, workload.release)?;
        let fails_too = self
            .state
            .release_record(&workload.key, workload.release)
            .is_some_and(|record| record.is_failing);
        let succeeded = |d: &&Arc<Deployment>| {
            d.phase == DeploymentPhase::Succeeded && d.release != workload.release
        };
        let retained_release = |d: &Arc<Deployment>| {
            self.state
                .release(&workload.key, d.release)
                .filter(|r| !restored(self.state, current, r, kept).is_equivalent_to(current))
                .filter(|r| {
                    let record = self.state.release_record(&r.key, r.number);
                    record.is_none_or(|record| {
                        let may_return = match record.left {
                            Some(Departure::Automatic) => false,
                            Some(Departure::Manual) => !record.is_failing || fails_too,
                            None => true,
                        };
                        may_return && !record.is_rejected()
                    })
                })
                .filter(|r| !self.state.has_only_failed_runs(&r.key, r.number))
                .filter(|r| {
                    self.state
                        .baseline_before_rotation(&r.key, current.number, r.number)
                        .is_none()
                })
                .filter(|r| crate::databases::upgrade::can_run(self.state, &r.key, &r.spec))
                .filter(|r| kept != Kept::Settings || !self.has_left_code(r))
                .map(|r| r.number)
        };
        let mut history: Vec<_> = self
            .state
            .deployments_of(&workload.key)
            .filter(succeeded)
            .collect();
        // A release that waited for its build ran after the edits that were requested in the meantime.
        if self.state.had(Feature::Overrides) {
            history.sort_by_key(|row| row.ended_at);
        }
        history.into_iter().rev().find_map(retained_release)
    }

    /// Returns whether a rollback has left the code of a release since it ran. The release that ran this code last
    /// decides, because a rollback of a setting returns to the same code.
    fn has_left_code(&self, release: &Release) -> bool {
        self.state
            .releases_of(&release.key)
            .filter(|other| other.number >= release.number && other.has_same_code(release))
            .filter_map(|other| self.state.release_record(&other.key, other.number))
            .max_by_key(|record| record.ran_at)
            .is_some_and(|record| record.left.is_some())
    }
}
