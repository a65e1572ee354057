//! Applies user commands on workloads: deploy, restart, scale, resize, stop and remove.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::spec::overrides::Cause;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{DeploymentId, Name};

use super::deployments::DeploymentParams;
use super::overrides::Lineage;
use super::side_effects::ChangeScope;
use super::*;
use crate::deployments::restore::Kept;
use crate::deployments::{owes_release_command, rehearsal};
use crate::state::{BackupRow, ENVIRONMENTS_MAX, EnvironmentKey, ReleaseOriginRecord, is_unbuilt};
use crate::{bindings, build_variables, databases};

impl Applier<'_> {
    /// Deploys specs that already include their overrides. Each item has one lineage.
    pub(super) fn deploy_merged(
        &mut self,
        items: Vec<DeployItem>,
        lineages: Vec<Lineage>,
    ) -> ApplyResult {
        let new_count = items
            .iter()
            .filter(|i| !self.state.workloads.contains_key(&i.key))
            .count();
        if self.state.workloads.len() + new_count > WORKLOADS_MAX {
            return too_many("workloads", WORKLOADS_MAX as u64);
        }
        let environment_keys: BTreeSet<EnvironmentKey> = items
            .iter()
            .map(|i| EnvironmentKey::for_workload(&i.key))
            .collect();
        let new_count = environment_keys
            .iter()
            .filter(|key| !self.state.environments.contains_key(*key))
            .count();
        if self.state.environments.len() + new_count > ENVIRONMENTS_MAX {
            return too_many("environments", ENVIRONMENTS_MAX as u64);
        }
        if let Some(refused) = self.too_many_builds(items.iter().map(|item| &item.spec)) {
            return refused;
        }
        // The deploy is atomic, so validate every item before the first change.
        for item in &items {
            if item.spec.replicas.unwrap_or(0) > REPLICAS_MAX {
                return too_many("copies", u64::from(REPLICAS_MAX));
            }
            if self
                .state
                .workloads
                .get(&item.key)
                .is_some_and(|w| w.removing)
            {
                return ApplyResult::Refused(CommandError::BeingRemoved(item.key.clone()));
            }
            if let Some(is) = self.kind_of(&item.key).filter(|is| *is != item.spec.kind) {
                return ApplyResult::Refused(CommandError::KindChanged {
                    key: item.key.clone(),
                    is,
                });
            }
            if let Err(refusal) = databases::check_deploy(self.state, &item.key, &item.spec) {
                return ApplyResult::Refused(refusal.into());
            }
            if let Some(refusal) = self.state.policy_refuses_deploy(&item.key, &item.spec) {
                return ApplyResult::Refused(refusal);
            }
            if let Some(above) = self.above_maximum(&item.key, &item.spec, item.spec.replicas) {
                return ApplyResult::Refused(above);
            }
        }
        if let Some(missing) = self.artifact_missing(&items) {
            return ApplyResult::Refused(missing);
        }
        let specs: Vec<(&WorkloadKey, &WorkloadSpec)> =
            items.iter().map(|item| (&item.key, &*item.spec)).collect();
        if let Some(path) = self.find_dependency_cycle(&specs) {
            return ApplyResult::Refused(CommandError::DependencyCycle { path });
        }
        if let Err(conflict) = crate::ingress::check_deploy(self.state, &specs) {
            return ApplyResult::Refused(CommandError::Ingress(conflict));
        }
        let bound = items.iter().map(|item| {
            let spec = bindings::bind(self.state, &item.key, &item.spec, &specs)?;
            build_variables::pass_to_build(self.state, &item.key, spec)
        });
        let bound: Vec<_> = match bound.collect() {
            Ok(bound) => bound,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        // Changed variables can add builds.
        if let Some(refused) = self.too_many_builds(bound.iter()) {
            return refused;
        }
        self.tie_to_local_data(&items);
        let mut deployments = Vec::new();
        let mut unchanged = Vec::new();
        let mut unit = Vec::new();
        let is_from_file = |lineage: &Lineage| {
            lineage
                .overrides
                .as_ref()
                .is_none_or(|overrides| overrides.cause == Cause::File)
        };
        // A change of settings brings no new code, so its release stays outside any unit.
        let is_deploy = lineages.iter().all(is_from_file);
        if is_deploy {
            self.resume_awaited_jobs(&items);
        }
        let mut resolved = Vec::new();
        for ((mut item, lineage), spec) in items.into_iter().zip(lineages).zip(bound) {
            item.spec = spec;
            if let Some(spec) = self.state.with_policy_label(&item.key.project, &item.spec) {
                item.spec = Arc::new(spec);
            }
            item.spec = self.state.with_recorded_image(&item.key, item.spec);
            let uploaded = item.spec.artifact;
            let item = match self.with_cached_build(&item.key, &item.spec) {
                Some(spec) => DeployItem { spec, ..item },
                None => item,
            };
            resolved.push((item, lineage, uploaded));
        }
        let is_gated = self.backup.is_some()
            || (resolved.iter()).any(|(item, ..)| {
                rehearsal::is_needed(self.state, &item.key, &item.spec, self.rehearsal)
            });
        for (item, lineage, uploaded) in resolved {
            let id = item.deployment;
            for artifact in uploaded.into_iter().chain(item.spec.artifact) {
                self.touch_artifact(artifact);
            }
            let has_changed = self.deploy_one(&item, lineage, is_gated);
            self.record_file(&item);
            if is_deploy {
                self.state.dropped.remove(&item.key);
            }
            if has_changed {
                deployments.push(id);
                let is_image = self.state.had(Feature::Changes) && item.spec.container().is_some();
                if is_deploy && (uploaded.is_some() || is_image) && item.spec.database.is_none() {
                    unit.push(item.key);
                }
            } else {
                unchanged.push(item.key);
            }
        }
        self.await_rehearsals(&deployments);
        match self.state.had(Feature::Changes) {
            true => self.rejoin_deploy(&unit, &unchanged),
            false => self.record_unit(&unit, &unchanged),
        }
        ApplyResult::Deployed {
            index: self.index,
            deployments,
            unchanged,
        }
    }

    /// Records the file that declares a workload. An unchanged workload may have moved to another file too.
    fn record_file(&mut self, item: &DeployItem) {
        if let Some(workload) = self
            .state
            .workloads
            .get(&item.key)
            .filter(|w| item.file.is_some() && w.file != item.file)
        {
            let workload = Workload {
                file: item.file.clone(),
                ..Workload::clone(workload)
            };
            self.state.insert_workload(workload);
        }
    }

    /// Returns a cycle of `after` dependencies that these specs would create, including through workloads that are
    /// already deployed.
    pub(super) fn find_dependency_cycle(
        &self,
        specs: &[(&WorkloadKey, &WorkloadSpec)],
    ) -> Option<Vec<String>> {
        specs
            .iter()
            .filter(|(_, spec)| !spec.update.after.is_empty())
            .find_map(|(origin, _)| {
                let after = |name: &Name| {
                    let key = WorkloadKey {
                        workload: name.clone(),
                        ..WorkloadKey::clone(origin)
                    };
                    if let Some((_, spec)) = specs.iter().find(|(other, _)| **other == key) {
                        return spec.update.after.as_slice();
                    }
                    let deployed = self
                        .state
                        .workloads
                        .get(&key)
                        .and_then(|w| self.state.release(&key, w.release));
                    deployed.map_or(&[][..], |release| release.spec.update.after.as_slice())
                };
                let path = optimus_common::spec::find_after_cycle(after, &origin.workload)?;
                Some(path.iter().map(Name::to_string).collect())
            })
    }

    pub(super) fn deploy_if(&mut self, items: Vec<DeployItem>, revision: u64) -> ApplyResult {
        let current_revision = |item: &DeployItem| {
            self.state
                .workloads
                .get(&item.key)
                .map(|w| (item.key.clone(), w.revision))
        };
        match items
            .iter()
            .filter_map(current_revision)
            .find(|(_, now)| *now > revision)
        {
            Some((key, now)) => ApplyResult::Refused(CommandError::ChangedSince {
                key,
                expected: revision,
                now,
            }),
            None => self.deploy(items),
        }
    }

    /// Deploys releases from another environment and records their origin.
    pub(super) fn promote_releases(
        &mut self,
        items: Vec<DeployItem>,
        origins: &BTreeMap<Name, ReleaseOriginRecord>,
        revision: u64,
    ) -> ApplyResult {
        let keys: Vec<WorkloadKey> = items.iter().map(|item| item.key.clone()).collect();
        let result = self.deploy_if(items, revision);
        let ApplyResult::Deployed { unchanged, .. } = &result else {
            return result;
        };
        for key in keys.into_iter().filter(|key| !unchanged.contains(key)) {
            let Some(newest) = self.state.workloads.get(&key).map(|w| w.newest) else {
                continue;
            };
            let origin = origins.get(&key.workload).cloned();
            let commit = origin.as_ref().and_then(|origin| {
                self.state
                    .release(
                        &WorkloadKey {
                            environment: origin.environment.clone(),
                            ..key.clone()
                        },
                        origin.release,
                    )?
                    .commit
                    .clone()
            });
            let commit = self.pipeline_commit(&key).or(commit);
            if let Some(release) = self.state.releases.get_mut(&(key.clone(), newest)) {
                let release = Arc::make_mut(release);
                release.origin = origin;
                release.commit = commit;
            }
            self.record_promoted_commit(&key, newest);
        }
        result
    }

    /// Deploys one workload. Returns `false` if nothing changed. All workloads of a deploy that `is_gated` by a rehearsal
    /// or a backup are held.
    fn deploy_one(&mut self, item: &DeployItem, lineage: Lineage, is_gated: bool) -> bool {
        let Lineage {
            overrides,
            edit_of,
            secrets,
        } = lineage;
        self.ensure_environment(&item.key);
        let existing = self.state.workloads.get(&item.key).cloned();
        let replicas = self
            .state
            .replicas_for(&item.key, &item.spec, overrides.as_deref())
            .or(existing.as_ref().map(|w| w.replicas))
            .unwrap_or(1);
        let secrets = secrets.unwrap_or_else(|| self.state.secret_versions(&item.key, &item.spec));
        // An edit gets here only if it changes something.
        let is_identical = |r: &Arc<Release>| {
            edit_of.is_none()
                && r.spec == item.spec
                && r.secrets == secrets
                && r.override_entries() == entries_of(overrides.as_deref())
        };
        if let Some(workload) = &existing {
            let same_spec = self
                .state
                .release(&item.key, workload.release)
                .is_some_and(is_identical);
            let in_progress = self.running_deployment(workload).is_some();
            let settled = workload.stable == Some(workload.release)
                && !owes_release_command(self.state, workload);
            let held = self
                .state
                .held_deployment(workload)
                // The workloads of a gated deploy wait for each other, so a later deploy replaces them all.
                .filter(|d| d.rehearsal.is_none() && d.backup.is_none() && !is_gated)
                .and_then(|d| self.state.release(&item.key, d.release));
            if held.is_some_and(is_identical) {
                return false;
            }
            if same_spec
                && self.rehearsal != optimus_common::model::rehearsal::RehearsalMode::Only
                && (!workload.stopped || self.stays_stopped(workload, ChangeScope::Deploy))
                && workload.replicas == replicas
                && (settled || in_progress)
            {
                let mut row = Workload::clone(workload);
                if self.drop_held(
                    &mut row,
                    DeploymentPhase::Superseded,
                    Reason::Superseded {
                        by: workload.release,
                    },
                ) {
                    self.put_workload(row);
                }
                self.record_file_spec(item, workload.release, overrides);
                return false;
            }
        }
        if item.spec.backup.is_some() {
            // Create the row so that the backup schedule is evaluated.
            let new = || {
                Arc::new(BackupRow {
                    created_index: self.index,
                    ..BackupRow::default()
                })
            };
            self.state
                .backups
                .entry(item.key.clone())
                .or_insert_with(new);
        }
        let number = existing.as_ref().map_or(1, |w| w.newest + 1);
        // Deploying the same spec again is a retry and restarts the replicas. So do changed secret versions.
        let current = existing
            .as_ref()
            .and_then(|w| self.state.release(&item.key, w.release));
        let force_restart = current
            .is_some_and(|r| is_identical(r) || r.secrets_require_restart(&item.spec, &secrets));
        let spec = item.spec.clone();
        let source = item.source.clone();
        let release = Release {
            key: item.key.clone(),
            number,
            spec,
            source,
            created_at: self.at,
            force_restart,
            secrets,
            held: false,
            origin: edit_of.as_ref().and_then(|base| base.origin.clone()),
            commit: match &edit_of {
                Some(base) => base.commit.clone(),
                None => self.commit_for(item, current),
            },
            overrides,
            is_from_compose: item.provenance.is_from_compose,
        };
        let kind = ChangeScope::of(&release);
        let change = Some(match kind {
            ChangeScope::Deploy if edit_of.is_none() => ChangeKind::Deploy,
            _ => ChangeKind::Edit,
        });
        self.state
            .releases
            .insert((item.key.clone(), number), Arc::new(release));
        let holds = is_gated
            || self.may_hold(&item.key)
            || self.needs_host_approval(&item.key, number)
            || is_unbuilt(&item.spec);
        let mut workload = existing.map_or_else(
            || Workload {
                key: item.key.clone(),
                release: number,
                newest: number,
                stable: None,
                last_open_release: None,
                replicas,
                stopped: holds, // Nothing runs yet.
                stop_cause: None,
                removing: false,
                created_at: self.at,
                updated_at: self.at,
                revision: self.index,
                deployment: None,
                held: None,
                file: None,
                autoscaling: None,
                maintenance: None,
            },
            |w| Workload::clone(&w),
        );
        if holds {
            let release = number;
            let from_copies = workload.replicas;
            self.hold(
                workload,
                DeploymentParams {
                    id: item.deployment,
                    release,
                    from: None,
                    from_copies,
                    trigger: DeploymentTrigger::Deploy,
                    change,
                },
            );
            return true;
        }
        // An older release that is still held must not replace this one later. One that an edit overtakes stays,
        // and gets the edit when it is admitted.
        if self.state.had(Feature::IngressAuthority) && edit_of.is_none_or(|base| base.held) {
            self.drop_held(
                &mut workload,
                DeploymentPhase::Superseded,
                Reason::Superseded { by: number },
            );
        }
        let from = rollout_fallback(self.state, &workload);
        let from_copies = self.rollback_replicas(&workload);
        workload.replicas = replicas;
        self.start_change(
            &mut workload,
            DeploymentParams {
                id: item.deployment,
                release: number,
                from,
                from_copies,
                trigger: DeploymentTrigger::Deploy,
                change,
            },
            kind,
        );
        self.put_workload(workload);
        true
    }

    /// Creates a release with the same spec and the current secret versions. Unless `force_restart` is set, replicas
    /// restart only if the changed secrets require it.
    pub(super) fn restart(
        &mut self,
        key: WorkloadKey,
        deployment: DeploymentId,
        force_restart: bool,
    ) -> ApplyResult {
        let mut workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        let Some(current) = self.state.release(&key, workload.release).cloned() else {
            return ApplyResult::Refused(CommandError::NoSuchWorkload(key));
        };
        if current.held {
            let release = current.number;
            let newest = self.state.secret_versions(&key, &current.spec);
            self.raise_secret_versions(&key, release, &newest);
            let from_copies = workload.replicas;
            self.hold(
                workload,
                DeploymentParams {
                    id: deployment,
                    release,
                    from: None,
                    from_copies,
                    trigger: DeploymentTrigger::Deploy,
                    change: Some(ChangeKind::Retry),
                },
            );
            return self.done();
        }
        let current = match force_restart {
            true => Arc::new(self.state.with_new_secrets(&current)),
            false => current,
        };
        let number = workload.newest + 1;
        let mut secrets = self.state.secret_versions(&key, &current.spec);
        for name in self.state.withheld_secrets(&current) {
            secrets.extend(
                current
                    .secrets
                    .get(name)
                    .map(|version| (name.clone(), *version)),
            );
        }
        if !force_restart && secrets == current.secrets {
            return self.unchanged();
        }
        let change = Some(match secrets == current.secrets {
            true => ChangeKind::Restart,
            false => ChangeKind::Rotate,
        });
        let fresh = force_restart || current.secrets_require_restart(&current.spec, &secrets);
        // A restart picks up changed URLs. It keeps the old ones if it cannot, and in a release that has no bindings.
        let rebinds = force_restart && !current.spec.bindings.is_empty();
        let spec = rebinds
            .then(|| bindings::bind(self.state, &key, &current.spec, &[]).ok())
            .flatten();
        let mut spec = spec.unwrap_or_else(|| current.spec.clone());
        if force_restart {
            spec = crate::recorded_images::for_restart(spec);
        }
        let release = Release {
            number,
            spec,
            created_at: self.at,
            force_restart: fresh,
            secrets,
            ..Release::clone(&current)
        };
        self.state
            .releases
            .insert((key.clone(), number), Arc::new(release));
        let from = rollout_fallback(self.state, &workload);
        let from_copies = self.rollback_replicas(&workload);
        let trigger = match self.is_release_unproven(&workload) {
            true => DeploymentTrigger::Deploy,
            false if force_restart && owes_release_command(self.state, &workload) => {
                DeploymentTrigger::Deploy
            }
            false if force_restart => DeploymentTrigger::Restart,
            false => DeploymentTrigger::Secrets,
        };
        if self.state.are_equivalent(&key, current.number, number) {
            self.copy_record(&key, current.number, number);
        }
        let params = DeploymentParams {
            id: deployment,
            release: number,
            from,
            from_copies,
            trigger,
            change,
        };
        match force_restart {
            true => self.start_deployment(&mut workload, params),
            false => self.start_change(&mut workload, params, ChangeScope::Settings),
        }
        self.put_workload(workload);
        self.done()
    }

    /// Returns whether the target release has not yet passed its canary, blue-green switch or release command.
    /// Restarting its replicas must not bypass these, so it counts as a new deploy.
    pub(super) fn is_release_unproven(&self, workload: &Workload) -> bool {
        let newest = workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        let is_rollout = |d: &&Arc<Deployment>| {
            d.from_release.is_some()
                && matches!(
                    d.trigger,
                    DeploymentTrigger::Deploy | DeploymentTrigger::Retry
                )
        };
        let newest = newest
            .filter(|d| d.release == workload.release && d.phase != DeploymentPhase::Succeeded)
            .filter(is_rollout);
        self.switched_deployment(workload).is_none()
            && newest.is_some_and(|d| d.keeps_old() || !d.prepared)
    }

    pub(super) fn scale(
        &mut self,
        key: WorkloadKey,
        copies: u32,
        deployment: DeploymentId,
    ) -> ApplyResult {
        if copies > REPLICAS_MAX {
            return too_many("copies", u64::from(REPLICAS_MAX));
        }
        let mut workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        if self.kind_of(&key) == Some(Kind::Daemon) {
            return ApplyResult::Refused(CommandError::NotScalable(key));
        }
        let fixed = databases::release(self.state, &key)
            .and_then(|release| databases::replica_count(&release.spec));
        if copies > 0 && fixed.is_some_and(|count| count != copies) {
            return ApplyResult::Refused(DatabaseError::NotScalable(key).into());
        }
        if let Some(refusal) = self.autoscaled_refusal(&workload) {
            return refusal;
        }
        if workload.replicas == copies && !workload.stopped {
            return self.unchanged();
        }
        if let Some(above) = self
            .state
            .release(&key, workload.release)
            .and_then(|r| self.above_maximum(&key, &r.spec, Some(copies)))
        {
            return ApplyResult::Refused(above);
        }
        if self
            .state
            .release(&key, workload.release)
            .is_some_and(|r| r.held)
        {
            return ApplyResult::Refused(CommandError::Stopped(key));
        }
        self.event(
            EventKind::WorkloadScaled,
            &key.to_string(),
            EventDetail::Scaled {
                from: workload.replicas,
                to: copies,
            },
            None,
        );
        workload.replicas = copies;
        // Scaling does not resume a failed deployment that was left in place. Additional replicas use the previous
        // release.
        let failed = self
            .deployment_keeping_previous(&workload)
            .filter(|d| d.phase.is_final() && !workload.stopped)
            .cloned();
        if let Some(existing) = self.running_deployment(&workload).or(failed) {
            // The existing deployment gets the new count, for both the new and the previous release.
            if let Some(row) = self.state.deployments.get_mut(&existing.id) {
                let row = Arc::make_mut(row);
                row.from_replicas = row.from_replicas.map(|_| copies);
            }
            workload.updated_at = self.at;
            workload.revision = self.index;
        } else {
            // A scale has no rollback. If it does not fit, the replicas stay pending with a reason.
            let release = workload.release;
            let from_copies = workload.replicas;
            let trigger = if self.is_release_unproven(&workload) {
                DeploymentTrigger::Deploy
            } else {
                DeploymentTrigger::Scale
            };
            self.start_deployment(
                &mut workload,
                DeploymentParams {
                    id: deployment,
                    release,
                    from: None,
                    from_copies,
                    trigger,
                    change: Some(ChangeKind::Scale),
                },
            );
        }
        self.put_workload(workload);
        self.done()
    }

    /// Changes the limits. With an `author` they become overrides; otherwise they last until the next deploy.
    pub(super) fn resize(
        &mut self,
        key: WorkloadKey,
        limits: NewLimits,
        copies: Option<u32>,
        deployment: DeploymentId,
        author: Option<String>,
    ) -> ApplyResult {
        let mut workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        if copies.is_some_and(|copies| copies > REPLICAS_MAX) {
            return too_many("copies", u64::from(REPLICAS_MAX));
        }
        if workload.stopped {
            return ApplyResult::Refused(CommandError::Stopped(key));
        }
        let reject = |why: DeploymentActionError| {
            ApplyResult::Refused(CommandError::InvalidDeploymentAction {
                key: key.clone(),
                why,
            })
        };
        let Some(current) = self
            .state
            .release(&key, workload.release)
            .filter(|r| r.spec.kind != Kind::Job)
            .cloned()
        else {
            return reject(DeploymentActionError::JobNotResizable);
        };
        if copies.is_some() && current.spec.kind == Kind::Daemon {
            return ApplyResult::Refused(CommandError::NotScalable(key));
        }
        if copies > Some(1) && current.spec.database.is_some() {
            return ApplyResult::Refused(DatabaseError::NotScalable(key).into());
        }
        if let Some(refusal) = copies.and_then(|_| self.autoscaled_refusal(&workload)) {
            return refusal;
        }
        let resources = limits.applied_to(current.spec.resources);
        if resources == current.spec.resources {
            return match copies {
                Some(copies) => self.scale(key, copies, deployment),
                None => self.unchanged(),
            };
        }
        let resized = optimus_common::spec::WorkloadSpec {
            resources,
            ..(*current.spec).clone()
        };
        if let Some(above) = self.above_maximum(&key, &resized, copies) {
            return ApplyResult::Refused(above);
        }
        if self.running_deployment(&workload).is_some() {
            return reject(DeploymentActionError::InProgress);
        }
        let number = workload.newest + 1;
        let spec = Arc::new(optimus_common::spec::WorkloadSpec {
            replicas: copies.or(current.spec.replicas),
            ..resized
        });
        let release = Release {
            number,
            overrides: self.overrides_after_resize(&current, &spec, number, author),
            spec,
            created_at: self.at,
            force_restart: false,
            ..Release::clone(&current)
        };
        self.state
            .releases
            .insert((key.clone(), number), Arc::new(release));
        let from = workload.stable;
        let from_copies = workload.replicas;
        let trigger = if self.is_release_unproven(&workload) {
            DeploymentTrigger::Deploy
        } else {
            DeploymentTrigger::Resize
        };
        workload.replicas = copies.unwrap_or(workload.replicas);
        self.start_deployment(
            &mut workload,
            DeploymentParams {
                id: deployment,
                release: number,
                from,
                from_copies,
                trigger,
                change: Some(ChangeKind::Edit),
            },
        );
        self.put_workload(workload);
        self.done()
    }

    pub(super) fn stop_workload(&mut self, key: WorkloadKey) -> ApplyResult {
        let mut workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        let reason = match self.state.had(Feature::Verdicts) {
            true => Reason::Aborted {
                why: Some("the workload was stopped".to_owned()),
            },
            false => Reason::Cancelled,
        };
        let is_pipeline = self
            .state
            .repository(&key.project)
            .is_some_and(|repository| self.actor == Some(repository.identity()));
        if !is_pipeline {
            self.cancel_held_with(&key);
        }
        let held = self.drop_held(&mut workload, DeploymentPhase::Cancelled, reason);
        if workload.stopped && !held && !workload.is_suspended() {
            return self.unchanged();
        }
        // A pipeline stops the jobs of a run that failed, and the next run deploys them again.
        self.halt(workload, StopCause::User, is_pipeline)
    }

    /// Stops a workload's replicas, and cancels its running deployment.
    pub(super) fn halt(
        &mut self,
        mut workload: Workload,
        cause: StopCause,
        resumes_on_deploy: bool,
    ) -> ApplyResult {
        let key = workload.key.clone();
        // An unproven release is aborted, so a later start uses the previous release. An automatic start must not
        // deliver any cancelled release.
        let is_aborted = self.is_release_unproven(&workload)
            || (cause != StopCause::User && self.state.rollout_of(&key).is_some());
        let unproven = self.running_deployment(&workload).filter(|_| is_aborted);
        if let Some(Deployment {
            from_release: Some(previous),
            from_replicas,
            ..
        }) = unproven.as_deref()
        {
            // As after a rollback, a site keeps the login that the cancelled release has added.
            let protected = (self.state.had(Feature::Verdicts))
                .then(|| self.restore_release(&mut workload, *previous, Kept::Protection));
            workload.release = protected.flatten().unwrap_or(*previous);
            workload.replicas = from_replicas.unwrap_or(workload.replicas);
        }
        self.end_running(
            &workload,
            DeploymentPhase::Cancelled,
            Some(Reason::Cancelled),
        );
        workload.stopped = true;
        workload.stop_cause = self.state.had(Feature::Suspensions).then_some(cause);
        if cause != StopCause::Backup && self.state.had(Feature::Suspensions) {
            self.state.pending_rollbacks.remove(&key);
        }
        self.set_resumes_on_deploy(&key, resumes_on_deploy);
        // Scheduled times that pass while the job is stopped do not count as missed.
        if let Some(row) = self.state.jobs.get_mut(&key) {
            let row = Arc::make_mut(row);
            row.armed_release = 0;
            row.next = None;
        }
        workload.updated_at = self.at;
        workload.revision = self.index;
        self.put_workload(workload);
        self.event(
            EventKind::WorkloadStopped,
            &key.to_string(),
            EventDetail::Stopped,
            None,
        );
        self.done()
    }

    pub(super) fn remove_workload(&mut self, key: WorkloadKey) -> ApplyResult {
        let Some(mut workload) = self.state.workloads.get(&key).map(|w| Workload::clone(w)) else {
            return ApplyResult::Refused(CommandError::NoSuchWorkload(key));
        };
        if workload.removing {
            return self.unchanged();
        }
        self.record_removed_site(&key);
        self.drop_held(&mut workload, DeploymentPhase::Cancelled, Reason::Cancelled);
        self.end_running(
            &workload,
            DeploymentPhase::Cancelled,
            Some(Reason::Cancelled),
        );
        self.put_workload(Workload {
            stopped: true,
            stop_cause: None,
            removing: true,
            updated_at: self.at,
            revision: self.index,
            ..workload
        });
        self.event(
            EventKind::WorkloadStopped,
            &key.to_string(),
            EventDetail::Removing,
            None,
        );
        self.done()
    }

    /// Keeps the protection of a workload that is being removed, in place of an earlier record.
    fn record_removed_site(&mut self, key: &WorkloadKey) {
        if !self.state.had(Feature::KeptProtection) {
            return;
        }
        let site = self.state.removed_site(key, self.at);
        let sites = &mut self.state.removed_sites;
        sites.remove(key);
        sites.extend(site.map(|site| (key.clone(), Arc::new(site))));
        if sites.len() > crate::state::REMOVED_SITES_MAX {
            let oldest = sites.iter().min_by_key(|(_, site)| site.removed_at);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                sites.remove(&oldest);
            }
        }
    }

    fn kind_of(&self, key: &WorkloadKey) -> Option<Kind> {
        let workload = self.state.workloads.get(key)?;
        self.state
            .release(key, workload.release)
            .map(|r| r.spec.kind)
    }

    /// Returns the workload, unless it does not exist, is being removed, or is a database that changes its version.
    pub(super) fn workload_for_update(&self, key: &WorkloadKey) -> Result<Workload, CommandError> {
        match self.state.workloads.get(key) {
            None => Err(CommandError::NoSuchWorkload(key.clone())),
            Some(w) if w.removing => Err(CommandError::BeingRemoved(key.clone())),
            Some(_) if databases::upgrade::in_progress(self.state, key).is_some() => {
                Err(DatabaseError::Upgrading(key.clone()).into())
            }
            Some(w) => Ok(Workload::clone(w)),
        }
    }

    pub(super) fn put_workload(&mut self, mut workload: Workload) {
        if is_injected("clock-in-apply") {
            static TICKS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
            workload.updated_at.0 += TICKS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        }
        workload.stop_cause.take_if(|_| !workload.stopped);
        self.report_lost_settings(&workload);
        self.fit_to_autoscale_policy(&mut workload);
        let release = self
            .state
            .release(&workload.key, workload.release)
            .filter(|_| workload.replicas > 0);
        if let Some(count) = release.and_then(|release| databases::replica_count(&release.spec)) {
            workload.replicas = count;
        }
        self.forget_failures(&workload.key, workload.replicas);
        self.update_watch_clock(&workload);
        self.record_wal_pause(&workload);
        let key = workload.key.clone();
        self.state.insert_workload(workload);
        self.schedule_default_backups(&key);
    }

    /// Returns the replica count to roll back to. After several unfinished deployments in a row, the count before the
    /// first of them applies.
    pub(super) fn rollback_replicas(&self, workload: &Workload) -> u32 {
        self.running_deployment(workload)
            .filter(|_| self.switched_deployment(workload).is_none())
            .and_then(|d| d.from_replicas)
            .unwrap_or(workload.replicas)
    }

    pub(super) fn running_deployment(&self, workload: &Workload) -> Option<Arc<Deployment>> {
        workload
            .deployment
            .and_then(|id| self.state.deployments.get(&id))
            .filter(|d| !d.phase.is_final())
            .cloned()
    }
}
