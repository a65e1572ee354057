//! Keeps automatic backups from filling the disk that they share with the volumes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use optimus_common::Bytes;
use optimus_common::backup::{BackupEvent, BackupOperation, BackupRequest, FailureKind};
use optimus_host::backup_room::backup_room;

use super::prefetch::cancel_when;
use super::{Backups, Requester, failed};

impl Backups {
    /// Runs an automatic backup into the default destination, unless the disk lacks the room for it.
    pub(super) async fn spare_disk(
        &self,
        request: &BackupRequest,
        backup: impl Future<Output = BackupEvent>,
        requester: &Requester,
    ) -> BackupEvent {
        let (
            Some(stored),
            BackupOperation::Backup {
                volumes, exclude, ..
            },
        ) = (request.spares_disk, &request.task)
        else {
            return backup.await;
        };
        let root = self.volumes(&request.workload, None);
        let sources = Vec::from_iter(volumes.iter().map(|name| root.join(name.as_str())));
        let excluded = Vec::from_iter(
            exclude
                .iter()
                .map(|path| root.join(path.trim_start_matches('/'))),
        );
        let size = tokio::task::spawn_blocking(move || size_of(sources, &excluded)).await;
        let needed = size.unwrap_or_default().saturating_sub(stored);
        run_within(
            || nearest_room(&self.local_backups_dir),
            needed,
            backup,
            requester,
        )
        .await
    }
}

/// Runs a backup that may add `needed` bytes, and cancels it when no room is left.
async fn run_within(
    room: impl Fn() -> u64,
    needed: u64,
    backup: impl Future<Output = BackupEvent>,
    requester: &Requester,
) -> BackupEvent {
    let skipped = |cause: String| {
        let message = format!(
            "skipped, because {cause}; free some space, or run `optimus backup setup` to back up to a bucket"
        );
        failed(FailureKind::Storage, message)
    };
    if room() <= needed {
        return skipped(format!(
            "{} of new data would fill the node's disk",
            Bytes(needed).human()
        ));
    }
    match cancel_when(|| room() == 0, backup, requester).await {
        Ok(event) | Err(event @ BackupEvent::Done(_)) => event,
        Err(_) => skipped("the node's disk is nearly full".to_owned()),
    }
}

/// Returns the room on the disk of a directory that the first backup may still have to create.
fn nearest_room(directory: &Path) -> u64 {
    let mut rooms = directory
        .ancestors()
        .filter_map(|path| backup_room(path).ok());
    rooms.next().unwrap_or(u64::MAX)
}

/// Returns the space that the files in these directories take. It follows no symlink.
fn size_of(mut pending: Vec<PathBuf>, excluded: &[PathBuf]) -> u64 {
    let mut bytes = 0;
    while let Some(directory) = pending.pop() {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !excluded.contains(&entry.path())) {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => pending.push(entry.path()),
                Ok(meta) => bytes += meta.len().min(meta.blocks() * 512),
                Err(_) => {}
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn backup_is_skipped_before_or_when_the_disk_fills() {
        for (needed, room_later, starts, message) in [
            (100, 100, false, "would fill the node's disk"),
            (99, 0, true, "the node's disk is nearly full"),
            (99, 1, true, "ran to its end"),
        ] {
            let (requester, _events) = Requester::new();
            let (room, has_started) = (Cell::new(100), Cell::new(false));
            let backup = async {
                has_started.set(true);
                room.set(room_later);
                if room_later == 0 {
                    requester.cancel.cancelled().await;
                }
                failed(FailureKind::Refused, "ran to its end".to_owned())
            };
            let event = run_within(|| room.get(), needed, backup, &requester).await;
            assert!(format!("{event:?}").contains(message), "{event:?}");
            assert_eq!(has_started.get(), starts);
        }
    }
}
