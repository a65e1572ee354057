//! Extends the integrity check of a repository to the WAL that is stored beside it.

use optimus_common::Name;
use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, ReplayParams, RestoreParams,
    WorkerJob,
};

use super::gap_check::{GapCheck, WalRead};
use super::{Backups, Requester};

impl Backups {
    /// Runs the check `job`, and then verifies the destination's WAL as far as the request asks for.
    pub(super) async fn check_with_wal(
        &self,
        request: &BackupRequest,
        job: WorkerJob,
        volumes: &[Name],
        requester: &Requester,
    ) -> BackupEvent {
        let repository = job.repository.clone();
        let checked = self.run_job(job, requester).await;
        let (
            BackupEvent::Done(_),
            BackupOperation::Check {
                wal: Some((snapshot, until)),
                read_wal_since,
                ..
            },
        ) = (&checked, &request.task)
        else {
            return checked;
        };
        let mut verify_since = *read_wal_since;
        let (replay, _spool) = match self.replay_from_destination(request, *until) {
            Ok(replay) => replay,
            Err(error) => return BackupEvent::Failed(error.into()),
        };
        let mut gaps = GapCheck::default();
        loop {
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
            let planned = match job.await {
                BackupEvent::Done(BackupTaskOutput::Restored(planned)) => planned,
                other => return other,
            };
            match self.judge_wal(&mut gaps, request, volumes, &planned).await {
                Ok(WalRead::Complete) => return checked,
                Ok(WalRead::Undecided) => {}
                Err(failure) => return failure,
            }
        }
    }
}
