//! Locates the default data directories.

use std::path::PathBuf;

use crate::ui::error::{Exit, Failure};

/// Reads a path from an environment variable. Relative paths are ignored, as the XDG specification requires.
pub fn absolute_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute())
}

/// Returns the data directory of a role: `/var/lib/optimus/ROLE` for root, otherwise under `$XDG_DATA_HOME`.
pub fn data_dir(role: &str, for_root: bool) -> Result<PathBuf, Failure> {
    // SAFETY: geteuid has no preconditions and cannot fail.
    let root = unsafe { libc::geteuid() } == 0;
    if root && for_root {
        return Ok(PathBuf::from("/var/lib/optimus").join(role));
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
