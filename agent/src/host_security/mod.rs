//! Finds out what the host exposes, for the servers and for `optimus doctor`. It changes no setting of the host.

pub mod closed_ports;
pub mod open_ports;
pub mod ssh;
pub mod updates;

use std::path::PathBuf;

/// The environment variable with which a test replaces the host's SSH and package files. Only debug builds read it.
pub const ROOT_ENV: &str = "OPTIMUS_TEST_HOST_ROOT";

/// Returns the directory below which the host's files and package manager are found.
pub fn root() -> PathBuf {
    let replaced = std::env::var_os(ROOT_ENV).filter(|_| cfg!(debug_assertions));
    replaced.map_or_else(|| PathBuf::from("/"), PathBuf::from)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
fn root_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    root
}
