//! Applies the runner's progress in a stage. A step that no longer fits the run changes nothing, so a former leader
//! and repeated proposals are harmless.

use optimus_common::artifact::Digest;
use optimus_common::commit::CommitInfo;
use optimus_common::model::hazard::Hazard;
use optimus_common::model::pipelines::{PipelineStatus, PipelineTrigger, StageStatus};
use optimus_common::spec::pipeline::STAGES_MAX;
use optimus_common::spec::pipeline::{StageKind, StageSpec};

use super::*;
use crate::pipelines::transitions::{
    add_note, begin_stage, end_run, end_stage, hold_stage, pending_stage,
};
use crate::pipelines::{StageGate, duplicated_run, stage_gate};

impl Applier<'_> {
    pub(super) fn stage_step(
        &mut self,
        mut run: PipelineRun,
        position: u32,
        step: StageStep,
    ) -> ChangeResult {
        let at = self.at;
        let is_current = run
            .current_stage()
            .is_some_and(|(current, _)| current == position);
        let is_aborting = run.aborting == Some(position);
        let Some(stage) = run
            .stages
            .get_mut(position as usize)
            .filter(|_| is_current || is_aborting)
        else {
            return Ok(self.unchanged());
        };
        let kind = stage.spec.kind;
        let is_active = stage.status.is_active();
        match step {
            StageStep::Record(record) => return Ok(self.record_stage(run, position, record)),
            StageStep::Aborted => run.aborting = None,
            _ if is_aborting => {}
            StageStep::Begin if !is_active => return Ok(self.begin_current_stage(run, position)),
            StageStep::Hold { reason } if is_active && kind != StageKind::Approve => {
                hold_stage(stage, at, reason.as_deref().map(bounded))
            }
            StageStep::Hazards(hazards) if is_active && kind.deploys() => {
                let reason = bounded(&format!("held for {}", Hazard::describe(&hazards)));
                add_note(stage, at, reason.clone());
                hold_stage(stage, at, Some(reason));
                stage.hazards = hazards;
            }
            StageStep::Fetched {
                commit,
                source,
                stages,
            } if is_active && kind == StageKind::Source => {
                return self.complete_source(run, position, commit, source, stages);
            }
            StageStep::Skip { commit, reason } if kind == StageKind::Source => {
                run.commit = commit.map(sanitized).or(run.commit);
                end_run(&mut run, at, PipelineStatus::Skipped, bounded(&reason));
            }
            StageStep::Succeed
                if is_active && !matches!(kind, StageKind::Source | StageKind::Approve) =>
            {
                end_stage(stage, at, StageStatus::Succeeded, None);
            }
            StageStep::Withdraw { reason, head } => {
                return Ok(self.withdraw_run(run, position, &reason, head));
            }
            StageStep::Fail { reason } => {
                end_run(&mut run, at, PipelineStatus::Failed, bounded(&reason));
                // The runner reports a failure only after it has stopped the stage's work.
                run.aborting = None;
            }
            StageStep::TimeOut if stage.deadline_at.is_some_and(|deadline| at >= deadline) => {
                let waited = at.since(stage.started_at.unwrap_or(at));
                let reason = format!(
                    "stage {} timed out after {}",
                    stage.spec.name,
                    Span::secs(waited.0 / 1000)
                );
                end_run(&mut run, at, PipelineStatus::Failed, reason);
            }
            _ => {}
        }
        Ok(self.put_pipeline_run(run))
    }

    fn begin_current_stage(&mut self, mut run: PipelineRun, position: u32) -> ApplyResult {
        let gate = stage_gate(self.state, &run);
        let stage = &mut run.stages[position as usize];
        match gate {
            StageGate::Overtaken { run: later } => return self.supersede_run(run, later),
            StageGate::Busy { run: holder } => {
                stage.reason = Some(format!(
                    "waiting for run {holder}, which is using the environment"
                ))
            }
            StageGate::Open => {
                begin_stage(stage, self.at);
                run.has_jobs |= matches!(
                    stage.spec.kind,
                    StageKind::Build | StageKind::Test | StageKind::Check
                );
                if let Some(environment) = stage
                    .spec
                    .environment
                    .clone()
                    .filter(|_| stage.spec.kind.deploys())
                {
                    self.update_repository(&run.project, None, |row| {
                        remember_deployment(row, environment, run.number)
                    });
                }
            }
        }
        self.put_pipeline_run(run)
    }

    fn complete_source(
        &mut self,
        mut run: PipelineRun,
        position: u32,
        commit: CommitInfo,
        source: Digest,
        stages: Vec<StageSpec>,
    ) -> ChangeResult {
        // The cluster adds `build` and, for a pull request, `preview`.
        if stages.len() > STAGES_MAX + 2 {
            return Ok(too_many("stages", STAGES_MAX as u64));
        }
        let commit = sanitized(commit);
        if !run.may_use_commit(&commit.sha) {
            return self.request_new_approval(run, commit.sha);
        }
        run.commit = Some(commit);
        if let Some(earlier) = duplicated_run(self.state, &run) {
            end_run(
                &mut run,
                self.at,
                PipelineStatus::Skipped,
                format!("run {earlier} has the same commit"),
            );
            return Ok(self.put_pipeline_run(run));
        }
        end_stage(
            &mut run.stages[position as usize],
            self.at,
            StageStatus::Succeeded,
            None,
        );
        run.stages.extend(stages.into_iter().map(pending_stage));
        run.source = Some(source);
        let is_outdated = |other: &PipelineRun| {
            other.git_ref == run.git_ref
                && other.number < run.number
                && other.status != PipelineStatus::Running
        };
        for other in self.unfinished_runs(&run.project, is_outdated) {
            self.supersede_run(other, run.number);
        }
        Ok(self.put_pipeline_run(run))
    }

    fn withdraw_run(
        &mut self,
        mut run: PipelineRun,
        position: u32,
        reason: &str,
        head: Option<String>,
    ) -> ApplyResult {
        let project = run.project.clone();
        let successor = head.map(|head| NewPipelineRun {
            git_ref: run.git_ref.clone(),
            sha: Some(head),
            pull_request: run.pull_request.clone(),
            reopened: false,
            trigger: PipelineTrigger::Poll,
            by: None,
        });
        run.checkpoints
            .entry(position)
            .or_default()
            .insert(PipelineRun::WITHDRAWN.to_owned(), String::new());
        end_run(
            &mut run,
            self.at,
            PipelineStatus::Superseded,
            bounded(reason),
        );
        let result = self.put_pipeline_run(run);
        if let Some(successor) = successor {
            // If the run is refused, the next poll starts it.
            let _ = self.start_pipeline_run(&project, successor);
        }
        result
    }

    /// Replaces the run of a fork whose head is no longer the approved commit.
    fn request_new_approval(&mut self, run: PipelineRun, sha: String) -> ChangeResult {
        let repository = self.connected_repository(&run.project)?;
        let git_ref = run.git_ref.clone();
        let pull_request = run.pull_request.clone();
        let trigger = run.trigger;
        self.supersede_run(run, repository.newest_run + 1);
        self.create_pipeline_run(
            &repository,
            NewPipelineRun {
                git_ref,
                sha: Some(sha),
                pull_request,
                reopened: false,
                trigger,
                by: None,
            },
        );
        Ok(self.done())
    }

    fn record_stage(
        &mut self,
        mut run: PipelineRun,
        position: u32,
        record: StageRecord,
    ) -> ApplyResult {
        let StageRecord {
            notes,
            builds,
            jobs,
            releases,
            url,
            checkpoints,
            commit,
        } = record;
        if let Some(commit) =
            commit.filter(|commit| run.source.is_none() && run.may_use_commit(&commit.sha))
        {
            run.commit = Some(sanitized(commit));
        }
        if !checkpoints.is_empty() {
            run.checkpoints
                .entry(position)
                .or_default()
                .extend(checkpoints);
        }
        let stage = &mut run.stages[position as usize];
        for note in notes {
            add_note(stage, self.at, bounded(&note));
        }
        upsert(&mut stage.builds, builds, |old, new| {
            old.workload == new.workload
        });
        upsert(&mut stage.jobs, jobs, |old, new| old.key == new.key);
        upsert(&mut stage.releases, releases, |old, new| {
            old.workload == new.workload
        });
        if let Some(url) = url {
            stage.url = Some(one_line(&url));
        }
        let counts = [
            stage.builds.len(),
            stage.jobs.len(),
            stage.releases.len(),
            run.checkpoints.get(&position).map_or(0, |all| all.len()),
        ];
        if counts.into_iter().any(|count| count > STAGE_RECORDS_MAX) {
            return too_many("records of a stage", STAGE_RECORDS_MAX as u64);
        }
        self.label_releases(&run, position);
        if let Some((request, url)) = run
            .pull_request
            .as_ref()
            .zip(run.stages[position as usize].url.clone())
            && let Some(preview) = self
                .state
                .pipelines
                .previews
                .get_mut(&(run.project.clone(), request.number))
        {
            Arc::make_mut(preview).url = Some(url);
        }
        self.put_pipeline_run(run)
    }

    /// Labels the releases that a stage created with the run's commit. The label is outside the spec, so it restarts
    /// no replica.
    fn label_releases(&mut self, run: &PipelineRun, position: u32) {
        let stage = &run.stages[position as usize];
        let Some((environment, commit)) = stage.spec.environment.as_ref().zip(run.commit.as_ref())
        else {
            return;
        };
        let commit = Arc::new(commit.clone());
        for release in stage
            .releases
            .iter()
            .filter(|release| stage.spec.kind.deploys() && release.deployment.is_some())
        {
            let key = WorkloadKey {
                project: run.project.clone(),
                environment: environment.clone(),
                workload: release.workload.clone(),
            };
            if let Some(row) = self
                .state
                .releases
                .get_mut(&(key, release.release))
                .filter(|row| row.commit.as_ref() != Some(&commit))
            {
                Arc::make_mut(row).commit = Some(commit.clone());
            }
        }
    }
}

/// Records the latest run that deploys to an environment. When the table is full, the oldest entry is dropped.
fn remember_deployment(repository: &mut Repository, environment: Name, run: u64) {
    repository.deployed.insert(environment, run);
    if repository.deployed.len() > DEPLOYED_ENVIRONMENTS_KEPT
        && let Some(oldest) = repository
            .deployed
            .iter()
            .min_by_key(|(_, run)| **run)
            .map(|(environment, _)| environment.clone())
    {
        repository.deployed.remove(&oldest);
    }
}

fn sanitized(commit: CommitInfo) -> CommitInfo {
    CommitInfo {
        sha: one_line(&commit.sha),
        author: one_line(&commit.author),
        message: one_line(&commit.message),
        working_tree: None,
    }
}

/// Adds items to a list, replacing those that describe the same object.
fn upsert<T>(list: &mut Vec<T>, items: Vec<T>, is_same: impl Fn(&T, &T) -> bool) {
    for item in items {
        match list.iter().position(|old| is_same(old, &item)) {
            Some(position) => list[position] = item,
            None => list.push(item),
        }
    }
}
