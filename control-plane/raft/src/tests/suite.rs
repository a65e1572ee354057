//! Runs openraft's conformance suite against the production store, on both real and simulated disks.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::{StoreBuilder, Suite};
use optimus_common::disk::Disk;
use optimus_host::disk::HostDisk;
use optimus_test_support::disk::MemDisk;
use tokio::sync::watch;

use super::Kv;
use crate::fatal::FatalSignal;
use crate::log_store::{LogStore, WriterHandle};
use crate::snapshots::SnapshotStore;
use crate::state_machine::StateMachine;
use crate::tuning::IoMode;
use crate::type_config::Types;

/// Keeps the store's dependencies alive. The purge gate is always open, because the suite purges without snapshots.
struct Guard {
    _gate: watch::Sender<Option<u64>>,
    _writer: WriterHandle,
    _dir: Option<tempfile::TempDir>,
}

struct OnDisk {
    real: bool,
}

impl StoreBuilder<Types, LogStore, StateMachine<Kv>, Guard> for OnDisk {
    async fn build(&self) -> Result<(Guard, LogStore, StateMachine<Kv>), StorageError<u64>> {
        let dir = self.real.then(|| tempfile::tempdir().unwrap());
        let (disk, io): (Arc<dyn Disk>, _) = match &dir {
            Some(dir) => (
                Arc::new(HostDisk::open(dir.path()).unwrap()),
                IoMode::Threads,
            ),
            None => (Arc::new(MemDisk::new()), IoMode::Inline),
        };
        let fatal = FatalSignal::new();
        let (gate, open) = watch::channel(Some(u64::MAX));
        let (snapshots, newest) = SnapshotStore::open(disk.clone()).unwrap();
        let (log, writer) = LogStore::open(disk, 99, open, fatal.clone(), io)
            .await
            .unwrap();
        log.accept_any_order();
        let machine = StateMachine::new(
            Kv::default(),
            newest,
            Arc::new(snapshots),
            watch::Sender::new(0),
            fatal,
            io,
        )
        .unwrap();
        Ok((
            Guard {
                _gate: gate,
                _writer: writer,
                _dir: dir,
            },
            log,
            machine,
        ))
    }
}

#[test]
fn openrafts_suite_passes_on_a_real_disk() {
    Suite::test_all(OnDisk { real: true }).unwrap();
}

#[test]
fn openrafts_suite_passes_on_the_simulated_disk() {
    Suite::test_all(OnDisk { real: false }).unwrap();
}
