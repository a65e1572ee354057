//! Starts backup operations with the allocations that they concern, and relays their progress.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::backup::{BackupEvent, BackupOperation, BackupRequest};
use optimus_common::protocol::{DesiredAlloc, Phase, RepositoryServe};
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::sync::mpsc;

use crate::alloc::context::AllocContext;
use crate::backup::{Backups, DrillTarget};
use crate::link::handler::{BackupHandler, ConnectionListener};
use crate::manager::Manager;
use crate::network::ServerLink;

/// Interval at which backup progress is resent as a keepalive.
const BACKUP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

pub struct BackupRequests {
    pub manager: Arc<Manager>,
    pub ctx: Arc<AllocContext>,
}

impl BackupHandler for BackupRequests {
    fn backup(&self, request: BackupRequest, out: mpsc::Sender<BackupEvent>) -> BoxFuture<'_, ()> {
        Box::pin(self.serve(request, out))
    }
    fn serve_repository(
        &self,
        request: RepositoryServe,
        reader: FrameReader,
        writer: FrameWriter,
    ) -> BoxFuture<'_, ()> {
        Box::pin(self.ctx.backups.serve_repository(request, reader, writer))
    }
}

impl BackupRequests {
    async fn serve(&self, request: BackupRequest, out: mpsc::Sender<BackupEvent>) {
        let backups = &self.ctx.backups;
        if let BackupOperation::Fetch { snapshot, path } = &request.task {
            return backups.fetch(&request, snapshot, path, out).await;
        }
        if matches!(request.task, BackupOperation::ShipWal { .. }) {
            return backups.maintain_wal(&request, &self.ctx.runtime, out).await;
        }
        let mut workload_allocs = self.manager.allocs_of(&request.workload);
        // Hooks, dumps and restore tests need the workload's own program.
        workload_allocs.retain(|alloc| alloc.index != optimus_common::protocol::ONE_OFF_SLOT);
        // An allocation that is still being recovered or started would not be frozen and would write during the backup.
        // The requester retries.
        let is_starting = |alloc: &Arc<DesiredAlloc>| {
            let status = self.ctx.reports.status(alloc.id);
            alloc.run && status.is_none_or(|status| status.phase == Phase::Starting)
        };
        if matches!(request.task, BackupOperation::Backup { .. })
            && workload_allocs.iter().any(is_starting)
        {
            return;
        }
        let runs = workload_allocs
            .iter()
            .filter_map(|alloc| self.ctx.run_registry.get(alloc.id))
            .collect();
        let drill_target = workload_allocs.last().and_then(|alloc| {
            let driver = self.manager.driver_for(&alloc.spec().ok()?)?;
            Some(DrillTarget {
                alloc: Arc::clone(alloc),
                driver: Arc::clone(driver),
            })
        });
        let mut latest = backups.begin(
            request.clone(),
            runs,
            drill_target,
            &self.ctx.for_backups(self.manager.drivers()),
        );
        loop {
            let event = latest.borrow_and_update().clone();
            let event = backups.check_settings(&request, event);
            let is_final = !matches!(event, BackupEvent::Progress(_));
            if out.send(event).await.is_err() || is_final {
                return;
            }
            // A hook command in the workload may run long without any progress, so repeat the last update.
            tokio::select! {
                changed = latest.changed() => if changed.is_err() {
                    return;
                },
                () = self.ctx.runtime.env.clock.sleep(BACKUP_KEEPALIVE_INTERVAL) => {}
            }
        }
    }
}

impl ConnectionListener for Backups {
    fn set_connection(&self, link: Option<ServerLink>) {
        self.set_link(link);
    }
}
