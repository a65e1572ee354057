//! Tests with unauthorized peers and malformed input. The server must reject them with a reason and keep working.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use optimus_agent::link::{LinkStatus, join};
use optimus_common::NodeId;
use optimus_common::codec;
use optimus_common::protocol::{
    ALPN_AGENT, ALPN_JOIN, Blob, Hello, JoinRequest, Message, NodeFingerprint, PROTOCOL,
    PeerRejection, RenewRequest, Report,
};
use optimus_control_plane::identity::{Ca, Identity, VerifiedCsr};
use optimus_core::state::Node;
use optimus_host::tls::{self, Key, SERVER_NAME};
use optimus_host::transport::{self, FrameReader, FrameWriter};
use quinn::{Connection, ConnectionError, Endpoint};
use rustls_pki_types::CertificateDer;

use super::support::*;

/// A client that impersonates an agent and misbehaves.
struct RogueClient {
    endpoint: Endpoint,
    address: SocketAddr,
    test: TestEnv,
}

/// A certificate, its key, and the CA that its holder trusts.
struct ClientCredentials {
    ca: Vec<u8>,
    certificate: Vec<u8>,
    key: Key,
}

impl RogueClient {
    fn new(server: &Server, test: &TestEnv) -> Self {
        RogueClient {
            endpoint: transport::client_endpoint().unwrap(),
            address: server.address,
            test: test.clone(),
        }
    }

    async fn dial(&self, config: rustls::ClientConfig) -> Result<Connection, ConnectionError> {
        let config = transport::client_config(config).unwrap();
        self.endpoint
            .connect_with(config, self.address, SERVER_NAME)
            .unwrap()
            .await
    }

    async fn dial_with(
        &self,
        credentials: &ClientCredentials,
    ) -> Result<Connection, ConnectionError> {
        let config = tls::member_client(
            &[&credentials.ca],
            &credentials.certificate,
            &credentials.key,
            ALPN_AGENT,
            &self.test.env.clock,
        )
        .unwrap();
        self.dial(config).await
    }

    /// Connects without a client certificate.
    async fn dial_anonymous(
        &self,
        server: &Server,
        alpn: &[u8],
    ) -> Result<Connection, ConnectionError> {
        self.dial(
            tls::pinned_client(server.identity.ca_fingerprint(), alpn, &self.test.env.clock)
                .unwrap(),
        )
        .await
    }
}

/// Sends a first message and returns the server's reply, rejection or close reason as text.
async fn first_reply(
    connection: Result<Connection, ConnectionError>,
    first: impl Into<Message>,
) -> String {
    let connection = match connection {
        Ok(connection) => connection,
        Err(error) => return transport::describe_connection_error(&error),
    };
    let exchange = async {
        let (send, receive) = connection
            .open_bi()
            .await
            .map_err(|e| transport::describe_connection_error(&e))?;
        let mut writer = FrameWriter::new(send);
        let _ = writer.send(first).await; // the connection may already be closed; the read below gives the reason
        match FrameReader::new(receive, 1 << 20).next().await {
            Ok(Some(Message::PeerRejection(PeerRejection { code, message }))) => {
                Ok(format!("{code} {message}"))
            }
            Ok(other) => Ok(format!("{other:?}")),
            Err(error) => Err(error
                .connection()
                .map_or_else(|| error.to_string(), transport::describe_connection_error)),
        }
    };
    match tokio::time::timeout(WAIT_TIMEOUT, exchange)
        .await
        .expect("the server answers")
    {
        Ok(text) | Err(text) => text,
    }
}

fn hello(node: NodeId) -> Hello {
    Hello {
        versions: PROTOCOL,
        node,
        generation: 0,
        facts: Blob::encode(&NodeFingerprint {
            ports: (1, 2),
            ..NodeFingerprint::default()
        }),
    }
}

/// Registers a node in the state and returns its credentials.
fn admit(server: &Server, test: &TestEnv) -> (NodeId, ClientCredentials) {
    let node = NodeId(test.env.new_id());
    let key = Key::generate().unwrap();
    let credentials = issue_credentials(&server.identity, node, key);
    let now = test.env.clock.now();
    server.store.edit(|state| {
        let row = Node {
            id: node,
            facts: NodeFingerprint::default(),
            joined_at: now,
            up: false,
            changed_at: now,
            certificate_expires_at: now,
            key_fingerprint: credentials.key.fingerprint().to_vec(),
            cordoned: false,
            blocked_ports: Default::default(),
            ca_trusted: 0,
            ca_signer: 0,
            clock_skew_ms: None,
            labels: Default::default(),
            pool: None,
            drain: None,
        };
        state.nodes.insert(node, Arc::new(row));
    });
    (node, credentials)
}

fn issue_credentials(identity: &Identity, node: NodeId, key: Key) -> ClientCredentials {
    let request = VerifiedCsr::parse(&key.signing_request().unwrap()).unwrap();
    let certificate = identity.issue_agent(&request, node).unwrap().certificate;
    ClientCredentials {
        ca: identity.ca_der().to_vec(),
        certificate,
        key,
    }
}

#[tokio::test]
async fn a_certificate_of_another_cluster_is_refused_on_both_sides() {
    let test = TestEnv::new();
    let a_dir = tempfile::tempdir().unwrap();
    let b_dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let a = Server::start(&test, a_dir.path()).await;
    let b = Server::start(&test, b_dir.path()).await;
    let (node, valid) = admit(&a, &test);
    let rogue = RogueClient::new(&a, &test);
    // The certificate is issued by B for the same node id, and the client trusts A.
    let mut forged = issue_credentials(&b.identity, node, Key::generate().unwrap());
    forged.ca = a.identity.ca_der().to_vec();
    let words = first_reply(rogue.dial_with(&forged).await, hello(node)).await;
    assert!(words.contains("refused the handshake"), "{words}");
    // A CA that claims A's cluster id but has a different key.
    let (fake, _) = Ca::create(a.identity.cluster(), &test.env).unwrap();
    let key = Key::generate().unwrap();
    let request = VerifiedCsr::parse(&key.signing_request().unwrap()).unwrap();
    let certificate = fake
        .issue_agent(&request, node, &test.env)
        .unwrap()
        .certificate;
    let words = first_reply(
        rogue
            .dial_with(&ClientCredentials {
                ca: a.identity.ca_der().to_vec(),
                certificate,
                key,
            })
            .await,
        hello(node),
    )
    .await;
    assert!(words.contains("refused the handshake"), "{words}");
    assert!(!a.store.is_up(node));
    let words = first_reply(rogue.dial_with(&valid).await, hello(node)).await;
    assert!(words.contains("Welcome"), "{words}");

    // An honest agent of B does not trust A when A takes over its server's address.
    let token = b.token(1).await;
    let identity = join(&token, "h", node_dir.path(), &test.env).await.unwrap();
    let address = b.address;
    let _ = b.stop().await;
    let impostor = Server::start_on(&test, a_dir.path(), a.store.clone(), address).await;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    until("the agent refuses the server", || {
        matches!(&*agent.status.borrow(), LinkStatus::Refused { message, .. } if message.contains("not a server of this node's cluster"))
    })
    .await;
    agent.stop().await;
    impostor.stop().await;
    a.stop().await;
}

/// An agent obeys whichever peer it accepts as a server, including requests to delete backups. A compromised node must
/// never pass as one.
#[tokio::test]
async fn node_certificate_is_never_accepted_as_a_server() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let (node, honest) = admit(&server, &test);
    let (_, compromised) = admit(&server, &test);
    let chain = [compromised.certificate, compromised.ca]
        .map(CertificateDer::from)
        .to_vec();
    let mut tls = rustls::ServerConfig::builder_with_details(
        tls::provider(),
        Arc::new(tls::ClockTimeProvider(test.env.clock.clone())),
    )
    .with_protocol_versions(&[&rustls::version::TLS13])
    .unwrap()
    .with_no_client_auth()
    .with_single_cert(chain, compromised.key.private_der())
    .unwrap();
    tls.alpn_protocols = vec![ALPN_AGENT.to_vec()];
    let fake_server = Endpoint::server(
        transport::server_config(tls).unwrap(),
        "127.0.0.1:0".parse().unwrap(),
    )
    .unwrap();
    let address = fake_server.local_addr().unwrap();
    let accepting = tokio::spawn(async move {
        let incoming = fake_server.accept().await.unwrap();
        incoming.await.is_ok()
    });
    let mut agent = RogueClient::new(&server, &test);
    let words = first_reply(agent.dial_with(&honest).await, hello(node)).await;
    assert!(words.contains("Welcome"), "{words}");
    agent.address = address;
    let refused =
        transport::describe_connection_error(&agent.dial_with(&honest).await.unwrap_err());
    assert!(refused.contains("invalid peer certificate"), "{refused}");
    assert!(!accepting.await.unwrap());
    server.stop().await;
}

#[tokio::test]
async fn expired_certificate_can_only_be_renewed() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let (node, credentials) = admit(&server, &test);
    let rogue = RogueClient::new(&server, &test);
    test.advance(optimus_common::Span(25 * HOUR.0));
    let words = first_reply(rogue.dial_with(&credentials).await, hello(node)).await;
    assert!(words.starts_with("OPT-1203"), "{words}");
    assert!(!server.store.is_up(node));
    // Renewal with a different key is rejected too.
    let other = RenewRequest {
        csr: Key::generate().unwrap().signing_request().unwrap(),
    };
    let words = first_reply(rogue.dial_with(&credentials).await, other).await;
    assert!(words.starts_with("OPT-1202"), "{words}");
    let same = RenewRequest {
        csr: credentials.key.signing_request().unwrap(),
    };
    let words = first_reply(rogue.dial_with(&credentials).await, same.clone()).await;
    assert!(words.contains("RenewResponse"), "{words}");
    // A removed node cannot renew.
    server.store.edit(|state| {
        state.nodes.remove(&node);
    });
    let words = first_reply(rogue.dial_with(&credentials).await, same).await;
    assert!(words.starts_with("OPT-1202"), "{words}");
    test.advance(optimus_common::Span(402 * 24 * HOUR.0));
    // A certificate that expired this long ago already fails the handshake.
    let words = first_reply(rogue.dial_with(&credentials).await, hello(node)).await;
    assert!(words.contains("expired"), "{words}");
    server.stop().await;
}

#[tokio::test]
async fn only_the_holder_of_a_nodes_certificate_is_that_node() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let (a, credentials_a) = admit(&server, &test);
    let (b, _) = admit(&server, &test);
    let rogue = RogueClient::new(&server, &test);
    // A's certificate with B's node id.
    let words = first_reply(rogue.dial_with(&credentials_a).await, hello(b)).await;
    assert!(words.starts_with("OPT-1202"), "{words}");
    // A valid certificate for an unregistered node, then one for a node that is registered with a different key.
    let unregistered = NodeId(test.env.new_id());
    let words = first_reply(
        rogue
            .dial_with(&issue_credentials(
                &server.identity,
                unregistered,
                Key::generate().unwrap(),
            ))
            .await,
        hello(unregistered),
    )
    .await;
    assert!(words.starts_with("OPT-1202"), "{words}");
    let words = first_reply(
        rogue
            .dial_with(&issue_credentials(
                &server.identity,
                b,
                Key::generate().unwrap(),
            ))
            .await,
        hello(b),
    )
    .await;
    assert!(
        words.starts_with("OPT-1202") && words.contains("key"),
        "{words}"
    );
    // No certificate at all.
    let words = first_reply(rogue.dial_anonymous(&server, ALPN_AGENT).await, hello(a)).await;
    assert!(words.contains("certificate is required"), "{words}");
    // An agent's hello sent on the join protocol.
    let words = first_reply(rogue.dial_anonymous(&server, ALPN_JOIN).await, hello(a)).await;
    assert!(words.contains("join request was expected"), "{words}");
    // The server-to-server protocol, and an unsupported one.
    for alpn in [b"optimus-raft/1".as_slice(), b"h3"] {
        assert!(rogue.dial_anonymous(&server, alpn).await.is_err());
    }
    // An unsupported protocol version.
    let words = first_reply(
        rogue.dial_with(&credentials_a).await,
        Hello {
            versions: (optimus_common::protocol::PROTOCOL.1 + 1, u16::MAX),
            ..hello(a)
        },
    )
    .await;
    assert!(words.starts_with("OPT-1204"), "{words}");
    assert!(!server.store.is_up(a) && !server.store.is_up(b));
    server.stop().await;
}

/// A small seeded xorshift generator, so that failures are reproducible.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
    fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }
    fn bytes(&mut self, n: usize) -> Vec<u8> {
        (0..n).map(|_| self.next() as u8).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_does_not_disturb_the_server() {
    const SEED: u64 = 0x0971_3005;
    const DATAGRAMS: usize = 2000;
    const STREAMS: usize = 150;
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let node_dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let identity = join(&server.token(1).await, "host-1", node_dir.path(), &test.env)
        .await
        .unwrap();
    let honest = identity.node;
    let agent = Agent::start(identity, Arc::new(FakeWorkloads::default()), &test.env);
    agent.connected().await;
    let mut random = Random(SEED);

    // Datagrams that are not QUIC, half of them with a QUIC-like header.
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for n in 0..DATAGRAMS {
        let length = 1 + random.below(1400);
        let mut packet = random.bytes(length);
        if n % 2 == 0 && packet.len() > 5 {
            packet[0] = 0xc0 | (packet[0] & 0x0f);
            packet[1..5].copy_from_slice(&1u32.to_be_bytes());
        }
        let _ = socket.send_to(&packet, server.address).await;
    }

    // Random, mutated, truncated, oversized and out-of-order frames, on both protocols.
    let (node, credentials) = admit(&server, &test);
    let rogue = RogueClient::new(&server, &test);
    let request = JoinRequest {
        versions: PROTOCOL,
        token_id: "x".into(),
        secret: "y".into(),
        csr: Key::generate().unwrap().signing_request().unwrap(),
        name: "h".into(),
    };
    let greeting = Message::from(hello(node)).encode();
    let report = Message::from(Report {
        generation: 1,
        statuses: vec![Blob(vec![0xc1; 40])],
        gone: vec![],
    })
    .encode();
    let valid = [
        greeting.clone(),
        Message::from(request).encode(),
        report.clone(),
    ];
    for n in 0..STREAMS {
        let mut bytes = match n % 4 {
            0 => {
                let length = random.below(300);
                random.bytes(length)
            }
            1 => {
                let mut head = codec::frame(1, 1, &0u8);
                head[..4].copy_from_slice(&(random.next() as u32).to_le_bytes());
                head
            }
            _ => valid[random.below(valid.len())].clone(),
        };
        for _ in 0..random.below(6) {
            if !bytes.is_empty() {
                let at = random.below(bytes.len());
                bytes[at] = random.next() as u8;
            }
        }
        bytes.truncate(
            bytes
                .len()
                .saturating_sub(random.below(2) * random.below(20)),
        );
        let connection = match n % 3 {
            0 => rogue.dial_anonymous(&server, ALPN_JOIN).await,
            _ => rogue.dial_with(&credentials).await,
        };
        let connection = connection.unwrap_or_else(|e| panic!("stream {n}, seed {SEED:#x}: {e}"));
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        if n % 3 == 2 {
            let _ = send.write_all(&greeting).await; // also after a valid hello
        }
        let _ = send.write_all(&bytes).await;
        let _ = send.finish();
        if n % 5 == 0 {
            let _ =
                tokio::time::timeout(Duration::from_millis(50), receive.read_to_end(1 << 16)).await;
        }
        connection.close(0u32.into(), b"");
    }

    // The honest agent has kept its session, and desired sets and reports still flow.
    assert!(matches!(
        *agent.status.borrow(),
        LinkStatus::Connected { .. }
    ));
    let alloc = server.store.place(honest);
    until("a desired set is still pushed", || {
        agent.workloads.ids() == [alloc]
    })
    .await;
    agent.workloads.report(status(alloc, 1));
    until("a report is still accepted", || {
        server.store.status_of(alloc).is_some()
    })
    .await;
    assert_eq!(
        server
            .gateway
            .connected()
            .iter()
            .filter(|n| **n == honest)
            .count(),
        1
    );
    agent.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn silent_peers_are_limited_and_dropped() {
    let test = TestEnv::new();
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&test, dir.path()).await;
    let (node, credentials) = admit(&server, &test);
    let rogue = RogueClient::new(&server, &test);
    // Exceed the per-address limit all at once, since no silent peer keeps its slot for long. The excess is rejected,
    // not queued.
    let mut silent = Vec::new();
    let mut refused = 0;
    for result in
        futures_util::future::join_all((0..80).map(|_| rogue.dial_anonymous(&server, ALPN_JOIN)))
            .await
    {
        match result {
            Ok(connection) => silent.push(connection),
            Err(ConnectionError::ConnectionClosed(_)) => refused += 1,
            Err(other) => panic!("{other}"),
        }
    }
    assert!(
        refused > 0 && silent.len() <= 64,
        "{refused} refused, {} admitted",
        silent.len()
    );
    // Silent peers are dropped after a while, which frees their slots.
    for connection in &silent {
        tokio::time::timeout(WAIT_TIMEOUT, connection.closed())
            .await
            .expect("a silent peer must be dropped");
    }
    let words = first_reply(rogue.dial_with(&credentials).await, hello(node)).await;
    assert!(words.contains("Welcome"), "{words}");
    server.stop().await;
}
