//! The range of WAL that an online backup of PostgreSQL needs to become consistent.

use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};

/// PostgreSQL's backup label, in the data directory. The server renames it when recovery begins.
pub const LABEL_FILE: &str = "backup_label";
/// The file in the data directory that holds the [`BackupExtent`], as JSON.
pub const EXTENT_FILE: &str = "optimus-backup";

/// The size of a managed database's WAL segments.
pub(super) const SEGMENT_SIZE: u64 = 16 << 20;
/// The number of segments that share the middle part of their name.
pub(super) const SEGMENTS_PER_GROUP: u64 = (1 << 32) / SEGMENT_SIZE;

/// Returns the file name of a managed database's WAL segment.
pub(super) fn segment_name(timeline: u32, number: u64) -> String {
    let group = number / SEGMENTS_PER_GROUP;
    let index = number % SEGMENTS_PER_GROUP;
    format!("{timeline:08X}{group:08X}{index:08X}")
}

/// The WAL that was written during an online backup. The snapshot's `pg_wal` has all of it, in complete segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupExtent {
    pub timeline: u32,
    /// The WAL position at which recovery starts.
    pub start_lsn: u64,
    /// The position after the backup's end record. Recovery cannot stop earlier.
    pub end_lsn: u64,
    /// The time of the snapshot. Every commit before `end_lsn` is older.
    pub ended_at: Timestamp,
}

impl BackupExtent {
    /// Reads the extent of a backup, or returns `None` if it was not taken online. `read` returns a file of the data
    /// directory.
    pub fn read(read: impl Fn(&str) -> Option<Vec<u8>>) -> Option<Self> {
        // Without the label, the file is left over from a restore.
        read(LABEL_FILE)?;
        serde_json::from_slice(&read(EXTENT_FILE)?).ok()
    }
}
