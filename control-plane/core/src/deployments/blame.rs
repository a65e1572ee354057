//! Decides whether a release caused a failure. The watch period, the problem list and the diagnosis all use [`blame`],
//! and the Council acts on the diagnosis.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::Kind;
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::dependencies::{has_dependency_outage, may_use};
use crate::request_failures::RequestFailures;
use crate::state::{
    Deployment, DeploymentTrigger, Release, ReleaseRecord, RunPhase, State, Workload,
};

/// The request counts of this time after a deployment may still include responses of the previous release.
pub const COUNTS_SETTLE: Span = Span::secs(30);
/// The time that a proxy's report may take.
const REPORT_DELAY: Span = Span::secs(3);
/// A dependency stays the suspect for this long if its client fails its very first requests.
const SUSPECTED_FOR: Span = Span::secs(300);

/// The way in which a release fails.
#[derive(Debug, Clone, Copy)]
pub enum Failure {
    /// Its replicas crash or fail their checks.
    Replicas { since: Option<Timestamp> },
    /// Its own request counts show that it has failed since its first request, and that its baseline did not.
    Regression { since: Timestamp },
    /// The workload's latest requests fail. Without an observation, only the release's record is known.
    Requests(Option<RequestFailures>),
}

/// The change that a failure began with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blame {
    /// The failure began with the release.
    Release { baseline: u64 },
    /// The baseline did not fail, but the failure may have begun later than the release.
    Suspected { baseline: u64 },
    /// The failure began with a new release of a service that the workload uses.
    Dependency {
        key: WorkloadKey,
        release: u64,
        baseline: u64,
    },
    /// The baseline was failing too, so neither the release nor a rollback makes a difference.
    Earlier { baseline: u64 },
    /// There is no release to compare with or to return to.
    NoBaseline,
}

/// Attributes the failure of a workload's release.
pub fn blame(
    state: &State,
    key: &WorkloadKey,
    release: u64,
    failure: Failure,
    now: Timestamp,
) -> Blame {
    let inquiry = Inquiry {
        state,
        key,
        release,
        record: record_of(state, key, release),
        change: last_change(state, key, release),
        failure,
    };
    if let Some(dependency) = inquiry.changed_dependency() {
        return dependency;
    }
    let Some(baseline) = baseline_of(state, key, release) else {
        return Blame::NoBaseline;
    };
    match failure {
        Failure::Regression { .. } => Blame::Release { baseline },
        _ if inquiry.began_under(baseline) => match inquiry.has_dependency_changed_since() {
            true => Blame::Suspected { baseline },
            false => Blame::Earlier { baseline },
        },
        Failure::Requests(seen) if !inquiry.broke_requests(baseline, seen, now) => {
            Blame::Suspected { baseline }
        }
        _ => Blame::Release { baseline },
    }
}

/// Returns the newest deployment that replaced a different release with this one. A release that a failed rollout has
/// restored with newer settings has none of its own, so that of its original counts.
pub fn last_change<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
    release: u64,
) -> Option<&'s Deployment> {
    let of =
        |release| changes(state, key).rfind(|row| state.are_equivalent(key, row.release, release));
    let original = |release: &u64| state.release_record(key, *release)?.restored_from;
    std::iter::successors(Some(release), original).find_map(of)
}

/// Returns the deployments of the services that `release` may use, and that the same command changed. Each is as much a
/// suspect as the release.
pub fn changed_beside<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
    release: u64,
) -> Vec<&'s Deployment> {
    let Some((client, own)) = state
        .release(key, release)
        .zip(last_change(state, key, release))
    else {
        return Vec::new();
    };
    let others = state
        .workloads_in(&key.project, &key.environment)
        .filter(|other| other.key != *key);
    others
        .filter_map(|other| {
            changes(state, &other.key).rfind(|row| row.created_at == own.created_at)
        })
        .filter(|row| {
            let server = state.release(&row.key, row.release);
            server.is_some_and(|server| may_use(client, server))
                && baseline_of(state, &row.key, row.release).is_some()
        })
        .collect()
}

/// Returns a service that `client` may use and whose release took over after `good_at`, when the client last served a
/// request, with the release to return to. This is weaker evidence than [`Blame::Dependency`], and holds when the client's
/// own failures or an outage have hidden the moment at which the service broke.
pub fn untried_dependency<'s>(
    state: &'s State,
    client: &'s Release,
    good_at: Timestamp,
) -> Option<(&'s Workload, u64)> {
    services_used_by(state, client).find_map(|(other, current)| {
        let key = &other.key;
        record_of(state, key, current.number)
            .ran_at
            .filter(|at| *at + COUNTS_SETTLE > good_at)?;
        let first_since =
            changes(state, key).find(|row| row.ended_at.is_none_or(|at| at > good_at));
        let own =
            changes(state, key).find(|row| state.are_equivalent(key, row.release, current.number));
        // A rollback that restored the release has no earlier one to offer, so its first deployment counts too.
        let mut earlier = first_since
            .into_iter()
            .chain(own)
            .filter_map(|row| state.release(key, row.from_release.or(row.replaces)?));
        let target = earlier.find(|release| {
            let record = record_of(state, key, release.number);
            let differs =
                release.spec.must_restart_for(&current.spec) || release.secrets != current.secrets;
            differs && !record.is_rejected() && record.left.is_none()
        })?;
        Some((other, target.number))
    })
}

/// Returns whether a deployment of a service that `client` may use was in progress at any time from `at` on.
pub(crate) fn was_dependency_deployed_since(
    state: &State,
    client: &Release,
    at: Timestamp,
) -> bool {
    services_used_by(state, client)
        .flat_map(|(other, _)| state.deployments_of(&other.key))
        .any(|row| row.ended_at.is_none_or(|ended_at| ended_at >= at))
}

/// Returns whether the errors of a release began and ended with a deployment of a dependency that was rolled back. They
/// then do not excuse the errors of the next release.
pub(super) fn ended_with_dependency_rollback(
    state: &State,
    key: &WorkloadKey,
    release: u64,
    last_error_at: Timestamp,
) -> bool {
    let Some(client) = state.release(key, release) else {
        return false;
    };
    let since = failing_since(&record_of(state, key, release), Some(last_error_at));
    services_used_by(state, client)
        .filter_map(|(other, _)| {
            changes(state, &other.key).rfind(|row| Some(row.created_at) <= since)
        })
        .filter(|row| row.phase == DeploymentPhase::RolledBack)
        .any(|row| {
            row.ended_at
                .is_some_and(|at| last_error_at <= at + REPORT_DELAY)
        })
}

/// Returns when the repair of a suspected dependency ended, or `now` while it is in progress. A dependency is suspected
/// if it changed after the release and before its failure was `seen_at`. Until then, the failure says nothing about
/// the release.
pub(super) fn repaired_at(
    state: &State,
    key: &WorkloadKey,
    release: u64,
    seen_at: Timestamp,
    now: Timestamp,
) -> Option<Timestamp> {
    let client = state.release(key, release)?;
    let changed_at = last_change(state, key, release)?.created_at;
    let since = failing_since(&record_of(state, key, release), Some(seen_at))?;
    let repairs = services_used_by(state, client)
        .filter(|(other, _)| names(client, &other.key))
        .filter_map(|(other, _)| {
            let mut later = changes(state, &other.key).filter(|row| row.created_at > changed_at);
            let suspect = later.next().filter(|row| row.created_at <= since)?;
            let is_undone = !state.are_equivalent(&other.key, suspect.release, other.release);
            later.next_back().or(is_undone.then_some(suspect))
        });
    repairs
        .filter(|row| row.phase != DeploymentPhase::Held)
        .map(|row| row.ended_at.unwrap_or(now))
        .max()
}

/// Returns the releases of dependencies whose deployment began a client's failure at `since`, and whose replacement has
/// just ended it.
pub(crate) fn repaired_dependencies(
    state: &State,
    client: &Release,
    since: Timestamp,
    now: Timestamp,
) -> Vec<(WorkloadKey, u64)> {
    let repaired = services_used_by(state, client).filter_map(|(other, _)| {
        let key = &other.key;
        let broken = changes(state, key).rfind(|row| row.created_at <= since)?;
        let repair = last_change(state, key, other.release)?;
        let is_proven = since < broken.ended_at? + SUSPECTED_FOR
            && repair.created_at > since
            && repair.ended_at.is_none_or(|at| now < at + COUNTS_SETTLE)
            && broken.from_release.is_some()
            && state.are_equivalent(key, repair.from_release?, broken.release);
        (is_proven && names(client, key)).then(|| (key.clone(), broken.release))
    });
    repaired.collect()
}

/// Returns the current releases of the running workloads that may use a release.
pub(super) fn clients_of<'s>(
    state: &'s State,
    server: &'s Release,
) -> impl Iterator<Item = &'s Release> {
    let key = &server.key;
    state
        .workloads_in(&key.project, &key.environment)
        .filter(move |other| other.key != *key && !other.stopped)
        .filter_map(|other| Some(&**state.release(&other.key, other.release)?))
        .filter(move |client| {
            server.spec.database.is_none() && (names(client, key) || may_use(client, server))
        })
}

/// Returns whether `client` has a workload in its `after` or in its variables.
fn names(client: &Release, other: &WorkloadKey) -> bool {
    let name = &other.workload;
    client.spec.update.after.contains(name) || client.spec.mentions_host(name.as_str())
}

/// Returns when a release's requests began to fail. A server's observations begin with its start, but the record
/// survives a restart.
fn failing_since(record: &ReleaseRecord, observed: Option<Timestamp>) -> Option<Timestamp> {
    let recorded = record.is_failing.then_some(record.failing_changed_at);
    observed.into_iter().chain(recorded).min()
}

/// Returns the running services that `client` may use, apart from databases, with their releases.
fn services_used_by<'s>(
    state: &'s State,
    client: &'s Release,
) -> impl Iterator<Item = (&'s Workload, &'s Release)> {
    let key = &client.key;
    let others = state
        .workloads_in(&key.project, &key.environment)
        .filter(move |other| other.key != *key && !other.stopped);
    others.filter_map(move |other| {
        let server = state.release(&other.key, other.release)?;
        let is_listed = server.spec.kind == Kind::Service
            && client.spec.update.after.contains(&other.key.workload);
        (server.spec.database.is_none() && (is_listed || may_use(client, server)))
            .then_some((&**other, &**server))
    })
}

/// Returns a workload's deployments, oldest first, without restarts and scaling.
fn changes<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
) -> impl DoubleEndedIterator<Item = &'s Deployment> {
    let rows = state.deployments_of(key).map(|row| &**row);
    rows.filter(move |row| match row.from_release.or(row.replaces) {
        Some(from) => !state.are_equivalent(key, from, row.release),
        None => row.trigger == DeploymentTrigger::Deploy,
    })
}

fn record_of(state: &State, key: &WorkloadKey, release: u64) -> ReleaseRecord {
    let row = state.verdicts_of(key);
    row.releases.get(&release).cloned().unwrap_or_default()
}

/// Until all servers store verdicts, the previous release stands in for the baseline if its deployment succeeded.
fn baseline_of(state: &State, key: &WorkloadKey, release: u64) -> Option<u64> {
    // A job's deployment succeeds without a run, so only a successful run shows that its release worked.
    let is_job = state
        .release(key, release)
        .is_some_and(|row| row.spec.kind == Kind::Job);
    let has_succeeded = |number: u64| {
        state
            .runs_of(key)
            .any(|run| run.release == number && run.phase == RunPhase::Succeeded)
    };
    if state.verdicts.contains_key(key) {
        return match is_job {
            true => state.baseline_among(key, release, |row| has_succeeded(row.number)),
            false => state.baseline_for(key, release),
        };
    }
    let previous = last_change(state, key, release)?.from_release?;
    let has_worked = match is_job {
        true => has_succeeded(previous),
        false => record_of(state, key, previous).is_working(),
    };
    has_worked.then_some(previous)
}

struct Inquiry<'s> {
    state: &'s State,
    key: &'s WorkloadKey,
    release: u64,
    record: ReleaseRecord,
    change: Option<&'s Deployment>,
    failure: Failure,
}

impl Inquiry<'_> {
    fn since(&self) -> Option<Timestamp> {
        match self.failure {
            Failure::Replicas { since } => since,
            Failure::Regression { since } => failing_since(&self.record, Some(since)),
            Failure::Requests(seen) => {
                failing_since(&self.record, seen.and_then(|seen| seen.since))
            }
        }
    }

    /// Returns whether the failure began while the baseline was still the workload's release.
    fn began_under(&self, baseline: u64) -> bool {
        let record = record_of(self.state, self.key, baseline);
        let is_baseline = |release| self.state.are_equivalent(self.key, release, baseline);
        let replacement = self
            .state
            .deployments_of(self.key)
            .rfind(|row| row.from_release.is_some_and(is_baseline) && !is_baseline(row.release));
        let term = record.ran_at.zip(replacement.map(|row| row.created_at));
        record.is_failing
            || term
                .zip(self.since())
                .is_some_and(|((from, to), since)| (from..to).contains(&since))
    }

    /// Returns whether a dependency has changed since this release took over. The baseline may have failed because of
    /// that dependency, and would then work again.
    fn has_dependency_changed_since(&self) -> bool {
        let Some(client) = self.state.release(self.key, self.release) else {
            return false;
        };
        !self.record.is_proven()
            && services_used_by(self.state, client).any(|(other, _)| {
                record_of(self.state, &other.key, other.release).ran_at > self.record.ran_at
            })
    }

    /// Returns whether the baseline served its requests, and the release has failed them ever since.
    fn broke_requests(&self, baseline: u64, seen: Option<RequestFailures>, now: Timestamp) -> bool {
        let Some(change) = self.change.filter(|_| !self.record.is_proven()) else {
            return false;
        };
        let by_records =
            self.record.is_failing && record_of(self.state, self.key, baseline).served.is_some();
        let by_times = || {
            let seen = seen?;
            let created_at = self.state.release(self.key, baseline)?.created_at;
            let settled_at = change.ended_at? + COUNTS_SETTLE;
            Some(
                (created_at..settled_at).contains(&seen.last_good_at?)
                    && seen.last_error_at >= settled_at,
            )
        };
        (by_records || by_times() == Some(true)) && !has_dependency_outage(self.state, change, now)
    }

    fn changed_dependency(&self) -> Option<Blame> {
        let client = self.state.release(self.key, self.release)?;
        let since = self.since()?;
        self.state
            .workloads_in(&self.key.project, &self.key.environment)
            .filter(|other| other.key != *self.key && !other.stopped)
            .find_map(|other| self.suspect(client, other, since))
    }

    /// Blames `other` if the client uses it, and its release was the last change before the failure began at `since`.
    fn suspect(&self, client: &Release, other: &Workload, since: Timestamp) -> Option<Blame> {
        let state = self.state;
        let server = state
            .release(&other.key, other.release)
            .filter(|server| server.spec.kind == Kind::Service && server.spec.database.is_none())?;
        let is_named = names(client, &other.key);
        // A client that has never worked is a suspect itself, so the case against its dependency must be stronger.
        let is_candidate = match self.record.is_proven() {
            true => is_named || may_use(client, server),
            false => is_named && record_of(state, &other.key, other.release).served.is_none(),
        };
        if !is_candidate {
            return None;
        }
        let (change, baseline) = match self.earlier_change(other, since) {
            Some(change) => (change, change.from_release?),
            None => (
                last_change(state, &other.key, other.release)?,
                baseline_of(state, &other.key, other.release)?,
            ),
        };
        if change.trigger == DeploymentTrigger::Rollback || change.created_at > since {
            return None;
        }
        let has_changed_since = changes(state, self.key)
            .filter(|own| (change.created_at..=since).contains(&own.created_at))
            .any(|own| self.is_in_effect(own) && !self.replaces_failure(own, change));
        let took_over_at = change.ended_at.unwrap_or(since);
        let began_with_it = match self.failure {
            Failure::Requests(Some(RequestFailures {
                last_good_at: Some(at),
                ..
            })) => at < took_over_at + COUNTS_SETTLE,
            Failure::Regression { .. } | Failure::Requests(_) if !self.record.is_proven() => {
                since < took_over_at + SUSPECTED_FOR
            }
            _ => since < took_over_at + COUNTS_SETTLE,
        };
        let baseline = state.release(&other.key, baseline)?;
        let can_return = !record_of(state, &other.key, baseline.number).is_failing
            && (baseline.spec.must_restart_for(&server.spec) || baseline.secrets != server.secrets);
        (began_with_it && !has_changed_since && can_return).then(|| Blame::Dependency {
            key: other.key.clone(),
            release: match state.are_equivalent(&other.key, change.release, other.release) {
                true => other.release,
                false => change.release,
            },
            baseline: baseline.number,
        })
    }

    /// Returns the first change of `other` after the client's last good response, if it has changed again since. The
    /// client still fails, so those later changes have repaired nothing.
    fn earlier_change<'a>(
        &'a self,
        other: &'a Workload,
        since: Timestamp,
    ) -> Option<&'a Deployment> {
        let Failure::Requests(Some(seen)) = self.failure else {
            return None;
        };
        let good_at = seen.last_good_at?;
        let first = changes(self.state, &other.key).find(|row| {
            matches!(
                row.phase,
                DeploymentPhase::Succeeded | DeploymentPhase::Superseded
            ) && row.ended_at > Some(good_at)
                && row.trigger != DeploymentTrigger::Rollback
        })?;
        let is_replaced = !self
            .state
            .are_equivalent(&other.key, first.release, other.release);
        (is_replaced && first.created_at <= since).then_some(first)
    }

    /// Returns whether `own` came after `change` and replaced a release that had failed since, so it is not the cause.
    fn replaces_failure(&self, own: &Deployment, change: &Deployment) -> bool {
        own.created_at > change.created_at
            && own.from_release.is_some_and(|from| {
                let record = record_of(self.state, self.key, from);
                record.is_failing && record.failing_changed_at >= change.created_at
            })
    }

    /// Returns whether a change of the workload itself may still cause its failure. A later edit keeps an earlier change.
    fn is_in_effect(&self, change: &Deployment) -> bool {
        let is_inherited = || {
            let record = record_of(self.state, self.key, change.release);
            !self.record.is_proven() && record.ran_at.is_some() && record.left.is_none()
        };
        change.trigger != DeploymentTrigger::Rollback
            && (self
                .state
                .are_equivalent(self.key, change.release, self.release)
                || is_inherited())
    }
}
