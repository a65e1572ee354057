//! Compares the 5xx responses of a release with those that the previous release sent before it.
//!
//! The releases do not serve at the same time, so a higher error rate alone could be an outage of something that both
//! use. A release is blamed only if the errors began with it: not earlier, and not after it had served well.

use std::collections::VecDeque;

use optimus_common::first_answer::Answer;
use optimus_common::{Span, Timestamp};

use super::proportion::Proportion;
use crate::state::{ReleaseFinding, ReleaseRecord, RequestSample};

/// Number of seconds with requests that are kept individually.
const RECENT_MAX: usize = 60;
/// Errors must last this long, so that a slow warm-up is not rolled back.
const WARM_UP: Span = Span::secs(15);
/// Time after its first request for which a suspicious release keeps its deployment from succeeding.
const SUSPECTED_MAX: Span = Span::secs(25);
/// Minimum difference in error rate, as a fraction of all requests.
const MIN_EFFECT: f64 = 0.1;
/// Minimum number of requests that can show a good start.
const GOOD_START_REQUESTS: u64 = 3;
/// The log likelihood ratio at which the error rate counts as having risen after a good start.
const GOOD_START_EVIDENCE: f64 = 4.0;

/// This many failed requests in a row mark a release as failing.
const FAILING_REQUESTS: u64 = 5;
/// A release that fails at least this many requests, and serves none, is worse than one that failed none.
const TOTAL_FAILURE_REQUESTS: u64 = 3;
/// Minimum time from a recovery to the next failure that is recorded. It bounds the writes to the Raft log.
const FAILING_AGAIN_AFTER: Span = Span::secs(10);
/// A release that serves well is recorded after each of these numbers of requests: early, and with a useful sample.
const SERVED_REQUESTS: [u64; 2] = [5, 50];
/// Minimum number of requests that show the end of a partial failure.
const SOUND_REQUESTS: u64 = 10;
/// After a longer time without requests, a failure may have ended by itself.
const GAP_MAX: Span = Span::secs(30);

/// The responses of one release.
#[derive(Debug, Clone, Default)]
pub(super) struct Responses {
    first_at: Option<Timestamp>,
    total: Proportion,
    /// The responses in `total` with status 404.
    pub not_found: u64,
    /// Earlier values of `total`. Each is a quarter larger than the last, so there are at most 200.
    checkpoints: Vec<Proportion>,
    /// The newest seconds that had requests, oldest first.
    recent: VecDeque<(Timestamp, Proportion)>,
}

impl Responses {
    pub fn add(&mut self, counts: Proportion, now: Timestamp) {
        self.first_at.get_or_insert(now);
        self.total = self.total.plus(counts);
        let last = self.checkpoints.last().map_or(0, |last| last.total);
        if self.total.total - last > last / 4 {
            self.checkpoints.push(self.total);
        }
        match self.recent.back_mut() {
            Some((at, sum)) if at.0 / 1000 == now.0 / 1000 => *sum = sum.plus(counts),
            _ => self.recent.push_back((now, counts)),
        }
        if self.recent.len() > RECENT_MAX {
            self.recent.pop_front();
        }
    }

    /// Stands in for the responses of a release that this server has not counted, or has forgotten.
    pub fn recorded(record: &ReleaseRecord) -> Option<Self> {
        let has_only_answered =
            record.answer == Some(Answer::Normal) && record.last_failed_at == Timestamp(0);
        (record.served.map(Self::from_sample))
            .or_else(|| has_only_answered.then(Self::default))
            .filter(|_| !record.is_failing)
    }

    pub fn from_sample(sample: RequestSample) -> Self {
        let mut responses = Responses::default();
        responses.add(
            Proportion {
                bad: sample.errors,
                total: sample.requests,
            },
            Timestamp(0),
        );
        responses
    }

    /// Returns what these responses add to the record of their release.
    pub fn finding(&self, record: &ReleaseRecord) -> Option<ReleaseFinding> {
        let (last_at, _) = *self.recent.back()?;
        if record.is_failing {
            return self.recovery_since(record.failing_changed_at);
        }
        let latest = self.tails().find(|tail| tail.total >= FAILING_REQUESTS)?;
        if latest.bad == latest.total {
            return (last_at >= record.failing_changed_at + FAILING_AGAIN_AFTER)
                .then_some(ReleaseFinding::Failing);
        }
        let known = record.served.map_or(0, |sample| sample.requests);
        let needed = SERVED_REQUESTS.into_iter().find(|needed| *needed > known)?;
        let good = self
            .tails()
            .filter(|tail| tail.total >= needed && tail.fraction() <= MIN_EFFECT)
            .last()?;
        Some(ReleaseFinding::Served(RequestSample {
            requests: good.total,
            errors: good.bad,
        }))
    }

    /// Returns whether the release has failed its latest requests after `at`, and its record does not say so yet.
    pub fn has_unrecorded_failure(&self, record: Option<&ReleaseRecord>, at: Timestamp) -> bool {
        let latest = self
            .tails()
            .find(|tail| tail.total >= FAILING_REQUESTS)
            .unwrap_or(self.total);
        latest.total > 0
            && latest.bad == latest.total
            && self.last_at() > at
            && record.is_none_or(|record| record.last_failed_at <= at)
    }

    /// Returns whether there are enough requests to call the release failing.
    pub fn is_conclusive(&self) -> bool {
        self.total.total >= FAILING_REQUESTS
    }

    /// Returns whether the first request was so recent that a deployment may wait for more.
    pub fn is_young(&self, now: Timestamp) -> bool {
        self.first_at
            .is_some_and(|at| now.since(at) < SUSPECTED_MAX)
    }

    /// Reports a recovery if one of the newest requests succeeded, and did so after a failure at `failed_at`.
    pub fn recovery_since(&self, failed_at: Timestamp) -> Option<ReleaseFinding> {
        let (last_at, newest) = *self.recent.back()?;
        let has_succeeded = newest.bad < newest.total && last_at.0 / 1000 >= failed_at.0 / 1000;
        has_succeeded.then_some(ReleaseFinding::Recovered)
    }

    /// Returns whether a notable share of the latest requests failed.
    pub fn is_degraded(&self) -> bool {
        self.tails()
            .last()
            .is_some_and(|tail| tail.bad >= FAILING_REQUESTS && tail.fraction() > MIN_EFFECT)
    }

    /// Returns whether hardly any of the latest requests failed.
    pub fn is_sound(&self) -> bool {
        self.tails()
            .last()
            .is_some_and(|tail| tail.total >= SOUND_REQUESTS && tail.fraction() <= MIN_EFFECT / 2.0)
    }

    /// Returns whether the previous release failed its requests until this one took over, and this one has failed none.
    pub fn ends_failure_of(&self, previous: &Responses) -> bool {
        let last = previous.tails().find(|tail| tail.total >= FAILING_REQUESTS);
        !self.has_errors()
            && self.is_sound()
            && self.first_at <= Some(previous.last_at() + GAP_MAX)
            && last.is_some_and(|tail| tail.fraction() > MIN_EFFECT)
            && previous
                .tails()
                .last()
                .is_some_and(|tail| tail.clearly_exceeds(self.total, MIN_EFFECT))
    }

    /// Returns whether a notable share of all requests failed.
    pub fn has_many_errors(&self) -> bool {
        self.total.fraction() > MIN_EFFECT
    }

    pub fn has_errors(&self) -> bool {
        self.total.bad > 0
    }

    pub fn first_at(&self) -> Option<Timestamp> {
        self.first_at
    }

    pub fn last_error_at(&self) -> Option<Timestamp> {
        let last = self.recent.iter().rfind(|(_, counts)| counts.bad > 0);
        last.map(|(at, _)| *at)
    }

    pub fn last_at(&self) -> Timestamp {
        self.recent.back().map_or(Timestamp(0), |(at, _)| *at)
    }

    /// Returns the sums of the newest second, the newest two seconds, and so on.
    fn tails(&self) -> impl Iterator<Item = Proportion> {
        self.recent
            .iter()
            .rev()
            .scan(Proportion::default(), |sum, (_, counts)| {
                *sum = sum.plus(*counts);
                Some(*sum)
            })
    }

    fn started_well(&self) -> bool {
        self.checkpoints.iter().any(|start| {
            let rest = self.total.minus(*start);
            start.total >= GOOD_START_REQUESTS
                && start.fraction() < rest.fraction() / 2.0
                && start.ln_best_fit() + rest.ln_best_fit() - self.total.ln_best_fit()
                    >= GOOD_START_EVIDENCE
        })
    }

    /// Returns whether a young release fails so much more than the previous one that a rollback may follow.
    pub fn is_suspicious(&self, previous: &Responses, now: Timestamp) -> bool {
        self.is_young(now)
            && previous
                .tails()
                .last()
                .is_some_and(|old| self.total.fraction() - old.fraction() > MIN_EFFECT)
    }

    /// A quiet site never has enough requests to compare error rates, but a total failure needs no comparison. A
    /// missing favicon is no success.
    fn fails_where_none_failed(&self, previous: &Responses) -> bool {
        self.total.bad.saturating_add(self.not_found) >= self.total.total
            && self.total.bad >= TOTAL_FAILURE_REQUESTS
            && !previous.has_errors()
    }

    /// Describes the regression, if this release is to blame for its errors.
    pub fn regression_from(&self, previous: &Responses) -> Option<String> {
        let new = self.total;
        if !self.has_many_errors() {
            return None;
        }
        let old = previous.tails().last().unwrap_or_default();
        let is_failing = |part: Proportion| part.fraction() >= new.fraction() / 2.0;
        // The newer half of the requests must prove the regression too, or a burst that has ended would count.
        let mut ongoing = self
            .tails()
            .take_while(|tail| is_failing(*tail) && tail.total <= new.total / 2);
        let fails_more = old.total > 0
            && new.clearly_exceeds(old, MIN_EFFECT)
            && (new.bad == new.total || ongoing.any(|tail| tail.clearly_exceeds(old, MIN_EFFECT)))
            && !previous.tails().any(is_failing)
            && !self.started_well();
        let is_to_blame = self.last_at().since(self.first_at?) >= WARM_UP
            && (fails_more || self.fails_where_none_failed(previous));
        is_to_blame.then(|| {
            if old.total == 0 {
                return format!("{} requests to the new replicas failed and none succeeded, and the previous release had failed none", new.bad);
            }
            format!(
                "{:.1}% of {} requests to the new replicas failed, compared with {:.1}% of the last {} to the previous release",
                new.percent(), new.total, old.percent(), old.total
            )
        })
    }
}
