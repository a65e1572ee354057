//! Finds the settings whose removal can lose data or traffic.

use std::collections::BTreeSet;
use std::fmt;

use crate::spec::{MountSource, WorkloadSpec};

/// A removed setting that a deploy must report prominently.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Removal {
    Backup,
    /// The policy remains, but only for manual backups.
    BackupSchedule,
    Domain(String),
    /// A volume's name or a host path, followed by the mount point if there is one.
    Volume(String),
}

impl fmt::Display for Removal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Removal::Backup => f.write_str("the backup policy"),
            Removal::BackupSchedule => f.write_str("the backup schedule"),
            Removal::Domain(route) => write!(f, "the domain {route}"),
            Removal::Volume(mount) => write!(f, "the volume mount {mount}"),
        }
    }
}

/// Returns the backup policy, domains and volume mounts that `before` has and `after` lacks.
pub fn removals(before: &WorkloadSpec, after: &WorkloadSpec) -> Vec<Removal> {
    let backup = match (&before.backup, &after.backup) {
        (Some(_), None) => Some(Removal::Backup),
        (Some(old), Some(new)) if old.schedule.is_some() && new.schedule.is_none() => {
            Some(Removal::BackupSchedule)
        }
        _ => None,
    };
    let domains = before
        .network
        .claimed_routes()
        .filter(|route| after.network.claimed_routes().all(|kept| kept != *route));
    let mut remaining = mounts(after);
    // A volume that only gains a mount point is not removed.
    remaining.extend(after.placement.volumes.iter().map(ToString::to_string));
    backup
        .into_iter()
        .chain(domains.map(|route| Removal::Domain(route.to_string())))
        .chain(
            (&mounts(before) - &remaining)
                .into_iter()
                .map(Removal::Volume),
        )
        .collect()
}

fn mounts(spec: &WorkloadSpec) -> BTreeSet<String> {
    let volumes = spec.placement.volumes.iter().map(|name| {
        match spec
            .placement
            .mounts
            .iter()
            .find(|mount| mount.volume == *name)
        {
            Some(mount) => format!("{name} at {}", mount.path),
            None => name.to_string(),
        }
    });
    let of_container = spec
        .container()
        .into_iter()
        .flat_map(|container| &container.mounts);
    let of_container = of_container.filter_map(|mount| match &mount.source {
        MountSource::Path(name) | MountSource::Volume(name) => {
            Some(format!("{name} at {}", mount.target))
        }
        MountSource::Upload(_) => None,
    });
    let subpaths = spec
        .subpaths()
        .map(|mount| format!("{} at {}", mount.source(), mount.target));
    volumes.chain(of_container).chain(subpaths).collect()
}
