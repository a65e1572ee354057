//! The record of each release: its verdict, its watch period, and the deploy that it belongs to.
//!
//! A deployment that succeeded only shows that replicas started. The records here say whether the release worked, and
//! they outlive restarts, scaling and leaders.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Feature, Release, RunPhase, SecretKey, State};

/// How long a release must run to pass its watch period.
pub const WATCH_PERIOD: Span = Span::secs(300);
/// A watch ends after this time, even if the release has hardly run.
const WATCH_AGE_MAX: Span = Span::secs(24 * 3600);

/// The records of one workload. Those of a release are dropped with the release.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdicts {
    pub releases: BTreeMap<u64, ReleaseRecord>,
    pub watch: Option<Watch>,
    /// The newest version of each secret that was rolled out successfully.
    pub rotated_secrets: BTreeMap<String, u64>,
    /// The newest version of each secret that was rolled back.
    pub rolled_back_secrets: BTreeMap<String, u64>,
    /// The job is stopped, but not at a user's request for this job alone, so its next deploy starts it.
    pub resumes_on_deploy: bool,
    /// The last time at which a request is recorded to have succeeded. Later ones may have succeeded too.
    pub served_at: Option<Timestamp>,
    /// The last deployment that started the workload although it was stopped.
    pub started_by: Option<optimus_common::DeploymentId>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseRecord {
    pub verdict: Verdict,
    /// When the release last took over from a different one.
    pub ran_at: Option<Timestamp>,
    /// The requests that showed it to serve well.
    pub served: Option<RequestSample>,
    /// Its latest requests all failed, and none has succeeded since.
    pub is_failing: bool,
    /// When `is_failing` last changed.
    pub failing_changed_at: Timestamp,
    /// When its requests were last seen to fail. While it is failing, this is renewed once for each deployment.
    pub last_failed_at: Timestamp,
    /// A replica crashed during the watch period.
    pub has_crashed: bool,
    /// It has responded only with 404, although its baseline served requests.
    pub finds_nothing: bool,
    pub left: Option<Departure>,
    /// The number of the change that deployed its code. Before cluster version 9, this is the log index of that deploy,
    /// and only a release that the deploy itself built has it.
    pub unit: Option<u64>,
    /// Its settings were edited after that deploy.
    #[serde(skip_serializing_if = "super::tables::is_false")]
    pub is_edited: bool,
    /// For a job, the earlier release whose runs count for this one, because only settings have changed since.
    pub runs_from: Option<u64>,
    /// The release that a rollback made this one from, by adding the settings that it kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<u64>,
    /// How its newest replica answered its first request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer: Option<optimus_common::first_answer::Answer>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    #[default]
    Unverified,
    /// It passed a watch period.
    Working {
        at: Timestamp,
    },
    Rejected {
        at: Timestamp,
        reason: Box<Reason>,
    },
}

/// The kind of rollback that left a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Departure {
    Manual,
    Automatic,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestSample {
    pub requests: u64,
    pub errors: u64,
}

/// The watch period of a release. Only the time in which the release has a ready replica counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub release: u64,
    /// The release to compare with and to return to.
    pub baseline: Option<u64>,
    pub began_at: Timestamp,
    /// The running time before `running_since`.
    pub ran: Span,
    pub running_since: Option<Timestamp>,
    /// When the last ready replica failed its readiness check, unless a replica has started or become ready since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lapsed_at: Option<Timestamp>,
    /// A replica had been ready for a while when it failed its check, so the cause may be an outage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lapsed_late: bool,
    /// A notable share of the latest requests failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_degraded: bool,
}

/// A change in what a server knows about a release.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseFinding {
    Served(RequestSample),
    Failing,
    /// A request has succeeded after `Failing`.
    Recovered,
    /// Every request so far has got status 404.
    NotFound,
    /// Its requests fail, and those of its baseline did not.
    Regressed {
        what: String,
    },
    WatchEnded {
        has_errors: bool,
        /// Replaces [`WATCH_PERIOD`] in tests. The proposer states it, so that every server applies the same period.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        period: Option<Span>,
    },
    /// The watch that began at `since` starts again, because the cluster or a dependency may have been down.
    WatchMissed {
        since: Timestamp,
    },
    /// Sets [`Watch::is_degraded`].
    Degraded(bool),
    /// Its requests succeed, and those of its baseline failed until the switch.
    EndedFailure {
        baseline: u64,
    },
}

/// A rollback that waits for the rollbacks of the workloads that list this one in `after`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PendingRollback {
    pub from: u64,
    pub to: u64,
    pub reason: Reason,
}

impl Watch {
    pub fn new(release: u64, baseline: Option<u64>, began_at: Timestamp) -> Self {
        Watch {
            release,
            baseline,
            began_at,
            ran: Span(0),
            running_since: None,
            lapsed_at: None,
            has_lapsed_late: false,
            is_degraded: false,
        }
    }

    pub fn ends_at(&self) -> Timestamp {
        self.ends_after(WATCH_PERIOD)
    }

    /// Discards the time that has counted until `now`.
    pub fn reset_clock(&mut self, now: Timestamp) {
        self.ran = Span(0);
        self.running_since = self.running_since.and(Some(now));
    }

    /// Returns the time that has counted until `now`.
    pub fn running_time(&self, now: Timestamp) -> Span {
        let current = self.running_since.map_or(0, |since| now.since(since).0);
        Span(self.ran.0.saturating_add(current))
    }

    /// Returns when the release will have run for `period`.
    pub fn ends_after(&self, period: Span) -> Timestamp {
        let latest = self.began_at + WATCH_AGE_MAX;
        let remaining = Span(period.0.saturating_sub(self.ran.0));
        match self.running_since {
            Some(since) => latest.min(since + remaining),
            None if remaining == Span(0) => self.began_at,
            None => latest,
        }
    }
}

impl ReleaseRecord {
    pub fn is_rejected(&self) -> bool {
        matches!(self.verdict, Verdict::Rejected { .. })
    }

    pub fn is_working(&self) -> bool {
        matches!(self.verdict, Verdict::Working { .. })
    }

    /// Returns whether the release has been seen to work, so that a later failure probably has another cause.
    pub fn is_proven(&self) -> bool {
        self.is_working() || (self.served.is_some() && !self.has_crashed)
    }

    /// Returns whether its requests fail and have never been served well. It may have passed a watch period without any.
    pub fn has_only_failed(&self) -> bool {
        self.is_failing && self.served.is_none()
    }
}

impl State {
    /// Returns a workload's records. A release from before they existed counts as working if its deployment succeeded.
    pub fn verdicts_of(&self, key: &WorkloadKey) -> Arc<Verdicts> {
        if let Some(row) = self.verdicts.get(key) {
            return Arc::clone(row);
        }
        let mut row = Verdicts::default();
        for deployment in self.deployments_of(key) {
            if let (DeploymentPhase::Succeeded, Some(at)) = (deployment.phase, deployment.ended_at)
            {
                let record = row.releases.entry(deployment.release).or_default();
                record.verdict = Verdict::Working { at };
                record.ran_at = Some(at);
            }
        }
        Arc::new(row)
    }

    /// Returns the stored record of a release.
    pub fn release_record(&self, key: &WorkloadKey, release: u64) -> Option<&ReleaseRecord> {
        self.verdicts.get(key)?.releases.get(&release)
    }

    /// Returns whether two releases of a workload have the same spec and secrets, as after a restart.
    pub fn are_equivalent(&self, key: &WorkloadKey, a: u64, b: u64) -> bool {
        let both = || self.release(key, a).zip(self.release(key, b));
        a == b || both().is_some_and(|(a, b)| a.is_equivalent_to(b))
    }

    /// Returns the running deployment of a workload, if it replaces one release with a different one.
    pub fn rollout_of(&self, key: &WorkloadKey) -> Option<&super::Deployment> {
        let row = self.deployments.get(&self.workload(key)?.deployment?)?;
        let is_change = !self.are_equivalent(key, row.from_release?, row.release);
        (is_change && !row.phase.is_final()).then_some(row)
    }

    /// Returns whether the new replicas of a running blue-green deployment have all the traffic.
    pub(crate) fn has_switched(&self, deployment: &super::Deployment) -> bool {
        self.had(Feature::Verdicts)
            && deployment.strategy == optimus_common::spec::Strategy::BlueGreen
            && deployment.phase.is_forward()
            && deployment.weight == Some(100)
    }

    /// Returns whether a deployment starts its workload on restored data, for a restore that is still waiting for the
    /// result. A failure then counts against the data, and not against the release.
    pub(crate) fn tests_restored_data(&self, deployment: &super::Deployment) -> bool {
        let backups = self.backups.get(&deployment.key);
        backups.is_some_and(|row| row.live().any(|run| run.trial == Some(deployment.id)))
            && self.had(super::Feature::Suspensions)
    }

    /// Returns the release to judge `release` against: the last one that served well, or else the last one that ran
    /// without a failure. Rejected releases and those left by a rollback do not count.
    pub fn baseline_for(&self, key: &WorkloadKey, release: u64) -> Option<u64> {
        let baseline = self.baseline_among(key, release, |_| true)?;
        self.baseline_before_rotation(key, release, baseline)
            .or(Some(baseline))
    }

    /// Returns an earlier baseline for a release whose requests fail, if `baseline` differs from it only in its secrets
    /// and was never seen to work.
    pub(crate) fn baseline_before_rotation(
        &self,
        key: &WorkloadKey,
        release: u64,
        baseline: u64,
    ) -> Option<u64> {
        let spec = &self.release(key, release)?.spec;
        let record = self.release_record(key, release)?;
        let shares_fault = record.is_failing
            && !record.is_proven()
            && self.release(key, baseline)?.spec == *spec
            && !self.release_record(key, baseline)?.is_proven();
        if !shares_fault {
            return None;
        }
        self.baseline_among(key, release, |row| row.spec != *spec)
    }

    /// Returns the baseline among the releases that `is_eligible` accepts.
    pub fn baseline_among(
        &self,
        key: &WorkloadKey,
        release: u64,
        is_eligible: impl Fn(&Release) -> bool,
    ) -> Option<u64> {
        let candidates = self
            .verdicts
            .get(key)?
            .releases
            .iter()
            .filter(|(number, record)| {
                let has_failed = record.is_failing
                    || record.has_crashed
                    || record.finds_nothing
                    || self.has_only_failed_runs(key, **number);
                let ran_well = record.is_proven() || !has_failed;
                record.ran_at.is_some()
                    && ran_well
                    && record.left.is_none()
                    && !record.is_rejected()
                    && self
                        .release(key, **number)
                        .is_some_and(|row| is_eligible(row.as_ref()))
                    && !self.are_equivalent(key, **number, release)
            });
        let best = candidates
            .max_by_key(|(number, record)| (record.served.is_some(), record.ran_at, **number));
        best.map(|(number, _)| *number)
    }

    /// Returns whether a release passed its watch period, or ran for `uptime` before the next one took over.
    pub fn has_run_for(&self, key: &WorkloadKey, release: u64, uptime: Span) -> bool {
        let ran = || {
            let records = &self.verdicts.get(key)?.releases;
            let ran_at = records
                .get(&release)
                .filter(|record| !record.is_working())?
                .ran_at?;
            let later = records.values().filter_map(|record| record.ran_at);
            Some(later.filter(|at| *at > ran_at).min()?.since(ran_at))
        };
        uptime == Span(0) || ran().is_none_or(|ran| ran >= uptime)
    }

    /// Returns whether a release of a job has had a run that failed, and none that succeeded.
    pub fn has_only_failed_runs(&self, key: &WorkloadKey, release: u64) -> bool {
        let has = |phase| {
            self.runs_of(key)
                .any(|run| run.release == release && run.phase == phase)
        };
        has(RunPhase::Failed) && !has(RunPhase::Succeeded)
    }

    /// Returns the first release of a job whose runs count for `release`.
    pub fn runs_count_from(&self, release: &Release) -> u64 {
        let record = self.release_record(&release.key, release.number);
        record
            .and_then(|record| record.runs_from)
            .unwrap_or(release.number)
    }

    /// Returns the secrets whose newest version was rolled back from a workload, and which `release` has an older
    /// version of. A restart keeps those older versions.
    pub fn withheld_secrets<'s>(
        &'s self,
        release: &'s Release,
    ) -> impl Iterator<Item = &'s String> {
        let row = self
            .verdicts
            .get(&release.key)
            .filter(|_| self.had(Feature::Verdicts));
        let rolled_back = row.into_iter().flat_map(|row| &row.rolled_back_secrets);
        rolled_back.filter_map(|(name, version)| {
            let secret = self
                .secrets
                .get(&SecretKey::for_workload(&release.key, name))?;
            (secret.newest == *version && release.secrets.get(name)? < version).then_some(name)
        })
    }
}
