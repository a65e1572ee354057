//! Remembers that a workload's SQLite databases had changes which could not be archived.
//!
//! The archive cannot record that while it is unavailable, and would look like that of an idle database. The record is
//! therefore a file in the agent's own directory, which stays until the archive shows the gap.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use optimus_common::spec::{BackupPolicy, ContinuousDatabase};
use optimus_common::wal::POSITION_FILE;
use optimus_common::{Timestamp, WorkloadKey};

use super::Backups;
use super::timestamp;

/// Directory in the agent's backup directory. The modification time of a workload's file is the last time at which it
/// had unarchived changes.
const INTERRUPTIONS_DIR: &str = ".unarchived";

impl Backups {
    fn interruption_record(&self, key: &WorkloadKey) -> PathBuf {
        self.local_backups_dir
            .join(INTERRUPTIONS_DIR)
            .join(key.to_string())
    }

    /// PostgreSQL needs no record, because it keeps its unarchived WAL.
    pub(super) fn record_interruption(&self, key: &WorkloadKey, policy: &BackupPolicy) {
        if policy.continuous != Some(ContinuousDatabase::Sqlite) {
            return;
        }
        let path = self.interruption_record(key);
        let write = || {
            fs::create_dir_all(path.parent().unwrap_or(&self.local_backups_dir))?;
            fs::File::create(&path)?.sync_all()
        };
        if let Err(error) = write() {
            tracing::warn!(workload = %key, %error, "failed to record that database changes were not archived");
        }
    }

    /// Makes the next follower of `archive` begin with a gap, if archiving was interrupted. It might still find the missed
    /// changes, but would date them too late.
    pub(super) fn end_interruption(&self, key: &WorkloadKey, archive: &Path) -> io::Result<()> {
        let record = self.interruption_record(key);
        if !record.exists() {
            return Ok(());
        }
        match fs::remove_file(archive.join(POSITION_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => fs::remove_file(record),
        }
    }

    /// Forgets an interruption that says nothing about the database's history, because the database is on another node.
    pub(super) fn forget_interruption(&self, key: &WorkloadKey) {
        let _ = fs::remove_file(self.interruption_record(key)); // usually absent
    }

    /// Returns when an interruption was last recorded, unless archiving has resumed.
    pub(super) fn interrupted_at(&self, key: &WorkloadKey) -> Option<Timestamp> {
        let record = fs::metadata(self.interruption_record(key)).ok()?;
        record.modified().ok().map(timestamp)
    }

    /// Returns the last time at which the workload had unarchived changes, unless archiving has resumed.
    pub(super) fn last_unarchived_at(&self, key: &WorkloadKey) -> Option<Timestamp> {
        match self.follower_problem(key) {
            Some(_) => Some(timestamp(SystemTime::now())),
            None => self.interrupted_at(key),
        }
    }
}
