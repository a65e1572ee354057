//! PostgreSQL's backup mode, and the files that make a copy taken in that mode consistent.
//!
//! The mode lasts only as long as the session that started it, so a backup that is killed leaves nothing behind, and a
//! restart of the server fails the backup.

mod session;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::{Duration, Instant};

use optimus_common::backup::{BackupFailure, BackupSource, FailureKind};
use optimus_common::wal::ENCRYPTED_SUFFIX;
use rustix::fs::OFlags;
use serde::Deserialize;
use serde::de::IgnoredAny;

use self::session::Session;
use super::WalKey;
use super::data_dir::{CONTROL, system_identifier};
use super::extent::{BackupExtent, EXTENT_FILE, LABEL_FILE, SEGMENT_SIZE, segment_name};
use super::records::SegmentHeader;
use crate::clock::wall_time;
use crate::source::{Counters, SourceRoot, fd_path};

/// The data directory in the volume of a managed database.
pub(crate) const DATA_DIR: &str = "data";
const CONFIG_FILE: &str = "postgresql.conf";
/// The paths in the data directory that are not copied: those that [`BackupMode::finish`] provides, and those that
/// belong to the running server. A directory is stored empty.
pub(crate) const OMITTED: [&str; 16] = [
    CONFIG_FILE,
    CONTROL,
    EXTENT_FILE,
    LABEL_FILE,
    "base/pgsql_tmp",
    "pg_dynshmem",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_wal",
    "postmaster.opts",
    "postmaster.pid",
    "tablespace_map",
];
/// Precedes the limits in the snapshot's configuration file. A managed server does not read that file.
const LIMITS_HEADING: &str = "\n# Recovery needs the limits of the server that was backed up.\n";
/// Maximum wait for a segment that has left `pg_wal` to appear in the archive. A container hands it over with a delay.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of attempts to read the control file twice with the same content.
const CONTROL_READS_MAX: usize = 100;

/// Shields the session from the settings of users, and reads those of the server.
const PREPARE: &str = "set search_path = pg_catalog; set client_min_messages = error;
    select from (select set_config(name, '0', false) from pg_settings where name in
      ('statement_timeout', 'lock_timeout', 'idle_session_timeout', 'transaction_timeout')) changed;
    select jsonb_build_object('version', current_setting('server_version_num')::int, 'limits',
      jsonb_object_agg(name, setting::bigint)) from pg_settings where name in ('max_connections',
      'max_locks_per_transaction', 'max_prepared_transactions', 'max_wal_senders', 'max_worker_processes')";
/// Keeps the WAL in `pg_wal` until the session ends.
const RETAIN_WAL: &str = "select to_jsonb(slot)
    from pg_create_physical_replication_slot('optimus_backup_' || pg_backend_pid(), true, true) slot";

#[derive(Debug, thiserror::Error)]
pub(crate) enum OnlineError {
    #[error("the session with PostgreSQL ended: {0}")]
    SessionEnded(String),
    #[error("PostgreSQL did not answer within an hour")]
    TimedOut,
    #[error("PostgreSQL returned an invalid backup label")]
    InvalidLabel,
    #[error("the control file changed during every read")]
    UnstableControlFile,
    #[error(
        "PostgreSQL removed WAL segment {0} before it was backed up; enable `backup.continuous`, or raise `max_slot_wal_keep_size`"
    )]
    SegmentRemoved(String),
    #[error("WAL segment {0} is neither in pg_wal nor in the archive")]
    SegmentMissing(String),
    #[error("cancelled")]
    Cancelled,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<OnlineError> for BackupFailure {
    fn from(error: OnlineError) -> Self {
        match error {
            OnlineError::Cancelled => BackupFailure::new(FailureKind::Cancelled, "cancelled"),
            error => BackupFailure::new(
                FailureKind::Incomplete,
                format!("the online backup failed: {error}"),
            ),
        }
    }
}

#[derive(Deserialize)]
struct ServerSettings {
    version: u32,
    /// The settings that may not be lower during recovery.
    limits: BTreeMap<String, i64>,
}

#[derive(Deserialize)]
struct StopResult {
    lsn: String,
    labelfile: String,
}

/// Receives a file for the snapshot: its path in the data directory, and its content.
type FileSink<'a> = dyn FnMut(&str, &[u8]) -> Result<(), BackupFailure> + 'a;

/// A server whose files may be copied.
pub(crate) struct BackupMode<'a> {
    session: Session<'a>,
    settings: ServerSettings,
    volume: SourceRoot,
    archive: Option<(&'a Path, &'a WalKey)>,
    counters: &'a Counters,
}

impl<'a> BackupMode<'a> {
    /// Starts the mode with a checkpoint. `archive` is the directory and the key of the server's WAL archive. Without
    /// one, the WAL accumulates in the volume until the backup ends.
    pub fn start(
        socket: &Path,
        volume: &BackupSource,
        archive: Option<(&'a Path, &'a WalKey)>,
        counters: &'a Counters,
    ) -> Result<Self, OnlineError> {
        let mut session = Session::open(socket, counters)?;
        let settings: ServerSettings = session.query(PREPARE)?;
        if archive.is_none() {
            session.query::<IgnoredAny>(RETAIN_WAL)?;
        }
        let start = match settings.version {
            ..150_000 => "pg_start_backup('optimus', true, false)",
            _ => "pg_backup_start('optimus', true)",
        };
        session.query::<IgnoredAny>(&format!("select jsonb_build_object('lsn', {start})"))?;
        Ok(BackupMode {
            session,
            settings,
            volume: SourceRoot::for_source(volume)?,
            archive,
            counters,
        })
    }

    /// Ends the mode, and passes the files that complete the copy to `add`.
    pub fn finish(mut self, add: &mut FileSink<'_>) -> Result<BackupExtent, BackupFailure> {
        let control = self.read_control_file()?;
        let (label, extent) = self.stop()?;
        add(CONTROL, &control)?;
        add(LABEL_FILE, label.as_bytes())?;
        let json = serde_json::to_vec(&extent).expect("numbers can be serialised");
        add(EXTENT_FILE, &json)?;
        add(CONFIG_FILE, self.configuration().as_bytes())?;
        for path in self.history_files()? {
            add(&path, &self.read(&path).map_err(OnlineError::from)?)?;
        }
        let system = system_identifier(&control).unwrap_or_default();
        for number in extent.start_lsn / SEGMENT_SIZE..extent.end_lsn.div_ceil(SEGMENT_SIZE) {
            let name = segment_name(extent.timeline, number);
            let content = self.read_segment(system, &name, number)?;
            add(&format!("pg_wal/{name}"), &content)?;
            // A restored server archives the segment, unless the archive has it by then.
            add(&format!("pg_wal/archive_status/{name}.ready"), &[])?;
        }
        Ok(extent)
    }

    /// Returns the backup label. It does not wait for the archive, because the snapshot gets its own copy of the WAL.
    fn stop(&mut self) -> Result<(String, BackupExtent), OnlineError> {
        let stop = match self.settings.version {
            ..150_000 => "pg_stop_backup(false, false)",
            _ => "pg_backup_stop(false)",
        };
        let StopResult { lsn, labelfile } = self
            .session
            .query(&format!("select to_jsonb(stopped) from {stop} stopped"))?;
        let field = |name: &str| {
            let value = labelfile.lines().find_map(|line| line.strip_prefix(name))?;
            value.split_whitespace().next()
        };
        let parse = || {
            Some(BackupExtent {
                timeline: field("START TIMELINE:")?.parse().ok()?,
                start_lsn: parse_lsn(field("START WAL LOCATION:")?)?,
                end_lsn: parse_lsn(&lsn)?,
                // Rounded up, because commits have times in microseconds.
                ended_at: wall_time() + optimus_common::time::Span(1),
            })
        };
        let extent = parse().ok_or(OnlineError::InvalidLabel)?;
        Ok((labelfile, extent))
    }

    fn open(&self, path: &str) -> io::Result<fs::File> {
        let path = Path::new(DATA_DIR).join(path);
        self.volume.open(&path, OFlags::RDONLY | OFlags::NONBLOCK)
    }

    /// Reads a file of the data directory that is no larger than a segment.
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let size = file.metadata()?.len().min(SEGMENT_SIZE);
        let mut content = Vec::with_capacity(size as usize);
        file.take(size).read_to_end(&mut content)?;
        Ok(content)
    }

    /// A read during a write can return a mixture of both versions, which the WAL does not repair in this file.
    fn read_control_file(&self) -> Result<Vec<u8>, OnlineError> {
        for _ in 0..CONTROL_READS_MAX {
            let content = self.read(CONTROL)?;
            std::thread::sleep(Duration::from_millis(10));
            if content == self.read(CONTROL)? {
                return Ok(content);
            }
        }
        Err(OnlineError::UnstableControlFile)
    }

    /// Returns the configuration with which the snapshot starts outside Optimus.
    fn configuration(&self) -> String {
        let original = self.read(CONFIG_FILE).unwrap_or_default();
        let original = String::from_utf8_lossy(&original);
        let own_part = original.split(LIMITS_HEADING).next().unwrap_or_default();
        let mut text = format!("{own_part}{LIMITS_HEADING}");
        for (name, value) in &self.settings.limits {
            let _ = writeln!(text, "{name} = {value}"); // writing to a string cannot fail
        }
        text
    }

    fn history_files(&self) -> Result<Vec<String>, OnlineError> {
        let dir = self.open("pg_wal")?;
        let mut paths = Vec::new();
        for entry in fs::read_dir(fd_path(&dir))? {
            let path = format!("pg_wal/{}", entry?.file_name().display());
            if path.ends_with(".history") {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Reads a complete segment from `pg_wal` or, if the server has recycled it, from the archive.
    fn read_segment(&self, system: u64, name: &str, number: u64) -> Result<Vec<u8>, OnlineError> {
        let is_complete = |content: &Vec<u8>| {
            content.len() as u64 == SEGMENT_SIZE
                && SegmentHeader::read(content).is_some_and(|header| {
                    header.system == system && header.position == number * SEGMENT_SIZE
                })
        };
        let path = format!("pg_wal/{name}");
        match self.read(&path) {
            // The server renames a segment before it overwrites it.
            Ok(content) if is_complete(&content) && self.open(&path).is_ok() => return Ok(content),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let Some((dir, key)) = self.archive else {
            return Err(OnlineError::SegmentRemoved(name.to_owned()));
        };
        let sealed = dir.join(format!("{system}/{name}{ENCRYPTED_SUFFIX}"));
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        while !sealed.exists() {
            if self.counters.is_cancelled() {
                return Err(OnlineError::Cancelled);
            }
            if Instant::now() >= deadline {
                return Err(OnlineError::SegmentMissing(name.to_owned()));
            }
            std::thread::sleep(RETRY_DELAY);
        }
        let mut content = Vec::with_capacity(SEGMENT_SIZE as usize);
        // Reading past the end verifies the file's checksum.
        key.open(&sealed)?
            .take(SEGMENT_SIZE + 1)
            .read_to_end(&mut content)?;
        Some(content)
            .filter(is_complete)
            .ok_or_else(|| OnlineError::SegmentMissing(name.to_owned()))
    }
}

/// Parses a WAL position such as `1/3000158`.
fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let [high, low] = [high, low].map(|half| u32::from_str_radix(half, 16).ok().map(u64::from));
    Some(high? << 32 | low?)
}
