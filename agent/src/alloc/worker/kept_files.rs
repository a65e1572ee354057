//! Keeps the files that an ended run has written outside its volumes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use optimus_common::model::kept_files::KeptFiles;
use optimus_common::protocol::{LogReplica, ONE_OFF_SLOT};
use optimus_common::spec::Kind;

use super::{Worker, run_blocking};
use crate::driver::{masks, unsaved_files};
use crate::storage::kept_files::{KeptStore, Record, entry_id};

impl Worker {
    /// Keeps the files before the end of a stopped replica is reported, because its successor may need them at once.
    pub(super) async fn keep_files_if_stopping(&mut self, attempt: u32) {
        if self.stop.is_cancelled() {
            self.keep_files(attempt).await;
        }
    }

    /// Keeps an attempt's files, unless that was done. It must finish before the driver cleans up.
    pub(super) fn keep_files(&self, attempt: u32) -> BoxFuture<'static, ()> {
        if !self.spec.has_own_files() {
            return Box::pin(std::future::ready(()));
        }
        let (alloc, spec) = (Arc::clone(&self.alloc), Arc::clone(&self.spec));
        let written = self.driver.written_files(alloc.id, attempt);
        let store = KeptStore::beside(&self.ctx.allocs_dir);
        let ended_at = self.ctx.runtime.env.clock.now();
        let is_replica =
            spec.kind != Kind::Job && alloc.index != ONE_OFF_SLOT && self.final_state.is_none();
        let was_stopped = is_replica && self.stop.is_cancelled();
        let kept_data = Arc::clone(&self.kept_data);
        Box::pin(async move {
            let Some(written) = written.await else { return };
            let end = SystemTime::UNIX_EPOCH + Duration::from_millis(ended_at.0);
            let replica = LogReplica {
                slot: alloc.index,
                release: alloc.release,
            };
            let record = Record {
                summary: KeptFiles {
                    id: entry_id(alloc.id, attempt),
                    replica: replica.name(&alloc.key),
                    release: alloc.release,
                    ended_at,
                    files: 0,
                    bytes: 0,
                    paths: vec![],
                    partial: false,
                },
                slot: is_replica.then_some(alloc.index),
                dir: spec.own_dir().to_owned(),
                ran_for: (end.duration_since(written.started_at).unwrap_or_default()).into(),
                was_stopped,
                whole: vec![],
            };
            run_blocking(move || {
                let masker = masks::masker(&spec);
                let summarize = |root: &Path| {
                    let paths = unsaved_files::summarize(root, spec.own_dir(), &masker);
                    kept_data.fetch_or(is_replica && paths.iter().any(|path| path.is_data), Ordering::Relaxed);
                    paths
                };
                if let Err(error) = store.keep(&alloc.key, record, &written, summarize) {
                    tracing::error!(alloc = %alloc.id, workload = %alloc.key, %error, "failed to keep the files that a replica has written");
                }
                if let Err(error) = store.sweep(ended_at) {
                    tracing::warn!(%error, "failed to delete old kept files");
                }
            })
            .await;
        })
    }
}
