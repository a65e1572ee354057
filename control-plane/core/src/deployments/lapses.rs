//! Finds watched releases that stop working without a crash: all replicas fail their readiness check soon after their
//! start, or keep exiting with status 0.
//!
//! An outage can cause the same symptoms, so a lapse counts only if it outlasts the outage or repair of a dependency.

use std::collections::BTreeMap;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};

use super::blame::{Blame, Failure, blame, repaired_at};
use super::dependencies::has_dependency_outage;
use super::readiness::failed_check;
use super::watch::{self, CRASH_LOOP_CRASHES};
use crate::state::{Alloc, Deployment, Release, State, Watch, is_node_reachable};

/// Replicas that have been ready for longer are not blamed for failing their check.
pub(crate) const SOON: Span = Span::secs(60);
/// Replicas that are not ready get no requests, so overloaded ones recover within this time.
pub(crate) const UNREADY_MIN: Span = Span::secs(30);
/// Replicas get this time to reconnect to a dependency that has returned.
const RECONNECT_MAX: Span = Span::secs(120);

/// The lapses in progress.
#[derive(Debug, Default)]
pub(super) struct Lapses(BTreeMap<WorkloadKey, Lapse>);

#[derive(Debug, Clone, Copy)]
struct Lapse {
    release: u64,
    since: Timestamp,
    /// The last time at which a dependency could explain the lapse.
    excused_at: Option<Timestamp>,
}

/// A watched release whose replicas all fail in the same way.
struct Subject<'s> {
    watch: Watch,
    release: &'s Release,
    deployment: &'s Deployment,
    replicas: Vec<&'s Alloc>,
    /// The replicas exit with status 0. Otherwise they fail their readiness check.
    exits: bool,
}

impl Lapses {
    /// Returns whether none of the workload's replicas works, whatever the cause.
    pub fn contains(&self, key: &WorkloadKey) -> bool {
        self.0.contains_key(key)
    }

    /// Returns each release to roll back, with a description of its failure.
    pub fn evaluate<'s>(&mut self, state: &'s State, now: Timestamp) -> Vec<(&'s Release, String)> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut failed = Vec::new();
        for key in state.verdicts.keys() {
            let Some(subject) = Subject::find(state, key) else {
                continue;
            };
            let release = subject.release.number;
            let known = earlier.remove(key).filter(|lapse| lapse.release == release);
            let mut lapse = known.unwrap_or(Lapse {
                release,
                since: now,
                excused_at: None,
            });
            let began_at = subject.watch.lapsed_at.unwrap_or(lapse.since);
            let outage_at = has_dependency_outage(state, subject.deployment, now).then_some(now);
            let repair_at =
                repaired_at(state, key, release, began_at, now).filter(|at| *at >= began_at);
            lapse.excused_at = lapse.excused_at.max(outage_at).max(repair_at);
            self.0.insert(key.clone(), lapse);
            // A replica's last exit stays on record after it has recovered.
            let is_excused = lapse
                .excused_at
                .is_some_and(|at| subject.exits || now.since(at) < RECONNECT_MAX);
            let what = subject
                .fault(state, lapse.since, now)
                .filter(|_| !is_excused && subject.can_roll_back(state, began_at, now));
            failed.extend(what.map(|what| (subject.release, what)));
        }
        failed
    }
}

impl<'s> Subject<'s> {
    fn find(state: &'s State, key: &'s WorkloadKey) -> Option<Self> {
        let watch = state.verdicts.get(key)?.watch?;
        let workload = state.workload(key).filter(|row| !row.stopped)?;
        let release = state.release(key, workload.release)?;
        let replicas = || {
            let running = state.allocs_of(key).filter(|alloc| alloc.run);
            running.filter(|alloc| !alloc.is_release_step())
        };
        let exits = replicas().all(|alloc| keeps_exiting(alloc, release));
        if !exits && !replicas().all(|alloc| failed_check(alloc).is_some()) {
            return None;
        }
        let subject = Subject {
            watch,
            release,
            deployment: state.deployments.get(&workload.deployment?)?,
            replicas: replicas().map(|alloc| &**alloc).collect(),
            exits,
        };
        let is_watched = state.are_equivalent(key, watch.release, release.number);
        (is_watched && !subject.replicas.is_empty()).then_some(subject)
    }

    /// Describes a lapse that began at `since`, once it has lasted long enough to blame the release.
    fn fault(&self, state: &State, since: Timestamp, now: Timestamp) -> Option<String> {
        if self.exits {
            // Some workers are meant to exit after a batch of work.
            let is_usual = state.allocs_of(&self.release.key).any(|alloc| {
                self.watch.baseline == Some(alloc.release) && restarts(alloc) >= CRASH_LOOP_CRASHES
            });
            return (!is_usual).then(|| "its replicas keep exiting with status 0".to_owned());
        }
        if self.watch.lapsed_at.is_some() {
            let is_early = !self.watch.has_lapsed_late && now.since(since) >= UNREADY_MIN;
            return is_early.then(|| {
                "its replicas fail their readiness check soon after their start".to_owned()
            });
        }
        // A release that was deployed without replicas first runs when it is scaled up.
        let has_never_run = self.watch.ran == Span(0)
            && !self.watch.has_lapsed_late
            && self.deployment.created_at > self.watch.began_at
            && self.deployment.phase == DeploymentPhase::Failed;
        has_never_run.then(|| "its first replicas never passed their readiness check".to_owned())
    }

    fn can_roll_back(&self, state: &State, since: Timestamp, now: Timestamp) -> bool {
        let failure = Failure::Replicas { since: Some(since) };
        let blamed = blame(state, &self.release.key, self.release.number, failure, now);
        matches!(blamed, Blame::Release { .. })
            // A database may be recovering its data.
            && self.release.spec.database.is_none()
            && now < self.watch.ends_at()
            && self.deployment.phase.is_final()
            && self.replicas.iter().all(|alloc| is_node_reachable(state, alloc))
            && watch::restorable_release(state, self.deployment, now).is_some()
    }
}

/// Returns whether all replicas of a watched workload fail their readiness check or keep exiting with status 0.
pub(crate) fn has_lapsed(state: &State, key: &WorkloadKey) -> bool {
    Subject::find(state, key).is_some()
}

fn restarts(alloc: &Alloc) -> u32 {
    alloc.status.as_ref().map_or(0, |status| status.restarts)
}

fn keeps_exiting(alloc: &Alloc, release: &Release) -> bool {
    let Some(status) = &alloc.status else {
        return false;
    };
    let is_fenced = matches!(
        status.reason.as_ref().map(Reason::root_cause),
        Some(Reason::LeaseEnded { .. })
    );
    let has_exited_early = status.last_exit.as_ref().is_some_and(|exit| {
        exit.code == Some(0) && exit.ran_for < release.spec.restart.reset_after
    });
    status.restarts >= CRASH_LOOP_CRASHES && has_exited_early && !is_fenced
}
