//! Collects and encrypts WAL files that the database has not pushed to the agent.
//!
//! A container has no Optimus binary to call, so the database copies each file into an inbox directory. It writes under
//! a name that starts with a dot and then renames, so a file with its final name is complete.
//!
//! Before a restore, the server's own directory is also searched, because files that are not archived yet exist only on
//! that disk. Files marked as ready will not change. The current segment is captured as it is, under a separate name
//! ([`UNFINISHED`]).

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use optimus_common::backup::CollectWalParams;
use optimus_common::time::{Span, Timestamp};
use optimus_common::wal::{
    ENCRYPTED_SUFFIX, FILE_MAX, RETENTION_MARGIN, UNFINISHED_INFIX, complete_file_name,
    is_valid_name,
};
use rustix::fs::OFlags;
use sha2::{Digest as _, Sha256};

use super::data_dir::{CONTROL, RECOVERY_SIGNAL, find_data_dirs, read_file, system_identifier};
use super::history::last_promotion;
use super::instance::{Role, role};
use super::plan::Segment;
use super::records::{SEGMENT_HEADER_LEN, SegmentHeader};
use super::{recipient, seal};
use crate::source::{SourceRoot, fd_path};
use crate::storage::{WalFile, wal_files};

/// Maximum number of files that a new primary's inbox keeps until its node has an archive. Older segments are dropped.
const HELD_FILES_MAX: usize = 128;

/// Archives all pending files and returns their number. Inbox files are discarded if there is no backup to continue.
///
/// # Errors
/// Fails if a file cannot be archived. That file and all later ones stay in place.
pub fn collect_pending(request: &CollectWalParams) -> io::Result<u64> {
    let recipient = recipient(&request.wal_dir)?;
    let mut archived = request.inbox.as_ref().map_or(Ok(0), |inbox| {
        drain_inbox(request, inbox, recipient.as_deref())
    })?;
    for volume in request.volumes.iter().filter(|volume| volume.is_dir()) {
        for data in find_data_dirs(volume, 0)? {
            let relative_path = data.strip_prefix(volume).map_err(io::Error::other)?;
            archived += recipient.as_deref().map_or(Ok(0), |recipient| {
                collect_from_data_dir(request, recipient, &SourceRoot::new(volume)?, relative_path)
            })?;
        }
    }
    if let Some(before) = request.clear_before {
        wal_files::trim_dir(&request.wal_dir, before + RETENTION_MARGIN)?;
    }
    Ok(archived)
}

/// Returns whether `path` is the history file of a promoted standby.
fn records_promotion(root: &SourceRoot, path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "history")
        && read_file(root, path)
            .is_ok_and(|text| last_promotion(&String::from_utf8_lossy(&text)).is_some())
}

/// Archives the complete files in a server's data directory that it has not archived itself.
pub(super) fn collect_ready(
    request: &CollectWalParams,
    recipient: &str,
    root: &SourceRoot,
    data: &Path,
) -> io::Result<u64> {
    let dir = data.join("pg_wal");
    let mut archived = 0;
    let mut ready = Vec::new();
    for entry in fs::read_dir(fd_path(&root.open(
        &dir.join("archive_status"),
        OFlags::RDONLY | OFlags::DIRECTORY,
    )?))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        ready.extend(
            name.strip_suffix(".ready")
                .filter(|name| is_valid_name(name) && !name.ends_with(".partial"))
                .map(str::to_owned),
        );
    }
    // Restores need the record of a promotion, even if it was dropped while the node had no archive.
    let history = current_segment(root, data)?.map(|name| format!("{}.history", &name[..8]));
    let history =
        history.filter(|name| !ready.contains(name) && records_promotion(root, &dir.join(name)));
    ready.extend(history);
    ready.sort(); // oldest first, so that an interruption leaves no gap
    let system = system_identifier(&read_file(root, &data.join(CONTROL))?).unwrap_or(0);
    for name in ready {
        match root.open(&dir.join(&name), OFlags::RDONLY | OFlags::NONBLOCK) {
            Ok(file) => {
                let at = time(file.metadata()?.modified()?);
                archive_file(request, recipient, &name, file, system, at)?;
                archived += 1;
            }
            // The server has just archived it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(archived)
}

/// Like [`collect_ready`], and also captures the current segment.
fn collect_from_data_dir(
    request: &CollectWalParams,
    recipient: &str,
    root: &SourceRoot,
    data: &Path,
) -> io::Result<u64> {
    if role(root, data) == Role::Standby {
        return Ok(0);
    }
    let mut archived = collect_ready(request, recipient, root, data)?;
    let dir = data.join("pg_wal");
    let system = system_identifier(&read_file(root, &data.join(CONTROL))?).unwrap_or(0);
    let now = time(SystemTime::now());
    if let Some(newest) = current_segment(root, data)?.filter(|name| {
        !request
            .wal_dir
            .join(format!("{system}/{name}{ENCRYPTED_SUFFIX}"))
            .exists()
    }) {
        let file = root.open(&dir.join(&newest), OFlags::RDONLY | OFlags::NONBLOCK)?;
        let at =
            now.max(last_part_time(&request.wal_dir, &format!("{system}/{newest}"))? + Span(1));
        archive_file(
            request,
            recipient,
            &format!("{newest}{UNFINISHED_INFIX}{:013}", at.0),
            file,
            system,
            at,
        )?;
        archived += 1;
    }
    Ok(archived)
}

/// Returns when the last part of the segment at `path` was captured. The next part must be dated later even if the
/// clock was set back, because parts are assembled in time order.
pub(super) fn last_part_time(archive_dir: &Path, path: &str) -> io::Result<Timestamp> {
    Ok(wal_files::list(archive_dir)?
        .iter()
        .filter(|file| complete_file_name(&file.path) == Some(path))
        .map(|file| file.at)
        .max()
        .unwrap_or_default())
}

/// Returns the segment that a server is writing or wrote last. `None` if the server was restored and has no timeline of
/// its own yet: its segments come from the backup, and the archive may have more.
pub(super) fn current_segment(root: &SourceRoot, data: &Path) -> io::Result<Option<String>> {
    if root.open(&data.join(RECOVERY_SIGNAL), OFlags::PATH).is_ok() {
        return Ok(None);
    }
    let dir = data.join("pg_wal");
    let mut newest = None;
    for entry in fs::read_dir(fd_path(
        &root.open(&dir, OFlags::RDONLY | OFlags::DIRECTORY)?,
    ))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let mut head = [0; SEGMENT_HEADER_LEN];
        let file = if name.len() == 24 {
            root.open(&dir.join(&name), OFlags::RDONLY | OFlags::NONBLOCK)
        } else {
            continue;
        };
        if file
            .and_then(|mut file| file.read_exact(&mut head))
            .is_err()
        {
            continue; // removed, or not a segment
        }
        if let Some(segment) =
            SegmentHeader::read(&head).and_then(|head| Segment::parse_if_written(&name, head))
        {
            newest = newest.max(Some((segment, name)));
        }
    }
    Ok(newest.map(|(_, name)| name))
}

fn time(at: SystemTime) -> Timestamp {
    Timestamp(
        u64::try_from(
            at.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_millis(),
        )
        .unwrap_or(0),
    )
}

fn drain_inbox(
    request: &CollectWalParams,
    inbox: &Path,
    recipient: Option<&str>,
) -> io::Result<u64> {
    let mut found = Vec::new();
    for entry in fs::read_dir(inbox)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // A file that is gone was collected by another process.
        if let Ok(meta) = fs::symlink_metadata(entry.path())
            && is_valid_name(&name)
            && meta.is_file()
            && meta.len() <= FILE_MAX
        {
            found.push((meta.modified()?, name));
        }
    }
    found.sort();
    if recipient.is_none() {
        // The WAL of a new primary continues the backups of its predecessor.
        let root = SourceRoot::new(&fs::canonicalize(inbox)?)?;
        if found
            .iter()
            .any(|(_, name)| records_promotion(&root, Path::new(name)))
        {
            found.retain(|(_, name)| !name.ends_with(".history"));
            found.truncate(found.len().saturating_sub(HELD_FILES_MAX));
        }
    }
    let mut archived = 0;
    for (at, name) in found {
        let path = inbox.join(&name);
        // A `.partial` segment belongs to an abandoned timeline and is never read.
        if let Some(recipient) = recipient.filter(|_| !name.ends_with(".partial")) {
            // The workload controls this directory, so do not follow a symlink or block on a FIFO.
            let file = rustix::fs::open(
                &path,
                OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK,
                rustix::fs::Mode::empty(),
            );
            if file
                .as_ref()
                .is_err_and(|error| *error == rustix::io::Errno::NOENT)
            {
                continue;
            }
            archive_file(
                request,
                recipient,
                &name,
                file?.into(),
                request.system,
                time(at),
            )?;
            archived += 1;
        }
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(archived)
}

/// Archives one file. `system` is the system identifier to use if the file does not contain one.
fn archive_file(
    request: &CollectWalParams,
    recipient: &str,
    name: &str,
    file: File,
    system: u64,
    at: Timestamp,
) -> io::Result<()> {
    let mut content = Vec::new();
    file.take(FILE_MAX).read_to_end(&mut content)?;
    // Segments carry their system identifier, and some may be left from an earlier database.
    let system = SegmentHeader::read(&content).map_or(system, |head| head.system);
    let checksum: String = Sha256::digest(&content)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let file = |path: String| WalFile { at, path, size: 0 };
    // Write the checksum first, so that every archived file can be compared.
    wal_files::append(
        &request.wal_dir,
        &file(format!("{system}/{name}.sha256")),
        format!("{checksum}  {name}\n").as_bytes(),
    )?;
    if request
        .wal_dir
        .join(format!("{system}/{name}{ENCRYPTED_SUFFIX}"))
        .exists()
    {
        return Ok(()); // archived earlier, but not removed from the source
    }
    let mut sealed = Vec::new();
    seal(recipient, &mut &content[..], &mut sealed)?;
    match wal_files::append(
        &request.wal_dir,
        &file(format!("{system}/{name}{ENCRYPTED_SUFFIX}")),
        &sealed,
    ) {
        // The database pushed it first, with the same checksum.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        put => put,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::wal::{WalArchive, WalKey};

    #[test]
    fn complete_files_are_archived_once_and_unneeded_ones_dropped() {
        let inbox = tempfile::tempdir().unwrap();
        let log = tempfile::tempdir().unwrap();
        let request = CollectWalParams {
            inbox: Some(inbox.path().to_owned()),
            volumes: vec![],
            wal_dir: log.path().to_owned(),
            system: 7,
            clear_before: None,
        };
        let inbox_count = || fs::read_dir(inbox.path()).unwrap().count();
        let put = |name: &str, content: &str| fs::write(inbox.path().join(name), content).unwrap();
        put("00000002.history", "1");
        assert_eq!(
            (collect_pending(&request).unwrap(), inbox_count()),
            (0, 0),
            "files must be discarded while there is no backup"
        );
        let key = WalKey::generate();
        crate::wal::set_recipient(log.path(), &key.recipient()).unwrap();
        put("00000002.history", "1");
        put(".00000003.history", "half");
        put("000000010000000000000001.partial", "");
        std::os::unix::fs::symlink("/etc/passwd", inbox.path().join("00000004.history")).unwrap();
        assert_eq!((collect_pending(&request).unwrap(), inbox_count()), (1, 2));
        let read = WalArchive::read(log.path(), None).unwrap();
        let files = read.files(7);
        let mut content = String::new();
        read.open(&key, &files[0])
            .unwrap()
            .read_to_string(&mut content)
            .unwrap();
        assert_eq!(
            (files.len(), files[0].name.as_str(), content.as_str()),
            (1, "00000002.history", "1")
        );
        put("00000002.history", "1");
        assert_eq!(
            (collect_pending(&request).unwrap(), inbox_count()),
            (1, 2),
            "archiving the same file again must succeed"
        );
        put("00000002.history", "other");
        assert!(
            collect_pending(&request).is_err() && inbox_count() == 3,
            "a file with the same name and different content must be rejected"
        );
    }

    #[test]
    fn unarchived_segments_are_collected_and_left_in_place() {
        let volume = tempfile::tempdir().unwrap();
        let log = tempfile::tempdir().unwrap();
        let size = 16u32 << 20;
        crate::wal::set_recipient(log.path(), &WalKey::generate().recipient()).unwrap();
        let data = volume.path().join("main");
        let wal = data.join("pg_wal");
        let status = data.join("pg_wal/archive_status");
        for dir in [&status, &data.join("global")] {
            fs::create_dir_all(dir).unwrap();
        }
        fs::write(data.join(crate::wal::data_dir::VERSION), "16").unwrap();
        fs::write(data.join(CONTROL), 7u64.to_le_bytes()).unwrap();
        let name = |number: u64| format!("0000000100000000{number:08X}");
        // The last one is a recycled segment.
        for (number, content_number) in [(3, 3), (4, 4), (5, 5), (6, 2)] {
            let position = content_number * u64::from(size);
            let head = [
                &[0, 0, 2, 0][..],
                &1u32.to_le_bytes(),
                &position.to_le_bytes(),
                &[0; 8],
                &7u64.to_le_bytes(),
            ]
            .concat();
            fs::write(
                wal.join(name(number)),
                [&head[..], &size.to_le_bytes(), &8192u32.to_le_bytes()].concat(),
            )
            .unwrap();
        }
        fs::write(status.join(format!("{}.done", name(3))), "").unwrap();
        fs::write(status.join(format!("{}.ready", name(4))), "").unwrap();
        let request = CollectWalParams {
            inbox: None,
            volumes: vec![volume.path().to_owned()],
            wal_dir: log.path().to_owned(),
            system: 0,
            clear_before: None,
        };
        let collect_names = || {
            collect_pending(&request).unwrap();
            WalArchive::read(log.path(), None)
                .unwrap()
                .files(7)
                .into_iter()
                .map(|file| file.name)
                .collect::<Vec<_>>()
        };
        let first = collect_names();
        assert_eq!((first.len(), &first[0]), (2, &name(4)), "{first:?}");
        assert!(
            first[1].starts_with(&format!("{}{UNFINISHED_INFIX}", name(5))),
            "{first:?}"
        );
        fs::write(status.join(format!("{}.ready", name(5))), "").unwrap();
        assert_eq!(
            collect_names(),
            [name(4), name(5), first[1].clone()],
            "the completed segment must be archived"
        );
        assert_eq!(
            fs::read_dir(&wal).unwrap().count(),
            5,
            "the server's files must stay in place"
        );
    }
}
