//! Summarizes how a workload responds to the requests from the ingress.

use optimus_common::Timestamp;
use optimus_common::gauge::Gauge;
use optimus_core::observation::Observation;
use optimus_core::request_failures::RequestFailures;
use optimus_core::state::{State, Workload};

use crate::problems;

const ERRORS_PERCENT: f64 = 20.0;
/// At a lower rate, a single failed request would exceed [`ERRORS_PERCENT`].
const REQUESTS_PER_SECOND_MIN: f64 = 1.0;
/// With this share of 5xx responses, a workload serves practically nothing.
const OUTAGE_PERCENT: f64 = 90.0;
/// A request that fails after this many milliseconds has timed out.
const SLOW_MS: f64 = 10_000.0;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    /// The share of 5xx responses, if it is high.
    pub error_percent: Option<f64>,
    /// The number of latest requests, if all of them got a 4xx response.
    pub rejected: Option<u64>,
    /// When a failed or rejected request was last observed.
    pub last_failure_at: Option<Timestamp>,
    /// The latest requests, if they fail or are rejected.
    pub failures: Option<RequestFailures>,
    /// Whether requests are currently completed.
    pub is_served: bool,
    pub is_slow: bool,
}

impl Traffic {
    pub fn of(state: &State, observation: Option<&Observation>, workload: &Workload) -> Self {
        let key = &workload.key;
        let record = state
            .release_record(key, workload.release)
            .filter(|_| !workload.stopped);
        // A failure lasts until a request succeeds, even if this server has seen none of the failed ones.
        let recorded_at = record
            .filter(|record| record.is_failing)
            .map(|record| record.failing_changed_at);
        // Errors from before the release took over belong to its predecessor.
        let took_over_at = record
            .filter(|record| !record.is_failing)
            .and_then(|record| record.ran_at);
        let gauge = |gauge| observation?.workloads.get(key)?.get(gauge);
        let is_busy = gauge(Gauge::RequestRate).is_some_and(|rate| rate >= REQUESTS_PER_SECOND_MIN);
        let current = gauge(Gauge::ErrorPercent);
        let failing = observation
            .and_then(|seen| seen.failing_requests.get(key))
            .filter(|seen| Some(seen.last_error_at) >= took_over_at);
        let rejected = observation.and_then(|seen| problems::rejections(seen, key));
        let failures = failing.or(rejected).copied();
        Traffic {
            error_percent: current
                .filter(|percent| is_busy && *percent >= ERRORS_PERCENT)
                .or(failing.map(|seen| seen.percent()))
                .or(recorded_at.map(|_| 100.0)),
            rejected: rejected.map(|seen| seen.requests),
            last_failure_at: failures.map(|seen| seen.last_error_at).or(recorded_at),
            failures,
            is_served: current.is_some_and(|percent| percent < OUTAGE_PERCENT),
            is_slow: gauge(Gauge::LatencyP95).is_some_and(|ms| ms >= SLOW_MS),
        }
    }

    pub fn is_failing(&self) -> bool {
        self.error_percent.is_some() || self.rejected.is_some()
    }
}
