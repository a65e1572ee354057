//! Applies changes to pipelines. This file handles the connection, and its submodules runs, stages and previews.

mod late_failures;
mod previews;
mod runs;
mod stages;

use optimus_common::Name;
use optimus_common::model::pipelines::{RepositoryFailure, RepositorySettings};

use super::*;
use crate::state::audit::truncate_utf8;

type ChangeResult = Result<ApplyResult, PipelineError>;

impl Applier<'_> {
    pub(super) fn change_pipeline(
        &mut self,
        project: &Name,
        change: PipelineChange,
    ) -> ApplyResult {
        let result = self.dispatch_pipeline(project, change);
        self.finish_disconnect(project);
        result.unwrap_or_else(|error| ApplyResult::Refused(CommandError::Pipeline(error)))
    }

    fn dispatch_pipeline(&mut self, project: &Name, change: PipelineChange) -> ChangeResult {
        let at = self.at;
        match change {
            PipelineChange::Connect {
                settings,
                credentials,
                data_key,
                hook_id,
                by,
            } => Ok(self.connect_repository(project, settings, credentials, data_key, hook_id, by)),
            PipelineChange::Disconnect => self.disconnect_repository(project),
            PipelineChange::HookRegistered { hook_id } => {
                Ok(self.update_repository(project, None, |row| row.hook_id = Some(hook_id)))
            }
            PipelineChange::PinHostKeys {
                revision,
                known_hosts,
            } => Ok(self.update_repository(project, Some(revision), |row| {
                row.credentials.known_hosts.get_or_insert(known_hosts);
            })),
            PipelineChange::Polled { heads, .. } if heads.len() > POLLED_REFS_MAX => {
                Ok(too_many("polled refs", POLLED_REFS_MAX as u64))
            }
            PipelineChange::Polled { revision, heads } => {
                Ok(self.update_repository(project, Some(revision), |row| {
                    row.heads = Some(Arc::new(heads));
                    row.poll_failure = None;
                }))
            }
            PipelineChange::PollFailed { revision, error } => {
                Ok(self.update_repository(project, Some(revision), |row| {
                    set_failure(&mut row.poll_failure, at, Some(error))
                }))
            }
            PipelineChange::Start(request) => self.start_pipeline_run(project, request),
            PipelineChange::Stage {
                run,
                attempt,
                stage,
                step,
            } => {
                let run = self.pipeline_run_for_update(project, run)?;
                if run.attempt == attempt {
                    self.stage_step(run, stage, step)
                } else {
                    Ok(self.unchanged())
                }
            }
            PipelineChange::Cancel { run, by, reason } => {
                self.cancel_pipeline_run(project, run, &by, reason)
            }
            PipelineChange::Retry { run, stage, by } => {
                self.retry_pipeline_run(project, run, stage, &by)
            }
            PipelineChange::Approve {
                run,
                stage,
                by,
                reason,
            } => self.approve_stage(project, run, stage, by, reason),
            PipelineChange::Accept { run, names, by } => {
                self.accept_hazards(project, run, &names, &by)
            }
            PipelineChange::JobsRemoved { run } => {
                let mut run = self.pipeline_run_for_update(project, run)?;
                run.has_jobs &= run.is_live();
                Ok(self.put_pipeline_run(run))
            }
            PipelineChange::Reported {
                run,
                version,
                error,
            } => {
                let mut run = self.pipeline_run_for_update(project, run)?;
                run.reported_version = run.reported_version.max(version.min(run.status_version));
                self.update_repository(project, None, |row| {
                    set_failure(&mut row.report_failure, at, error)
                });
                self.put_pipeline_run(run);
                Ok(self.done())
            }
            PipelineChange::OpenPreview { run } => self.open_preview(project, run),
            PipelineChange::ClosePullRequest { number } => self.close_pull_request(project, number),
            PipelineChange::ExpirePreview { number } => Ok(self.expire_preview(project, number)),
            PipelineChange::ForgetPreview { number } => Ok(self.forget_preview(project, number)),
            PipelineChange::Commented {
                revision,
                number,
                comment,
                error,
            } => {
                let open: Vec<u64> = (self.state.previews(project))
                    .map(|preview| preview.pull_request.number)
                    .collect();
                Ok(self.update_repository(project, Some(revision), |row| {
                    row.comments.insert(number, comment);
                    let oldest = row.comments.keys().find(|number| !open.contains(number));
                    if let Some(oldest) = oldest
                        .copied()
                        .filter(|_| row.comments.len() > COMMENTS_KEPT)
                    {
                        row.comments.remove(&oldest);
                    }
                    set_failure(&mut row.comment_failure, at, error);
                }))
            }
        }
    }

    fn connect_repository(
        &mut self,
        project: &Name,
        settings: RepositorySettings,
        credentials: RepositoryCredentials,
        data_key: Option<WrappedDataKey>,
        hook_id: Option<u64>,
        by: String,
    ) -> ApplyResult {
        let previous = self.state.pipelines.repositories.get(project).cloned();
        if previous.is_none() && self.state.pipelines.repositories.len() >= CONNECTIONS_MAX {
            return too_many("connected repositories", CONNECTIONS_MAX as u64);
        }
        if settings.previews.max > PREVIEWS_MAX {
            return too_many("previews", u64::from(PREVIEWS_MAX));
        }
        if let Some(data_key) = data_key
            && let Err(refused) = self.ensure_data_key(&SecretScope::cluster(), data_key)
        {
            return refused;
        }
        let same_repository = previous
            .as_ref()
            .filter(|row| row.settings.url == settings.url && !row.disconnecting);
        if same_repository.is_none() {
            self.stop_pipeline_work(project, "another repository was connected", |_| true);
        } else if !settings.previews.enabled {
            self.stop_pipeline_work(project, "previews were turned off", |pull_request| {
                pull_request.is_some()
            });
        }
        let mut heads = same_repository.and_then(|row| row.heads.clone());
        // The head of a newly connected branch needs a run, even if a poll has seen it before.
        if let Some(heads) = &mut heads
            && same_repository
                .is_some_and(|row| row.settings.default_branch != settings.default_branch)
            && self.state.had(Feature::PipelineTrust)
        {
            Arc::make_mut(heads).remove(&format!("refs/heads/{}", settings.default_branch));
        }
        let row = Repository {
            project: project.clone(),
            settings,
            credentials,
            hook_id,
            connected_by: by,
            changed_at: self.at,
            revision: self.index,
            newest_run: previous.as_ref().map_or(0, |row| row.newest_run),
            heads,
            poll_failure: None,
            report_failure: None,
            // After a failure, the comments are found and written again with the new credentials.
            comments: same_repository
                .filter(|row| row.comment_failure.is_none())
                .map(|row| row.comments.clone())
                .unwrap_or_default(),
            comment_failure: None,
            deployed: previous
                .as_ref()
                .map(|row| row.deployed.clone())
                .unwrap_or_default(),
            closed: same_repository
                .map(|row| row.closed.clone())
                .unwrap_or_default(),
            disconnecting: false,
        };
        self.pipeline_event(
            project,
            &format!("repository {} connected", row.settings.url),
        );
        self.state
            .pipelines
            .repositories
            .insert(project.clone(), Arc::new(row));
        self.done()
    }

    fn disconnect_repository(&mut self, project: &Name) -> ChangeResult {
        let row = self
            .state
            .pipelines
            .repositories
            .get(project)
            .ok_or_else(|| PipelineError::NoRepository(project.clone()))?;
        if row.disconnecting {
            self.delete_pipeline_rows(project);
        } else {
            self.update_repository(project, None, |row| row.disconnecting = true);
            self.stop_pipeline_work(project, "the repository was disconnected", |_| true);
            self.pipeline_event(project, "repository disconnected");
        }
        Ok(self.done())
    }

    /// Deletes a disconnected repository once its pipeline has nothing left to clean up.
    fn finish_disconnect(&mut self, project: &Name) {
        let is_finished = self
            .state
            .pipelines
            .repositories
            .get(project)
            .is_some_and(|row| row.disconnecting)
            && self.state.previews(project).next().is_none()
            && self
                .state
                .pipeline_runs(project)
                .all(|run| !run.is_live() && !run.has_jobs);
        if is_finished {
            self.delete_pipeline_rows(project);
        }
    }

    fn delete_pipeline_rows(&mut self, project: &Name) {
        self.state.pipelines.repositories.remove(project);
        retain(&mut self.state.pipelines.runs, |(owner, _), _| {
            owner != project
        });
        retain(&mut self.state.pipelines.previews, |(owner, _), _| {
            owner != project
        });
    }

    fn connected_repository(&self, project: &Name) -> Result<Arc<Repository>, PipelineError> {
        self.state
            .repository(project)
            .cloned()
            .ok_or_else(|| PipelineError::NoRepository(project.clone()))
    }

    /// Changes the connection, unless it is gone or no longer has the given revision.
    fn update_repository(
        &mut self,
        project: &Name,
        revision: Option<u64>,
        change: impl FnOnce(&mut Repository),
    ) -> ApplyResult {
        let current = self
            .state
            .pipelines
            .repositories
            .get(project)
            .filter(|row| revision.is_none_or(|seen| seen == row.revision));
        let Some(current) = current else {
            return self.unchanged();
        };
        let mut row = Repository::clone(current);
        change(&mut row);
        if row == **current {
            return self.unchanged();
        }
        self.state
            .pipelines
            .repositories
            .insert(project.clone(), Arc::new(row));
        self.done()
    }

    fn pipeline_event(&mut self, project: &Name, message: &str) {
        self.event(
            EventKind::Pipeline,
            project.as_str(),
            EventDetail::Text(one_line(message)),
            None,
        );
    }
}

fn set_failure(failure: &mut Option<RepositoryFailure>, at: Timestamp, error: Option<String>) {
    let since = failure.as_ref().map_or(at, |failure| failure.since);
    *failure = error.map(|error| RepositoryFailure {
        since,
        error: bounded(&error),
    });
}

/// Truncates untrusted text, and replaces all control characters except line breaks.
fn bounded(text: &str) -> String {
    let mut text: String = text
        .chars()
        .take(PIPELINE_TEXT_MAX)
        .map(|c| if c.is_control() && c != '\n' { ' ' } else { c })
        .collect();
    truncate_utf8(&mut text, PIPELINE_TEXT_MAX);
    text
}

fn one_line(text: &str) -> String {
    bounded(text.lines().next().unwrap_or_default())
}
