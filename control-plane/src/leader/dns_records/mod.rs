//! The leader task that keeps DNS records pointing to the healthy ingress nodes.
//!
//! [`optimus_core::ingress::dns`] decides. Each name has its own background job, so a slow one delays no other.

mod sync;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::NodeId;
use optimus_core::ingress::dns::{self, NodeHistory, Target};
use optimus_core::state::{ApplyResult, Command, IngressChange, State};
use tokio::task::{AbortHandle, JoinSet};

use super::driver::{LeaderTask, NextPass, Ownership, Wake};
use crate::identity::Identity;
use crate::store::Store;

/// The interval at which unchanged records are read back from the provider.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after the first failure. It doubles up to [`CHECK_INTERVAL`], because providers limit requests.
const FIRST_RETRY: Duration = Duration::from_secs(2);
/// The interval at which unmanaged names are resolved while an ingress node is down.
const WATCH_INTERVAL: Duration = Duration::from_secs(30);

pub struct DnsRecordTask {
    identity: Arc<Identity>,
    election: Option<Election>,
    history: NodeHistory,
    /// The latest job of each managed name.
    syncs: BTreeMap<String, Attempt<Target>>,
    /// The latest search for names that point to dead nodes.
    watch: Option<Attempt<BTreeMap<IpAddr, NodeId>>>,
    jobs: JoinSet<()>,
}

#[derive(Clone, Copy)]
struct Election {
    term: u64,
    at: Duration,
}

struct Attempt<Input> {
    input: Input,
    started_at: Duration,
    /// The number of consecutive failures before this attempt.
    failures: u32,
    job: AbortHandle,
}

impl<Input: PartialEq> Attempt<Input> {
    fn is_due_again(&self, input: &Input, interval: Duration, now: Duration) -> bool {
        self.job.is_finished() && (self.input != *input || now >= self.started_at + interval)
    }
}

impl DnsRecordTask {
    pub fn new(identity: Arc<Identity>) -> Self {
        DnsRecordTask {
            identity,
            election: None,
            history: NodeHistory::default(),
            syncs: BTreeMap::new(),
            watch: None,
            jobs: JoinSet::new(),
        }
    }

    /// Returns the time since this server was elected. A new term discards what was seen in the previous one.
    fn since_election(&mut self, term: u64, now: Duration) -> Duration {
        if self.election.is_some_and(|election| election.term != term) {
            self.reset();
        }
        let election = self.election.get_or_insert(Election { term, at: now });
        now.saturating_sub(election.at)
    }

    fn start_syncs(&mut self, store: &Store, state: &State, now: Duration) {
        for target in dns::targets(state, &self.history) {
            let stored = state.ingress.dns_records.get(&target.name);
            let has_failed = stored.is_none_or(|record| record.error.is_some())
                || stored
                    .is_some_and(|record| record.is_owned && record.addresses != target.addresses);
            let mut failures = 0;
            if let Some(last) = self.syncs.get(&target.name) {
                let mut interval = CHECK_INTERVAL;
                if has_failed && last.input == target {
                    let backoff = FIRST_RETRY.saturating_mul(2u32.saturating_pow(last.failures));
                    interval = interval.min(backoff);
                    failures = last.failures.saturating_add(1);
                }
                if !last.is_due_again(&target, interval, now) {
                    continue;
                }
            }
            let job = sync::run(store.clone(), self.identity.clone(), target.clone());
            let attempt = Attempt {
                input: target,
                started_at: now,
                failures,
                job: self.jobs.spawn(job),
            };
            self.syncs.insert(attempt.input.name.clone(), attempt);
        }
    }

    fn start_watch(&mut self, store: &Store, state: &State, now: Duration) {
        let dead = dns::dead_addresses(state);
        if dead.is_empty() && state.ingress.dead_dns_targets.is_empty() {
            self.watch.take_if(|last| last.job.is_finished());
            return;
        }
        let last = self.watch.as_ref();
        if last.is_none_or(|last| last.is_due_again(&dead, WATCH_INTERVAL, now)) {
            self.watch = Some(Attempt {
                job: self.jobs.spawn(watch::run(store.clone(), dead.clone())),
                input: dead,
                started_at: now,
                failures: 0,
            });
        }
    }

    /// Gives up the names that are no longer managed. Their records stay in the zone.
    async fn release_names(&mut self, store: &Store, state: &State) {
        let managed = dns::managed_names(&state.ingress.settings);
        for (name, attempt) in &self.syncs {
            if !managed.contains(name) {
                attempt.job.abort();
            }
        }
        self.syncs.retain(|name, _| managed.contains(name));
        let released: Vec<String> = state
            .ingress
            .dns_records
            .keys()
            .filter(|name| !managed.contains(*name))
            .cloned()
            .collect();
        for name in released {
            let change = IngressChange::SetDnsRecord { name, record: None };
            if let Err(error) = commit(store, change).await {
                tracing::debug!(error, "failed to release a DNS name");
                break;
            }
        }
    }
}

impl LeaderTask for DnsRecordTask {
    const NAME: &'static str = "DNS records";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_secs(1);
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    const OWNERSHIP: Ownership = Ownership::Required;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        let now = store.env.clock.monotonic();
        let since_election = self.since_election(store.status().term, now);
        let state = store.state();
        if state.ingress.settings.dns_records.enabled {
            self.history.observe(&state, since_election);
            self.start_syncs(store, &state, now);
        } else {
            self.history = NodeHistory::default();
        }
        self.start_watch(store, &state, now);
        self.release_names(store, &state).await;
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {
        self.jobs.abort_all();
        self.election = None;
        self.history = NodeHistory::default();
        self.syncs.clear();
        self.watch = None;
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<()>> {
        Some(&mut self.jobs)
    }
}

/// Commits a change, unless this server is no longer the leader.
async fn commit(store: &Store, change: IngressChange) -> Result<(), String> {
    match store.propose_as_leader(Command::Ingress(change)).await {
        Ok(ApplyResult::Refused(error)) => Err(error.to_string()),
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
