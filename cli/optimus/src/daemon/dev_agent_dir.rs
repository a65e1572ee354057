//! Places the agent's directory of `optimus dev` where the users of workloads can reach it.
//!
//! Root's home is private on most hosts, and a database never runs as root. For a data directory in that home, `agent`
//! is therefore a symlink to a directory outside it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

const ROOT_HOME: &str = "/root";
const EXTERNAL_DIRS: &str = "/var/lib/optimus-dev";

/// Returns the agent's directory for the data directory `data_dir`, which must exist.
pub(super) fn locate(data_dir: &Path) -> io::Result<PathBuf> {
    match rustix::process::geteuid().is_root() {
        true => locate_in(data_dir, Path::new(ROOT_HOME), Path::new(EXTERNAL_DIRS)),
        false => Ok(data_dir.join("agent")),
    }
}

fn locate_in(data_dir: &Path, home: &Path, external: &Path) -> io::Result<PathBuf> {
    let own = data_dir.join("agent");
    if let Ok(target) = fs::read_link(&own)
        && target.parent() == Some(external)
    {
        return Ok(target);
    }
    let data_dir = data_dir.canonicalize()?;
    let is_hidden = data_dir.starts_with(home) && fs::metadata(home)?.mode() & 0o001 == 0;
    if !is_hidden || own.exists() {
        return Ok(own);
    }
    let mut hasher = DefaultHasher::new();
    data_dir.hash(&mut hasher);
    let target = external.join(format!("{:016x}", hasher.finish()));
    // A user starts afresh by deleting the data directory, which leaves this one behind.
    optimus_host::tree::remove_if_exists(&target)?;
    (fs::DirBuilder::new().recursive(true).mode(0o711)).create(&target)?;
    symlink(&target, own)?;
    Ok(target)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_a_new_directory_in_a_private_home_moves_out_of_it() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let (home, external) = (root.join("home"), root.join("external"));
        let locate = |name: &str, mode: u32| {
            fs::create_dir_all(home.join(name)).unwrap();
            fs::set_permissions(&home, fs::Permissions::from_mode(mode)).unwrap();
            locate_in(&home.join(name), &home, &external).unwrap()
        };
        assert_eq!(locate("open", 0o711), home.join("open/agent"));
        fs::create_dir_all(home.join("kept/agent")).unwrap();
        assert_eq!(locate("kept", 0o700), home.join("kept/agent"));

        let moved = locate("new", 0o700);
        assert!(moved.starts_with(&external));
        fs::write(home.join("new/agent/ledger"), "").unwrap();
        assert!(locate("new", 0o711).join("ledger").exists());
        optimus_host::tree::remove(home.join("new")).unwrap();
        assert!(!locate("new", 0o700).join("ledger").exists());
    }
}
