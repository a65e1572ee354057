//! The context of one step: the run's current stage, its API identity, and the ways to record progress.

use std::sync::Arc;
use std::time::Duration;

use optimus_api_types::pipelines::{CI_ENVIRONMENT, PipelineStage, StageStatus};
use optimus_api_types::v1::Hazard;
use optimus_common::{Name, Timestamp, WorkloadKey};
use optimus_control_plane::store::Store;
use optimus_core::access::Scope;
use optimus_core::pipelines::authority::may_deploy;
use optimus_core::state::{
    ApplyResult, Command, PipelineChange, PipelineRun, Repository, StageRecord, StageStep, State,
    idempotent_request_id,
};

use crate::api::{CallError, Caller};
use crate::deps::PipelineDeps;
use crate::previews::confined_environment;

/// Maximum length in bytes of a text that is compared with its stored form. It is below the limit of the state, which
/// therefore stores it unchanged.
const TEXT_MAX: usize = 400;
/// Delay after a proposal that changed nothing, so that a repeated step cannot flood the Raft log.
const UNCHANGED_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(crate) enum StageError {
    /// The step is repeated.
    #[error("{0}")]
    Transient(String),
    /// The stage fails with this reason.
    #[error("{0}")]
    Failed(String),
    /// The stage waits until a user accepts these hazards.
    #[error("held for {}", Hazard::describe(.0))]
    Held(Vec<Hazard>),
}

pub(super) type StageResult<T = ()> = Result<T, StageError>;

impl From<CallError> for StageError {
    fn from(error: CallError) -> Self {
        if error.retryable {
            StageError::Transient(error.message)
        } else if !error.hazards.is_empty() {
            StageError::Held(error.hazards)
        } else {
            StageError::Failed(error.message)
        }
    }
}

/// A run's current or interrupted stage, in one snapshot of the state.
pub(crate) struct Stage {
    pub(super) deps: PipelineDeps,
    pub(super) state: Arc<State>,
    pub(super) repository: Arc<Repository>,
    pub(super) run: Arc<PipelineRun>,
    pub(super) position: u32,
}

impl Stage {
    /// Returns the stage that needs work, or `None` if the run is over.
    pub fn current(deps: &PipelineDeps, project: &Name, number: u64) -> Option<Self> {
        let state = deps.store.state();
        let repository = state.pipelines.repositories.get(project)?.clone();
        let run = state.pipeline_run(project, number)?.clone();
        let position = run
            .aborting
            .or_else(|| run.current_stage().map(|(position, _)| position))?;
        Some(Stage {
            deps: deps.clone(),
            state,
            repository,
            run,
            position,
        })
    }

    pub(super) fn record(&self) -> &PipelineStage {
        &self.run.stages[self.position as usize]
    }

    pub(super) fn checkpoint(&self, name: &str) -> Option<&str> {
        self.run.checkpoint(self.position, name)
    }

    pub(super) fn now(&self) -> Timestamp {
        self.deps.store.env.clock.now()
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.record()
            .deadline_at
            .is_some_and(|deadline| self.now() >= deadline)
    }

    /// Returns the environment that the stage deploys to or checks.
    pub(super) fn environment(&self) -> StageResult<&Name> {
        self.record()
            .spec
            .environment
            .as_ref()
            .ok_or_else(|| StageError::Failed("the stage has no environment".into()))
    }

    pub(super) fn workload_key(&self, environment: &Name, workload: &Name) -> WorkloadKey {
        WorkloadKey {
            project: self.run.project.clone(),
            environment: environment.clone(),
            workload: workload.clone(),
        }
    }

    /// Returns a caller with the connection's role, in the environments that the run may use.
    pub(super) fn caller(&self) -> Caller {
        let project = &self.run.project;
        let settings = &self.repository.settings;
        let scope = |environment: &Name| Scope::Environment(project.clone(), environment.clone());
        // A run that has lost its right to an environment must still abort its deployments there.
        let aborted = self
            .run
            .aborting
            .and(self.record().spec.environment.as_ref());
        let scopes = match confined_environment(&self.run) {
            Some(environment) => vec![scope(&environment)],
            None if settings.environments.is_empty() && settings.allowed_refs.is_empty() => {
                vec![Scope::Project(project.clone())]
            }
            None => self
                .state
                .environments
                .keys()
                .filter(|key| key.project == *project)
                .map(|key| &key.environment)
                .chain(&self.record().spec.environment)
                .filter(|environment| may_deploy(settings, &self.run.git_ref, environment))
                .chain(aborted)
                .chain([&job_environment(&self.run)])
                .map(scope)
                .collect(),
        };
        Caller::new(
            project,
            self.state.access.permissions(&settings.role),
            scopes,
        )
    }

    /// Run numbers start again when a repository is reconnected, so the key uses the index of the run's creation.
    fn idempotency_key(&self, action: &str) -> String {
        format!(
            "{}/{}/{}/{action}",
            self.run.created_index, self.run.attempt, self.position
        )
    }

    /// Returns a caller whose call takes effect once for each `action` of this attempt at the stage.
    pub(super) fn idempotent_caller(&self, action: &str) -> Caller {
        Caller {
            idempotency_key: Some(self.idempotency_key(action)),
            ..self.caller()
        }
    }

    /// Returns the result of `action` if it was committed, possibly by a previous leader that could not record it.
    pub(super) fn result_of<'s>(
        &self,
        state: &'s State,
        action: &str,
    ) -> StageResult<Option<&'s ApplyResult>> {
        let id = idempotent_request_id(&self.repository.identity(), &self.idempotency_key(action));
        match state.requests.get(&id).map(|stored| &stored.result) {
            Some(ApplyResult::Refused(refusal)) => Err(StageError::Failed(refusal.to_string())),
            result => Ok(result),
        }
    }

    pub(super) async fn propose(&self, step: StageStep) -> StageResult {
        let change = PipelineChange::Stage {
            run: self.run.number,
            attempt: self.run.attempt,
            stage: self.position,
            step,
        };
        propose(&self.deps.store, &self.run.project, change).await
    }

    pub(super) async fn add(&self, record: StageRecord) -> StageResult {
        self.propose(StageStep::Record(record)).await
    }

    /// Adds a line to the stage's log, unless it is the last line already.
    pub(super) async fn note(&self, text: String) -> StageResult {
        let text = storable(&text);
        if self
            .record()
            .notes
            .last()
            .is_some_and(|last| last.text == text)
        {
            return Ok(());
        }
        self.add(StageRecord {
            notes: vec![text],
            ..StageRecord::default()
        })
        .await
    }

    pub(super) async fn set_checkpoint(
        &self,
        name: &str,
        value: String,
        notes: Vec<String>,
    ) -> StageResult {
        self.add(StageRecord {
            notes,
            checkpoints: [(name.to_owned(), storable(&value))].into(),
            ..StageRecord::default()
        })
        .await
    }

    /// Marks the stage as waiting for a protected or frozen environment, or as running again.
    pub(super) async fn set_hold(&self, reason: Option<String>) -> StageResult {
        let reason = reason.as_deref().map(storable);
        let current = self
            .record()
            .reason
            .as_ref()
            .filter(|_| self.record().status == StageStatus::Waiting);
        if current == reason.as_ref() {
            Ok(())
        } else {
            self.propose(StageStep::Hold { reason }).await
        }
    }
}

/// Returns the environment of a run's jobs.
pub(super) fn job_environment(run: &PipelineRun) -> Name {
    confined_environment(run)
        .unwrap_or_else(|| Name::new(CI_ENVIRONMENT).expect("the constant is a valid name"))
}

/// Commits a change, and waits until this server's state includes it.
pub(super) async fn propose(store: &Store, project: &Name, change: PipelineChange) -> StageResult {
    let command = Command::Pipeline {
        project: project.clone(),
        change,
    };
    match Box::pin(store.propose_as_leader(command))
        .await
        .map_err(|error| StageError::Transient(error.to_string()))?
    {
        ApplyResult::Refused(refusal) => return Err(StageError::Failed(refusal.to_string())),
        ApplyResult::Unchanged { .. } => store.env.clock.sleep(UNCHANGED_DELAY).await,
        ApplyResult::Done { index } | ApplyResult::Deployed { index, .. } => {
            let mut applied = store.applied();
            while store.state().index < index && applied.changed().await.is_ok() {}
        }
    }
    Ok(())
}

/// Returns `text` as one line of bounded length.
fn storable(text: &str) -> String {
    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || c.is_control())
        .filter(|word| !word.is_empty())
        .collect();
    let line = words.join(" ");
    let kept: String = line
        .char_indices()
        .take_while(|(at, _)| *at < TEXT_MAX)
        .map(|(_, c)| c)
        .collect();
    kept.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_text_is_one_bounded_line() {
        assert_eq!(
            storable(" build failed:\n\tstep 2\u{1b}\r\n"),
            "build failed: step 2"
        );
        assert_eq!(storable(&"é".repeat(TEXT_MAX)), "é".repeat(TEXT_MAX / 2));
    }
}
