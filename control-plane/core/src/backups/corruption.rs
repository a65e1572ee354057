//! Remembers the repositories in which a check has found corrupt data. A backup does not store again what its repository
//! lists, so every later backup there may be corrupt too.

use optimus_common::WorkloadKey;
use optimus_common::backup::CORRUPT_REPOSITORY;

use crate::state::{BackupPhase, CorruptRepository, RecoveryPoint, SecretScope, State};

/// Maximum number of entries per environment. The oldest is dropped first.
const CORRUPT_MAX: usize = 64;
/// The part of a check that reads all data.
const ALL_DATA: Option<(u32, u32)> = Some((0, 1));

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

/// Applies the result of a check of `point`'s repository. A check of other data than the corrupt part clears nothing.
pub(crate) fn record(
    known: &mut Vec<CorruptRepository>,
    point: &RecoveryPoint,
    part: Option<(u32, u32)>,
    phase: BackupPhase,
    message: &str,
) {
    let found = CorruptRepository {
        repository: point.repository(),
        part,
    };
    if phase == BackupPhase::Succeeded {
        known.retain(|corrupt| {
            let was_read = corrupt.part.is_none() || corrupt.part == part || part == ALL_DATA;
            corrupt.repository != found.repository || !was_read
        });
    } else if message.contains(CORRUPT_REPOSITORY) && !known.contains(&found) {
        known.push(found);
        known.drain(..known.len().saturating_sub(CORRUPT_MAX));
    }
}
