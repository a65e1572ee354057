//! Applies the autoscaler's changes, and keeps the replica count of an autoscaled service within its range.

use optimus_common::model::autoscaling::{ScaleCause, ScaleDecision, ScaleHold};

use super::*;

impl Applier<'_> {
    /// The workload keeps its revision, so that autoscaling never invalidates a user's plan or ETag.
    pub(super) fn autoscale(&mut self, change: AutoscaleChange) -> ApplyResult {
        let AutoscaleChange {
            key,
            revision,
            replicas,
            step,
        } = change;
        let mut workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        let changed = || {
            ApplyResult::Refused(CommandError::PreconditionFailed(ObjectRef::Workload(
                key.clone(),
            )))
        };
        let is_as_seen =
            (workload.revision, workload.replicas) == (revision, replicas) && !workload.stopped;
        let Some(policy) = self
            .state
            .autoscale_policy(&workload)
            .filter(|_| is_as_seen)
        else {
            return changed();
        };
        let mut row = workload.autoscaling.as_deref().cloned().unwrap_or_default();
        match step {
            AutoscaleStep::Scale { to, cause, load } => {
                let is_allowed = (policy.min..=policy.max).contains(&to)
                    && (to > 0 || row.is_unused(policy, self.at));
                if !is_allowed || self.state.is_rolling_out(&workload) {
                    return changed();
                }
                let decision = ScaleDecision {
                    at: self.at,
                    from: replicas,
                    to,
                    cause,
                    load,
                };
                let used_at = if cause == ScaleCause::Request {
                    Some(self.at)
                } else {
                    row.used_at
                };
                row = AutoscaleRow {
                    last_decision: Some(decision),
                    used_at,
                    ..AutoscaleRow::default()
                };
                workload.replicas = to;
                // After a failed deployment that was left in place, the previous release gets the new count too.
                let failed = self
                    .deployment_keeping_previous(&workload)
                    .map(|deployment| deployment.id);
                if let Some(deployment) = failed.and_then(|id| self.deployment_mut(id)) {
                    deployment.from_replicas = deployment.from_replicas.map(|_| to);
                }
                self.event(
                    EventKind::WorkloadScaled,
                    &key.to_string(),
                    EventDetail::Autoscaled(decision),
                    None,
                );
            }
            AutoscaleStep::Hold { hold, .. } if hold == row.hold => return self.unchanged(),
            AutoscaleStep::Hold { hold, blocked_by } => {
                let is_limit = |hold: &ScaleHold| {
                    matches!(
                        hold,
                        ScaleHold::Maximum | ScaleHold::Quota | ScaleHold::Capacity
                    )
                };
                if let Some(hold) = hold.filter(|hold| is_limit(hold) && !row.has_reported_limit) {
                    row.has_reported_limit = true;
                    let detail = EventDetail::AutoscaleLimited { replicas, hold };
                    self.event(
                        EventKind::AutoscaleLimited,
                        &key.to_string(),
                        detail,
                        blocked_by.clone(),
                    );
                }
                row.hold = hold;
                row.blocked_by = blocked_by;
            }
            AutoscaleStep::Used => row.used_at = Some(self.at),
        }
        self.put_workload(Workload {
            autoscaling: Some(Box::new(row)),
            ..workload
        });
        self.done()
    }

    /// Clamps the replica count to the range of the target release, and adds or removes the autoscaler's status.
    pub(super) fn fit_to_autoscale_policy(&self, workload: &mut Workload) {
        match self.state.autoscale_policy(workload) {
            Some(policy) => {
                workload.replicas = workload.replicas.max(policy.min).min(policy.max);
                workload.autoscaling.get_or_insert_default();
            }
            None => workload.autoscaling = None,
        }
    }

    /// Prepares a service for a deployment of `release` from or to an autoscaling policy. An idle service gets one
    /// replica, because a deployment without replicas would prove nothing. Returns the count to roll back to.
    pub(super) fn wake_for_deployment(
        &self,
        workload: &mut Workload,
        release: u64,
        rollback_replicas: u32,
    ) -> u32 {
        let Some(spec) = self
            .state
            .release(&workload.key, release)
            .map(|release| &release.spec)
        else {
            return rollback_replicas;
        };
        if (spec.autoscale.is_some() || workload.autoscaling.is_some()) && spec.replicas != Some(0)
        {
            workload.replicas = workload.replicas.max(1);
        }
        let Some(row) = &mut workload.autoscaling else {
            return rollback_replicas;
        };
        row.hold = None;
        row.blocked_by = None;
        row.has_reported_limit = false;
        rollback_replicas.max(1)
    }

    /// Returns the refusal of a fixed replica count, if the workload is autoscaled.
    pub(super) fn autoscaled_refusal(&self, workload: &Workload) -> Option<ApplyResult> {
        let policy = self.state.autoscale_policy(workload)?;
        Some(ApplyResult::Refused(CommandError::Autoscaled {
            key: workload.key.clone(),
            min: policy.min,
            max: policy.max,
        }))
    }
}
