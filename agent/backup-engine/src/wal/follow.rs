//! Captures the WAL segment that a PostgreSQL server is currently writing. The server only archives complete segments,
//! after a minute or when they are full. In between, changed pages are archived in parts, and each page records its own
//! position.
//!
//! The server is never contacted or blocked. A page that is being written may be captured torn. It then differs at the
//! next poll and is captured again.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use optimus_common::backup::{CollectWalParams, UnarchivedChanges, WalWatchParams};
use optimus_common::time::{Span, Timestamp};
use optimus_common::wal::{DELTA_INFIX, ENCRYPTED_SUFFIX, UNFINISHED_INFIX};
use rustix::fs::OFlags;

use super::collect::{collect_pending, current_segment, last_part_time, read_file};
use super::records::{PAGE, SEGMENT_HEADER_LEN, SegmentHeader, page_position};
use super::recovery::{CONTROL, find_data_dirs, system_identifier};
use super::{recipient, seal};
use crate::clock::{Clock, wall_time};
use crate::source::SourceRoot;
use crate::storage::wal_files::ARCHIVE_INTERVAL;
use crate::storage::{WalFile, wal_files};

/// Interval at which the inbox of a containerized replica is emptied.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many parts the segment is captured again from its start, so that the parts can be removed. Without
/// `archive_timeout`, a segment may last for days.
const PARTS_MAX: u32 = 500;

/// Capture progress in the current segment.
#[derive(Default)]
struct SegmentCapture {
    /// Path in the archive, without a suffix.
    path: String,
    /// Recipient of the parts. All must use one key, because each is useless without the earlier ones.
    recipient: String,
    /// Offset from which the segment may have changed. `sums` has the hashes of the captured pages from there on.
    from: u64,
    sums: Vec<u64>,
    /// Number of parts since the segment was captured from its start.
    parts: u32,
    at: Timestamp,
}

/// Hashes the pages from offset `from` up to the last one that the server has written. Later pages are left over from a
/// recycled segment.
fn page_hashes(file: &File, head: &SegmentHeader, from: u64) -> io::Result<Vec<u64>> {
    let (mut sums, mut page) = (Vec::new(), [0; PAGE]);
    for at in (from..u64::from(head.size)).step_by(PAGE) {
        match file.read_exact_at(&mut page, at) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            done => done?,
        }
        if page_position(&page) != Some(head.position + at) {
            break;
        }
        let mut sum = DefaultHasher::new();
        sum.write(&page);
        sums.push(sum.finish());
    }
    Ok(sums)
}

impl SegmentCapture {
    /// Archives the new pages of the current segment, if any. `data` is the server's data directory within a volume.
    fn capture(&mut self, log: &Path, root: &SourceRoot, data: &Path) -> io::Result<()> {
        let Some(recipient) = recipient(log)? else {
            self.path.clear(); // archiving starts with the next backup, at the segment's first page
            return Ok(());
        };
        let Some(name) = current_segment(root, data)? else { return Ok(()) };
        let mut file = root.open(&data.join("pg_wal").join(&name), OFlags::RDONLY | OFlags::NONBLOCK)?;
        let mut head = [0; SEGMENT_HEADER_LEN];
        file.read_exact(&mut head)?;
        let Some(head) = SegmentHeader::read(&head) else { return Ok(()) };
        if head.page as usize != PAGE {
            return Err(io::Error::other(format!("unsupported WAL page size of {} bytes", head.page)));
        }
        let path = format!("{}/{name}", head.system);
        if log.join(format!("{path}{ENCRYPTED_SUFFIX}")).exists() {
            return Ok(()); // already archived, and the next segment has not begun
        }
        if (&path, &recipient) != (&self.path, &self.recipient) {
            // A previous worker may have captured parts of the first segment.
            let at = if self.path.is_empty() { self.at.max(last_part_time(log, &path)?) } else { self.at };
            *self = SegmentCapture { path, recipient, at, ..SegmentCapture::default() };
        }
        // The part holds everything written until this time, so an earlier backup holds nothing more.
        let at = wall_time();
        let sums = page_hashes(&file, &head, self.from)?;
        let same = sums.iter().zip(&self.sums).take_while(|(now, before)| now == before).count();
        if same == sums.len() {
            return Ok(());
        }
        if self.parts >= PARTS_MAX {
            (self.from, self.sums, self.parts) = (0, vec![], 0);
            return self.capture(log, root, data);
        }
        // Capture the last known page again: it may have been read just before it was filled, and its successor just
        // after.
        let same = same.min(self.sums.len().saturating_sub(1));
        let page = PAGE as u64;
        let (from, length) = (self.from + same as u64 * page, (sums.len() - same) as u64 * page);
        self.at = at.max(self.at + Span(1));
        let part = match from / page {
            0 => format!("{UNFINISHED_INFIX}{:013}", self.at.0),
            first => format!("{DELTA_INFIX}{:013}-{first}", self.at.0),
        };
        let mut sealed = Vec::new();
        file.seek(SeekFrom::Start(from))?;
        seal(&self.recipient, &mut file.take(length), &mut sealed)?;
        wal_files::put(log, &WalFile { at: self.at, path: format!("{}{part}{ENCRYPTED_SUFFIX}", self.path), size: 0 }, &sealed)?;
        (self.from, self.sums, self.parts) = (from, sums[same..].to_vec(), self.parts + 1);
        Ok(())
    }
}

/// Finds the data directory of the first server in the volumes.
fn find_data_dir(request: &WalWatchParams) -> io::Result<Option<(SourceRoot, PathBuf)>> {
    for volume in request.volumes.iter().filter(|volume| volume.path.is_dir()) {
        if let Some(data) = find_data_dirs(&volume.path, 0)?.first() {
            let inside = data.strip_prefix(&volume.path).map_err(io::Error::other)?;
            return Ok(Some((SourceRoot::new(&volume.path)?, inside.to_owned())));
        }
    }
    Ok(None)
}

/// Archives the files that a containerized replica has put in the inbox.
fn empty_inbox(request: &WalWatchParams, root: &SourceRoot, data: &Path) -> io::Result<()> {
    let Some(inbox) = &request.inbox else { return Ok(()) };
    let is_whole = |file: fs::DirEntry| !file.file_name().to_string_lossy().starts_with('.');
    if !fs::read_dir(inbox).is_ok_and(|mut files| files.any(|file| file.is_ok_and(is_whole))) {
        return Ok(()); // the common case
    }
    let system = system_identifier(&read_file(root, &data.join(CONTROL))?).unwrap_or(0);
    collect_pending(&CollectWalParams { inbox: Some(inbox.clone()), volumes: vec![], log: request.log.clone(), system, clear_before: None })
        .map(drop)
}

/// Follows a workload's server until `stop` is set. Calls `report` when changes become at risk, and again when that
/// ends.
pub fn follow(request: &WalWatchParams, stop: &AtomicBool, clock: &dyn Clock, report: &mut dyn FnMut(Option<&UnarchivedChanges>)) {
    let (mut server, mut taken, mut kept, mut reported) = (None, SegmentCapture::default(), wall_time(), false);
    let mut keep_at = clock.now();
    loop {
        let (is_stopping, at) = (stop.load(Ordering::Relaxed), wall_time());
        let is_due = is_stopping || clock.now() >= keep_at;
        let mut look = || -> io::Result<()> {
            if server.is_none() && is_due {
                server = find_data_dir(request)?; // `None` until the data directory exists
            }
            let Some((root, data)) = &server else { return Ok(()) };
            empty_inbox(request, root, data)?;
            if is_due { taken.capture(&request.log, root, data) } else { Ok(()) }
        };
        let unsaved = match look() {
            Ok(()) => {
                kept = at;
                None
            }
            Err(error) => {
                server = None; // the data directory may have moved
                Some(UnarchivedChanges { since: kept, why: format!("failed to archive the current WAL segment: {error}") })
            }
        };
        if is_due {
            keep_at = clock.now() + ARCHIVE_INTERVAL;
        }
        if unsaved.is_some() != reported {
            reported = unsaved.is_some();
            report(unsaved.as_ref());
        }
        if is_stopping {
            return;
        }
        clock.sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::clock::testing::FakeClock;
    use crate::wal::recovery::{RECOVERY_SIGNAL, VERSION, assemble_segment};
    use crate::wal::{WalArchive, WalKey, set_recipient};

    const SIZE: u64 = 1 << 20;
    const PAGES: u64 = SIZE / PAGE as u64;

    fn page(position: u64, content: u8) -> Vec<u8> {
        let mut page = vec![content; PAGE];
        let flags = u16::from(position.is_multiple_of(SIZE)) * 2;
        let head = [&[0x10, 0xd1][..], &flags.to_le_bytes(), &1u32.to_le_bytes(), &position.to_le_bytes(), &[0; 8]].concat();
        page[..24].copy_from_slice(&head);
        if flags > 0 {
            let file = [&7u64.to_le_bytes()[..], &(SIZE as u32).to_le_bytes(), &(PAGE as u32).to_le_bytes()].concat();
            page[24..40].copy_from_slice(&file);
        }
        page
    }

    /// Creates a server's data directory and returns its current WAL segment.
    fn server(data: &Path) -> File {
        for dir in ["global", "pg_wal"] {
            fs::create_dir_all(data.join(dir)).unwrap();
        }
        fs::write(data.join(VERSION), "16").unwrap();
        fs::write(data.join(CONTROL), 7u64.to_le_bytes()).unwrap();
        File::options().read(true).write(true).create_new(true).open(data.join("pg_wal/000000010000000000000005")).unwrap()
    }

    fn write(file: &File, begins: u64, mut pages: Range<u64>, content: u8) {
        pages.try_for_each(|n| file.write_all_at(&page(begins + n * PAGE as u64, content), n * PAGE as u64)).unwrap();
    }

    #[test]
    fn writes_are_captured_within_seven_seconds_and_reassembled() {
        let dir = tempfile::tempdir().unwrap();
        let (log, data, key) = (dir.path().join("log"), dir.path().join("data"), WalKey::generate());
        let file = server(&data);
        set_recipient(&log, &key.recipient()).unwrap();
        write(&file, 2 * SIZE, 0..PAGES, 9); // a recycled segment
        write(&file, 5 * SIZE, 0..3, 1);
        // Finally a page is seen before it is complete, and the next page after that.
        let (mut end, mut steps) = (3 * PAGE, vec![(4..6, 5), (5..6, 4), (4..5, 3), (2..5, 2)]);
        let taken = || {
            let mut files = WalArchive::read(&log, None).unwrap().files(7);
            files.sort_by_key(|file| file.at);
            files
        };
        let restored = || {
            let (files, together) = (taken(), tempfile::tempfile().unwrap());
            let parts: Vec<_> = files.iter().collect();
            assemble_segment(&WalArchive::read(&log, None).unwrap(), &key, &parts, 5 * SIZE, SIZE as u32, &together).unwrap();
            let mut content = vec![0; SIZE as usize];
            together.read_exact_at(&mut content, 0).unwrap();
            content
        };
        let (stop, mut since) = (AtomicBool::new(false), Duration::ZERO);
        let clock = FakeClock::new(|now| {
            let mut written = vec![0; SIZE as usize];
            file.read_exact_at(&mut written[..end], 0).unwrap();
            if restored() != written {
                assert!(now - since <= ARCHIVE_INTERVAL + POLL_INTERVAL, "written at {since:?}, missing at {now:?}");
            } else if now - since > Duration::from_secs(20) {
                match steps.pop() {
                    Some((pages, content)) => {
                        (end, since) = (end.max(pages.end as usize * PAGE), now);
                        write(&file, 5 * SIZE, pages, content);
                    }
                    None => stop.store(true, Ordering::Relaxed),
                }
            }
        });
        let volumes = vec![optimus_common::backup::BackupSource { name: "data".into(), path: data.clone() }];
        let request = WalWatchParams { log: log.clone(), volumes, inbox: None };
        follow(&request, &stop, &clock, &mut |unsaved| panic!("{unsaved:?}"));
        let names: Vec<String> = taken().into_iter().map(|file| file.name).collect();
        assert!(names.len() == 5 && names[0].contains(UNFINISHED_INFIX), "nothing is taken while nothing is written: {names:?}");
        assert!(names[1].ends_with("-2") && names[2].ends_with("-4"), "only pages that have changed: {names:?}");

        // A restored server has only the backup's version of this segment.
        fs::write(data.join(RECOVERY_SIGNAL), "").unwrap();
        follow(&request, &stop, &FakeClock::new(|_| ()), &mut |unsaved| panic!("{unsaved:?}"));
        assert_eq!(taken().len(), 5, "it would take the place of what the log has");
    }

    #[test]
    fn current_segment_is_recaptured_when_the_recipient_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (log, data, keys) = (dir.path().join("log"), dir.path().join("data"), [WalKey::generate(), WalKey::generate()]);
        let (file, root, mut taken) = (server(&data), SourceRoot::new(&data).unwrap(), SegmentCapture::default());
        for (key, pages) in keys.iter().zip([0..3, 3..5]) {
            set_recipient(&log, &key.recipient()).unwrap();
            write(&file, 5 * SIZE, pages, 1);
            taken.capture(&log, &root, Path::new("")).unwrap();
        }
        let read = WalArchive::read(&log, None).unwrap();
        let files = read.files(7);
        let last = files.iter().max_by_key(|file| file.at).unwrap();
        let mut content = Vec::new();
        read.open(&keys[1], last).unwrap().read_to_end(&mut content).unwrap();
        assert_eq!((files.len(), content.len()), (2, 5 * PAGE));
    }

    /// Returns the number of parts and the number of pages in the last one.
    fn parts(log: &Path, key: &WalKey) -> (usize, usize) {
        let (read, mut content) = (WalArchive::read(log, None).unwrap(), Vec::new());
        let files = read.files(7);
        let last = files.iter().max_by_key(|file| file.at).unwrap();
        read.open(key, last).unwrap().read_to_end(&mut content).unwrap();
        (files.len(), content.len() / PAGE)
    }

    #[test]
    fn clock_set_back_between_followers_hides_no_change() {
        let dir = tempfile::tempdir().unwrap();
        let (log, data, key) = (dir.path().join("log"), dir.path().join("data"), WalKey::generate());
        let (file, root) = (server(&data), SourceRoot::new(&data).unwrap());
        set_recipient(&log, &key.recipient()).unwrap();
        let ahead = SegmentCapture { at: wall_time() + Span::secs(3600), ..SegmentCapture::default() };
        for (mut taken, pages) in [(ahead, 0..3), (SegmentCapture::default(), 3..5)] {
            write(&file, 5 * SIZE, pages, 1);
            taken.capture(&log, &root, Path::new("")).unwrap();
        }
        assert_eq!(parts(&log, &key), (2, 5));
    }

    #[test]
    fn long_lived_segment_is_recaptured_periodically() {
        let dir = tempfile::tempdir().unwrap();
        let (log, data, key) = (dir.path().join("log"), dir.path().join("data"), WalKey::generate());
        let (file, root, mut taken) = (server(&data), SourceRoot::new(&data).unwrap(), SegmentCapture::default());
        set_recipient(&log, &key.recipient()).unwrap();
        write(&file, 5 * SIZE, 0..3, 1);
        taken.capture(&log, &root, Path::new("")).unwrap();
        taken.parts = PARTS_MAX;
        taken.capture(&log, &root, Path::new("")).unwrap();
        assert_eq!(parts(&log, &key), (1, 3), "nothing is new");
        write(&file, 5 * SIZE, 3..4, 1);
        taken.capture(&log, &root, Path::new("")).unwrap();
        assert_eq!((parts(&log, &key), taken.parts), ((2, 4), 1));
    }
}
