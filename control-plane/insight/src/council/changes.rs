//! Decides which results of a round are worth a write to the Raft log.

use std::sync::Arc;

use optimus_api_types::council::CouncilRound;
use optimus_common::model::council::{
    CouncilAction, CouncilSnapshot, Deliberation, HealingMode, RecommendationStatus,
};
use optimus_common::{Span, Timestamp};
use optimus_core::healing;
use optimus_core::state::{
    CouncilChange, EnvironmentKey, RecommendationKey, RecommendationRow, State, has_room_for,
};

use super::{DAY, HOUR, deliberate};

/// Maximum number of recommendations in one command, so that other writes do not wait for a large one.
const BATCH_MAX: usize = 25;
/// A dismissal lasts at least this long, even if the problem disappears and returns.
const DISMISSAL_MIN: Span = Span(7 * DAY.0);
/// The share by which a recommended limit must move before the recommendation is revised.
const DRIFT_MAX: f64 = 0.1;

/// The changes that a round has collected.
#[derive(Default)]
pub struct Changes {
    subjects: u32,
    revised: Vec<(Arc<CouncilSnapshot>, Deliberation)>,
    opened: Vec<(Arc<CouncilSnapshot>, Deliberation)>,
    withdrawn: Vec<RecommendationKey>,
}

impl Changes {
    /// Deliberates on a snapshot, and compares the result with the subject's stored recommendations.
    pub fn add(&mut self, state: &State, snapshot: CouncilSnapshot) {
        self.subjects += 1;
        let snapshot = Arc::new(snapshot);
        let council = &state.council;
        let key = snapshot.subject.workload();
        // The evidence for an action is about two releases at once during a deployment, so actions wait for its end.
        let is_deploying = key
            .and_then(|key| state.workload(key))
            .is_some_and(|row| healing::is_deploying(state, row));
        let is_deferred =
            |deliberation: &Deliberation| is_deploying && deliberation.action.is_some();
        let mut found = deliberate(&snapshot);
        found.retain(|new| {
            let mode = |(key, kind)| {
                council
                    .policies
                    .get(&EnvironmentKey::for_workload(key))?
                    .modes
                    .get(&kind)
            };
            key.zip(new.topic.action()).and_then(mode) != Some(&HealingMode::Off)
        });
        for (key, row) in council.rows_of(&snapshot.subject) {
            let holds = found.iter().any(|new| new.topic == row.deliberation.topic);
            if !holds && may_withdraw(row, snapshot.at) && !is_deferred(&row.deliberation) {
                self.withdrawn.push(key.clone());
            }
        }
        for new in found.into_iter().filter(|new| !is_deferred(new)) {
            match council.live(&snapshot.subject, new.topic) {
                None => self.opened.push((snapshot.clone(), new)),
                Some((_, row))
                    if row.status == RecommendationStatus::Open
                        && differs(row, &snapshot, &new) =>
                {
                    self.revised.push((snapshot.clone(), new));
                }
                Some(_) => {}
            }
        }
    }

    /// Returns the commands to commit, and their summary. If the table is full, the most urgent topics are recorded.
    pub fn into_commands(self, state: &State) -> (Vec<CouncilChange>, CouncilRound) {
        let Changes {
            subjects,
            revised: mut found,
            mut opened,
            withdrawn,
        } = self;
        let mut live = state.council.count_live().saturating_sub(withdrawn.len());
        opened.sort_by_key(|(_, new)| new.topic);
        for new in opened {
            if has_room_for(new.1.topic, live) {
                live += 1;
                found.push(new);
            }
        }
        let withdrawals = withdrawn
            .chunks(BATCH_MAX)
            .map(|keys| CouncilChange::Record {
                found: Vec::new(),
                withdrawn: keys.to_vec(),
            });
        let records = found.chunks(BATCH_MAX).map(|found| CouncilChange::Record {
            found: found.to_vec(),
            withdrawn: Vec::new(),
        });
        (
            withdrawals.chain(records).collect(),
            CouncilRound {
                subjects,
                recorded: found.len() as u32,
                withdrawn: withdrawn.len() as u32,
            },
        )
    }
}

/// Returns whether a recommendation that no longer holds can go. One that a user has set aside stays for a while.
fn may_withdraw(row: &RecommendationRow, now: Timestamp) -> bool {
    match row.status {
        RecommendationStatus::Open => !row.is_snoozed(now),
        RecommendationStatus::Dismissed => now.since(row.changed_at) >= DISMISSAL_MIN,
        _ => false,
    }
}

/// Returns whether a new deliberation differs from the stored one by more than drifting numbers.
fn differs(row: &RecommendationRow, snapshot: &CouncilSnapshot, new: &Deliberation) -> bool {
    let old = &row.deliberation;
    let has_moved = |old: u64, new: u64| old.abs_diff(new) as f64 > DRIFT_MAX * old as f64;
    let action_differs = match (old.action, new.action) {
        (
            Some(CouncilAction::Resize { to: old, .. }),
            Some(CouncilAction::Resize { to: new, .. }),
        ) => {
            // However small the drift, a recommended limit must not stay below the peak.
            let size = snapshot
                .outlook
                .memory
                .and_then(|sizing| sizing.recommended);
            let is_too_low = size.is_some_and(|size| {
                size.peak > old.memory_limit.0 && new.memory_limit > old.memory_limit
            });
            is_too_low
                || has_moved(old.cpu.0.into(), new.cpu.0.into())
                || has_moved(old.reserved_cpu().0.into(), new.reserved_cpu().0.into())
                || has_moved(old.memory_limit.0, new.memory_limit.0)
        }
        (old, new) => old != new,
    };
    let due_differs = match (old.due, new.due) {
        // A resource that is full stays full, although its due time advances with the clock.
        (Some(old), Some(new)) if old.max(new) <= snapshot.at + HOUR => false,
        (Some(old), Some(new)) => {
            old.0.abs_diff(new.0) > (old.since(snapshot.at).0 / 3).max(HOUR.0)
        }
        (old, new) => old != new,
    };
    let is_outdated = new.action.is_some()
        && row.release() != snapshot.workload.as_ref().map(|facts| facts.release);
    let votes_differ = old.verdict != new.verdict
        || !old
            .votes
            .iter()
            .map(|vote| vote.stance)
            .eq(new.votes.iter().map(|vote| vote.stance));
    action_differs || due_differs || is_outdated || votes_differ || old.summary != new.summary
}
