//! Selects the backups from which the timeline of a database is read.

use std::cmp::Reverse;
use std::sync::Arc;

use optimus_common::{Timestamp, WorkloadKey};

use super::Backup;
use crate::backups::drift::{DriftError, check_archiving};
use crate::backups::{PrimaryChangeError, alternatives, check_restore};
use crate::state::{Lineage, RecoveryPoint, State};

/// A backup, and the time up to which its WAL can be read.
#[derive(Debug)]
pub struct TimelineRead<'a> {
    pub point: &'a Arc<RecoveryPoint>,
    pub until: Timestamp,
}

/// Returns the backup whose WAL has the changes from `from` on, or else the next one before `until`. Backups up to the
/// time `tried` have been read already.
pub fn plan_timeline_read<'a>(
    state: &'a State,
    key: &WorkloadKey,
    (from, until): (Timestamp, Timestamp),
    tried: Option<Timestamp>,
) -> Option<TimelineRead<'a>> {
    let row = state.backups.get(key)?;
    let history = row.history();
    let bases = row.points.iter().filter(|point| {
        point.continuous
            && Some(point.at) > tried
            && point.at <= until
            && row.is_selectable(point)
            && alternatives::is_reachable(state, point)
            && history.lineage(point, until) == Lineage::Ancestor
    });
    let reads = bases.filter_map(|point| {
        let until = match check_archiving(state, key, point, until) {
            Err(DriftError::ArchivingOff(at)) => at,
            _ => until,
        };
        let until = match check_restore(state, row, point, Some(until)) {
            Ok(()) => until,
            Err(PrimaryChangeError::WalEnds { limit, .. }) => limit,
            Err(_) => return None,
        };
        (until > from).then_some(TimelineRead { point, until })
    });
    reads.min_by_key(|TimelineRead { point, until }| {
        let distance = (point.at > from, point.at.0.abs_diff(from.0));
        let condition = Backup::new(state, key, row, point).condition();
        (
            distance,
            Reverse(*until),
            condition,
            point.copy_of.is_some(),
        )
    })
}
