//! Returns an environment to the releases from before the run, after a failed check or deployment.

use std::collections::BTreeMap;

use optimus_api_types::pipelines::{PipelineStage, StageKind};
use optimus_api_types::v1::{DeploymentActionRequest, DeploymentPhase};
use optimus_common::{Name, WorkloadKey};
use optimus_core::state::State;

use super::context::{Stage, StageError, StageResult};

/// The checkpoint that holds the reason why the stage failed, while its environment is rolled back.
const FAILURE: &str = "failure";
/// The checkpoint that counts the changes that have been handled. Release 0.3.0 stored `true` for all of them.
const REQUESTED: &str = "rollback requested";

/// The change that a run made to one workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Change {
    /// `None` if the workload was new or stopped.
    from: Option<u64>,
    to: u64,
}

/// Returns the combined changes of `stages` to an environment, by workload.
fn changes(stages: &[PipelineStage], environment: &Name) -> BTreeMap<Name, Change> {
    let mut changes = BTreeMap::new();
    let deployed = stages
        .iter()
        .filter(|stage| stage.spec.environment.as_ref() == Some(environment))
        .flat_map(|stage| &stage.releases);
    for release in deployed.filter(|release| release.deployment.is_some()) {
        changes
            .entry(release.workload.clone())
            .or_insert(Change {
                from: release.previous,
                to: release.release,
            })
            .to = release.release;
    }
    changes
}

/// The state of a workload that the run changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    /// It has the run's release.
    Live,
    Returning,
    /// It has left the run's release, never got it, or does not run.
    Undone,
    /// Its rollback failed, or a user has changed it since.
    Stuck,
}

/// Compares specs and records instead of numbers, because a restart and a rollback can both create a release.
fn status(state: &State, key: &WorkloadKey, change: Change) -> Status {
    let Some(workload) = state.workload(key).filter(|row| !row.stopped) else {
        return Status::Undone;
    };
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let phase = newest.map(|row| row.phase);
    if phase == Some(DeploymentPhase::RollingBack) || state.pending_rollbacks.contains_key(key) {
        return Status::Returning;
    }
    let runs = |release: u64| state.are_equivalent(key, workload.release, release);
    let is_back = change.from.is_some_and(runs);
    if runs(change.to) && !is_back {
        return Status::Live;
    }
    let was_left = state
        .release_record(key, change.to)
        .is_some_and(|record| record.left.is_some());
    let never_started = state.release(key, change.to).is_some_and(|row| row.held);
    match phase {
        _ if never_started => Status::Undone,
        _ if !is_back && !was_left => Status::Stuck,
        Some(DeploymentPhase::Failed) => Status::Stuck,
        Some(phase) if !phase.is_final() => Status::Returning,
        _ => Status::Undone,
    }
}

/// Returns the reason why the stage is rolling back.
pub(super) fn cause(stage: &Stage) -> Option<&str> {
    stage.checkpoint(FAILURE)
}

/// Records a failure. Later steps roll back, and then fail the stage.
pub(super) async fn begin(stage: &Stage, reason: String) -> StageResult {
    stage
        .set_checkpoint(FAILURE, reason.clone(), vec![reason])
        .await
}

/// Advances the rollback. Returns its outcome once it has ended.
pub(super) async fn advance(stage: &Stage) -> StageResult<Option<String>> {
    let environment = stage.environment()?;
    let state = &stage.state;
    let changes = ordered_changes(stage, environment);
    if changes.is_empty() {
        return Ok(Some(format!(
            "this run changed nothing in {environment}, so nothing was rolled back"
        )));
    }
    // A first deployment stays in place with its dependencies, so that its failure can be inspected.
    if !is_check(stage) && changes.iter().all(|(_, change)| change.from.is_none()) {
        return Ok(Some(format!(
            "this run replaced no release in {environment}, so nothing was rolled back"
        )));
    }
    let handled = stage
        .checkpoint(REQUESTED)
        .map_or(0, |count| count.parse().unwrap_or(usize::MAX));
    // A step makes one request, because a rollback takes the other members of its unit along, in their own order.
    for (n, (key, change)) in changes.iter().enumerate().skip(handled) {
        let rejects = is_check(stage) && change.from.is_some();
        match status(state, key, *change) {
            Status::Returning => return Ok(None),
            Status::Undone | Status::Stuck if !rejects => continue,
            Status::Live | Status::Undone | Status::Stuck => {}
        }
        let note = request(stage, key, *change).await?;
        stage
            .set_checkpoint(REQUESTED, (n + 1).to_string(), vec![note])
            .await?;
        return Ok(None);
    }
    let mut remaining = Vec::new();
    for (key, change) in &changes {
        match status(state, key, *change) {
            Status::Returning => return Ok(None),
            Status::Live | Status::Stuck => remaining.push(key.workload.as_str()),
            Status::Undone => {}
        }
    }
    Ok(Some(match remaining.is_empty() {
        true => format!("{environment} was rolled back"),
        false => format!("not rolled back in {environment}: {}", remaining.join(", ")),
    }))
}

fn is_check(stage: &Stage) -> bool {
    stage.record().spec.kind == StageKind::Check
}

/// Returns the run's changes with the checked workload first, and those that others list in `after` last.
fn ordered_changes(stage: &Stage, environment: &Name) -> Vec<(WorkloadKey, Change)> {
    let mut ordered: Vec<_> = changes(&stage.run.stages[..=stage.position as usize], environment)
        .into_iter()
        .map(|(name, change)| (stage.workload_key(environment, &name), change))
        .collect();
    let awaited: Vec<&Name> = ordered
        .iter()
        .filter_map(|(key, change)| stage.state.release(key, change.to))
        .flat_map(|release| &release.spec.update.after)
        .collect();
    let checked = stage.record().spec.workload.as_ref();
    ordered.sort_by_key(|(key, _)| {
        (
            checked != Some(&key.workload),
            awaited.contains(&&key.workload),
        )
    });
    ordered
}

/// Requests the rollback of one workload, and returns a note about it. A workload that the run started is stopped.
async fn request(stage: &Stage, key: &WorkloadKey, change: Change) -> StageResult<String> {
    let workload = &key.workload;
    let api = &stage.deps.api;
    let spec = stage.state.release(key, change.to).map(|row| &row.spec);
    if let Some(spec) = spec.filter(|_| !is_check(stage)) {
        if spec.database.is_some() {
            return Ok(format!("Not rolling back the database {workload}"));
        }
        if !spec.update.auto_rollback {
            return Ok(format!(
                "Not rolling back {workload}, because it has `auto_rollback = false`"
            ));
        }
    }
    if let Some(obstacle) = change.from.and_then(|from| {
        optimus_core::deployments::rollback::data_obstacle(&stage.state, key, from)
    }) {
        return Ok(format!("Not rolling back {workload}, because {obstacle}"));
    }
    let caller = stage.idempotent_caller(&format!("roll back {workload}"));
    let mut request = DeploymentActionRequest {
        reason: Some(format!(
            "stage {} of pipeline run {} failed",
            stage.record().spec.name,
            stage.run.number
        )),
        ..Default::default()
    };
    let (note, call) = match change.from {
        Some(_) => {
            request.reject = Some(change.to);
            (
                format!("Rejecting release {} of {workload}", change.to),
                api.roll_back(caller, key, &request),
            )
        }
        None => (
            format!("Stopping {workload}, which did not run before"),
            api.stop_workload(caller, key),
        ),
    };
    match call.await.map_err(StageError::from) {
        Ok(()) => Ok(note),
        Err(StageError::Failed(error)) => Ok(format!("Failed to roll back {workload}: {error}")),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rollback_targets_the_releases_from_before_the_run() {
        let deployment = "00000000-0000-0000-0000-000000000001";
        let stage = |environment: &str, releases: serde_json::Value| -> PipelineStage {
            let stage = json!({
                "name": "deploy", "kind": "deploy", "environment": environment, "timeout": "1h", "status": "succeeded", "releases": releases,
            });
            serde_json::from_value(stage).unwrap()
        };
        let stages = [
            stage(
                "staging",
                json!([{"workload": "web", "release": 5, "previous": 3, "deployment": deployment}, {"workload": "db", "release": 1}]),
            ),
            stage(
                "prod",
                json!([{"workload": "web", "release": 9, "previous": 8, "deployment": deployment}]),
            ),
            stage(
                "staging",
                json!([{"workload": "web", "release": 6, "previous": 5, "deployment": deployment}]),
            ),
            stage(
                "staging",
                json!([{"workload": "cache", "release": 1, "deployment": deployment}]),
            ),
        ];
        let name = |text: &str| Name::new(text).unwrap();
        let expected = [
            (name("cache"), Change { from: None, to: 1 }),
            (
                name("web"),
                Change {
                    from: Some(3),
                    to: 6,
                },
            ),
        ];
        assert_eq!(changes(&stages, &name("staging")), BTreeMap::from(expected));
    }
}
