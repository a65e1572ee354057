//! One server's circuit breakers, for requests to the leader, to agents and to webhooks.
//!
//! After a downstream fails repeatedly, requests to it fail fast and a single probe is let through. Only downstreams
//! with recorded failures are tracked.

pub mod breaker;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::{Name, NodeId, Span};
use optimus_core::state::{ApplyResult, Proposal, State};
use parking_lot::{Mutex, MutexGuard};
use prometheus::{IntGaugeVec, Opts};
use tokio::sync::watch;

use crate::breakers::breaker::{Breaker, BreakerOpen, BreakerState};
use crate::metric_registry::Registry;
use crate::store::{Consensus, ConsensusStatus, ProposeError, Store};

/// The target of a request. Each leader has its own breaker, because one leader's failures say nothing about the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Downstream {
    /// The leader's Raft id, or `None` while there is no leader.
    Leader(Option<u64>),
    Agent(NodeId),
    Webhook(Name),
}

impl Downstream {
    /// The metric label. Ids are not used, because their cardinality is unbounded.
    fn kind(&self) -> &'static str {
        match self {
            Downstream::Leader(_) => "leader",
            Downstream::Agent(_) => "agent",
            Downstream::Webhook(_) => "webhook",
        }
    }
}

impl fmt::Display for Downstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Downstream::Leader(Some(id)) => write!(f, "leader/{id}"),
            Downstream::Leader(None) => f.write_str("leader"),
            Downstream::Agent(id) => write!(f, "agent/{id}"),
            Downstream::Webhook(name) => write!(f, "webhook/{name}"),
        }
    }
}

/// The set of circuit breakers, keyed by downstream.
pub struct Breakers {
    clock: Arc<dyn Clock>,
    breakers: Mutex<BTreeMap<Downstream, Breaker>>,
    open_gauge: IntGaugeVec,
}

impl Breakers {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let open = IntGaugeVec::new(
            Opts::new(
                "optimus_breakers_open",
                "Circuit breakers that are not closed, by downstream.",
            ),
            &["of"],
        );
        Breakers {
            clock,
            breakers: Mutex::default(),
            open_gauge: open.expect("the metric name and label are valid constants"),
        }
    }

    /// # Errors
    /// Fails if the metric name is already registered.
    pub fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        registry.register(Box::new(self.open_gauge.clone()))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Downstream, Breaker>> {
        self.breakers.lock()
    }

    /// Checks whether a request may be sent now. If so, report its result with [`Breakers::record`].
    ///
    /// # Errors
    /// Returns the time to wait if the breaker is open.
    pub fn try_acquire(&self, target: &Downstream) -> Result<(), Duration> {
        let mut breakers = self.lock();
        match breakers.get_mut(target) {
            None => Ok(()),
            Some(breaker) => breaker
                .try_acquire(self.clock.monotonic())
                .map_err(|BreakerOpen(pause)| pause),
        }
    }

    /// Like [`Breakers::try_acquire`], for callers that may be cancelled before the response arrives.
    ///
    /// # Errors
    /// Returns the time to wait if the breaker is open.
    pub fn try_acquire_permit<'a>(
        &'a self,
        target: &'a Downstream,
    ) -> Result<BreakerPermit<'a>, Duration> {
        self.try_acquire(target)?;
        Ok(BreakerPermit {
            breakers: self,
            downstream: Some(target),
        })
    }

    /// Records whether the downstream responded.
    pub fn record(&self, of: &Downstream, responded: bool) {
        let mut breakers = self.lock();
        if responded && !breakers.contains_key(of) {
            return;
        }
        let breaker = breakers.entry(of.clone()).or_default();
        let before = breaker.state();
        breaker.record(responded, self.clock.monotonic());
        let after = breaker.state();
        if before != after {
            tracing::info!(of = %of, from = before.as_str(), to = after.as_str(), "circuit breaker changed state");
        }
        if breaker.is_healthy() {
            breakers.remove(of);
        }
        // Drop the breakers of former leaders.
        if let Downstream::Leader(_) = of {
            breakers.retain(|other, _| !matches!(other, Downstream::Leader(_)) || other == of);
        }
        self.update_gauge(&breakers, of.kind());
    }

    /// Discards the failures recorded for a downstream.
    pub fn reset(&self, target: &Downstream) {
        let mut breakers = self.lock();
        if breakers.remove(target).is_some() {
            self.update_gauge(&breakers, target.kind());
        }
    }

    fn update_gauge(&self, breakers: &BTreeMap<Downstream, Breaker>, kind: &str) {
        let open = breakers
            .iter()
            .filter(|(target, breaker)| {
                target.kind() == kind && breaker.state() != BreakerState::Closed
            })
            .count();
        self.open_gauge.with_label_values(&[kind]).set(open as i64);
    }

    /// Returns the breakers that are not closed.
    pub fn open(&self) -> Vec<(Downstream, BreakerState)> {
        self.lock()
            .iter()
            .map(|(target, breaker)| (target.clone(), breaker.state()))
            .filter(|(_, state)| *state != BreakerState::Closed)
            .collect()
    }
}

/// Permission for one request. If it is dropped without a result, the next caller may probe immediately, because
/// requests are cancelled whenever their clients give up.
pub struct BreakerPermit<'a> {
    breakers: &'a Breakers,
    downstream: Option<&'a Downstream>,
}

impl BreakerPermit<'_> {
    pub fn record(mut self, responded: bool) {
        if let Some(target) = self.downstream.take() {
            self.breakers.record(target, responded);
        }
    }
}

impl Drop for BreakerPermit<'_> {
    fn drop(&mut self) {
        let Some(target) = self.downstream else {
            return;
        };
        if let Some(breaker) = self.breakers.lock().get_mut(target) {
            breaker.abandon(self.breakers.clock.monotonic());
        }
    }
}

/// Wraps a store so that requests to the leader pass through a circuit breaker. Used for user requests, which can be
/// numerous.
pub fn guarded(store: &Store, breakers: Arc<Breakers>) -> Store {
    let server = store.status().server;
    store.wrapped(|inner| {
        Arc::new(GuardedConsensus {
            inner,
            breakers,
            server,
        })
    })
}

struct GuardedConsensus {
    inner: Arc<dyn Consensus>,
    breakers: Arc<Breakers>,
    /// This server's Raft id.
    server: u64,
}

impl GuardedConsensus {
    /// Sends a request to the leader if its breaker allows it. On the leader itself, the breaker is bypassed.
    async fn with_breaker<T>(
        &self,
        request: impl Future<Output = Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        let leader = self.inner.leader();
        if leader == Some(self.server) {
            return request.await;
        }
        let leader = Downstream::Leader(leader);
        let permit =
            self.breakers
                .try_acquire_permit(&leader)
                .map_err(|pause| ProposeError::NoLeader {
                    retry_after: Span::from(pause),
                })?;
        let result = request.await;
        // "Overloaded" and "stopping" count as responses.
        let no_response = matches!(
            result,
            Err(ProposeError::NoLeader { .. }
                | ProposeError::Unknown { .. }
                | ProposeError::TimedOut(_))
        );
        permit.record(!no_response);
        result
    }
}

impl Consensus for GuardedConsensus {
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        Box::pin(self.with_breaker(self.inner.propose(proposal)))
    }
    fn propose_as_leader(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        self.inner.propose_as_leader(proposal)
    }
    fn is_up_to_date(&self) -> bool {
        self.inner.is_up_to_date()
    }
    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
        Box::pin(self.with_breaker(self.inner.linearizable()))
    }
    fn state(&self) -> Arc<State> {
        self.inner.state()
    }
    fn states_after(&self, after: u64) -> Vec<Arc<State>> {
        self.inner.states_after(after)
    }
    fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied()
    }
    fn status(&self) -> ConsensusStatus {
        self.inner.status()
    }
    fn leader(&self) -> Option<u64> {
        self.inner.leader()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::breakers::breaker::{FAILURE_THRESHOLD, PAUSE};
    use futures_util::FutureExt as _;
    use optimus_common::Timestamp;
    use optimus_common::env::Env;
    use optimus_host::env::HostEnv;

    use super::*;

    /// Fake follower whose leader never responds.
    struct SilentLeader(std::sync::atomic::AtomicU32, std::sync::atomic::AtomicU64);
    impl Consensus for SilentLeader {
        fn propose(
            &self,
            _: Proposal,
        ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
            Box::pin(async { Ok(ApplyResult::Done { index: 1 }) })
        }
        fn linearizable(
            &self,
        ) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
            Box::pin(async {
                self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                tokio::task::yield_now().await;
                Err(ProposeError::NoLeader {
                    retry_after: Span::secs(1),
                })
            })
        }
        fn state(&self) -> Arc<State> {
            Arc::default()
        }
        fn applied(&self) -> watch::Receiver<u64> {
            watch::channel(0).1
        }
        fn status(&self) -> ConsensusStatus {
            ConsensusStatus {
                leader: Some(self.1.load(std::sync::atomic::Ordering::Relaxed)),
                ..ConsensusStatus::default()
            }
        }
    }

    #[tokio::test]
    async fn breaker_opens_for_an_unresponsive_leader() {
        let env = HostEnv::new();
        let silent = Arc::new(SilentLeader(Default::default(), 2.into()));
        let breakers = Arc::new(Breakers::new(env.clock.clone()));
        breakers.register(&Registry::new()).unwrap();
        let store = guarded(&Store::new(silent.clone(), env), breakers.clone());
        for _ in 0..3 * FAILURE_THRESHOLD {
            assert!(matches!(
                store.read_barrier().await,
                Err(ProposeError::NoLeader { .. })
            ));
        }
        assert_eq!(
            silent.0.load(std::sync::atomic::Ordering::Relaxed),
            FAILURE_THRESHOLD,
            "an open breaker must not let requests through"
        );
        assert_eq!(
            breakers.open(),
            [(Downstream::Leader(Some(2)), BreakerState::Open)]
        );
        // A new leader is tried immediately.
        silent.1.store(3, std::sync::atomic::Ordering::Relaxed);
        assert!(store.read_barrier().await.is_err());
        assert_eq!(
            silent.0.load(std::sync::atomic::Ordering::Relaxed),
            FAILURE_THRESHOLD + 1
        );
        assert!(breakers.open().is_empty());
    }

    /// A clock that advances only when it is set, in seconds.
    #[derive(Default)]
    struct ManualClock(std::sync::atomic::AtomicU64);
    impl Clock for ManualClock {
        fn now(&self) -> Timestamp {
            Timestamp(0)
        }
        fn monotonic(&self) -> Duration {
            Duration::from_secs(self.0.load(std::sync::atomic::Ordering::Relaxed))
        }
        fn sleep(&self, _: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn cancelled_probe_does_not_block_other_requests() {
        let clock = Arc::new(ManualClock::default());
        let env = Env {
            clock: clock.clone(),
            ..HostEnv::new()
        };
        let breakers = Arc::new(Breakers::new(env.clock.clone()));
        let store = guarded(
            &Store::new(Arc::new(SilentLeader(Default::default(), 2.into())), env),
            breakers.clone(),
        );
        for _ in 0..FAILURE_THRESHOLD {
            assert!(store.read_barrier().await.is_err());
        }
        assert_eq!(
            breakers.open(),
            [(Downstream::Leader(Some(2)), BreakerState::Open)]
        );
        clock
            .0
            .store(PAUSE.as_secs(), std::sync::atomic::Ordering::Relaxed);
        for _ in 0..3 {
            assert!(
                store.read_barrier().now_or_never().is_none(),
                "a cancelled probe must not block the next request"
            );
        }
    }
}
