//! Finds releases to roll back for their failed requests, during a rollout of any strategy and its watch period. It also
//! reports when a release serves well, fails or recovers, and when its watch period has ended.
//!
//! Each server keeps the counts of its own proxies in memory, and only a decision enters the Raft log.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use optimus_common::routing::Traffic;
use optimus_common::{DeploymentId, Reason, Span, Timestamp, WorkloadKey};

use super::blame::{
    Blame, COUNTS_SETTLE, Failure, blame, clients_of, ended_with_dependency_rollback, repaired_at,
    was_dependency_deployed_since,
};
use super::dependencies::has_dependency_outage;
use super::lapses::Lapses;
use super::not_found::NotFoundWatch;
use super::proportion::Proportion;
use super::responses::Responses;
use super::watch;
use crate::state::{
    Deployment, DeploymentStep, ReleaseFinding, ReleaseRecord, State, Verdict, Watch,
};

/// Maximum number of releases with counts. Further releases are not compared.
const RELEASES_MAX: usize = 4000;
/// Maximum number of findings in one evaluation. The others are reported by the next ones.
const FINDINGS_MAX: usize = 500;
/// The longest part of a watch period that counts although it preceded this server's start, or had excused errors.
const UNSEEN_MAX: Span = Span::secs(30);
/// Older counts must not overrule those of another server.
const FRESH_FOR: Span = Span::secs(10);
/// A release that has responded with nothing but this many 404 counts as broken.
const NOT_FOUND_MIN: u64 = 10;
/// The counts of a release are dropped after this time without a request.
const KEPT_FOR: Span = Span::secs(3600);

/// The recent responses of each release that has traffic.
#[derive(Debug, Default)]
pub struct ErrorWatch {
    /// A shorter watch period, for tests.
    pub period: Option<Span>,
    /// When this server started.
    pub started_at: Timestamp,
    releases: BTreeMap<(WorkloadKey, u64), CountedRelease>,
    suspects: BTreeSet<DeploymentId>,
    not_found: NotFoundWatch,
    lapses: Lapses,
}

#[derive(Debug, Default)]
struct CountedRelease {
    /// The watched deployment for which counting began.
    deployment: Option<DeploymentId>,
    /// The release had served well before counting began, so it is not to blame for these errors.
    follows_success: bool,
    responses: Responses,
    /// Some request got a response other than 404 or 5xx.
    has_answered: bool,
}

impl CountedRelease {
    /// Status 404 is no error, but neither does it show that a release serves its requests.
    fn finding(
        &self,
        state: &State,
        key: &WorkloadKey,
        release: u64,
        record: &ReleaseRecord,
    ) -> Option<ReleaseFinding> {
        let finding = self.responses.finding(record);
        if self.has_answered || !matches!(finding, Some(ReleaseFinding::Served(_))) {
            return finding;
        }
        let baseline = state.release_record(key, state.baseline_for(key, release)?)?;
        let has_collapsed = self.responses.not_found >= NOT_FOUND_MIN && baseline.served.is_some();
        (has_collapsed && !record.finds_nothing && !record.is_proven())
            .then_some(ReleaseFinding::NotFound)
    }
}

impl ErrorWatch {
    /// Adds a proxy's report.
    pub fn count(&mut self, traffic: &[Traffic], state: &State, now: Timestamp) {
        for row in traffic.iter().filter(|row| row.counts.requests() > 0) {
            let Some(alloc) = row.alloc.and_then(|id| state.allocs.get(&id)) else {
                continue;
            };
            self.not_found.count(state, alloc, &row.counts);
            let release = (alloc.key.clone(), alloc.release);
            if self.releases.len() >= RELEASES_MAX && !self.releases.contains_key(&release) {
                continue;
            }
            let deployment = compared_deployment(state, &release, now).map(|row| row.id);
            let record = state.release_record(&alloc.key, alloc.release);
            let counted = self.releases.entry(release).or_default();
            // A retried release is not judged by its earlier attempt.
            if deployment.is_some() && deployment != counted.deployment {
                *counted = CountedRelease {
                    deployment,
                    follows_success: record.is_some_and(|record| record.served.is_some()),
                    ..CountedRelease::default()
                };
            }
            let counts = Proportion {
                bad: row.counts.errors(),
                total: row.counts.requests(),
            };
            counted.responses.add(counts, now);
            counted.responses.not_found =
                (counted.responses.not_found).saturating_add(row.counts.not_found);
            counted.has_answered |= counts.total > counts.bad.saturating_add(row.counts.not_found);
        }
    }

    /// Drops expired counts, and returns the steps that fail the deployments of bad releases.
    pub fn evaluate(&mut self, state: &State, now: Timestamp) -> Vec<DeploymentStep> {
        let excused = self.drop_counts(state, now);
        let mut suspects = BTreeSet::new();
        let lapsed = self.lapses.evaluate(state, now);
        let mut steps = self.findings(state, &excused, now);
        steps.extend(
            lapsed
                .into_iter()
                .take(FINDINGS_MAX)
                .map(|(release, what)| {
                    judge(
                        &release.key,
                        release.number,
                        ReleaseFinding::Regressed { what },
                    )
                }),
        );
        steps.extend(self.not_found.evaluate(state));
        for (release, counted) in &self.releases {
            let (key, number) = release;
            // Even without a baseline, a deployment ends only once its command can see that every request fails.
            let record = state.release_record(key, *number);
            let rollout = state.deployments_of(key).next_back().filter(|row| {
                row.release == *number
                    && row.phase.is_forward()
                    && counted
                        .responses
                        .has_unrecorded_failure(record, row.created_at)
            });
            if let Some(row) = rollout {
                if counted.responses.is_young(now) {
                    suspects.insert(row.id);
                }
                if counted.responses.is_conclusive()
                    && record.is_some_and(|record| record.is_failing)
                {
                    steps.push(judge(key, *number, ReleaseFinding::Failing));
                }
            }
            let compared = counted
                .deployment
                .filter(|_| !counted.follows_success)
                .and_then(|id| {
                    let deployment =
                        compared_deployment(state, release, now).filter(|row| row.id == id)?;
                    let target = watch::restorable_release(state, deployment, now)?;
                    Some((id, self.responses_of(state, key, target)?))
                });
            let Some((id, previous)) = compared else {
                continue;
            };
            if counted.responses.is_suspicious(&previous, now) {
                suspects.insert(id);
            }
            let Some(what) = counted.responses.regression_from(&previous) else {
                continue;
            };
            let since = counted.responses.first_at().unwrap_or(now);
            let blamed = blame(state, key, *number, Failure::Regression { since }, now);
            if matches!(blamed, Blame::Dependency { .. })
                || repaired_at(state, key, *number, since, now) >= Some(since)
            {
                continue;
            }
            let is_watched = state
                .workload(key)
                .is_some_and(|row| watch::active_watch(state, row, now).is_some());
            steps.push(match is_watched {
                true => judge(key, *number, ReleaseFinding::Regressed { what }),
                false => DeploymentStep::Fail {
                    id,
                    reason: Reason::AnalysisFailed { what },
                },
            });
        }
        self.suspects = suspects;
        steps
    }

    /// Drops the counts that have expired, and those with errors from a dependency's outage or from before its repair.
    /// Returns the workloads with many such errors.
    fn drop_counts(&mut self, state: &State, now: Timestamp) -> BTreeSet<WorkloadKey> {
        let mut excused = BTreeSet::new();
        self.releases.retain(|release, counted| {
            let (key, number) = release;
            let responses = &counted.responses;
            let since = responses.first_at().unwrap_or(now);
            let is_excused = responses.has_errors()
                && compared_deployment(state, release, now).is_some_and(|deployment| {
                    has_dependency_outage(state, deployment, now)
                        || repaired_at(state, key, *number, since, now)
                            .is_some_and(|at| (since..now).contains(&at))
                });
            if is_excused && responses.has_many_errors() {
                excused.insert(key.clone());
            }
            !is_excused
                && now.since(responses.last_at()) < KEPT_FOR
                && state.release(key, *number).is_some()
        });
        excused
    }

    fn responses_of(
        &self,
        state: &State,
        key: &WorkloadKey,
        release: u64,
    ) -> Option<Cow<'_, Responses>> {
        let Some(counted) = self.releases.get(&(key.clone(), release)) else {
            return Responses::recorded(state.release_record(key, release)?).map(Cow::Owned);
        };
        let before_errors = (counted.responses.last_error_at())
            .filter(|at| ended_with_dependency_rollback(state, key, release, *at))
            .and_then(|_| state.release_record(key, release)?.served);
        Some(match before_errors {
            Some(sample) => Cow::Owned(Responses::from_sample(sample)),
            None => Cow::Borrowed(&counted.responses),
        })
    }

    /// Returns the steps that bring the records of releases up to date.
    fn findings(
        &self,
        state: &State,
        excused: &BTreeSet<WorkloadKey>,
        now: Timestamp,
    ) -> Vec<DeploymentStep> {
        let unknown = ReleaseRecord::default();
        let counted = self
            .releases
            .iter()
            .filter_map(|((key, release), counted)| {
                let record = state.release_record(key, *release).unwrap_or(&unknown);
                let finding = counted.finding(state, key, *release, record).or_else(|| {
                    let failed_at = state.unverified_since(key, *release)?;
                    counted.responses.recovery_since(failed_at)
                });
                Some(judge(key, *release, finding?))
            });
        let watched = state.verdicts.iter().filter_map(|(key, row)| {
            let period = self.period.unwrap_or(watch::WATCH_PERIOD);
            let watch = row.watch?;
            let since = watch.began_at;
            let ran = watch.running_time(now);
            let is_missed = (since + UNSEEN_MAX < self.started_at && ran > Span(0))
                || (excused.contains(key) && ran > UNSEEN_MAX);
            let finding = if is_missed {
                ReleaseFinding::WatchMissed { since }
            } else if now < watch.ends_after(period) {
                self.interim_finding(state, key, watch, now)?
            } else {
                let counted = self.releases.get(&(key.clone(), watch.release));
                let has_errors = self.lapses.contains(key)
                    || self.has_failing_client(state, key, watch.release)
                    || counted.is_some_and(|counted| counted.responses.is_degraded());
                ReleaseFinding::WatchEnded {
                    has_errors,
                    period: self.period,
                }
            };
            Some(judge(key, watch.release, finding))
        });
        counted.chain(watched).take(FINDINGS_MAX).collect()
    }

    /// Calls by service name are not counted, so only the clients of a backend show whether it works.
    fn has_failing_client(&self, state: &State, key: &WorkloadKey, release: u64) -> bool {
        let is_backend = state
            .release_record(key, release)
            .is_some_and(|record| record.served.is_none());
        let server = state.release(key, release).filter(|_| is_backend);
        server
            .into_iter()
            .flat_map(|server| clients_of(state, server))
            .any(|client| {
                let record = state.release_record(&client.key, client.number);
                let counted = self.releases.get(&(client.key.clone(), client.number));
                record.is_some_and(|record| record.is_failing)
                    || counted.is_some_and(|counted| counted.responses.is_degraded())
            })
    }

    /// Returns what the latest responses add to a watch that is in progress.
    fn interim_finding(
        &self,
        state: &State,
        key: &WorkloadKey,
        watch: Watch,
        now: Timestamp,
    ) -> Option<ReleaseFinding> {
        let responses = |release| Some(&self.releases.get(&(key.clone(), release))?.responses);
        let own = responses(watch.release).filter(|own| now.since(own.last_at()) < FRESH_FOR)?;
        let has_changed = match watch.is_degraded {
            true => own.is_sound(),
            false => own.is_degraded(),
        };
        if has_changed {
            return Some(ReleaseFinding::Degraded(!watch.is_degraded));
        }
        let baseline = watch::active_watch(state, state.workload(key)?, now)?.baseline?;
        let previous = responses(baseline)?;
        let has_ended_failure = state.release_record(key, baseline)?.verdict == Verdict::Unverified
            && own.ends_failure_of(previous)
            && !was_dependency_deployed_since(
                state,
                state.release(key, baseline)?,
                previous.last_at() - COUNTS_SETTLE,
            );
        has_ended_failure.then_some(ReleaseFinding::EndedFailure { baseline })
    }

    /// Returns the deployments that should not succeed yet, because their first requests have failed.
    pub fn suspects(&self) -> BTreeSet<DeploymentId> {
        self.suspects.clone()
    }
}

fn judge(key: &WorkloadKey, release: u64, finding: ReleaseFinding) -> DeploymentStep {
    DeploymentStep::Judge {
        key: key.clone(),
        release,
        finding,
    }
}

/// Returns the deployment of a release, while it is in progress or watched and can be rolled back automatically.
fn compared_deployment<'a>(
    state: &'a State,
    (key, release): &(WorkloadKey, u64),
    now: Timestamp,
) -> Option<&'a Deployment> {
    let workload = state.workload(key)?;
    let deployment: &Deployment = state.deployments.get(&workload.deployment?)?;
    let is_rolling_out = deployment.phase.is_forward()
        && deployment.paused.is_none()
        && watch::allows_rollback(state, deployment);
    (workload.release == *release
        && (is_rolling_out || watch::watched_deployment(state, workload, now).is_some()))
    .then_some(deployment)
}
