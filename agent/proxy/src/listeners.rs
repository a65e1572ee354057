//! Opens and closes listening sockets, and passes their connections to the code that serves them.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use optimus_host::net::steering::Destinations;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;

use crate::control::{ListenerKey, Purpose, RunNetwork, has_engine_resolver};
use crate::http::{self, Ingress};
use crate::resolver::{EngineSockets, Resolver};
use crate::shared::Shared;
use crate::tcp;
use crate::upstream::tunnel;
use crate::workloads::{Interceptor, LocalRun, loopback};

const BACKLOG: u32 = 4096;
/// Maximum number of open connections per listener in the host's network. Others wait to be accepted.
const CONNECTIONS_MAX: usize = 50_000;
/// Like [`CONNECTIONS_MAX`], for the connections of one run. They are not charged to its cgroup.
const RUN_CONNECTIONS_MAX: usize = 4096;
/// Pause after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Time for which a replaced proxy still accepts the connections that were steered to it.
const STEERING_GRACE: Duration = Duration::from_secs(1);

/// The listeners that should be open. The value says whether a free port is used if the requested one is unavailable.
pub type Wanted = BTreeMap<ListenerKey, bool>;

struct Open {
    listener: Arc<TcpListener>,
    accepting: AbortOnDropHandle<()>,
    /// Only the steering listener has one. `None` until it has been tried.
    interceptor: Option<io::Result<Interceptor>>,
}

/// The listeners in the host's network.
pub struct Listeners {
    acceptor: Acceptor,
    open: BTreeMap<ListenerKey, Open>,
}

impl Listeners {
    pub fn new(shared: &Arc<Shared>) -> Result<Self, rustls::Error> {
        let acceptor = Acceptor {
            shared: Arc::clone(shared),
            ingress: Arc::new(Ingress::new(Arc::clone(shared))?),
        };
        Ok(Listeners {
            acceptor,
            open: BTreeMap::new(),
        })
    }

    /// Opens and closes listeners to match `wanted`. Sockets in `inherited` are used instead of new ones. Returns the
    /// listeners that could not be opened.
    pub async fn reconcile(
        &mut self,
        wanted: Wanted,
        mut inherited: BTreeMap<ListenerKey, OwnedFd>,
    ) -> Vec<(ListenerKey, io::Error)> {
        let unwanted: Vec<_> = self
            .open
            .extract_if(.., |key, _| !wanted.contains_key(key))
            .collect();
        for (_, open) in unwanted {
            // The port is free only once the task has ended.
            open.accepting.abort();
            let _ = open.accepting.await;
        }
        let mut failures = vec![];
        for (key, any_port) in wanted {
            if self.open.contains_key(&key) {
                continue;
            }
            let address = key.address;
            let bound = match inherited.remove(&key) {
                Some(socket) => TcpListener::from_std(socket.into()),
                None => bind(address).or_else(|error| {
                    if any_port {
                        bind(SocketAddr::new(address.ip(), 0))
                    } else {
                        Err(error)
                    }
                }),
            };
            match bound.map(Arc::new) {
                Ok(listener) => {
                    let accept = self.acceptor.clone().accept(
                        Arc::clone(&listener),
                        key.purpose.clone(),
                        CONNECTIONS_MAX,
                    );
                    self.open.insert(
                        key,
                        Open {
                            listener,
                            accepting: AbortOnDropHandle::new(tokio::spawn(accept)),
                            interceptor: None,
                        },
                    );
                }
                Err(error) => failures.push((key, error)),
            }
        }
        for (key, open) in &mut self.open {
            if let (Purpose::HostSteering, SocketAddr::V4(address)) = (&key.purpose, key.address) {
                let subnet = address.ip().octets()[1];
                open.interceptor.get_or_insert_with(|| {
                    tcp::intercept_host(&self.acceptor.shared, &open.listener, subnet)
                });
            }
        }
        failures
    }

    /// Stops delaying handshakes until the next [`Listeners::reconcile`]. The proxy that inherits the listeners may be
    /// of a release that would never complete them.
    pub fn prepare_handover(&mut self) {
        for open in self.open.values_mut() {
            open.interceptor = None;
        }
    }

    pub fn all(&self) -> impl Iterator<Item = (&ListenerKey, &Arc<TcpListener>)> {
        self.open.iter().map(|(key, open)| (key, &open.listener))
    }

    pub fn find(&self, purpose: &Purpose) -> Option<&TcpListener> {
        self.all()
            .find(|(key, _)| key.purpose == *purpose)
            .map(|(_, listener)| &**listener)
    }

    pub fn port(&self, purpose: &Purpose) -> Option<u16> {
        Some(self.find(purpose)?.local_addr().ok()?.port())
    }

    pub fn close_all(&mut self) {
        self.open.clear();
    }

    /// Serves the network namespace of a run, if it has one, until the run is detached or this proxy is replaced.
    pub fn serve_namespace(&self, local: &Arc<LocalRun>, subnet: u8) -> io::Result<()> {
        let Some(namespace) = &local.namespace else {
            return Ok(());
        };
        let (listener, dns_socket, steering) = if local.run.network == RunNetwork::Private {
            let sockets = namespace.egress(Some(subnet))?;
            (
                TcpListener::from_std(sockets.connections)?,
                Some(UdpSocket::from_std(sockets.dns)?),
                sockets.steering,
            )
        } else {
            let listener = namespace.run(|| bind(loopback(0)))?;
            let steering = namespace.steer(
                &listener,
                Destinations {
                    loopback_subnet: Some(subnet),
                    outbound: false,
                },
            )?;
            (listener, None, steering)
        };
        let interceptor = (local.run.network == RunNetwork::Private).then(|| {
            namespace.run(|| tcp::intercept_outbound(&self.acceptor.shared, &listener, local))
        });
        let accept = self.acceptor.clone().accept(
            Arc::new(listener),
            Purpose::Namespace(local.run.alloc),
            RUN_CONNECTIONS_MAX,
        );
        let engine_sockets =
            has_engine_resolver(&local.run.ports).then(|| EngineSockets::bind(namespace));
        let engine_sockets = engine_sockets.transpose().unwrap_or_else(|error| {
            tracing::warn!(workload = %local.run.workload, %error, "failed to open the DNS server at 127.0.0.11");
            None
        });
        let resolver = Resolver {
            shared: Arc::clone(&self.acceptor.shared),
            caller: local.run.workload.clone(),
        };
        let answer_dns = resolver.serve(dns_socket, engine_sockets);
        let detached = local.detached.clone();
        let replaced = self.acceptor.shared.replaced.clone();
        self.acceptor.shared.connections.spawn(async move {
            let hand_over = async {
                replaced.cancelled().await;
                drop((steering, interceptor));
                tokio::time::sleep(STEERING_GRACE).await;
            };
            tokio::select! {
                () = accept => {}
                never = answer_dns => match never {},
                () = hand_over => {}
                () = detached.cancelled() => {}
            }
        });
        Ok(())
    }
}

/// Binds a listener. The IPv6 wildcard address also accepts IPv4, and works on a host without IPv6.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => match TcpSocket::new_v6() {
            Err(_) if address.ip().is_unspecified() => {
                return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
            }
            socket => socket.and_then(|socket| {
                Ok(rustix::net::sockopt::set_ipv6_v6only(&socket, false).map(|()| socket)?)
            })?,
        },
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[derive(Clone)]
struct Acceptor {
    shared: Arc<Shared>,
    ingress: Arc<Ingress>,
}

impl Acceptor {
    async fn accept(self, listener: Arc<TcpListener>, purpose: Purpose, limit: usize) {
        let permits = Arc::new(Semaphore::new(limit));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            match listener.accept().await {
                // `peer_addr` fails after a reset, although the client's data can still be read.
                Ok((stream, peer)) => drop(self.shared.connections.spawn(self.clone().serve(
                    stream,
                    peer,
                    purpose.clone(),
                    permit,
                ))),
                Err(error) => {
                    tracing::debug!(?purpose, %error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Serves one connection. Each branch is boxed, so that a connection does not pay for the largest of them.
    async fn serve(
        self,
        mut stream: TcpStream,
        peer: SocketAddr,
        purpose: Purpose,
        permit: OwnedSemaphorePermit,
    ) {
        let shared = &self.shared;
        let served = match &purpose {
            Purpose::Http | Purpose::Https => {
                Box::pin(
                    self.ingress
                        .serve(stream, purpose == Purpose::Https, permit),
                )
                .await
            }
            Purpose::Tunnel => Box::pin(tunnel::serve(shared, stream)).await,
            Purpose::Published(number) => {
                match http::client_address(shared, &mut stream, peer.ip().to_canonical()).await {
                    Ok(client) => {
                        Box::pin(tcp::serve_published(shared, *number, stream, client)).await
                    }
                    Err(error) => Err(error),
                }
            }
            Purpose::HostSteering | Purpose::Fallback => {
                Box::pin(tcp::serve_host(
                    shared,
                    stream,
                    purpose == Purpose::Fallback,
                ))
                .await
            }
            Purpose::HostPort(alloc, port) => {
                Box::pin(tcp::serve_host_port(shared, *alloc, port, stream)).await
            }
            Purpose::Namespace(alloc) => {
                Box::pin(tcp::serve_namespace(shared, *alloc, stream)).await
            }
        };
        if let Err(error) = served {
            tracing::debug!(?purpose, %error, "a connection failed");
        }
    }
}
