//! Artifact files on this server's disk.
//!
//! `artifacts/DIGEST` is complete, verified and synced. `artifacts/partial/DIGEST` is an unfinished upload that can be
//! resumed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use optimus_common::Bytes;
use optimus_common::artifact::{ARTIFACT_MAX, Digest};
use optimus_host::bundle::compute_digest;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};

const PARTIAL: &str = "partial";
/// Disk space to leave free for the Raft log and snapshots, which share the disk.
pub const RESERVED_SPACE: u64 = 512 << 20;
/// A partial upload is deleted after this long without progress.
const PARTIAL_TTL: Duration = Duration::from_secs(24 * 3600);

/// Error from receiving part of an artifact.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error("artifact {0} is already being uploaded")]
    Busy(Digest),
    #[error("the artifact size must be between 1 byte and {ARTIFACT_MAX}, found {0}")]
    Size(Bytes),
    #[error("expected upload offset {wanted}, found {given}")]
    Offset { wanted: u64, given: u64 },
    #[error(
        "not enough disk space on this server for {} more: {} is free, of which {} is reserved for the cluster's state",
        wanted.human(),
        free.human(),
        Bytes(RESERVED_SPACE).human()
    )]
    NoSpace { free: Bytes, wanted: Bytes },
    #[error(
        "the uploaded data does not match digest {0}; upload the artifact again from the start"
    )]
    Corrupt(Digest),
    #[error("failed to write the artifact")]
    Io(#[from] io::Error),
}

impl ReceiveError {
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::NoSpace { .. } => true,
            Self::Io(error) => error.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}

/// The directory that holds this server's artifacts.
pub struct ArtifactFiles {
    dir: PathBuf,
    /// Digests with an upload in progress.
    receiving: Mutex<BTreeSet<Digest>>,
    /// Held while a file is deleted. Its name goes before its space is free, so a second caller must wait too.
    removing: Mutex<()>,
}

impl ArtifactFiles {
    pub fn open(dir: &Path) -> io::Result<ArtifactFiles> {
        optimus_host::files::create_private_dir(&dir.join(PARTIAL))?;
        Ok(ArtifactFiles {
            dir: dir.to_owned(),
            receiving: Mutex::default(),
            removing: Mutex::default(),
        })
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }
    fn partial_path(&self, digest: Digest) -> PathBuf {
        self.dir.join(PARTIAL).join(digest.to_string())
    }
    fn lock(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.receiving.lock()
    }

    /// Returns the artifact's size if its file is complete.
    pub fn complete_size(&self, digest: Digest) -> Option<Bytes> {
        fs::metadata(self.path(digest))
            .ok()
            .map(|meta| Bytes(meta.len()))
    }

    /// Returns how many bytes of the artifact have been received.
    pub fn received(&self, digest: Digest) -> Bytes {
        self.complete_size(digest).unwrap_or_else(|| {
            Bytes(fs::metadata(self.partial_path(digest)).map_or(0, |meta| meta.len()))
        })
    }

    pub fn read(&self, digest: Digest) -> io::Result<File> {
        File::open(self.path(digest))
    }

    pub fn remove(&self, digest: Digest) -> io::Result<()> {
        let _guard = self.removing.lock();
        match fs::remove_file(self.path(digest)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes an artifact's file if it does not match its digest, and returns whether it did. Blocking.
    pub fn remove_if_damaged(&self, digest: Digest) -> io::Result<bool> {
        let is_damaged = compute_digest(self.read(digest)?)?.0 != digest;
        if is_damaged {
            tracing::warn!(artifact = %digest, "deleting a damaged artifact file");
            self.remove(digest)?;
        }
        Ok(is_damaged)
    }

    /// Lists the complete artifacts with their sizes.
    pub fn list(&self) -> io::Result<BTreeMap<Digest, Bytes>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if let Some(digest) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok())
            {
                found.insert(digest, Bytes(entry.metadata()?.len()));
            }
        }
        Ok(found)
    }

    /// Deletes files that are not `wanted` and older than `ttl`, and abandoned partial uploads.
    pub fn sweep(&self, ttl: Duration, wanted: impl Fn(Digest) -> bool) -> io::Result<()> {
        let is_older = |path: &Path, max_age: Duration| {
            let age = fs::metadata(path)
                .and_then(|meta| meta.modified())
                .map(|at| SystemTime::now().duration_since(at).unwrap_or_default());
            age.is_ok_and(|age| age >= max_age)
        };
        for digest in self.list()?.into_keys() {
            if !wanted(digest) && is_older(&self.path(digest), ttl) {
                self.remove(digest)?;
            }
        }
        for entry in fs::read_dir(self.dir.join(PARTIAL))? {
            let path = entry?.path();
            if is_older(&path, PARTIAL_TTL) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Starts or resumes an upload at `offset`, which must not exceed the bytes already received.
    pub async fn receive(
        self: &Arc<Self>,
        digest: Digest,
        size: Bytes,
        offset: u64,
    ) -> Result<Upload, ReceiveError> {
        if size.0 == 0 || size > ARTIFACT_MAX {
            return Err(ReceiveError::Size(size));
        }
        if !self.lock().insert(digest) {
            return Err(ReceiveError::Busy(digest));
        }
        let claim = UploadGuard {
            files: self.clone(),
            digest,
        };
        let path = self.partial_path(digest);
        let mut file = tokio::fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .await?;
        let received = file.metadata().await?.len();
        if offset > received.min(size.0) {
            return Err(ReceiveError::Offset {
                wanted: received.min(size.0),
                given: offset,
            });
        }
        let remaining = size.0 - offset;
        let disk = rustix::fs::statvfs(&self.dir).map_err(io::Error::from)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < remaining.saturating_add(RESERVED_SPACE) {
            return Err(ReceiveError::NoSpace {
                free: Bytes(free),
                wanted: Bytes(remaining),
            });
        }
        file.set_len(offset).await?;
        file.seek(io::SeekFrom::Start(offset)).await?;
        Ok(Upload {
            guard: claim,
            size,
            offset,
            file,
        })
    }
}

/// Exclusive right to upload one digest, released on drop.
struct UploadGuard {
    files: Arc<ArtifactFiles>,
    digest: Digest,
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.files.lock().remove(&self.digest);
    }
}

/// An upload in progress. Dropping it keeps the bytes written so far.
pub struct Upload {
    guard: UploadGuard,
    size: Bytes,
    offset: u64,
    file: tokio::fs::File,
}

impl Upload {
    /// Offset of the next expected byte.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), ReceiveError> {
        let after = self.offset + bytes.len() as u64;
        if after > self.size.0 {
            return Err(ReceiveError::Size(Bytes(after)));
        }
        self.file.write_all(bytes).await?;
        self.offset = after;
        Ok(())
    }

    /// Finishes this part. Returns true if the artifact is now complete, verified and synced.
    pub async fn finish(self) -> Result<bool, ReceiveError> {
        let Upload {
            guard: claim,
            size,
            offset: at,
            mut file,
        } = self;
        file.flush().await?;
        if at < size.0 {
            return Ok(false);
        }
        drop(file);
        let done = tokio::task::spawn_blocking(move || {
            let files = &claim.files;
            let digest = claim.digest;
            let partial = files.partial_path(digest);
            let path = files.path(digest);
            let file = File::open(&partial)?;
            if compute_digest(&file)? != (digest, size) {
                fs::remove_file(&partial)?;
                return Err(ReceiveError::Corrupt(digest));
            }
            file.sync_all()?;
            fs::rename(&partial, &path)?;
            File::open(&files.dir)?.sync_all()?;
            Ok(true)
        });
        done.await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    async fn put(
        files: &Arc<ArtifactFiles>,
        digest: Digest,
        size: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<bool, ReceiveError> {
        let mut receiving = files.receive(digest, Bytes(size), offset).await?;
        receiving.write(bytes).await?;
        receiving.finish().await
    }

    #[tokio::test]
    async fn artifact_is_received_in_parts_and_verified() {
        let dir = tempfile::tempdir().unwrap();
        let files = Arc::new(ArtifactFiles::open(dir.path()).unwrap());
        let (digest, size) = compute_digest(&b"hello world"[..]).unwrap();
        assert!(!put(&files, digest, size.0, 0, b"hello ").await.unwrap());
        assert_eq!(
            (files.received(digest), files.complete_size(digest)),
            (Bytes(6), None)
        );
        // The upload resumes after the directory is reopened.
        let files = Arc::new(ArtifactFiles::open(dir.path()).unwrap());
        assert!(matches!(
            put(&files, digest, size.0, 7, b"orld").await,
            Err(ReceiveError::Offset {
                wanted: 6,
                given: 7
            })
        ));
        assert!(matches!(
            put(&files, digest, size.0, 6, b"world and more").await,
            Err(ReceiveError::Size(_))
        ));
        let first = files.receive(digest, size, 6).await.unwrap();
        assert!(matches!(
            files.receive(digest, size, 6).await,
            Err(ReceiveError::Busy(_))
        ));
        drop(first);
        assert!(put(&files, digest, size.0, 6, b"world").await.unwrap());
        assert_eq!(files.complete_size(digest), Some(size));
        assert_eq!(
            io::read_to_string(files.read(digest).unwrap()).unwrap(),
            "hello world"
        );
        assert_eq!(files.list().unwrap(), BTreeMap::from([(digest, size)]));

        let other = Digest([7; 32]);
        assert!(matches!(
            put(&files, other, 3, 0, b"bad").await,
            Err(ReceiveError::Corrupt(_))
        ));
        assert_eq!(
            files.received(other),
            Bytes(0),
            "a corrupt upload must be discarded"
        );
        files.sweep(PARTIAL_TTL, |_| false).unwrap();
        assert_eq!(
            files.complete_size(digest),
            Some(size),
            "a recent unregistered file must be kept"
        );
    }
}
