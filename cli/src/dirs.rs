//! Locates the default data directories and the container engine's socket.

use std::path::{Path, PathBuf};

use crate::ui::error::{Exit, Failure};

/// Parent of the system's data directories.
pub const SYSTEM_DIR: &str = "/var/lib/optimus";

/// Reads a path from an environment variable. Relative paths are ignored, as the XDG specification requires.
pub fn absolute_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
}

/// Returns the data directory of a role: `/var/lib/optimus/ROLE` for root, otherwise under `$XDG_DATA_HOME`.
pub fn data_dir(role: &str, for_root: bool) -> Result<PathBuf, Failure> {
    // SAFETY: geteuid has no preconditions and cannot fail.
    let root = unsafe { libc::geteuid() } == 0;
    if root && for_root {
        return Ok(system_data_dir(role));
    }
    absolute_env("XDG_DATA_HOME")
        .or_else(|| absolute_env("HOME").map(|home| home.join(".local/share")))
        .map(|data| data.join("optimus").join(role))
        .ok_or_else(|| {
            Failure::new(Exit::Usage, "cannot choose a data directory")
                .because("neither XDG_DATA_HOME nor HOME is set")
                .hint("specify one with --data-dir")
        })
}

/// Returns the data directory that a role has under root, under the packaged units and in the container image.
pub fn system_data_dir(role: &str) -> PathBuf {
    Path::new(SYSTEM_DIR).join(role)
}

/// Returns the container engine socket from `OPTIMUS_CONTAINER_ENGINE`, for a non-standard location.
pub fn container_engine() -> Option<PathBuf> {
    std::env::var_os("OPTIMUS_CONTAINER_ENGINE")
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}
