//! Keeps the records of releases: their watch periods, what servers have seen of them, and their verdicts.

use super::*;
use crate::deployments::blame::{repaired_dependencies, was_dependency_deployed_since};
use crate::deployments::lapses::UNREADY_MIN;
use crate::deployments::{has_dependency_outage, watch};
use crate::state::{
    Departure, ReleaseFinding, ReleaseRecord, Verdict, Verdicts, WATCH_PERIOD, Watch,
};

impl Applier<'_> {
    /// Returns a workload's records, or `None` while some server cannot store them.
    pub(super) fn verdicts_mut(&mut self, key: &WorkloadKey) -> Option<&mut Verdicts> {
        if !self.state.had(Feature::Verdicts) {
            return None;
        }
        if !self.state.verdicts.contains_key(key) {
            let row = self.state.verdicts_of(key);
            self.state.verdicts.insert(key.clone(), row);
        }
        self.state.verdicts.get_mut(key).map(Arc::make_mut)
    }

    pub(super) fn record_mut(
        &mut self,
        key: &WorkloadKey,
        release: u64,
    ) -> Option<&mut ReleaseRecord> {
        Some(self.verdicts_mut(key)?.releases.entry(release).or_default())
    }

    /// Gives a release the record of one that runs the same program, so that a restart forgets nothing.
    pub(super) fn copy_record(&mut self, key: &WorkloadKey, from: u64, to: u64) {
        if let Some(row) = self.verdicts_mut(key) {
            let record = row.releases.get(&from).cloned().unwrap_or_default();
            row.releases.insert(
                to,
                ReleaseRecord {
                    runs_from: None,
                    restored_from: None,
                    ..record
                },
            );
        }
    }

    /// Starts or continues the watch period for a deployment that succeeds. `workload` is the row from before.
    pub(super) fn watch_succeeded(
        &mut self,
        deployment: &Deployment,
        workload: &Workload,
    ) -> Option<()> {
        let key = &workload.key;
        let number = deployment.release;
        let at = self.at;
        let release = self.state.release(key, number)?.clone();
        let stable = workload
            .stable
            .and_then(|stable| self.state.release(key, stable))
            .cloned();
        let watched = self.verdicts_mut(key)?.watch;
        if stable
            .as_ref()
            .is_some_and(|stable| stable.is_equivalent_to(&release))
        {
            let continues =
                watched.filter(|watch| self.state.are_equivalent(key, watch.release, number));
            self.verdicts_mut(key)?.watch = continues.map(|watch| Watch {
                release: number,
                ..watch
            });
            return Some(());
        }
        if let Some(Watch {
            release: replaced,
            lapsed_at: Some(since),
            ..
        }) = watched
            && since + UNREADY_MIN <= deployment.created_at
            && self.became_ready_promptly(key, number)
            && !was_dependency_deployed_since(self.state, &release, since)
        {
            self.reject_replaced(key, replaced, "its replicas failed their readiness check");
        }
        let is_rollback = deployment.trigger == DeploymentTrigger::Rollback;
        if !is_rollback && stable.is_some_and(|stable| stable.spec == release.spec) {
            self.record_rotated_secrets(key, number);
        }
        let record = self.record_mut(key, number)?;
        record.ran_at = Some(at);
        record.left = None;
        if record.is_rejected() {
            record.verdict = Verdict::Unverified;
        }
        // A user who returns to a release that has worked must not be taken further back.
        let is_trusted = is_rollback && record.is_proven();
        let needs_watch = release.spec.kind != optimus_common::spec::Kind::Job
            && !(is_rollback && record.is_working());
        let served_before = deployment.from_release.filter(|from| {
            let record = self.state.release_record(key, *from);
            !is_rollback
                && record.is_none_or(|record| record.ran_at.is_none() && !record.is_rejected())
        });
        let baseline = self.state.baseline_for(key, number).or(served_before);
        self.verdicts_mut(key)?.watch =
            needs_watch.then(|| Watch::new(number, baseline.filter(|_| !is_trusted), at));
        Some(())
    }

    /// Returns whether no replica of a release was unready for long. Otherwise it may have waited for an outage to end.
    fn became_ready_promptly(&self, key: &WorkloadKey, release: u64) -> bool {
        let replicas = self
            .state
            .allocs_of(key)
            .filter(|alloc| alloc.release == release);
        replicas
            .filter_map(|alloc| Some(alloc.status.as_ref()?.ready_since?.since(alloc.created_at)))
            .all(|waited| waited < UNREADY_MIN)
    }

    /// Applies a finding. Returns `None` if it is outdated or already known.
    pub(super) fn judge(
        &mut self,
        key: &WorkloadKey,
        release: u64,
        finding: ReleaseFinding,
    ) -> Option<()> {
        self.state.release(key, release)?;
        let workload = Workload::clone(self.state.workload(key)?);
        let known = self
            .state
            .release_record(key, release)
            .cloned()
            .unwrap_or_default();
        let at = self.at;
        let has_served = matches!(
            finding,
            ReleaseFinding::Served(_) | ReleaseFinding::Recovered
        );
        match finding {
            ReleaseFinding::Served(sample) => {
                if known
                    .served
                    .is_some_and(|known| known.requests >= sample.requests)
                {
                    return None;
                }
                let record = self.record_mut(key, release)?;
                record.served = Some(sample);
                record.finds_nothing = false;
                if workload.stable == Some(release) && workload.release == release {
                    self.record_rotated_secrets(key, release);
                    self.lift_rejection(&workload);
                }
            }
            ReleaseFinding::Failing | ReleaseFinding::Recovered => {
                let is_failing = finding == ReleaseFinding::Failing;
                // A success also ends the failure of the release that this one has replaced.
                let verifies = !is_failing && self.state.unverified_since(key, release).is_some();
                let is_news = known.is_failing != is_failing || verifies;
                let newest = self.state.deployments_of(key).next_back();
                let confirms = is_failing
                    && newest
                        .is_some_and(|row| (known.last_failed_at..at).contains(&row.created_at));
                if !is_news && !confirms {
                    return None;
                }
                let record = self.record_mut(key, release)?;
                record.is_failing = is_failing;
                if is_news {
                    record.failing_changed_at = at;
                }
                if is_failing {
                    record.last_failed_at = at;
                } else if known.is_failing {
                    self.reject_repaired_dependencies(key, release, known.failing_changed_at);
                }
            }
            ReleaseFinding::NotFound if known.finds_nothing || known.is_proven() => return None,
            ReleaseFinding::NotFound => self.record_mut(key, release)?.finds_nothing = true,
            ReleaseFinding::Regressed { what } => {
                let deployment = watch::watched_deployment(self.state, &workload, at)
                    .filter(|_| workload.release == release)?
                    .clone();
                let baseline = watch::restorable_release(self.state, &deployment, at)?;
                self.skip_rotated_baseline(&workload);
                // If the earlier code cannot be restored, the earlier secrets are the only remedy left.
                let baseline =
                    watch::restorable_release(self.state, &deployment, at).unwrap_or(baseline);
                self.return_to_baseline(workload, baseline, Reason::AnalysisFailed { what });
            }
            ReleaseFinding::WatchMissed { since } => {
                let mut watch = self
                    .state
                    .verdicts
                    .get(key)?
                    .watch
                    .filter(|watch| watch.release == release && watch.began_at == since)?;
                watch.began_at = at;
                watch.reset_clock(at);
                self.verdicts_mut(key)?.watch = Some(watch);
            }
            ReleaseFinding::Degraded(is_degraded) => {
                let watch =
                    self.state.verdicts.get(key)?.watch.filter(|watch| {
                        watch.release == release && watch.is_degraded != is_degraded
                    })?;
                self.verdicts_mut(key)?.watch = Some(Watch {
                    is_degraded,
                    ..watch
                });
            }
            ReleaseFinding::EndedFailure { baseline } => {
                watch::active_watch(self.state, &workload, at)
                    .filter(|watch| watch.release == release && watch.baseline == Some(baseline))?;
                self.reject_replaced(key, baseline, "its requests failed");
            }
            ReleaseFinding::WatchEnded { has_errors, period } => {
                let period = period.unwrap_or(WATCH_PERIOD);
                let watch =
                    self.state.verdicts.get(key)?.watch.filter(|watch| {
                        watch.release == release && at >= watch.ends_after(period)
                    })?;
                let has_passed = watch.running_time(at) >= period
                    && !has_errors
                    && !watch.is_degraded
                    && self.failure_of(key, release).is_none();
                self.verdicts_mut(key)?.watch = None;
                if has_passed {
                    self.record_mut(key, release)?.verdict = Verdict::Working { at };
                    self.record_rotated_secrets(key, release);
                }
            }
        }
        if has_served {
            self.verdicts_mut(key)?.served_at = Some(at);
        }
        Some(())
    }

    /// Describes how a release is failing now, if it is.
    fn failure_of(&self, key: &WorkloadKey, release: u64) -> Option<Reason> {
        let replicas = self
            .state
            .allocs_of(key)
            .filter(|alloc| alloc.run && alloc.release == release);
        let mut reasons = replicas.filter_map(|alloc| alloc.status.as_ref()?.reason.as_ref());
        let crash_loop = reasons
            .find(|reason| matches!(reason, Reason::CrashLoop { .. }))
            .cloned();
        let record = self.state.release_record(key, release);
        let requests = record.and_then(|record| match (record.is_failing, record.finds_nothing) {
            (true, _) => Some("its last requests all failed"),
            (_, true) => Some("every request got status 404"),
            _ => None,
        });
        crash_loop.or(requests.map(|what| Reason::AnalysisFailed {
            what: what.to_owned(),
        }))
    }

    /// Records that a user replaces the stable release with `next`. If it is failing and has never worked, it is
    /// rejected.
    pub(super) fn record_replacement(&mut self, workload: &Workload, next: u64) -> Option<()> {
        let key = &workload.key;
        let stable = workload
            .stable
            .filter(|stable| !self.state.are_equivalent(key, *stable, next))?;
        // The next release will become ready when the dependency returns, which says nothing against this one.
        let newest = self.state.deployments_of(key).next_back();
        if newest.is_some_and(|row| has_dependency_outage(self.state, row, self.at))
            && let Some(watch) = &mut self.verdicts_mut(key)?.watch
        {
            watch.lapsed_at = None;
        }
        self.lift_rejection(workload);
        let record = self.record_mut(key, stable)?;
        if (record.is_proven() && !record.has_only_failed()) || record.is_rejected() {
            return None;
        }
        let reason = self.failure_of(key, stable)?;
        self.reject(key, stable, &reason);
        Some(())
    }

    /// Lifts the rejection of a release that is back because its replacement failed, and that has worked since. Its
    /// failure had another cause, and the next release needs it as a baseline.
    fn lift_rejection(&mut self, workload: &Workload) -> Option<()> {
        let key = &workload.key;
        let release = workload
            .stable
            .filter(|stable| *stable == workload.release)?;
        let record = self.state.release_record(key, release)?;
        let Verdict::Rejected { reason, .. } = &record.verdict else {
            return None;
        };
        let mut ready_since = (self.state.allocs_of(key))
            .filter(|alloc| alloc.run && alloc.release == release && alloc.is_ready())
            .filter_map(|alloc| alloc.status.as_ref()?.ready_since);
        let has_worked = match **reason {
            Reason::AnalysisFailed { .. } => record.served.is_some(),
            Reason::CrashLoop { .. } => ready_since.any(|at| self.at.since(at) >= WATCH_PERIOD),
            _ => false,
        };
        drop(ready_since);
        if !has_worked || self.failure_of(key, release).is_some() {
            return None;
        }
        for number in self.equivalents(key, release) {
            let record = self.record_mut(key, number)?;
            record.verdict = Verdict::Unverified;
            record.has_crashed = false;
        }
        Some(())
    }

    /// Rejects the releases of backends that made a client fail from `since` until now.
    fn reject_repaired_dependencies(
        &mut self,
        key: &WorkloadKey,
        release: u64,
        since: Timestamp,
    ) -> Option<()> {
        let client = self.state.release(key, release)?;
        let failure = format!("its client {} failed requests", key.workload);
        for (backend, broken) in repaired_dependencies(self.state, client, since, self.at) {
            if self.has_ready_replica(&backend, self.state.workload(&backend)?.release) {
                self.reject_replaced(&backend, broken, &failure);
            }
        }
        Some(())
    }

    /// Rejects a release whose failure ended with its replacement, unless it has a verdict.
    fn reject_replaced(&mut self, key: &WorkloadKey, release: u64, failure: &str) -> Option<()> {
        self.state
            .release_record(key, release)
            .filter(|record| record.verdict == Verdict::Unverified)?;
        let what = format!("{failure} until it was replaced");
        self.reject(key, release, &Reason::AnalysisFailed { what });
        let watch = self.state.verdicts.get(key)?.watch?;
        if self.state.are_equivalent(key, watch.baseline?, release) {
            let baseline = self.state.baseline_for(key, watch.release);
            self.verdicts_mut(key)?.watch = Some(Watch { baseline, ..watch });
        }
        Some(())
    }

    /// Rejects a release, and those that differ from it only by a restart.
    pub(super) fn reject(&mut self, key: &WorkloadKey, release: u64, reason: &Reason) {
        let verdict = Verdict::Rejected {
            at: self.at,
            reason: Box::new(reason.clone()),
        };
        for number in self.equivalents(key, release) {
            if let Some(record) = self.record_mut(key, number) {
                let was_rejected = record.is_rejected();
                record.verdict = verdict.clone();
                // A promotion of a release that was already rejected was forced.
                if !was_rejected {
                    self.cancel_promotions_of(key, number, "rejected");
                }
            }
        }
    }

    /// Cancels the promotions of a release that still wait for an approval, a freeze or a build.
    fn cancel_promotions_of(&mut self, source: &WorkloadKey, release: u64, outcome: &str) {
        let origin = Some(crate::state::ReleaseOriginRecord {
            environment: source.environment.clone(),
            release,
        });
        let state = &*self.state;
        let promoted: Vec<_> = state
            .workloads
            .values()
            .filter(|row| row.key.project == source.project && row.key.workload == source.workload)
            .filter_map(|row| held_promotion(state, row))
            .filter(|held| held.origin == origin)
            .collect();
        let why = Some(format!(
            "release {release} of {source} was {outcome} while its promotion waited"
        ));
        let reason = Reason::Aborted { why };
        for held in promoted {
            let state = &*self.state;
            // One command gives all its releases the same time. Workloads that run an image have no unit.
            let members: Vec<Workload> = state
                .workloads_in(&held.key.project, &held.key.environment)
                .map(|row| &**row)
                .filter(|row| {
                    held_promotion(state, row)
                        .is_some_and(|other| other.created_at == held.created_at)
                })
                .cloned()
                .collect();
            for mut workload in members {
                self.drop_held(&mut workload, DeploymentPhase::Cancelled, reason.clone());
                workload.updated_at = self.at;
                workload.revision = self.index;
                self.put_workload(workload);
            }
            if held.spec.update.auto_rollback {
                self.roll_back_without(&held.key, held.number);
            }
        }
    }

    /// Records a rollback from one release to another.
    pub(super) fn record_departure(
        &mut self,
        key: &WorkloadKey,
        from: u64,
        to: u64,
        departure: Departure,
    ) -> Option<()> {
        if self.state.are_equivalent(key, from, to) {
            return None;
        }
        for number in self.equivalents(key, from) {
            self.record_mut(key, number)?.left = Some(departure);
        }
        self.record_undone(key, from, to);
        let restored = self.state.release(key, to)?.clone();
        let left = self.state.release(key, from)?.clone();
        // The releases from before a secret rotation have the code that is being left.
        if !left.has_same_code(&restored) {
            if departure == Departure::Manual {
                for number in self.equivalents(key, from) {
                    self.cancel_promotions_of(key, number, "rolled back");
                }
            }
            let unit = self.membership(key, from);
            let rotated: Vec<u64> = self
                .state
                .releases_of(key)
                .filter(|row| {
                    row.spec == left.spec
                        && unit.is_some()
                        && self.membership(key, row.number) == unit
                })
                .map(|row| row.number)
                .collect();
            for number in rotated {
                let record = self.record_mut(key, number)?;
                record.left = record.left.or(Some(departure));
            }
        }
        let row = self.verdicts_mut(key)?;
        for (name, version) in &left.secrets {
            if restored
                .secrets
                .get(name)
                .is_some_and(|restored| restored < version)
            {
                let newest = row.rolled_back_secrets.entry(name.clone()).or_default();
                *newest = *version.max(newest);
            }
        }
        Some(())
    }

    fn record_rotated_secrets(&mut self, key: &WorkloadKey, release: u64) -> Option<()> {
        let secrets = self.state.release(key, release)?.secrets.clone();
        self.verdicts_mut(key)?.rotated_secrets = secrets;
        Some(())
    }

    pub(super) fn equivalents(&self, key: &WorkloadKey, release: u64) -> Vec<u64> {
        let numbers = self.state.releases_of(key).map(|row| row.number);
        numbers
            .filter(|number| self.state.are_equivalent(key, *number, release))
            .collect()
    }
}

/// Returns the promoted release that a workload waits for. An edit only inherits the origin of the running release.
fn held_promotion(state: &State, workload: &Workload) -> Option<Arc<Release>> {
    let held = state.release(&workload.key, state.held_deployment(workload)?.release)?;
    let is_edit = state
        .release(&workload.key, workload.release)
        .is_some_and(|running| !running.held && running.origin == held.origin);
    (held.origin.is_some() && !is_edit).then(|| Arc::clone(held))
}
