//! The first step of an in-place restore, which fetches and verifies the data while the workload still runs.
//!
//! The data stays in its staging directory until the second request swaps it in. An agent that has restarted in between
//! fetches it again.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupRequest, BackupTaskOutput, FailureKind, RepositoryConfig, RestoreParams,
    RestoreSummary, WorkerJob, WorkerTask,
};
use optimus_common::{RunId, Span, Timestamp};

use super::staging::Staging;
use super::{Backups, RequestKey, Requester, TrackedRequest, blocking, cancelled, failed};
use crate::runtime::Runtime;

/// Free space that a fetch leaves to the running workload, unless that is over a twentieth of the disk.
const RESERVED_BYTES: u64 = 256 << 20;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

fn is_running(event: &BackupEvent) -> bool {
    matches!(event, BackupEvent::Progress(_))
}

/// Runs `work` to its end. The result is an `Err` if it was cancelled because the disk `is_full`.
pub(super) async fn cancel_when<T>(
    is_full: impl Fn() -> bool,
    work: impl Future<Output = T>,
    requester: &Requester,
) -> Result<T, T> {
    tokio::pin!(work);
    while !is_full() {
        if let Ok(result) = tokio::time::timeout(SPACE_CHECK_INTERVAL, &mut work).await {
            return Ok(result);
        }
    }
    requester.cancel.cancel();
    Err(work.await)
}

impl Backups {
    /// Returns the result of a restore's first step, if this agent has completed it.
    pub(super) async fn fetched(&self, request: &BackupRequest) -> Option<RestoreSummary> {
        if request.fetch_only {
            return None;
        }
        let key = RequestKey {
            id: request.id,
            fetch_only: true,
        };
        let mut events = self.requests.lock().get(&key)?.events.clone();
        let result = events.wait_for(|event| !is_running(event)).await.ok()?;
        match &*result {
            BackupEvent::Done(BackupTaskOutput::Restored(summary)) => Some(summary.clone()),
            _ => None,
        }
    }

    /// Runs a restore job. For data that is already `fetched`, it only plans the replay again, because the database may
    /// have written more WAL or begun another timeline.
    pub(super) async fn run_restore_job(
        &self,
        repository: RepositoryConfig,
        restore: RestoreParams,
        fetched: Option<RestoreSummary>,
        requester: &Requester,
    ) -> BackupEvent {
        let has_replay = restore.replay.is_some();
        let job = WorkerJob {
            repository,
            task: WorkerTask::Restore(restore),
        };
        let Some(mut summary) = fetched else {
            return self.run_job(job, requester).await;
        };
        if has_replay {
            match self.run_job(job, requester).await {
                BackupEvent::Done(BackupTaskOutput::Restored(planned)) => {
                    summary.replay_end = planned.replay_end;
                }
                other => return other,
            }
        }
        if requester.cancel.is_cancelled() {
            return BackupEvent::Failed(cancelled());
        }
        BackupEvent::Done(BackupTaskOutput::Restored(summary))
    }

    /// Runs a fetch, and cancels it before it fills the disk of the running workload.
    pub(super) async fn keep_free_space(
        &self,
        fetch: impl Future<Output = BackupEvent>,
        requester: &Requester,
    ) -> BackupEvent {
        match self.watch_free_space(fetch, requester).await {
            Ok(event) | Err(event @ BackupEvent::Done(_)) => event,
            Err(_) => failed(
                FailureKind::Storage,
                "the disk has too little space for the restored data beside the current data; free some, or stop the workload first",
            ),
        }
    }

    /// Returns whether another `bytes` would leave running workloads too little of the disk.
    pub(super) fn is_short_of_space(&self, bytes: u64) -> bool {
        rustix::fs::statvfs(&self.volumes_dir).is_ok_and(|disk| {
            let reserved = RESERVED_BYTES.min(disk.f_blocks / 20 * disk.f_frsize);
            disk.f_bavail.saturating_mul(disk.f_frsize) < reserved.saturating_add(bytes)
        })
    }

    /// Runs `work` to its end. The result is an `Err` if it was cancelled for lack of space.
    pub(super) async fn watch_free_space<T>(
        &self,
        work: impl Future<Output = T>,
        requester: &Requester,
    ) -> Result<T, T> {
        cancel_when(|| self.is_short_of_space(0), work, requester).await
    }

    /// Removes the data that was fetched for the workload's failed or cancelled restores.
    pub(super) fn discard_abandoned(
        &self,
        request: &BackupRequest,
        requests: &BTreeMap<RequestKey, TrackedRequest>,
        runtime: &Runtime,
    ) {
        let is_in_use = |id: RunId| {
            requests
                .iter()
                .any(|(key, tracked)| key.id == id && is_running(&tracked.events.borrow()))
        };
        let staging = Staging::new(self.volumes(&request.workload, None), request, true);
        // A copy that replaces a database may be in another environment of the project.
        let project = self.volumes_dir.join(request.workload.project.as_str());
        let entries = project.read_dir().into_iter().flatten().flatten();
        let places = Vec::from_iter(entries.map(|entry| staging.clone().in_volumes(entry.path())));
        // This request's own directory is needed if it is the second step.
        let is_own = |id: RunId| id == request.id && !request.fetch_only;
        let abandoned = request
            .abandoned_runs
            .iter()
            .filter(|id| !is_in_use(**id) && !is_own(**id))
            .flat_map(|id| places.iter().map(|place| place.clone().for_restore(*id)))
            .filter(|staging| staging.dir().exists());
        for staging in abandoned {
            runtime.spawn("backup cleanup", async move {
                if let Err(error) = blocking(&staging, Staging::discard).await {
                    tracing::warn!(path = %staging.dir().display(), %error, "failed to remove the data of an abandoned restore");
                }
            });
        }
    }
}

/// Fails a restore that cannot contain exactly the commits before `until`, and names a target that works.
pub(super) fn refuse_inexact(result: BackupEvent, snapshot: &str, until: Timestamp) -> BackupEvent {
    let BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
        replay_end: Some(reached),
        ..
    })) = &result
    else {
        return result;
    };
    if reached.partial_drop {
        return failed(
            FailureKind::Incomplete,
            "the backup has only part of a database or tablespace that was being dropped; choose a time before that backup to keep it, or a time after the drop",
        );
    }
    let Some(missing) = reached.gap_before(until) else {
        return result;
    };
    let latest = reached.last.map(|last| last + Span(1));
    let option = latest.map_or_else(
        || format!("--backup {snapshot:.10}"),
        |at| format!("--at {at}"),
    );
    failed(
        FailureKind::Incomplete,
        format!(
            "the WAL does not reach {until}, because segment {missing} is missing; to use another destination's WAL, add --backup with the ID of its copy; to restore everything before the gap, pass {option}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use optimus_common::backup::WalReplayEnd;

    use super::*;

    #[test]
    fn gap_fails_a_fetch_unless_the_target_is_the_suggested_one() {
        let fetched = BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
            replay_end: Some(WalReplayEnd {
                last: Some(Timestamp(5000)),
                missing: Some("000000010000000000000005".into()),
                ..WalReplayEnd::default()
            }),
            ..RestoreSummary::default()
        }));
        let hint = format!("--at {}", Timestamp(5001));
        assert!(matches!(
            refuse_inexact(fetched.clone(), "abcdef", Timestamp(9000)),
            BackupEvent::Failed(failure) if failure.message.ends_with(&hint)
        ));
        assert_eq!(
            refuse_inexact(fetched.clone(), "abcdef", Timestamp(5001)),
            fetched
        );
    }

    #[test]
    fn partly_dropped_database_fails_a_fetch() {
        let fetched = BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
            replay_end: Some(WalReplayEnd {
                partial_drop: true,
                ..WalReplayEnd::default()
            }),
            ..RestoreSummary::default()
        }));
        assert!(matches!(
            refuse_inexact(fetched, "abcdef", Timestamp(9000)),
            BackupEvent::Failed(failure) if failure.message.contains("before that backup")
        ));
    }
}
