//! A model of the agents' disks, repositories and WAL archives. It executes the leader's real requests.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::backup::{
    BackupFailure, BackupOperation, BackupRequest, BackupTaskOutput, CopiedSnapshot,
    CreatedSnapshot, DrillSummary, FailureKind, Finding, RestoreSummary, WalReplayEnd,
};
use optimus_common::spec::ContinuousDatabase;
use optimus_common::{Name, NodeId, Span, Timestamp};

/// Rows are never changed, so a backup is an ancestor of exactly the data that begins with its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Row {
    pub number: u32,
    pub at: Timestamp,
}

pub type Volumes = BTreeMap<Name, Vec<Row>>;
/// The same as `RecoveryPoint::repository`.
pub type Repository = (Option<NodeId>, Option<String>);

#[derive(Debug, Clone)]
pub struct Snapshot {
    pub repository: Repository,
    pub at: Timestamp,
    pub volumes: Volumes,
    pub is_corrupt: bool,
}

#[derive(Debug, Default)]
pub struct Storage {
    pub wal: Option<ContinuousDatabase>,
    pub names: Vec<Name>,
    pub disks: BTreeMap<NodeId, Volumes>,
    /// The data that the last in-place restore has replaced.
    pub previous: Volumes,
    pub snapshots: BTreeMap<String, Snapshot>,
    pub archives: BTreeMap<Repository, BTreeSet<Row>>,
    /// The archived rows that can no longer be read.
    pub lost_wal: BTreeSet<(Repository, Row)>,
    /// The workload's data from each time on.
    pub timeline: Vec<(Timestamp, Volumes)>,
    /// The times at which the workload got other files. The WAL of SQLite does not lead past them.
    pub swaps: Vec<Timestamp>,
    /// A move has stopped the workload.
    pub is_moving: bool,
    pub breaks_next_check: bool,
    /// The repositories in which a read has found corrupt data, until a check of all data passes.
    pub known_corrupt: BTreeSet<Repository>,
    /// The snapshots after which a read has found a gap, until a read of their WAL succeeds.
    pub known_gaps: BTreeSet<String>,
    pub counter: u32,
}

pub fn repository(node: NodeId, to: Option<&String>) -> Repository {
    (to.is_none().then_some(node), to.cloned())
}

/// The message is always the same, so that no decision can depend on it.
fn failure(finding: impl Into<Option<Finding>>) -> BackupFailure {
    BackupFailure::new(FailureKind::Incomplete, "it failed").with(finding)
}

pub fn rows_of<'a>(volumes: &'a Volumes, name: &Name) -> &'a [Row] {
    volumes.get(name).map_or(&[], Vec::as_slice)
}

impl Storage {
    pub fn new(wal: Option<ContinuousDatabase>, names: Vec<Name>) -> Self {
        Storage {
            wal,
            names,
            ..Storage::default()
        }
    }

    /// Appends a row to each volume on a node.
    pub fn write(&mut self, node: NodeId, at: Timestamp) {
        for name in &self.names {
            self.counter += 1;
            let number = self.counter;
            let disk = self.disks.entry(node).or_default();
            disk.entry(name.clone())
                .or_default()
                .push(Row { number, at });
            let archive = self.archives.entry(repository(node, None)).or_default();
            archive.insert(Row { number, at });
        }
    }

    pub fn data_at(&self, at: Timestamp) -> Volumes {
        let found = self.timeline.iter().rfind(|(since, _)| *since <= at);
        found.map(|(_, data)| data.clone()).unwrap_or_default()
    }

    /// Returns a snapshot's data after a replay of the WAL in `archives`.
    pub fn replay(
        &self,
        snapshot: &Snapshot,
        until: Option<Timestamp>,
        archives: &[Repository],
    ) -> (Volumes, Option<WalReplayEnd>) {
        let mut volumes = snapshot.volumes.clone();
        let mut end = WalReplayEnd::default();
        let Some(until) = until.filter(|until| *until > snapshot.at) else {
            return (volumes, until.map(|_| end));
        };
        let swap = (self.swaps.iter())
            .find(|at| snapshot.at < **at && **at <= until)
            .filter(|_| self.wal == Some(ContinuousDatabase::Sqlite));
        let name = &self.names[0];
        let target = self.data_at(swap.map_or(until, |at| *at - Span(1)));
        let later = rows_of(&target, name).strip_prefix(rows_of(&volumes, name));
        let has = |archive: &Repository, row: &Row| {
            (self.archives.get(archive)).is_some_and(|rows| rows.contains(row))
        };
        let is_readable = |row: &&Row| {
            let is_lost = |archive: &Repository| self.lost_wal.contains(&(archive.clone(), **row));
            (archives.iter()).any(|archive| has(archive, row) && !is_lost(archive))
        };
        let rows = later.unwrap_or_default();
        let (replayed, rest) = rows.split_at(rows.iter().take_while(is_readable).count());
        // Rows that were never shipped leave no trace, unless later ones were.
        let has_hole = (rest.iter()).any(|row| archives.iter().any(|archive| has(archive, row)));
        end.last = replayed.last().map(|row| row.at);
        end.missing = (has_hole || swap.is_some() || later.is_none()).then(|| "7".to_owned());
        volumes.entry(name.clone()).or_default().extend(replayed);
        (volumes, Some(end))
    }

    /// Reads a snapshot and its WAL, and fails if a gap ends the replay before `must_reach`.
    fn read(
        &mut self,
        id: &str,
        until: Option<Timestamp>,
        must_reach: Option<Timestamp>,
        archives: &[Repository],
    ) -> Result<(Volumes, RestoreSummary), BackupFailure> {
        let snapshot = self.snapshots.get(id).ok_or_else(|| failure(None))?;
        if snapshot.is_corrupt {
            self.known_corrupt.insert(snapshot.repository.clone());
            return Err(failure(Finding::CorruptData));
        }
        let (volumes, replay_end) = self.replay(snapshot, until, archives);
        let reach = replay_end.as_ref().zip(must_reach);
        if reach.is_some_and(|(end, time)| end.gap_before(time).is_some()) {
            return Err(failure(Finding::WalGap));
        }
        let summary = RestoreSummary {
            replay_end,
            ..RestoreSummary::default()
        };
        Ok((volumes, summary))
    }

    /// Reads a snapshot and all of its WAL up to `until`, and remembers whether that has a gap.
    fn verify(
        &mut self,
        id: &str,
        until: Option<Timestamp>,
        archive: Repository,
    ) -> Result<RestoreSummary, BackupFailure> {
        let result = self.read(id, until, Some(Timestamp(u64::MAX)), &[archive]);
        match &result {
            Ok(_) => drop(self.known_gaps.remove(id)),
            Err(failure) if failure.findings.contains(&Finding::WalGap) => {
                self.known_gaps.insert(id.to_owned());
            }
            Err(_) => {}
        }
        result.map(|(_, summary)| summary)
    }

    fn store(&mut self, snapshot: Snapshot) -> String {
        self.counter += 1;
        let id = format!("{:08}", self.counter);
        self.snapshots.insert(id.clone(), snapshot);
        id
    }

    pub fn execute(
        &mut self,
        node: NodeId,
        request: &BackupRequest,
        now: Timestamp,
    ) -> Result<BackupTaskOutput, BackupFailure> {
        if request.cancelled {
            return Err(failure(None));
        }
        let location = repository(node, request.to.as_ref());
        let restored = BackupTaskOutput::Restored;
        Ok(match &request.task {
            BackupOperation::Backup { .. } => {
                // This row keeps the backups of two branches apart.
                if !self.is_moving {
                    self.write(node, now);
                }
                let snapshot = self.store(Snapshot {
                    repository: location,
                    at: now,
                    volumes: self.disks.get(&node).cloned().unwrap_or_default(),
                    is_corrupt: false,
                });
                BackupTaskOutput::Backup(CreatedSnapshot {
                    snapshot,
                    at: now,
                    ..CreatedSnapshot::default()
                })
            }
            BackupOperation::Restore {
                snapshot,
                paths,
                volumes,
                until,
                ..
            } => {
                let is_move = volumes.is_empty();
                let own = (!is_move).then(|| repository(node, None));
                let archives: Vec<_> = own.into_iter().chain([location]).collect();
                let must_reach = request.must_reach.or(until.filter(|_| request.fetch_only));
                let (mut data, summary) = self.read(snapshot, *until, must_reach, &archives)?;
                data.retain(|name, _| paths.is_empty() || paths.contains(&format!("/{name}")));
                if !request.fetch_only {
                    let disk = self.disks.entry(node).or_default();
                    self.previous = disk.clone();
                    disk.extend(data);
                    self.swaps.extend((!is_move).then_some(now));
                }
                restored(summary)
            }
            BackupOperation::Undo { .. } => {
                self.swaps.push(now);
                restored(RestoreSummary::default())
            }
            BackupOperation::Adopt { .. } => {
                let is_empty = self.disks.get(&node).is_none_or(Volumes::is_empty);
                restored(RestoreSummary {
                    findings: is_empty
                        .then_some(Finding::NothingToAdopt)
                        .into_iter()
                        .collect(),
                    ..RestoreSummary::default()
                })
            }
            BackupOperation::Check { .. } if std::mem::take(&mut self.breaks_next_check) => {
                return Err(failure(Finding::Unknown));
            }
            BackupOperation::Check { wal, subset, .. } => {
                let mut snapshots = self.snapshots.values();
                if snapshots.any(|found| found.repository == location && found.is_corrupt) {
                    self.known_corrupt.insert(location);
                    return Err(failure(Finding::CorruptRepository));
                }
                if subset.as_ref().is_some_and(|subset| subset.total == 1) {
                    self.known_corrupt.remove(&location);
                }
                if let Some((snapshot, until)) = wal {
                    self.verify(snapshot, Some(*until), location)?;
                }
                BackupTaskOutput::Checked { files: 1, bytes: 1 }
            }
            BackupOperation::Drill(drill) => BackupTaskOutput::Drilled(DrillSummary {
                restored: self.verify(&drill.snapshot, drill.until, location)?,
                checked: false,
            }),
            BackupOperation::Copy { snapshots, to, .. } => {
                let mut copies = vec![];
                for id in snapshots {
                    self.read(id, None, None, &[])?;
                    let copy = Snapshot {
                        repository: repository(node, Some(to)),
                        ..self.snapshots[id].clone()
                    };
                    copies.push(CopiedSnapshot {
                        source_snapshot: id.clone(),
                        snapshot: self.store(copy),
                    });
                }
                BackupTaskOutput::Copied {
                    snapshots: copies,
                    usage: Default::default(),
                }
            }
            BackupOperation::Forget { snapshots, .. } => {
                self.snapshots.retain(|id, _| !snapshots.contains(id));
                BackupTaskOutput::Forgotten {
                    snapshots: snapshots.len() as u64,
                    freed_bytes: 0,
                    retained_bytes: 0,
                }
            }
            other => panic!("no run requests {other:?}"),
        })
    }
}
