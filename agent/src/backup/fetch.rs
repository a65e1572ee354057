//! Streams a path from a backup to the requester as an archive.

use std::io::BufWriter;
use std::path::Path;

use optimus_common::attach::STREAM_CHUNK_MAX;
use optimus_common::backup::{
    BackupEvent, BackupRequest, BackupTaskOutput, FailureKind, RestoreParams, RestoreSummary,
    WorkerJob, WorkerTask,
};
use optimus_host::safe_tar::{CallbackWriter, ConfinedDir};
use tokio::sync::mpsc;

use super::dump::Spool;
use super::repositories::Tunnels;
use super::{Backups, Requester, failed};

impl Backups {
    /// Restores and verifies the path locally, then streams it. The request is not resumable, and ends when `out`
    /// closes.
    pub async fn fetch(
        &self,
        request: &BackupRequest,
        snapshot: &str,
        path: &str,
        out: mpsc::Sender<BackupEvent>,
    ) {
        tokio::select! {
            () = out.closed() => {}
            final_event = self.restore_and_stream(request, snapshot, path, &out) => drop(out.send(final_event).await), // the receiver may have just closed
        }
    }

    async fn restore_and_stream(
        &self,
        request: &BackupRequest,
        snapshot: &str,
        path: &str,
        out: &mpsc::Sender<BackupEvent>,
    ) -> BackupEvent {
        let mut tunnels = Tunnels::new();
        let repository = match self.repository(request, &mut tunnels) {
            Ok(repository) => repository,
            Err(error) => return BackupEvent::Failed(error.into()),
        };
        let spool = match Spool::new(
            self.local_backups_dir
                .join(format!(".fetch-{}", request.id)),
        ) {
            Ok(spool) => spool,
            Err(error) => {
                return failed(
                    FailureKind::Storage,
                    format!("failed to create a temporary directory: {error}"),
                );
            }
        };
        let target = spool.0.join("restored");
        let snapshot = snapshot.to_owned();
        let paths = vec![path.to_owned()];
        let restore = RestoreParams {
            snapshot,
            paths,
            target: target.clone(),
            dry_run: false,
            replay: None,
            durable: false,
        };
        let (requester, mut events) = Requester::new();
        let forward_progress = async {
            while events.changed().await.is_ok() {
                let line = events.borrow_and_update().clone();
                let _ = out.send(line).await; // `fetch` notices a closed channel
            }
            std::future::pending::<BackupEvent>().await
        };
        let restored = tokio::select! {
            restored = self.run_job(WorkerJob { repository, task: WorkerTask::Restore(restore) }, &requester) => restored,
            never = forward_progress => never,
        };
        let restored = match restored {
            BackupEvent::Done(BackupTaskOutput::Restored(restored)) => restored,
            other => return other,
        };
        let inner = Path::new(path.trim_start_matches('/')).to_owned();
        let chunk_sender = out.clone();
        let packed = tokio::task::spawn_blocking(move || {
            let _spool = spool;
            let send_chunk = |bytes| {
                chunk_sender
                    .blocking_send(BackupEvent::Chunk(bytes))
                    .is_ok()
            };
            ConfinedDir::open(&target)?.pack(
                &inner,
                BufWriter::with_capacity(
                    STREAM_CHUNK_MAX,
                    CallbackWriter {
                        chunk_max: STREAM_CHUNK_MAX,
                        send: send_chunk,
                    },
                ),
            )
        });
        match packed.await {
            Ok(Ok(())) => BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                location: String::new(),
                ..restored
            })),
            Ok(Err(error)) => failed(FailureKind::Refused, format!("{path}: {error}")),
            Err(error) => failed(FailureKind::Refused, error.to_string()),
        }
    }
}
