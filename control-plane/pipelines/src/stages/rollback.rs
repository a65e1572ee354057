//! Returns an environment to the releases from before the run, after a failed check.

use std::collections::BTreeMap;

use optimus_api_types::pipelines::PipelineStage;
use optimus_api_types::v1::DeploymentActionRequest;
use optimus_common::Name;

use super::context::{Stage, StageError, StageResult};

/// The checkpoint that is set once all rollbacks have been requested.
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

/// Advances the rollback. Returns its outcome once it has ended.
pub(super) async fn advance(stage: &Stage) -> StageResult<Option<String>> {
    let environment = stage.environment()?;
    let changes = changes(&stage.run.stages[..stage.position as usize], environment);
    if changes.is_empty() {
        return Ok(Some(format!(
            "this run changed nothing in {environment}, so nothing was rolled back"
        )));
    }
    if stage.checkpoint(REQUESTED).is_none() {
        let mut notes = Vec::new();
        for (workload, change) in &changes {
            notes.push(request(stage, environment, workload, *change).await?);
        }
        stage
            .set_checkpoint(REQUESTED, "true".into(), notes)
            .await?;
        return Ok(None);
    }
    let mut remaining = Vec::new();
    for (name, change) in &changes {
        let Some(workload) = stage.state.workload(&stage.workload_key(environment, name)) else {
            continue;
        };
        if workload
            .deployment
            .and_then(|id| stage.state.deployments.get(&id))
            .is_some_and(|row| !row.phase.is_final())
        {
            return Ok(None);
        }
        if !workload.stopped
            && (change.from != Some(workload.release) || change.from != workload.stable)
        {
            remaining.push(name.as_str());
        }
    }
    Ok(Some(match remaining.is_empty() {
        true => format!("{environment} was rolled back"),
        false => format!("not rolled back in {environment}: {}", remaining.join(", ")),
    }))
}

/// Requests the rollback of one workload, and returns a note about it. A workload that the run started is stopped.
async fn request(
    stage: &Stage,
    environment: &Name,
    workload: &Name,
    change: Change,
) -> StageResult<String> {
    let key = stage.workload_key(environment, workload);
    let caller = stage.idempotent_caller(&format!("roll back {workload}"));
    let current = stage.state.workload(&key).map(|row| row.release);
    if current.is_none() || current != Some(change.to) && current != change.from {
        return Ok(format!(
            "Not rolling back {workload}, because it was changed outside this run"
        ));
    }
    let (note, result) = match change.from {
        Some(to) if current == Some(to) => (format!("{workload} is back at release {to}"), Ok(())),
        Some(to) => {
            let reason = Some(format!(
                "the check of pipeline run {} failed",
                stage.run.number
            ));
            let result = stage
                .deps
                .api
                .roll_back(
                    caller,
                    &key,
                    &DeploymentActionRequest {
                        reason,
                        to: Some(to),
                        ..Default::default()
                    },
                )
                .await;
            (format!("Rolling {workload} back to release {to}"), result)
        }
        None => {
            let result = stage.deps.api.stop_workload(caller, &key).await;
            (
                format!("Stopping {workload}, which did not run before"),
                result,
            )
        }
    };
    match result.map_err(StageError::from) {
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
