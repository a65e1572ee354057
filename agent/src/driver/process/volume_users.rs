//! Finds the users as which processes with volumes run, so that closing a directory of volumes locks none of them out.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use optimus_common::protocol::DesiredAlloc;

use super::ProcessConfig;
use super::prepare::TMP;
use crate::data_dir::alloc_dir;
use crate::storage::artifacts::Owner;
use crate::storage::volumes::access;

/// Closes each environment's directory of volumes to all users but those of its processes among `allocs`. Blocking.
pub fn close_volume_dirs<'a>(
    config: &ProcessConfig,
    allocs: impl IntoIterator<Item = &'a DesiredAlloc>,
) {
    let mut users: BTreeMap<PathBuf, Vec<Owner>> = BTreeMap::new();
    for alloc in allocs {
        let needs_no_access = alloc
            .spec()
            .is_ok_and(|spec| spec.container().is_some() || spec.placement.volumes.is_empty());
        if needs_no_access {
            continue;
        }
        // A run's tmp directory belongs to its user.
        let runs = fs::read_dir(alloc_dir(&config.allocs_dir, alloc.id));
        let tmp_dirs = (runs.into_iter().flatten().flatten())
            .filter_map(|run| fs::symlink_metadata(run.path().join(TMP)).ok());
        let dir = (config.volumes_dir)
            .join(alloc.key.project.as_str())
            .join(alloc.key.environment.as_str());
        let owners = tmp_dirs.map(|meta| (meta.uid(), meta.gid()));
        users.entry(dir).or_default().extend(owners);
    }
    access::close_all(&config.volumes_dir, &users);
}
