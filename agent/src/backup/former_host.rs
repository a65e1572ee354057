//! Cleans up the SQLite archive of a node that a database has left, before the node reads it again.
//!
//! A node that was cut off kept running the database and archiving its changes. They are not part of the database's history.

use std::fs;
use std::io;
use std::path::Path;

use optimus_common::backup::{BackupOperation, BackupRequest};
use optimus_common::wal::{CONFIRMED_FILE, ENCRYPTED_SUFFIX, POSITION_FILE, SqliteSegment};

use super::Backups;
use super::timestamp;
use super::wal_gaps::archived_files;

impl Backups {
    pub(super) async fn discard_stale_wal(&self, request: &BackupRequest) {
        let reads_archive = matches!(
            request.task,
            BackupOperation::Restore { .. }
                | BackupOperation::Adopt { .. }
                | BackupOperation::Drill(_)
                | BackupOperation::Check { .. }
        );
        if !request.has_moved_away || !reads_archive {
            return;
        }
        // The stale replica may still be stopping.
        let Some(_guard) = self.wait_for_follower(&request.workload).await else {
            return;
        };
        self.forget_interruption(&request.workload);
        let Ok(log) = self.wal_dir(&request.workload, request.wal_destination.as_deref()) else {
            return;
        };
        let writer = self.writer.clone();
        let discarded = tokio::task::spawn_blocking(move || discard(&log, &writer)).await;
        if let Err(error) = discarded.map_err(io::Error::other).flatten()
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(workload = %request.workload, %error, "failed to remove the WAL of a stale replica");
        }
    }
}

/// Removes the follower's position, and the chains that began after a server last confirmed this node. Those were never
/// shipped, and no backup leads to them. Readers recognize the rest by the restore's marker.
fn discard(log: &Path, writer: &str) -> io::Result<()> {
    let confirmation = log.join(CONFIRMED_FILE);
    // In a shared directory, both belong to the current node.
    if fs::read_to_string(&confirmation).is_ok_and(|owner| owner != writer) {
        return Ok(());
    }
    let _ = fs::remove_file(log.join(POSITION_FILE)); // usually absent
    let confirmed_at = timestamp(fs::metadata(confirmation)?.modified()?);
    let files = archived_files(log);
    let segments = files.iter().filter_map(|file| {
        let (database, name) = file.path.split_once('/')?;
        Some((database, SqliteSegment::parse(name)?))
    });
    let starts: Vec<_> = (segments.clone())
        .filter(|(_, segment)| segment.is_mark() && segment.until > confirmed_at)
        .collect();
    // Newest first, so that an interrupted removal leaves the marker.
    for (database, segment) in segments.rev() {
        if (starts.iter()).any(|(of, start)| *of == database && segment.from >= start.until) {
            fs::remove_file(log.join(format!("{database}/{segment}{ENCRYPTED_SUFFIX}")))?;
        }
    }
    Ok(())
}
