//! Applies the steps of job runs.
//!
//! The leader decides the steps in [`crate::jobs`]. Each is validated again here, so that a scheduled time never gets
//! two runs and a completed replica never runs again.

use std::collections::BTreeMap;

use optimus_common::RunId;
use optimus_common::spec::job::{PARAM_MAX, PAYLOAD_MAX};
use optimus_common::spec::{Kind, PayloadRule, RunPolicy, WorkloadSpec};

use super::*;
use crate::jobs::decided_until;

/// Slot numbers wrap around above this value. The allocations of the first runs are long gone by then.
const INDEX_MAX: u32 = u32::MAX - REPLICAS_MAX;

impl Applier<'_> {
    pub(super) fn start_run(&mut self, request: JobRunRequest) -> ApplyResult {
        let JobRunRequest {
            key,
            id,
            params,
            payload,
        } = request;
        let (workload, spec) = match self.running_job(&key) {
            Ok(found) => found,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        if self.state.runs_of(&key).any(|run| run.id == id) {
            return self.unchanged(); // Duplicate proposal.
        }
        let rules = spec.job_runs();
        if let Err(refusal) = check_input(&rules, &params, payload.as_ref().map(|p| p.as_slice()))
            .and_then(|()| self.check_run_limits(&key, &rules))
        {
            return ApplyResult::Refused(refusal);
        }
        self.new_run(
            &key,
            id,
            Trigger::Request,
            workload.release,
            None,
            params,
            payload,
        );
        self.done()
    }

    pub(super) fn cancel_run(&mut self, key: WorkloadKey, number: u64) -> ApplyResult {
        match self.state.run(&key, number) {
            None => ApplyResult::Refused(CommandError::NoSuchRun(key, number)),
            Some(run) if run.phase == RunPhase::Cancelled => self.unchanged(),
            Some(run) if run.phase.is_final() => {
                ApplyResult::Refused(CommandError::RunFinished(key, number))
            }
            Some(run) => {
                let run = JobRun::clone(run);
                self.end_run(run, RunPhase::Cancelled, Some(Reason::Cancelled));
                self.done()
            }
        }
    }

    pub(super) fn run_steps(&mut self, steps: Vec<RunStep>) -> ApplyResult {
        let mut changed = false;
        for step in steps {
            changed |= self.run_step(step).is_some();
        }
        if changed {
            self.done()
        } else {
            self.unchanged()
        }
    }

    /// Applies one step. Returns `None` if the state has changed since the step was decided.
    fn run_step(&mut self, step: RunStep) -> Option<()> {
        match step {
            RunStep::Arm {
                key,
                release,
                decided,
                next,
            } => {
                self.running_job(&key)
                    .ok()
                    .filter(|(w, _)| w.release == release)?;
                let mut row = self.job_row(&key);
                row.armed_release = release;
                row.decided = row.decided.max(decided);
                row.next = next;
                self.put_job(key, row);
            }
            RunStep::Due {
                key,
                due,
                start,
                next,
            } => {
                let (workload, spec) = self.running_job(&key).ok()?;
                let mut row = self.job_row(&key);
                if due.at <= decided_until(&row, self.at) || row.armed_release != workload.release {
                    return None; // Each scheduled time is decided only once.
                }
                row.decided = row.decided.max(due.at);
                row.next = next;
                let start =
                    start.and_then(|id| match self.check_run_limits(&key, &spec.job_runs()) {
                        Ok(()) => Ok(id),
                        Err(_) => Err(SkipReason::Full),
                    });
                if let Err(why) = &start {
                    row.skipped += 1;
                    row.last_skip = Some(SkippedRun {
                        at: due.at,
                        why: why.clone(),
                    });
                }
                self.put_job(key.clone(), row);
                match start {
                    Ok(id) if self.state.runs_of(&key).any(|run| run.id == id) => {} // The run was started while a clock was ahead.
                    Ok(id) => self.new_run(
                        &key,
                        id,
                        Trigger::Schedule,
                        workload.release,
                        Some(&due),
                        BTreeMap::new(),
                        None,
                    ),
                    Err(why) => self.event(
                        EventKind::RunSkipped,
                        &key.to_string(),
                        EventDetail::RunSkipped {
                            due: due.local,
                            why,
                        },
                        None,
                    ),
                }
            }
            RunStep::Deploy { key, release, id } => {
                self.running_job(&key)
                    .ok()
                    .filter(|(w, _)| w.release == release)?;
                let mut row = self.job_row(&key);
                if row.ran_release >= release {
                    return None;
                }
                row.ran_release = release;
                self.put_job(key.clone(), row);
                self.new_run(
                    &key,
                    id,
                    Trigger::Deploy,
                    release,
                    None,
                    BTreeMap::new(),
                    None,
                );
            }
            RunStep::Begin { key, number } => {
                let (workload, _) = self.running_job(&key).ok()?;
                let mut run = self
                    .live_run(&key, number)
                    .filter(|r| r.phase == RunPhase::Waiting)?;
                if self.refuse_release(&key, workload.release).is_some() {
                    self.end_run(
                        run,
                        RunPhase::Failed,
                        Some(super::security_policy::policy_reason()),
                    );
                    return Some(());
                }
                self.label_release(&key, workload.release);
                let mut row = self.job_row(&key);
                if row.next_index > INDEX_MAX {
                    row.next_index = 0;
                }
                run.phase = RunPhase::Active;
                run.started_at = Some(self.at);
                // A queued run uses the currently deployed release.
                run.release = workload.release;
                run.replicas = workload.replicas.max(1);
                run.first_index = row.next_index;
                row.next_index += run.replicas;
                self.put_job(key, row);
                self.state.put_run(run);
            }
            RunStep::Done { key, number, alloc } => {
                let mut run = self.live_run(&key, number)?;
                let index = self.record_alloc_exit(&run, alloc, true)?;
                run.done.insert(index);
                run.exit = Some(0);
                if run.open_slots().next().is_none() {
                    self.end_run(run, RunPhase::Succeeded, None);
                } else {
                    self.state.put_run(run);
                }
            }
            RunStep::AttemptFailed {
                key,
                number,
                alloc,
                retry_at,
            } => {
                let mut run = self.live_run(&key, number)?;
                self.record_alloc_exit(&run, alloc, false)?;
                let status = self.state.allocs.get(&alloc)?.status.clone();
                run.failures = run.failures.saturating_add(1);
                run.exit = status.as_ref().and_then(|s| s.last_exit.as_ref()?.code);
                run.reason = status.as_ref().and_then(|s| s.reason.clone());
                run.retry_at = retry_at;
                let reason = run.reason.clone();
                match retry_at {
                    Some(_) => self.state.put_run(run),
                    None => self.end_run(run, RunPhase::Failed, reason),
                }
            }
            RunStep::End {
                key,
                number,
                phase,
                reason,
            } => {
                let run = self.live_run(&key, number)?;
                self.end_run(run, phase, reason);
            }
        }
        Some(())
    }

    /// Records that one of the run's allocations has exited on its own, and returns its slot.
    fn record_alloc_exit(&mut self, run: &JobRun, alloc: AllocId, succeeded: bool) -> Option<u32> {
        let row = self.state.allocs.get(&alloc)?;
        let is_open_slot = row.key == run.job
            && run.slots().contains(&row.index)
            && !run.done.contains(&row.index);
        if !is_open_slot
            || row.is_complete() != succeeded
            || !row.phase().is_terminal()
            || !(row.run || succeeded)
        {
            return None;
        }
        let index = row.index;
        self.state.change_alloc(alloc, |row| row.run = false);
        Some(index)
    }

    fn live_run(&self, key: &WorkloadKey, number: u64) -> Option<JobRun> {
        self.state
            .run(key, number)
            .filter(|r| !r.phase.is_final())
            .map(|r| JobRun::clone(r))
    }

    /// Returns the workload and its spec, if it is a job that is not stopped.
    fn running_job(
        &self,
        key: &WorkloadKey,
    ) -> Result<(Workload, Arc<WorkloadSpec>), CommandError> {
        let workload = self.workload_for_update(key)?;
        let spec = self
            .state
            .release(key, workload.release)
            .map(|r| r.spec.clone());
        match spec.filter(|s| s.kind == Kind::Job) {
            None => Err(CommandError::NotAJob(key.clone())),
            Some(_) if workload.stopped => Err(CommandError::Stopped(key.clone())),
            Some(spec) => Ok((workload, spec)),
        }
    }

    fn check_run_limits(&self, key: &WorkloadKey, rules: &RunPolicy) -> Result<(), CommandError> {
        if self.state.live_runs(key).count() as u64
            >= u64::from(rules.active) + u64::from(rules.waiting)
        {
            return Err(CommandError::RunQueueFull {
                key: key.clone(),
                waiting: rules.waiting,
            });
        }
        if self.state.indexes.live_runs.len() >= RUNS_MAX {
            return Err(CommandError::TooMany {
                what: "runs that wait or are active".into(),
                limit: RUNS_MAX as u64,
            });
        }
        Ok(())
    }

    fn job_row(&self, key: &WorkloadKey) -> JobRow {
        self.state
            .job(key)
            .map_or_else(JobRow::default, |row| JobRow::clone(row))
    }

    fn put_job(&mut self, key: WorkloadKey, row: JobRow) {
        self.state.jobs.insert(key, Arc::new(row));
    }

    #[allow(clippy::too_many_arguments)] // Each argument is a column of the row.
    fn new_run(
        &mut self,
        key: &WorkloadKey,
        id: RunId,
        trigger: Trigger,
        release: u64,
        due: Option<&ScheduledTime>,
        params: BTreeMap<String, String>,
        payload: Option<Arc<Vec<u8>>>,
    ) {
        let mut row = self.job_row(key);
        row.newest += 1;
        let number = row.newest;
        self.put_job(key.clone(), row);
        self.state.put_run(JobRun {
            id,
            job: key.clone(),
            number,
            trigger,
            scheduled_for: due.map(|d| d.at),
            local: due.map(|d| d.local.clone()),
            release,
            phase: RunPhase::Waiting,
            first_index: 0,
            replicas: 0,
            done: imbl::OrdSet::new(),
            failures: 0,
            attempts: 0,
            retry_at: None,
            created_at: self.at,
            started_at: None,
            ended_at: None,
            reason: None,
            exit: None,
            params,
            payload,
        });
        let detail = match (trigger, due) {
            (_, Some(due)) => EventDetail::RunDue {
                number,
                at: due.local.clone(),
            },
            (Trigger::Deploy, None) => EventDetail::RunDeployed { number, release },
            _ => EventDetail::RunRequested(number),
        };
        self.event(EventKind::RunStarted, &key.to_string(), detail, None);
    }

    fn end_run(&mut self, mut run: JobRun, phase: RunPhase, reason: Option<Reason>) {
        run.phase = phase;
        run.ended_at = Some(self.at);
        run.payload = None;
        run.retry_at = None;
        // A successful run drops the failure reason of earlier attempts.
        run.reason = if phase == RunPhase::Succeeded {
            None
        } else {
            reason.clone()
        };
        let key = run.job.clone();
        let number = run.number;
        let may_fail_pipeline = run.trigger != Trigger::Schedule && phase == RunPhase::Failed;
        self.state.put_run(run);
        self.event(
            EventKind::RunEnded,
            &key.to_string(),
            EventDetail::RunEnded { number, phase },
            reason,
        );
        if may_fail_pipeline {
            self.fail_outdated_runs(&key.project);
        }
        let keep = self
            .state
            .workload(&key)
            .and_then(|w| self.state.release(&key, w.release))
            .map_or(1, |r| r.spec.job_runs().keep);
        let ended: Vec<u64> = self
            .state
            .runs_of(&key)
            .rev()
            .filter(|r| r.phase.is_final())
            .map(|r| r.number)
            .collect();
        for &old in ended.iter().skip(keep as usize) {
            self.state.remove_run(&key, old);
        }
    }

    /// Counts a placement as an attempt of its run.
    pub(super) fn count_attempt(&mut self, key: &WorkloadKey, index: u32) {
        if !self.state.jobs.contains_key(key) {
            return; // Most workloads are not jobs.
        }
        if let Some(run) = self.state.run_of_slot(key, index) {
            let mut run = JobRun::clone(run);
            run.attempts = run.attempts.saturating_add(1);
            self.state.put_run(run);
        }
    }

    /// Drops a job's row and all of its runs.
    pub(super) fn forget_job(&mut self, key: &WorkloadKey) {
        self.state.jobs.remove(key);
        let numbers: Vec<u64> = self.state.runs_of(key).map(|r| r.number).collect();
        for number in numbers {
            self.state.remove_run(key, number);
        }
    }
}

/// Validates a run's parameters and payload against the job's rules and the size limits.
pub fn check_input(
    rules: &RunPolicy,
    params: &BTreeMap<String, String>,
    payload: Option<&[u8]>,
) -> Result<(), CommandError> {
    let refuse = |why: RunInputError| Err(CommandError::RunInput(why));
    if let Some(missing) = rules.params.iter().find(|name| !params.contains_key(*name)) {
        return refuse(RunInputError::Missing(missing.clone()));
    }
    if let Some((unknown, _)) = params.iter().find(|(name, _)| !rules.params.contains(name)) {
        return refuse(RunInputError::Unknown(unknown.chars().take(64).collect()));
    }
    if let Some((invalid, _)) = params
        .iter()
        .find(|(_, value)| value.len() > PARAM_MAX || value.contains('\0'))
    {
        return refuse(RunInputError::InvalidValue {
            name: invalid.clone(),
        });
    }
    match (payload, rules.payload) {
        (None, PayloadRule::Required) => refuse(RunInputError::PayloadRequired),
        (Some(_), PayloadRule::Forbidden) => refuse(RunInputError::PayloadForbidden),
        (Some(payload), _) if payload.len() > PAYLOAD_MAX => {
            refuse(RunInputError::PayloadTooLarge {
                bytes: payload.len() as u64,
            })
        }
        _ => Ok(()),
    }
}
