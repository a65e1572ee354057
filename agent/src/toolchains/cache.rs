//! The downloaded toolchains, which all workloads of the node share.
//!
//! Each entry is a directory `TOOL-VERSION`. It is complete once it has a record, and from then on only the agent can
//! write to it. An entry is in use while a build or a start holds its [`Entry`], or a run's directory lists it in
//! [`IN_USE`], which also lasts across a restart of the agent.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use optimus_common::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The directory of a run that holds an empty file for each entry that the run uses.
pub const IN_USE: &str = "toolchains";
const RECORD: &str = "record.json";
/// A file that is rewritten whenever the entry is used.
const LAST_USED: &str = "last-used";

/// A downloaded toolchain.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    pub tool: String,
    pub version: String,
    pub program: PathBuf,
    /// The name of the source. Older agents recorded none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    size: u64,
}

impl Entry {
    pub fn name(&self) -> String {
        format!("{}-{}", self.tool, self.version)
    }

    /// Changes the sealed files that would keep the tool from working in a build. Blocking.
    fn adapt(&self) -> io::Result<()> {
        match self.tool.as_str() {
            "ruby" => super::ruby::adapt(&self.program),
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
pub struct Cache {
    dir: PathBuf,
    allocs_dir: PathBuf,
    size_max: Bytes,
    entries: Mutex<Vec<Arc<Entry>>>,
}

impl Cache {
    /// Reads the entries below `root`, and deletes interrupted downloads. Blocking.
    pub fn open(root: &Path, allocs_dir: &Path, size_max: Bytes) -> Cache {
        let dir = root.join("downloaded");
        let mut entries = Vec::new();
        for path in children(&dir) {
            let record = fs::read(path.join(RECORD))
                .ok()
                .and_then(|bytes| serde_json::from_slice::<Entry>(&bytes).ok());
            match record.filter(|entry| entry.program.starts_with(&path) && entry.program.exists())
            {
                Some(entry) => entries.push(Arc::new(entry)),
                None => remove(&path),
            }
        }
        // An earlier release of the agent may have downloaded the entry.
        for entry in &entries {
            if let Err(error) = entry.adapt() {
                tracing::warn!(toolchain = entry.name(), %error, "failed to adapt a toolchain");
            }
        }
        Cache {
            dir,
            allocs_dir: allocs_dir.to_owned(),
            size_max,
            entries: Mutex::new(entries),
        }
    }

    /// Returns the entries of a tool. They are not evicted while the caller holds them.
    pub fn entries_of(&self, tool: &str) -> Vec<Arc<Entry>> {
        self.entries
            .lock()
            .iter()
            .filter(|entry| entry.tool == tool)
            .cloned()
            .collect()
    }

    /// Returns the directory for a download, which may not exist yet.
    pub fn dir_of(&self, tool: &str, version: &str) -> PathBuf {
        self.dir.join(format!("{tool}-{version}"))
    }

    pub fn mark_used(&self, entry: &Entry) {
        if let Err(error) = fs::write(self.dir.join(entry.name()).join(LAST_USED), "\n") {
            tracing::warn!(toolchain = entry.name(), %error, "failed to record the use of a toolchain");
        }
    }

    /// Adds the download in [`Cache::dir_of`], and evicts the least recently used entries to make space. Blocking.
    pub fn add(
        &self,
        tool: &str,
        version: &str,
        program: PathBuf,
        source: Option<String>,
    ) -> Result<Arc<Entry>, String> {
        let dir = self.dir_of(tool, version);
        let size = seal(&dir)
            .map_err(|error| format!("failed to take ownership of {}: {error}", dir.display()))?;
        self.make_space(size)?;
        let entry = Arc::new(Entry {
            tool: tool.into(),
            version: version.into(),
            program,
            source,
            size,
        });
        let write_record = || {
            entry.adapt()?;
            // After a power loss, a record must not exist without the files that it describes.
            rustix::fs::syncfs(fs::File::open(&dir)?)?;
            fs::write(dir.join(RECORD), serde_json::to_vec(&*entry)?)
        };
        write_record()
            .map_err(|error: io::Error| format!("failed to write to {}: {error}", dir.display()))?;
        self.mark_used(&entry);
        self.entries.lock().push(Arc::clone(&entry));
        Ok(entry)
    }

    fn make_space(&self, needed: u64) -> Result<(), String> {
        let mut entries = self.entries.lock();
        // A start lists its entries before it releases them, so the references must be counted first.
        let mut unused: Vec<Arc<Entry>> = entries
            .iter()
            .filter(|entry| Arc::strong_count(entry) == 1)
            .cloned()
            .collect();
        let listed = self.listed_by_runs();
        unused.retain(|entry| !listed.contains(&OsString::from(entry.name())));
        unused.sort_by_cached_key(|entry| {
            fs::metadata(self.dir.join(entry.name()).join(LAST_USED))
                .and_then(|file| file.modified())
                .ok()
        });
        let mut total = needed + entries.iter().map(|entry| entry.size).sum::<u64>();
        let mut evicted = Vec::new();
        for entry in unused {
            if total > self.size_max.0 {
                total -= entry.size;
                evicted.push(entry.name());
            }
        }
        if total > self.size_max.0 {
            return Err(format!(
                "it does not fit beside the toolchains in use; raise `toolchains.cache_size` ({}) in node.toml",
                self.size_max
            ));
        }
        entries.retain(|entry| !evicted.contains(&entry.name()));
        drop(entries);
        for name in evicted {
            tracing::info!(toolchain = name, "evicting a toolchain from the cache");
            // The record goes first, so that a partly deleted entry is never used.
            let dir = self.dir.join(name);
            fs::remove_file(dir.join(RECORD))
                .map_err(|error| format!("failed to delete {}: {error}", dir.display()))?;
            remove(&dir);
        }
        Ok(())
    }

    fn listed_by_runs(&self) -> BTreeSet<OsString> {
        let runs = children(&self.allocs_dir).flat_map(|alloc| children(&alloc));
        runs.flat_map(|run| children(&run.join(IN_USE)))
            .filter_map(|file| file.file_name().map(ToOwned::to_owned))
            .collect()
    }
}

pub fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Deletes a directory, if it exists.
pub fn remove(dir: &Path) {
    match optimus_host::tree::remove(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(dir = %dir.display(), %error, "failed to delete a directory")
        }
        _ => {}
    }
}

/// Makes a tree the agent's own and read-only to other users, and returns its size. A directory is sealed before it is
/// read, so its previous owner cannot replace an entry in between.
fn seal(root: &Path) -> io::Result<u64> {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let mount = optimus_host::tree::mount_id(fs::File::open(root)?)?;
    let mut pending = vec![root.to_owned()];
    let mut size = 0;
    while let Some(path) = pending.pop() {
        let data = fs::symlink_metadata(&path)?;
        if data.is_dir() && optimus_host::tree::mount_id(fs::File::open(&path)?)? != mount {
            continue;
        }
        lchown(&path, Some(uid), Some(gid))?;
        size += data.blocks() * 512;
        if !data.is_symlink() {
            let mode = if data.is_dir() || data.mode() & 0o111 != 0 {
                0o755
            } else {
                0o644
            };
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        }
        if data.is_dir() {
            pending.extend(
                fs::read_dir(&path)?
                    .map(|entry| Ok(entry?.path()))
                    .collect::<io::Result<Vec<_>>>()?,
            );
        }
    }
    Ok(size)
}

/// Creates a directory and its missing parents so that all users can enter them, whatever the umask.
pub fn create_public_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    fs::create_dir_all(dir)?;
    missing
        .into_iter()
        .try_for_each(|dir| fs::set_permissions(dir, fs::Permissions::from_mode(0o755)))
}
