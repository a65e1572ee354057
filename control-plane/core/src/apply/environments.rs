//! Applies changes to environments, and to the deployments that they hold.
//!
//! A held deployment has changed nothing. Its workload runs the previous release, can be scaled, restarted and rolled
//! back, and only stores the deployment's ID. Once admitted, the deployment starts as if it had just been requested.

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::log_purge::LogPurge;
use optimus_common::{BuildId, DeploymentId, Name};

use super::deployments::DeploymentParams;
use super::*;
use crate::deployments::{rehearsal, update_backup};
use crate::state::{
    Approval, ENVIRONMENTS_MAX, Environment, EnvironmentKey, LOG_PURGES_MAX, ObjectRef, SecretKey,
};

impl Applier<'_> {
    /// Creates the row for a workload's environment if it does not exist.
    pub(super) fn ensure_environment(&mut self, key: &WorkloadKey) {
        let key = EnvironmentKey::for_workload(key);
        let is_stored = self.state.cluster.is_none() || self.state.had(Feature::Environments);
        if !is_stored || self.state.environments.contains_key(&key) {
            return;
        }
        let row = Environment {
            created_at: self.at,
            revision: self.index,
            rules: EnvironmentRules::default(),
            log_purges: vec![],
        };
        self.state.environments.insert(key, Arc::new(row));
    }

    /// Drops the row of an empty environment that has no rules. The next deploy recreates it.
    ///
    /// A row that holds grants stays: its users must be able to deploy again, so its name must not look free.
    pub(super) fn prune_environment(&mut self, key: &EnvironmentKey) {
        let has_default_rules = self
            .state
            .environments
            .get(key)
            .is_some_and(|row| row.rules == EnvironmentRules::default());
        let in_environment = |project: &Name, environment: &Name| {
            *project == key.project && *environment == key.environment
        };
        let used = self
            .state
            .workloads_in(&key.project, &key.environment)
            .next()
            .is_some()
            || self.state.secrets_in(key).next().is_some()
            || self.state.council.policies.contains_key(key)
            || self
                .state
                .backups
                .keys()
                .any(|owner| in_environment(&owner.project, &owner.environment))
            || self
                .state
                .volumes
                .keys()
                .any(|owner| in_environment(&owner.project, &owner.environment));
        if has_default_rules && !used && !self.holds_grants(key) {
            self.state.environments.remove(key);
            self.state.stack_records.remove(key);
        }
    }

    pub(super) fn set_environment(
        &mut self,
        key: EnvironmentKey,
        rules: EnvironmentRules,
        if_revision: Option<u64>,
    ) -> ApplyResult {
        let existing = self.state.environments.get(&key).cloned();
        let now = existing.as_ref().map_or(0, |row| row.revision);
        if let Some(expected) = if_revision.filter(|expected| *expected != now) {
            return ApplyResult::Refused(CommandError::EnvironmentChanged { key, expected, now });
        }
        if existing.as_ref().is_some_and(|row| row.rules == rules) {
            return self.unchanged();
        }
        if existing.is_none() && self.state.environments.len() >= ENVIRONMENTS_MAX {
            return too_many("environments", ENVIRONMENTS_MAX as u64);
        }
        let detail = if existing.is_some() {
            EventDetail::EnvironmentChanged
        } else {
            EventDetail::EnvironmentCreated
        };
        let created_at = existing.as_ref().map_or(self.at, |row| row.created_at);
        let log_purges = existing.map_or(vec![], |row| row.log_purges.clone());
        let subject = key.to_string();
        self.state.environments.insert(
            key,
            Arc::new(Environment {
                created_at,
                revision: self.index,
                rules,
                log_purges,
            }),
        );
        self.event(EventKind::EnvironmentChanged, &subject, detail, None);
        self.done()
    }

    pub(super) fn purge_logs(
        &mut self,
        key: EnvironmentKey,
        workload: Option<Name>,
        from: Timestamp,
        to: Timestamp,
    ) -> ApplyResult {
        let purge = LogPurge {
            index: self.index,
            workload,
            from,
            to,
        };
        let Some(row) = self.state.environments.get(&key) else {
            return ApplyResult::Refused(CommandError::NoSuchEnvironment(key));
        };
        let mut row = Environment::clone(row);
        row.log_purges.retain(|earlier| !purge.includes(earlier));
        // Dropping a record would show its lines again, because nodes keep theirs.
        if row.log_purges.len() >= LOG_PURGES_MAX {
            return too_many("purged log ranges", LOG_PURGES_MAX as u64);
        }
        row.log_purges.push(purge);
        self.state.environments.insert(key, Arc::new(row));
        self.done()
    }

    pub(super) fn remove_environment(&mut self, key: EnvironmentKey) -> ApplyResult {
        if !self.state.environments.contains_key(&key) {
            return ApplyResult::Refused(CommandError::NoSuchEnvironment(key));
        }
        let workload = self
            .state
            .workloads_in(&key.project, &key.environment)
            .next()
            .map(|row| ObjectRef::Workload(row.key.clone()));
        let secret = || {
            let mut secrets = self.state.secrets_in(&key);
            secrets
                .find(|(name, _)| optimus_common::spec::database::password_owner(name).is_none())
                .map(|(name, _)| {
                    ObjectRef::Secret(SecretKey {
                        scope: key.clone(),
                        name: name.clone(),
                    })
                })
        };
        if let Some(by) = workload.or_else(secret) {
            return ApplyResult::Refused(CommandError::EnvironmentInUse {
                key,
                by: Box::new(by),
            });
        }
        self.state.environments.remove(&key);
        self.state.stack_records.remove(&key);
        self.remove_database_passwords(&key);
        self.forget_healing_policy(&key);
        let project = Some(key.project.clone());
        let environment = Some(key.environment.clone());
        self.remove_alert_rules(&optimus_common::model::alerts::AlertScope {
            nodes: false,
            project,
            environment,
            workload: None,
        });
        self.event(
            EventKind::EnvironmentChanged,
            &key.to_string(),
            EventDetail::EnvironmentRemoved,
            None,
        );
        self.done()
    }

    /// Returns an error if a workload would exceed its environment's maximums.
    pub(super) fn above_maximum(
        &self,
        key: &WorkloadKey,
        spec: &optimus_common::spec::WorkloadSpec,
        replicas: Option<u32>,
    ) -> Option<CommandError> {
        let replicas = replicas.or(spec.autoscale.as_ref().map(|policy| policy.max));
        let above = self
            .state
            .rules_of(key)?
            .exceeded_maximum(&spec.resources, replicas.unwrap_or(0))?;
        Some(CommandError::AboveMaximum {
            key: key.clone(),
            above,
        })
    }

    /// Returns whether a deployment must wait for the leader to evaluate the environment's rules, since `apply` does
    /// not evaluate cron expressions.
    pub(super) fn may_hold(&self, key: &WorkloadKey) -> bool {
        self.state
            .rules_of(key)
            .is_some_and(EnvironmentRules::may_hold)
    }

    /// Returns whether a release adds a route to a host of another, protected environment.
    pub(super) fn needs_host_approval(&self, key: &WorkloadKey, release: u64) -> bool {
        let owners = self.state.enforced_host_owners(key, release);
        owners
            .iter()
            .any(|owner| self.state.is_protected_owner(owner))
    }

    /// Records the current owners of a held deployment's hosts. The API has checked the caller's rights in them.
    pub(super) fn record_host_owners(&mut self, id: DeploymentId) {
        let Some(held) = self.state.deployments.get(&id) else {
            return;
        };
        let owners = self.state.enforced_host_owners(&held.key, held.release);
        if let Some(row) = self.deployment_mut(id) {
            row.host_owners = owners.into_iter().map(|owner| owner.environment).collect();
        }
    }

    /// Creates a held deployment, superseding any that is already held.
    pub(super) fn hold(&mut self, mut workload: Workload, params: DeploymentParams) {
        let id = params.id;
        let release = params.release;
        let change = params.change;
        self.drop_held(
            &mut workload,
            DeploymentPhase::Superseded,
            Reason::Superseded { by: release },
        );
        self.mark_held(&workload.key, release, true);
        // The build runs even while the deployment is held, because it changes no replica, unless it uses secrets.
        let build = self.build_for(&workload.key, release, BuildId(id.0));
        let phase = if (build.is_some() || self.backup.is_some())
            && !self.may_hold(&workload.key)
            && !self.needs_host_approval(&workload.key, release)
        {
            DeploymentPhase::Building
        } else {
            DeploymentPhase::Held
        };
        let row = Deployment {
            build,
            backup: self.backup.clone(),
            ..self.new_deployment(&workload, params, phase)
        };
        self.record_change(&row, change);
        self.state.insert_deployment(row);
        self.record_host_owners(id);
        workload.newest = workload.newest.max(release);
        workload.held = Some(id);
        workload.updated_at = self.at;
        workload.revision = self.index;
        let key = workload.key.clone();
        let release = workload.release;
        let stable = workload.stable;
        self.put_workload(workload);
        self.await_rehearsals(&[id]);
        self.trim_history(&key, release, stable);
    }

    fn mark_held(&mut self, key: &WorkloadKey, release: u64, held: bool) {
        if let Some(row) = self.state.releases.get_mut(&(key.clone(), release)) {
            Arc::make_mut(row).held = held;
        }
    }

    /// Ends the workload's held deployment, if any.
    pub(super) fn drop_held(
        &mut self,
        workload: &mut Workload,
        phase: DeploymentPhase,
        reason: Reason,
    ) -> bool {
        let Some(id) = workload.held.take() else {
            return false;
        };
        let successor = match reason {
            Reason::Superseded { by } => Some(by),
            _ => None,
        };
        self.report_lost_edits(&workload.key, successor);
        self.end_deployment(id, phase, Some(reason));
        true
    }

    /// Moves a held deployment to `Building`, where it waits only for its build, its rehearsals and its backups.
    pub(super) fn wait_for_build(&mut self, held: &Deployment, approval: Option<Approval>) {
        let at = self.at;
        if let Some(row) = self.state.deployments.get_mut(&held.id) {
            let row = Arc::make_mut(row);
            row.phase = DeploymentPhase::Building;
            row.since = Some(at);
            row.reason = None;
            row.approval = approval;
            row.record_phase(at);
        }
    }

    /// Gives the held release the newer secret versions that the workload runs, so that it undoes no rotation.
    fn adopt_rotated_secrets(&mut self, workload: &Workload) -> Option<()> {
        let key = &workload.key;
        let running = self.state.release(key, workload.release)?.secrets.clone();
        let held = self.state.pending_release(key)?.number;
        self.raise_secret_versions(key, held, &running)
    }

    /// Gives the held release the newest versions of the secrets that it adds, because no rotation has reached those.
    fn refresh_added_secrets(&mut self, workload: &Workload) -> Option<()> {
        let key = &workload.key;
        let running = self.state.release(key, workload.release)?;
        let held = self.state.pending_release(key)?;
        let number = held.number;
        let mut newest = self.state.secret_versions(key, &held.spec);
        newest.retain(|name, _| !running.secrets.contains_key(name));
        self.raise_secret_versions(key, number, &newest)
    }

    /// Raises the secret versions of a release that has not started to at least `versions`.
    pub(super) fn raise_secret_versions(
        &mut self,
        key: &WorkloadKey,
        release: u64,
        versions: &std::collections::BTreeMap<String, u64>,
    ) -> Option<()> {
        if !self.state.had(Feature::Verdicts) {
            return None;
        }
        let row = self.state.releases.get_mut(&(key.clone(), release))?;
        for (name, version) in &mut Arc::make_mut(row).secrets {
            *version = versions.get(name).copied().unwrap_or(0).max(*version);
        }
        Some(())
    }

    /// Starts a held deployment.
    pub(super) fn admit_held(
        &mut self,
        held: &Deployment,
        mut workload: Workload,
        approval: Option<Approval>,
    ) {
        let is_backed_up =
            update_backup::verdict(self.state, held) == update_backup::Verdict::Proceed;
        if !is_backed_up || rehearsal::verdict(self.state, held) != rehearsal::Verdict::Proceed {
            return self.wait_for_build(held, approval);
        }
        if let Some(mut rebased) = self.state.rebased_release(&held.key) {
            // If a reference has lost its target in the meantime, the request's bindings make the replicas report that.
            match crate::bindings::bind(self.state, &held.key, &rebased.spec, &[]) {
                Ok(spec) => rebased.spec = spec,
                Err(_) => {
                    let requested = self.state.release(&held.key, held.release);
                    Arc::make_mut(&mut rebased.spec).bindings = requested
                        .map(|release| release.spec.bindings.clone())
                        .unwrap_or_default();
                }
            }
            self.state
                .releases
                .insert((held.key.clone(), held.release), Arc::new(rebased));
            self.label_release(&held.key, held.release);
            if self.rebuild_held(held) {
                return self.wait_for_build(held, approval);
            }
        } else {
            self.adopt_rotated_secrets(&workload);
        }
        self.refresh_added_secrets(&workload);
        self.keep_deploy_run(&workload, held);
        let Some(release) = self.state.release(&held.key, held.release).cloned() else {
            self.drop_held(&mut workload, DeploymentPhase::Cancelled, Reason::Cancelled);
            return self.put_workload(workload);
        };
        workload.held = None;
        self.mark_held(&held.key, held.release, false);
        let from = rollout_fallback(self.state, &workload);
        let from_copies = self.rollback_replicas(&workload);
        workload.replicas = self
            .state
            .replicas_for(&held.key, &release.spec, release.overrides.as_deref())
            .unwrap_or(workload.replicas);
        let kind = match held.trigger {
            DeploymentTrigger::Deploy => super::side_effects::ChangeScope::of(&release),
            _ => super::side_effects::ChangeScope::Deploy,
        };
        let trigger = if held.trigger == DeploymentTrigger::Retry {
            DeploymentTrigger::Retry
        } else {
            DeploymentTrigger::Deploy
        };
        self.start_change(
            &mut workload,
            DeploymentParams {
                id: held.id,
                release: held.release,
                from,
                from_copies,
                trigger,
                change: None,
            },
            kind,
        );
        if let Some(row) = self.state.deployments.get_mut(&held.id) {
            let row = Arc::make_mut(row);
            row.approval = approval;
            // Keep the original requester, not the approver.
            row.triggered_by = held.triggered_by.clone();
            row.build = held.build;
            row.rehearsal.clone_from(&held.rehearsal);
            row.backup.clone_from(&held.backup);
            row.phase_history
                .splice(0..0, held.phase_history.iter().cloned());
        }
        self.put_workload(workload);
    }

    /// Applies a step to a held deployment. Returns `false` if the deployment has started or is gone.
    pub(super) fn held_step(&mut self, step: DeploymentStep) -> bool {
        let (DeploymentStep::Hold { id, .. }
        | DeploymentStep::Admit { id }
        | DeploymentStep::Expire { id, .. }
        | DeploymentStep::Build { id }) = &step
        else {
            return false;
        };
        let Some(held) = self.state.deployments.get(id).cloned() else {
            return false;
        };
        let Some(mut workload) = self
            .state
            .workloads
            .get(&held.key)
            .filter(|w| w.held == Some(held.id))
            .map(|w| Workload::clone(w))
        else {
            return false;
        };
        match step {
            DeploymentStep::Hold { reason, .. } => {
                if held.reason.as_ref() == Some(&reason) {
                    return false;
                }
                // A host can get a new owner during the build.
                let awaits_owner = matches!(&reason, Reason::AwaitingApproval { host_owners, .. } if !host_owners.is_empty());
                if let Some(row) = self.deployment_mut(held.id) {
                    row.reason = Some(reason.clone());
                    if awaits_owner {
                        row.phase = DeploymentPhase::Held;
                    }
                }
                self.event(
                    EventKind::DeploymentHeld,
                    &held.key.to_string(),
                    EventDetail::DeploymentHeld(held.release),
                    Some(reason),
                );
            }
            DeploymentStep::Expire { reason, .. } => {
                let phase = match reason {
                    Reason::BuildFailed { .. }
                    | Reason::RehearsalStopped { .. }
                    | Reason::NotBackedUp { .. } => DeploymentPhase::Failed,
                    _ => DeploymentPhase::Cancelled,
                };
                // After a failed build the workload keeps its old release, as after a rollback.
                let release = self.state.release(&held.key, held.release);
                let splits_unit = matches!(reason, Reason::BuildFailed { .. })
                    && workload.stable.is_some()
                    && release.is_some_and(|release| release.spec.update.auto_rollback);
                self.drop_held(&mut workload, phase, reason);
                workload.updated_at = self.at;
                workload.revision = self.index;
                self.put_workload(workload);
                if splits_unit {
                    self.roll_back_without(&held.key, held.release);
                }
            }
            DeploymentStep::Build { .. } if held.phase == DeploymentPhase::Building => {
                return false;
            }
            DeploymentStep::Build { .. } => self.wait_for_build(&held, held.approval.clone()),
            _ if self
                .state
                .release(&held.key, held.release)
                .is_some_and(|release| release.is_unbuilt()) =>
            {
                return false;
            }
            _ if self.rebase_refusal(&held.key).is_some() => {
                // The text is stored, so it must not change.
                let why = "the overrides changed while it waited, and the result is not allowed; deploy again for details";
                let reason = Reason::Aborted {
                    why: Some(why.to_owned()),
                };
                self.drop_held(&mut workload, DeploymentPhase::Failed, reason);
                workload.updated_at = self.at;
                workload.revision = self.index;
                self.put_workload(workload);
            }
            _ => self.admit_held(&held, workload, held.approval.clone()),
        }
        true
    }
}
