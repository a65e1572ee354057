//! Follows the restores after which PostgreSQL has archived nothing.
//!
//! The timeline of a restore begins only when the server has started and replayed its WAL. Until then, the archive's newest
//! timeline leads to the abandoned changes, and only the restore's marker says where the data ends.

use std::fs;
use std::io;

use optimus_common::time::Timestamp;
use optimus_common::wal::{RESTORED_PREFIX, UNDONE_PREFIX};

use super::WalArchive;
use crate::storage::WalFile;

impl WalArchive {
    /// Returns the time to which a backup of `from` must be replayed to get the data that the database `system` had at
    /// `until`.
    pub(crate) fn replay_target(
        &self,
        system: u64,
        from: Timestamp,
        mut until: Timestamp,
    ) -> io::Result<Timestamp> {
        let files = self.files(system);
        let is_undone = |number: &str| {
            self.markers(UNDONE_PREFIX)
                .any(|(undone, _)| undone == number)
        };
        let mut markers: Vec<(&str, &WalFile)> = (self.all())
            .filter_map(|file| Some((file.path.strip_prefix(RESTORED_PREFIX)?, file)))
            .filter(|(_, marker)| marker.at > from)
            .collect();
        markers.sort_by_key(|(_, marker)| marker.at);
        let mut next_restore = Timestamp(u64::MAX);
        for (_, marker) in markers
            .into_iter()
            .rev()
            .filter(|(number, _)| !is_undone(number))
        {
            if marker.at <= until {
                if files
                    .iter()
                    .any(|file| marker.at < file.at && file.at <= next_restore)
                {
                    break;
                }
                match self
                    .restore_target(marker)?
                    .filter(|target| *target >= from)
                {
                    Some(target) => until = until.min(target),
                    None => break,
                }
            }
            next_restore = marker.at;
        }
        Ok(until)
    }

    /// Returns `None` for a marker of release 0.3, which is empty.
    fn restore_target(&self, marker: &WalFile) -> io::Result<Option<Timestamp>> {
        let content = match self
            .remote
            .as_ref()
            .filter(|remote| remote.files.contains_key(&marker.path))
        {
            Some(remote) => remote.storage.read_wal(&remote.name, marker)?.to_vec(),
            None => fs::read(self.dir.join(&marker.path))?,
        };
        Ok(String::from_utf8_lossy(&content)
            .trim()
            .parse()
            .ok()
            .map(Timestamp))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::wal_files;

    /// Each file is a path, its time and its content. The backup is of time 10.
    fn target(files: &[(&str, u64, &str)], until: u64) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        for &(path, at, content) in files {
            let file = WalFile {
                at: Timestamp(at),
                path: path.into(),
                size: 0,
            };
            wal_files::put(dir.path(), &file, content.as_bytes()).unwrap();
        }
        let archive = WalArchive::read(dir.path(), None).unwrap();
        archive
            .replay_target(8, Timestamp(10), Timestamp(until))
            .unwrap()
            .0
    }

    #[test]
    fn replay_ends_at_the_target_of_a_restore_without_a_timeline() {
        let old = ("8/000000010000000000000003.zst.age", 30, "");
        let first = ("restored-1", 40, "20");
        assert_eq!(target(&[old, first], 100), 20);
        assert_eq!(target(&[old, first], 35), 35);
        let history = ("8/00000002.history.zst.age", 45, "");
        assert_eq!(target(&[old, first, history], 100), 100);
        assert_eq!(target(&[old, first, ("undone-1", 41, "")], 100), 100);
        for content in ["", "5"] {
            assert_eq!(target(&[old, ("restored-1", 40, content)], 100), 100);
        }

        let to_present = ("restored-2", 60, "55");
        assert_eq!(target(&[old, first, to_present], 100), 20);
        assert_eq!(target(&[old, first, history, to_present], 100), 55);
        assert_eq!(target(&[old, first, ("restored-2", 60, "35")], 100), 35);
        let of_second = ("8/00000002.history.zst.age", 65, "");
        assert_eq!(target(&[old, first, to_present, of_second], 50), 20);
    }
}
