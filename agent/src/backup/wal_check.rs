//! Extends the integrity check of a repository to the WAL that is stored beside it.

use optimus_common::backup::{
    BackupEvent, BackupRequest, BackupTaskOutput, FailureKind, ReplayParams, RestoreParams,
    WorkerJob,
};
use optimus_common::{Name, Timestamp};

use super::drill::{SHIPPING_DELAY, missing_segment, wal_gap};
use super::{Backups, Requester, failed};

impl Backups {
    /// Runs the check `job`, and then looks for a gap in the destination's WAL between the snapshot and the time in `wal`.
    /// It also reads the files that were archived after `verify_since`.
    pub(super) async fn check_with_wal(
        &self,
        request: &BackupRequest,
        job: WorkerJob,
        wal: Option<&(String, Timestamp)>,
        mut verify_since: Option<Timestamp>,
        volumes: &[Name],
        requester: &Requester,
    ) -> BackupEvent {
        let repository = job.repository.clone();
        let checked = self.run_job(job, requester).await;
        let (BackupEvent::Done(_), Some((snapshot, until))) = (&checked, wal) else {
            return checked;
        };
        let (replay, _spool) = match self.replay_from_destination(request, *until) {
            Ok(replay) => replay,
            Err(reason) => return failed(FailureKind::Storage, reason),
        };
        let mut previous = None;
        for delay in [std::time::Duration::ZERO, SHIPPING_DELAY] {
            tokio::time::sleep(delay).await;
            let preview = RestoreParams {
                snapshot: snapshot.clone(),
                paths: vec![],
                target: replay.wal.join("preview"),
                dry_run: true,
                replay: Some(ReplayParams {
                    verify_since: verify_since.take(),
                    unarchived_at: self.interrupted_at(&request.workload),
                    ..replay.clone()
                }),
                durable: false,
            };
            let job = self.run_restore_job(repository.clone(), preview, None, requester);
            let missing = match job.await {
                BackupEvent::Done(BackupTaskOutput::Restored(planned)) => missing_segment(&planned),
                other => return other,
            };
            match missing {
                Some(segment) if previous.as_ref() == Some(&segment) => return wal_gap(&segment),
                Some(segment) if !self.awaits_archiving(request, volumes, &segment).await => {
                    previous = Some(segment);
                }
                _ => break,
            }
        }
        checked
    }
}
