//! Describes what a planned restore will do to the data.

use std::sync::Arc;

use optimus_api_types::v1::RestoreRequest;
use optimus_common::backup::{RESTORE_WILL_FAIL, WalReplayEnd};
use optimus_common::spec::ContinuousDatabase;
use optimus_common::text::counted;
use optimus_common::{Timestamp, WorkloadKey};

use super::RestorePlan;
use crate::backups::destinations::volume_node;
use crate::backups::{drift, is_lost, outdated_agent_warning, policy, replaces_data, rescan};
use crate::state::{BackupPhase, BackupRow, RecoveryPoint, State};

impl RestorePlan<'_> {
    /// Lists what the user must know before `point`, the planned backup or one of its copies, is restored to `paths`.
    /// `reached` is the preview of the WAL replay.
    pub fn describe(
        &self,
        state: &State,
        request: &RestoreRequest,
        point: &RecoveryPoint,
        paths: &[String],
        reached: Option<&WalReplayEnd>,
    ) -> Vec<String> {
        let (key, in_place) = (self.key, !request.beside);
        let mut notes = Vec::from_iter(
            rescan::unread(state, key)
                .iter()
                .map(|unread| unread.describe()),
        );
        notes.extend(restore_losses(
            state, key, point, request.at, reached, in_place,
        ));
        if in_place {
            notes.extend(drift::volume_warnings(state, key, point, paths));
        }
        notes.extend(self.warnings.iter().map(|warning| warning.describe(point)));
        let mut originals = self.row.originals().filter(|found| !is_lost(state, found));
        if request.backup.is_none()
            && originals.any(|found| point.copy_of.as_ref() == Some(&found.snapshot))
        {
            notes.push(format!("this is a copy in a secondary destination, because the original is unavailable or damaged; run `optimus backup check {key} --read-data` before you rely on new backups"));
        }
        notes.extend(
            (self.ambiguity.iter()).map(|(error, _)| format!("{RESTORE_WILL_FAIL}{error}")),
        );
        notes
    }
}

/// Describes what the data will lack after a restore of `point` to `at`.
pub fn restore_losses(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Option<Timestamp>,
    reached: Option<&WalReplayEnd>,
    in_place: bool,
) -> Vec<String> {
    let fate = match in_place {
        true => "will be lost",
        false => "will be missing from the restored data",
    };
    let Some(((at, reached), row)) = at.zip(reached).zip(state.backups.get(key)) else {
        let since_backup = format!("all changes since the backup of {} {fate}", point.at);
        return Vec::from_iter(match at.is_some() && !point.continuous {
            true => Some(format!(
                "{key} has no point-in-time recovery, so {since_backup}, including those before the requested time"
            )),
            false => in_place.then_some(since_backup),
        });
    };
    let mut losses = vec![];
    if row.awaits_restore() {
        let mut restores = row.runs.iter().filter(|run| replaces_data(&run.task));
        if in_place && restores.any(|run| run.phase == BackupPhase::Succeeded) {
            losses.push(format!(
                "all changes in this cluster since its last restore {fate}"
            ));
        }
        losses.extend(describe_rewind(row, point, at));
    }
    let node = volume_node(state, key);
    if reached.next.is_none() {
        losses.extend(drift::archiving_warning(state, key, point, at));
        // A lost node takes changes with it, after which a move from a backup replays as far as it can.
        let was_node_lost = node.is_none_or(|node| !state.is_node_up(node))
            || row.restores().any(|restore| restore.to > at);
        // Only PostgreSQL's primary destination is known to have all changes, because a restore collects the rest.
        let may_lack_changes = was_node_lost
            || policy(state, key).is_some_and(|(_, policy)| {
                policy.to != point.to || policy.continuous == Some(ContinuousDatabase::Sqlite)
            });
        let end = reached.last.unwrap_or(point.at);
        if may_lack_changes && reached.pending.is_none() && reached.missing.is_none() && end < at {
            losses.push(format!(
                "this destination may lack the newest WAL, so any changes after {end} {fate}"
            ));
        }
    }
    if reached.omitted > 0 {
        losses.push(format!(
            "{} before the requested time {fate}, because a database or tablespace was already being dropped; to keep them instead, \
             choose a time after the drop",
            counted(reached.omitted, "commit")
        ));
    }
    if reached.partial_drop {
        losses.push(format!(
            "a database or tablespace that was being dropped during the backup {fate}; to keep it, choose a time before {}",
            point.at
        ));
    }
    losses.extend(in_place.then(|| format!("all changes after {at} {fate}")));
    let node = node.unwrap_or(point.node);
    losses.extend(outdated_agent_warning(state, key, node, reached));
    losses
}

/// Warns that the WAL follows a restore by the other cluster, which this cluster's user may not know of.
fn describe_rewind(row: &BackupRow, point: &RecoveryPoint, at: Timestamp) -> Option<String> {
    let rewind = (row.restores()).rfind(|rewind| point.at < rewind.at && rewind.at <= at)?;
    let history = row.history();
    let is_skipped = |later: &&Arc<RecoveryPoint>| {
        later.at > point.at && row.is_selectable(later) && history.is_abandoned(later, at)
    };
    let mut text = format!(
        "at {}, the other cluster restored this database to {}, so the changes in between will be missing; if that was part of a stack restore \
         that broke off, the other workloads' backups do not match",
        rewind.at, rewind.to
    );
    if let Some(later) = row.points.iter().rfind(is_skipped) {
        let (id, at) = (&later.snapshot, later.at);
        text += &format!("; `--backup {id:.8}` restores the later backup of {at}");
    }
    Some(text)
}
