//! The progress, results and failures that a backup worker reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Finding, Findings};
use crate::time::{Span, Timestamp};

/// Maximum number of files listed in a failure.
pub const PROBLEMS_MAX: usize = 20;
/// Maximum number of entries in a directory listing.
pub const ENTRIES_MAX: usize = 5000;

/// A progress update or final result from the backup worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupEvent {
    Progress(Progress),
    /// A chunk of a requested archive. Only the agent sends this, never the worker.
    #[serde(rename = "piece")]
    Chunk(#[serde(with = "serde_bytes")] Vec<u8>),
    Done(BackupTaskOutput),
    Failed(BackupFailure),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub files: u64,
    pub bytes: u64,
    /// The total size, if known.
    #[serde(default)]
    pub total_bytes: Option<u64>,
}

/// The result of a successful backup operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupTaskOutput {
    Backup(CreatedSnapshot),
    Snapshots(Vec<SnapshotInfo>),
    Entries {
        entries: Vec<SnapshotEntry>,
        /// Whether the listing was truncated.
        more: bool,
    },
    Restored(RestoreSummary),
    Checked {
        files: u64,
        bytes: u64,
    },
    /// The result of removing snapshots.
    Forgotten {
        snapshots: u64,
        freed_bytes: u64,
        /// The size of unreferenced data that is still retained.
        #[serde(rename = "held_bytes")]
        retained_bytes: u64,
    },
    Usage(RepositoryUsage),
    Copied {
        snapshots: Vec<CopiedSnapshot>,
        usage: RepositoryUsage,
    },
    Drilled(DrillSummary),
    /// The number of WAL files that were newly shipped.
    Shipped {
        files: u64,
    },
    Inspected(super::InspectionResult),
    /// Only the agent sends this.
    Rehearsed(Box<crate::model::rehearsal::RehearsalReport>),
    /// The state of a WAL archive. Only the agent sends this.
    #[serde(rename = "logged")]
    WalStatus {
        /// The changes that are not archived yet, if any.
        #[serde(rename = "unsaved")]
        unarchived: Option<UnarchivedChanges>,
        /// The WAL has no gaps since this time, so only later backups can be replayed to the present. If unset, all
        /// can.
        #[serde(rename = "begins", default)]
        continuous_since: Option<Timestamp>,
        /// The details behind `unarchived`. Older agents do not send them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        backlog: Option<WalBacklog>,
    },
}

/// The changes of a database that its backup destinations lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalBacklog {
    /// Changes that are not in the node's own archive, and therefore at no destination.
    pub unarchived: Option<UnarchivedChanges>,
    /// Archived changes that have not reached a destination, by destination.
    pub unshipped: BTreeMap<String, UnarchivedChanges>,
    /// The destinations of a handover whose WAL was found to have no gap up to the promotion.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub handed_over: BTreeSet<String>,
    /// The newest file in the node's own archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_file: Option<ArchivedWal>,
    /// The newest file there that is old enough to have reached every destination that is not behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shipped_file: Option<ArchivedWal>,
    /// When a SQLite database last began a new chain of files, or was changed without one. No earlier backup leads past it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain_start: Option<Timestamp>,
}

/// A file in a WAL archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedWal {
    /// The database's ID and the file's name, without its extension.
    pub path: String,
    pub at: Timestamp,
}

/// Database changes that exist only on the database's own disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnarchivedChanges {
    /// Changes before this time would survive the loss of the disk.
    pub since: Timestamp,
    /// A human-readable reason.
    pub why: String,
}

impl UnarchivedChanges {
    /// The start of `why` if the database is configured not to archive, so that waiting will not help.
    pub const ARCHIVING_OFF: &str = "PostgreSQL does not archive its WAL";
}

/// A snapshot that was copied to another repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedSnapshot {
    /// The snapshot's ID in the source repository.
    #[serde(rename = "of")]
    pub source_snapshot: String,
    /// The snapshot's ID in the target repository.
    pub snapshot: String,
}

/// The result of a restore drill.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillSummary {
    pub restored: RestoreSummary,
    /// Whether the workload's check command also verified the data.
    pub checked: bool,
}

/// A summary of a newly created snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedSnapshot {
    pub snapshot: String,
    /// The point in time of the data.
    pub at: Timestamp,
    pub files: u64,
    pub bytes: u64,
    /// The size of the new data. `stored_bytes` is its size after compression.
    pub added_bytes: u64,
    pub stored_bytes: u64,
    pub took: Span,
    /// How long the workload was frozen.
    #[serde(default)]
    pub frozen: Option<Span>,
    /// The number of unreadable files that were allowed to be skipped.
    #[serde(rename = "missed", default)]
    pub skipped_files: u64,
    /// An additional human-readable note.
    #[serde(default)]
    pub note: String,
    /// The repository's usage, including this snapshot.
    #[serde(default)]
    pub usage: Option<RepositoryUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    pub id: String,
    pub workload: String,
    pub host: String,
    pub at: Timestamp,
    pub files: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = Entry)]
pub struct SnapshotEntry {
    pub name: String,
    /// The entry type, such as `file`, `dir` or `symlink`.
    #[serde(rename = "type")]
    pub kind: String,
    pub size: u64,
    #[serde(default)]
    pub modified_at: Option<Timestamp>,
}

/// The result of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSummary {
    pub files: u64,
    pub bytes: u64,
    pub took: Span,
    /// A human-readable location of the restored data, set by the agent.
    #[serde(rename = "place", default)]
    pub location: String,
    /// The point that WAL replay reached.
    #[serde(rename = "reached", default)]
    pub replay_end: Option<WalReplayEnd>,
    /// In a preview: why a database cannot be restored in place, because it could not archive its WAL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_archive: Option<String>,
    /// In a preview: the requested transactions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Box<super::Timeline>>,
    #[serde(default, skip_serializing_if = "Findings::is_empty")]
    pub findings: Findings,
}

/// The point that a database reaches when its WAL is replayed on top of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = Reached)]
pub struct WalReplayEnd {
    /// The time of the last replayed change. Unset if there is none after the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<Timestamp>,
    /// The time of the first change that is not replayed. Unset if the WAL ends first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Timestamp>,
    /// The number of WAL files replayed. Always 0 in a preview.
    #[serde(default)]
    pub files: u64,
    /// A missing WAL file that ends the replay early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// Changes since this time may not be archived yet. They are not counted here, but a restore includes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<Timestamp>,
    /// The number of commits before the target time that are left out, because they followed the start of a
    /// `DROP DATABASE` or `DROP TABLESPACE` that is excluded. `next` is then the time of the first.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omitted: u64,
    /// An excluded drop had begun before the backup ended, so its database or tablespace is not usable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial_drop: bool,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The result of an adoption that found no data.
pub const NOTHING_TO_ADOPT: &str = "the node has no files to adopt";

const LAST_CHANGE: &str = "the last included change is from ";
const GAP: &str = "; later changes are lost because WAL segment ";
const NO_CHANGES: &str = "no changes were archived since the backup";

impl WalReplayEnd {
    /// Returns whether a gap in the WAL ended the replay before `time`.
    pub fn has_gap_before(&self, time: Timestamp) -> bool {
        self.next.is_none() && self.missing.is_some() && self.last < Some(time)
    }

    /// Returns the missing segment, if it keeps the replay from reaching `until`.
    pub fn gap_before(&self, until: Timestamp) -> Option<&str> {
        // The reported time is rounded down.
        let latest = self.last.map(|last| last + Span(1));
        self.missing.as_deref().filter(|_| latest < Some(until))
    }

    /// Returns whether this preview promised more than a restore delivered.
    pub fn exceeds(&self, delivered: Option<&Self>, findings: &Findings) -> bool {
        let lacks_pending = self.pending.is_some() && findings.contains(&Finding::WalNotCollected);
        let is_short = delivered.is_some_and(|delivered| {
            let has_new_gap = self.missing.is_none() && delivered.missing.is_some();
            has_new_gap || delivered.last < self.last
        });
        lacks_pending || is_short
    }

    /// Reads the last change and the gap from the message of a restore. Older servers and runs have only that text.
    pub fn from_message(result: &str) -> Option<Self> {
        let after = |phrase| Some(result.split_once(phrase)?.1);
        let last = after(LAST_CHANGE).and_then(|rest| {
            let at: jiff::Timestamp = rest.split([',', ';']).next()?.parse().ok()?;
            u64::try_from(at.as_millisecond()).ok().map(Timestamp)
        });
        let missing = after(GAP).and_then(|rest| rest.split(" is missing").next());
        (last.is_some() || result.contains(NO_CHANGES)).then(|| WalReplayEnd {
            last,
            missing: missing.map(str::to_owned),
            ..WalReplayEnd::default()
        })
    }
}

impl std::fmt::Display for WalReplayEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.last {
            Some(last) => write!(f, "{LAST_CHANGE}{last}")?,
            None => f.write_str(NO_CHANGES)?,
        }
        match (&self.next, &self.missing) {
            (Some(next), _) => write!(f, ", the first excluded change is from {next}")?,
            (None, Some(missing)) => write!(f, "{GAP}{missing} is missing")?,
            (None, None) => f.write_str("; the WAL ends there")?,
        }
        if self.omitted > 0 {
            write!(
                f,
                "; omitted to keep a dropped database or tablespace: {} before the requested time",
                crate::text::counted(self.omitted, "commit")
            )?;
        }
        if self.partial_drop {
            f.write_str("; a database or tablespace was being dropped during the backup, and needs an earlier one")?;
        }
        match self.pending {
            Some(since) => write!(
                f,
                "; database changes since {since} may not be archived yet, and a restore will also include them"
            ),
            None => Ok(()),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryUsage {
    /// Size of the repository.
    pub stored_bytes: u64,
    pub snapshots: u64,
    /// The sum of the restored sizes of all snapshots.
    pub restored_bytes: u64,
    /// The size of the data after deduplication and before compression.
    #[serde(default)]
    pub unique_bytes: u64,
    /// The size of one workload's WAL archive beside the repository. It is not part of `stored_bytes`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub wal_bytes: u64,
}

/// The error from a failed backup operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct BackupFailure {
    pub kind: FailureKind,
    pub message: String,
    /// The affected files, at most [`PROBLEMS_MAX`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<FileProblem>,
    #[serde(default, skip_serializing_if = "Findings::is_empty")]
    pub findings: Findings,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// Some data could not be read or restored.
    Incomplete,
    /// Another process has locked the repository.
    Locked,
    WrongKey,
    NoRepository,
    NoSuchSnapshot,
    /// The repository has missing or corrupt data.
    Damaged,
    Cancelled,
    /// The disk or other storage backend failed.
    Storage,
    /// The job is invalid as requested.
    Refused,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileProblem {
    pub path: String,
    pub error: String,
}

impl BackupFailure {
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        BackupFailure {
            kind,
            message: message.into(),
            problems: vec![],
            findings: Findings::new(),
        }
    }

    /// Adds a finding.
    pub fn with(mut self, finding: impl Into<Option<Finding>>) -> Self {
        self.findings.extend(finding.into());
        self
    }

    /// The failure of a backup whose snapshot does not match the repeated request for it.
    pub fn settings_changed() -> Self {
        BackupFailure::new(
            FailureKind::Incomplete,
            "the backup settings changed while the backup was running; run it again",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_that_ends_before_its_preview_is_recognized() {
        let end = |last: Option<u64>| WalReplayEnd {
            last: last.map(Timestamp),
            ..WalReplayEnd::default()
        };
        let exceeds = |previewed: &WalReplayEnd, result: &str| {
            let findings = Finding::of_result(&Findings::new(), result);
            previewed.exceeds(WalReplayEnd::from_message(result).as_ref(), &findings)
        };
        for (previewed, delivered, is_short) in [
            (Some(5001), Some(5000), true),
            (Some(5001), None, true),
            (Some(5001), Some(5001), false),
            (Some(5001), Some(9000), false),
            (None, None, false),
        ] {
            let result = format!("3 files, 1 MiB: in place; {}", end(delivered));
            assert_eq!(exceeds(&end(previewed), &result), is_short, "{result}");
        }
        let pending = WalReplayEnd {
            pending: Some(Timestamp(1)),
            ..WalReplayEnd::default()
        };
        assert!(exceeds(&pending, crate::backup::WAL_NOT_COLLECTED));
        assert!(!exceeds(&pending, NO_CHANGES));
        let gap = WalReplayEnd {
            missing: Some("5".into()),
            ..end(Some(5000))
        };
        assert!(exceeds(&end(Some(5000)), &gap.to_string()));
        assert!(!exceeds(&gap, &gap.to_string()));
    }
}
