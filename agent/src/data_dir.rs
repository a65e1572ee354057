//! Paths in the agent's data directory that more than one module uses.
//!
//! `first-node` has the ID of the first node with this directory, which names the cgroups even after a rejoin. `volume-uses/`
//! records when each volume last got a new replica here, so that a restored cluster can find moved volumes. `allocs/ID/alloc`
//! is the sealed allocation, from which a lost ledger is rebuilt.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use optimus_common::{AllocId, WorkloadKey};

/// Directory of all runs, as `ALLOC/ATTEMPT`.
pub const ALLOCS: &str = "allocs";
/// Directory of the artifact cache.
pub const ARTIFACTS: &str = "artifacts";
/// Directory of the repositories of policies that name no destination, as `PROJECT/ENV`.
pub const BACKUPS: &str = "backups";
/// Directory of the repositories that this node hosts for other nodes.
pub const HOSTED_BACKUPS: &str = "kept-backups";
/// Directory in a repository of [`BACKUPS`] that has each workload's dump from before its last restore.
pub const PREVIOUS_DUMPS: &str = "before";
/// Directory of the build caches.
pub const BUILD_CACHES: &str = "build-caches";
/// Directory of the files that ended runs have written outside their volumes.
pub const KEPT_FILES: &str = "kept-files";
/// Directory of the proxy's control socket, stored state and logs.
pub const PROXY: &str = "proxy";
/// Directory of all volumes.
pub const VOLUMES: &str = "volumes";
/// Socket to which databases push their WAL files.
pub const WAL_SOCKET: &str = "agent.sock";

/// Returns the directory that holds the attempts of an allocation.
pub fn alloc_dir(allocs_dir: &Path, alloc: AllocId) -> PathBuf {
    allocs_dir.join(alloc.to_string())
}

/// Returns the directory where a workload's containers put WAL files.
pub fn wal_inbox(data_dir: &Path, key: &WorkloadKey) -> PathBuf {
    data_dir
        .join("handed-over")
        .join(key.project.as_str())
        .join(key.environment.as_str())
        .join(key.workload.as_str())
}

/// Creates the inbox where a workload's containers put WAL files. Only they and the agent can reach it. It is
/// world-writable, because the image decides their user.
pub fn create_wal_inbox(data_dir: &Path, key: &WorkloadKey) -> io::Result<PathBuf> {
    let dir = wal_inbox(data_dir, key);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&dir)?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o1777))?;
    Ok(dir)
}

/// Creates a directory that workload users can traverse but not list.
pub fn make_dir(path: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o711).create(path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}
