//! Acknowledges routing tables for all of this server's proxies, as one router of the endpoint protocol.
//!
//! The server proposes the lowest generation that its proxies serve, so the number of writes does not depend on the
//! number of proxies. It writes only when something may be waiting, or when its router row is about to expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::routing::Traffic;
use optimus_common::{AllocId, Span, WorkloadKey};
use optimus_core::endpoints::{PROXY_ROUTER_PREFIX, ROUTER_TIMEOUT};
use optimus_core::routing_table::awaited_generation;
use optimus_core::state::{ApplyResult, Command, Sample, State};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::gateway::Shared;

/// Minimum time between two proposals.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two passes, so that the acknowledgements of many proxies are handled together.
const PASS_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between proposals of canary counts, and before the retry of a failed proposal.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which the router row is refreshed, one minute before it expires.
const REFRESH_AFTER: Span = Span(ROUTER_TIMEOUT.0 - 60_000);
/// Maximum number of releases with pending canary counts. Counts for further releases are dropped.
const SAMPLES_MAX: usize = 1000;

/// The acknowledgements and canary counts of this server's proxies.
#[derive(Default)]
pub(super) struct Acks {
    next_id: AtomicU64,
    /// The generation that each session's proxy serves; 0 until it has acknowledged one.
    generations: Mutex<BTreeMap<u64, u64>>,
    /// Counts by workload and release. The analysis compares releases, so one replica stands for all of its release.
    samples: Mutex<BTreeMap<(WorkloadKey, u64), (AllocId, Sample)>>,
    changed: Notify,
}

impl Acks {
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub fn set_connected(&self, session: u64, is_connected: bool) {
        let mut generations = self.generations.lock();
        if is_connected {
            generations.insert(session, 0);
        } else if generations.remove(&session).is_none() {
            return;
        }
        self.changed.notify_one();
    }

    pub fn has_proxies(&self) -> bool {
        !self.generations.lock().is_empty()
    }

    pub fn acknowledge(&self, session: u64, generation: u64) {
        if let Some(served) = self
            .generations
            .lock()
            .get_mut(&session)
            .filter(|served| **served != generation)
        {
            *served = generation;
            self.changed.notify_one();
        }
    }

    /// Adds the requests to the replicas of deployments that are comparing two releases.
    pub fn count_canary_traffic(&self, traffic: &[Traffic], state: &State) {
        let mut samples = self.samples.lock();
        for Traffic { alloc, counts, .. } in traffic {
            let Some(alloc) = alloc.and_then(|id| state.allocs.get(&id)) else {
                continue;
            };
            let deployment = state
                .workload(&alloc.key)
                .and_then(|workload| state.deployments.get(&workload.deployment?));
            let is_compared = deployment.is_some_and(|row| {
                row.keeps_old()
                    && matches!(
                        row.phase,
                        DeploymentPhase::Baking | DeploymentPhase::Promoting
                    )
            });
            if !is_compared || counts.requests() == 0 {
                continue;
            }
            let release = (alloc.key.clone(), alloc.release);
            if samples.len() < SAMPLES_MAX || samples.contains_key(&release) {
                let sample = Sample {
                    requests: counts.requests(),
                    errors: counts.errors(),
                    latency: counts.latency.to_vec(),
                };
                samples
                    .entry(release)
                    .or_insert_with(|| (alloc.id, Sample::default()))
                    .1
                    .add(&sample);
            }
        }
    }
}

/// The inputs of the decision to acknowledge.
#[derive(Debug, Clone, Copy)]
struct RouterStatus {
    /// The generation and age of this server's router row, unless it has expired.
    row: Option<(u64, Span)>,
    /// The lowest generation that a connected proxy serves. `None` if no proxy is connected.
    served: Option<u64>,
    /// The highest generation that a deployment or an ACME order may be waiting for.
    awaited: u64,
    /// Whether the cluster has a workload with ports or a pending challenge.
    is_needed: bool,
}

impl RouterStatus {
    /// Returns the generation to acknowledge now, if any.
    fn due(self) -> Option<u64> {
        let Some((recorded, age)) = self.row else {
            return self.served.filter(|_| self.is_needed);
        };
        // A row cannot be removed. Without proxies, it follows every change until it expires, so that nothing waits for it.
        let served = self.served.unwrap_or(self.awaited);
        let is_awaited = recorded < served.min(self.awaited);
        let is_expiring = self.served.is_some() && self.is_needed && age >= REFRESH_AFTER;
        (is_awaited || is_expiring).then_some(served.max(recorded))
    }
}

/// Proposes acknowledgements, canary counts and rollbacks for failing requests until the gateway stops.
pub async fn run(shared: Arc<Shared>) {
    let acks = &shared.proxies.acks;
    let clock = &shared.store.env.clock;
    let mut router = Router {
        name: format!("{PROXY_ROUTER_PREFIX}{}", shared.identity.server()),
        ..Router::default()
    };
    let mut applied = shared.store.applied();
    let passes = async {
        loop {
            applied.mark_unchanged();
            let pause = match router.next_command(&shared) {
                Some(command) => propose(&shared, command).await,
                None => PASS_INTERVAL,
            };
            clock.sleep(pause).await;
            tokio::select! {
                () = acks.changed.notified() => {}
                changed = applied.changed() => if changed.is_err() { return },
                () = clock.sleep(COUNT_INTERVAL) => {}
            }
        }
    };
    tokio::select! {
        () = shared.stop.cancelled() => {}
        () = passes => {}
        () = super::error_watch::run(&shared) => {}
    }
}

/// Returns the pause before the next pass. Counts are not proposed again, because a failed proposal may still take effect.
async fn propose(shared: &Shared, command: Command) -> Duration {
    match shared.store.propose(command).await {
        Ok(ApplyResult::Refused(refusal)) => {
            tracing::warn!(%refusal, "the proxies' acknowledgement was rejected")
        }
        Ok(_) => return PROPOSAL_INTERVAL,
        Err(error) => {
            tracing::debug!(%error, "failed to commit the proxies' acknowledgement; retrying")
        }
    }
    COUNT_INTERVAL
}

#[derive(Default)]
struct Router {
    name: String,
    /// The state up to which `awaited` is computed.
    seen: Option<Arc<State>>,
    awaited: u64,
    /// The monotonic time from which the next canary counts may be proposed.
    count_at: Duration,
}

impl Router {
    fn next_command(&mut self, shared: &Shared) -> Option<Command> {
        let acks = &shared.proxies.acks;
        let clock = &shared.store.env.clock;
        let state = shared.store.state();
        let served = acks.generations.lock().values().min().copied();
        let row = state
            .routers
            .get(&self.name)
            .map(|row| (row.generation, clock.now().since(row.acked_at)));
        let row = row.filter(|(_, age)| *age < ROUTER_TIMEOUT);
        if state.is_in_recovery_hold() || (served.is_none() && row.is_none()) {
            acks.samples.lock().clear();
            self.seen = None;
            self.awaited = 0;
            return None;
        }
        let before = self.seen.replace(state.clone()).unwrap_or_default();
        self.awaited = self.awaited.max(awaited_generation(&before, &state));
        let due = RouterStatus {
            row,
            served,
            awaited: self.awaited,
            is_needed: shared.proxies.table.is_needed(),
        }
        .due();
        let mut samples = acks.samples.lock();
        if samples.is_empty() || clock.monotonic() < self.count_at {
            return due.map(|generation| Command::AckEndpoints {
                router: self.name.clone(),
                generation,
            });
        }
        self.count_at = clock.monotonic() + COUNT_INTERVAL;
        let generation = due.or(row.map(|(generation, _)| generation)).or(served)?;
        Some(Command::CountTraffic {
            router: self.name.clone(),
            generation,
            counts: std::mem::take(&mut *samples).into_values().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgement_is_due_only_when_awaited_or_expiring() {
        let fresh = Some((10, Span::secs(1)));
        let old = Some((10, REFRESH_AFTER));
        for (case, row, served, awaited, is_needed, due) in [
            (
                "the first proxy registers the router",
                None,
                Some(7),
                5,
                true,
                Some(7),
            ),
            (
                "a cluster without ports needs no router",
                None,
                Some(7),
                5,
                false,
                None,
            ),
            (
                "a server without proxies is no router",
                None,
                None,
                5,
                true,
                None,
            ),
            (
                "all proxies serve a change",
                fresh,
                Some(12),
                12,
                true,
                Some(12),
            ),
            ("one proxy lags", fresh, Some(10), 12, true, None),
            (
                "a new proxy has no table yet",
                fresh,
                Some(0),
                12,
                true,
                None,
            ),
            (
                "nothing waits for the change",
                fresh,
                Some(12),
                10,
                true,
                None,
            ),
            ("the last proxy has left", fresh, None, 12, true, Some(12)),
            (
                "a live row is awaited even without ports",
                fresh,
                Some(12),
                12,
                false,
                Some(12),
            ),
            (
                "the row is about to expire",
                old,
                Some(10),
                10,
                true,
                Some(10),
            ),
            (
                "the row expires without ports",
                old,
                Some(10),
                10,
                false,
                None,
            ),
            ("the row expires without proxies", old, None, 10, true, None),
        ] {
            assert_eq!(
                RouterStatus {
                    row,
                    served,
                    awaited,
                    is_needed
                }
                .due(),
                due,
                "{case}"
            );
        }
    }
}
