//! Point-in-time recovery for PostgreSQL: prepares a restored data directory to replay WAL up to a target time.
//!
//! The server recovers from a frozen backup as after a power failure, and from an online one by its backup label. The
//! WAL segments from then on, and settings that say where to stop, are put into its data directory. The segments are
//! scanned here first, to find that position.
//!
//! Every recovery starts a new timeline, even if it replays nothing. New segments then have their own names and never
//! collide with those of the abandoned history.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use optimus_common::backup::WalReplayEnd;
use optimus_common::time::Timestamp;

use super::data_dir::{
    CONTROL, RECOVERY_SIGNAL, find_data_dirs, newest_segment, read_file, system_identifier,
};
use super::extent::BackupExtent;
use super::plan::{BaseBackup, ReplayPlan};
use super::records::{PAGE_SIZE, page_position};
use super::recovery_files::RecoveryFiles;
use super::recovery_settings::{self, NO_HOT_STANDBY, RESTORE_DIR};
use super::stop_point::Scan;
pub use super::stop_point::Target;
use super::{ArchivedFile, WalArchive, WalKey};
use crate::source::SourceRoot;

/// A data directory that has both of these files has a prepared recovery.
pub(crate) const PREPARED_FILES: [&str; 2] =
    [RECOVERY_SIGNAL, recovery_settings::RECOVERY_SETTINGS];
const LOCK: &str = "postmaster.pid";
/// Number of a backup's own segments that are searched for an unfinished drop.
const BACKUP_SEGMENTS_MAX: usize = 8;

/// Assembles in `file` the segment that starts at WAL position `start_lsn`, as far as `parts` cover it.
pub(super) fn assemble_segment(
    archive: &WalArchive,
    key: &WalKey,
    parts: &[&ArchivedFile],
    start_lsn: u64,
    size: u32,
    file: &File,
) -> io::Result<()> {
    let mut page = [0; PAGE_SIZE];
    file.set_len(size.into())?;
    for part in parts {
        let mut content = archive.open(key, part)?;
        let mut previous = None;
        loop {
            match content.read_exact(&mut page) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                done => done?,
            }
            // Pages past the written ones are left over from a recycled segment. In a timeline's first segment, they
            // are outdated copies of the page on which it began.
            let offset = page_position(&page)
                .and_then(|offset| offset.checked_sub(start_lsn))
                .filter(|offset| *offset < u64::from(size) && Some(*offset) > previous);
            let Some(offset) = offset else { break };
            previous = Some(offset);
            file.write_all_at(&page, offset)?;
        }
    }
    Ok(())
}

/// Scans the last segments in the backup's own `pg_wal`.
fn scan_backup(scan: &mut Scan, data: &Path, base: BaseBackup) -> io::Result<()> {
    let path = |name: &str| data.join("pg_wal").join(name);
    let names: Vec<String> = base
        .segment_names()
        .take(BACKUP_SEGMENTS_MAX)
        .take_while(|name| fs::symlink_metadata(path(name)).is_ok_and(|meta| meta.is_file()))
        .collect();
    for name in names.iter().rev() {
        scan.read_segment(name, &mut File::open(path(name))?, &mut io::sink())?;
    }
    scan.end_backup(base.segment_start());
    Ok(())
}

/// Prepares the data restored below `target` to recover up to `stop` on its next start. `from` is the time of the
/// backup. A repeated call plans the recovery anew.
///
/// With `awaits_recovery`, the backup is of data that was restored or adopted and had not started since. Its timeline in
/// the archive leads to abandoned changes, so it keeps its own recovery unless the archive has the timeline that followed.
///
/// # Errors
/// Fails if there is no data directory or the archive cannot be read.
pub fn prepare(
    target: &Path,
    archive: &WalArchive,
    key: &WalKey,
    from: Timestamp,
    stop: impl Into<Target>,
    awaits_recovery: bool,
) -> io::Result<WalReplayEnd> {
    let stop = stop.into();
    let data = match <[PathBuf; 1]>::try_from(find_data_dirs(target, 0)?) {
        Ok([data]) => data,
        Err(found) => {
            return Err(io::Error::other(format!(
                "expected one PostgreSQL data directory in the backup, found {}",
                found.len()
            )));
        }
    };
    let (start, size) = newest_segment(&data)?;
    let system_id = system_identifier(&fs::read(data.join(CONTROL))?)
        .ok_or_else(|| io::Error::other("pg_control is empty"))?;
    let files = archive.files(system_id);
    let root = SourceRoot::new(&data)?;
    let base = BaseBackup {
        at: from,
        segment: start,
        segment_size: size,
        is_online: BackupExtent::read(|name| read_file(&root, Path::new(name)).ok()).is_some(),
    };
    let plan = ReplayPlan::new(archive, key, &files, base, stop.until, |name| {
        read_file(&root, &Path::new("pg_wal").join(name)).ok()
    })?;

    let recovery = RecoveryFiles::open(&data)?;
    // The lock file names the process that was backed up. If that still runs, the restored server would not start.
    recovery.remove(LOCK)?;
    if awaits_recovery && stop.before.is_none() && !plan.has_timeline_after(&files, from) {
        return super::fork::fork(&data, &files).map(|()| WalReplayEnd::default());
    }
    recovery.reset()?;
    let create = |name: &str| recovery.create(&format!("{RESTORE_DIR}/{name}"));
    let mut scan = Scan::new(from, stop, plan.timeline_start);
    scan_backup(&mut scan, &data, base)?;
    let mut segments = 0;
    for (name, text) in &plan.histories {
        create(name)?.write_all(text)?;
    }
    for file in plan.complete {
        let mut copy = BufWriter::new(create(&file.name)?);
        scan.read_segment(&file.name, &mut archive.open(key, file)?, &mut copy)?;
        copy.flush()?;
        segments += 1;
        if scan.is_done() {
            break;
        }
    }
    if let Some((name, parts)) = plan.incomplete.filter(|_| !scan.is_done()) {
        let mut file = create(&name)?;
        assemble_segment(archive, key, &parts, plan.incomplete_lsn, size, &file)?;
        if let Some(length) = plan.incomplete_length {
            file.set_len(length)?;
            file.set_len(size.into())?;
        }
        scan.read_segment(&name, &mut file, &mut io::sink())?;
        segments += 1;
    }
    scan.check_target()?;
    let stop = scan.finish(plan.missing);
    recovery.mark_archived(&files)?;
    let mut settings = recovery_settings::render(plan.timeline, stop.position);
    if stop.has_changed_limits {
        settings.push_str(NO_HOT_STANDBY);
    }
    recovery.request_recovery(&settings, &stop.tablespaces)?;
    Ok(WalReplayEnd {
        files: segments,
        ..stop.reached
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use optimus_common::wal::ENCRYPTED_SUFFIX;

    use super::*;
    use crate::wal::data_dir::VERSION;
    use crate::wal::recovery_settings::SETTINGS;
    use crate::wal::seal;

    const SIZE: u32 = 16 << 20;

    /// The segment that the server wrote last.
    const FOURTH: &str = "000000010000000000000004";

    /// Creates a restored data directory and its WAL archive.
    fn restored(dir: &Path, key: &WalKey) -> (PathBuf, PathBuf) {
        let data = dir.join("restored/main");
        let archive = dir.join("log");
        for directory in [
            data.join("global"),
            data.join("pg_wal/archive_status"),
            archive.join("7"),
        ] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(data.join(VERSION), "16").unwrap();
        fs::write(data.join(CONTROL), 7u64.to_le_bytes()).unwrap();
        let timeline = 1u32.to_le_bytes();
        let position = (4 * u64::from(SIZE)).to_le_bytes();
        let system = 7u64.to_le_bytes();
        let size = SIZE.to_le_bytes();
        let page = (PAGE_SIZE as u32).to_le_bytes();
        let segment = [
            &[0, 0, 2, 0][..],
            &timeline,
            &position,
            &[0; 8],
            &system,
            &size,
            &page,
        ]
        .concat();
        fs::write(data.join("pg_wal").join(FOURTH), &segment).unwrap();
        seal(
            &key.recipient(),
            &mut &segment[..],
            &mut File::create(archive.join(format!("7/{FOURTH}{ENCRYPTED_SUFFIX}"))).unwrap(),
        )
        .unwrap();
        (data, archive)
    }

    /// Prepares a data directory in which `at` is a symlink to the outside. Returns true if the link was replaced by a
    /// file.
    fn prepare_with_symlink(at: &str) -> io::Result<bool> {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let (data, archive) = restored(dir.path(), &key);
        let outside = dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "as it was").unwrap();
        let link = data.join(at);
        if link.is_dir() {
            fs::remove_dir(&link).unwrap();
            symlink(&outside, &link).unwrap();
        } else {
            symlink(outside.join("file"), &link).unwrap();
        }
        let prepared = prepare(
            &dir.path().join("restored"),
            &WalArchive::read(&archive, None).unwrap(),
            &key,
            Timestamp(0),
            Timestamp(1_777_897_800_000),
            false,
        );
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "{at}");
        assert_eq!(
            fs::read_to_string(outside.join("file")).unwrap(),
            "as it was",
            "{at}"
        );
        prepared.map(|_| fs::symlink_metadata(&link).unwrap().is_file())
    }

    #[test]
    fn outdated_copies_of_a_page_do_not_replace_it() {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let (_, archive) = restored(dir.path(), &key);
        let mut pages = [[1; PAGE_SIZE], [2; PAGE_SIZE]];
        pages.iter_mut().for_each(|page| page[8..16].fill(0));
        let mut sealed =
            File::create(archive.join(format!("7/{FOURTH}{ENCRYPTED_SUFFIX}"))).unwrap();
        seal(&key.recipient(), &mut pages.as_flattened(), &mut sealed).unwrap();
        let archive = WalArchive::read(&archive, None).unwrap();
        let file = tempfile::tempfile().unwrap();
        assemble_segment(&archive, &key, &[&archive.files(7)[0]], 0, SIZE, &file).unwrap();
        let mut first = [0; PAGE_SIZE];
        file.read_exact_at(&mut first, 0).unwrap();
        assert_eq!(first, pages[0]);
    }

    #[test]
    fn history_of_another_destination_fails_only_a_restore_that_needs_it() {
        for (until, succeeds) in [
            (Timestamp(1000), true),
            (Timestamp(4_000_000_000_000), false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let key = WalKey::generate();
            let (_, archive) = restored(dir.path(), &key);
            let mut sealed =
                File::create(archive.join(format!("7/00000002.history{ENCRYPTED_SUFFIX}")))
                    .unwrap();
            seal(
                &WalKey::generate().recipient(),
                &mut &b"1 0/4000100 reason"[..],
                &mut sealed,
            )
            .unwrap();
            let archive = WalArchive::read(&archive, None).unwrap();
            let prepared = prepare(
                &dir.path().join("restored"),
                &archive,
                &key,
                Timestamp(0),
                until,
                false,
            );
            assert_eq!(prepared.is_ok(), succeeds, "{:?}", prepared.err());
        }
    }

    #[test]
    fn symlinks_in_restored_data_are_not_followed() {
        let refused = prepare_with_symlink("pg_wal/archive_status").unwrap_err();
        assert!(refused.to_string().contains("is a symlink"), "{refused}");
        assert!(prepare_with_symlink(SETTINGS).is_err());
        assert!(prepare_with_symlink(&format!("pg_wal/archive_status/{FOURTH}.done")).unwrap());
    }

    #[test]
    fn history_encrypted_for_an_earlier_destination_is_read_from_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let (data, archive) = restored(dir.path(), &key);
        let name = "00000002.history";
        let text = "1\t0/3000158\tno recovery target specified\n";
        let mut sealed = File::create(archive.join(format!("7/{name}{ENCRYPTED_SUFFIX}"))).unwrap();
        seal(
            &WalKey::generate().recipient(),
            &mut text.as_bytes(),
            &mut sealed,
        )
        .unwrap();
        fs::write(data.join("pg_wal").join(name), text).unwrap();
        let archive = WalArchive::read(&archive, None).unwrap();
        prepare(
            &dir.path().join("restored"),
            &archive,
            &key,
            Timestamp(0),
            Timestamp(u64::MAX),
            false,
        )
        .unwrap();
        assert_eq!(
            fs::read_to_string(data.join(RESTORE_DIR).join(name)).unwrap(),
            text
        );
    }
}
