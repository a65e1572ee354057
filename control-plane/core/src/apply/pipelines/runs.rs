//! Applies changes to whole pipeline runs: starting, cancelling, retrying, approving and evicting them.

use std::collections::BTreeMap;

use optimus_common::commit::is_commit_hash;
use optimus_common::model::hazard::{Hazard, HazardName, HazardNames};
use optimus_common::model::pipelines::{
    GitRef, PipelineStatus, PipelineTrigger, PullRequestInfo, StageStatus,
};
use optimus_common::spec::pipeline::FORK_APPROVAL_STAGE;
use optimus_common::spec::pipeline::{StageKind, StageSpec};

use super::*;
use crate::pipelines::transitions::{
    add_note, advance, end_run, end_stage, hold_stage, pending_stage,
};
use crate::pipelines::{is_duplicate, retry_position};

impl Applier<'_> {
    pub(super) fn start_pipeline_run(
        &mut self,
        project: &Name,
        request: NewPipelineRun,
    ) -> ChangeResult {
        let repository = self.connected_repository(project)?;
        if !is_valid(&request) {
            return Err(PipelineError::InvalidRef);
        }
        if let GitRef::PullRequest { number } = request.git_ref {
            // Only a webhook delivery can be older than the closing of its pull request.
            let is_late = request.trigger == PipelineTrigger::Webhook
                && !request.reopened
                && repository.closed.contains(&number);
            if is_late || !repository.settings.previews.enabled {
                return Ok(self.unchanged());
            }
            self.update_repository(project, None, |row| {
                row.closed.retain(|closed| *closed != number)
            });
        }
        if is_duplicate(self.state, project, &request) {
            return Ok(self.unchanged());
        }
        Ok(self.create_pipeline_run(&repository, request))
    }

    pub(super) fn create_pipeline_run(
        &mut self,
        repository: &Repository,
        request: NewPipelineRun,
    ) -> ApplyResult {
        let NewPipelineRun {
            git_ref,
            sha,
            pull_request,
            reopened: _,
            trigger,
            by,
        } = request;
        let project = &repository.project;
        let number = repository.newest_run + 1;
        // Only the newest run of a ref fetches its head, so that a later run never has an older commit.
        let is_replaced = |run: &PipelineRun| {
            run.git_ref == git_ref && run.source.is_none() && !run.is_requested()
        };
        let replaced = self.unfinished_runs(project, is_replaced);
        if replaced.is_empty() && self.has_too_many_runs(project, pull_request.is_some()) {
            return too_many("unfinished pipeline runs", PIPELINE_RUNS_LIVE_MAX as u64);
        }
        for run in replaced {
            self.supersede_run(run, number);
        }
        let approval = StageSpec {
            name: FORK_APPROVAL_STAGE.to_owned(),
            ..StageSpec::new(StageKind::Approve)
        };
        let approval = pull_request
            .as_ref()
            .is_some_and(|request| request.fork)
            .then_some(approval);
        let sanitize = |request: PullRequestInfo| PullRequestInfo {
            title: one_line(&request.title),
            author: one_line(&request.author),
            branch: one_line(&request.branch),
            ..request
        };
        self.update_repository(project, None, |row| row.newest_run = number);
        self.put_pipeline_run(PipelineRun {
            project: project.clone(),
            number,
            attempt: 1,
            git_ref,
            pull_request: pull_request.map(sanitize),
            announced: sha,
            commit: None,
            source: None,
            trigger,
            started_by: by,
            retried_by: None,
            status: PipelineStatus::Queued,
            reason: None,
            stages: approval
                .into_iter()
                .chain([StageSpec::new(StageKind::Source)])
                .map(pending_stage)
                .collect(),
            checkpoints: BTreeMap::new(),
            aborting: None,
            has_jobs: false,
            created_at: self.at,
            ended_at: None,
            created_index: self.index,
            revision: self.index,
            status_version: 0,
            reported_version: 0,
        })
    }

    fn has_too_many_runs(&self, project: &Name, pull_requests: bool) -> bool {
        let live = self
            .state
            .pipeline_runs(project)
            .filter(|run| run.is_live() && run.pull_request.is_some() == pull_requests);
        live.count() >= PIPELINE_RUNS_LIVE_MAX
    }

    pub(super) fn cancel_pipeline_run(
        &mut self,
        project: &Name,
        number: u64,
        by: &str,
        reason: Option<String>,
    ) -> ChangeResult {
        let mut run = self.pipeline_run_for_update(project, number)?;
        match run.status {
            PipelineStatus::Cancelled => return Ok(self.unchanged()),
            status if status.is_final() => return Err(PipelineError::Finished(number)),
            _ => end_run(
                &mut run,
                self.at,
                PipelineStatus::Cancelled,
                decision("cancelled", by, reason),
            ),
        }
        Ok(self.put_pipeline_run(run))
    }

    pub(super) fn retry_pipeline_run(
        &mut self,
        project: &Name,
        number: u64,
        stage: Option<String>,
        by: &str,
    ) -> ChangeResult {
        let repository = self.connected_repository(project)?;
        let mut run = self.pipeline_run_for_update(project, number)?;
        let from = retry_position(self.state, &repository, &run, stage.as_deref())?;
        if self.has_too_many_runs(project, run.pull_request.is_some()) {
            return Ok(too_many(
                "unfinished pipeline runs",
                PIPELINE_RUNS_LIVE_MAX as u64,
            ));
        }
        if let Some(source) = run
            .stages
            .iter()
            .position(|stage| stage.spec.kind == StageKind::Source)
            .filter(|source| from <= *source)
        {
            run.stages.truncate(source + 1);
            run.source = None;
        }
        for stage in &mut run.stages[from..] {
            *stage = pending_stage(stage.spec.clone());
        }
        add_note(
            &mut run.stages[from],
            self.at,
            decision("retried", by, None),
        );
        run.checkpoints
            .retain(|position, _| (*position as usize) < from);
        run.attempt += 1;
        if self.state.had(Feature::PipelineTrust) {
            run.retried_by = Some(by.to_owned());
        }
        run.status = PipelineStatus::Queued;
        run.ended_at = None;
        Ok(self.put_pipeline_run(run))
    }

    pub(super) fn approve_stage(
        &mut self,
        project: &Name,
        number: u64,
        name: Option<String>,
        by: String,
        reason: Option<String>,
    ) -> ChangeResult {
        let mut run = self.pipeline_run_for_update(project, number)?;
        let at = self.at;
        let waiting = run.stages.iter_mut().find(|stage| {
            stage.spec.kind == StageKind::Approve && stage.status == StageStatus::Waiting
        });
        let stage = waiting
            .filter(|stage| {
                name.is_none_or(|name| name == stage.spec.name)
                    && stage.deadline_at.is_none_or(|deadline| at < deadline)
            })
            .ok_or(PipelineError::NoApprovalPending(number))?;
        add_note(stage, at, decision("approved", &by, reason));
        stage.approved_by = Some(by);
        end_stage(stage, at, StageStatus::Succeeded, None);
        Ok(self.put_pipeline_run(run))
    }

    pub(super) fn accept_hazards(
        &mut self,
        project: &Name,
        number: u64,
        names: &HazardNames,
        by: &str,
    ) -> ChangeResult {
        let mut run = self.pipeline_run_for_update(project, number)?;
        let held = Hazard::names(run.hazards());
        let Some((position, _)) = run.current_stage().filter(|_| !held.is_empty()) else {
            return Err(PipelineError::NotHeld(number));
        };
        let listed = HazardName::join(&held);
        if !held.is_subset(names) {
            return Err(PipelineError::OtherHazards {
                run: number,
                names: listed,
            });
        }
        let stage = &mut run.stages[position as usize];
        add_note(
            stage,
            self.at,
            decision(&format!("{listed} accepted"), by, None),
        );
        hold_stage(stage, self.at, None);
        stage.accepted.extend(held);
        stage.hazards.clear();
        // These deployments have ended without starting.
        stage.releases.clear();
        Ok(self.put_pipeline_run(run))
    }

    pub(super) fn supersede_run(&mut self, mut run: PipelineRun, by: u64) -> ApplyResult {
        end_run(
            &mut run,
            self.at,
            PipelineStatus::Superseded,
            format!("superseded by run {by}"),
        );
        self.put_pipeline_run(run)
    }

    pub(super) fn unfinished_runs(
        &self,
        project: &Name,
        filter: impl Fn(&PipelineRun) -> bool,
    ) -> Vec<PipelineRun> {
        self.state
            .pipeline_runs(project)
            .filter(|run| !run.status.is_final() && filter(run))
            .map(|run| PipelineRun::clone(run))
            .collect()
    }

    pub(super) fn pipeline_run_for_update(
        &self,
        project: &Name,
        run: u64,
    ) -> Result<PipelineRun, PipelineError> {
        let row =
            self.state
                .pipeline_run(project, run)
                .ok_or_else(|| PipelineError::NoSuchRun {
                    project: project.clone(),
                    run,
                })?;
        Ok(PipelineRun::clone(row))
    }

    /// Stores a run after deriving its status from its stages. Every change to a run goes through here.
    pub(super) fn put_pipeline_run(&mut self, mut run: PipelineRun) -> ApplyResult {
        advance(&mut run, self.at);
        if run.status == PipelineStatus::Waiting
            && let Some(newer) = crate::pipelines::successor(self.state, &run)
        {
            return self.supersede_run(run, newer);
        }
        let before = self.state.pipeline_run(&run.project, run.number).cloned();
        if before.as_ref().is_some_and(|old| old.status != run.status) {
            run = self.failed_late(&run).unwrap_or(run);
        }
        if before.as_deref() == Some(&run) {
            return self.unchanged();
        }
        let statuses = |run: &PipelineRun| {
            (
                run.status,
                run.stages
                    .iter()
                    .map(|stage| stage.status)
                    .collect::<Vec<_>>(),
            )
        };
        if before.as_deref().map(statuses) != Some(statuses(&run)) {
            run.status_version += 1;
        }
        if let Some(message) = event_message(before.as_deref(), &run) {
            self.pipeline_event(
                &run.project,
                &format!("pipeline run {} of {} {message}", run.number, run.git_ref),
            );
        }
        run.revision = self.index;
        let project = run.project.clone();
        let has_ended = !run.is_live();
        self.state
            .pipelines
            .runs
            .insert((project.clone(), run.number), Arc::new(run));
        if has_ended {
            self.evict_pipeline_runs(&project);
        }
        self.done()
    }

    /// Evicts the oldest finished runs. Skipped runs, pull requests and pushes are counted separately, so that one kind
    /// cannot displace the history of another.
    fn evict_pipeline_runs(&mut self, project: &Name) {
        let mut skipped = 0;
        let mut pull_requests = 0;
        let mut pushes = 0;
        let mut evicted = Vec::new();
        for run in self
            .state
            .pipeline_runs(project)
            .rev()
            .filter(|run| !run.is_live())
        {
            let (count, kept) = match (run.did_nothing(), &run.pull_request) {
                (true, _) => (&mut skipped, SKIPPED_RUNS_KEPT),
                (false, Some(_)) => (&mut pull_requests, PIPELINE_RUNS_KEPT),
                (false, None) => (&mut pushes, PIPELINE_RUNS_KEPT),
            };
            *count += 1;
            // The row is the only record of a run's jobs, so it is kept longer while they exist.
            let kept = if run.has_jobs { 2 * kept } else { kept };
            if *count > kept {
                evicted.push((project.clone(), run.number));
            }
        }
        for key in evicted {
            self.state.pipelines.runs.remove(&key);
        }
    }
}

fn is_valid(request: &NewPipelineRun) -> bool {
    let is_valid_ref = match (&request.git_ref, &request.pull_request) {
        (GitRef::Branch { name } | GitRef::Tag { name }, None) => {
            (1..=REF_NAME_MAX).contains(&name.len()) && !name.contains(char::is_control)
        }
        (GitRef::PullRequest { number }, Some(pull)) => {
            pull.number == *number && (!pull.fork || request.sha.is_some())
        }
        _ => false,
    };
    is_valid_ref && request.sha.as_deref().is_none_or(is_commit_hash)
}

/// Describes a user's decision, such as `approved by user ana: looks good`.
fn decision(action: &str, by: &str, reason: Option<String>) -> String {
    one_line(&format!(
        "{action} by {by}{}",
        reason
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default()
    ))
}

/// Returns the end of the event's message if a run has started, begun to wait, or ended.
fn event_message(before: Option<&PipelineRun>, run: &PipelineRun) -> Option<String> {
    if run.did_nothing() {
        return None;
    }
    let has_new_status = before.is_none_or(|before| before.status != run.status);
    if has_new_status && (run.status.is_final() || run.status == PipelineStatus::Waiting) {
        let reason = run
            .reason
            .as_ref()
            .map(|reason| format!(" ({})", one_line(reason)))
            .unwrap_or_default();
        return Some(format!("{}{reason}", run.status.as_str()));
    }
    let commit = run
        .commit
        .as_ref()
        .filter(|_| run.source.is_some() && before.is_some_and(|before| before.source.is_none()))?;
    Some(format!("started at commit {}", commit.short()))
}
