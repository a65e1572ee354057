//! Compares a backup with its workload, whose volumes, database server and policy may have changed since.

use optimus_common::backup::RESTORE_WILL_FAIL;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::backup::directory;
use optimus_common::{Name, Timestamp, WorkloadKey};

use super::{destinations, point_of, policy, uses_dump_command};
use crate::state::{
    BackupOrigin, BackupRow, BackupTask, RecoveryPoint, State, VolumeKey, WalPause,
};

/// The reason why a restore would not give the workload the requested data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DriftError {
    #[error(
        "the backup has volume {0}, which the workload no longer mounts; deploy it with that volume first, or restore with `--to-new-volume`"
    )]
    Unmounted(Name),
    #[error(
        "the backup is a dump, and the workload no longer has `backup.dump` and `backup.load`; deploy it with them first, or restore with `--to-new-volume`"
    )]
    Dump,
    #[error("individual paths cannot be restored in place; set `to_new_volume`")]
    NotAVolume,
    #[error(
        "WAL archiving was turned off at {0}, so later changes cannot be restored; to restore the archived changes, pass `--at {0}`"
    )]
    ArchivingOff(Timestamp),
    #[error(
        "the WAL from before {kept_since} has expired; choose a later time, or restore the backup of {backup_at} with `--backup {backup:.8}`"
    )]
    WalExpired {
        kept_since: Timestamp,
        backup: String,
        backup_at: Timestamp,
    },
}

fn current_spec<'s>(state: &'s State, key: &WorkloadKey) -> Option<&'s WorkloadSpec> {
    let workload = state.workload(key).filter(|row| !row.removing)?;
    Some(&state.release(key, workload.release)?.spec)
}

/// Returns the volumes of a backup that its workload no longer mounts. The backups of a removed workload restore all of
/// their volumes, because it may have been renamed.
pub(super) fn unmounted_volumes(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Vec<Name> {
    let spec = current_spec(state, key).filter(|_| !uses_dump_command(state, key));
    let mut volumes = point.volumes.clone();
    volumes.retain(|name| spec.is_some_and(|spec| !spec.placement.volumes.contains(name)));
    volumes
}

/// Returns the volumes that an in-place restore of `paths` replaces.
pub fn replaced_volumes(point: &RecoveryPoint, paths: &[String]) -> Vec<Name> {
    let mut volumes = point.volumes.clone();
    volumes.retain(|name| paths.is_empty() || paths.contains(&format!("/{name}")));
    volumes
}

/// Returns the volumes that a task replaces. Only an in-place restore does.
pub(crate) fn volumes_replaced_by(row: &BackupRow, task: &BackupTask) -> Vec<Name> {
    match (task, point_of(row, task)) {
        (
            BackupTask::Restore {
                in_place, paths, ..
            },
            Some(point),
        ) if *in_place => replaced_volumes(point, paths),
        _ => vec![],
    }
}

/// Returns the paths of an in-place restore, or none for the whole backup. A volume that the workload no longer mounts
/// may have another workload's data, so it is replaced only if it is among the `requested` paths.
pub fn in_place_paths(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    requested: &[String],
) -> Result<Vec<String>, DriftError> {
    let mut volumes = replaced_volumes(point, requested);
    if requested.is_empty() {
        if uses_dump_command(state, key) {
            return Ok(vec![]);
        }
        if point.is_dump() {
            return Err(DriftError::Dump);
        }
        let unmounted = unmounted_volumes(state, key, point);
        let Some(first) = unmounted.first() else {
            return Ok(vec![]);
        };
        volumes.retain(|name| !unmounted.contains(name));
        if volumes.is_empty() && point.directories.is_empty() {
            return Err(DriftError::Unmounted(first.clone()));
        }
    } else if volumes.len() != requested.len() || uses_dump_command(state, key) {
        return Err(DriftError::NotAVolume);
    }
    let mut paths: Vec<String> = volumes.iter().map(|name| format!("/{name}")).collect();
    for path in &point.directories {
        paths.push(format!("/{}", directory::to_entry_name(path)));
    }
    Ok(paths)
}

/// Describes how an in-place restore of `paths` differs from replacing exactly the workload's data.
pub fn volume_warnings(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    paths: &[String],
) -> Vec<String> {
    if uses_dump_command(state, key) {
        return vec![];
    }
    let spec = current_spec(state, key);
    let mounted = spec.map_or(&[][..], |spec| &spec.placement.volumes);
    let listed = policy(state, key).map_or(&[][..], |(_, policy)| &policy.directories);
    let replaced = replaced_volumes(point, paths);
    let volumes = mounted.iter().filter(|name| !point.volumes.contains(name));
    let directories = listed
        .iter()
        .filter(|path| !point.directories.contains(path));
    let mut warnings: Vec<String> = (volumes.map(|name| format!("volume {name}")))
        .chain(directories.map(|path| format!("directory {path}")))
        .map(|data| format!("{data} is not in this backup, which will leave it unchanged"))
        .collect();
    for name in point.volumes.iter().filter(|name| !mounted.contains(name)) {
        if !replaced.contains(name) {
            warnings.push(format!(
                "volume {name} will not be restored, because {key} no longer mounts it"
            ));
            continue;
        }
        for user in state.volume_workloads(&VolumeKey::of(key, name)) {
            warnings.push(format!(
                "volume {name} is now mounted by {}, whose data will be replaced",
                user.key
            ));
        }
    }
    for path in &point.directories {
        if spec.is_some() && !listed.contains(path) {
            warnings.push(format!(
                "directory {path} will be replaced, although {key} no longer backs it up"
            ));
        }
    }
    if let Err(cause) = destinations::restore_node(state, key, point, &replaced) {
        warnings.push(format!("{RESTORE_WILL_FAIL}{cause}"));
    }
    warnings
}

/// Returns the database server that wrote a backup, if it was recorded.
pub fn origin<'s>(
    state: &'s State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Option<&'s BackupOrigin> {
    let origins = &state.backups.get(key)?.origins;
    origins.get(point.original()).map(AsRef::as_ref)
}

/// Returns the server that wrote a backup, if the database now has another engine or version.
pub fn other_origin<'s>(
    state: &'s State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Option<&'s BackupOrigin> {
    let current = current_spec(state, key)?.database.as_ref()?;
    origin(state, key, point).filter(|origin| {
        origin.engine != current.engine || origin.server.version != current.version
    })
}

/// Returns whether a backup has data that the workload no longer mounts or could not open.
pub fn has_drifted(state: &State, key: &WorkloadKey, point: &RecoveryPoint) -> bool {
    other_origin(state, key, point).is_some() || !unmounted_volumes(state, key, point).is_empty()
}

/// Returns the last pause of WAL archiving that began between a base backup and `at`.
fn wal_pause(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Timestamp,
) -> Option<WalPause> {
    let replayed = point.taken_at()..at;
    let mut pauses = state.backups.get(key)?.wal_pauses.iter().copied();
    pauses.rfind(|pause| point.continuous && replayed.contains(&pause.from))
}

/// Refuses a time since which archiving has been off. To an agent, that archive looks like the one of an idle database.
pub fn check_archiving(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Timestamp,
) -> Result<(), DriftError> {
    match wal_pause(state, key, point, at) {
        Some(WalPause { from, until: None }) => Err(DriftError::ArchivingOff(from)),
        _ => Ok(()),
    }
}

/// Refuses a time that only expired WAL leads to.
pub fn check_retention(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Timestamp,
    now: Timestamp,
) -> Result<(), DriftError> {
    let row = state.backups.get(key).filter(|_| point.continuous);
    match row.and_then(|row| super::oldest_wal_base(state, key, row, point, now)) {
        Some(base) if point.at < at && at < base.at => Err(DriftError::WalExpired {
            kept_since: base.at,
            backup: point.snapshot.clone(),
            backup_at: point.at,
        }),
        _ => Ok(()),
    }
}

/// Warns that a WAL which ends before `at` may be incomplete. After a short pause, the database may have archived all of it.
pub(super) fn archiving_warning(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Timestamp,
) -> Option<String> {
    let is_off = current_spec(state, key).is_some()
        && policy(state, key).is_none_or(|(_, policy)| policy.continuous.is_none());
    let cause = match wal_pause(state, key, point, at) {
        Some(pause) => format!("was turned off at {}", pause.from),
        None if is_off => "is off".to_owned(),
        None => return None,
    };
    Some(format!(
        "WAL archiving {cause}, so changes before the requested time may be missing"
    ))
}
