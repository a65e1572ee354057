//! Evicts entries from the node's artifact cache, least recently used first. All functions block.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use optimus_common::Bytes;
use optimus_common::artifact::Digest;
use optimus_host::overlay::Mounted;

use super::{Artifacts, PARTIAL, TREES, UNFINISHED, dir_size};

/// Size limit of all trees together. Trees in use are not evicted.
const TREES_BYTES_MAX: Bytes = Bytes::mib(20 * 1024);
/// A tree that is unused for this long is evicted.
const TREE_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// With less free space than this, every tree that is not in use is evicted.
const DISK_FREE_MIN: Bytes = Bytes::mib(2048);
/// Minimum time between passes while there is space, because a pass measures every file.
const INTERVAL: Duration = Duration::from_secs(600);

impl Artifacts {
    pub(super) fn evict_if_due(&self) {
        let is_disk_low = rustix::fs::statvfs(&self.dir)
            .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_FREE_MIN.0);
        let mut swept_at = self.swept_at.lock();
        let mut swept = self.sweep_partial();
        if is_disk_low || swept_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            *swept_at = Some(Instant::now());
            swept = swept.and(self.evict(if is_disk_low {
                Bytes(0)
            } else {
                TREES_BYTES_MAX
            }));
        }
        if let Err(error) = swept {
            tracing::warn!(%error, "failed to delete unused artifacts");
        }
    }

    /// Deletes files that were being fetched, or unpacked for a container engine, when their run was abandoned.
    /// Blocking.
    pub(super) fn sweep_partial(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.dir.join(PARTIAL))? {
            let path = entry?.path();
            let digest = digest_of(&path);
            let entries = self.lock(); // prevents a new fetch from starting
            if digest.is_none_or(|digest| entries.get(&digest).is_none_or(|entry| entry.users == 0))
            {
                fs::remove_file(&path)?;
            }
        }
        Ok(())
    }

    /// Evicts every entry that is not in use.
    pub fn evict_unused(&self) -> io::Result<()> {
        let _one_pass_at_a_time = self.swept_at.lock();
        self.sweep_partial()?;
        self.evict(Bytes(0))
    }

    /// Evicts unused entries until the rest are within `budget` and the age limit.
    pub(super) fn evict(&self, budget: Bytes) -> io::Result<()> {
        let mut found = Vec::new();
        for entry in fs::read_dir(self.dir.join(TREES))? {
            let path = entry?.path();
            let is_finished = path.extension().is_none_or(|end| end != UNFINISHED);
            if let (Some(digest), Ok(meta), true) = (digest_of(&path), path.metadata(), is_finished)
            {
                found.push((meta.modified()?, meta.len(), digest, path));
            }
        }
        found.sort_unstable();
        let mut total_bytes = 0;
        for (used_at, size, digest, path) in found.into_iter().rev() {
            total_bytes += size + dir_size(&path);
            if total_bytes <= budget.0 && used_at.elapsed().unwrap_or_default() < TREE_TTL {
                continue;
            }
            // Rename under the lock, so that no run starts to copy or mount the tree.
            let trash = self
                .dir
                .join(TREES)
                .join("evicted")
                .with_extension(UNFINISHED);
            let entries = self.lock();
            if !entries.contains_key(&digest) && !Mounted::read()?.uses(&path) {
                fs::rename(&path, &trash)?;
                drop(entries);
                remove_entry(&trash)?;
            }
        }
        Ok(())
    }
}

/// Returns the digest with which the name of a cache entry starts.
fn digest_of(path: &Path) -> Option<Digest> {
    path.file_name()?.to_str()?.split('.').next()?.parse().ok()
}

pub(super) fn remove_entry(path: &Path) -> io::Result<()> {
    match path.is_dir() {
        true => optimus_host::tree::remove(path),
        false => fs::remove_file(path),
    }
}
