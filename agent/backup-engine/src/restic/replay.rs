//! Point-in-time recovery: rolls a restored database forward with its WAL.

use std::io;

use optimus_common::backup::{
    BackupFailure, CORRUPT_WAL, FailureKind, Finding, ReplayParams, RestoreParams, Timeline,
    WalReplayEnd,
};
use optimus_common::time::Timestamp;
use optimus_common::wal::FILE_MAX;
use rustic_core::repofile::{BlobType, Node, SnapshotFile};
use rustic_core::{BlobId, IndexedFull, Repository, TreeId};

use super::{Restic, to_timestamp};
use crate::restore;
use crate::sqlite;
use crate::sqlite::recovery::{note_lost_files, note_unarchived};
use crate::wal::data_dir::{CONTROL, DEPTH_MAX, VERSION, system_identifier};
use crate::wal::extent::BackupExtent;
use crate::wal::plan::{BaseBackup, ReplayPlan, Segment};
use crate::wal::preview::preview;
use crate::wal::records::SegmentHeader;
use crate::wal::recovery::{self, Target};
use crate::wal::timeline::{self, DataFiles};
use crate::wal::verify::is_damage;
use crate::wal::{WalArchive, set_recipient};

/// The kind of database found in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DatabaseKind {
    /// Holds the PostgreSQL system identifier and the data directory.
    Postgres(u64, TreeId),
    Sqlite,
}

impl Restic {
    /// Prepares the restored database for WAL replay. A dry run only reports how far the replay would get.
    pub(super) fn replay<S: IndexedFull>(
        &self,
        repository: &Repository<S>,
        snapshot: &SnapshotFile,
        request: &RestoreParams,
        replay: &ReplayParams,
    ) -> Result<(WalReplayEnd, Option<Box<Timeline>>), BackupFailure> {
        let failed = |error: io::Error| {
            let (finding, cause) = match is_damage(&error) {
                true => (Some(Finding::CorruptWal), CORRUPT_WAL),
                false => (None, "point-in-time recovery failed"),
            };
            BackupFailure::new(FailureKind::Incomplete, format!("{cause}: {error}")).with(finding)
        };
        let backup_time: Timestamp = to_timestamp(&snapshot.time);
        let until: Timestamp = replay.until;
        // If the target time is not after the backup, restore the backup even if no database is recognized by name.
        let found = detect_database(repository, snapshot.tree)?
            .or((until <= backup_time).then_some(DatabaseKind::Sqlite));
        let Some(found) = found else {
            return Err(BackupFailure::new(
                FailureKind::Incomplete,
                "the backup contains no PostgreSQL data directory or SQLite database",
            ));
        };
        let key = self.wal_key(&self.snapshot_files(&self.new_guard())?, false)?;
        let remote = replay
            .remote_name
            .clone()
            .map(|name| (self.storage.clone(), name));
        // Read this first, so that the listing has every file that it mentions.
        let archived = sqlite::follow::archived_until(&replay.wal);
        let archive = WalArchive::read(&replay.wal, remote).map_err(failed)?;
        if let Some(since) = replay.verify_since {
            archive
                .verify(&key, since, backup_time)
                .map_err(|error| BackupFailure::new(FailureKind::Incomplete, error.to_string()))?;
        }
        let until = match found {
            DatabaseKind::Postgres(system, _) => {
                (archive.replay_target(system, backup_time, until)).map_err(failed)?
            }
            DatabaseKind::Sqlite => until,
        };
        let awaits_recovery = match found {
            DatabaseKind::Postgres(_, data) => (recovery::PREPARED_FILES.iter())
                .all(|name| restore::find_node(repository, data, name).is_ok()),
            DatabaseKind::Sqlite => false,
        };
        let target = Target {
            until,
            before: replay.before,
        };
        let mut timeline = None;
        let reached = match (found, request.dry_run) {
            (DatabaseKind::Postgres(system, data), true) => {
                let wal_files = match restore::find_node(repository, data, "pg_wal")?.subtree {
                    Some(tree) => restore::children(repository, &tree)?,
                    None => vec![],
                };
                let backed_up = |name: &str| {
                    let file = restore::find_node(repository, data, &format!("pg_wal/{name}"));
                    Some(first_blob(repository, &file.ok()?).unwrap_or_default())
                };
                let files = archive.files(system);
                let extent = BackupExtent::read(|name| {
                    first_blob(
                        repository,
                        &restore::find_node(repository, data, name).ok()?,
                    )
                });
                base_backup(repository, &wal_files, backup_time, extent.is_some()).and_then(
                    |(base, segment)| {
                        let plan = ReplayPlan::new(&archive, &key, &files, base, until, backed_up)?;
                        if awaits_recovery
                            && target.before.is_none()
                            && !plan.has_timeline_after(&files, backup_time)
                        {
                            timeline = Some(Box::default());
                            return Ok(WalReplayEnd::default());
                        }
                        if let Some(query) = &replay.timeline {
                            let files = StoredFiles { repository, data };
                            let (reached, found) = timeline::scan(
                                (&archive, &key),
                                &plan,
                                (base, &files),
                                query,
                                until,
                            )?;
                            timeline = Some(Box::new(found));
                            return Ok(reached);
                        }
                        let last_segment = || {
                            let mut content = Vec::new();
                            repository
                                .dump(segment, &mut content)
                                .map_err(io::Error::other)?;
                            Ok(content)
                        };
                        preview(&archive, &key, plan, base, last_segment, target)
                    },
                )
            }
            (DatabaseKind::Postgres(..), false) => recovery::prepare(
                &request.target,
                &archive,
                &key,
                backup_time,
                target,
                awaits_recovery,
            ),
            (DatabaseKind::Sqlite, true) => sqlite::recovery::preview(&archive, backup_time, until),
            (DatabaseKind::Sqlite, false) => {
                sqlite::recovery::prepare(&request.target, &archive, &key, backup_time, until)
            }
        };
        let mut reached = reached.map_err(failed)?;
        if let Some(end) = &replay.expected_end
            && end.at > backup_time
            && !archive.reaches(end)
        {
            reached.missing.get_or_insert_with(|| end.path.clone());
        }
        if found == DatabaseKind::Sqlite {
            note_lost_files(&mut reached, &archive, &archived, backup_time, until);
            if let Some(unarchived_at) = replay.unarchived_at {
                note_unarchived(&mut reached, backup_time, until.min(unarchived_at));
            }
        }
        if replay.continues_archiving && !request.dry_run {
            set_recipient(&replay.wal, &key.recipient()).map_err(failed)?;
        }
        Ok((reached, timeline))
    }
}

/// PostgreSQL's data directory in a snapshot.
struct StoredFiles<'a, S> {
    repository: &'a Repository<S>,
    data: TreeId,
}

impl<S: IndexedFull> StoredFiles<'_, S> {
    fn find(&self, path: &str) -> io::Result<Option<Node>> {
        match restore::find_node(self.repository, self.data, path) {
            Err(failure) if failure.kind == FailureKind::Damaged => {
                Err(io::Error::other(failure.message))
            }
            found => Ok(found.ok()),
        }
    }
}

impl<S: IndexedFull> DataFiles for StoredFiles<'_, S> {
    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let Some(tree) = self.find(path)?.and_then(|node| node.subtree) else {
            return Ok(vec![]);
        };
        let nodes = restore::children(self.repository, &tree)
            .map_err(|failure| io::Error::other(failure.message))?;
        Ok(Vec::from_iter(
            nodes
                .iter()
                .map(|node| node.name().to_string_lossy().into_owned()),
        ))
    }

    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        if let Some(file) = self
            .find(path)?
            .filter(|node| node.is_file() && node.meta.size <= FILE_MAX)
        {
            self.repository
                .dump(&file, &mut content)
                .map_err(io::Error::other)?;
        }
        Ok(content)
    }
}

fn detect_database<S: IndexedFull>(
    repository: &Repository<S>,
    root_tree: TreeId,
) -> Result<Option<DatabaseKind>, BackupFailure> {
    let mut level = vec![root_tree];
    let mut found = None;
    for _ in 0..=DEPTH_MAX.max(sqlite::DEPTH_MAX + 1) {
        let mut next_level = Vec::new();
        for tree in level {
            let nodes = restore::children(repository, &tree)?;
            if nodes.iter().any(|node| *node.name() == *VERSION)
                && let Ok(control) = restore::find_node(repository, tree, CONTROL)
            {
                return Ok(first_blob(repository, &control)
                    .and_then(|control| system_identifier(&control))
                    .map(|system| DatabaseKind::Postgres(system, tree)));
            }
            let is_database = |node: &Node| {
                node.is_file()
                    && node
                        .name()
                        .to_str()
                        .is_some_and(|name| sqlite::database_of(name).is_some())
            };
            if nodes.iter().any(is_database) {
                found = Some(DatabaseKind::Sqlite);
            }
            next_level.extend(nodes.iter().filter_map(|node| node.subtree));
        }
        level = next_level;
    }
    Ok(found)
}

/// Finds the newest written segment among the files of a backup's `pg_wal`.
fn base_backup<'a, S: IndexedFull>(
    repository: &Repository<S>,
    wal_files: &'a [Node],
    at: Timestamp,
    is_online: bool,
) -> io::Result<(BaseBackup, &'a Node)> {
    let mut segments: Vec<(String, &Node)> = wal_files
        .iter()
        .map(|node| (node.name().to_string_lossy().into_owned(), node))
        .filter(|(name, _)| name.len() == 24 && name.is_ascii())
        .collect();
    // A name starts with eight digits for the timeline, which matters less than the position.
    segments.sort_by(|(a, _), (b, _)| a[8..].cmp(&b[8..]).then(a.cmp(b)));
    let newest = segments.iter().rev().find_map(|(name, node)| {
        let head = SegmentHeader::read(&first_blob(repository, node)?)?;
        let base = BaseBackup {
            at,
            segment: Segment::parse_if_written(name, head)?,
            segment_size: head.size,
            is_online,
        };
        Some((base, *node))
    });
    newest.ok_or_else(|| io::Error::other("no WAL segments found in pg_wal"))
}

fn first_blob<S: IndexedFull>(repository: &Repository<S>, file: &Node) -> Option<Vec<u8>> {
    let first = file.content.iter().flatten().next()?;
    Some(
        repository
            .get_blob_cached(&BlobId::from(**first), BlobType::Data)
            .ok()?
            .to_vec(),
    )
}
