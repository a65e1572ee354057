//! Point-in-time recovery: rolls a restored database forward with its WAL.

use optimus_common::backup::{Failure, FailureKind, Reached, Replay, Restore};
use optimus_common::time::Timestamp;
use rustic_core::repofile::{BlobType, Node, SnapshotFile};
use rustic_core::{BlobId, IndexedFull, Repository, TreeId};

use super::{Restic, time};
use crate::restore;
use crate::sqlite;
use crate::wal::recovery::{self, CONTROL, DEPTH_MAX, VERSION};
use crate::wal::{Log, open_for};

/// The kind of database found in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    /// Holds the PostgreSQL system identifier.
    Postgres(u64),
    Sqlite,
}

impl Restic {
    /// Prepares the restored database for WAL replay. A dry run only reports how far the replay would get.
    pub(super) fn replay<S: IndexedFull>(
        &self,
        repository: &Repository<S>,
        snapshot: &SnapshotFile,
        order: &Restore,
        replay: &Replay,
    ) -> Result<Reached, Failure> {
        let failed = |error| Failure::new(FailureKind::Incomplete, format!("the database cannot go on by its log: {error}"));
        let (of, until): (Timestamp, Timestamp) = (time(&snapshot.time), replay.until);
        // If the target time is not after the backup, restore the backup even if no database is recognized by name.
        let found = database_in(repository, snapshot.tree)?.or((until <= of).then_some(Found::Sqlite));
        let Some(found) = found else {
            return Err(Failure::new(
                FailureKind::Incomplete,
                "there is no data directory of PostgreSQL in the backup, and no SQLite database",
            ));
        };
        let key = self.wal_key(&self.files(&self.gate())?, false)?;
        let far = replay.far.clone().map(|name| (self.storage.clone(), name));
        let log = Log::read(&replay.wal, far).map_err(failed)?;
        let reached = match (found, order.dry_run) {
            (Found::Postgres(system), true) => recovery::preview(&log, system, &key, of, until),
            (Found::Postgres(_), false) => recovery::prepare(&order.target, &log, &key, of, until),
            (Found::Sqlite, true) => sqlite::recovery::preview(&log, of, until),
            (Found::Sqlite, false) => sqlite::recovery::prepare(&order.target, &log, &key, of, until),
        };
        let reached = reached.map_err(failed)?;
        if replay.goes_on && !order.dry_run {
            open_for(&replay.wal, &key.recipient()).map_err(failed)?;
        }
        Ok(reached)
    }
}

fn database_in<S: IndexedFull>(repository: &Repository<S>, top: TreeId) -> Result<Option<Found>, Failure> {
    let (mut level, mut found) = (vec![top], None);
    for _ in 0..=DEPTH_MAX.max(sqlite::DEPTH_MAX + 1) {
        let mut below = Vec::new();
        for tree in level {
            let nodes = restore::children(repository, &tree)?;
            if nodes.iter().any(|node| *node.name() == *VERSION)
                && let Ok(control) = restore::node(repository, tree, CONTROL)
            {
                return Ok(beginning(repository, &control).and_then(|control| recovery::system(&control)).map(Found::Postgres));
            }
            let is_database = |node: &Node| node.is_file() && node.name().to_str().is_some_and(|name| sqlite::database_of(name).is_some());
            if nodes.iter().any(is_database) {
                found = Some(Found::Sqlite);
            }
            below.extend(nodes.iter().filter_map(|node| node.subtree));
        }
        level = below;
    }
    Ok(found)
}

fn beginning<S: IndexedFull>(repository: &Repository<S>, file: &Node) -> Option<Vec<u8>> {
    let first = file.content.iter().flatten().next()?;
    Some(repository.get_blob_cached(&BlobId::from(**first), BlobType::Data).ok()?.to_vec())
}
