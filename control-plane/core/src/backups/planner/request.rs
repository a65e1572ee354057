//! Decides what a user's restore means if it names neither a backup nor a time.

use optimus_api_types::v1::RestoreRequest;
use optimus_common::{Timestamp, WorkloadKey};

use super::{AmbiguousRestore, Backup, Refusal, RestorePlan, plan_restore, replays_wal};
use crate::backups::drift::DriftError;
use crate::state::State;

/// Plans a user's restore so that it never drops archived changes unasked. A copy gets the latest state, whose time is
/// set in `request`. A restore in place must name its target.
pub fn plan_requested_restore<'a>(
    state: &'a State,
    key: &'a WorkloadKey,
    request: &mut RestoreRequest,
    now: Timestamp,
) -> Result<RestorePlan<'a>, Refusal> {
    let mut plan = plan_restore(state, key, request, now)?;
    let point = plan.point;
    // A rehearsal sets a time if the archive is up to date.
    let has_target = request.at.is_some() || request.backup.is_some() || request.rehearsal;
    if has_target || plan.ambiguity.is_some() || !point.continuous || !replays_wal(request) {
        return Ok(plan);
    }
    if !request.beside {
        let (id, at) = (&point.snapshot, point.at);
        let choices = format!(
            "pass the time to return to, or `--at 0s` for the latest state; `--backup {id:.8}` discards all changes since {at}"
        );
        plan.ambiguity = Some((AmbiguousRestore::ArchivedChanges, choices));
        return Ok(plan);
    }
    // The clock of the backup's node may be ahead.
    let latest = Backup::new(state, key, plan.row, point).end_of_wal(now);
    request.at = Some(latest.max(point.at));
    match plan_restore(state, key, request, now) {
        Err(Refusal::Drift(DriftError::ArchivingOff(end))) => {
            request.at = Some(end);
            plan_restore(state, key, request, now)
        }
        plan => plan,
    }
}
