//! Keeps a change from doing more than was asked: it starts nothing that a user stopped, and repeats no job.

use optimus_common::spec::Kind;

use super::deployments::DeploymentParams;
use super::*;

/// What a new release changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeScope {
    /// A deploy or promotion of the project file.
    Deploy,
    /// Only settings or secrets.
    Settings,
}

impl ChangeScope {
    pub fn of(release: &Release) -> Self {
        match release.cause() {
            optimus_common::spec::overrides::Cause::File => ChangeScope::Deploy,
            _ => ChangeScope::Settings,
        }
    }
}

impl Applier<'_> {
    /// Starts a deployment. If the workload stays stopped, the release only becomes the one that a restart will run.
    pub(super) fn start_change(
        &mut self,
        workload: &mut Workload,
        params: DeploymentParams,
        kind: ChangeScope,
    ) {
        let id = params.id;
        let release = params.release;
        let stays_stopped = self.stays_stopped(workload, kind);
        if !workload.is_meant_to_run()
            && workload.stable.is_some()
            && !stays_stopped
            && let Some(row) = self.verdicts_mut(&workload.key)
        {
            row.started_by = Some(id);
        }
        self.carry_over_runs(workload, release, kind);
        self.start_deployment(workload, params);
        if stays_stopped {
            workload.stopped = true;
            if self.is_job(workload) {
                workload.stable = Some(release);
            }
            self.end_deployment(id, DeploymentPhase::Succeeded, None);
        }
    }

    /// A deploy starts a stopped service, but not a stopped job. A workload that has never run is not stopped by choice.
    pub(super) fn stays_stopped(&self, workload: &Workload, kind: ChangeScope) -> bool {
        let resumes = self
            .state
            .verdicts
            .get(&workload.key)
            .is_some_and(|row| row.resumes_on_deploy);
        self.state.had(Feature::Verdicts)
            && !workload.is_meant_to_run()
            && workload.stable.is_some()
            && (kind == ChangeScope::Settings || (self.is_job(workload) && !resumes))
    }

    /// Lets a deploy start the stopped jobs that a stopped workload waits for, as after a whole stack was stopped.
    pub(super) fn resume_awaited_jobs(&mut self, items: &[DeployItem]) {
        for item in items {
            let starts =
                |row: &Arc<Workload>| row.stopped && row.stable.is_some() && !self.is_job(row);
            if !self.state.workload(&item.key).is_some_and(starts) {
                continue;
            }
            for name in &item.spec.update.after {
                let key = WorkloadKey {
                    workload: name.clone(),
                    ..item.key.clone()
                };
                if self.state.workload(&key).is_some_and(|row| row.stopped) {
                    self.set_resumes_on_deploy(&key, true);
                }
            }
        }
    }

    pub(super) fn set_resumes_on_deploy(&mut self, key: &WorkloadKey, resumes: bool) {
        let is_set = self
            .state
            .verdicts
            .get(key)
            .is_some_and(|row| row.resumes_on_deploy);
        if is_set != resumes
            && let Some(row) = self.verdicts_mut(key)
        {
            row.resumes_on_deploy = resumes;
        }
    }

    /// Counts the run of a job's current release for the next one, if that has no new code.
    fn carry_over_runs(&mut self, workload: &Workload, next: u64, kind: ChangeScope) -> Option<()> {
        let key = &workload.key;
        let current = self.state.release(key, workload.release)?;
        let new = self.state.release(key, next)?;
        let only_secrets = new.spec == current.spec && new.secrets != current.secrets;
        let has_run = self.state.job(key)?.ran_release >= current.number;
        if !has_run || next <= current.number || !(kind == ChangeScope::Settings || only_secrets) {
            return None;
        }
        let first = self.state.runs_count_from(current);
        self.record_mut(key, next)?.runs_from = Some(first);
        self.skip_deploy_run(key, next);
        Some(())
    }

    /// Lets a job's held release run, although a secret rotation has overtaken it with a higher release number.
    pub(super) fn keep_deploy_run(&mut self, workload: &Workload, held: &Deployment) -> Option<()> {
        let key = &workload.key;
        let current = self.state.release(key, workload.release)?;
        let next = self.state.release(key, held.release)?;
        let is_overtaken = self.state.had(Feature::Verdicts)
            && held.trigger == DeploymentTrigger::Deploy
            && ChangeScope::of(next) == ChangeScope::Deploy
            && next.spec != current.spec
            && next.number < current.number
            && self.state.runs_count_from(current) < next.number;
        if is_overtaken {
            let row = Arc::make_mut(self.state.jobs.get_mut(key)?);
            row.ran_release = row.ran_release.min(held.release - 1);
        }
        Some(())
    }

    /// Keeps a job's release from starting a run of its own.
    pub(super) fn skip_deploy_run(&mut self, key: &WorkloadKey, release: u64) {
        if let Some(row) = self.state.jobs.get_mut(key).map(Arc::make_mut) {
            row.ran_release = row.ran_release.max(release);
        }
    }

    fn is_job(&self, workload: &Workload) -> bool {
        self.state
            .release(&workload.key, workload.release)
            .is_some_and(|release| release.spec.kind == Kind::Job)
    }
}
