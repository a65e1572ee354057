//! How `apply` records backup runs and restores below cluster version 9, and converts the rows from then.

use optimus_common::backup::{Finding, Findings};
use optimus_common::{Span, Timestamp};

use crate::state::inferred_history::{epochs, failed_reads};
use crate::state::{BackupRow, Feature, RecoveryPoint, Rewind, State};

/// Number of in-place restores remembered per workload.
const REWINDS_MAX: usize = 50;

/// Returns what the message of a run shows. Some phrases count only at its start.
pub(crate) fn findings(message: &str) -> Findings {
    use Finding::{CorruptWal, NoDatabase, NoWalKey, WalGap};
    let counts = |(finding, offset): &(Finding, usize)| {
        *offset == 0 || ![NoDatabase, WalGap, NoWalKey, CorruptWal].contains(finding)
    };
    let found = Finding::in_message(message).filter(counts);
    found.map(|(finding, _)| finding).collect()
}

/// Stores the history of a row, once every server can read it.
pub(crate) fn upgrade(state: &State, row: &mut BackupRow) {
    if row.epochs.is_none() && state.had(Feature::DataHistory) {
        row.epochs = Some(epochs(row));
        row.failed_reads = failed_reads(row);
        row.rewinds.clear();
    }
}

/// Records that the workload has had the data of `point`, replayed to `until`, since `at`.
pub(crate) fn record_rewind(
    state: &State,
    row: &mut BackupRow,
    point: &RecoveryPoint,
    until: Timestamp,
    at: Timestamp,
) {
    // Recovery stops at the last commit, which may precede a backup that was reported after the request.
    let skipped = (row.points.iter().map(|later| later.at))
        .filter(|later| state.had(Feature::FetchFirst) && point.at < *later);
    let to = skipped.fold(until, |to, later| to.min(later - Span(1)));
    row.rewinds.push(Rewind { to, at });
    row.rewinds
        .drain(..row.rewinds.len().saturating_sub(REWINDS_MAX));
}

pub(crate) fn import_rewinds(row: &mut BackupRow, rewinds: Vec<Rewind>) {
    row.rewinds.extend(rewinds);
    row.rewinds.sort_by_key(|rewind| rewind.at);
    row.rewinds.dedup();
    row.rewinds
        .drain(..row.rewinds.len().saturating_sub(REWINDS_MAX));
}
