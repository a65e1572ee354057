//! Remembers the repositories in which a read has found corrupt data. A backup does not store again what
//! its repository lists, so every later backup there may be corrupt too.

use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::backup::{BackupFailure, Finding, Findings};

use super::policy;
use crate::state::{
    BackupPhase, BackupRow, BackupStep, BackupTask, CorruptRepository, Damage, RecoveryPoint,
    SecretScope, State,
};

pub const SUMMARY: &str =
    "the backups may not restore: their repository has corrupt data, which new backups reuse";

/// Maximum number of entries per environment. The oldest is dropped first.
const CORRUPT_MAX: usize = 64;
/// The part of a check that reads all data.
pub(crate) const ALL_DATA: Option<(u32, u32)> = Some((0, 1));

/// Returns the corruption of the repository that has `point`. The workloads of an environment share their repositories.
pub fn find<'s>(
    state: &'s State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Option<&'s CorruptRepository> {
    let environment = state.backup_keys.get(&SecretScope::for_workload(key))?;
    let mut known = environment.corrupt.iter();
    known.find(|corrupt| corrupt.repository == point.repository())
}

/// Returns a backup in a corrupt repository that has the workload's newest backup, or will get its next one.
pub fn in_use<'r>(
    state: &State,
    key: &WorkloadKey,
    row: &'r BackupRow,
) -> Option<&'r RecoveryPoint> {
    let policy = policy(state, key).map(|(_, policy)| policy);
    // A rollback can return to an earlier destination.
    let next = policy.and_then(|policy| row.originals().rfind(|point| point.to == policy.to));
    let copies = (policy.iter())
        .flat_map(|policy| &policy.secondary_destinations)
        .filter_map(|to| row.newest_in(Some(to)));
    let newest = row.newest_in(None).into_iter().chain(next).chain(copies);
    newest
        .map(|point| &**point)
        .find(|point| find(state, key, point).is_some())
}

/// Applies the result of a task that has read `point`'s repository. Only a check of the corrupt part clears it.
pub(crate) fn record(
    known: &mut Vec<CorruptRepository>,
    point: &RecoveryPoint,
    task: &BackupTask,
    phase: BackupPhase,
    findings: &Findings,
) {
    let (part, damage) = match task {
        BackupTask::Check { part, .. } => (*part, Finding::CorruptRepository),
        _ if phase == BackupPhase::Failed => (ALL_DATA, Finding::CorruptData),
        _ => return,
    };
    if phase == BackupPhase::Succeeded {
        known.retain(|corrupt| {
            let was_read = corrupt.part.is_none() || corrupt.part == part || part == ALL_DATA;
            corrupt.repository != point.repository() || !was_read
        });
    } else if findings.contains(&damage) {
        add(known, point, part);
    }
}

pub(crate) fn add(
    known: &mut Vec<CorruptRepository>,
    point: &RecoveryPoint,
    part: Option<(u32, u32)>,
) {
    let found = CorruptRepository {
        repository: point.repository(),
        part,
    };
    if !known.contains(&found) {
        known.push(found);
        known.drain(..known.len().saturating_sub(CORRUPT_MAX));
    }
}

/// Returns the corrupt repositories of the workload's environment.
pub(crate) fn known_mut<'s>(
    state: &'s mut State,
    key: &WorkloadKey,
) -> Option<&'s mut Vec<CorruptRepository>> {
    let environment = state.backup_keys.get_mut(&SecretScope::for_workload(key))?;
    Some(&mut Arc::make_mut(environment).corrupt)
}

/// Returns the step that records the `error` from reading `point` outside a run, if it shows corruption that is not known yet.
pub fn step_for_error(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    error: &BackupFailure,
) -> Option<BackupStep> {
    let row = state.backups.get(key)?;
    let findings = Finding::of_result(&error.findings, &error.message);
    let damage = if findings.contains(&Finding::CorruptData) && find(state, key, point).is_none() {
        Damage::Data
    } else if findings.contains(&Finding::CorruptWal) && !row.broken_wal.contains(&point.snapshot) {
        Damage::Wal
    } else {
        return None;
    };
    let snapshot = point.snapshot.clone();
    Some(BackupStep::RecordDamage { snapshot, damage })
}
