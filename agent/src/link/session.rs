//! One session with one server.

use std::time::Duration;

use optimus_common::lease;
use optimus_common::protocol::{
    ALPN_AGENT, Blob, ClockPong, DesiredSetFrame, FingerprintUpdate, Hello, LeaseGrant,
    LeaseRequest, Message, NodeFingerprint, PROTOCOL, PeerRejection, Pong, RenewRequest, Report,
    STATUS_MAX, Welcome,
};
use optimus_common::reason::code;
use optimus_common::time::Span;
use optimus_common::usage::{USAGE_INTERVAL, USAGE_INTERVAL_WATCHED};
use optimus_host::dial::{DialError, dial};
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls;
use optimus_host::transport::{
    self, FrameError, FrameReader, FrameWriter, HANDSHAKE_TIMEOUT, close,
};
use parking_lot::Mutex;
use quinn::{ApplicationClose, Connection, ConnectionError, Endpoint};
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::{Link, LinkStatus, calls, renewal, routing, usage};
use crate::network::ServerLink;

/// Time without any packet after which the server is considered dead. Servers ping every second, so a node whose server
/// died reconnects to another within two seconds. Packets are used instead of a faster heartbeat, which would cost a
/// server 8% of a core per thousand beats per second, and QUIC acknowledges a probe immediately even on a busy server.
const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// Silence, longer than the heartbeat interval, after which a probe is sent for the server to acknowledge.
const PROBE_AFTER: Duration = Duration::from_millis(1100);
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum silence counted per check. An agent that was stopped or blocked on disk was not listening, and must not drop
/// a live server, which would disconnect attached clients. This plus the ping interval does not exceed [`SILENCE_MAX`].
const SILENCE_STEP_MAX: Duration = Duration::from_millis(400);
/// Maximum time with packets but no message, which indicates a server that is up but not serving.
const MESSAGE_SILENCE_MAX: Duration = Duration::from_secs(4);
/// Queue size for control messages other than reports: pongs, renewals and acknowledgements.
const OUTGOING_QUEUE_MAX: usize = 16;
/// A report is sent in frames of about this many bytes.
const REPORT_FRAME_BYTES: usize = 1 << 20;
/// Maximum size of the response to a hello or a renewal request.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Outcome of a session or of a connection attempt.
#[derive(Debug)]
pub enum SessionEnd {
    /// No session was established.
    Failed { reason: String },
    /// The server rejected the node.
    Refused { code: String, message: String },
    /// An established session broke.
    Lost { reason: String },
    /// The expired certificate was renewed; reconnect.
    Renewed,
}

impl SessionEnd {
    fn failed(reason: impl Into<String>) -> Self {
        SessionEnd::Failed {
            reason: reason.into(),
        }
    }
    pub(super) fn lost(reason: impl Into<String>) -> Self {
        SessionEnd::Lost {
            reason: reason.into(),
        }
    }

    /// Converts a stream error. `make` is `failed` before the welcome and `lost` after it.
    pub(super) fn from_frame_error(error: &FrameError, make: fn(String) -> SessionEnd) -> Self {
        match error.connection() {
            Some(lost) => Self::from_connection_error(lost, make),
            None => make(ErrorChain(error).to_string()),
        }
    }

    pub(super) fn from_connection_error(
        error: &ConnectionError,
        make: fn(String) -> SessionEnd,
    ) -> Self {
        let text = transport::describe_connection_error(error);
        match error {
            // Closed with `CODE message`.
            ConnectionError::ApplicationClosed(ApplicationClose { error_code, .. })
                if u64::from(*error_code) == u64::from(close::REFUSED) =>
            {
                let (code, message) = text.split_once(' ').unwrap_or(("", &text));
                SessionEnd::Refused {
                    code: code.to_owned(),
                    message: message.to_owned(),
                }
            }
            // The server rejected the node's certificate in the TLS handshake.
            ConnectionError::ConnectionClosed(frame)
                if (0x100..0x200).contains(&u64::from(frame.error_code)) =>
            {
                SessionEnd::Refused {
                    code: code::NODE_REFUSED.code.into(),
                    message: text,
                }
            }
            _ => make(text),
        }
    }
}

/// Connects to the server at `address` within `connect_timeout`, and serves until the session ends.
pub async fn run(
    link: &Link,
    endpoint: &Endpoint,
    address: &str,
    connect_timeout: Duration,
) -> SessionEnd {
    match connect(link, endpoint, address, connect_timeout).await {
        Ok(EstablishedSession {
            connection,
            reader,
            writer,
        }) => {
            tracing::info!(server = address, "connected to the control plane");
            link.status.send_replace(LinkStatus::Connected {
                server: address.to_owned(),
            });
            link.set_connection(Some(ServerLink {
                connection: connection.clone(),
            }));
            let end = serve(link, &connection, reader, writer).await;
            link.set_connection(None);
            connection.close(close::DONE.into(), b""); // no-op if already closed
            end
        }
        Err(end) => end,
    }
}

/// An established session.
struct EstablishedSession {
    connection: Connection,
    reader: FrameReader,
    writer: FrameWriter,
}

/// Dials and sends the hello, or a renewal request if the certificate has expired.
async fn connect(
    link: &Link,
    endpoint: &Endpoint,
    address: &str,
    connect_timeout: Duration,
) -> Result<EstablishedSession, SessionEnd> {
    let identity = link.identity().clone();
    let config = tls::member_client(
        &identity.roots,
        &identity.certificate,
        &identity.key,
        ALPN_AGENT,
        &link.env.clock,
    )
    .map_err(|e| SessionEnd::failed(ErrorChain(&e).to_string()))?;
    let config = transport::client_config(config)
        .map_err(|e| SessionEnd::failed(ErrorChain(&e).to_string()))?;
    let connection = dial(endpoint, config, address, connect_timeout).await.map_err(|error| match error {
        DialError::NotTrusted(reason) if reason.contains("expired") || reason.contains("not valid yet") => SessionEnd::Refused {
            code: code::CERTIFICATE_EXPIRED.code.into(),
            message: format!(
                "the certificate of the server at {address} has expired or is not valid yet; check the clocks of the node and the \
                 server: {reason}"
            ),
        },
        DialError::NotTrusted(reason) => SessionEnd::Refused {
            code: code::NODE_REFUSED.code.into(),
            message: format!(
                "the peer at {address} is not a server of this node's cluster, or the cluster's CA was rotated more than once while \
                 this node was offline (in that case, move only `identity/` out of the data directory, and join again with a new token): {reason}"
            ),
        },
        DialError::Closed(error) => SessionEnd::from_connection_error(&error, SessionEnd::failed),
        DialError::Unreachable(reason) => SessionEnd::failed(reason),
    })?;
    let expired = link
        .renewal
        .must_renew_first(identity.expired(&*link.env.clock));
    let first: Message = if expired {
        let csr = identity
            .key
            .signing_request()
            .map_err(|e| SessionEnd::failed(ErrorChain(&e).to_string()))?;
        RenewRequest { csr }.into()
    } else {
        let facts = encode_facts(link).await;
        Hello {
            versions: PROTOCOL,
            node: identity.node,
            generation: link.handlers.allocs.generation(),
            facts,
        }
        .into()
    };
    let handshake = async {
        let (send, receive) = connection
            .open_bi()
            .await
            .map_err(quinn::ReadError::ConnectionLost)?;
        let mut reader = FrameReader::new(receive, RESPONSE_BYTES_MAX);
        let mut writer = FrameWriter::new(send);
        writer.send(first).await?;
        let response = reader.next().await?;
        Ok::<_, FrameError>((reader, writer, response))
    };
    // The server commits between hello and welcome, so allow extra time.
    let handshake_result = tokio::time::timeout(2 * HANDSHAKE_TIMEOUT, handshake).await;
    match handshake_result {
        Ok(Ok((
            mut reader,
            writer,
            Some(Message::Welcome(Welcome {
                version,
                cluster,
                heartbeat: _,
            })),
        ))) if !expired => {
            if !(PROTOCOL.0..=PROTOCOL.1).contains(&version) || cluster != identity.cluster {
                connection.close(
                    close::PROTOCOL.into(),
                    b"not the version or cluster greeted",
                );
                return Err(SessionEnd::failed(format!(
                    "the server responded with an unexpected protocol version ({version}) or cluster ({cluster})"
                )));
            }
            reader.set_limit(optimus_common::codec::FRAME_MAX);
            link.renewal.on_welcomed();
            Ok(EstablishedSession {
                connection,
                reader,
                writer,
            })
        }
        Ok(Ok((_, _, Some(Message::RenewResponse(response))))) if expired => {
            connection.close(close::DONE.into(), b"");
            link.identity()
                .renew(response.certificate, response.ca)
                .map_err(|e| SessionEnd::failed(ErrorChain(&e).to_string()))?;
            link.renewal.on_renewed();
            tracing::info!(expires_at = %link.identity().not_after, "the expired certificate was renewed");
            Err(SessionEnd::Renewed)
        }
        Ok(Ok((_, _, Some(Message::PeerRejection(PeerRejection { code, message }))))) => {
            Err(SessionEnd::Refused { code, message })
        }
        Ok(Ok(_)) => {
            connection.close(close::PROTOCOL.into(), b"a welcome was expected");
            Err(SessionEnd::failed(
                "unexpected response from the server during the handshake",
            ))
        }
        Ok(Err(error)) => Err(SessionEnd::from_frame_error(&error, SessionEnd::failed)),
        Err(_) => {
            connection.close(close::DONE.into(), b"no welcome in time");
            Err(SessionEnd::failed(format!(
                "the handshake timed out after {}s",
                2 * HANDSHAKE_TIMEOUT.as_secs()
            )))
        }
    }
}

/// Runs all loops of an established session. The first to finish ends the session.
async fn serve(
    link: &Link,
    connection: &Connection,
    reader: FrameReader,
    writer: FrameWriter,
) -> SessionEnd {
    let (out, outgoing) = mpsc::channel(OUTGOING_QUEUE_MAX);
    let (desired_tx, desired) = watch::channel(None);
    let (grants_tx, grants) = watch::channel(None);
    let (usage_interval_tx, usage_interval) = watch::channel(USAGE_INTERVAL);
    let last_message_at = Mutex::new(link.env.clock.monotonic());
    tokio::select! {
        end = read_loop(link, reader, &last_message_at, &out, &desired_tx, &usage_interval_tx, &grants_tx) => end,
        end = write_loop(link, writer, outgoing) => end,
        end = apply_desired_sets(link, desired, grants, &out) => end,
        end = renewal::run(link, &out) => end,
        end = serve_streams(link, connection) => end,
        end = usage::send(link, connection, usage_interval) => end,
        end = detect_silence(link, connection, &last_message_at, &out) => end,
        end = request_leases(link, &out) => end,
        end = send_fact_changes(link, &out) => end,
        end = routing::report_server_contact(link, connection.remote_address()) => end,
        end = routing::send_reports(link, &out) => end,
    }
}

/// The node's facts, with fields that only a restored cluster reads.
#[derive(Serialize)]
struct FactsWithVolumes {
    #[serde(flatten)]
    facts: NodeFingerprint,
    volume_uses: Vec<(String, u64)>,
    volumes_in_use: Option<Vec<String>>,
    private_sites: Vec<optimus_common::WorkloadKey>,
}

async fn encode_facts(link: &Link) -> Blob {
    let volume_uses = link.handlers.facts.volume_uses().await;
    let facts = link.handlers.facts.facts();
    Blob::encode(&FactsWithVolumes {
        facts,
        volume_uses,
        volumes_in_use: link.handlers.allocs.volumes_in_use(),
        private_sites: link.handlers.routing.private_sites(),
    })
}

/// Sends changes to the node's facts within the session, so that attached clients stay connected.
async fn send_fact_changes(link: &Link, out: &mpsc::Sender<Message>) -> SessionEnd {
    loop {
        link.handlers.facts.facts_changed().await;
        let facts = encode_facts(link).await;
        if out.send(FingerprintUpdate { facts }.into()).await.is_err() {
            return SessionEnd::lost("the session is ending");
        }
    }
}

async fn read_loop(
    link: &Link,
    mut reader: FrameReader,
    last_message_at: &Mutex<Duration>,
    out: &mpsc::Sender<Message>,
    desired_tx: &watch::Sender<Option<DesiredSetFrame>>,
    usage_interval_tx: &watch::Sender<Span>,
    grants_tx: &watch::Sender<Option<LeaseGrant>>,
) -> SessionEnd {
    let mut table_parts = routing::UpdateParts::default();
    loop {
        let message = match reader.next().await {
            Ok(Some(message)) => message,
            Ok(None) => return SessionEnd::lost("the server ended the session"),
            Err(error) => return SessionEnd::from_frame_error(&error, SessionEnd::lost),
        };
        *last_message_at.lock() = link.env.clock.monotonic();
        match message {
            Message::Ping(ping) => {
                if out
                    .send(
                        ClockPong {
                            n: ping.n,
                            at: link.env.clock.now(),
                        }
                        .into(),
                    )
                    .await
                    .is_err()
                {
                    return SessionEnd::lost("the session is ending");
                }
            }
            // Only the newest set matters. One that arrives while another is being stored replaces any that are
            // waiting.
            Message::DesiredSetFrame(desired) => {
                desired_tx.send_replace(Some(desired));
            }
            Message::DesiredSetDelta(change) => {
                let applied = desired_tx.send_if_modified(|set| {
                    let Some(set) = set else { return false };
                    set.apply_delta(change);
                    true
                });
                if !applied {
                    return SessionEnd::lost(
                        "the server sent a delta for a desired set that it had not sent",
                    );
                }
            }
            Message::RenewResponse(response) => {
                let renewed = link.identity().renew(response.certificate, response.ca);
                match renewed {
                    Ok(()) => {
                        tracing::info!(expires_at = %link.identity().not_after, "certificate renewed")
                    }
                    Err(error) => {
                        tracing::error!(error = %ErrorChain(&error), "failed to apply a renewed certificate; requesting another")
                    }
                }
                if !renewal::send_trust_ack(link, out).await {
                    return SessionEnd::lost("the session is ending");
                }
            }
            Message::TrustBundle(trust) => {
                if !renewal::apply_trust_bundle(link, trust, out).await {
                    return SessionEnd::lost("the session is ending");
                }
            }
            Message::ServerList(servers) => {
                let learned = link.identity().set_learned_servers(servers.addresses);
                match learned {
                    Ok(true) => {
                        tracing::info!(servers = ?link.identity().learned, "updated the server addresses")
                    }
                    Ok(false) => {}
                    Err(error) => {
                        tracing::error!(error = %ErrorChain(&error), "failed to store the server addresses; the server will resend them in the next session")
                    }
                }
            }
            Message::OtlpSettingsFrame(frame) => link.handlers.otlp.update_otlp(frame),
            Message::ServiceList(services) => link.handlers.services.update_services(services),
            // Applied before the next message is read, so that a new replica finds the services deployed with it.
            Message::RoutingFrame(frame) => match table_parts.add(&frame) {
                Ok(Some(update)) => link.handlers.routing.update_table(update),
                Ok(None) => {}
                Err(reason) => return SessionEnd::lost(reason),
            },
            Message::UsageInterval(requested) => {
                usage_interval_tx.send_replace(
                    requested
                        .every
                        .clamp(USAGE_INTERVAL_WATCHED, USAGE_INTERVAL),
                );
            }
            Message::LeaseGrant(grant) => {
                grants_tx.send_replace(Some(grant));
            }
            Message::PeerRejection(PeerRejection { code, message }) => {
                return SessionEnd::Refused { code, message };
            }
            _ => return SessionEnd::lost("the server sent an unexpected message type"),
        }
    }
}

/// Requests lease renewals while exclusive allocations exist. A lease is measured from the time of the request, not of
/// the response.
async fn request_leases(link: &Link, out: &mpsc::Sender<Message>) -> SessionEnd {
    let clock = &link.env.clock;
    loop {
        link.handlers.lease.wants_lease().await;
        // Round down, so that rounding never extends a lease.
        let at = clock.monotonic().as_millis() as u64;
        if out.send(LeaseRequest { at }.into()).await.is_err() {
            return SessionEnd::lost("the session is ending");
        }
        clock.sleep(lease::LEASE_RENEW_INTERVAL).await;
    }
}

/// Passes desired sets to the handler, separately from heartbeats and reports so that a slow one delays neither. Lease
/// grants pass through here too, in order of arrival: the agent must learn that a replica has moved before it starts
/// anything exclusive.
async fn apply_desired_sets(
    link: &Link,
    mut desired: watch::Receiver<Option<DesiredSetFrame>>,
    mut grants: watch::Receiver<Option<LeaseGrant>>,
    out: &mpsc::Sender<Message>,
) -> SessionEnd {
    loop {
        tokio::select! {
            biased;
            changed = desired.changed() => if changed.is_err() {
                return SessionEnd::lost("the session is ending");
            },
            Ok(()) = grants.changed() => {
                let grant = *grants.borrow_and_update();
                if let Some(LeaseGrant { at }) = grant {
                    link.handlers.lease.on_lease_granted(Duration::from_millis(at) + lease::LEASE);
                }
                continue;
            }
        }
        let Some(set) = desired.borrow_and_update().clone() else {
            continue;
        };
        let generation = set.generation;
        let allocs = set.allocs.len();
        link.handlers.otlp.observe_allocs(&set.allocs);
        match link.handlers.allocs.accept(set).await {
            Ok(()) => {
                tracing::debug!(generation, allocs, "accepted a desired set");
                let ack = Report {
                    generation: link.handlers.allocs.generation(),
                    statuses: vec![],
                    gone: vec![],
                };
                if out.send(ack.into()).await.is_err() {
                    return SessionEnd::lost("the session is ending");
                }
            }
            Err(older) => tracing::warn!(
                offered = older.offered,
                held = older.held,
                "rejected a desired set older than the current one"
            ),
        }
    }
}

async fn write_loop(
    link: &Link,
    mut writer: FrameWriter,
    mut outgoing: mpsc::Receiver<Message>,
) -> SessionEnd {
    let result: Result<(), FrameError> = async {
        send_report(&mut writer, link.handlers.allocs.full_report()).await?;
        loop {
            tokio::select! {
                biased;
                message = outgoing.recv() => match message {
                    Some(message) => writer.send(message).await?,
                    None => return Ok(()),
                },
                report = link.handlers.allocs.next_report() => send_report(&mut writer, report).await?,
            }
        }
    }
    .await;
    match result {
        Ok(()) => SessionEnd::lost("the session is ending"),
        Err(error) => SessionEnd::from_frame_error(&error, SessionEnd::lost),
    }
}

async fn send_report(writer: &mut FrameWriter, report: Report) -> Result<(), FrameError> {
    for part in split(report) {
        writer.send(part).await?;
    }
    Ok(())
}

/// Splits a report into one or more of about [`REPORT_FRAME`] bytes each.
fn split(report: Report) -> Vec<Report> {
    let Report {
        generation,
        statuses,
        gone,
    } = report;
    let mut parts = vec![Report {
        generation,
        statuses: vec![],
        gone: vec![],
    }];
    let mut size = 0;
    for status in statuses {
        if status.0.len() > STATUS_MAX {
            // The server would reject it, and resending it would break every session.
            tracing::error!(
                bytes = status.0.len(),
                "an allocation's status is too large to report"
            );
            continue;
        }
        if size > 0 && size + status.0.len() > REPORT_FRAME_BYTES {
            parts.push(Report {
                generation,
                statuses: vec![],
                gone: vec![],
            });
            size = 0;
        }
        size += status.0.len();
        if let Some(part) = parts.last_mut() {
            part.statuses.push(status);
        }
    }
    // Send `gone` last, after the final statuses of those allocations.
    if let Some(part) = parts.last_mut() {
        part.gone = gone;
    }
    parts
}

/// Serves the streams that the server opens. The transport limits their number.
async fn serve_streams(link: &Link, connection: &Connection) -> SessionEnd {
    let mut tasks = JoinSet::new(); // aborts all of them when the session ends
    loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, receive)) => {
                    tasks.spawn(calls::serve(link.handlers.clone(), send, receive));
                }
                Err(error) => return SessionEnd::from_connection_error(&error, SessionEnd::lost),
            },
            Some(ended) = tasks.join_next() => {
                if ended.is_err_and(|e| e.is_panic()) {
                    tracing::error!("a request handler panicked");
                }
            }
        }
    }
}

/// Detects a dead server long before the QUIC idle timeout.
async fn detect_silence(
    link: &Link,
    connection: &Connection,
    last_message_at: &Mutex<Duration>,
    out: &mpsc::Sender<Message>,
) -> SessionEnd {
    let clock = &link.env.clock;
    let (mut packets, mut message): (IdleTimer<u64>, IdleTimer<Duration>) = Default::default();
    let mut checked_at = clock.monotonic();
    let mut probed = false;
    loop {
        clock.sleep(SILENCE_CHECK_INTERVAL).await;
        let now = clock.monotonic();
        let elapsed = now.saturating_sub(checked_at);
        checked_at = now;
        let packet_silence = packets.observe(connection.stats().udp_rx.datagrams, elapsed);
        let message_silence = message.observe(*last_message_at.lock(), elapsed);
        if packet_silence > SILENCE_MAX {
            return SessionEnd::lost(format!(
                "no data received from the server for {}ms",
                SILENCE_MAX.as_millis()
            ));
        }
        if message_silence > MESSAGE_SILENCE_MAX {
            return SessionEnd::lost(format!(
                "no message received from the server for {}s",
                MESSAGE_SILENCE_MAX.as_secs()
            ));
        }
        probed &= !packet_silence.is_zero();
        if !probed && packet_silence > PROBE_AFTER {
            // Any message works, and servers of all versions accept an unsolicited pong. A full queue is already
            // traffic.
            probed = out.try_send(Pong { n: 0 }.into()).is_ok();
        }
    }
}

/// Measures how long an observed value has stayed the same.
#[derive(Debug, Default)]
struct IdleTimer<T> {
    newest: T,
    idle: Duration,
}

impl<T: PartialEq> IdleTimer<T> {
    /// Records the latest value and returns the idle time. `passed` is the time since the previous call.
    fn observe(&mut self, newest: T, passed: Duration) -> Duration {
        self.idle = if self.newest == newest {
            self.idle + passed.min(SILENCE_STEP_MAX)
        } else {
            Duration::ZERO
        };
        self.newest = newest;
        self.idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_pause_does_not_count_as_server_silence() {
        let mut packets = IdleTimer::<u64>::default();
        assert_eq!(
            packets.observe(7, SILENCE_CHECK_INTERVAL),
            Duration::ZERO,
            "a new packet must reset the idle time"
        );
        // Until just before the next ping.
        for n in 1..=10 {
            assert_eq!(
                packets.observe(7, SILENCE_CHECK_INTERVAL),
                n * SILENCE_CHECK_INTERVAL
            );
        }
        assert!(
            packets.observe(7, Duration::from_secs(60)) < SILENCE_MAX,
            "a long agent pause must not count as server silence"
        );
        for _ in 0..5 {
            packets.observe(7, SILENCE_CHECK_INTERVAL);
        }
        assert!(
            packets.observe(7, SILENCE_CHECK_INTERVAL) > SILENCE_MAX,
            "continued silence must exceed the limit"
        );
        assert_eq!(packets.observe(8, SILENCE_CHECK_INTERVAL), Duration::ZERO);
    }

    #[test]
    fn long_report_is_split_and_gone_list_comes_last() {
        let statuses: Vec<Blob> = (0..60u8).map(|n| Blob(vec![n; 60_000])).collect();
        let gone = vec![optimus_common::AllocId(uuid::Uuid::from_u128(1))];
        let mut with_too_long = statuses.clone();
        with_too_long.insert(3, Blob(vec![0; STATUS_MAX + 1]));
        let parts = split(Report {
            generation: 7,
            statuses: with_too_long,
            gone: gone.clone(),
        });
        assert!(parts.len() >= 4);
        for part in &parts {
            assert!(part.statuses.iter().map(|s| s.0.len()).sum::<usize>() <= REPORT_FRAME_BYTES);
            assert_eq!(part.generation, 7);
        }
        assert_eq!(
            parts
                .iter()
                .flat_map(|p| p.statuses.clone())
                .collect::<Vec<_>>(),
            statuses
        );
        let with_gone: Vec<usize> = (0..parts.len())
            .filter(|&i| !parts[i].gone.is_empty())
            .collect();
        assert_eq!(with_gone, vec![parts.len() - 1]);
        assert_eq!(
            split(Report {
                generation: 1,
                statuses: vec![],
                gone: vec![]
            })
            .len(),
            1
        );
    }
}
