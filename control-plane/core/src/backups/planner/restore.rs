//! Selects the backup for a restore that a user requests.

use std::sync::Arc;

use optimus_api_types::v1::RestoreRequest;
use optimus_common::spec::database::Engine;
use optimus_common::{Name, Timestamp, WorkloadKey};

use super::{AmbiguousRestore, Backup, Removals, Warning, describe_removal, history_warnings};
use crate::backups::drift::{self, DriftError};
use crate::backups::pairs::{PrimaryChangeError, check_restore};
use crate::backups::{alternatives, incomplete_load_before, last_sound_backup, rescan, versions};
use crate::state::{BackupRow, History, Lineage, RecoveryPoint, State};

#[derive(Debug)]
pub struct RestorePlan<'a> {
    pub key: &'a WorkloadKey,
    pub row: &'a BackupRow,
    pub point: &'a Arc<RecoveryPoint>,
    /// The same backup in other destinations, for the case that `point` cannot be read.
    pub copies: Vec<&'a Arc<RecoveryPoint>>,
    /// Why the backup can only be previewed, and the commands to choose from.
    pub ambiguity: Option<(AmbiguousRestore, String)>,
    pub warnings: Vec<Warning>,
}

/// Why no backup fits a request.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("{0} has no backups")]
    NoBackups(WorkloadKey),
    #[error("backup {id:.64} of {key} not found, or the ID prefix is ambiguous")]
    NoSuchBackup { key: WorkloadKey, id: String },
    #[error(
        "{key} has no backup from before {at}; {}",
        .oldest.map_or("it has no backups".to_owned(), |at| format!("the oldest is from {at}"))
    )]
    NoBackupBefore {
        key: WorkloadKey,
        at: Timestamp,
        oldest: Option<Timestamp>,
        /// A workload that has backed up the same volumes by then.
        other: Option<Name>,
    },
    #[error(
        "with `at`, `backup` must be the database's newest backup before that time, or a copy of it"
    )]
    NotTheBase,
    #[error(
        "{0} has no archived WAL of PostgreSQL for that time, so it cannot be restored to just before a transaction"
    )]
    NoTransactions(WorkloadKey),
    #[error("{}", .0.describe())]
    Unread(Box<rescan::UnreadRepository>),
    #[error("the current data of {key} has no backup for that time")]
    RemovedDatabase { key: WorkloadKey, choices: String },
    #[error("a volume was deleted: {}", .0.join("; "))]
    RemovedVolumes(Vec<String>),
    #[error(transparent)]
    Version(#[from] versions::RestoreError),
    #[error(transparent)]
    PrimaryChange(#[from] PrimaryChangeError),
    #[error(transparent)]
    Drift(#[from] DriftError),
}

impl Refusal {
    pub fn hint(&self) -> Option<String> {
        match self {
            Refusal::NoSuchBackup { key, .. } => Some(format!(
                "`optimus backup ls {key}` lists the backups; a unique ID prefix of six characters is enough"
            )),
            Refusal::NoBackupBefore { key, at, other: Some(other), .. } => Some(format!(
                "{other} has earlier backups of the same volumes; `optimus stack restore {}/{} --at {at}` uses them",
                key.project, key.environment
            )),
            Refusal::NoBackupBefore { key, .. } => Some(format!(
                "choose a later time; `optimus backup ls {key}` lists the backups"
            )),
            Refusal::Unread(_) => Some(rescan::RETRY_HINT.to_owned()),
            Refusal::RemovedDatabase { choices, .. } => Some(choices.clone()),
            Refusal::RemovedVolumes(_) => Some(
                "choose its data with `--at`: a time before the first deletion, or `--at 0s` for the newest backups".to_owned(),
            ),
            _ => None,
        }
    }
}

/// Selects the backup for a request. Unless the request names one, a copy substitutes for an unavailable or damaged
/// original.
pub fn plan_restore<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    request: &RestoreRequest,
    now: Timestamp,
) -> Result<RestorePlan<'a>, Refusal> {
    let row = (state.backups.get(key)).ok_or_else(|| Refusal::NoBackups(key.clone()))?;
    let mut plan = match &request.backup {
        Some(id) => RestorePlan {
            key,
            row,
            point: select_named(row, key, id, request.at)?,
            copies: vec![],
            ambiguity: None,
            warnings: vec![],
        },
        None => select_unnamed(state, key, row, request, now)?,
    };
    let point = plan.point;
    let is_postgres =
        drift::origin(state, key, point).is_some_and(|origin| origin.engine == Engine::Postgres);
    if request.before.is_some() && !(is_postgres && point.continuous && replays_wal(request)) {
        return Err(Refusal::NoTransactions(key.clone()));
    }
    versions::check_restore(state, key, point, request.at, !request.beside)?;
    // A new database gets the data of a removed one only on an explicit request.
    let time = request.at.unwrap_or(Timestamp::MAX);
    if request.backup.is_none()
        && !request.beside
        && crate::databases::release(state, key).is_some()
        && row.history().lineage(point, time) != Lineage::Ancestor
        && let Some(choices) = describe_removal(state, key, point)
    {
        let key = key.clone();
        return Err(Refusal::RemovedDatabase { key, choices });
    }
    check_restore(state, row, point, request.at)?;
    if let Some(at) = request.at.filter(|_| replays_wal(request)) {
        drift::check_archiving(state, key, point, at)?;
        drift::check_retention(state, key, point, at, now)?;
    }
    if plan.ambiguity.is_none() && row.is_suspect(point) {
        plan.warnings.push(Warning::Suspect);
    }
    Ok(plan)
}

/// Individual files are restored as the backup has them.
pub fn replays_wal(request: &RestoreRequest) -> bool {
    !request.beside || request.paths.is_empty()
}

/// Finds a backup by a prefix of its ID.
pub fn find_backup<'a>(
    row: &'a BackupRow,
    key: &WorkloadKey,
    id: &str,
) -> Result<&'a Arc<RecoveryPoint>, Refusal> {
    row.point_by_prefix(id)
        .ok_or_else(|| Refusal::NoSuchBackup {
            key: key.clone(),
            id: id.to_owned(),
        })
}

fn select_named<'a>(
    row: &'a BackupRow,
    key: &WorkloadKey,
    id: &str,
    at: Option<Timestamp>,
) -> Result<&'a Arc<RecoveryPoint>, Refusal> {
    let Some(at) = at else {
        return find_backup(row, key, id);
    };
    let base_at = row.history().point_before(at).map(|base| base.at);
    (row.point_by_prefix(id))
        .filter(|point| point.continuous && Some(point.at) == base_at)
        .ok_or(Refusal::NotTheBase)
}

fn select_unnamed<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    row: &'a BackupRow,
    request: &RestoreRequest,
    now: Timestamp,
) -> Result<RestorePlan<'a>, Refusal> {
    let mut unread = rescan::unread(state, key).into_iter();
    if let Some(unread) = unread.find(|unread| unread.is_pending()) {
        return Err(Refusal::Unread(Box::new(unread)));
    }
    // The steps of an unfinished stack restore abandon each other's backups, which its repetition still needs.
    let history = match state.planned_restore(key, now) {
        Some(_) => row.history(),
        None => History::of_workload(state, key, row),
    };
    let expected = match request.at {
        Some(at) => row.history().point_before(at),
        None => row.points.iter().rfind(|point| row.is_selectable(point)),
    };
    let newest = match request.at {
        // Another workload's recovery of a removed volume does not make this one's older backups of it current.
        Some(at) => (history.point_before(at))
            .filter(|point| row.history().lineage(point, at) == Lineage::Ancestor)
            .or(expected)
            .ok_or_else(|| no_backup_before(state, key, row, at))?,
        // The data that attached backups will replace has no history with them.
        None => (history.current_points().next_back())
            .filter(|_| !row.awaits_restore())
            .or(expected)
            .or(row.points.last())
            .ok_or_else(|| Refusal::NoBackups(key.clone()))?,
    };
    let candidate = Backup::new(state, key, row, newest);
    let incomplete = incomplete_restore(candidate, request, now);
    let removals = Removals::new(candidate, now);
    let selected = match request.at {
        // An upgrade is always rehearsed on the current data.
        _ if request.rehearsal || incomplete.is_some() => Ok(newest),
        Some(at) => removals.check_time(at).map(|()| newest),
        None => removals.default_point(),
    };
    let backup = selected.unwrap_or(newest);
    let mut copies = Vec::from_iter(alternatives::is_reachable(state, backup).then_some(backup));
    copies.extend(alternatives::copies(state, row, backup));
    copies.retain(|point| check_restore(state, row, point, request.at).is_ok());
    copies.sort_by_key(|point| Backup::new(state, key, row, point).condition());
    let at = request.at.unwrap_or(Timestamp::MAX);
    let warnings = history_warnings(&history, backup, expected.map(Arc::as_ref), at);
    let mut copies = copies.into_iter();
    Ok(RestorePlan {
        key,
        row,
        point: copies.next().unwrap_or(backup),
        copies: copies.collect(),
        warnings,
        ambiguity: incomplete.or_else(|| selected.err().map(|error| (error, removals.choices()))),
    })
}

/// Refuses a time before a workload's first backup. A renamed service has left earlier ones under its old name.
fn no_backup_before(state: &State, key: &WorkloadKey, row: &BackupRow, at: Timestamp) -> Refusal {
    let volumes = crate::backups::volumes_of(state, key);
    let has_volume =
        |point: &Arc<RecoveryPoint>| point.volumes.iter().any(|name| volumes.contains(name));
    let mut others = state.backups_in(&key.project, &key.environment);
    let other = others.find(|(_, other)| other.history().point_before(at).is_some_and(has_volume));
    Refusal::NoBackupBefore {
        key: key.clone(),
        at,
        oldest: row.points.first().map(|point| point.at),
        other: other.map(|(other, _)| other.workload.clone()),
    }
}

/// Returns the choices that an incomplete restore leaves for a request without a time, whose newest is `backup`.
fn incomplete_restore(
    backup: Backup<'_>,
    request: &RestoreRequest,
    now: Timestamp,
) -> Option<(AmbiguousRestore, String)> {
    let (state, key, row, point) = backup.parts();
    if request.at.is_some() {
        return None;
    }
    let (id, at) = (&point.snapshot, point.at);
    let newest = format!("`--backup {id:.8}` restores the backup of {at}");
    if let Some(loaded) = incomplete_load_before(row, point) {
        let id = &loaded.snapshot;
        let command = format!("optimus backup restore {key} --backup {id:.8}");
        let choices = format!("`{command}` repeats that restore; {newest}");
        return Some((AmbiguousRestore::PartlyLoaded, choices));
    }
    let planned = state.planned_restore(key, now);
    if let Some(plan) = planned.filter(|plan| {
        let planned_at = row.known_point(&plan.snapshot).map(|planned| planned.at);
        !request.beside && (plan.until.is_some() || planned_at != Some(point.at))
    }) {
        let command = alternatives::planned_command(state, key, plan);
        let choices = format!("`{command}` continues that restore; {newest}");
        return Some((AmbiguousRestore::StackIncomplete, choices));
    }
    let is_planned =
        planned.is_some_and(|plan| row.is_same_backup(&plan.snapshot, &point.snapshot));
    if request.rehearsal || is_planned || !row.is_suspect(point) {
        return None;
    }
    let mut choices = format!("`--backup {id:.8}` restores it regardless");
    if let Some(sound) = last_sound_backup(row) {
        let (id, at) = (&sound.snapshot, sound.at);
        choices += &format!("; `--backup {id:.8}` restores the last backup before that, of {at}");
    }
    Some((AmbiguousRestore::Suspect, choices))
}
