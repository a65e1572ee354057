//! Applies user actions on deployments: approve, promote, pause, resume, abort, retry and roll back.

use optimus_common::DeploymentId;
use optimus_common::spec::Strategy;

use super::deployments::DeploymentParams;
use super::*;
use crate::deployments::restore::{Kept, restored};
use crate::state::{Approval, Departure};

impl Applier<'_> {
    pub(super) fn deployment_action(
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
            DeploymentAction::Approve { .. } => {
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
                self.abort_deployment(&newest, workload, Reason::Aborted { why }, true)
            }
            DeploymentAction::Retry => {
                use DeploymentPhase::*;
                if !matches!(newest.phase, Failed | RolledBack | Cancelled) {
                    return reject(DeploymentActionError::NotFailed);
                }
                return self.redeploy_release(workload, id, newest.release, "retry", true);
            }
            DeploymentAction::RollBack { to } => {
                let to_previous = to.is_none() || to == newest.from_release;
                if newest.phase == DeploymentPhase::RollingBack && to_previous {
                    return self.unchanged();
                }
                if forward && newest.from_release.is_some() && to_previous {
                    self.abort_deployment(&newest, workload, Reason::Aborted { why }, false);
                } else {
                    let held = newest.phase == DeploymentPhase::Failed
                        && workload.release == newest.release;
                    let before = if held { newest.from_release } else { None };
                    let Some(to) = to
                        .or(before)
                        .or_else(|| self.previous_good_release(&workload))
                    else {
                        return reject(DeploymentActionError::NoOtherRelease);
                    };
                    return self.redeploy_release(workload, id, to, "rollback", false);
                }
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

    fn abort_deployment(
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

    /// Returns the newest different release that was deployed successfully and is still stored. Rejected releases,
    /// and those that an automatic rollback has left, are skipped.
    fn previous_good_release(&self, workload: &Workload) -> Option<u64> {
        let current = self.state.release(&workload.key, workload.release)?;
        let succeeded = |d: &&Arc<Deployment>| {
            d.phase == DeploymentPhase::Succeeded && d.release != workload.release
        };
        let retained_release = |d: &Arc<Deployment>| {
            self.state
                .release(&workload.key, d.release)
                .filter(|r| {
                    !restored(self.state, current, r, Kept::Protection).is_equivalent_to(current)
                })
                .filter(|r| {
                    let record = self.state.release_record(&r.key, r.number);
                    record.is_none_or(|record| {
                        !record.is_rejected() && record.left != Some(Departure::Automatic)
                    })
                })
                .map(|r| r.number)
        };
        let mut history: Vec<_> = self
            .state
            .deployments_of(&workload.key)
            .filter(succeeded)
            .collect();
        // A release that waited for its build ran after the edits that were requested in the meantime.
        if self.state.supports(Feature::Overrides) {
            history.sort_by_key(|row| row.ended_at);
        }
        history.into_iter().rev().find_map(retained_release)
    }

    fn redeploy_release(
        &mut self,
        mut workload: Workload,
        id: DeploymentId,
        release: u64,
        trigger: &'static str,
        retry: bool,
    ) -> ApplyResult {
        let key = workload.key.clone();
        let Some(row) = self.state.release(&key, release).cloned() else {
            return ApplyResult::Refused(CommandError::NoSuchRelease { key, release });
        };
        let current = self.state.release(&key, workload.release);
        if !retry
            && current.is_some_and(|current| {
                current.number == release
                    || current.is_equivalent_to(&restored(
                        self.state,
                        current,
                        &row,
                        Kept::Protection,
                    ))
            })
        {
            return ApplyResult::Refused(CommandError::InvalidDeploymentAction {
                key,
                why: DeploymentActionError::AlreadyCurrent(release),
            });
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
        let restored =
            (!retry).then(|| self.restore_release(&mut workload, release, Kept::Protection));
        let release = restored.flatten().unwrap_or(release);
        self.label_release(&key, release);
        let from = self.rollback_release(&workload);
        let from_copies = self.rollback_replicas(&workload);
        // Rolling back to a release that was never admitted must not bypass the environment's gates.
        if row.held || self.needs_host_approval(&key, release) || retry && self.may_hold(&key) {
            // Requesting the waiting release again keeps its edits pending, which those of a rollback are not.
            let pending = self.state.pending_release(&key);
            let has_edits =
                pending.is_some_and(|held| held.number == release && held.overrides.is_some());
            let trigger = if has_edits && !retry {
                "deploy"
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
        self.start_deployment(
            &mut workload,
            DeploymentParams {
                id,
                release,
                from,
                from_copies,
                trigger,
            },
        );
        self.put_workload(workload);
        self.done()
    }
}
