//! Applies user actions on deployments: approve, promote, pause, resume, abort, retry and roll back.

use optimus_common::DeploymentId;
use optimus_common::spec::Strategy;

use super::deployments::DeploymentParams;
use super::*;
use crate::deployments::restore::{Kept, restored};
use crate::state::Approval;

impl Applier<'_> {
    /// Applies a requested action. A rollback also cancels earlier requests that would replace its result.
    pub(super) fn control_deployment(
        &mut self,
        key: WorkloadKey,
        action: DeploymentAction,
        why: Option<String>,
        id: DeploymentId,
    ) -> ApplyResult {
        let is_rollback = matches!(
            action,
            DeploymentAction::RollBack { .. }
                | DeploymentAction::RollBackCode { .. }
                | DeploymentAction::RollBackDeploy { .. }
        );
        let waiting: Vec<Arc<Workload>> = (self.state)
            .workloads_in(&key.project, &key.environment)
            .filter(|row| is_rollback && row.held.is_some())
            .cloned()
            .collect();
        let result = self.deployment_action(key, action, why, id);
        for before in waiting {
            self.cancel_overtaken_deploy(&before);
        }
        result
    }

    fn deployment_action(
        &mut self,
        key: WorkloadKey,
        action: DeploymentAction,
        why: Option<String>,
        id: DeploymentId,
    ) -> ApplyResult {
        let mut workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        match (&action, self.state.held_deployment(&workload).cloned()) {
            // Users cannot approve their own deployments. The admin token can, because there may be nobody else.
            (DeploymentAction::Approve { .. }, Some(held))
                if self.is_own_request(&held) && self.actor_is_user() =>
            {
                return ApplyResult::Refused(CommandError::InvalidDeploymentAction {
                    key,
                    why: DeploymentActionError::OwnApproval,
                });
            }
            (DeploymentAction::Approve { by }, Some(held)) => {
                // A port may have been reserved since the request.
                if let Some(release) = self.state.release(&key, held.release)
                    && let Err(conflict) =
                        crate::ingress::check_ports(self.state, &key, &release.spec)
                {
                    return ApplyResult::Refused(CommandError::Ingress(conflict));
                }
                if let Some(refusal) = self.rebase_refusal(&key) {
                    return ApplyResult::Refused(refusal);
                }
                self.record_host_owners(held.id);
                let approval = Approval {
                    by: by.clone(),
                    at: self.at,
                    why,
                };
                let detail = EventDetail::DeploymentApproved {
                    by: by.clone(),
                    release: held.release,
                };
                self.event(
                    EventKind::DeploymentApproved,
                    &key.to_string(),
                    detail,
                    None,
                );
                match self.state.awaited_build(&held) {
                    Some(_) => self.wait_for_build(&held, Some(approval)),
                    None => self.admit_held(&held, workload, Some(approval)),
                }
                return self.done();
            }
            (DeploymentAction::AcceptBreaking, _) => {
                self.rehearsal = optimus_common::model::rehearsal::RehearsalMode::AcceptBreaking;
                return self.repeat_held(key, id);
            }
            (DeploymentAction::RepeatHeld, _) => return self.repeat_held(key, id),
            // An abort applies to the most recent request, which is the held deployment.
            (DeploymentAction::Abort, Some(_)) => {
                self.drop_held(
                    &mut workload,
                    DeploymentPhase::Cancelled,
                    Reason::Aborted { why },
                );
                self.put_workload(Workload {
                    updated_at: self.at,
                    revision: self.index,
                    ..workload
                });
                return self.done();
            }
            _ => {}
        }
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id))
            .cloned();
        let reject = |why: DeploymentActionError| {
            ApplyResult::Refused(CommandError::InvalidDeploymentAction {
                key: key.clone(),
                why,
            })
        };
        let Some(newest) = newest else {
            return reject(DeploymentActionError::NeverDeployed);
        };
        let forward = newest.phase.is_forward();
        match action {
            DeploymentAction::Approve { .. }
            | DeploymentAction::AcceptBreaking
            | DeploymentAction::RepeatHeld => {
                return reject(DeploymentActionError::NotAwaitingApproval);
            }
            DeploymentAction::Promote => match self.check_promotable(&newest) {
                Ok(()) => {
                    self.deployment_step(DeploymentStep::Promote { id: newest.id });
                }
                Err(_) if newest.promoted => return self.unchanged(),
                Err(why) => return reject(why),
            },
            DeploymentAction::Pause if !forward => {
                return reject(DeploymentActionError::NotRollingOut);
            }
            DeploymentAction::Pause if newest.paused.is_some() => return self.unchanged(),
            DeploymentAction::Pause => {
                let pause = Pause {
                    since: self.at,
                    why,
                };
                self.set_pause(newest.id, Some(pause));
            }
            DeploymentAction::Resume if !forward => {
                return reject(DeploymentActionError::NotRollingOut);
            }
            DeploymentAction::Resume if newest.paused.is_none() => return self.unchanged(),
            DeploymentAction::Resume => self.set_pause(newest.id, None),
            DeploymentAction::Abort if newest.phase == DeploymentPhase::RollingBack => {
                return self.unchanged();
            }
            DeploymentAction::Abort if !forward => {
                return reject(DeploymentActionError::NotInProgress);
            }
            DeploymentAction::Abort => {
                self.abort_with_unit(&newest, workload, Reason::Aborted { why })
            }
            DeploymentAction::Retry => {
                use DeploymentPhase::*;
                if !matches!(newest.phase, Failed | RolledBack | Cancelled) {
                    return reject(DeploymentActionError::NotFailed);
                }
                return self.redeploy_release(workload, id, newest.release, None);
            }
            DeploymentAction::RollBack { to } => {
                return self.roll_back_on_request(workload, to, Kept::Protection, why, id);
            }
            DeploymentAction::RollBackCode { to } => {
                return self.roll_back_on_request(workload, to, Kept::Settings, why, id);
            }
            DeploymentAction::RollBackDeploy { code_only } => {
                return self.roll_back_deploy(workload, code_only, why, id);
            }
            DeploymentAction::Reject { release } => {
                return self.reject_on_request(workload, release, why);
            }
        }
        self.done()
    }

    /// Rolls back for the Council, which has no right to add a route to another environment's host.
    pub(super) fn roll_back_for_council(
        &mut self,
        key: &WorkloadKey,
        to: u64,
        id: DeploymentId,
    ) -> ApplyResult {
        let key = key.clone();
        if let Some(owner) = self.state.enforced_host_owners(&key, to).pop() {
            let refusal = IngressError::ForeignHost {
                key,
                host: owner.host,
            };
            return ApplyResult::Refused(CommandError::Ingress(Box::new(refusal)));
        }
        self.deployment_action(key, DeploymentAction::RollBack { to: Some(to) }, None, id)
    }

    fn set_pause(&mut self, id: DeploymentId, pause: Option<Pause>) {
        let at = self.at;
        let Some(row) = self.state.deployments.get_mut(&id) else {
            return;
        };
        let row = Arc::make_mut(row);
        // On resume, the deadline restarts and the remaining bake time is preserved.
        if let (Some(previous), None) = (&row.paused, &pause) {
            let paused_for = at.since(previous.since);
            row.progress_at = at;
            row.since = row.since.map(|since| (since + paused_for).min(at));
        }
        row.paused = pause.clone();
        let subject = row.key.to_string();
        let release = row.release;
        let detail = if pause.is_some() {
            EventDetail::DeploymentPaused(release)
        } else {
            EventDetail::DeploymentResumed(release)
        };
        self.event(
            EventKind::DeploymentPaused,
            &subject,
            detail,
            pause.map(|p| Reason::Paused {
                since: p.since,
                why: p.why,
            }),
        );
    }

    /// Checks that the deployment can be promoted, which requires all canaries to be ready now.
    fn check_promotable(&self, deployment: &Deployment) -> Result<(), DeploymentActionError> {
        use DeploymentPhase::*;
        let wanted = match (
            deployment.strategy,
            self.state.workloads.get(&deployment.key),
        ) {
            (Strategy::Rolling, _) | (_, None) => {
                return Err(DeploymentActionError::NothingToPromote);
            }
            (_, Some(workload)) => {
                crate::reconciler::replicas_for_step(self.state, workload, deployment)
            }
        };
        if deployment.promoted {
            return Err(DeploymentActionError::AlreadyPromoted);
        }
        if !matches!(deployment.phase, Shifting | Baking | Promoting) {
            return Err(DeploymentActionError::ChecksPending(deployment.phase));
        }
        let ready = |a: &&Arc<Alloc>| {
            a.run
                && a.release == deployment.release
                && a.is_ready()
                && crate::state::is_node_reachable(self.state, a)
        };
        let ready = self.state.allocs_of(&deployment.key).filter(ready).count() as u32;
        if ready < wanted {
            Err(DeploymentActionError::NotReady { ready, wanted })
        } else {
            Ok(())
        }
    }

    pub(super) fn abort_deployment(
        &mut self,
        deployment: &Deployment,
        workload: Workload,
        reason: Reason,
        cancel: bool,
    ) {
        if cancel && let Some(row) = self.state.deployments.get_mut(&deployment.id) {
            Arc::make_mut(row).aborted = true;
        }
        match deployment.from_release {
            Some(previous) => self.roll_back(deployment, workload, previous, reason),
            None => {
                self.end_deployment(deployment.id, DeploymentPhase::Cancelled, Some(reason));
                // Aborting a first release stops the workload. Aborting a scale keeps the release running.
                if workload.stable.is_none() {
                    self.put_workload(Workload {
                        stopped: true,
                        updated_at: self.at,
                        revision: self.index,
                        ..workload
                    });
                }
            }
        }
    }

    /// Deploys a stored release again. A rollback says what it keeps of the current one, and a retry keeps nothing.
    pub(super) fn redeploy_release(
        &mut self,
        mut workload: Workload,
        id: DeploymentId,
        release: u64,
        kept: Option<Kept>,
    ) -> ApplyResult {
        let retry = kept.is_none();
        let trigger = if retry {
            DeploymentTrigger::Retry
        } else {
            DeploymentTrigger::Rollback
        };
        let change = Some(match retry {
            true => ChangeKind::Retry,
            false => ChangeKind::Rollback,
        });
        let key = workload.key.clone();
        let Some(mut row) = self.state.release(&key, release).cloned() else {
            return ApplyResult::Refused(CommandError::NoSuchRelease { key, release });
        };
        if !crate::databases::upgrade::can_run(self.state, &key, &row.spec) {
            return ApplyResult::Refused(DatabaseError::OtherVersion { key, release }.into());
        }
        let current = self.state.release(&key, workload.release);
        if let Some((kept, current)) = kept.zip(current) {
            row = Arc::new(restored(self.state, current, &row, kept));
            if current.number == release || current.is_equivalent_to(&row) {
                let why = match kept {
                    Kept::Settings if current.number != release => {
                        DeploymentActionError::SameCode(release)
                    }
                    _ => DeploymentActionError::AlreadyCurrent(release),
                };
                return ApplyResult::Refused(CommandError::InvalidDeploymentAction { key, why });
            }
        }
        let changes_replica_override = current.is_some_and(|current| {
            current.override_entries().get("replicas") != row.override_entries().get("replicas")
        });
        if let Some(path) = self.find_dependency_cycle(&[(&key, &row.spec)]) {
            return ApplyResult::Refused(CommandError::DependencyCycle { path });
        }
        if let Err(conflict) = crate::ingress::check_deploy(self.state, &[(&key, &row.spec)]) {
            return ApplyResult::Refused(CommandError::Ingress(conflict));
        }
        if let Some(refusal) = self.refuse_release(&key, release) {
            return ApplyResult::Refused(refusal);
        }
        let restored = kept.and_then(|kept| self.restore_release(&mut workload, release, kept));
        let release = restored.unwrap_or(release);
        self.label_release(&key, release);
        let from = rollout_fallback(self.state, &workload);
        let from_copies = self.rollback_replicas(&workload);
        // Rolling back to a release that was never admitted must not bypass the environment's gates.
        let has_gates = self.may_hold(&key) || self.backup.is_some();
        if row.held || self.needs_host_approval(&key, release) || retry && has_gates {
            // Requesting the waiting release again keeps its edits pending, which those of a rollback are not.
            let pending = self.state.pending_release(&key);
            let has_edits =
                pending.is_some_and(|held| held.number == release && held.overrides.is_some());
            let trigger = if has_edits && !retry {
                DeploymentTrigger::Deploy
            } else {
                trigger
            };
            self.hold(
                workload,
                DeploymentParams {
                    id,
                    release,
                    from,
                    from_copies,
                    trigger,
                    change,
                },
            );
            return self.done();
        }
        let replicas = if retry {
            self.state
                .replicas_for(&key, &row.spec, row.overrides.as_deref())
        } else {
            self.state
                .configured_replicas(&key, &row.spec)
                .filter(|_| changes_replica_override)
        };
        // A replica count that came with an unfinished release is reverted with it.
        workload.replicas = replicas.unwrap_or(from_copies);
        let params = DeploymentParams {
            id,
            release,
            from,
            from_copies,
            trigger,
            change,
        };
        self.start_change(
            &mut workload,
            params,
            super::side_effects::ChangeScope::Deploy,
        );
        self.put_workload(workload);
        self.done()
    }
}
