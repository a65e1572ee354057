//! Counts the requests that this server's proxies report, and collects all servers' counts into a [`RequestHistory`].

use std::sync::Arc;

use optimus_common::Timestamp;
use optimus_common::routing::Traffic;
use optimus_core::state::State;
use parking_lot::Mutex;

use crate::telemetry::requests::{RequestCounters, RequestHistory};

/// This server's request counters and history.
pub(super) struct RequestStore {
    counters: Mutex<RequestCounters>,
    history: Mutex<Arc<RequestHistory>>,
}

impl RequestStore {
    pub fn new(server: u64, now: Timestamp) -> Self {
        let counters = RequestCounters {
            server,
            started_at: now,
            workloads: Default::default(),
        };
        let mut history = RequestHistory::default();
        history.record(now, counters.clone());
        RequestStore {
            counters: Mutex::new(counters),
            history: Mutex::new(Arc::new(history)),
        }
    }

    /// Adds a proxy's counts. Those of unknown workloads are ignored.
    pub fn count(&self, traffic: &[Traffic], state: &State) {
        let mut counters = self.counters.lock();
        for row in traffic
            .iter()
            .filter(|row| state.workloads.contains_key(&row.service))
        {
            counters.add(&row.service, &row.counts);
        }
    }

    pub fn counters(&self) -> RequestCounters {
        self.counters.lock().clone()
    }

    /// Records this server's newest counts at `now` and returns the history. Other servers' counts lag by up to a step.
    pub fn updated_history(&self, now: Timestamp) -> Arc<RequestHistory> {
        // The counters are read under the history's lock, so that they are recorded in order.
        let mut history = self.history.lock();
        Arc::make_mut(&mut history).record(now, self.counters());
        history.clone()
    }

    /// Records the other servers' counts for the step that contains `began`, and drops what has expired by `now`.
    pub fn close_step(
        &self,
        began: Timestamp,
        now: Timestamp,
        remote: &[RequestCounters],
        state: &State,
    ) {
        self.counters
            .lock()
            .workloads
            .retain(|key, _| state.workloads.contains_key(key));
        let me = self.counters.lock().server;
        let mut history = self.history.lock();
        let history = Arc::make_mut(&mut history);
        remote
            .iter()
            .for_each(|counters| history.record(began, counters.clone()));
        history.prune(
            now,
            |key| state.workloads.contains_key(key),
            |server| server == me || state.servers.contains_key(&server),
        );
    }
}
