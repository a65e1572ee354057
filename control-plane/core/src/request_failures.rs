//! Decides whether a workload is failing its requests. The window is a number of requests and not a time, so that the
//! decision works at any request rate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::ingress::has_route;
use crate::state::{AlertSubject, State};

/// A window has the fewest intervals that contain this many requests, which also bounds its length.
const WINDOW_REQUESTS: u64 = 20;
const WINDOW_AGE_MAX: Span = Span::secs(3 * 3600);
/// A higher share of 5xx responses is a failure.
const ERROR_PERCENT: u64 = 5;
/// Fewer errors may be chance.
const ERRORS_MIN: u64 = 5;
/// This many errors suffice if they are at least half of the responses.
const MAJORITY_ERRORS_MIN: u64 = 3;
/// How long one burst of errors counts. It is shorter than the duration of the default alert.
const BURST_COUNTS_FOR: Span = Span::secs(180);

/// The latest requests of a workload that is failing them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestFailures {
    pub requests: u64,
    /// The number of 5xx responses.
    pub errors: u64,
    /// The end of the last interval whose requests succeeded, if one was observed.
    pub last_good_at: Option<Timestamp>,
    /// The end of the first failing interval after `last_good_at`.
    pub since: Option<Timestamp>,
    pub last_error_at: Timestamp,
}

impl RequestFailures {
    pub fn percent(&self) -> f64 {
        self.errors as f64 * 100.0 / self.requests as f64
    }
}

/// The responses of a workload between two observations.
#[derive(Debug, Clone, Copy)]
pub struct Responses {
    pub requests: u64,
    pub errors: u64,
}

impl Responses {
    fn is_bad(self) -> bool {
        self.errors.saturating_mul(100) > self.requests.saturating_mul(ERROR_PERCENT)
    }
}

#[derive(Debug, Default)]
struct Window {
    /// The intervals that had requests, newest first.
    intervals: VecDeque<(Timestamp, Responses)>,
    last_good_at: Option<Timestamp>,
    bad_since: Option<Timestamp>,
    /// The workload's stable release at the last observation.
    release: Option<u64>,
}

impl Window {
    fn add(&mut self, responses: Responses, now: Timestamp) {
        if responses.is_bad() {
            self.bad_since.get_or_insert(now);
        } else {
            self.last_good_at = Some(now);
            self.bad_since = None;
        }
        self.intervals.push_front((now, responses));
        let mut requests = 0_u64;
        let mut length = 0;
        while requests < WINDOW_REQUESTS && length < self.intervals.len() {
            requests = requests.saturating_add(self.intervals[length].1.requests);
            length += 1;
        }
        self.intervals.truncate(length);
    }

    fn failures(&self, now: Timestamp) -> Option<RequestFailures> {
        let recent = || {
            self.intervals
                .iter()
                .filter(|(at, _)| *at <= now && now.since(*at) < WINDOW_AGE_MAX)
        };
        let mut error_times = recent()
            .filter(|(_, seen)| seen.errors > 0)
            .map(|(at, _)| *at);
        let last_error_at = error_times.next()?;
        let first_error_at = error_times.next_back().unwrap_or(last_error_at);
        let requests = recent()
            .map(|(_, seen)| seen.requests)
            .fold(0, u64::saturating_add);
        let errors = recent()
            .map(|(_, seen)| seen.errors)
            .fold(0, u64::saturating_add);
        let needed = if errors >= requests.div_ceil(2) {
            MAJORITY_ERRORS_MIN
        } else {
            ERRORS_MIN
        };
        // Errors that came far apart count for longer, so that the failure lasts until the next request.
        let is_current =
            now.since(last_error_at) < BURST_COUNTS_FOR.max(last_error_at.since(first_error_at));
        (is_current && errors >= needed && Responses { requests, errors }.is_bad()).then_some(
            RequestFailures {
                requests,
                errors,
                last_good_at: self.last_good_at,
                since: self.bad_since,
                last_error_at,
            },
        )
    }
}

/// A server's memory of the latest responses of each workload.
#[derive(Debug, Default)]
pub struct RequestWindows(BTreeMap<WorkloadKey, Window>);

impl RequestWindows {
    /// Returns the workloads with a fired alert, and without a good response to show a recovery. One whose new
    /// release has no route is left out, because it can no longer get that response.
    pub fn unrecovered(&self, state: &State) -> BTreeSet<WorkloadKey> {
        let alerts = state.alerts.active.iter().filter_map(|(alert, row)| {
            let AlertSubject::Workload(key) = &alert.subject else {
                return None;
            };
            let has_served = self
                .0
                .get(key)
                .is_some_and(|window| window.bad_since.is_none());
            let fired_at = row.alert.fired_at?;
            let record = state.release_record(key, state.workload(key)?.release);
            let has_changed = record.is_none_or(|record| record.ran_at > Some(fired_at));
            let has_lost_route = has_changed && !has_route(state, key);
            (!has_served && !has_lost_route).then(|| key.clone())
        });
        alerts.collect()
    }

    /// Adds the responses since the previous call, and returns the workloads that are failing.
    pub fn advance<'a>(
        &mut self,
        state: &State,
        responses: impl Iterator<Item = (&'a WorkloadKey, Responses)>,
        now: Timestamp,
    ) -> BTreeMap<WorkloadKey, RequestFailures> {
        for (key, responses) in responses.filter(|(_, responses)| responses.requests > 0) {
            self.0.entry(key.clone()).or_default().add(responses, now);
        }
        self.0
            .retain(|key, _| state.workload(key).is_some_and(|row| !row.stopped));
        let mut failing = BTreeMap::new();
        for (key, window) in &mut self.0 {
            let release = state.workload(key).and_then(|row| row.stable);
            // The errors of a replaced release say nothing about its successor.
            let is_same = window
                .release
                .zip(release)
                .is_some_and(|(old, new)| state.are_equivalent(key, old, new));
            if window.release != release
                && !is_same
                && window.bad_since.is_some_and(|since| since < now)
            {
                window.intervals.clear();
            }
            window.release = release;
            failing.extend(window.failures(now).map(|found| (key.clone(), found)));
        }
        failing
    }
}
