//! Request counts that routers report for a deployment, which canary analysis compares.

use serde::{Deserialize, Serialize};

/// Maximum number of latency buckets stored.
pub const LATENCY_BUCKETS: usize = 32;

/// Request counts for one side since the step began.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub requests: u64,
    /// Requests that ended in a server error or got no response.
    pub errors: u64,
    /// Latency histogram, from fast to slow. Both sides use the same buckets.
    pub latency: Vec<u64>,
}

impl Sample {
    /// Adds the counts of `more`, saturating on overflow.
    pub fn add(&mut self, more: &Sample) {
        self.requests = self.requests.saturating_add(more.requests);
        self.errors = self.errors.saturating_add(more.errors);
        let buckets = self
            .latency
            .len()
            .max(more.latency.len())
            .min(LATENCY_BUCKETS);
        self.latency.resize(buckets, 0);
        for (sum, count) in self.latency.iter_mut().zip(&more.latency) {
            *sum = sum.saturating_add(*count);
        }
    }
}

/// Samples of the new and old replicas over the same period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub new: Sample,
    pub old: Sample,
}
