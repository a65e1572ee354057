//! Applies the rollbacks that a user or a pipeline requests: of one workload, of its code, or of a whole deploy.

use optimus_common::DeploymentId;
use optimus_common::spec::overrides::Cause;

use super::*;
use crate::deployments::restore::Kept;
use crate::deployments::rollback;

impl Applier<'_> {
    pub(super) fn roll_back_on_request(
        &mut self,
        workload: Workload,
        to: Option<u64>,
        kept: Kept,
        why: Option<String>,
        id: DeploymentId,
    ) -> ApplyResult {
        let key = workload.key.clone();
        let refuse = |why| ApplyResult::Refused(CommandError::InvalidDeploymentAction { key, why });
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        let Some(newest) = newest.cloned() else {
            return refuse(DeploymentActionError::NeverDeployed);
        };
        let to_previous = to.is_none() || to == newest.from_release;
        if newest.phase == DeploymentPhase::RollingBack && to_previous {
            return self.unchanged();
        }
        let is_forward = newest.phase.is_forward();
        // Cancelling the rollout of a restart or a hotfix must not end on a release that is known to be broken.
        let from = newest.from_release.filter(|from| {
            let record = self.state.release_record(&workload.key, *from);
            to.is_some() || record.is_none_or(|record| !record.is_rejected())
        });
        if is_forward && from.is_some() && to_previous && kept != Kept::Settings {
            self.abort_deployment(&newest, workload, Reason::Aborted { why }, false);
            return self.done();
        }
        let is_left_in_place =
            newest.phase == DeploymentPhase::Failed && workload.release == newest.release;
        let before = from.filter(|_| is_left_in_place && kept != Kept::Settings);
        match (to.or(before)).map_or_else(|| self.previous_release(&workload, kept), Ok) {
            Ok(to) if self.is_code_gone(&workload.key, to) => {
                refuse(DeploymentActionError::CodeGone(to))
            }
            Ok(to) => self.redeploy_release(workload, id, to, Some(kept)),
            Err(_) if is_forward && newest.from_release.is_some() && kept != Kept::Settings => {
                self.abort_deployment(&newest, workload, Reason::Aborted { why }, false);
                self.done()
            }
            Err(_)
                if self
                    .state
                    .databases
                    .upgrades
                    .get(&workload.key)
                    .is_some_and(|row| {
                        row.phase == UpgradePhase::Succeeded && !row.is_revert()
                    }) =>
            {
                let (key, release) = (workload.key, newest.replaces.unwrap_or(newest.release));
                ApplyResult::Refused(DatabaseError::OtherVersion { key, release }.into())
            }
            Err(refusal) => refuse(refusal),
        }
    }

    fn is_code_gone(&self, key: &WorkloadKey, release: u64) -> bool {
        let release = self.state.release(key, release);
        self.state.had(Feature::Changes)
            && release.is_some_and(|row| self.state.is_code_gone(&row.spec))
    }

    fn previous_release(
        &self,
        workload: &Workload,
        kept: Kept,
    ) -> Result<u64, DeploymentActionError> {
        if self.state.had(Feature::Changes) {
            return rollback::previous_release(self.state, workload, kept);
        }
        self.previous_good_release(workload, kept)
            .ok_or(match kept {
                Kept::Settings => DeploymentActionError::NoOtherCode,
                _ => DeploymentActionError::NoOtherRelease,
            })
    }

    /// Rolls back a workload and the rest of its deploy. Nothing changes if the workload itself cannot return.
    pub(super) fn roll_back_deploy(
        &mut self,
        workload: Workload,
        is_code_only: bool,
        why: Option<String>,
        id: DeploymentId,
    ) -> ApplyResult {
        let kept = Kept::on_request(is_code_only);
        if !self.state.had(Feature::Changes) {
            return self.roll_back_unit(workload, kept, why, id);
        }
        let plan = rollback::plan_deploy(self.state, &workload, is_code_only);
        if !plan.has_returned {
            let result = self.roll_back_on_request(workload, plan.to, kept, why.clone(), id);
            if matches!(result, ApplyResult::Refused(_)) {
                return result;
            }
        }
        let reason = Reason::Aborted { why: why.clone() };
        for (offset, step) in (1u128..).zip(plan.others) {
            if let Some((member, to)) = self.prepare_step(&step, &reason).zip(step.target.ok()) {
                let id = uuid::Uuid::from_u128(id.0.as_u128().wrapping_add(offset << 8));
                // A member that cannot return is reported as left alone.
                self.roll_back_on_request(member, Some(to), kept, why.clone(), DeploymentId(id));
            }
        }
        self.done()
    }

    /// Cancels the deploy that waited for a build or a freeze when a workload was rolled back, because it would undo
    /// the rollback unattended. An edit stays, because it applies to whichever code runs.
    pub(super) fn cancel_overtaken_deploy(&mut self, before: &Workload) -> Option<()> {
        let key = &before.key;
        let mut workload = Workload::clone(self.state.workload(key)?);
        let held = self.state.held_deployment(&workload)?;
        let release = held.release;
        let is_overtaken = workload.release != before.release && workload.held == before.held;
        let awaits_approval = held.phase == DeploymentPhase::Held
            && (self.state.is_protected(key) || self.needs_host_approval(key, release));
        let is_edit = self.state.release(key, release)?.cause() == Cause::Edit;
        if !self.state.had(Feature::Verdicts) || !is_overtaken || awaits_approval || is_edit {
            return None;
        }
        let why = Some("a rollback was requested while it waited".to_owned());
        let reason = Reason::Aborted { why };
        self.drop_held(&mut workload, DeploymentPhase::Cancelled, reason);
        self.put_workload(workload);
        self.roll_back_without(key, release);
        self.start_pending_rollbacks();
        Some(())
    }

    /// Rejects a release, and rolls it back with its unit if it is still the current one.
    pub(super) fn reject_on_request(
        &mut self,
        workload: Workload,
        release: u64,
        why: Option<String>,
    ) -> ApplyResult {
        let key = workload.key.clone();
        if self.state.release(&key, release).is_none() {
            return ApplyResult::Refused(CommandError::NoSuchRelease { key, release });
        }
        let reason = Reason::Aborted { why };
        let running = self.running_deployment(&workload);
        let is_returning = running
            .as_ref()
            .is_some_and(|row| row.phase == DeploymentPhase::RollingBack);
        let is_current =
            !is_returning && self.state.are_equivalent(&key, release, workload.release);
        self.reject(&key, release, &reason);
        if !is_current {
            // The rejection may have cancelled a promotion that had partly started.
            self.start_pending_rollbacks();
            return self.done();
        }
        let rollout = running.and_then(|row| {
            let from = row
                .from_release
                .filter(|from| !self.state.are_equivalent(&key, *from, release))?;
            Some((row, from))
        });
        let previous = self.previous_release(&workload, Kept::Protection).ok();
        let previous = previous.filter(|to| {
            !workload.stopped && self.state.enforced_host_owners(&key, *to).is_empty()
        });
        let to = rollout.as_ref().map(|(_, from)| *from).or(previous);
        let rest = self.plan_rest(&workload, release, to);
        if let Some((row, from)) = rollout {
            self.roll_back(&row, workload, from, reason);
        } else if let Some(to) = previous {
            self.state.pending_rollbacks.remove(&key);
            self.undo_release(workload, to, Kept::LiveSettings, reason);
        }
        self.roll_back_rest(rest, false);
        self.start_pending_rollbacks();
        self.done()
    }
}
