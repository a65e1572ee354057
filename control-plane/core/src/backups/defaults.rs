//! Decisions for backups that no user has configured: which node gets their copies, when they begin, and how long they
//! may pause a workload.

use optimus_common::{Span, Timestamp, WorkloadKey};

use super::destinations::{node_named, repository_host, volume_node};
use super::pass::Pass;
use super::{policy, schedule};
use crate::state::{
    BackupPhase, BackupRow, BackupRun, BackupStep, FREEZE_MAX, Feature, Node, State, Trigger,
};

/// The first daily backup leaves a new application this long to start and to write its first data.
const FIRST_BACKUP_DELAY: Span = Span::secs(10 * 60);
/// Longest pause that visitors hardly notice.
const SHORT_FREEZE: Span = Span::secs(1);

/// Returns whether the workload's schedule is a default.
fn has_default_schedule(state: &State, key: &WorkloadKey) -> bool {
    policy(state, key).is_some_and(|(release, policy)| {
        policy.schedule.is_some()
            && (release.spec.backup.as_ref()).is_none_or(|own| own.schedule.is_none())
    })
}

/// Returns whether a workload has only a default policy, and no replica has created a volume for it to back up.
pub fn awaits_volumes(state: &State, key: &WorkloadKey) -> bool {
    policy(state, key).is_some_and(|(release, _)| release.spec.backup.is_none())
        && volume_node(state, key).is_none()
}

/// Returns the earliest time of the first backup, if the workload has the daily default schedule.
pub(super) fn first_daily_backup(
    state: &State,
    key: &WorkloadKey,
    now: Timestamp,
) -> Option<Timestamp> {
    let (release, _) = policy(state, key)?;
    if !has_default_schedule(state, key) || state.is_covered_by_bucket(&release.spec) {
        return None;
    }
    Some(schedule::scheduled_since(state, release, now)? + FIRST_BACKUP_DELAY)
}

/// Returns how long a backup may pause its workload. After a failure, having a backup matters more than a short pause.
pub fn freeze_limit(state: &State, key: &WorkloadKey, row: &BackupRow, run: &BackupRun) -> Span {
    let previous = row.backup_runs().rfind(|other| other.number < run.number);
    let is_retry = previous.is_some_and(|other| other.phase == BackupPhase::Failed);
    match run.trigger == Trigger::Schedule && !is_retry && has_default_schedule(state, key) {
        true => SHORT_FREEZE,
        false => FREEZE_MAX,
    }
}

impl Pass<'_> {
    /// Returns the step that gives backups without any destination another node for their copies, or takes it away.
    pub(super) fn update_default_copy(self) -> Option<BackupStep> {
        if !self.state.supports(Feature::DefaultBackups) || !self.row.is_idle() {
            return None;
        }
        let to = self.default_copy();
        (to != self.row.default_copy).then_some(BackupStep::SetDefaultCopy { to })
    }

    fn default_copy(self) -> Option<String> {
        let (state, key, row) = (self.state, self.key, self.row);
        let spec = &policy(state, key)?.0.spec;
        let has_destination = (spec.backup.iter()).any(|own| own.destinations().next().is_some());
        // A standby is on another node already, and changes places with its primary.
        if has_destination || spec.has_standby() || state.is_covered_by_bucket(spec) {
            return None;
        }
        // While the data's node is lost, the copies are the only backups.
        let Some(home) = volume_node(state, key).and_then(|id| state.nodes.get(&id)) else {
            return row.default_copy.clone();
        };
        let current = repository_host(state, row.default_copy.as_deref());
        if matches!(current, Some(Ok(node)) if node != home.id) {
            return row.default_copy.clone();
        }
        let bytes = row.newest_in(None).map_or(0, |point| point.bytes);
        let is_suitable = |node: &Node| {
            node.id != home.id
                && node.up
                && !node.cordoned
                && node.facts.disk.0 / 2 > bytes
                && node_named(state, &node.facts.name).is_ok()
        };
        let nodes = state.nodes.values().filter(|node| is_suitable(node));
        let best = nodes.max_by_key(|node| (node.pool() == home.pool(), node.facts.disk))?;
        Some(format!("node:{}", best.facts.name))
    }
}
