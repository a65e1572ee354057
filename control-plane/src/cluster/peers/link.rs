//! The connection to one peer. It is dialed on demand and replaced when it breaks or goes silent.
//!
//! ```text
//!            a call                   connected                 broken
//!   idle ---------> dialing ----------------------> up ----------------> idle (redials at once if in use)
//!     ^                |  no more calls              |  silent, or new address: redial, and use the old
//!     +----------------+                             |  connection until the new one is up
//! ```
//! A single task dials, however many calls are waiting. Calls only signal to it that a connection is needed. While the
//! peer's registered address does not work, that task also tries the [`AddressHints`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use optimus_common::backoff::Backoff;
use optimus_common::env::Env;
use optimus_host::dial::dial;
use optimus_host::resolve::resolve;
use optimus_host::tls::SERVER_NAME;
use optimus_host::transport::{self, close};
use optimus_raft::{Peer, PeerError, PeerRpc};
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, Endpoint, VarInt};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::AddressHints;
use super::wire::{self, StreamError};

/// A link that has had no calls for this long is not dialed.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// Pause between attempts to reach an unresponsive peer. It is short so that a restarted server is reconnected quickly;
/// a dead one costs only a packet per attempt.
const REDIAL_INTERVAL: Duration = Duration::from_millis(80);
/// Initial and maximum backoff after a peer refuses this server or closes a connection without responding.
const REFUSED_PAUSE: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Handshake timeout. It is far longer than [`REDIAL_INTERVAL`], so attempts overlap and a slow network is not mistaken
/// for a dead one.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum number of overlapping attempts.
const ATTEMPTS_MAX: usize = 12;
/// A connection is replaced if calls go unanswered and no packet arrives for this long, and for at least two round
/// trips.
const SILENCE_THRESHOLD: Duration = Duration::from_millis(100);
/// Time without a connection after which the address hints are tried, and the pause between rounds. A hint may lead to
/// another server, which then spends a handshake on it.
const HINTS_AFTER: Duration = Duration::from_millis(200);
const HINTS_INTERVAL: Duration = Duration::from_secs(1);

/// A connection and its pooled streams. `answered` records whether it has delivered a response, because a peer that
/// rejects this server's certificate does so after the handshake has completed on this side.
#[derive(Debug)]
struct LiveConnection {
    connection: Connection,
    answered: AtomicBool,
    pool: wire::StreamPool,
}

#[derive(Debug, Default)]
struct LinkState {
    live: Option<Arc<LiveConnection>>,
    /// The number of refusals so far. `reason` describes the latest one.
    refusals: u64,
    reason: String,
}

pub(super) struct Link {
    id: u64,
    endpoint: Endpoint,
    config: quinn::ClientConfig,
    env: Env,
    address: Mutex<Arc<str>>,
    hints: Arc<AddressHints>,
    created_at: Instant,
    /// Time of the latest call, in milliseconds since `created_at`.
    last_call: AtomicU64,
    /// The connection should be replaced, because it is silent or the peer's address has changed.
    stale: AtomicBool,
    /// The peer has just connected to this server.
    peer_connected: AtomicBool,
    /// Wakes the link's task to recheck the four fields above.
    wake: Notify,
    state: watch::Sender<LinkState>,
    /// Start of the current silence while calls are waiting: the time, the connection's id and its packet count then.
    silence: Mutex<Option<(Instant, usize, u64)>>,
}

/// The reason that a dial attempt failed.
enum DialFailure {
    /// No response: the peer may be down, or the network slow.
    Silent,
    Refused(String),
}

impl Link {
    pub fn new(
        peer: &Peer,
        endpoint: Endpoint,
        config: quinn::ClientConfig,
        hints: Arc<AddressHints>,
        env: Env,
    ) -> Arc<Self> {
        Arc::new(Link {
            id: peer.id,
            endpoint,
            config,
            env,
            address: Mutex::new(peer.addr.as_str().into()),
            hints,
            created_at: Instant::now(),
            last_call: AtomicU64::new(0),
            stale: AtomicBool::new(false),
            peer_connected: AtomicBool::new(false),
            wake: Notify::new(),
            state: watch::Sender::new(LinkState::default()),
            silence: Mutex::new(None),
        })
    }

    /// Makes one call. `ttl` includes the wait for a connection.
    pub async fn call(
        &self,
        address: &str,
        kind: PeerRpc,
        body: Bytes,
        ttl: Duration,
    ) -> Result<Bytes, PeerError> {
        let limit = wire::body_max(kind);
        if body.len() > limit {
            return Err(PeerError::Refused(format!(
                "{kind:?} request of {} bytes is longer than {limit}",
                body.len()
            )));
        }
        let deadline = Instant::now() + ttl;
        self.record_call(address);
        timeout_at(deadline, self.call_with_retry(kind, body))
            .await
            .unwrap_or(Err(PeerError::Timeout))
    }

    async fn call_with_retry(&self, kind: PeerRpc, body: Bytes) -> Result<Bytes, PeerError> {
        // Raft's own requests are safe to repeat. Retrying a proposal is up to its sender.
        let mut may_retry = matches!(kind, PeerRpc::Append | PeerRpc::Vote | PeerRpc::ReadIndex);
        loop {
            let live = self.wait_for_connection().await?;
            let mut waiting = CallGuard {
                link: self,
                live: &live,
                answered: false,
            };
            let outcome = wire::exchange(&live.connection, &live.pool, kind, body.clone()).await;
            waiting.answered = true;
            drop(waiting);
            match outcome {
                Ok(response) => {
                    live.answered.store(true, Ordering::Relaxed);
                    return response;
                }
                Err(StreamError::Lost(_)) if may_retry => {
                    self.discard(&live);
                    may_retry = false;
                }
                Err(StreamError::Lost(error)) => {
                    self.discard(&live);
                    return Err(PeerError::Unreachable(
                        transport::describe_connection_error(&error),
                    ));
                }
                Err(fault @ StreamError::Abandoned) => {
                    return Err(PeerError::Unreachable(fault.to_string()));
                }
                Err(StreamError::Violation(what)) => {
                    tracing::warn!(peer = self.id, error = what, "peer violated the protocol");
                    live.connection
                        .close(VarInt::from_u32(close::PROTOCOL), what.as_bytes());
                    self.discard(&live);
                    return Err(PeerError::Unreachable(what));
                }
            }
        }
    }

    /// Waits for a connection. Fails with the reason if the peer refuses.
    async fn wait_for_connection(&self) -> Result<Arc<LiveConnection>, PeerError> {
        if let Some(live) = &self.state.borrow().live {
            return Ok(live.clone());
        }
        let mut state = self.state.subscribe();
        let refusals = state.borrow().refusals;
        self.wake.notify_one();
        match state
            .wait_for(|s| s.live.is_some() || s.refusals != refusals)
            .await
        {
            Ok(s) => s
                .live
                .clone()
                .ok_or_else(|| PeerError::NotSent(s.reason.clone())),
            Err(_) => Err(PeerError::NotSent("this server is stopping".to_owned())),
        }
    }

    fn record_call(&self, address: &str) {
        let now = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_call.store(now, Ordering::Relaxed);
        let mut held = self.address.lock();
        if **held != *address {
            tracing::info!(peer = self.id, from = %held, to = address, "peer address changed");
            *held = address.into();
            drop(held);
            self.mark_stale();
        }
    }

    /// Returns QUIC's round-trip estimate, if there is a connection.
    pub fn round_trip(&self) -> Option<Duration> {
        self.state
            .borrow()
            .live
            .as_ref()
            .map(|live| live.connection.rtt())
    }

    fn is_in_use(&self) -> bool {
        self.created_at
            .elapsed()
            .saturating_sub(Duration::from_millis(
                self.last_call.load(Ordering::Relaxed),
            ))
            < IDLE_AFTER
    }

    fn mark_stale(&self) {
        self.stale.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub fn on_peer_connected(&self) {
        self.peer_connected.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Takes a broken connection out of use.
    fn discard(&self, broken: &Arc<LiveConnection>) {
        let forgotten = self.state.send_if_modified(|state| {
            let same = state
                .live
                .as_ref()
                .is_some_and(|live| Arc::ptr_eq(live, broken));
            if same {
                state.live = None;
            }
            same
        });
        if forgotten {
            self.wake.notify_one();
        }
    }

    /// Records an abandoned call. One such call may only mean slow work at the peer, but a live peer still acknowledges
    /// packets.
    fn record_unanswered(&self, live: &LiveConnection) {
        let id = live.connection.stable_id();
        let packets = live.connection.stats().udp_rx.datagrams;
        let now = Instant::now();
        let mut silence = self.silence.lock();
        match *silence {
            Some((since, connection_id, packets_then))
                if connection_id == id && packets_then == packets =>
            {
                if now - since >= SILENCE_THRESHOLD.max(live.connection.rtt() * 2) {
                    drop(silence);
                    self.mark_stale();
                }
            }
            _ => *silence = Some((now, id, packets)),
        }
    }

    /// Maintains the connection until `stop`, then closes it.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            never = self.maintain() => match never {},
        }
        self.state.send_modify(|state| {
            if let Some(live) = state.live.take() {
                live.connection.close(
                    VarInt::from_u32(close::GOING_AWAY),
                    b"the server is stopping",
                );
            }
            state.refusals += 1;
            "this server is stopping".clone_into(&mut state.reason);
        });
    }

    async fn maintain(&self) -> std::convert::Infallible {
        let mut refusals = 0u32;
        loop {
            let live = self.state.borrow().live.clone();
            if self.is_in_use() && (live.is_none() || self.stale.load(Ordering::Acquire)) {
                let dialed = tokio::select! {
                    dialed = self.dial(&mut refusals) => dialed,
                    found = Box::pin(self.dial_hints()) => Some(found),
                };
                let Some(connection) = dialed else { continue };
                self.publish(connection);
                continue;
            }
            let broken = async {
                match &live {
                    Some(live) => live.connection.closed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.wake.notified() => {}
                error = broken => if let Some(live) = live {
                    self.on_closed(&live, &error, &mut refusals);
                },
            }
        }
    }

    fn publish(&self, connection: Connection) {
        tracing::debug!(peer = self.id, address = %connection.remote_address(), "connected to a peer");
        self.stale.store(false, Ordering::Release);
        let fresh = Arc::new(LiveConnection {
            connection,
            answered: AtomicBool::new(false),
            pool: wire::StreamPool::default(),
        });
        let mut old = None;
        self.state
            .send_modify(|state| old = state.live.replace(fresh));
        if let Some(old) = old {
            // Calls waiting on the old connection fail now, and idempotent ones are retried on the new one.
            old.connection.close(
                VarInt::from_u32(close::REPLACED),
                b"replaced by a newer connection",
            );
        }
    }

    fn on_closed(&self, live: &Arc<LiveConnection>, error: &ConnectionError, refusals: &mut u32) {
        let reason = transport::describe_connection_error(error);
        if live.answered.load(Ordering::Relaxed) {
            *refusals = 0;
            tracing::info!(peer = self.id, reason, "the connection to a peer ended");
            self.discard(live);
            return;
        }
        *refusals = refusals.saturating_add(1);
        self.discard(live);
        self.on_refused(reason, *refusals);
    }

    fn on_refused(&self, reason: String, refusals: u32) {
        if refusals == 1 {
            tracing::warn!(peer = self.id, address = %self.address(), reason, "peer refused the connection; retrying");
        } else {
            tracing::debug!(
                peer = self.id,
                reason,
                refusals,
                "peer refused the connection"
            );
        }
        self.state.send_modify(|state| {
            state.refusals += 1;
            state.reason = reason;
        });
    }

    fn address(&self) -> Arc<str> {
        self.address.lock().clone()
    }

    /// Dials until connected, or returns `None` once the link is idle. Refusals increase the backoff, and an incoming
    /// connection from the peer resets it.
    async fn dial(&self, refusals: &mut u32) -> Option<Connection> {
        let mut attempts = FuturesUnordered::new();
        let mut started = 0;
        let mut next = Instant::now()
            + if *refusals == 0 {
                Duration::ZERO
            } else {
                self.backoff(*refusals)
            };
        loop {
            tokio::select! {
                biased;
                Some(done) = attempts.next() => match done {
                    Ok(connection) => return Some(connection),
                    Err(DialFailure::Silent) => {}
                    Err(DialFailure::Refused(reason)) => {
                        *refusals = refusals.saturating_add(1);
                        self.on_refused(reason, *refusals);
                        next = Instant::now() + self.backoff(*refusals);
                    }
                },
                () = tokio::time::sleep_until(next), if attempts.len() < ATTEMPTS_MAX => {
                    if self.is_in_use() {
                        attempts.push(self.attempt(started));
                        started += 1;
                    } else if attempts.is_empty() {
                        return None;
                    }
                    next = Instant::now() + self.backoff(*refusals);
                }
                () = self.wake.notified() => if self.peer_connected.swap(false, Ordering::AcqRel) {
                    *refusals = 0;
                    next = Instant::now();
                },
            }
        }
    }

    /// Tries the address hints until one leads to the peer. Failures are expected, because most hints are for other peers.
    async fn dial_hints(&self) -> Connection {
        tokio::time::sleep(HINTS_AFTER).await;
        loop {
            let candidates = self.hints.candidates(self.id, &self.address());
            let mut attempts = FuturesUnordered::new();
            for address in &candidates {
                attempts.push(dial(
                    &self.endpoint,
                    self.config.clone(),
                    address,
                    ATTEMPT_TIMEOUT,
                ));
            }
            while let Some(result) = attempts.next().await {
                if let Ok(connection) = result {
                    tracing::info!(peer = self.id, address = %connection.remote_address(), "found a peer at another address");
                    return connection;
                }
            }
            tokio::time::sleep(HINTS_INTERVAL).await;
        }
    }

    fn backoff(&self, refusals: u32) -> Duration {
        let pause = match refusals {
            0 => REDIAL_INTERVAL,
            n => REFUSED_PAUSE.delay(n - 1),
        };
        pause.mul_f64(0.75 + self.env.random_fraction() / 2.0)
    }

    async fn attempt(&self, number: usize) -> Result<Connection, DialFailure> {
        let connect = async {
            let address = self.address();
            let target = self
                .resolve(&address, number)
                .await
                .map_err(DialFailure::Refused)?;
            let connecting = self
                .endpoint
                .connect_with(self.config.clone(), target, SERVER_NAME);
            connecting
                .map_err(|e| DialFailure::Refused(format!("{address}: {e}")))?
                .await
                .map_err(|e| match e {
                    ConnectionError::TimedOut => DialFailure::Silent,
                    other => DialFailure::Refused(format!(
                        "{address}: {}",
                        transport::describe_connection_error(&other)
                    )),
                })
        };
        timeout(ATTEMPT_TIMEOUT, connect)
            .await
            .unwrap_or(Err(DialFailure::Silent))
    }

    /// Resolves the address for attempt `number`, rotating through the addresses of the name.
    async fn resolve(&self, address: &str, number: usize) -> Result<SocketAddr, String> {
        let all_families = self.endpoint.local_addr().is_ok_and(|a| a.is_ipv6());
        let found = resolve(address)
            .await
            .map_err(|e| format!("{address}: {e}"))?;
        let usable: Vec<_> = found
            .into_iter()
            .filter(|a| all_families || a.is_ipv4())
            .collect();
        match usable.len() {
            0 => Err(format!("{address}: no address this server can reach")),
            n => Ok(usable[number % n]),
        }
    }
}

/// Guard for a call in flight. If it is dropped without a response, for whatever reason, the call counts towards
/// silence.
struct CallGuard<'a> {
    link: &'a Link,
    live: &'a LiveConnection,
    answered: bool,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.link.record_unanswered(self.live);
        }
    }
}
