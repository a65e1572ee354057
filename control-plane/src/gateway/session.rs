//! One agent's session.
//!
//! Several loops run concurrently, and the first to finish ends the session. The main ones read (reports, pongs,
//! renewal requests), write (routing tables, desired sets, pings, responses) and renew certificates. A slow commit
//! therefore never blocks the heartbeat.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::lease::FENCED_AFTER;
use optimus_common::protocol::{
    ALLOCS_PER_NODE_MAX, DesiredSetDelta, DesiredSetFrame, FingerprintUpdate, LeaseGrant,
    LeaseRequest, Message, NodeFingerprint, Ping, RenewRequest, RenewResponse, ServerList,
};
use optimus_common::reason::code;
use optimus_common::usage::{USAGE_INTERVAL, UsageInterval};
use optimus_common::{Span, Timestamp};
use optimus_core::reconciler::{desired_allocs, encode_desired};
use optimus_core::state::{ApplyResult, Command, SecretKey, SecretVersion};
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{
    self, FrameError, FrameReader, FrameWriter, HANDSHAKE_TIMEOUT, HELLO_FRAME_MAX, close,
};
use quinn::{Connection, VarInt};
use tokio::sync::{mpsc, watch};

use super::admission::AdmissionPermit;
use super::desired::SentSet;
use super::handshake::{
    AgentPeer, Rejection, ReportedFacts, decode_facts, ensure_serving, identify, registered_node,
    renew, welcome,
};
use super::otlp::SentOtlp;
use super::proxies::session::{ProxySession, TableSender};
use super::sessions::Session;
use super::trust::{self, TrustTracker};
use super::workload_tokens::TokenIssuer;
use super::{
    HEARTBEAT, LEASE, Shared, artifacts, discovery, grants, log_disconnect, servers, usage,
};
use crate::identity::SecretBox as _;
use crate::recovery::volumes::add_recent_uses;

/// Maximum frame size from an agent. Reports are the largest frames, and agents split them at 1 MiB.
const REPORT_MAX: usize = 2 << 20;
/// Number of heartbeats between periodic checks of the desired set.
const RESYNC_HEARTBEATS: u64 = 30;
/// Rate limit for desired sets to one node after the first, in bytes per second.
const PUSH_RATE: f64 = 1e6;

/// Serves one agent connection.
pub(super) async fn serve(shared: &Arc<Shared>, connection: Connection, permit: AdmissionPermit) {
    let address = connection.remote_address();
    // Authenticate before reading the first byte.
    let peer = match identify(shared, &connection) {
        Ok(peer) => peer,
        Err(rejection) => {
            tracing::warn!(%address, code = rejection.code.code, reason = rejection.message, "agent refused");
            return transport::refuse(&connection, None, rejection.to_message()).await;
        }
    };
    let node = peer.node;
    let read_hello = async {
        let (send, receive) = connection.accept_bi().await?;
        let mut reader = FrameReader::new(receive, HELLO_FRAME_MAX);
        let first = reader.next().await;
        Ok::<_, quinn::ConnectionError>((reader, FrameWriter::new(send), first))
    };
    let (reader, mut writer, first) =
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, read_hello).await {
            Ok(Ok((reader, writer, Ok(Some(first))))) => (reader, writer, first),
            Ok(Ok((_, _, Err(error)))) => {
                log_disconnect(address, node, &error);
                return connection.close(
                    VarInt::from_u32(close::PROTOCOL),
                    b"a greeting was expected",
                );
            }
            Ok(Ok((_, _, Ok(None))) | Err(_)) | Err(_) => {
                tracing::info!(%node, %address, "agent did not send a hello message");
                return connection.close(VarInt::from_u32(close::PROTOCOL), b"no greeting in time");
            }
        };
    let outcome = match first {
        // Allowed even with a valid certificate, because the agent's clock may be ahead of this server's.
        Message::RenewRequest(request) => match renew(shared, &peer, &request).await {
            Ok((response, _)) => {
                tracing::info!(%node, %address, because = peer.renew_only, "agent renewed its certificate before starting a session");
                let _ = writer.send(response).await; // the agent retries if the response is lost
                let _ = writer.finish();
                let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, writer.stopped()).await;
                return connection.close(VarInt::from_u32(close::DONE), b"renewed");
            }
            Err(rejection) => Err(rejection),
        },
        Message::Hello(_) if let Some(why) = &peer.renew_only => Err(Rejection::new(
            &code::CERTIFICATE_EXPIRED,
            format!("{why}; only certificate renewal is allowed"),
        )),
        Message::Hello(hello) => welcome(shared, &peer, hello).await,
        _ => {
            tracing::warn!(%node, %address, "agent's first message was not a hello");
            return connection.close(
                VarInt::from_u32(close::PROTOCOL),
                b"a greeting was expected",
            );
        }
    };
    let (welcome, generation, facts) = match outcome {
        Ok(welcome) => welcome,
        Err(rejection) => {
            // A missing leader is transient; the other refusals need an operator.
            if rejection.code.code == code::NO_LEADER.code {
                tracing::debug!(%node, %address, reason = rejection.message, "agent told to try another server");
            } else {
                tracing::warn!(%node, %address, code = rejection.code.code, reason = rejection.message, "agent refused");
            }
            return transport::refuse(&connection, Some(&mut writer), rejection.to_message()).await;
        }
    };
    drop(permit); // the agent is authenticated
    let now = shared.store.env.clock.monotonic();
    let session = shared.sessions.register(node, connection.clone(), now);
    shared.leases.session_opened(node, now);
    tracing::info!(%node, %address, "agent connected");
    let running = ActiveSession {
        shared,
        peer: &peer,
        session: &session,
        expires_at: AtomicU64::new(peer.not_after.0),
        trust: TrustTracker::default(),
        proxy: ProxySession::new(shared, node, &facts.reported),
        leases_from: if facts.is_another_boot {
            now + LEASE + FENCED_AFTER
        } else {
            Duration::ZERO
        },
    };
    match writer.send(welcome).await {
        Ok(()) => Box::pin(running.run(reader, writer, generation, facts)).await,
        Err(error) => log_disconnect(address, node, &error),
    }
    drop(running);
    if shared.sessions.unregister(node, &session) {
        shared.usages.forget(node);
    }
    shared.leases.session_closed();
}

/// A session that has completed the handshake.
struct ActiveSession<'a> {
    shared: &'a Arc<Shared>,
    peer: &'a AgentPeer,
    session: &'a Session,
    /// Expiry of the newest certificate issued in this session, in milliseconds.
    expires_at: AtomicU64,
    trust: TrustTracker,
    proxy: ProxySession<'a>,
    /// No leases are granted before this monotonic time. Another host may have had this node's identity until recently,
    /// and its exclusive replicas keep running for a while.
    leases_from: Duration,
}

impl ActiveSession<'_> {
    async fn run(
        &self,
        reader: FrameReader,
        writer: FrameWriter,
        generation: u64,
        facts: ReportedFacts,
    ) {
        // One renewal can queue while another runs. A node needs one per day.
        let (renew_tx, renew_rx) = mpsc::channel(1);
        let (renewed_tx, renewed_rx) = mpsc::channel(1);
        let (requested_tx, requested_rx) = watch::channel(None);
        let (confirmed_tx, confirmed_rx) = watch::channel(None);
        let (facts_tx, facts_rx) = watch::channel(None);
        let address = self.session.connection.remote_address();
        tokio::select! {
            end = self.read(reader, renew_tx, requested_tx, facts_tx) => match end {
                Ok(()) => tracing::info!(node = %self.peer.node, %address, "agent ended its session"),
                Err(error) => {
                    if error.is_violation() {
                        let text = ErrorChain(&error).to_string();
                        self.session.connection.close(VarInt::from_u32(close::PROTOCOL), text.as_bytes());
                    }
                    log_disconnect(address, self.peer.node, &error);
                }
            },
            end = self.write(writer, generation, renewed_rx, confirmed_rx) => match end {
                Err(WriteError::Stream(error)) => log_disconnect(address, self.peer.node, &error),
                Err(WriteError::Rejected(code, rejection)) => {
                    tracing::warn!(node = %self.peer.node, %address, code = rejection.code.code, reason = rejection.message, "agent session closed");
                    self.session.connection.close(VarInt::from_u32(code), format!("{} {}", rejection.code.code, rejection.message).as_bytes());
                }
                Ok(never) => match never {},
            },
            () = grants::confirm(&self.shared.store, self.peer.node, requested_rx, confirmed_tx) => {
                let reason = "this server cannot confirm a lease with the leader";
                tracing::warn!(node = %self.peer.node, %address, reason, "agent session closed");
                self.session.connection.close(VarInt::from_u32(close::GOING_AWAY), format!("{} {reason}", code::NO_LEADER.code).as_bytes());
            }
            () = self.serve_renewals(renew_rx, renewed_tx) => {}
            () = self.sync_facts(facts, facts_rx) => {}
            () = artifacts::serve(self.shared, &self.session.connection, self.peer.node) => {}
            end = usage::read(self.shared, &self.session.connection, self.peer.node) => if let Err(error) = end {
                if error.is_violation() {
                    self.session.connection.close(VarInt::from_u32(close::PROTOCOL), ErrorChain(&error).to_string().as_bytes());
                }
                log_disconnect(address, self.peer.node, &error);
            },
        }
        self.session
            .connection
            .close(VarInt::from_u32(close::DONE), b""); // no-op if already closed with a reason
    }

    fn touch(&self) {
        self.session
            .heard
            .touch(self.shared.store.env.clock.monotonic());
    }

    async fn read(
        &self,
        mut reader: FrameReader,
        renewals: mpsc::Sender<RenewRequest>,
        leases: watch::Sender<Option<LeaseGrant>>,
        facts: watch::Sender<Option<NodeFingerprint>>,
    ) -> Result<(), FrameError> {
        reader.set_limit(REPORT_MAX);
        while let Some(message) = reader.next().await? {
            self.touch();
            match message {
                Message::Pong(_) => {}
                Message::ClockPong(pong) => {
                    self.trust.on_pong(&pong, &*self.shared.store.env.clock)
                }
                Message::TrustBundleAck(ack) => self.trust.on_trust_ack(ack),
                Message::LeaseRequest(LeaseRequest { at }) => {
                    let is_sole_holder =
                        self.shared.store.env.clock.monotonic() >= self.leases_from;
                    if is_sole_holder {
                        leases.send_replace(Some(LeaseGrant { at }));
                    }
                }
                Message::Report(report) => {
                    if report.statuses.len() > 2 * ALLOCS_PER_NODE_MAX
                        || report.gone.len() > 2 * ALLOCS_PER_NODE_MAX
                    {
                        return Err(FrameError::TooLong {
                            length: report.statuses.len().max(report.gone.len()),
                            limit: 2 * ALLOCS_PER_NODE_MAX,
                        });
                    }
                    self.shared
                        .reports
                        .submit(self.peer.node, report, &self.shared.store.state());
                }
                Message::ProxyReportFrame(report) => self.proxy.on_report(&report)?,
                Message::RenewRequest(request) => {
                    if renewals.try_send(request).is_err() {
                        tracing::warn!(node = %self.peer.node, "agent requests certificate renewals too quickly; request ignored");
                    }
                }
                Message::FingerprintUpdate(FingerprintUpdate { facts: encoded }) => {
                    match decode_facts(&encoded) {
                        Ok(mut updated) => {
                            add_recent_uses(&self.shared.store.state(), &encoded, &mut updated);
                            self.proxy.on_facts(&updated);
                            facts.send_replace(Some(updated));
                        }
                        Err(what) => {
                            tracing::warn!(node = %self.peer.node, what, "the node's facts were rejected")
                        }
                    }
                }
                other => {
                    let kind = u16::from_le_bytes(
                        other.encode()[4..6]
                            .try_into()
                            .expect("a frame has an eight-byte header"),
                    );
                    return Err(
                        optimus_common::codec::DecodeError::Unknown { kind, version: 0 }.into(),
                    );
                }
            }
        }
        Ok(())
    }

    /// Commits the node's facts when they change. Runs until the session ends.
    async fn sync_facts(
        &self,
        facts: ReportedFacts,
        mut newest: watch::Receiver<Option<NodeFingerprint>>,
    ) {
        let mut last_sent = facts.reported;
        let store = &self.shared.store;
        loop {
            let newer = newest.borrow_and_update().clone();
            let Some(facts) = newer.filter(|facts| *facts != last_sent) else {
                if newest.changed().await.is_err() {
                    break;
                }
                continue;
            };
            match store
                .propose(Command::NodeUp {
                    node: self.peer.node,
                    facts: facts.clone(),
                })
                .await
            {
                Ok(ApplyResult::Refused(refusal)) => {
                    tracing::warn!(node = %self.peer.node, %refusal, "the node's facts were rejected");
                    last_sent = facts;
                }
                Ok(_) => last_sent = facts,
                Err(error) => {
                    tracing::debug!(node = %self.peer.node, %error, "failed to commit the node's facts; retrying");
                    store.env.clock.sleep(HEARTBEAT).await;
                }
            }
        }
        std::future::pending().await
    }

    /// Serves certificate renewals until the session ends.
    async fn serve_renewals(
        &self,
        mut requests: mpsc::Receiver<RenewRequest>,
        responses: mpsc::Sender<RenewResponse>,
    ) {
        while let Some(request) = requests.recv().await {
            match renew(self.shared, self.peer, &request).await {
                Ok((response, expires_at)) => {
                    self.expires_at.store(expires_at.0, Ordering::Relaxed);
                    tracing::debug!(node = %self.peer.node, %expires_at, "certificate renewed");
                    if responses.send(response).await.is_err() {
                        return;
                    }
                }
                Err(rejection) => {
                    tracing::warn!(node = %self.peer.node, code = rejection.code.code, reason = rejection.message, "certificate not renewed")
                }
            }
        }
        std::future::pending().await // the reader has ended and reports the cause
    }

    async fn write(
        &self,
        mut writer: FrameWriter,
        generation: u64,
        mut renewals: mpsc::Receiver<RenewResponse>,
        mut grants: watch::Receiver<Option<LeaseGrant>>,
    ) -> Result<std::convert::Infallible, WriteError> {
        let clock = &self.shared.store.env.clock;
        let mut sent = PushState::default();
        let mut table = self.proxy.table_sender(generation);
        let mut servers = Vec::new();
        let mut usage_interval = USAGE_INTERVAL;
        let mut trusted = Vec::new();
        self.send_servers(&mut writer, &mut servers).await?;
        self.send_trust_bundle(&mut writer, &mut trusted).await?;
        self.push_desired_set(&mut writer, generation, &mut sent, &mut table)
            .await?;
        // Whether this session may grant leases for the node's exclusive replicas.
        let mut may_grant_leases = false;
        let mut n = 0u64;
        let mut next_ping = clock.monotonic();
        // The desired set may have changed, but the rate limit delays the next push.
        let mut push_pending = false;
        loop {
            let now = clock.monotonic();
            let wait = next_ping.saturating_sub(now);
            let next_push = sent.next_at.saturating_sub(now);
            tokio::select! {
                () = self.session.wake.notified(), if !push_pending => push_pending = true,
                () = clock.sleep(next_push), if push_pending => {
                    push_pending = false;
                    self.push_desired_set(&mut writer, generation, &mut sent, &mut table).await?;
                }
                () = table.changed() => table.send(&mut writer).await?,
                Some(response) = renewals.recv() => writer.send(response).await?,
                Ok(()) = grants.changed() => {
                    let grant = *grants.borrow_and_update();
                    if !may_grant_leases {
                        // Before any lease, tell the agent which replicas moved while it was away.
                        self.push_desired_set(&mut writer, generation, &mut sent, &mut table).await?;
                        may_grant_leases = sent.set.is_some();
                    }
                    if let Some(grant) = grant.filter(|_| may_grant_leases) {
                        writer.send(grant).await?;
                    }
                }
                () = clock.sleep(wait) => {
                    next_ping = clock.monotonic() + HEARTBEAT;
                    self.revalidate().await?;
                    n += 1;
                    self.trust.on_ping(n, &**clock);
                    writer.send(Ping { n }).await?;
                    self.send_servers(&mut writer, &mut servers).await?;
                    self.send_usage_interval(&mut writer, &mut usage_interval).await?;
                    self.send_trust_bundle(&mut writer, &mut trusted).await?;
                    self.send_services(&mut writer, &mut sent).await?;
                    self.send_otlp(&mut writer, &mut sent.otlp).await?;
                    table.send_first(&mut writer).await?;
                    // The first set is delayed until this server's state reaches the agent's generation.
                    if sent.set.is_none() || n.is_multiple_of(RESYNC_HEARTBEATS) {
                        self.push_desired_set(&mut writer, generation, &mut sent, &mut table).await?;
                    }
                }
            }
        }
    }

    /// Sends the server addresses if they have changed.
    async fn send_servers(
        &self,
        writer: &mut FrameWriter,
        sent: &mut Vec<String>,
    ) -> Result<(), WriteError> {
        let addresses = servers::addresses(self.shared);
        if *sent != addresses {
            writer
                .send(ServerList {
                    addresses: addresses.clone(),
                })
                .await?;
            *sent = addresses;
        }
        Ok(())
    }

    /// Sends the usage reporting interval if it has changed.
    async fn send_usage_interval(
        &self,
        writer: &mut FrameWriter,
        last_sent: &mut Span,
    ) -> Result<(), WriteError> {
        let every = self
            .shared
            .usages
            .report_interval(self.shared.store.env.clock.monotonic());
        if every != *last_sent {
            writer.send(UsageInterval { every }).await?;
            *last_sent = every;
        }
        Ok(())
    }

    /// Sends the trust bundle if it has changed.
    async fn send_trust_bundle(
        &self,
        writer: &mut FrameWriter,
        sent: &mut Vec<Vec<u8>>,
    ) -> Result<(), WriteError> {
        if let Some(trust) = trust::pending_bundle(self.shared, sent) {
            *sent = trust.roots.clone();
            writer.send(trust).await?;
        }
        Ok(())
    }

    /// Sends the endpoints of the services that the node's replicas refer to, if they have changed.
    async fn send_services(
        &self,
        writer: &mut FrameWriter,
        sent: &mut PushState,
    ) -> Result<(), WriteError> {
        let due = sent.services.pending_update(&self.shared.store.state());
        match due {
            Some(services) => Ok(writer.send(services).await?),
            None => Ok(()),
        }
    }

    /// Sends the settings of the OTLP export if they have changed.
    async fn send_otlp(
        &self,
        writer: &mut FrameWriter,
        sent: &mut SentOtlp,
    ) -> Result<(), WriteError> {
        let due = sent.pending_update(&self.shared.store.state(), &*self.shared.identity);
        match due {
            Some(settings) => Ok(writer.send(settings).await?),
            None => Ok(()),
        }
    }

    /// Sends the desired set if it has changed, as a delta if the agent has the previous set.
    async fn push_desired_set(
        &self,
        writer: &mut FrameWriter,
        generation: u64,
        sent: &mut PushState,
        table: &mut TableSender<'_>,
    ) -> Result<(), WriteError> {
        let issuer = TokenIssuer::for_node(self.shared, self.peer.node).await;
        let frame = {
            let state = self.shared.store.state();
            if state.is_in_recovery_hold() {
                return Ok(()); // the agent keeps its current set
            }
            if state.index < generation {
                // The agent would refuse an older set. This server is behind; if that persists, the cluster was
                // restored from a backup.
                tracing::debug!(node = %self.peer.node, held = generation, index = state.index, "the agent holds a newer desired set");
                return Ok(());
            }
            let set = SentSet::of(&state, self.peer.node);
            let token_mark = issuer.as_ref().map(TokenIssuer::mark).unwrap_or_default();
            if sent.set.as_ref() == Some(&set) && sent.token_mark == token_mark {
                return Ok(());
            }
            let can_send_delta = sent.is_delivered && sent.token_mark == token_mark;
            let before = sent.set.as_ref().filter(|_| can_send_delta);
            let updates = desired_allocs(&state, self.peer.node)
                .filter(|alloc| before.is_none_or(|before| !before.is_current(alloc)));
            let open = |key: &SecretKey, version: &SecretVersion| {
                let opened = self.shared.identity.open(&state, key, version);
                opened.inspect_err(|error| tracing::error!(secret = %key, error = %ErrorChain(error), "failed to decrypt a secret")).ok()
            };
            // If a secret cannot be opened, the node keeps its current set. The next change retries.
            let Some(mut allocs) = encode_desired(&state, updates, &open) else {
                return Ok(());
            };
            if let Some(issuer) = &issuer {
                allocs
                    .iter_mut()
                    .for_each(|alloc| issuer.add_tokens(alloc, self.peer.node));
            }
            let message: Message = match before {
                Some(before) => DesiredSetDelta {
                    generation: state.index,
                    allocs,
                    gone: before.removed_in(&set),
                }
                .into(),
                None => DesiredSetFrame {
                    generation: state.index,
                    allocs,
                }
                .into(),
            };
            sent.set = Some(set);
            sent.token_mark = token_mark;
            sent.is_delivered = true;
            sent.services.refresh(&state, self.peer.node);
            message.encode()
        };
        // Send the routing table and the endpoints before the replicas that need them.
        table.send(writer).await?;
        self.send_otlp(writer, &mut sent.otlp).await?;
        self.send_services(writer, sent).await?;
        let pause = Duration::from_secs_f64(frame.len() as f64 / PUSH_RATE);
        sent.next_at = self.shared.store.env.clock.monotonic() + pause;
        match writer.send_encoded(&frame).await {
            Err(error @ FrameError::TooLong { .. }) => {
                // A partial set would stop the omitted replicas, so the node keeps its current set.
                tracing::error!(node = %self.peer.node, error = %ErrorChain(&error), "the desired set of a node is too large to be sent");
                sent.is_delivered = false;
                Ok(())
            }
            other => Ok(other?),
        }
    }

    /// Checks that the session is still valid. Runs at each heartbeat, so a revocation takes effect within one.
    async fn revalidate(&self) -> Result<(), WriteError> {
        let env = &self.shared.store.env;
        let silent = env
            .clock
            .monotonic()
            .saturating_sub(self.session.heard.at());
        if silent > LEASE {
            let message = format!("no heartbeat for {} s", silent.as_secs());
            return Err(WriteError::Rejected(
                close::SILENT,
                Rejection::new(&code::TIMED_OUT, message),
            ));
        }
        ensure_serving(self.shared)
            .map_err(|rejection| WriteError::Rejected(close::GOING_AWAY, rejection))?;
        let now = env.clock.now();
        let expires_at = Timestamp(self.expires_at.load(Ordering::Relaxed));
        if now > expires_at {
            let message = format!(
                "the node's certificate expired at {expires_at}; only certificate renewal is allowed"
            );
            return Err(WriteError::Rejected(
                close::REFUSED,
                Rejection::new(&code::CERTIFICATE_EXPIRED, message),
            ));
        }
        let state = self.shared.store.state();
        let row = registered_node(&state, self.peer)
            .map_err(|rejection| WriteError::Rejected(close::REFUSED, rejection))?;
        if !row.up {
            // The node was declared down just as it reconnected.
            let command = Command::NodeUp {
                node: row.id,
                facts: row.facts.clone(),
            };
            match tokio::time::timeout(Duration::from_secs(1), self.shared.store.propose(command))
                .await
            {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(node = %row.id, %error, "failed to mark the node up; retrying")
                }
                Err(_) => {
                    tracing::debug!(node = %row.id, "timed out marking the node up; retrying")
                }
            }
        }
        self.trust.propose_changes(self.shared, &state, row).await;
        Ok(())
    }
}

/// The desired set that was last sent.
#[derive(Default)]
struct PushState {
    /// `None` until the first set is sent.
    set: Option<SentSet>,
    /// Identifies the inputs of the set's workload identity tokens.
    token_mark: Vec<u8>,
    /// The agent received the set; false if it was too large to send.
    is_delivered: bool,
    services: discovery::SentServices,
    otlp: SentOtlp,
    /// Earliest time of the next push. Changes until then are coalesced.
    next_at: Duration,
}

/// The reason that the write loop ended.
enum WriteError {
    Stream(FrameError),
    /// The server closes the connection with this code.
    Rejected(u32, Rejection),
}

impl From<FrameError> for WriteError {
    fn from(error: FrameError) -> Self {
        WriteError::Stream(error)
    }
}
