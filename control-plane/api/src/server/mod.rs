//! Connection handling: accept, TLS, HTTP/1.1 or HTTP/2, and graceful shutdown.
//!
//! The host's root user can also connect through a Unix socket in the data directory (ADR 8). That socket serves
//! HTTP/1.1 without TLS, through the same middleware.

mod audit_head;
mod dispatch;
mod error_pages;
mod middleware_chain;
mod versions;

use std::fs::{self, File, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use optimus_common::Cidr;
use optimus_common::cidr::client_prefix;
pub use optimus_common::server::SOCKET_FILE;
use optimus_control_plane::cluster::rate_limit_sync;
use optimus_control_plane::leader::driver::{self, LeaderTask};
use optimus_host::spawn::restart_on_panic;
use optimus_pipelines::PipelineDeps;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use self::audit_head::AuditHeadTask;
use self::middleware_chain::Peer;
use crate::auth::Principal;
use crate::limits::Limits;
use crate::local_api::LocalApi;
use crate::middleware::allowed_hosts::AllowedHosts;
use crate::middleware::concurrency_limit::{ConcurrencyLimiter, Permit};
use crate::request::state::{ApiDeps, ApiState};
use crate::{openapi, routes};

/// Maximum size of a request's headers.
pub const HEADER_BYTES_MAX: usize = 32 * 1024;
/// Maximum number of concurrent requests on one HTTP/2 connection.
pub const H2_STREAMS_MAX: u32 = 64;
/// HTTP/2 ping interval and ping timeout. A dead peer is detected after twice this time.
pub const H2_KEEP_ALIVE: Duration = Duration::from_secs(15);
/// A connection is closed if sent data stays unacknowledged for this long, as with a half-open connection or a stalled
/// reader.
pub const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(30);
/// Time that in-flight requests get to finish at shutdown.
pub const GRACE: Duration = Duration::from_secs(10);
/// Delay after a failed accept (out of file descriptors), so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of connections on the root socket. They are counted separately, so that root can connect when all
/// others are taken.
const ROOT_CONNECTIONS_MAX: usize = 64;

/// Listeners, TLS settings and limits of the API server.
pub struct ApiConfig {
    /// TCP listeners, already bound by the caller.
    pub listeners: Vec<TcpListener>,
    /// Unix socket for the host's root user.
    pub root: Option<RootSocket>,
    /// Certificate and protocol versions. The API server sets ALPN itself.
    pub tls: Arc<rustls::ServerConfig>,
    /// Allowed host names (or `name:port`), in addition to `localhost`, loopback and the listen addresses.
    pub allowed_hosts: Vec<String>,
    /// Proxies whose forwarding headers are trusted to identify the client.
    pub trusted_proxies: Vec<Cidr>,
    pub limits: Limits,
    pub console: crate::Console,
}

/// The Unix socket that serves the host's root user.
pub struct RootSocket {
    listener: UnixListener,
    /// The principal for root, named after this server.
    root: Principal,
}

impl RootSocket {
    /// Binds the socket in the private data directory of the server called `name`.
    ///
    /// # Errors
    /// Fails if the socket cannot be created there.
    pub fn bind(data_dir: &Path, name: &str) -> io::Result<Self> {
        let path = data_dir.join(SOCKET_FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {} // there was no stale socket, or it has been removed
        }
        // Bind through the directory's descriptor, because a socket path is limited to 107 bytes.
        let dir = File::open(data_dir)?;
        let listener =
            UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET_FILE}", dir.as_raw_fd()))?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(RootSocket {
            listener,
            root: Principal::root(name),
        })
    }
}

enum Listener {
    Network(TcpListener, TlsAcceptor),
    Root(RootSocket),
}

enum Accepted {
    Network(TcpStream, SocketAddr, TlsAcceptor),
    Root(UnixStream, Principal),
}

impl Listener {
    async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Listener::Network(listener, tls) => listener
                .accept()
                .await
                .map(|(stream, peer)| Accepted::Network(stream, peer, tls.clone())),
            Listener::Root(RootSocket { listener, root }) => listener
                .accept()
                .await
                .map(|(stream, _)| Accepted::Root(stream, root.clone())),
        }
    }
}

/// An API server that does not accept connections yet.
pub struct Api {
    config: ApiConfig,
    shared: Arc<ApiState>,
    router: Router,
}

impl Api {
    /// Builds the router and the state that requests share.
    ///
    /// # Errors
    /// Fails if a listener has no address, or if the API's metrics are already registered.
    pub fn new(config: ApiConfig, deps: ApiDeps, shutdown: CancellationToken) -> io::Result<Self> {
        let addresses = config
            .listeners
            .iter()
            .map(TcpListener::local_addr)
            .collect::<io::Result<Vec<SocketAddr>>>()?;
        let hosts = AllowedHosts::new(&addresses, &config.allowed_hosts);
        let proxies = config.trusted_proxies.clone();
        let shared = ApiState::new(
            deps,
            hosts,
            proxies,
            config.limits,
            routes::table(),
            openapi::cached_document,
            shutdown,
        );
        let shared = Arc::new(shared.map_err(io::Error::other)?);
        let router = dispatch::router(shared.clone(), config.console.clone());
        Ok(Api {
            config,
            shared,
            router,
        })
    }

    /// Returns the dependencies of the pipeline tasks, which call this API in-process and share its circuit breakers.
    pub fn pipeline_deps(&self) -> PipelineDeps {
        let deps = &self.shared.deps;
        PipelineDeps {
            api: Arc::new(LocalApi::new(deps.store.env.clone(), self.router.clone())),
            store: deps.store.clone(),
            telemetry: deps.telemetry.clone(),
            secrets: deps.secrets.clone(),
            artifacts: deps.artifacts.clone(),
            allow_loopback: deps.webhooks.allows_loopback(),
            sources: deps.sources.clone(),
        }
    }

    /// Serves the API until shutdown. Returns once every connection has ended, after [`GRACE`] at the latest.
    pub fn serve(self) -> BoxFuture<'static, io::Result<()>> {
        // Boxed, so that the HTTP server is compiled in this crate and not in each caller.
        Box::pin(run(self.config, self.shared, self.router))
    }
}

async fn run(config: ApiConfig, shared: Arc<ApiState>, router: Router) -> io::Result<()> {
    let ApiConfig {
        listeners,
        root,
        tls,
        limits,
        ..
    } = config;
    let shutdown = shared.shutdown.clone();
    let mut tls = ServerConfig::clone(&tls);
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let limiter = Arc::new(ConcurrencyLimiter::new(
        "connections",
        limits.connections,
        limits.connections_per_address,
    ));
    let mut loops = JoinSet::new();
    loops.spawn(supervise(
        "streams",
        shared.clone(),
        shutdown.clone(),
        |shared, stop| async move { shared.streams.hub.run(stop).await },
    ));
    loops.spawn(supervise(
        "rates",
        shared.clone(),
        shutdown.clone(),
        sync_rate_limits,
    ));
    loops.spawn(supervise(
        AuditHeadTask::NAME,
        shared.clone(),
        shutdown.clone(),
        |shared, stop| {
            driver::run(
                shared.deps.store.clone(),
                AuditHeadTask::new(&shared.deps),
                stop,
            )
        },
    ));
    for listener in listeners {
        let listener = Listener::Network(listener, acceptor.clone());
        loops.spawn(accept_loop(
            listener,
            limiter.clone(),
            shared.clone(),
            router.clone(),
            shutdown.clone(),
        ));
    }
    if let Some(root) = root {
        let limiter = Arc::new(ConcurrencyLimiter::new(
            "root connections",
            ROOT_CONNECTIONS_MAX,
            ROOT_CONNECTIONS_MAX,
        ));
        loops.spawn(accept_loop(
            Listener::Root(root),
            limiter,
            shared.clone(),
            router.clone(),
            shutdown.clone(),
        ));
    }
    while let Some(ended) = loops.join_next().await {
        ended.map_err(io::Error::other)?;
    }
    // Upgraded WebSockets are detached from their connections and send their own close frames.
    shared.streams.tasks.close();
    if tokio::time::timeout(GRACE, shared.streams.tasks.wait())
        .await
        .is_err()
    {
        tracing::warn!(
            streams = shared.streams.tasks.len(),
            "abandoning streams still open after the shutdown grace period"
        );
    }
    Ok(())
}

/// Runs a background task under supervision.
async fn supervise<F: Future<Output = ()>>(
    name: &'static str,
    shared: Arc<ApiState>,
    shutdown: CancellationToken,
    run: impl Fn(Arc<ApiState>, CancellationToken) -> F,
) {
    let clock = shared.deps.store.env.clock.clone();
    restart_on_panic(name, &*clock, &shutdown, || {
        run(shared.clone(), shutdown.clone())
    })
    .await;
}

/// Periodically reports this server's busiest clients and receives their usage on the other servers.
async fn sync_rate_limits(shared: Arc<ApiState>, shutdown: CancellationToken) {
    let clock = shared.deps.store.env.clock.clone();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(rate_limit_sync::SYNC_INTERVAL) => {}
        }
        let busy = shared.rates.busiest_clients(clock.monotonic());
        if !busy.is_empty()
            && let Ok(remote_usage) = shared.deps.cluster.share_rates(busy).await
        {
            shared
                .rates
                .record_remote_usage(&remote_usage, clock.monotonic());
        }
    }
}

async fn accept_loop(
    listener: Listener,
    limiter: Arc<ConcurrencyLimiter>,
    shared: Arc<ApiState>,
    router: Router,
    shutdown: CancellationToken,
) {
    let mut connections = JoinSet::new();
    loop {
        let mut permit = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            permit = limiter.acquire() => permit,
        };
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(ended) = connections.join_next() => {
                log_panic(ended);
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok(accepted) => {
                if let Accepted::Network(_, peer, _) = &accepted
                    && !shared.proxies.iter().any(|proxy| proxy.contains(peer.ip()))
                    && limiter
                        .assign(&mut permit, &client_prefix(peer.ip()).to_string().into())
                        .is_err()
                {
                    tracing::debug!(%peer, "connection closed: per-address connection limit reached");
                    continue;
                }
                connections.spawn(handle_connection(
                    accepted,
                    permit,
                    shared.clone(),
                    router.clone(),
                    shutdown.clone(),
                ));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    let drained = async {
        while let Some(ended) = connections.join_next().await {
            log_panic(ended);
        }
    };
    if tokio::time::timeout(GRACE, drained).await.is_err() {
        tracing::warn!(
            connections = connections.len(),
            "closing connections still open after the shutdown grace period"
        );
        connections.shutdown().await;
    }
}

fn log_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "connection task panicked");
    }
}

/// Serves one connection, and holds its permit until it ends.
async fn handle_connection(
    accepted: Accepted,
    permit: Permit,
    shared: Arc<ApiState>,
    router: Router,
    shutdown: CancellationToken,
) {
    let (stream, peer, acceptor) = match accepted {
        Accepted::Network(stream, peer, acceptor) => (stream, peer, acceptor),
        Accepted::Root(stream, root) if is_root_or_same_user(&stream) => {
            return serve_http(stream, false, Peer::Root(root), shared, router, shutdown).await;
        }
        Accepted::Root(..) => {
            return tracing::warn!(
                "rejected a non-root connection to the socket in the data directory"
            );
        }
    };
    let unacknowledged = UNACKNOWLEDGED_MAX.as_millis() as u32;
    if let Err(error) = stream.set_nodelay(true).and_then(|()| {
        Ok(rustix::net::sockopt::set_tcp_user_timeout(
            &stream,
            unacknowledged,
        )?)
    }) {
        tracing::debug!(%error, %peer, "failed to set socket options");
    }
    let handshake = tokio::time::timeout(shared.limits.handshake, acceptor.accept(stream));
    let tls = tokio::select! {
        () = shutdown.cancelled() => return,
        handshake = handshake => match handshake {
            Ok(Ok(tls)) => tls,
            Ok(Err(error)) => return tracing::debug!(%error, %peer, "TLS handshake failed"),
            Err(_) => return tracing::debug!(%peer, "TLS handshake timed out"),
        },
    };
    // Use the protocol negotiated by ALPN. Detecting it from the first bytes would wait for them without a timeout.
    let h2 = tls.get_ref().1.alpn_protocol() == Some(b"h2");
    serve_http(
        tls,
        h2,
        Peer::Network(peer.ip(), Arc::new(Mutex::new(permit))),
        shared,
        router,
        shutdown,
    )
    .await;
}

/// Checks the peer's uid, in case the socket's file mode was changed. A process with the server's own uid could read
/// all its data anyway.
fn is_root_or_same_user(stream: &UnixStream) -> bool {
    let own_uid = rustix::process::geteuid().as_raw();
    stream
        .peer_cred()
        .is_ok_and(|peer| peer.uid() == 0 || peer.uid() == own_uid)
}

/// Serves a connection's requests until either side closes it.
async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    h2: bool,
    peer: Peer,
    shared: Arc<ApiState>,
    router: Router,
    shutdown: CancellationToken,
) {
    let header_timeout = shared.limits.header;
    let service_peer = peer.clone();
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        let shared = shared.clone();
        let router = router.clone();
        let peer = service_peer.clone();
        async move {
            Ok::<_, std::convert::Infallible>(
                middleware_chain::handle_request(shared, router, peer, request.map(Body::new))
                    .await,
            )
        }
    });
    let builder = builder(h2, header_timeout);
    let mut connection =
        pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        let peer = match peer {
            Peer::Network(address, _) => address.to_string(),
            Peer::Root(_) => "root".to_owned(),
        };
        tracing::debug!(%error, peer, "connection ended with an error");
    }
}

fn builder(h2: bool, header_timeout: Duration) -> auto::Builder<TokioExecutor> {
    let builder = auto::Builder::new(TokioExecutor::new());
    let mut builder = if h2 {
        builder.http2_only()
    } else {
        builder.http1_only()
    };
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(HEADER_BYTES_MAX)
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(H2_STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX as u32)
        .keep_alive_interval(H2_KEEP_ALIVE)
        .keep_alive_timeout(H2_KEEP_ALIVE);
    builder
}
