//! The node's cache of the artifacts that its replicas run from.
//!
//! ```text
//! server -> partial/DIGEST (fetch) -> verified -> trees/DIGEST (unpacked once) -> a private directory for each run (copy)
//! ```
//! Runs never touch an unpacked tree, so a tree may be evicted whenever it is not being copied. The least recently used
//! go first.

mod copy;
mod fetch;
mod upload;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use optimus_common::Bytes;
use optimus_common::artifact::Digest;
use optimus_common::env::Env;
use optimus_host::bundle::{UnpackLimits, unpack};
use optimus_host::telemetry::ErrorChain;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::network::ServerLink;

pub use self::copy::{Owner, copy_tree, dir_size};
pub use self::fetch::FETCH_TIMEOUT;

const TREES: &str = "trees";
const PARTIAL: &str = "partial";
/// Size limit of all trees together. Trees in use are not evicted.
const TREES_BYTES_MAX: Bytes = Bytes::mib(20 * 1024);
/// A tree that is unused for this long is evicted.
const TREE_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The reason an artifact could not be fetched or unpacked.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ArtifactError(String);

/// State of one artifact that is in use.
#[derive(Debug, Default)]
struct Entry {
    /// Held while fetching, so that other users wait.
    fetch_lock: Arc<tokio::sync::Mutex<()>>,
    /// Number of runs that are copying the artifact or waiting for it.
    users: usize,
    /// Bytes fetched and total bytes.
    progress: Option<(Bytes, Bytes)>,
    /// The last fetch error, and the most bytes that had been fetched by then.
    last_error: Option<(String, Bytes)>,
}

/// Fetches artifacts and caches them unpacked.
pub struct Artifacts {
    dir: PathBuf,
    env: Env,
    link: watch::Sender<Option<ServerLink>>,
    entries: Mutex<BTreeMap<Digest, Entry>>,
}

impl std::fmt::Debug for Artifacts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Artifacts({})", self.dir.display())
    }
}

impl Artifacts {
    /// Opens the cache and deletes trees that a previous agent left half unpacked.
    pub fn open(dir: &Path, env: Env) -> io::Result<Arc<Self>> {
        for part in [TREES, PARTIAL] {
            optimus_host::files::create_private_dir(&dir.join(part))?;
        }
        for entry in fs::read_dir(dir.join(TREES))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                optimus_host::tree::remove(&path)?;
            }
        }
        let artifacts = Artifacts {
            dir: dir.to_owned(),
            env,
            link: watch::Sender::new(None),
            entries: Mutex::default(),
        };
        artifacts.sweep_partial()?;
        Ok(Arc::new(artifacts))
    }

    /// Sets or clears the connection to the servers.
    pub fn set_link(&self, link: Option<ServerLink>) {
        self.link.send_replace(link);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, Entry>> {
        self.entries.lock()
    }

    /// Returns the fetched and total bytes of an artifact that is being fetched, in steps of 10%.
    pub fn progress(&self, digest: Digest) -> Option<(Bytes, Bytes)> {
        let (done, total) = self
            .lock()
            .get(&digest)?
            .progress
            .filter(|(_, total)| total.0 > 0)?;
        let step = (total.0 / 10).max(1);
        Some((Bytes(done.0 / step * step), total))
    }

    /// Returns the last error of a fetch that is being retried, until the fetch gets further than it was at that error.
    pub fn fetch_error(&self, digest: Digest) -> Option<String> {
        let entries = self.lock();
        let entry = entries.get(&digest)?;
        let (reason, bytes_at_error) = entry.last_error.as_ref()?;
        let (bytes_fetched, _) = entry.progress.unwrap_or_default();
        (bytes_fetched <= *bytes_at_error).then(|| reason.clone())
    }

    /// Whether the artifact is being fetched or is waiting for a server. The start can still be abandoned safely then.
    pub fn is_fetching(&self, digest: Digest) -> bool {
        self.lock()
            .get(&digest)
            .is_some_and(|entry| entry.progress.is_some())
    }

    fn set_progress(&self, digest: Digest, progress: Option<(Bytes, Bytes)>) {
        if let Some(entry) = self.lock().get_mut(&digest) {
            entry.progress = progress;
        }
    }

    fn set_fetch_error(&self, digest: Digest, reason: Option<String>) {
        if let Some(entry) = self.lock().get_mut(&digest) {
            let (bytes_fetched, _) = entry.progress.unwrap_or_default();
            let bytes_at_error = entry
                .last_error
                .take()
                .map_or(Bytes(0), |(_, bytes_at_error)| bytes_at_error);
            entry.last_error = reason.map(|reason| (reason, bytes_fetched.max(bytes_at_error)));
        }
    }

    fn hold(self: &Arc<Self>, digest: Digest) -> (ArtifactTree, Arc<tokio::sync::Mutex<()>>) {
        let mut entries = self.lock();
        let entry = entries.entry(digest).or_default();
        entry.users += 1;
        (
            ArtifactTree {
                artifacts: self.clone(),
                digest,
            },
            entry.fetch_lock.clone(),
        )
    }

    /// Returns the unpacked artifact, fetching it if necessary.
    pub async fn tree(self: &Arc<Self>, digest: Digest) -> Result<ArtifactTree, ArtifactError> {
        let (tree, lock_handle) = self.hold(digest);
        let _one_at_a_time = lock_handle.lock().await;
        if !tree.path().is_dir() {
            self.set_progress(digest, Some((Bytes(0), Bytes(0))));
            let fetched = self.fetch(digest).await;
            self.set_progress(digest, None);
            let built = fetched.map_err(ArtifactError)?;
            let this = self.clone();
            let unpacked = tokio::task::spawn_blocking(move || this.unpack(digest, built)).await;
            unpacked.map_err(|error| ArtifactError(error.to_string()))??;
        }
        let used = tree.path();
        let touched = File::open(&used).and_then(|dir| dir.set_modified(SystemTime::now()));
        if let Err(error) = touched {
            tracing::debug!(path = %used.display(), %error, "failed to record the artifact's last use");
        }
        Ok(tree)
    }

    /// Fetches an artifact that is not a tree, without unpacking it. The file is deleted when the result is dropped.
    pub async fn file(self: &Arc<Self>, digest: Digest) -> Result<ArtifactFile, ArtifactError> {
        let (held, lock_handle) = self.hold(digest);
        let one_at_a_time = lock_handle.lock_owned().await;
        self.fetch(digest).await.map_err(ArtifactError)?;
        Ok(ArtifactFile {
            path: self.partial_path(digest),
            _one_at_a_time: one_at_a_time,
            _held: held,
        })
    }

    fn tree_path(&self, digest: Digest) -> PathBuf {
        self.dir.join(TREES).join(digest.to_string())
    }
    fn partial_path(&self, digest: Digest) -> PathBuf {
        self.dir.join(PARTIAL).join(digest.to_string())
    }

    /// Unpacks a fetched artifact into the cache. Blocking.
    fn unpack(&self, digest: Digest, built: bool) -> Result<(), ArtifactError> {
        let partial = self.partial_path(digest);
        let path = self.tree_path(digest);
        let staging_dir = path.with_extension("new");
        let failed = |error: &(dyn std::error::Error + 'static)| {
            ArtifactError(format!(
                "failed to unpack artifact {digest}: {}",
                ErrorChain(error)
            ))
        };
        let limits = if built {
            UnpackLimits::BUILT
        } else {
            UnpackLimits::SOURCE
        };
        if let Err(error) = self.sweep() {
            tracing::warn!(%error, "failed to delete unused artifacts");
        }
        let file = File::open(&partial).map_err(|e| failed(&e))?;
        unpack(&file, &staging_dir, limits).map_err(|e| failed(&e))?;
        fs::rename(&staging_dir, &path).map_err(|e| failed(&e))?;
        if let Err(error) = fs::remove_file(&partial) {
            tracing::warn!(path = %partial.display(), %error, "failed to delete an artifact's archive after unpacking it");
        }
        Ok(())
    }

    /// Deletes files that were being fetched, or unpacked for a container engine, when their run was abandoned.
    /// Blocking.
    fn sweep_partial(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.dir.join(PARTIAL))? {
            let path = entry?.path();
            let digest = path
                .file_stem()
                .and_then(|name| name.to_str()?.parse::<Digest>().ok());
            let entries = self.lock(); // prevents a new fetch from starting
            if digest.is_none_or(|digest| entries.get(&digest).is_none_or(|entry| entry.users == 0))
            {
                fs::remove_file(&path)?;
            }
        }
        Ok(())
    }

    /// Evicts unused trees, least recently used first. Blocking.
    fn sweep(&self) -> io::Result<()> {
        self.sweep_partial()?;
        let mut trees = Vec::new();
        for entry in fs::read_dir(self.dir.join(TREES))? {
            let entry = entry?;
            let Some(digest) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<Digest>().ok())
            else {
                continue;
            };
            trees.push((entry.metadata()?.modified()?, digest));
        }
        trees.sort_unstable();
        let mut total_bytes = 0;
        for (used_at, digest) in trees.into_iter().rev() {
            let path = self.tree_path(digest);
            total_bytes += copy::dir_size(&path);
            let unused = SystemTime::now()
                .duration_since(used_at)
                .unwrap_or_default();
            if total_bytes <= TREES_BYTES_MAX.0 && unused < TREE_TTL {
                continue;
            }
            // Rename under the lock, so that no run starts to copy the tree.
            let trash = path.with_extension("new");
            let entries = self.lock();
            if entries.get(&digest).is_none_or(|entry| entry.users == 0) {
                fs::rename(&path, &trash)?;
                drop(entries);
                optimus_host::tree::remove(&trash)?;
            }
        }
        Ok(())
    }
}

/// A fetched artifact file, deleted on drop.
#[derive(Debug)]
pub struct ArtifactFile {
    path: PathBuf,
    _one_at_a_time: tokio::sync::OwnedMutexGuard<()>,
    _held: ArtifactTree,
}

impl ArtifactFile {
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ArtifactFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "failed to delete an artifact file");
        }
    }
}

/// An unpacked artifact. It is not evicted while this handle exists.
#[derive(Debug)]
pub struct ArtifactTree {
    artifacts: Arc<Artifacts>,
    digest: Digest,
}

impl ArtifactTree {
    pub fn path(&self) -> PathBuf {
        self.artifacts.tree_path(self.digest)
    }
}

impl Drop for ArtifactTree {
    fn drop(&mut self) {
        let mut entries = self.artifacts.lock();
        if let Some(entry) = entries.get_mut(&self.digest) {
            entry.users -= 1;
            if entry.users == 0 {
                entries.remove(&self.digest);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::test_env;

    use super::*;

    #[test]
    fn abandoned_partial_files_are_deleted_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let artifacts = Artifacts::open(dir.path(), test_env()).unwrap();
        let wanted = Digest([1; 32]);
        let abandoned = Digest([2; 32]);
        let files = [wanted, abandoned].map(|digest| artifacts.partial_path(digest));
        let unpacked = files[1].with_extension("tar");
        for file in files.iter().chain([&unpacked]) {
            fs::write(file, "a half").unwrap();
        }
        let existing = || [&files[0], &files[1], &unpacked].map(|file| file.exists());
        let held = artifacts.hold(wanted);
        artifacts.sweep_partial().unwrap();
        assert_eq!(existing(), [true, false, false]);
        drop((held, artifacts));
        Artifacts::open(dir.path(), test_env()).unwrap();
        assert_eq!(existing(), [false; 3]);
    }

    #[test]
    fn fetch_error_is_reported_during_retries() {
        let dir = tempfile::tempdir().unwrap();
        let artifacts = Artifacts::open(dir.path(), test_env()).unwrap();
        let digest = Digest([1; 32]);
        let _held = artifacts.hold(digest);
        let set_fetched = |done| artifacts.set_progress(digest, Some((Bytes(done), Bytes(100))));
        set_fetched(40);
        assert_eq!(artifacts.fetch_error(digest), None);
        artifacts.set_fetch_error(digest, Some("no space".to_owned()));
        set_fetched(30); // restarted
        assert_eq!(artifacts.fetch_error(digest).as_deref(), Some("no space"));
        set_fetched(50);
        assert_eq!(
            artifacts.fetch_error(digest),
            None,
            "progress past the failure must clear the error"
        );
        artifacts.set_fetch_error(digest, Some("no space".to_owned()));
        artifacts.set_fetch_error(digest, None);
        assert_eq!(
            artifacts.fetch_error(digest),
            None,
            "a completed fetch must clear the error"
        );
    }
}
