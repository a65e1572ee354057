//! Reads the files of a WAL archive to find damage.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use optimus_common::backup::{ArchivedWal, CORRUPT_WAL};
use optimus_common::time::Timestamp;
use optimus_common::wal::{ENCRYPTED_SUFFIX, complete_file_name, is_mark};

use super::{FOREIGN_KEY, WalArchive, WalKey};
use crate::storage::WalFile;

#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    #[error("{CORRUPT_WAL}: {path} is damaged; take a new backup")]
    AfterBackup { path: String },
    #[error(
        "older WAL is corrupt: {path} is damaged, so this destination cannot restore the times from {at} to the next backup; \
         remove its backups before that time with `optimus backup rm --keep-copies`"
    )]
    BeforeBackup { path: String, at: Timestamp },
    #[error("failed to read the WAL file {path}: {source}")]
    Unreadable { path: String, source: io::Error },
}

/// Returns whether an error from reading an archived file is due to its content. Other errors may pass.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | FOREIGN_KEY
    )
}

impl WalKey {
    /// Reads an encrypted file to its end, which authenticates all of it.
    pub(super) fn verify(&self, sealed: impl Read) -> io::Result<()> {
        io::copy(&mut self.decrypt(sealed)?, &mut io::sink()).map(drop)
    }

    pub(super) fn verify_file(&self, path: &Path) -> io::Result<()> {
        self.verify(BufReader::new(File::open(path)?))
    }
}

impl WalArchive {
    /// Returns whether the archive has `file`, or another that makes it redundant or is at least as new.
    pub(crate) fn reaches(&self, file: &ArchivedWal) -> bool {
        let complete = complete_file_name(&file.path).unwrap_or(&file.path);
        self.all().any(|other| {
            (other.path.strip_suffix(ENCRYPTED_SUFFIX))
                .is_some_and(|path| other.at >= file.at || path == file.path || path == complete)
        })
    }

    /// Reads the files that were archived after `since`, without storing them. Reports the newest damaged one.
    pub(crate) fn verify(
        &self,
        key: &WalKey,
        since: Timestamp,
        backup_at: Timestamp,
    ) -> Result<(), VerifyError> {
        // A restore needs only the name of a marker.
        let has_changes = |path: &str| path.ends_with(ENCRYPTED_SUFFIX) && !is_mark(path);
        let mut files: Vec<&WalFile> = self
            .all()
            .filter(|file| file.at > since && has_changes(&file.path))
            .collect();
        files.sort_by_key(|file| Reverse(file.at));
        for file in files {
            let (path, at) = (file.path.clone(), file.at);
            let read = match &self.remote {
                Some(remote) if remote.files.contains_key(&path) => {
                    match remote.storage.read_wal(&remote.name, file) {
                        Err(source) if source.kind() != io::ErrorKind::NotFound => {
                            return Err(VerifyError::Unreadable { path, source });
                        }
                        content => content.and_then(|content| key.verify(&content[..])),
                    }
                }
                _ => key.verify_file(&self.dir.join(&path)),
            };
            match read {
                Ok(()) => {}
                // A redundant file was removed after the listing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(source) if !is_damage(&source) => {
                    return Err(VerifyError::Unreadable { path, source });
                }
                Err(_) if at > backup_at => return Err(VerifyError::AfterBackup { path }),
                // The workload may have used another destination between two backups in this one.
                Err(error) if error.kind() == FOREIGN_KEY => {}
                Err(_) => return Err(VerifyError::BeforeBackup { path, at }),
            }
        }
        Ok(())
    }
}
