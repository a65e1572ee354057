//! Test fixtures: servers on loopback sockets. Each has its own runtime, so that it can end like a killed process,
//! without notifying the others.
#![allow(clippy::unwrap_used)]

mod certificates;
mod cluster;
mod gateway;
mod hostile;
mod links;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_common::env::{Clock, Env};
use optimus_common::protocol::{ALPN_AGENT, ALPN_RAFT};
use optimus_common::{ClusterId, NodeId, Span, Timestamp};
use optimus_host::clock::HostClock;
use optimus_host::env::HostEnv;
use optimus_host::tls::{self, Key, PinTable, TrustRoots};
use optimus_host::transport;
use optimus_raft::{Peer, PeerError, PeerHandler, PeerRpc, PeerTransport as _};
use optimus_test_support::until;
use parking_lot::Mutex;
use quinn::Endpoint;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::runtime::Runtime;

use super::{PeerServe as _, PeerServer, QuicPeers};
use crate::identity::{Ca, PeerSettings, VerifiedCsr};

/// The host's clock plus an adjustable offset.
#[derive(Default)]
struct ShiftedClock(AtomicU64);

impl Clock for ShiftedClock {
    fn now(&self) -> Timestamp {
        HostClock.now() + Span(self.0.load(Ordering::Relaxed))
    }
    fn monotonic(&self) -> Duration {
        HostClock.monotonic()
    }
    fn sleep(&self, duration: Duration) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        HostClock.sleep(duration)
    }
}

/// Presents one certificate as both client and server.
#[derive(Debug)]
struct FixedCertificate(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}
impl ResolvesClientCert for FixedCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
    fn has_certs(&self) -> bool {
        true
    }
}

fn fixed_certificate(certificate: Vec<u8>, key: &Key) -> Arc<FixedCertificate> {
    Arc::new(FixedCertificate(Arc::new(
        CertifiedKey::from_der(
            vec![certificate.into()],
            key.private_der(),
            &tls::provider(),
        )
        .unwrap(),
    )))
}

/// A test cluster's CA and clock.
struct Fixture {
    env: Env,
    clock: Arc<ShiftedClock>,
    cluster: ClusterId,
    ca: Ca,
    roots: Arc<TrustRoots>,
    /// The pinned keys that every server uses by default.
    pins: Arc<PinTable>,
}

impl Fixture {
    fn new() -> Self {
        let clock = Arc::new(ShiftedClock::default());
        let env = Env {
            clock: clock.clone(),
            ..HostEnv::new()
        };
        let cluster = ClusterId(env.new_id());
        let (ca, _) = Ca::create(cluster, &env).unwrap();
        let roots = TrustRoots::new(&[ca.certificate()]).unwrap();
        Fixture {
            env,
            clock,
            cluster,
            ca,
            roots,
            pins: PinTable::new([]),
        }
    }

    /// Issues a certificate for server `number` and pins its key.
    fn server(&self, number: u64) -> Arc<FixedCertificate> {
        let key = Key::generate().unwrap();
        self.pins.set(number, key.fingerprint());
        fixed_certificate(
            self.ca
                .issue_server(&key, number, &[], &self.env)
                .unwrap()
                .certificate,
            &key,
        )
    }

    fn agent(&self) -> Arc<FixedCertificate> {
        let key = Key::generate().unwrap();
        let request = VerifiedCsr::parse(&key.signing_request().unwrap()).unwrap();
        fixed_certificate(
            self.ca
                .issue_agent(&request, NodeId(self.env.new_id()), &self.env)
                .unwrap()
                .certificate,
            &key,
        )
    }

    fn settings(&self, number: u64, certificate: Arc<FixedCertificate>) -> PeerSettings {
        let roots = self.roots.clone();
        let pins = self.pins.clone();
        let env = self.env.clone();
        PeerSettings {
            cluster: self.cluster,
            server: number,
            roots,
            certificate,
            pins,
            env,
        }
    }

    /// Starts server `number` with `handler`.
    fn start(&self, number: u64, handler: Arc<dyn PeerHandler>) -> TestServer {
        TestServer::start(self.settings(number, self.server(number)), handler, None)
    }

    /// Creates the client transport of server `number`.
    fn caller(&self, number: u64) -> Arc<QuicPeers> {
        QuicPeers::new(self.settings(number, self.server(number))).unwrap()
    }

    fn advance_days(&self, days: u64) {
        self.clock
            .0
            .fetch_add(days * 24 * 3_600_000, Ordering::Relaxed);
    }
}

/// Creates an endpoint with the certificate in `settings`, on its own runtime.
fn listen(
    settings: &PeerSettings,
    at: Option<SocketAddr>,
    secret: &[u8; 32],
) -> (Runtime, Endpoint) {
    // The same certificate serves both ends, but is accessible only through the client trait.
    let certificate = FixedCertificate(settings.certificate.resolve(&[], &[]).unwrap());
    let alpn = [ALPN_AGENT, ALPN_RAFT];
    let tls = tls::machine_server(
        &settings.roots,
        Arc::new(certificate),
        settings.pins.clone(),
        &alpn,
        &settings.env.clock,
    )
    .unwrap();
    let mut config = transport::server_config(tls).unwrap();
    // QUIC uses the shorter idle timeout of the two ends. Leave the choice to the caller, so that a test can have none.
    Arc::get_mut(&mut config.transport)
        .unwrap()
        .max_idle_timeout(None);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let at = at.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
    let deadline = Instant::now() + Duration::from_secs(10);
    let endpoint = loop {
        let _inside = runtime.enter();
        match transport::server_endpoint(config.clone(), at, secret) {
            Ok(endpoint) => break endpoint,
            // The previous endpoint has stopped, but another thread is still closing its socket.
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(1));
    };
    (runtime, endpoint)
}

/// A listening test server.
struct TestServer {
    settings: PeerSettings,
    addr: SocketAddr,
    accepted: Arc<AtomicUsize>,
    unused: Arc<AtomicUsize>,
    server: PeerServer,
    runtime: Option<Runtime>,
}

impl TestServer {
    fn start(
        settings: PeerSettings,
        handler: Arc<dyn PeerHandler>,
        at: Option<SocketAddr>,
    ) -> Self {
        let server = PeerServer::new(&settings, handler, None);
        Self::serve(settings, server, at)
    }

    fn serve(settings: PeerSettings, server: PeerServer, at: Option<SocketAddr>) -> Self {
        let secret = [settings.server as u8; 32];
        Self::serve_with(settings, server, at, &secret)
    }

    /// With a different reset `secret` than before, previously connected peers get no valid stateless reset.
    fn serve_with(
        settings: PeerSettings,
        server: PeerServer,
        at: Option<SocketAddr>,
        secret: &[u8; 32],
    ) -> Self {
        let (runtime, endpoint) = listen(&settings, at, secret);
        let addr = endpoint.local_addr().unwrap();
        let accepted = Arc::new(AtomicUsize::new(0));
        let overtaken = Arc::new(AtomicUsize::new(0));
        let serving = server.clone();
        let all = accepted.clone();
        let idle = overtaken.clone();
        runtime.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let serving = serving.clone();
                let all = all.clone();
                let idle = idle.clone();
                tokio::spawn(async move {
                    if let Ok(connection) = incoming.await {
                        all.fetch_add(1, Ordering::Relaxed);
                        serving.serve(connection.clone()).await;
                        if connection.stats().frame_rx.stream == 0 {
                            idle.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        TestServer {
            settings,
            addr,
            accepted,
            unused: overtaken,
            server,
            runtime: Some(runtime),
        }
    }

    fn peer(&self) -> Peer {
        Peer {
            id: self.settings.server,
            addr: self.addr.to_string(),
        }
    }

    fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Counts the connections, excluding those that closed without a request. On a busy machine, dial attempts overlap,
    /// and the losing ones are closed.
    fn used(&self) -> usize {
        let unused = self.unused.load(Ordering::Relaxed);
        self.accepted() - unused
    }

    /// Stops the server without closing its connections. The port is free shortly afterwards.
    fn kill(mut self) -> (PeerSettings, SocketAddr) {
        self.runtime.take().unwrap().shutdown_background();
        (self.settings.clone(), self.addr)
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Echoes the body and records each caller. Never answers `Propose`, and refuses `Transfer`.
#[derive(Default)]
struct Echo {
    calls: Mutex<Vec<(u64, PeerRpc)>>,
}

impl Echo {
    fn calls(&self) -> usize {
        self.calls.lock().len()
    }
}

impl PeerHandler for Echo {
    fn handle(
        &self,
        from: u64,
        kind: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        self.calls.lock().push((from, kind));
        Box::pin(async move {
            match kind {
                PeerRpc::Propose => std::future::pending().await,
                PeerRpc::Transfer => Err(PeerError::Refused("not today".to_owned())),
                _ => Ok(body),
            }
        })
    }
}

const TTL: Duration = Duration::from_secs(10);

async fn append(from: &Arc<QuicPeers>, to: &Peer, body: &'static str) -> Result<Bytes, PeerError> {
    from.call(
        to.clone(),
        PeerRpc::Append,
        Bytes::from_static(body.as_bytes()),
        TTL,
    )
    .await
}

/// Makes a call that must fail, and returns the reason.
async fn expect_refusal(from: &Arc<QuicPeers>, to: &Peer) -> String {
    match append(from, to, "let me in").await {
        Err(PeerError::Unreachable(reason) | PeerError::NotSent(reason)) => reason,
        other => panic!("{other:?}"),
    }
}
