//! Applies changes to preview environments. The state machine creates a preview's environment and quota itself, because
//! the pipeline's role must not be able to change them.

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::pipelines::{GitRef, PREVIEW_TEMPLATE_ENVIRONMENT, PipelineStatus};
use optimus_common::model::quotas::QuotaLimits;

use super::*;
use crate::pipelines::transitions::end_run;

impl Applier<'_> {
    pub(super) fn open_preview(&mut self, project: &Name, number: u64) -> ChangeResult {
        let settings = self
            .connected_repository(project)?
            .settings
            .previews
            .clone();
        let run = self.pipeline_run_for_update(project, number)?;
        let (_, stage) = run.current_stage().ok_or(PipelineError::Finished(number))?;
        if stage.spec.name == optimus_common::spec::pipeline::FORK_APPROVAL_STAGE {
            return Ok(self.unchanged());
        }
        let pull_request = run.pull_request.ok_or(PipelineError::InvalidRef)?;
        let key = EnvironmentKey {
            project: project.clone(),
            environment: preview_environment(pull_request.number),
        };
        let existing = self.state.preview(project, pull_request.number).cloned();
        match &existing {
            Some(preview) if preview.removing.is_some() => {
                return Err(PipelineError::PreviewRemoving(key.environment));
            }
            Some(_) => {}
            None if self.is_environment_taken(&key) => {
                return Err(PipelineError::EnvironmentTaken(key.environment));
            }
            None if self.state.previews(project).count() >= settings.max as usize => {
                return Err(PipelineError::TooManyPreviews(settings.max));
            }
            None if self.state.environments.len() >= ENVIRONMENTS_MAX => {
                return Ok(too_many("environments", ENVIRONMENTS_MAX as u64));
            }
            None => {}
        }
        let QuotaLimits {
            cpu,
            memory,
            disk,
            copies,
            devices,
        } = settings.quota;
        if let refused @ ApplyResult::Refused(_) = self.set_quota(
            quota_key(&key),
            Quota {
                cpu,
                memory,
                disk,
                replicas: copies,
                devices,
            },
        ) {
            return Ok(refused);
        }
        // The author is no longer trusted, so the preview loses the secrets that were copied to it.
        if pull_request.fork
            && existing
                .as_ref()
                .is_some_and(|preview| !preview.pull_request.fork)
            && self.state.had(Feature::PipelineTrust)
        {
            retain(&mut self.state.secrets, |secret, _| {
                secret.scope != key
                    || optimus_common::spec::database::password_owner(&secret.name).is_some()
            });
        }
        if existing.is_none() {
            let template = Name::new(PREVIEW_TEMPLATE_ENVIRONMENT)
                .ok()
                .and_then(|environment| {
                    self.state.environments.get(&EnvironmentKey {
                        project: project.clone(),
                        environment,
                    })
                });
            let mut rules = EnvironmentRules::default();
            // The variables can refer to secrets, which a fork does not receive.
            // With `inherit`, each run reads them instead.
            if let Some(template) =
                template.filter(|_| !pull_request.fork && settings.inherit != Some(true))
            {
                rules
                    .initial_variables
                    .clone_from(&template.rules.initial_variables);
                rules
                    .initial_build_variables
                    .clone_from(&template.rules.initial_build_variables);
            }
            self.set_environment(key.clone(), rules, None);
            self.pipeline_event(project, &format!("preview {} created", key.environment));
        }
        let preview = Preview {
            project: project.clone(),
            environment: key.environment,
            pull_request,
            url: existing.as_ref().and_then(|preview| preview.url.clone()),
            run: existing
                .as_ref()
                .map_or(number, |preview| preview.run.max(number)),
            created_at: existing.map_or(self.at, |preview| preview.created_at),
            expires_at: self.at + settings.expiry,
            removing: None,
        };
        self.state.pipelines.previews.insert(
            (project.clone(), preview.pull_request.number),
            Arc::new(preview),
        );
        Ok(self.done())
    }

    /// Returns whether a user has created anything under the name of a preview environment.
    fn is_environment_taken(&self, key: &EnvironmentKey) -> bool {
        self.state.environments.contains_key(key)
            || self.state.secrets_in(key).next().is_some()
            || self.state.quotas.contains_key(&quota_key(key))
            || self.state.volumes.keys().any(|volume| {
                volume.project == key.project && volume.environment == key.environment
            })
    }

    pub(super) fn close_pull_request(&mut self, project: &Name, number: u64) -> ChangeResult {
        if self.connected_repository(project)?.closed.contains(&number) {
            return Ok(self.unchanged());
        }
        self.stop_pipeline_work(project, "the pull request was closed", |pull_request| {
            pull_request == Some(number)
        });
        Ok(self.update_repository(project, None, |row| {
            if row.closed.len() >= CLOSED_PULL_REQUESTS_KEPT {
                row.closed.remove(0);
            }
            row.closed.push(number);
        }))
    }

    pub(super) fn expire_preview(&mut self, project: &Name, number: u64) -> ApplyResult {
        let has_expired = self
            .state
            .preview(project, number)
            .is_some_and(|row| row.removing.is_none() && row.expires_at <= self.at);
        let git_ref = GitRef::PullRequest { number };
        if !has_expired
            || self
                .state
                .pipeline_runs(project)
                .any(|run| run.git_ref == git_ref && run.is_live())
        {
            return self.unchanged();
        }
        self.stop_pipeline_work(project, "the preview expired", |pull_request| {
            pull_request == Some(number)
        });
        self.done()
    }

    pub(super) fn forget_preview(&mut self, project: &Name, number: u64) -> ApplyResult {
        let Some(reason) = self
            .state
            .preview(project, number)
            .and_then(|row| row.removing.clone())
        else {
            return self.unchanged();
        };
        let key = EnvironmentKey {
            project: project.clone(),
            environment: preview_environment(number),
        };
        let git_ref = GitRef::PullRequest { number };
        // A stage that has not been aborted yet may still create a workload.
        let is_aborting = self
            .state
            .pipeline_runs(project)
            .any(|run| run.git_ref == git_ref && run.aborting.is_some());
        if is_aborting
            || self
                .state
                .workloads_in(project, &key.environment)
                .next()
                .is_some()
        {
            return self.unchanged();
        }
        retain(&mut self.state.secrets, |secret, _| secret.scope != key);
        if !self.state.backup_keys.contains_key(&key) {
            self.state.data_keys.remove(&key);
        }
        self.state.quotas.remove(&quota_key(&key));
        // Only an open pull request can be pushed to again.
        if (self.state.repository(project)).is_none_or(|row| row.closed.contains(&number)) {
            retain(&mut self.state.removed_sites, |site, _| {
                EnvironmentKey::for_workload(site) != key
            });
        }
        self.state
            .pipelines
            .previews
            .remove(&(project.clone(), number));
        self.pipeline_event(
            project,
            &format!("preview {} removed: {reason}", key.environment),
        );
        if self.state.environments.contains_key(&key) {
            self.remove_environment(key);
        }
        self.done()
    }

    /// Cancels runs and marks previews for removal. `selects` receives the number of their pull request, if any.
    pub(super) fn stop_pipeline_work(
        &mut self,
        project: &Name,
        reason: &str,
        selects: impl Fn(Option<u64>) -> bool,
    ) {
        for mut run in self.unfinished_runs(project, |run| {
            selects(run.pull_request.as_ref().map(|request| request.number))
        }) {
            end_run(
                &mut run,
                self.at,
                PipelineStatus::Cancelled,
                reason.to_owned(),
            );
            self.put_pipeline_run(run);
        }
        let previews: Vec<Arc<Preview>> = self.state.previews(project).cloned().collect();
        for preview in previews.iter().filter(|preview| {
            preview.removing.is_none() && selects(Some(preview.pull_request.number))
        }) {
            let row = Preview {
                removing: Some(reason.to_owned()),
                ..Preview::clone(preview)
            };
            self.state
                .pipelines
                .previews
                .insert((project.clone(), row.pull_request.number), Arc::new(row));
        }
    }
}

fn quota_key(key: &EnvironmentKey) -> QuotaKey {
    QuotaKey {
        project: key.project.clone(),
        environment: Some(key.environment.clone()),
    }
}
