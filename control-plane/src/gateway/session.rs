//! One agent's session.
//!
//! Several loops run concurrently, and the first to finish ends the session. The main ones read (reports, pongs,
//! renewal requests), write (desired sets, pings, responses) and renew certificates. A slow commit therefore never
//! blocks the heartbeat.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::lease::FENCED_AFTER;
use optimus_common::protocol::{
    ALLOCS_PER_NODE_MAX, Desired, DesiredChange, FactsNow, LeaseAsk, LeaseGrant, Message, NodeFacts, Ping, RenewAnswer, RenewRequest,
    Servers, VERSION_ARTIFACTS, VERSION_CHANGES, VERSION_SERVERS, VERSION_TRUST, VERSION_USAGE,
};
use optimus_common::reason::code;
use optimus_common::usage::{USAGE_EVERY, UsageEvery};
use optimus_common::{Span, Timestamp};
use optimus_core::reconciler::{desired_allocs, desired_for};
use optimus_core::state::{Applied, Command, SecretKey, SecretVersion};
use optimus_host::telemetry::Chain;
use optimus_host::transport::{self, FrameError, FrameReader, FrameWriter, GREETING_MAX, HANDSHAKE_TIMEOUT, close};
use quinn::{Connection, VarInt};
use tokio::sync::{mpsc, watch};

use super::admission::Place;
use super::desired::Told;
use super::greeting::{Facts, No, Peer, check_facts, cluster_version, identify, on_record, open_to_agents, renew, welcome};
use super::sessions::Session;
use super::trust::{self, Known};
use super::vouching::Voucher;
use super::{HEARTBEAT, LEASE, Shared, artifacts, log_end, servers, services, usage};
use crate::identity::SecretBox as _;

/// Maximum frame size from an agent. Reports are the largest frames, and agents split them at 1 MiB.
const REPORT_MAX: usize = 2 << 20;
/// Number of heartbeats between periodic checks of the desired set.
const LOOK_EVERY: u64 = 30;
/// Rate limit for desired sets to one node after the first, in bytes per second. Older agents receive the whole set
/// each time, so while thousands of replicas are placed, a node with a hundred would receive its set a hundred times.
const PUSH_RATE: f64 = 1e6;

/// Serves one agent connection.
pub(super) async fn serve(shared: &Arc<Shared>, connection: Connection, place: Place) {
    let address = connection.remote_address();
    // Authenticate before reading the first byte.
    let peer = match identify(shared, &connection) {
        Ok(peer) => peer,
        Err(no) => {
            tracing::warn!(%address, code = no.code.code, reason = no.message, "agent refused");
            return transport::refuse(&connection, None, no.refused()).await;
        }
    };
    let node = peer.node;
    let greeting = async {
        let (send, receive) = connection.accept_bi().await?;
        let mut reader = FrameReader::new(receive, GREETING_MAX);
        let first = reader.next().await;
        Ok::<_, quinn::ConnectionError>((reader, FrameWriter::new(send), first))
    };
    let (reader, mut writer, first) = match tokio::time::timeout(HANDSHAKE_TIMEOUT, greeting).await {
        Ok(Ok((reader, writer, Ok(Some(first))))) => (reader, writer, first),
        Ok(Ok((_, _, Err(error)))) => {
            log_end(address, node, &error);
            return connection.close(VarInt::from_u32(close::PROTOCOL), b"a greeting was expected");
        }
        Ok(Ok((_, _, Ok(None))) | Err(_)) | Err(_) => {
            tracing::info!(%node, %address, "agent sent no greeting");
            return connection.close(VarInt::from_u32(close::PROTOCOL), b"no greeting in time");
        }
    };
    let outcome = match first {
        // Allowed even with a valid certificate, because the agent's clock may be ahead of this server's.
        Message::RenewRequest(request) => match renew(shared, &peer, &request).await {
            Ok((answer, _)) => {
                tracing::info!(%node, %address, because = peer.only_renew, "an agent renewed its certificate before it greeted");
                let _ = writer.send(answer).await; // the agent retries if the response is lost
                let _ = writer.finish();
                let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, writer.stopped()).await;
                return connection.close(VarInt::from_u32(close::DONE), b"renewed");
            }
            Err(no) => Err(no),
        },
        Message::Hello(_) if let Some(why) = &peer.only_renew => {
            Err(No::new(&code::CERTIFICATE_EXPIRED, format!("{why}; only renewing it is possible")))
        }
        Message::Hello(hello) => welcome(shared, &peer, hello).await,
        _ => {
            tracing::warn!(%node, %address, "agent did not greet first");
            return connection.close(VarInt::from_u32(close::PROTOCOL), b"a greeting was expected");
        }
    };
    let (welcome, generation, facts) = match outcome {
        Ok(welcome) => welcome,
        Err(no) => {
            // A missing leader is transient; the other refusals need an operator.
            if no.code.code == code::NO_LEADER.code {
                tracing::debug!(%node, %address, reason = no.message, "agent sent on");
            } else {
                tracing::warn!(%node, %address, code = no.code.code, reason = no.message, "agent refused");
            }
            return transport::refuse(&connection, Some(&mut writer), no.refused()).await;
        }
    };
    drop(place); // the agent is authenticated
    let now = shared.store.env.clock.monotonic();
    let session = shared.sessions.enter(node, connection.clone(), now);
    shared.leases.entered(node, now);
    tracing::info!(%node, %address, "agent connected");
    let running = Running {
        shared,
        peer: &peer,
        session: &session,
        version: welcome.version,
        expires_at: AtomicU64::new(peer.not_after.0),
        known: Known::default(),
        leases_from: if facts.is_another_boot { now + LEASE + FENCED_AFTER } else { Duration::ZERO },
    };
    match writer.send(welcome).await {
        Ok(()) => Box::pin(running.run(reader, writer, generation, facts)).await,
        Err(error) => log_end(address, node, &error),
    }
    if shared.sessions.leave(node, &session) {
        shared.usages.forget(node);
    }
    shared.leases.left();
}

/// A session that has completed the handshake.
struct Running<'a> {
    shared: &'a Arc<Shared>,
    peer: &'a Peer,
    session: &'a Session,
    /// The negotiated protocol version.
    version: u16,
    /// Expiry of the newest certificate issued in this session, in milliseconds.
    expires_at: AtomicU64,
    known: Known,
    /// No leases are granted before this monotonic time. Another host may have had this node's identity until recently,
    /// and its exclusive replicas keep running for a while.
    leases_from: Duration,
}

impl Running<'_> {
    async fn run(&self, reader: FrameReader, writer: FrameWriter, generation: u64, facts: Facts) {
        // One renewal can queue while another runs. A node needs one per day.
        let (ask, asked) = mpsc::channel(1);
        let (answer, answers) = mpsc::channel(1);
        let (grant, grants) = watch::channel(None);
        let (change, changed) = watch::channel(None);
        let address = self.session.connection.remote_address();
        tokio::select! {
            end = self.read(reader, ask, grant, change) => match end {
                Ok(()) => tracing::info!(node = %self.peer.node, %address, "agent ended its session"),
                Err(error) => {
                    if error.is_violation() {
                        let text = Chain(&error).to_string();
                        self.session.connection.close(VarInt::from_u32(close::PROTOCOL), text.as_bytes());
                    }
                    log_end(address, self.peer.node, &error);
                }
            },
            end = self.write(writer, generation, answers, grants) => match end {
                Err(End::Stream(error)) => log_end(address, self.peer.node, &error),
                Err(End::No(code, no)) => {
                    tracing::warn!(node = %self.peer.node, %address, code = no.code.code, reason = no.message, "agent session closed");
                    self.session.connection.close(VarInt::from_u32(code), format!("{} {}", no.code.code, no.message).as_bytes());
                }
                Ok(never) => match never {},
            },
            () = self.renew_all(asked, answer) => {}
            () = self.tell_facts(facts, changed) => {}
            () = artifacts::serve(self.shared, &self.session.connection, self.peer.node, self.version) => {}
            end = usage::read(self.shared, &self.session.connection, self.peer.node, self.version) => if let Err(error) = end {
                if error.is_violation() {
                    self.session.connection.close(VarInt::from_u32(close::PROTOCOL), Chain(&error).to_string().as_bytes());
                }
                log_end(address, self.peer.node, &error);
            },
        }
        self.session.connection.close(VarInt::from_u32(close::DONE), b""); // no-op if already closed with a reason
    }

    fn touch(&self) {
        self.session.heard.touch(self.shared.store.env.clock.monotonic());
    }

    async fn read(
        &self,
        mut reader: FrameReader,
        renewals: mpsc::Sender<RenewRequest>,
        leases: watch::Sender<Option<LeaseGrant>>,
        facts: watch::Sender<Option<NodeFacts>>,
    ) -> Result<(), FrameError> {
        reader.set_limit(REPORT_MAX);
        while let Some(message) = reader.next().await? {
            self.touch();
            match message {
                Message::Pong(_) => {}
                Message::ClockPong(pong) => self.known.answered(&pong, &*self.shared.store.env.clock),
                Message::Trusting(trusting) => self.known.told(trusting),
                Message::LeaseAsk(LeaseAsk { at }) => {
                    // Replicas of a down node may have been started elsewhere, so the node must be marked up first.
                    let up = self.shared.store.state().nodes.get(&self.peer.node).is_some_and(|node| node.up);
                    let is_alone = self.shared.store.env.clock.monotonic() >= self.leases_from;
                    if up && is_alone && open_to_agents(self.shared).is_ok() {
                        leases.send_replace(Some(LeaseGrant { at }));
                    }
                }
                Message::Report(report) => {
                    if report.statuses.len() > 2 * ALLOCS_PER_NODE_MAX || report.gone.len() > 2 * ALLOCS_PER_NODE_MAX {
                        return Err(FrameError::TooLong {
                            length: report.statuses.len().max(report.gone.len()),
                            limit: 2 * ALLOCS_PER_NODE_MAX,
                        });
                    }
                    self.shared.reports.submit(self.peer.node, report, &self.shared.store.state());
                }
                Message::RenewRequest(request) => {
                    if renewals.try_send(request).is_err() {
                        tracing::warn!(node = %self.peer.node, "agent asks for certificates faster than they are made; ignored");
                    }
                }
                Message::FactsNow(FactsNow { facts: now }) => {
                    let read = now.open().map_err(|e| format!("the node's facts cannot be read: {e}"));
                    match read.and_then(|now: NodeFacts| check_facts(&now).map(|()| now)) {
                        Ok(now) => drop(facts.send_replace(Some(now))),
                        Err(what) => tracing::warn!(node = %self.peer.node, what, "the node's facts were not taken"),
                    }
                }
                other => {
                    let kind = u16::from_le_bytes(other.encode()[4..6].try_into().expect("a frame has a head of eight bytes"));
                    return Err(optimus_common::codec::DecodeError::Unknown { kind, version: 0 }.into());
                }
            }
        }
        Ok(())
    }

    /// Commits the node's facts when they change. Fields that the cluster version did not allow are committed once
    /// every server supports them: a new cluster starts at the lowest version, and its agents connect quickly. Runs
    /// until the session ends.
    async fn tell_facts(&self, facts: Facts, mut newest: watch::Receiver<Option<NodeFacts>>) {
        let Facts { mut said, told_at, is_another_boot: _ } = facts;
        let mut told = said.clone().at_version(told_at);
        let store = &self.shared.store;
        let mut applied = store.applied();
        loop {
            if let Some(newer) = newest.borrow_and_update().clone() {
                said = newer;
            }
            let facts = said.clone().at_version(cluster_version(&store.state()));
            if facts == told {
                let whole = told == said;
                tokio::select! {
                    changed = newest.changed() => if changed.is_err() { break },
                    changed = applied.changed(), if !whole => if changed.is_err() { break },
                }
                continue;
            }
            match store.propose(Command::NodeUp { node: self.peer.node, facts: facts.clone() }).await {
                Ok(Applied::Refused(refusal)) => {
                    tracing::warn!(node = %self.peer.node, %refusal, "the node's facts were not taken");
                    told = facts;
                }
                Ok(_) => told = facts,
                Err(error) => {
                    tracing::debug!(node = %self.peer.node, %error, "the node's facts are told again");
                    store.env.clock.sleep(HEARTBEAT).await;
                }
            }
        }
        std::future::pending().await
    }

    /// Serves certificate renewals until the session ends.
    async fn renew_all(&self, mut asked: mpsc::Receiver<RenewRequest>, answers: mpsc::Sender<RenewAnswer>) {
        while let Some(request) = asked.recv().await {
            match renew(self.shared, self.peer, &request).await {
                Ok((answer, expires_at)) => {
                    self.expires_at.store(expires_at.0, Ordering::Relaxed);
                    tracing::debug!(node = %self.peer.node, %expires_at, "certificate renewed");
                    if answers.send(answer).await.is_err() {
                        return;
                    }
                }
                Err(no) => tracing::warn!(node = %self.peer.node, code = no.code.code, reason = no.message, "certificate not renewed"),
            }
        }
        std::future::pending().await // the reader has ended and reports the cause
    }

    async fn write(
        &self,
        mut writer: FrameWriter,
        generation: u64,
        mut answers: mpsc::Receiver<RenewAnswer>,
        mut grants: watch::Receiver<Option<LeaseGrant>>,
    ) -> Result<std::convert::Infallible, End> {
        let clock = &self.shared.store.env.clock;
        let mut sent = Sent::default();
        let (mut servers, mut pace, mut trusted) = (Vec::new(), USAGE_EVERY, Vec::new());
        self.tell_servers(&mut writer, &mut servers).await?;
        self.tell_trust(&mut writer, &mut trusted).await?;
        self.push(&mut writer, generation, &mut sent).await?;
        // Whether this session may grant leases for the node's exclusive replicas.
        let mut leases = false;
        let mut n = 0u64;
        let mut next_ping = clock.monotonic();
        // The desired set may have changed, but the rate limit delays the next push.
        let mut asked = false;
        loop {
            let now = clock.monotonic();
            let wait = next_ping.saturating_sub(now);
            let next_push = sent.next_at.saturating_sub(now);
            tokio::select! {
                () = self.session.wake.notified(), if !asked => asked = true,
                () = clock.sleep(next_push), if asked => {
                    asked = false;
                    self.push(&mut writer, generation, &mut sent).await?;
                }
                Some(answer) = answers.recv() => writer.send(answer).await?,
                Ok(()) = grants.changed() => {
                    let grant = *grants.borrow_and_update();
                    if !leases && self.is_up_for_sure().await {
                        // Before any lease, tell the agent which replicas moved while it was away.
                        self.push(&mut writer, generation, &mut sent).await?;
                        leases = sent.set.is_some();
                    }
                    if let Some(grant) = grant.filter(|_| leases) {
                        writer.send(grant).await?;
                    }
                }
                () = clock.sleep(wait) => {
                    next_ping = clock.monotonic() + HEARTBEAT;
                    self.check().await?;
                    n += 1;
                    self.known.pinged(n, &**clock);
                    writer.send(Ping { n }).await?;
                    self.tell_servers(&mut writer, &mut servers).await?;
                    self.tell_pace(&mut writer, &mut pace).await?;
                    self.tell_trust(&mut writer, &mut trusted).await?;
                    self.tell_services(&mut writer, &mut sent).await?;
                    // The first set is delayed until this server's state reaches the agent's generation.
                    if sent.set.is_none() || n.is_multiple_of(LOOK_EVERY) {
                        self.push(&mut writer, generation, &mut sent).await?;
                    }
                }
            }
        }
    }

    /// Checks with a linearizable read that the node is up. The local state may lag, and replicas may have started
    /// elsewhere while the node was down.
    async fn is_up_for_sure(&self) -> bool {
        let read = tokio::time::timeout(HEARTBEAT, self.shared.store.read()).await;
        let state = read.ok().and_then(Result::ok);
        state.is_some_and(|state| state.nodes.get(&self.peer.node).is_some_and(|node| node.up))
    }

    /// Sends the server addresses if they have changed.
    async fn tell_servers(&self, writer: &mut FrameWriter, sent: &mut Vec<String>) -> Result<(), End> {
        if self.version < VERSION_SERVERS {
            return Ok(());
        }
        let addresses = servers::addresses(self.shared);
        if *sent != addresses {
            writer.send(Servers { addresses: addresses.clone() }).await?;
            *sent = addresses;
        }
        Ok(())
    }

    /// Sends the usage reporting interval if it has changed.
    async fn tell_pace(&self, writer: &mut FrameWriter, told: &mut Span) -> Result<(), End> {
        let every = self.shared.usages.pace(self.shared.store.env.clock.monotonic());
        if self.version >= VERSION_USAGE && every != *told {
            writer.send(UsageEvery { every }).await?;
            *told = every;
        }
        Ok(())
    }

    /// Sends the trust bundle if it has changed.
    async fn tell_trust(&self, writer: &mut FrameWriter, sent: &mut Vec<Vec<u8>>) -> Result<(), End> {
        if self.version >= VERSION_TRUST
            && let Some(trust) = trust::due(self.shared, sent)
        {
            *sent = trust.roots.clone();
            writer.send(trust).await?;
        }
        Ok(())
    }

    /// Sends the endpoints of the services that the node's replicas refer to, if they have changed.
    async fn tell_services(&self, writer: &mut FrameWriter, sent: &mut Sent) -> Result<(), End> {
        if self.version < VERSION_ARTIFACTS {
            return Ok(());
        }
        let due = sent.services.due(&self.shared.store.state());
        match due {
            Some(services) => Ok(writer.send(services).await?),
            None => Ok(()),
        }
    }

    /// Sends the desired set if it has changed, as a delta if the agent has the previous set.
    async fn push(&self, writer: &mut FrameWriter, generation: u64, sent: &mut Sent) -> Result<(), End> {
        let voucher = Voucher::of(self.shared, self.peer.node).await;
        let frame = {
            let state = self.shared.store.state();
            if state.is_at_rest() {
                return Ok(()); // the agent keeps its current set
            }
            if state.index < generation {
                // The agent would refuse an older set. This server is behind; if that persists, the cluster was
                // restored from a backup.
                tracing::debug!(node = %self.peer.node, held = generation, index = state.index, "the agent holds a newer desired set");
                return Ok(());
            }
            let (set, vouched) = (Told::of(&state, self.peer.node), voucher.as_ref().map(Voucher::mark).unwrap_or_default());
            if sent.set.as_ref() == Some(&set) && sent.vouched == vouched {
                return Ok(());
            }
            let has_rest = self.version >= VERSION_CHANGES && sent.is_held && sent.vouched == vouched;
            let before = sent.set.as_ref().filter(|_| has_rest);
            let news = desired_allocs(&state, self.peer.node).filter(|alloc| before.is_none_or(|before| !before.has(alloc)));
            let open = |key: &SecretKey, version: &SecretVersion| {
                let opened = self.shared.identity.open(&state, key, version);
                opened.inspect_err(|error| tracing::error!(secret = %key, error = %Chain(error), "a secret cannot be opened")).ok()
            };
            // If a secret cannot be opened, the node keeps its current set. The next change retries.
            let Some(mut allocs) = desired_for(&state, news, &open) else { return Ok(()) };
            if let Some(voucher) = &voucher {
                allocs.iter_mut().for_each(|alloc| voucher.vouch_for(alloc, self.peer.node));
            }
            let message: Message = match before {
                Some(before) => DesiredChange { generation: state.index, allocs, gone: before.gone(&set) }.into(),
                None => Desired { generation: state.index, allocs }.into(),
            };
            (sent.set, sent.vouched, sent.is_held) = (Some(set), vouched, true);
            sent.services.look(&state, self.peer.node);
            message.encode()
        };
        // Send the endpoints before the replicas that need them.
        self.tell_services(writer, sent).await?;
        let pause = Duration::from_secs_f64(frame.len() as f64 / PUSH_RATE);
        sent.next_at = self.shared.store.env.clock.monotonic() + pause;
        match writer.send_encoded(&frame).await {
            Err(error @ FrameError::TooLong { .. }) => {
                // A partial set would stop the omitted replicas, so the node keeps its current set.
                tracing::error!(node = %self.peer.node, error = %Chain(&error), "the desired set of a node is too large to be sent");
                sent.is_held = false;
                Ok(())
            }
            other => Ok(other?),
        }
    }

    /// Checks that the session is still valid. Runs at each heartbeat, so a revocation takes effect within one.
    async fn check(&self) -> Result<(), End> {
        let env = &self.shared.store.env;
        let silent = env.clock.monotonic().saturating_sub(self.session.heard.at());
        if silent > LEASE {
            let message = format!("not heard for {} s", silent.as_secs());
            return Err(End::No(close::SILENT, No::new(&code::TIMED_OUT, message)));
        }
        open_to_agents(self.shared).map_err(|no| End::No(close::GOING_AWAY, no))?;
        let now = env.clock.now();
        let expires_at = Timestamp(self.expires_at.load(Ordering::Relaxed));
        if now > expires_at {
            let message = format!("the node's certificate expired at {expires_at}; only renewing it is possible");
            return Err(End::No(close::REFUSED, No::new(&code::CERTIFICATE_EXPIRED, message)));
        }
        let state = self.shared.store.state();
        let row = on_record(&state, self.peer).map_err(|no| End::No(close::REFUSED, no))?;
        if !row.up {
            // The node was declared down just as it reconnected.
            let command = Command::NodeUp { node: row.id, facts: row.facts.clone() };
            match tokio::time::timeout(Duration::from_secs(1), self.shared.store.propose(command)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => tracing::debug!(node = %row.id, %error, "node not brought up; trying again"),
                Err(_) => tracing::debug!(node = %row.id, "node not brought up yet; trying again"),
            }
        }
        self.known.tell(self.shared, &state, row).await;
        Ok(())
    }
}

/// The desired set that was last sent.
#[derive(Default)]
struct Sent {
    /// `None` until the first set is sent.
    set: Option<Told>,
    /// Identifies the inputs of the set's workload identity tokens.
    vouched: Vec<u8>,
    /// The agent received the set; false if it was too large to send.
    is_held: bool,
    services: services::Told,
    /// Earliest time of the next push. Changes until then are coalesced.
    next_at: Duration,
}

/// The reason that the write loop ended.
enum End {
    Stream(FrameError),
    /// The server closes the connection with this code.
    No(u32, No),
}

impl From<FrameError> for End {
    fn from(error: FrameError) -> Self {
        End::Stream(error)
    }
}
