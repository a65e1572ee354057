//! Reads that take no lock, while a prune changes the repository.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};
use std::{fs, io};

use bytes::Bytes;
use optimus_backup_engine::engine::Engine as _;
use optimus_backup_engine::restic::Restic;
use optimus_backup_engine::storage::local::LocalStorage;
use optimus_backup_engine::storage::{Kind, Storage, WalFile};
use optimus_common::backup::{RepositoryConfig, RestoreParams};
use optimus_common::time::Span;
use rustic_core::Id;

use crate::support::*;

/// Prunes a snapshot between the listing of the index files and their reading.
#[derive(Debug)]
struct Pruning {
    inner: LocalStorage,
    config: RepositoryConfig,
    snapshot: String,
    has_read_snapshot: AtomicBool,
    once: Once,
}

impl Storage for Pruning {
    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        let files = self.inner.list(kind);
        if kind == Kind::Index && self.has_read_snapshot.load(Relaxed) {
            self.once.call_once(|| {
                let other = Restic::open_at(&self.config, false, Arc::default()).unwrap();
                other
                    .forget(std::slice::from_ref(&self.snapshot), Span(0))
                    .unwrap();
            });
        }
        files
    }
    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        self.has_read_snapshot
            .fetch_or(kind == Kind::Snapshot, Relaxed);
        self.inner.read(kind, id)
    }
    fn location(&self) -> String {
        self.inner.location()
    }
    fn create(&self) -> io::Result<()> {
        self.inner.create()
    }
    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        self.inner.read_part(kind, id, offset, length)
    }
    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        self.inner.write(kind, id, content)
    }
    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.inner.remove(kind, id)
    }
    fn sweep(&self) -> io::Result<()> {
        self.inner.sweep()
    }
    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        self.inner.list_wal(name)
    }
    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        self.inner.read_wal(name, file)
    }
    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()> {
        self.inner.write_wal(name, file, content)
    }
    fn remove_wal(&self, name: &str, file: &WalFile) -> io::Result<()> {
        self.inner.remove_wal(name, file)
    }
}

#[test]
fn preview_and_listing_survive_a_prune() {
    for is_preview in [true, false] {
        let fixture = Fixture::new();
        fixture.create_files();
        let old = fixture.open().backup(&fixture.backup_params()).unwrap();
        fs::remove_file(fixture.data.join("random")).unwrap();
        let kept = fixture.open().backup(&fixture.backup_params()).unwrap();
        let storage = Arc::new(Pruning {
            inner: LocalStorage::new(&fixture.repo),
            config: fixture.config(),
            snapshot: old.snapshot,
            has_read_snapshot: AtomicBool::new(false),
            once: Once::new(),
        });
        let engine =
            Restic::open(&fixture.config(), storage.clone(), false, Arc::default()).unwrap();
        storage.has_read_snapshot.store(false, Relaxed);
        if is_preview {
            let request = RestoreParams {
                dry_run: true,
                ..restore_params(&kept.snapshot, &fixture.dir.path().join("target"))
            };
            assert_eq!(engine.restore(&request).unwrap().files, 22);
        } else {
            engine.list(&kept.snapshot, "/data").unwrap();
        }
        assert!(storage.once.is_completed());
    }
}
