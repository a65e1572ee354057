//! Presents deployments, builds, job runs and backup runs as one list of operations.

use optimus_api_types::v1::{
    BackupTask, BuildPhase, DeploymentPhase, Operation, OperationKind, OperationState,
};
use optimus_common::{BuildId, DeploymentId, Timestamp, WorkloadKey};
use optimus_core::state::{BackupPhase, BackupRun, Build, Deployment, JobRun, RunPhase, State};

use super::{backup_run, build, deployment};

/// A state row that represents a long-running operation.
#[derive(Debug, Clone, Copy)]
pub enum OperationRow<'a> {
    Deployment(&'a Deployment),
    Build(&'a Build),
    Run(&'a JobRun),
    Backup(&'a WorkloadKey, &'a BackupRun),
}

impl<'a> OperationRow<'a> {
    /// Returns all operations, in no particular order.
    pub fn all(state: &'a State) -> impl Iterator<Item = Self> {
        let deployments = state
            .deployments
            .values()
            .map(|row| OperationRow::Deployment(row));
        let builds = state.builds.values().map(|row| OperationRow::Build(row));
        let runs = state.backups.iter().flat_map(|(key, row)| {
            row.runs
                .iter()
                .map(move |run| OperationRow::Backup(key, run))
        });
        deployments
            .chain(builds)
            .chain(runs)
            .chain(state.runs.values().map(|row| OperationRow::Run(row)))
    }

    /// Finds an operation by its [`OperationRow::id`].
    pub fn find(state: &'a State, id: &str) -> Option<Self> {
        let (kind, id) = id.split_once('-')?;
        match kind {
            "deployment" => state
                .deployments
                .get(&id.parse::<DeploymentId>().ok()?)
                .map(|row| OperationRow::Deployment(row)),
            "build" => state
                .builds
                .get(&id.parse::<BuildId>().ok()?)
                .map(|row| OperationRow::Build(row)),
            "run" => {
                let id = id.parse().ok()?;
                state
                    .runs
                    .values()
                    .find(|run| run.id == id)
                    .map(|run| OperationRow::Run(run))
            }
            _ => {
                let id = id.parse().ok().filter(|_| kind == "backup")?;
                state.backups.iter().find_map(|(key, row)| {
                    row.runs
                        .iter()
                        .find(|run| run.id == id)
                        .map(|run| OperationRow::Backup(key, run))
                })
            }
        }
    }

    /// Returns the ID, prefixed with the kind because a deployment and its build share a UUID.
    pub fn id(&self) -> String {
        match self {
            OperationRow::Deployment(row) => format!("deployment-{}", row.id),
            OperationRow::Build(row) => format!("build-{}", row.id),
            OperationRow::Run(row) => format!("run-{}", row.id),
            OperationRow::Backup(_, row) => format!("backup-{}", row.id),
        }
    }

    pub fn created_at(&self) -> Timestamp {
        match self {
            OperationRow::Deployment(row) => row.created_at,
            OperationRow::Build(row) => row.created_at,
            OperationRow::Run(row) => row.created_at,
            OperationRow::Backup(_, row) => row.created_at,
        }
    }

    pub fn key(&self) -> &'a WorkloadKey {
        match self {
            OperationRow::Deployment(row) => &row.key,
            OperationRow::Build(row) => &row.key,
            OperationRow::Run(row) => &row.job,
            OperationRow::Backup(key, _) => key,
        }
    }
}

/// Returns `part` as a percentage of `whole`, capped at 99 because only a finished operation shows 100.
fn percent(part: u32, whole: u32) -> Option<u8> {
    (whole > 0).then(|| (u64::from(part) * 100 / u64::from(whole)).min(99) as u8)
}

pub fn operation(state: &State, work: OperationRow<'_>) -> Operation {
    let id = work.id();
    let created_at = work.created_at();
    let key = work.key().clone();
    let mut view = match work {
        OperationRow::Deployment(row) => {
            let path = format!("/v1/deployments/{}", row.id);
            let row = deployment(state, row);
            use DeploymentPhase::{
                Building, Cancelled, Failed, Held, RolledBack, Succeeded, Superseded,
            };
            let operation_state = match row.phase {
                Held | Building => OperationState::Waiting,
                Succeeded => OperationState::Succeeded,
                Failed | RolledBack => OperationState::Failed,
                Superseded | Cancelled => OperationState::Cancelled,
                _ => OperationState::Working,
            };
            Operation {
                id,
                kind: OperationKind::Deployment,
                key,
                state: operation_state,
                stage: row.phase.as_str().into(),
                percent: percent(row.ready, row.desired),
                created_at,
                ended_at: row.ended_at,
                message: row.reason.map(|reason| reason.message),
                path,
            }
        }
        OperationRow::Build(row) => {
            let path = format!("/v1/builds/{}", row.id);
            let row = build(state, row);
            let steps = row.steps.len() as u32; // Bounded by the plan.
            Operation {
                id,
                kind: OperationKind::Build,
                key,
                state: match row.phase {
                    BuildPhase::Waiting => OperationState::Waiting,
                    BuildPhase::Working => OperationState::Working,
                    BuildPhase::Succeeded => OperationState::Succeeded,
                    BuildPhase::Failed => OperationState::Failed,
                    BuildPhase::Cancelled => OperationState::Cancelled,
                },
                stage: match (row.phase, row.step) {
                    (BuildPhase::Working, 1..) => format!("step {} of {steps}", row.step),
                    (phase, _) => phase.as_str().into(),
                },
                percent: percent(row.step.saturating_sub(1), steps),
                created_at,
                ended_at: row.ended_at,
                message: row.reason.map(|reason| reason.message),
                path,
            }
        }
        OperationRow::Run(row) => {
            let WorkloadKey {
                project,
                environment,
                workload,
            } = &key;
            let (operation_state, stage) = match row.phase {
                RunPhase::Waiting => (OperationState::Waiting, "waiting"),
                RunPhase::Active => (OperationState::Working, "active"),
                RunPhase::Succeeded => (OperationState::Succeeded, "succeeded"),
                RunPhase::Failed => (OperationState::Failed, "failed"),
                RunPhase::Cancelled => (OperationState::Cancelled, "cancelled"),
            };
            Operation {
                id,
                kind: OperationKind::Run,
                state: operation_state,
                stage: stage.into(),
                percent: percent(row.done.len() as u32, row.replicas),
                created_at,
                ended_at: row.ended_at,
                message: row.reason.as_ref().map(ToString::to_string),
                path: format!(
                    "/v1/projects/{project}/envs/{environment}/workloads/{workload}/runs/{}",
                    row.number
                ),
                key,
            }
        }
        OperationRow::Backup(_, run) => {
            let row = backup_run(state, &key, run);
            let WorkloadKey {
                project,
                environment,
                workload,
            } = &key;
            Operation {
                id,
                kind: match row.task {
                    BackupTask::Backup => OperationKind::Backup,
                    BackupTask::Restore => OperationKind::Restore,
                    BackupTask::Check => OperationKind::Check,
                    BackupTask::Forget => OperationKind::Forget,
                    BackupTask::Copy => OperationKind::Copy,
                    BackupTask::Drill => OperationKind::Drill,
                },
                state: match run.phase {
                    BackupPhase::Waiting => OperationState::Waiting,
                    BackupPhase::Fetching
                    | BackupPhase::Stopping
                    | BackupPhase::Working
                    | BackupPhase::Starting => OperationState::Working,
                    BackupPhase::Succeeded => OperationState::Succeeded,
                    BackupPhase::Failed => OperationState::Failed,
                    BackupPhase::Cancelled => OperationState::Cancelled,
                },
                stage: match run.phase {
                    BackupPhase::Waiting => "waiting",
                    BackupPhase::Fetching | BackupPhase::Stopping | BackupPhase::Working
                        if run.cancelled =>
                    {
                        "cancelling"
                    }
                    BackupPhase::Fetching => "fetching the backup",
                    BackupPhase::Stopping => "stopping the workload",
                    BackupPhase::Working => "working",
                    BackupPhase::Starting => "starting the workload",
                    BackupPhase::Succeeded => "succeeded",
                    BackupPhase::Failed => "failed",
                    BackupPhase::Cancelled => "cancelled",
                }
                .into(),
                percent: None,
                created_at,
                ended_at: row.ended_at,
                message: Some(row.message).filter(|message| !message.is_empty()),
                path: format!(
                    "/v1/projects/{project}/envs/{environment}/workloads/{workload}/backup-runs/{}",
                    row.number
                ),
                key,
            }
        }
    };
    if view.state == OperationState::Succeeded {
        view.percent = Some(100);
    }
    view
}
