//! Finds blobs that the index lists but the storage has lost, as after a bucket's lifecycle rule deleted old packs.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::backup::{BackupFailure, CORRUPT_REPOSITORY, FailureKind, Finding};
use rustic_core::repofile::IndexFile;
use rustic_core::{Id, OpenStatus, Repository, RusticResult};

/// The blobs of missing or truncated packs. Storing one again would not help, because a restore may read either entry
/// of the index.
#[derive(Default)]
pub struct LostBlobs {
    /// The pack of each lost blob.
    packs: BTreeMap<Id, Id>,
    /// The lost packs that the new snapshot needs.
    needed: BTreeSet<Id>,
}

impl LostBlobs {
    /// Compares the minimum size of each indexed pack with the storage. `stored` must be listed after the index was
    /// read, because a concurrent backup adds packs.
    pub fn find(
        repository: &Repository<OpenStatus>,
        mut indexed: BTreeMap<Id, u64>,
        stored: &[(Id, u64)],
    ) -> RusticResult<Self> {
        for (id, size) in stored {
            if indexed.get(id).is_some_and(|minimum| size >= minimum) {
                indexed.remove(id);
            }
        }
        let mut lost = Self::default();
        if indexed.is_empty() {
            return Ok(lost);
        }
        for index in repository.stream_files::<IndexFile>()? {
            for pack in index?.1.packs {
                if indexed.contains_key(&*pack.id) {
                    let blobs = pack.blobs.iter().map(|blob| (*blob.id, *pack.id));
                    lost.packs.extend(blobs);
                }
            }
        }
        Ok(lost)
    }

    pub fn contains(&self, blob: &Id) -> bool {
        self.packs.contains_key(blob)
    }

    /// Records that the new snapshot refers to a blob.
    pub fn record_use(&mut self, blob: &Id) {
        self.needed.extend(self.packs.get(blob));
    }

    /// Fails if the new snapshot would not restore.
    pub fn check_unused(&self) -> Result<(), BackupFailure> {
        let Some(pack) = self.needed.first() else {
            return Ok(());
        };
        let message = format!(
            "{CORRUPT_REPOSITORY}: this backup needs the pack {}, which is missing or truncated; restore the destination's files, or set `backup.to` to a new destination",
            &*pack.to_hex()
        );
        Err(BackupFailure::new(FailureKind::Damaged, message).with(Finding::CorruptRepository))
    }
}
