//! The key that decrypts a repository's WAL files, stored as a file in a snapshot of its own.
//!
//! Anyone who can open the repository can read it, including by hand: `restic dump --tag wal-key latest
//! /wal-key/key.txt`.

use std::path::Path;

use age::secrecy::ExposeSecret as _;
use optimus_common::backup::{BackupFailure, FailureKind, Finding, NO_WAL_KEY};
use rustic_core::jiff::Zoned;
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType, SnapshotFile, StringList};
use rustic_core::{BlobId, DataId, Id};
use zeroize::Zeroizing;

use super::{PROGRAM, Restic};
use crate::crypt::sha256;
use crate::restore;
use crate::storage::{Kind, storage_failed};
use crate::wal::{KEY_DIR, KEY_FILE, KEY_TAG, WalKey, set_recipient};

pub(super) fn is_key_snapshot(snapshot: &SnapshotFile) -> bool {
    snapshot.tags.contains(KEY_TAG)
}

impl Restic {
    /// Makes the archive in `dir` accept files, and returns the key for which they are encrypted.
    pub(super) fn enable_archiving(
        &self,
        snapshots: &[SnapshotFile],
        dir: &Path,
    ) -> Result<WalKey, BackupFailure> {
        let key = self.wal_key(snapshots, true)?;
        set_recipient(dir, &key.recipient()).map_err(|error| {
            let message = format!(
                "failed to set up the WAL archive in {}: {error}",
                dir.display()
            );
            BackupFailure::new(FailureKind::Storage, message)
        })?;
        Ok(key)
    }

    /// Loads the WAL key, creating it if there is none and `create` is set. `snapshots` lists all snapshots.
    pub(super) fn wal_key(
        &self,
        snapshots: &[SnapshotFile],
        create: bool,
    ) -> Result<WalKey, BackupFailure> {
        let damaged =
            || BackupFailure::new(FailureKind::Damaged, "the repository's WAL key is corrupt");
        let mut keys: Vec<&SnapshotFile> = snapshots
            .iter()
            .filter(|snapshot| is_key_snapshot(snapshot))
            .collect();
        keys.sort_by(|a, b| a.time.cmp(&b.time));
        let guard = self.new_guard();
        if keys.is_empty() {
            if create {
                return self.make_wal_key();
            }
            return Err(BackupFailure::new(
                FailureKind::NoSuchSnapshot,
                format!("{NO_WAL_KEY}; a backup with `continuous` creates one"),
            )
            .with(Finding::NoWalKey));
        }
        let repository = self
            .open_repository(&guard)?
            .to_indexed()
            .map_err(self.classify_error(&guard, FailureKind::Damaged))?;
        let mut text = Zeroizing::new(String::new());
        for snapshot in keys {
            let node = restore::find_node(
                &repository,
                snapshot.tree,
                &format!("/{KEY_DIR}/{KEY_FILE}"),
            )
            .map_err(|failure| guard.first_error().map_or(failure, storage_failed))?;
            for id in node.content.iter().flatten() {
                let blob = repository
                    .get_blob_cached(&BlobId::from(**id), BlobType::Data)
                    .map_err(self.classify_error(&guard, FailureKind::Damaged))?;
                text.push_str(std::str::from_utf8(&blob).map_err(|_| damaged())?);
            }
        }
        WalKey::parse(&text).ok_or_else(damaged)
    }

    fn make_wal_key(&self) -> Result<WalKey, BackupFailure> {
        let key = WalKey::generate();
        let mut store = self.open_blob_store(&self.new_guard())?;
        let mut packer = store.packer(false)?;
        let text = key.text().expose_secret().as_bytes().to_vec();
        // File modes use Go's encoding.
        let metadata = |mode, size| Metadata {
            mode: Some(mode),
            size,
            ..Metadata::default()
        };
        let mut file = Node::new_node(
            KEY_FILE.as_ref(),
            NodeType::File,
            metadata(0o600, text.len() as u64),
        );
        let sum = sha256(&text);
        file.content = Some(vec![DataId::from(Id::new(sum))]);
        packer.add(sum, text)?;
        let mut dir = Node::new_node(
            KEY_DIR.as_ref(),
            NodeType::Dir,
            metadata(1 << 31 | 0o700, 0),
        );
        dir.subtree = Some(store.put_tree(vec![file], &mut packer)?);
        let tree = store.put_tree(vec![dir], &mut packer)?;
        store.finish(packer)?;
        let mut tags = StringList::default();
        let mut paths = StringList::default();
        tags.add(KEY_TAG.to_owned());
        paths.add(format!("/{KEY_DIR}"));
        let snapshot = SnapshotFile {
            time: Zoned::now(),
            program_version: PROGRAM.into(),
            tags,
            paths,
            tree,
            ..SnapshotFile::default()
        };
        store.save(Kind::Snapshot, &snapshot)?;
        Ok(key)
    }
}
