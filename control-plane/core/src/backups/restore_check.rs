//! Checks that a workload starts after an in-place restore; if it does not, the previous data is put back. Also detects
//! a workload that was started during a backup that required it to be stopped.

use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::Phase;
use optimus_common::{Reason, Timestamp, WorkloadKey};

use super::{START_TIMEOUT, requires_stop};
use crate::state::{Alloc, BackupRun, BackupTask, State};

#[derive(Debug, Clone, thiserror::Error)]
#[error("{}", .0.as_ref().map_or("it did not become ready".to_owned(), Reason::to_string))]
pub struct StartFailure(Option<Reason>);

/// Returns whether the workload started on the restored data: an error with the cause if it failed, or `None` while
/// undecided.
pub fn restore_start_result(
    state: &State,
    key: &WorkloadKey,
    run: &BackupRun,
    now: Timestamp,
) -> Option<Result<(), StartFailure>> {
    use DeploymentPhase::{
        Cancelled, Failed, Held, RolledBack, RollingBack, Succeeded, Superseded,
    };
    let Some(deployment) = run.trial.and_then(|id| state.deployments.get(&id)) else {
        return Some(Ok(()));
    }; // The deployment has been removed.
    match deployment.phase {
        Failed | RollingBack | RolledBack => {}
        // The deployment succeeded, or a user has since requested something else.
        Succeeded | Superseded | Cancelled | Held => return Some(Ok(())),
        _ => return deployment.paused.is_some().then_some(Ok(())),
    }
    // A database may have to replay a long WAL before it is ready, so keep waiting as long as it does not exit.
    let replicas: Vec<&Arc<Alloc>> = crate::standby::serving_allocs(state, key).collect();
    let fails = |alloc: &&Arc<Alloc>| {
        matches!(alloc.phase(), Phase::Backoff | Phase::Failed)
            || (alloc.status.as_ref()).is_some_and(|status| status.restarts > 0)
    };
    let failure = || StartFailure(deployment.reason.clone());
    if replicas.iter().any(fails) {
        return Some(Err(failure())); // Without a health check, a replica is briefly ready after every start.
    }
    if !replicas.is_empty() && replicas.iter().all(|alloc| alloc.is_ready()) {
        return Some(Ok(()));
    }
    (now >= run.since + START_TIMEOUT).then(|| Err(failure()))
}

/// Returns whether a failed restore is rolled back automatically. Otherwise everything is left in place for inspection.
pub(super) fn auto_rollback_enabled(state: &State, key: &WorkloadKey) -> bool {
    (state.target_spec_of(key)).is_none_or(|spec| spec.update.auto_rollback)
}

/// Returns whether the workload was started during a backup that required it to be stopped, which makes the backup
/// inconsistent. `before` is the state in which the backup began, because the deployment that starts the workload may
/// also change its policy.
pub fn was_started_during_backup(
    before: &State,
    now: &State,
    key: &WorkloadKey,
    run: &BackupRun,
) -> bool {
    let required_stop =
        run.task == BackupTask::Backup && (run.stopped || requires_stop(before, key, &run.task));
    required_stop && now.workload(key).is_some_and(|workload| !workload.stopped)
}
