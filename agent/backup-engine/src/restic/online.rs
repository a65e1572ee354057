//! Creates the snapshot of a managed database that keeps running, without a freeze.
//!
//! PostgreSQL's files change while they are read. The snapshot therefore also gets the backup label and the WAL of that
//! period, with which the server repairs them when it starts. MariaDB writes a consistent backup itself, which is
//! stored as one file in place of the data directory.

use std::io::{self, BufRead as _, BufReader, Read};
use std::mem;
use std::path::Path;

use optimus_common::backup::{BackupFailure, BackupParams, BackupSource, FailureKind};
use rustic_core::TreeId;
use rustic_core::jiff::{self, Zoned};
use rustix::fs::OFlags;

use super::passes::{SnapshotData, run_passes};
use crate::archive::{AddedFile, Archiver, Packer};
use crate::socket;
use crate::source::{Counters, SourceRoot};
use crate::wal::WalKey;
use crate::wal::online::{BackupMode, DATA_DIR, OMITTED};

/// Names the engine and the version that wrote a data directory.
const FORMAT_FILE: &str = "optimus-format";
const FORMAT_MAX: u64 = 4096;
/// The paths in MariaDB's volume that are not copied.
const MARIADB_OMITTED: [&str; 4] = [DATA_DIR, "backup.tmp", "import.tmp", "trial.tmp"];
/// The first byte of the output of `mariadb-backup`. A dump starts with a comment.
const XBSTREAM_START: u8 = b'X';

/// The means of reaching a PostgreSQL server and its WAL.
pub(super) struct Server<'a> {
    pub session: &'a Path,
    /// The directory and the key of its WAL archive, if it has one.
    pub archive: Option<(&'a Path, &'a WalKey)>,
    pub counters: &'a Counters,
}

/// Backs up PostgreSQL in the request's first source. Unchanged files are taken from the tree `before`.
pub(super) fn back_up_postgres(
    request: &BackupParams,
    server: &Server<'_>,
    archiver: &mut Archiver,
    before: Option<TreeId>,
) -> Result<SnapshotData, BackupFailure> {
    let volume = volume_of(request)?;
    let data_dir = format!("{}/{DATA_DIR}", volume.name);
    let omitted = OMITTED.map(|path| Path::new("/").join(&data_dir).join(path));
    archiver.excluded.extend(omitted);
    // Recovery repeats the truncation.
    archiver.pads_truncated_files = true;

    let mode = BackupMode::start(server.session, volume, server.archive, server.counters)?;
    let mut data = SnapshotData::first_pass(archiver, before)?;
    if let Some(failure) = mem::take(&mut data.pass.skipped.changed).failure("could not be read") {
        return Err(failure);
    }

    let mut packer = archiver.store.packer(false)?;
    let mut added = Vec::new();
    let extent = mode.finish(&mut |path, content| {
        let path = format!("{data_dir}/{path}");
        added.push(archiver.store_added_file(path, content, &mut packer)?);
        Ok(())
    })?;
    let ended_at = jiff::Timestamp::from_millisecond(extent.ended_at.0.cast_signed());
    data.at = ended_at
        .unwrap_or_default()
        .to_zoned(jiff::tz::TimeZone::system());
    complete(data, added, archiver, packer)
}

/// Backs up MariaDB in the request's first source. The socket `stream` delivers the server's own backup.
pub(super) fn back_up_mariadb(
    request: &BackupParams,
    stream: &Path,
    archiver: &mut Archiver,
    before: Option<TreeId>,
) -> Result<SnapshotData, BackupFailure> {
    let failed = |error: io::Error| {
        let message = format!("the online backup failed: {error}");
        BackupFailure::new(FailureKind::Incomplete, message)
    };
    let volume = volume_of(request)?;
    let name = &volume.name;
    let omitted = MARIADB_OMITTED.map(|path| Path::new("/").join(name).join(path));
    archiver.excluded.extend(omitted);
    let mut data = run_passes(request, archiver, before)?;

    let mut packer = archiver.store.packer(false)?;
    let format_path = Path::new(DATA_DIR).join(FORMAT_FILE);
    let format = SourceRoot::for_source(volume)
        .and_then(|root| root.open(&format_path, OFlags::RDONLY | OFlags::NONBLOCK))
        .map_err(failed)?;
    let path = format!("{name}/{FORMAT_FILE}");
    let format = archiver.store_added_file(path, format.take(FORMAT_MAX), &mut packer)?;

    let mut content = BufReader::new(ChunkedReader {
        source: socket::connect(stream).map_err(failed)?,
        remaining: 0,
        is_complete: false,
    });
    let is_physical = content.fill_buf().map_err(failed)?.first() == Some(&XBSTREAM_START);
    let started_at = Zoned::now();
    let extension = if is_physical { "xbstream" } else { "sql" };
    let path = format!("{name}/optimus-backup.{extension}");
    let backup = archiver.store_added_file(path, content, &mut packer)?;
    // A dump shows the data as of its start, and a physical backup as of its end.
    data.at = if is_physical {
        Zoned::now()
    } else {
        started_at
    };
    complete(data, vec![format, backup], archiver, packer)
}

fn volume_of(request: &BackupParams) -> Result<&BackupSource, BackupFailure> {
    let missing = || BackupFailure::new(FailureKind::Refused, "an online backup needs a volume");
    request.sources.first().ok_or_else(missing)
}

/// Adds the files to the snapshot, and waits until they are stored.
fn complete(
    mut data: SnapshotData,
    added: Vec<AddedFile>,
    archiver: &mut Archiver,
    mut packer: Packer,
) -> Result<SnapshotData, BackupFailure> {
    data.pass.files += added.len() as u64;
    data.pass.bytes += added.iter().map(|file| file.size).sum::<u64>();
    data.pass.tree = archiver.graft(data.pass.tree, added, &mut packer)?;
    let blobs = archiver.store.finish(packer)?;
    data.bytes += blobs.bytes;
    data.stored_bytes += blobs.stored_bytes;
    Ok(data)
}

/// Reads length-prefixed chunks. Fails if the source ends before the empty chunk that marks a complete stream.
struct ChunkedReader<R> {
    source: R,
    /// The unread bytes of the current chunk.
    remaining: usize,
    is_complete: bool,
}

impl<R: Read> Read for ChunkedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.remaining == 0 && !self.is_complete {
            let mut length = [0; 4];
            self.source.read_exact(&mut length)?;
            self.remaining = u32::from_le_bytes(length) as usize;
            self.is_complete = self.remaining == 0;
        }
        let length = self.remaining.min(buffer.len());
        self.source.read_exact(&mut buffer[..length])?;
        self.remaining -= length;
        Ok(length)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn stream_without_its_end_marker_is_an_error() {
        let stream = b"\x02\0\0\0he\x03\0\0\0llo\0\0\0\0";
        let read = |length: usize| {
            io::read_to_string(ChunkedReader {
                source: &stream[..length],
                remaining: 0,
                is_complete: false,
            })
        };
        assert_eq!(read(stream.len()).unwrap(), "hello");
        assert!((0..stream.len()).all(|length| read(length).is_err()));
    }
}
