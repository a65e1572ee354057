//! Captures the WAL segment that a PostgreSQL server is currently writing. The server only archives complete segments,
//! after a minute or when they are full. In between, this module archives the changed pages as partial files ("parts").
//! Each page records its own WAL position, so a restore can reassemble the segment from its parts.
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
use optimus_common::wal::{DELTA_INFIX, ENCRYPTED_SUFFIX, RECIPIENT, UNFINISHED_INFIX};
use optimus_host::speedup::shorten;
use rustix::fs::OFlags;

use super::collect::{collect_pending, collect_ready, current_segment, last_part_time};
use super::data_dir::{CONTROL, find_data_dirs, read_file, system_identifier};
use super::instance::{Role, role};
use super::records::{PAGE_SIZE, SEGMENT_HEADER_LEN, SegmentHeader, page_position};
use super::{recipient, seal};
use crate::clock::{Clock, wall_time};
use crate::source::SourceRoot;
use crate::storage::wal_files::ARCHIVE_INTERVAL;
use crate::storage::{WalFile, wal_files};

/// Interval at which the inbox of a containerized replica is emptied.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many parts the segment is captured again from its start, so that the earlier parts can be removed.
/// Without `archive_timeout`, a segment may last for days.
const MAX_PARTS_PER_CAPTURE: u32 = 500;

/// Capture progress in the current segment.
#[derive(Default)]
struct SegmentCapture {
    /// Path in the archive, without a suffix.
    path: String,
    /// The age public key that the parts are encrypted for. All parts must use one key, because each is useless without
    /// the earlier ones.
    recipient: String,
    /// Byte offset in the segment from which pages may still change.
    offset: u64,
    /// Hashes of the captured pages, starting at `offset`.
    captured_hashes: Vec<u64>,
    /// Number of parts since the segment was captured from its start.
    part_count: u32,
    /// Timestamp of the latest part. It strictly increases, because a restore applies the parts in time order.
    last_part_at: Timestamp,
}

/// Hashes the pages from offset `from` up to the last one that the server has written. Later pages are left over from a
/// recycled segment.
fn page_hashes(file: &File, header: &SegmentHeader, from: u64) -> io::Result<Vec<u64>> {
    let mut hashes = Vec::new();
    let mut page = [0; PAGE_SIZE];
    for offset in (from..u64::from(header.size)).step_by(PAGE_SIZE) {
        match file.read_exact_at(&mut page, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            result => result?,
        }
        if page_position(&page) != Some(header.position + offset) {
            break;
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(&page);
        hashes.push(hasher.finish());
    }
    Ok(hashes)
}

impl SegmentCapture {
    /// Archives the new pages of the current segment, if any. `data_dir` is the server's data directory within a
    /// volume.
    fn capture(
        &mut self,
        archive_dir: &Path,
        root: &SourceRoot,
        data_dir: &Path,
    ) -> io::Result<()> {
        let Some(recipient) = recipient(archive_dir)? else {
            self.path.clear(); // archiving starts with the next backup, at the segment's first page
            return Ok(());
        };
        let Some(name) = current_segment(root, data_dir)? else {
            return Ok(());
        };
        let mut file = root.open(
            &data_dir.join("pg_wal").join(&name),
            OFlags::RDONLY | OFlags::NONBLOCK,
        )?;
        let mut header = [0; SEGMENT_HEADER_LEN];
        file.read_exact(&mut header)?;
        let Some(header) = SegmentHeader::read(&header) else {
            return Ok(());
        };
        if header.page_size as usize != PAGE_SIZE {
            return Err(io::Error::other(format!(
                "unsupported WAL page size of {} bytes",
                header.page_size
            )));
        }
        let path = format!("{}/{name}", header.system);
        if archive_dir
            .join(format!("{path}{ENCRYPTED_SUFFIX}"))
            .exists()
        {
            return Ok(()); // already archived, and the next segment has not begun
        }
        if (&path, &recipient) != (&self.path, &self.recipient) {
            // If this is the first segment since startup, a previous worker may already have captured parts of it.
            let timestamp = if self.path.is_empty() {
                self.last_part_at.max(last_part_time(archive_dir, &path)?)
            } else {
                self.last_part_at
            };
            *self = SegmentCapture {
                path,
                recipient,
                last_part_at: timestamp,
                ..SegmentCapture::default()
            };
        }
        // Take the timestamp before reading. The part then holds everything written until this time, so a backup with
        // an earlier timestamp has no change that the part lacks.
        let timestamp = wall_time();
        let hashes = page_hashes(&file, &header, self.offset)?;
        let unchanged_pages = hashes
            .iter()
            .zip(&self.captured_hashes)
            .take_while(|(current, captured)| current == captured)
            .count();
        if unchanged_pages == hashes.len() {
            return Ok(());
        }
        if self.part_count >= MAX_PARTS_PER_CAPTURE {
            self.offset = 0;
            self.captured_hashes = vec![];
            self.part_count = 0;
            return self.capture(archive_dir, root, data_dir);
        }
        // Capture the last known page again. It may have been read just before the server filled it, and the next page
        // just after.
        let unchanged_pages = unchanged_pages.min(self.captured_hashes.len().saturating_sub(1));
        let page = PAGE_SIZE as u64;
        let start_offset = self.offset + unchanged_pages as u64 * page;
        let length = (hashes.len() - unchanged_pages) as u64 * page;
        self.last_part_at = timestamp.max(self.last_part_at + Span(1));
        let part_suffix = match start_offset / page {
            0 => format!("{UNFINISHED_INFIX}{:013}", self.last_part_at.0),
            first_page => format!("{DELTA_INFIX}{:013}-{first_page}", self.last_part_at.0),
        };
        let mut sealed = Vec::new();
        file.seek(SeekFrom::Start(start_offset))?;
        seal(&self.recipient, &mut file.take(length), &mut sealed)?;
        wal_files::append(
            archive_dir,
            &WalFile {
                at: self.last_part_at,
                path: format!("{}{part_suffix}{ENCRYPTED_SUFFIX}", self.path),
                size: 0,
            },
            &sealed,
        )?;
        self.offset = start_offset;
        self.captured_hashes = hashes[unchanged_pages..].to_vec();
        self.part_count += 1;
        Ok(())
    }
}

/// Finds the data directory of the first server in the volumes.
fn find_data_dir(request: &WalWatchParams) -> io::Result<Option<(SourceRoot, PathBuf)>> {
    for volume in request.volumes.iter().filter(|volume| volume.path.is_dir()) {
        if let Some(data_dir) = find_data_dirs(&volume.path, 0)?.first() {
            let relative_path = data_dir
                .strip_prefix(&volume.path)
                .map_err(io::Error::other)?;
            return Ok(Some((
                SourceRoot::new(&volume.path)?,
                relative_path.to_owned(),
            )));
        }
    }
    Ok(None)
}

/// Archives the files that a containerized replica has put in the inbox.
fn drain_inbox(request: &WalWatchParams, root: &SourceRoot, data_dir: &Path) -> io::Result<()> {
    let Some(inbox) = &request.inbox else {
        return Ok(());
    };
    let is_complete = |file: fs::DirEntry| !file.file_name().to_string_lossy().starts_with('.');
    if !fs::read_dir(inbox).is_ok_and(|mut files| files.any(|file| file.is_ok_and(is_complete))) {
        return Ok(()); // the common case
    }
    let system = system_identifier(&read_file(root, &data_dir.join(CONTROL))?).unwrap_or(0);
    collect_pending(&CollectWalParams {
        inbox: Some(inbox.clone()),
        volumes: vec![],
        wal_dir: request.wal_dir.clone(),
        system,
        clear_before: None,
    })
    .map(drop)
}

/// Archives the files that a new primary has held back, because the server retries only after a minute. Returns `false`
/// if the node has no archive yet.
fn catch_up(archive_dir: &Path, root: &SourceRoot, data_dir: &Path) -> io::Result<bool> {
    let Some(recipient) = recipient(archive_dir)? else {
        return Ok(false);
    };
    let request = CollectWalParams {
        inbox: None,
        volumes: vec![],
        wal_dir: archive_dir.to_owned(),
        system: 0,
        clear_before: None,
    };
    collect_ready(&request, &recipient, root, data_dir).map(|_| true)
}

/// Removes a standby's copy of a remote repository's key. The destination may change before the next promotion, and
/// WAL that is encrypted for the former one could not be restored.
fn forget_remote_key(
    request: &WalWatchParams,
    root: &SourceRoot,
    data_dir: &Path,
) -> io::Result<()> {
    let signal = data_dir.join("standby.signal");
    if !request.has_remote_key || root.open(&signal, OFlags::PATH).is_err() {
        return Ok(());
    }
    match fs::remove_file(request.wal_dir.join(RECIPIENT)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Follows a workload's server until `stop` is set. Calls `report` when changes become at risk, and again when that
/// ends.
pub fn follow(
    request: &WalWatchParams,
    stop: &AtomicBool,
    clock: &dyn Clock,
    report: &mut dyn FnMut(Option<&UnarchivedChanges>),
) {
    let mut server = None;
    let mut segment_capture = SegmentCapture::default();
    let mut archived_until = wall_time();
    let mut reported_failing = false;
    let mut has_caught_up = false;
    let mut had_archive = false;
    let mut next_capture = clock.now();
    loop {
        let is_stopping = stop.load(Ordering::Relaxed);
        let poll_start = wall_time();
        let is_capture_due = is_stopping || clock.now() >= next_capture;
        if reported_failing && !is_capture_due {
            // Only a successful capture ends the failure.
            clock.sleep(POLL_INTERVAL);
            continue;
        }
        let mut poll = || -> io::Result<()> {
            // Without an archive the inbox is discarded, which would leave a gap once the disk returns.
            let has_archive = recipient(&request.wal_dir)?.is_some();
            if request.may_unmount && had_archive && !has_archive {
                return Err(io::Error::other(format!(
                    "the archive is no longer in {}; check that its disk is mounted",
                    request.wal_dir.display()
                )));
            }
            had_archive = has_archive;
            if server.is_none() && is_capture_due {
                server = find_data_dir(request)?; // `None` until the data directory exists
            }
            let Some((root, data_dir)) = &server else {
                return Ok(());
            };
            drain_inbox(request, root, data_dir)?;
            let role = role(root, data_dir);
            if matches!(role, Role::Standby | Role::Demoted) {
                has_caught_up = false;
                return forget_remote_key(request, root, data_dir);
            }
            let is_new_primary = role == Role::Primary && !has_caught_up;
            if is_new_primary {
                has_caught_up = catch_up(&request.wal_dir, root, data_dir)?;
            }
            if is_capture_due || is_new_primary {
                segment_capture.capture(&request.wal_dir, root, data_dir)
            } else {
                Ok(())
            }
        };
        let unarchived = match poll() {
            Ok(()) => {
                archived_until = poll_start;
                None
            }
            Err(error) => {
                server = None; // the data directory may have moved
                Some(UnarchivedChanges {
                    since: archived_until,
                    why: format!("failed to archive the current WAL segment: {error}"),
                })
            }
        };
        if is_capture_due {
            next_capture = clock.now() + shorten(ARCHIVE_INTERVAL);
        }
        if unarchived.is_some() != reported_failing {
            reported_failing = unarchived.is_some();
            report(unarchived.as_ref());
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
    use crate::wal::data_dir::{RECOVERY_SIGNAL, VERSION};
    use crate::wal::recovery::assemble_segment;
    use crate::wal::{WalArchive, WalKey, set_recipient};

    const SIZE: u64 = 1 << 20;
    const PAGES: u64 = SIZE / PAGE_SIZE as u64;

    fn page(position: u64, content: u8) -> Vec<u8> {
        let mut page = vec![content; PAGE_SIZE];
        let flags = u16::from(position.is_multiple_of(SIZE)) * 2;
        let header = [
            &[0x10, 0xd1][..],
            &flags.to_le_bytes(),
            &1u32.to_le_bytes(),
            &position.to_le_bytes(),
            &[0; 8],
        ]
        .concat();
        page[..24].copy_from_slice(&header);
        if flags > 0 {
            let file = [
                &7u64.to_le_bytes()[..],
                &(SIZE as u32).to_le_bytes(),
                &(PAGE_SIZE as u32).to_le_bytes(),
            ]
            .concat();
            page[24..40].copy_from_slice(&file);
        }
        page
    }

    /// Creates a server's data directory and returns its current WAL segment.
    fn create_data_dir(data_dir: &Path) -> File {
        for dir in ["global", "pg_wal"] {
            fs::create_dir_all(data_dir.join(dir)).unwrap();
        }
        fs::write(data_dir.join(VERSION), "16").unwrap();
        fs::write(data_dir.join(CONTROL), 7u64.to_le_bytes()).unwrap();
        File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(data_dir.join("pg_wal/000000010000000000000005"))
            .unwrap()
    }

    fn write_pages(file: &File, segment_position: u64, mut pages: Range<u64>, content: u8) {
        pages
            .try_for_each(|n| {
                file.write_all_at(
                    &page(segment_position + n * PAGE_SIZE as u64, content),
                    n * PAGE_SIZE as u64,
                )
            })
            .unwrap();
    }

    #[test]
    fn persistent_failure_is_reported_once_and_not_cleared_between_captures() {
        let dir = tempfile::tempdir().unwrap();
        let archive_dir = dir.path().join("log");
        let data_dir = dir.path().join("data");
        let segment = create_data_dir(&data_dir);
        set_recipient(&archive_dir, &WalKey::generate().recipient()).unwrap();
        write_pages(&segment, 5 * SIZE, 0..3, 1);
        segment.write_all_at(&4096u32.to_le_bytes(), 36).unwrap(); // an unsupported page size
        let stop = AtomicBool::new(false);
        let clock = FakeClock::new(|now| stop.store(now > ARCHIVE_INTERVAL * 3, Ordering::Relaxed));
        let volumes = vec![optimus_common::backup::BackupSource {
            name: "data".into(),
            path: data_dir,
        }];
        let mut at_risk = Vec::new();
        follow(
            &WalWatchParams {
                has_remote_key: false,
                may_unmount: false,
                writer: String::new(),
                is_status_check: false,
                wal_dir: archive_dir,
                volumes,
                inbox: None,
            },
            &stop,
            &clock,
            &mut |changes| at_risk.push(changes.is_some()),
        );
        assert_eq!(at_risk, [true]);
    }

    #[test]
    fn inbox_is_kept_while_the_archives_disk_is_unmounted() {
        let dir = tempfile::tempdir().unwrap();
        let [archive_dir, unmounted, inbox, data_dir] =
            ["log", "unmounted", "inbox", "data"].map(|name| dir.path().join(name));
        create_data_dir(&data_dir);
        fs::create_dir(&inbox).unwrap();
        set_recipient(&archive_dir, &WalKey::generate().recipient()).unwrap();
        let segment = inbox.join("000000010000000000000004");
        let (stop, unmount) = (AtomicBool::new(false), std::sync::Once::new());
        let clock = FakeClock::new(|now| {
            unmount.call_once(|| {
                fs::rename(&archive_dir, &unmounted).unwrap();
                fs::write(&segment, "changes").unwrap();
            });
            stop.store(now > ARCHIVE_INTERVAL * 2, Ordering::Relaxed);
        });
        let request = WalWatchParams {
            writer: String::new(),
            is_status_check: false,
            has_remote_key: false,
            may_unmount: true,
            wal_dir: archive_dir.clone(),
            volumes: vec![optimus_common::backup::BackupSource {
                name: "data".into(),
                path: data_dir,
            }],
            inbox: Some(inbox),
        };
        let mut at_risk = Vec::new();
        follow(&request, &stop, &clock, &mut |changes| {
            at_risk.push(changes.is_some())
        });
        assert!(segment.exists() && !archive_dir.exists());
        assert_eq!(at_risk, [true]);
    }

    #[test]
    fn writes_are_captured_within_seven_seconds_and_reassembled() {
        let dir = tempfile::tempdir().unwrap();
        let archive_dir = dir.path().join("log");
        let data_dir = dir.path().join("data");
        let key = WalKey::generate();
        let file = create_data_dir(&data_dir);
        set_recipient(&archive_dir, &key.recipient()).unwrap();
        write_pages(&file, 2 * SIZE, 0..PAGES, 9); // a recycled segment
        write_pages(&file, 5 * SIZE, 0..3, 1);
        // Steps are popped from the end. The last ones simulate a page that is read before it is complete, while the
        // next page is read later.
        let mut end = 3 * PAGE_SIZE;
        let mut steps = vec![(4..6, 5), (5..6, 4), (4..5, 3), (2..5, 2)];
        let archived_parts = || {
            let mut files = WalArchive::read(&archive_dir, None).unwrap().files(7);
            files.sort_by_key(|file| file.at);
            files
        };
        let restored = || {
            let files = archived_parts();
            let assembled = tempfile::tempfile().unwrap();
            let parts: Vec<_> = files.iter().collect();
            assemble_segment(
                &WalArchive::read(&archive_dir, None).unwrap(),
                &key,
                &parts,
                5 * SIZE,
                SIZE as u32,
                &assembled,
            )
            .unwrap();
            let mut content = vec![0; SIZE as usize];
            assembled.read_exact_at(&mut content, 0).unwrap();
            content
        };
        let stop = AtomicBool::new(false);
        let mut last_write = Duration::ZERO;
        let clock = FakeClock::new(|now| {
            let mut written = vec![0; SIZE as usize];
            file.read_exact_at(&mut written[..end], 0).unwrap();
            if restored() != written {
                assert!(
                    now - last_write <= ARCHIVE_INTERVAL + POLL_INTERVAL,
                    "written at {last_write:?}, missing at {now:?}"
                );
            } else if now - last_write > Duration::from_secs(20) {
                match steps.pop() {
                    Some((pages, content)) => {
                        end = end.max(pages.end as usize * PAGE_SIZE);
                        last_write = now;
                        write_pages(&file, 5 * SIZE, pages, content);
                    }
                    None => stop.store(true, Ordering::Relaxed),
                }
            }
        });
        let volumes = vec![optimus_common::backup::BackupSource {
            name: "data".into(),
            path: data_dir.clone(),
        }];
        let request = WalWatchParams {
            has_remote_key: false,
            may_unmount: false,
            writer: String::new(),
            is_status_check: false,
            wal_dir: archive_dir.clone(),
            volumes,
            inbox: None,
        };
        follow(&request, &stop, &clock, &mut |unarchived| {
            panic!("{unarchived:?}")
        });
        let names: Vec<String> = archived_parts().into_iter().map(|file| file.name).collect();
        assert!(
            names.len() == 5 && names[0].contains(UNFINISHED_INFIX),
            "no part may be archived while the server is idle: {names:?}"
        );
        assert!(
            names[1].ends_with("-2") && names[2].ends_with("-4"),
            "a part must start at the first changed page: {names:?}"
        );

        // A restored server has only the backup's version of this segment.
        fs::write(data_dir.join(RECOVERY_SIGNAL), "").unwrap();
        follow(
            &request,
            &stop,
            &FakeClock::new(|_| ()),
            &mut |unarchived| panic!("{unarchived:?}"),
        );
        assert_eq!(
            archived_parts().len(),
            5,
            "a restored segment must not replace the archived one"
        );
    }

    #[test]
    fn current_segment_is_recaptured_when_the_recipient_changes() {
        let dir = tempfile::tempdir().unwrap();
        let archive_dir = dir.path().join("log");
        let data_dir = dir.path().join("data");
        let keys = [WalKey::generate(), WalKey::generate()];
        let file = create_data_dir(&data_dir);
        let root = SourceRoot::new(&data_dir).unwrap();
        let mut segment_capture = SegmentCapture::default();
        for (key, pages) in keys.iter().zip([0..3, 3..5]) {
            set_recipient(&archive_dir, &key.recipient()).unwrap();
            write_pages(&file, 5 * SIZE, pages, 1);
            segment_capture
                .capture(&archive_dir, &root, Path::new(""))
                .unwrap();
        }
        let archive = WalArchive::read(&archive_dir, None).unwrap();
        let files = archive.files(7);
        let last = files.iter().max_by_key(|file| file.at).unwrap();
        let mut content = Vec::new();
        archive
            .open(&keys[1], last)
            .unwrap()
            .read_to_end(&mut content)
            .unwrap();
        assert_eq!((files.len(), content.len()), (2, 5 * PAGE_SIZE));
    }

    /// Returns the number of parts and the number of pages in the last one.
    fn part_stats(archive_dir: &Path, key: &WalKey) -> (usize, usize) {
        let archive = WalArchive::read(archive_dir, None).unwrap();
        let mut content = Vec::new();
        let files = archive.files(7);
        let last = files.iter().max_by_key(|file| file.at).unwrap();
        archive
            .open(key, last)
            .unwrap()
            .read_to_end(&mut content)
            .unwrap();
        (files.len(), content.len() / PAGE_SIZE)
    }

    #[test]
    fn clock_set_back_between_followers_hides_no_change() {
        let dir = tempfile::tempdir().unwrap();
        let archive_dir = dir.path().join("log");
        let data_dir = dir.path().join("data");
        let key = WalKey::generate();
        let file = create_data_dir(&data_dir);
        let root = SourceRoot::new(&data_dir).unwrap();
        set_recipient(&archive_dir, &key.recipient()).unwrap();
        let ahead = SegmentCapture {
            last_part_at: wall_time() + Span::secs(3600),
            ..SegmentCapture::default()
        };
        for (mut segment_capture, pages) in [(ahead, 0..3), (SegmentCapture::default(), 3..5)] {
            write_pages(&file, 5 * SIZE, pages, 1);
            segment_capture
                .capture(&archive_dir, &root, Path::new(""))
                .unwrap();
        }
        assert_eq!(part_stats(&archive_dir, &key), (2, 5));
    }

    #[test]
    fn long_lived_segment_is_recaptured_periodically() {
        let dir = tempfile::tempdir().unwrap();
        let archive_dir = dir.path().join("log");
        let data_dir = dir.path().join("data");
        let key = WalKey::generate();
        let file = create_data_dir(&data_dir);
        let root = SourceRoot::new(&data_dir).unwrap();
        let mut segment_capture = SegmentCapture::default();
        set_recipient(&archive_dir, &key.recipient()).unwrap();
        write_pages(&file, 5 * SIZE, 0..3, 1);
        segment_capture
            .capture(&archive_dir, &root, Path::new(""))
            .unwrap();
        segment_capture.part_count = MAX_PARTS_PER_CAPTURE;
        segment_capture
            .capture(&archive_dir, &root, Path::new(""))
            .unwrap();
        assert_eq!(
            part_stats(&archive_dir, &key),
            (1, 3),
            "an unchanged segment must not be captured again"
        );
        write_pages(&file, 5 * SIZE, 3..4, 1);
        segment_capture
            .capture(&archive_dir, &root, Path::new(""))
            .unwrap();
        assert_eq!(
            (part_stats(&archive_dir, &key), segment_capture.part_count),
            ((2, 4), 1)
        );
    }
}
