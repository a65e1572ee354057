//! Chooses the release that one workload returns to: after a failed rollout, during its watch period, or on request.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use optimus_common::artifact::Digest;
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::deployments::restore::{Kept, restored};
use crate::state::command::DeploymentActionError;
use crate::state::{Departure, MemberOutcome, Obstacle, Release, State, Workload};

/// Returns the release that a new rollout falls back to: the stable release or, if there is none yet, the serving one. A
/// stopped workload has none. After several unfinished rollouts in a row, the release before the first of them counts.
pub(crate) fn rollout_fallback(state: &State, workload: &Workload) -> Option<u64> {
    let running = (workload.deployment)
        .and_then(|id| state.deployments.get(&id))
        .filter(|row| !row.phase.is_final());
    if let Some(switched) = running.filter(|row| state.has_switched(row)) {
        return Some(switched.release);
    }
    let serves = |release: &u64| {
        (state.allocs_of(&workload.key)).any(|a| a.run && a.release == *release && a.is_ready())
    };
    let before = running.and_then(|row| row.from_release);
    let unproven = || before.into_iter().chain([workload.release]).find(serves);
    (workload.stable.or_else(unproven)).filter(|_| workload.is_meant_to_run())
}

/// Returns the release for a user's rollback: the last different one that went live and has no obstacle. A refusal names
/// the obstacle of the last one.
pub(crate) fn previous_release(
    state: &State,
    workload: &Workload,
    kept: Kept,
) -> Result<u64, DeploymentActionError> {
    let key = &workload.key;
    let mut refusal = None;
    let mut seen: Vec<&Release> = Vec::new();
    let mut candidates: Vec<_> = (state.releases_of(key))
        .filter_map(|row| Some((live_since(state, row)?, row)))
        .collect();
    candidates.sort_by_key(|(at, row)| Reverse((*at, row.number)));
    let current = state.release(key, workload.release);
    for (_, row) in candidates {
        let is_current = || {
            current.is_none_or(|current| {
                current.number == row.number
                    || restored(state, current, row, kept).is_equivalent_to(current)
            })
        };
        // The newest of the releases that differ only by a restart has their record.
        if seen.iter().any(|newer| newer.is_equivalent_to(row)) || is_current() {
            continue;
        }
        seen.push(row);
        let release = row.number;
        let code_left = kept == Kept::Settings && has_left_code(state, row);
        match obstacle(state, workload, release).or(code_left.then_some(Obstacle::CodeLeft)) {
            None => return Ok(release),
            Some(obstacle) => {
                refusal.get_or_insert(DeploymentActionError::Ineligible { release, obstacle });
            }
        }
    }
    Err(refusal.unwrap_or(match kept {
        Kept::Settings => DeploymentActionError::OnlyCode,
        _ => DeploymentActionError::OnlyRelease,
    }))
}

/// Returns the artifact files that one rollback of each workload needs, with or without its settings or its deploy.
pub fn artifacts_for_rollbacks(state: &State) -> BTreeSet<Digest> {
    let releases = state.workloads.values().flat_map(|row| {
        let previous = |kept| previous_release(state, row, kept).ok();
        let numbers = [
            previous(Kept::Protection),
            previous(Kept::Settings),
            release_before(state, &row.key, row.release),
        ];
        (numbers.into_iter().flatten()).filter_map(move |number| state.release(&row.key, number))
    });
    let has_file =
        |digest: &Digest| (state.artifacts.get(digest)).is_some_and(|row| row.layers().is_empty());
    let digests = releases.flat_map(|release| state.artifacts_of(release));
    digests.filter(has_file).collect()
}

/// Returns when a release last went live. A change to a stopped workload succeeds without running.
fn live_since(state: &State, release: &Release) -> Option<Timestamp> {
    let key = &release.key;
    let changed_at = (state.revisions_of(key))
        .rfind(|(_, member)| {
            member.after == release.number && member.outcome == MemberOutcome::Done
        })
        .and_then(|(number, _)| Some(state.change(key, number)?.at));
    let record = state.release_record(key, release.number);
    record.and_then(|record| record.ran_at).max(changed_at)
}

/// Returns why a workload should not return to a release, unless a user names it.
pub(super) fn obstacle(state: &State, workload: &Workload, number: u64) -> Option<Obstacle> {
    let key = &workload.key;
    let Some(release) = state.release(key, number) else {
        return Some(Obstacle::Removed);
    };
    let record_of = |number| {
        state
            .release_record(key, number)
            .cloned()
            .unwrap_or_default()
    };
    let record = record_of(number);
    let was_failing = record.is_failing && !record_of(workload.release).is_failing;
    Some(match record.left {
        _ if release.held => Obstacle::NeverStarted,
        _ if record.is_rejected() => Obstacle::Rejected,
        Some(Departure::Automatic) => Obstacle::RolledBack,
        Some(Departure::Manual) if was_failing => Obstacle::WasFailing,
        _ if state.has_only_failed_runs(key, number) => Obstacle::FailedRuns,
        _ if !crate::databases::upgrade::can_run(state, key, &release.spec) => {
            Obstacle::OtherVersion
        }
        _ => {
            state.baseline_before_rotation(key, workload.release, number)?;
            Obstacle::SharesFault
        }
    })
}

/// Returns whether a rollback has left the code of a release since it ran. The release that ran this code last decides,
/// because a rollback of a setting returns to the same code.
fn has_left_code(state: &State, release: &Release) -> bool {
    (state.releases_of(&release.key))
        .filter(|other| other.number >= release.number && other.has_same_code(release))
        .filter_map(|other| state.release_record(&other.key, other.number))
        .max_by_key(|record| record.ran_at)
        .is_some_and(|record| record.left.is_some())
}

/// Returns the releases from which a workload came to the code of `release`, latest first.
fn entries<'a>(
    state: &'a State,
    key: &WorkloadKey,
    release: u64,
) -> impl Iterator<Item = u64> + use<'a> {
    let unit = state.unit_of(key, release);
    (state.revisions_of(key).rev())
        .filter(move |(_, member)| Some(member.unit) == unit)
        .filter_map(|(_, member)| member.before)
}

/// Returns the release with older code that a workload last had before the code of `release`.
pub(crate) fn release_before(state: &State, key: &WorkloadKey, release: u64) -> Option<u64> {
    entries(state, key, release)
        .find(|from| state.unit_of(key, *from) < state.unit_of(key, release))
}

/// Returns the release with newer code that a user's rollback has left for the code of `release`.
pub(super) fn release_left_for(state: &State, key: &WorkloadKey, release: u64) -> Option<u64> {
    entries(state, key, release)
        .find(|from| state.unit_of(key, *from) > state.unit_of(key, release))
}

/// How a watched release fails.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Symptom {
    FailingRequests,
    /// Its replicas crash or become unready after running for this long.
    After(Span),
}

/// Returns a better baseline for a watched release, if its own was replaced before it could show the same symptom.
pub(crate) fn earlier_baseline(state: &State, failing: &Release, symptom: Symptom) -> Option<u64> {
    let (key, number) = (&failing.key, failing.number);
    let baseline = state.verdicts.get(key)?.watch?.baseline?;
    let uptime = match symptom {
        Symptom::FailingRequests => return state.baseline_before_rotation(key, number, baseline),
        Symptom::After(uptime) if state.has_run_for(key, baseline, uptime) => return None,
        Symptom::After(uptime) => uptime,
    };
    // If no release ran for long enough, one with other code or settings is the least likely to share the fault.
    (state.baseline_among(key, number, |row| {
        state.has_run_for(key, row.number, uptime)
    }))
    .or_else(|| state.baseline_among(key, number, |row| !row.has_same_code(failing)))
    .or_else(|| state.baseline_among(key, number, |row| row.spec != failing.spec))
}
