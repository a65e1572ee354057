//! Creates the directory that holds the data directories.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::Context as _;
use optimus_cli::dirs::SYSTEM_DIR;

/// Mode of a directory that replicas, which run as their own users, can pass through but not list.
const TRAVERSABLE: u32 = 0o711;

/// Creates the missing parents of a data directory. A server may share them with an agent, so they are traversable.
pub fn create_parent(data_dir: &Path) -> anyhow::Result<()> {
    let Some(parent) = data_dir.parent() else {
        return Ok(());
    };
    let created = fs::DirBuilder::new()
        .recursive(true)
        .mode(TRAVERSABLE)
        .create(parent);
    created.with_context(|| format!("failed to create {}", parent.display()))?;
    if parent == Path::new(SYSTEM_DIR)
        && let Err(error) = make_traversable(parent)
    {
        tracing::warn!(%error, "failed to set the mode of {SYSTEM_DIR} to 711, which replicas need");
    }
    Ok(())
}

/// Repairs the mode 0700 that a server of release 0.1 or a restore gave the directory. Other modes are the operator's choice.
fn make_traversable(dir: &Path) -> io::Result<()> {
    if fs::metadata(dir)?.mode() & 0o777 == 0o700 {
        fs::set_permissions(dir, fs::Permissions::from_mode(TRAVERSABLE))
    } else {
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_mode_700_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        for (before, after) in [(0o700, 0o711), (0o750, 0o750), (0o755, 0o755)] {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(before)).unwrap();
            make_traversable(dir.path()).unwrap();
            assert_eq!(fs::metadata(dir.path()).unwrap().mode() & 0o777, after);
        }
    }
}
