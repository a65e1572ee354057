//! The leader task that obtains and renews the ingress's certificates from an ACME CA.
//!
//! [`optimus_core::ingress::orders`] decides what to order. Each order is a background job. Only its challenge and its
//! outcome are replicated, so a new leader starts an interrupted order again.

mod dns;
mod dns01;
mod order;
mod protocol;
mod renewal_info;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::Timestamp;
use optimus_core::ingress::orders;
use optimus_core::state::{AcmeSettings, State};
use tokio::task::{AbortHandle, JoinSet};

use self::order::{OrderJob, commit};
use self::renewal_info::RenewalChecks;
use super::driver::{LeaderTask, NextPass, Ownership, Wake};
use crate::identity::Identity;
use crate::store::Store;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Each pass derives the hosts of all workloads, so a busy cluster runs it at most this often.
const COALESCE: Duration = Duration::from_millis(500);

/// The delay before the removal of a TXT record is tried again.
const REMOVAL_RETRY: Duration = Duration::from_secs(300);

/// Runs one job for each order in progress.
pub struct AcmeTask {
    identity: Arc<Identity>,
    /// The settings that the running orders use.
    settings: AcmeSettings,
    /// Makes concurrent orders share one new account.
    account_lock: Arc<tokio::sync::Mutex<()>>,
    /// The order or record removal of each host. They exclude each other, because a new order may reuse the record.
    running: BTreeMap<String, AbortHandle>,
    /// The monotonic time of each recent attempt to remove a TXT record, by its value and time of creation.
    removals: BTreeMap<(String, Timestamp), Duration>,
    renewal_checks: RenewalChecks,
    jobs: JoinSet<()>,
}

impl AcmeTask {
    pub fn new(identity: Arc<Identity>) -> Self {
        AcmeTask {
            identity,
            settings: AcmeSettings::default(),
            account_lock: Arc::default(),
            running: BTreeMap::new(),
            removals: BTreeMap::new(),
            renewal_checks: RenewalChecks::default(),
            jobs: JoinSet::new(),
        }
    }

    /// Starts to remove the TXT records of orders that have ended, including those of previous leaders.
    fn remove_records(&mut self, store: &Store, state: &State) {
        let now = store.env.clock.monotonic();
        self.removals.retain(|_, at| now < *at + REMOVAL_RETRY);
        for record in &state.ingress.challenge_records {
            let id = (record.value.clone(), record.created_at);
            // One removal runs even while orders use all their slots.
            if self.running.len() > orders::CONCURRENT_ORDERS_MAX {
                break;
            }
            if self.running.contains_key(&record.host) || self.removals.contains_key(&id) {
                continue;
            }
            self.removals.insert(id, now);
            let job = dns01::remove(store.clone(), self.identity.clone(), record.clone());
            self.running
                .insert(record.host.clone(), self.jobs.spawn(job));
        }
    }
}

impl LeaderTask for AcmeTask {
    const NAME: &'static str = "ACME";
    const WAKE: Wake = Wake::StateChange { coalesce: COALESCE };
    const PERIOD: Duration = MAX_POLL_INTERVAL;
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    const OWNERSHIP: Ownership = Ownership::Required;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        // This comes before the state is read, so that the state includes the outcome of every finished order.
        self.running.retain(|_, job| !job.is_finished());
        let state = store.state();
        let now = store.env.clock.now();
        if self.settings != state.ingress.settings.acme {
            self.reset();
            self.settings = state.ingress.settings.acme.clone();
        }
        let plan = orders::plan(&state, &self.running.keys().cloned().collect(), now);
        for (host, validation) in plan.start {
            let job = OrderJob {
                store: store.clone(),
                identity: self.identity.clone(),
                account_lock: self.account_lock.clone(),
                settings: self.settings.clone(),
                host: host.clone(),
                validation,
            };
            self.running.insert(host, self.jobs.spawn(job.run()));
        }
        self.remove_records(store, &state);
        self.renewal_checks.start_due(store, &mut self.jobs);
        for change in plan.cleanup {
            if let Err(error) = commit(store, change).await {
                tracing::debug!(error, "failed to remove unused ACME state");
                break;
            }
        }
        NextPass::by_deadline(plan.next_due, now, MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    fn reset(&mut self) {
        self.jobs.abort_all();
        self.running.clear();
        self.removals.clear();
        self.renewal_checks = RenewalChecks::default();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<()>> {
        Some(&mut self.jobs)
    }
}
