//! The conditions for applying one of the Council's recommendations. The leader and `apply` use the same checks.

pub mod headroom;

use std::collections::BTreeMap;

use optimus_common::model::council::{
    CouncilAction, CouncilVerdict, CouncilVote, HealingMode, Mind, RecommendationStatus,
    ReplicaLimits, Stance,
};
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::state::{
    Applicant, CouncilError, EnvironmentKey, HealingRecord, RecommendationRow, State,
    WEIGHT_INITIAL, Workload,
};

const HOUR: Span = Span::secs(3600);
/// The time over which a workload's automatic actions are counted.
pub const RATE_WINDOW: Span = Span::secs(86_400);
/// Maximum number of automatic actions on one workload within [`RATE_WINDOW`].
pub const WORKLOAD_ACTIONS_MAX: usize = 3;
/// Maximum number of automatic actions in the cluster within an hour. Actions that are not urgent stop at half of it.
pub const HOURLY_ACTIONS_MAX: usize = 20;
/// Automatic actions raise a limit to at most this multiple of the limit that a user last chose.
pub const GROWTH_MAX: u64 = 4;
/// The range of a mind's weight, in thousandths.
const WEIGHT_RANGE: (u32, u32) = (200, 3000);

fn require(condition: bool, otherwise: CouncilError) -> Result<(), CouncilError> {
    if condition { Ok(()) } else { Err(otherwise) }
}

/// Returns whether a deployment of the workload has started and has not ended.
pub fn is_deploying(state: &State, workload: &Workload) -> bool {
    workload
        .deployment
        .and_then(|id| state.deployments.get(&id))
        .is_some_and(|deployment| !deployment.phase.is_final())
}

/// Checks that `by` may apply a recommendation now, and returns its workload and action.
pub fn check<'a>(
    state: &State,
    row: &'a RecommendationRow,
    by: &Applicant,
    now: Timestamp,
) -> Result<(&'a WorkloadKey, CouncilAction), CouncilError> {
    require(
        row.status == RecommendationStatus::Open,
        CouncilError::NotOpen,
    )?;
    let (key, action) = row
        .snapshot
        .subject
        .workload()
        .zip(row.deliberation.action)
        .ok_or(CouncilError::NoAction)?;
    if *by == Applicant::Council {
        let policy = state.council.policy(&EnvironmentKey::for_workload(key));
        let mode = row
            .deliberation
            .topic
            .action()
            .and_then(|kind| policy.modes.get(&kind));
        require(mode == Some(&HealingMode::Auto), CouncilError::NotAutomatic)?;
    }
    let workload = state
        .workload(key)
        .filter(|current| !current.stopped && Some(current.release) == row.release());
    let workload = workload.ok_or(CouncilError::WorkloadChanged)?;
    require(!is_deploying(state, workload), CouncilError::Deploying)?;
    require(
        !row.is_vetoed()
            || matches!(
                by,
                Applicant::User {
                    override_reason: Some(_)
                }
            ),
        CouncilError::Vetoed,
    )?;
    if *by == Applicant::Council {
        check_safeguards(state, row, workload, now)?;
    }
    Ok((key, action))
}

/// Like [`check`] for an automatic action, including recurring freezes. `apply` cannot evaluate those.
pub fn check_automatic(
    state: &State,
    row: &RecommendationRow,
    now: Timestamp,
) -> Result<(), CouncilError> {
    let (key, _) = check(state, row, &Applicant::Council, now)?;
    require(
        state
            .rules_of(key)
            .is_none_or(|rules| rules.frozen_at(now).is_none()),
        CouncilError::Frozen,
    )
}

fn check_safeguards(
    state: &State,
    row: &RecommendationRow,
    workload: &Workload,
    now: Timestamp,
) -> Result<(), CouncilError> {
    let council = &state.council;
    let key = &workload.key;
    let topic = row.deliberation.topic;
    require(
        council.paused_since.is_none() && !state.is_in_recovery_hold(),
        CouncilError::Paused,
    )?;
    require(!row.is_snoozed(now), CouncilError::Snoozed)?;
    require(
        row.deliberation.verdict == CouncilVerdict::Recommended,
        CouncilError::Contested,
    )?;
    if let Some(rules) = state.rules_of(key) {
        require(!rules.protected, CouncilError::Protected)?;
        require(
            rules
                .frozen
                .as_ref()
                .is_none_or(|frozen| frozen.until <= now),
            CouncilError::Frozen,
        )?;
    }
    require(workload.held.is_none(), CouncilError::Deploying)?;
    let record = council.healing.get(key).cloned().unwrap_or_default();
    require(
        topic
            .action()
            .is_some_and(|kind| !record.failed.contains(&kind)),
        CouncilError::FailedBefore,
    )?;
    require(
        council
            .rows_of(&row.snapshot.subject)
            .all(|(_, other)| other.status != RecommendationStatus::Watching),
        CouncilError::Watching,
    )?;
    let within = |span: Span| {
        council
            .recent
            .iter()
            .filter(move |(at, _)| now.since(*at) < span)
    };
    let hourly_max = if topic.is_urgent() {
        HOURLY_ACTIONS_MAX
    } else {
        HOURLY_ACTIONS_MAX / 2
    };
    let own_count = within(RATE_WINDOW)
        .filter(|(_, other)| other == key)
        .count();
    require(
        within(HOUR).count() < hourly_max && own_count < WORKLOAD_ACTIONS_MAX,
        CouncilError::RateLimited,
    )?;
    let (from, to) = match row.deliberation.action {
        Some(CouncilAction::Resize { from, to }) => {
            let chosen = chosen_limits(&record, from);
            let is_below_ceiling = u64::from(to.cpu.0) <= u64::from(chosen.cpu.0) * GROWTH_MAX
                && to.memory_limit.0 <= chosen.memory_limit.0.saturating_mul(GROWTH_MAX);
            require(is_below_ceiling, CouncilError::Ceiling)?;
            (from, to)
        }
        Some(CouncilAction::RollBack { from, to }) => {
            let breaks = crate::deployments::rehearsal::breaks_on_schema(state, key, to);
            require(!breaks, CouncilError::NewSchema)?;
            let limits = |number| {
                state
                    .release(key, number)
                    .map(|release| ReplicaLimits::from(release.spec.resources))
            };
            limits(from)
                .zip(limits(to))
                .ok_or(CouncilError::WorkloadChanged)?
        }
        None => return Err(CouncilError::NoAction),
    };
    let fits = headroom::quota_headroom(state, key).allows_growth(from, to)
        && headroom::maximum(state, key).allows(to.cpu, to.memory_limit);
    require(fits, CouncilError::OverQuota)
}

/// Returns the limits that a user last chose for a workload whose limits are now `current`.
pub(crate) fn chosen_limits(record: &HealingRecord, current: ReplicaLimits) -> ReplicaLimits {
    record
        .resized
        .filter(|(_, set)| *set == current)
        .map_or(current, |(chosen, _)| chosen)
}

/// Raises the weight of each mind whose vote matched the outcome by a tenth, and lowers the others' by a fifth.
pub(crate) fn adjust_weights(
    weights: &mut BTreeMap<Mind, u32>,
    votes: &[CouncilVote],
    has_succeeded: bool,
) {
    for vote in votes.iter().filter(|vote| vote.stance != Stance::Abstain) {
        let weight = weights.entry(vote.mind).or_insert(WEIGHT_INITIAL);
        let tenths = if (vote.stance == Stance::For) == has_succeeded {
            11
        } else {
            8
        };
        *weight = (*weight * tenths / 10).clamp(WEIGHT_RANGE.0, WEIGHT_RANGE.1);
    }
}
