//! Relays TCP connections: from workloads to services and the outside, and from outside clients to published ports.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use optimus_common::routing::Service;
use optimus_common::{AllocId, Name, WorkloadKey};
use optimus_host::net::dns;
use optimus_host::net::metadata::is_metadata_address;
use optimus_host::net::namespace::OWN_ADDRESS;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::control::{DNS_PORT, FALLBACK_PORT};
use crate::shared::Shared;
use crate::table::backend::{Backend, Lease};
use crate::table::breaker::Outcome;
use crate::table::peer::is_network_failure;
use crate::upstream::{self, Attempts, Caller, Stream, relay};
use crate::workloads::{Interceptor, LocalRun, Scope, SocketOwner, loopback, unlisted_name};

/// Timeout for an outbound connection of a workload with a private network.
const OUTBOUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves a connection that was steered from the network namespace of a run.
pub async fn serve_namespace(shared: &Shared, alloc: AllocId, client: TcpStream) -> io::Result<()> {
    let connect = async {
        let local = shared
            .runs
            .get(alloc)
            .ok_or_else(|| denied("the run has ended"))?;
        let destination = client.local_addr()?;
        if destination.ip().is_loopback() {
            let (backend, port) = find_service(shared, destination, false)?;
            if !backend
                .service
                .as_ref()
                .is_some_and(|service| service.admits(&local.run.workload))
            {
                return Err(denied(format!(
                    "{} may not connect to {destination}",
                    local.run.workload
                )));
            }
            return connect_service(
                shared,
                backend,
                &port,
                &Caller::Workload(local.run.workload.clone()),
            )
            .await;
        }
        let stream = match local.outbound.take(&client) {
            Some(stream) => stream,
            None => connect_outbound(shared, &local, destination).await?,
        };
        Ok(Connected::direct(stream))
    };
    let connected = connect.await;
    relay_or_reset(client, connected).await
}

/// Opens a run's outbound connections before its `connect` returns, so that it sees a failure and can try another address.
pub fn intercept_outbound(
    shared: &Arc<Shared>,
    listener: &TcpListener,
    local: &Arc<LocalRun>,
) -> io::Result<Interceptor> {
    let handles = (Arc::clone(shared), Arc::clone(local));
    let connect = move |_, destination| {
        let (shared, local) = handles.clone();
        async move { connect_outbound(&shared, &local, destination).await }
    };
    local.outbound.intercept(listener, Scope::Outbound, connect).inspect_err(|error| {
tracing::warn!(workload = %local.run.workload, %error, "cannot delay TCP handshakes without CAP_NET_RAW; failed outbound connections will be reset instead of refused");
})
}

async fn connect_outbound(
    shared: &Shared,
    local: &LocalRun,
    destination: SocketAddr,
) -> io::Result<TcpStream> {
    check_outbound(destination, shared.allow_metadata.load(Ordering::Relaxed)).inspect_err(
        |error| {
            local
                .metadata_warning
                .call_once(|| tracing::warn!(workload = %local.run.workload, "{error}"));
        },
    )?;
    match &local.namespace {
        Some(namespace) if destination.ip() == OWN_ADDRESS => {
            namespace
                .run(tokio::net::TcpSocket::new_v4)?
                .connect(loopback(destination.port()))
                .await
        }
        _ => tokio::time::timeout(OUTBOUND_TIMEOUT, dns::connect_outbound(destination)).await?,
    }
}

/// Refuses metadata services. The relay connects from the host, so a cloud's hop limit does not keep workloads out.
/// DNS is exempt, because some clouds serve it at the same address.
fn check_outbound(destination: SocketAddr, allow_metadata: bool) -> io::Result<()> {
    if allow_metadata || destination.port() == DNS_PORT || !is_metadata_address(destination.ip()) {
        return Ok(());
    }
    Err(denied(format!(
        "refused a connection to the cloud metadata address {destination}; start the agent with --allow-metadata to permit it"
    )))
}

/// Serves a connection to a service address in the host's network. `is_fallback` means that it was not steered, but
/// accepted on [`FALLBACK_PORT`].
pub async fn serve_host(shared: &Shared, client: TcpStream, is_fallback: bool) -> io::Result<()> {
    let connect = async {
        let destination = client.local_addr()?;
        let (backend, port) = find_service(shared, destination, is_fallback)?;
        let caller = match shared.callers.take(&client) {
            Some(caller) => caller?,
            None => authorize(shared, &backend, client.peer_addr()?, destination).await?,
        };
        connect_service(shared, backend, &port, &Caller::Workload(caller)).await
    };
    let connected = connect.await;
    relay_or_reset(client, connected).await
}

/// Identifies clients in the host's network before their `connect` returns. A socket that is already closed has no owner.
pub fn intercept_host(
    shared: &Arc<Shared>,
    listener: &TcpListener,
    subnet: u8,
) -> io::Result<Interceptor> {
    let handle = Arc::clone(shared);
    let find_caller = move |client, destination| {
        let shared = Arc::clone(&handle);
        async move {
            Ok(match find_service(&shared, destination, false) {
                Ok((backend, _)) => authorize(&shared, &backend, client, destination).await,
                Err(error) => Err(error),
            })
        }
    };
    shared.callers.intercept(listener, Scope::Services(subnet), find_caller).inspect_err(|error| {
tracing::warn!(%error, "cannot delay TCP handshakes without CAP_NET_RAW; a client that closes a connection to a service immediately may lose its data");
})
}

/// Returns the workload that connects from `client` in the host's network, if it may reach the backend.
async fn authorize(
    shared: &Shared,
    backend: &Backend,
    client: SocketAddr,
    destination: SocketAddr,
) -> io::Result<WorkloadKey> {
    let service = backend
        .service
        .as_ref()
        .ok_or_else(|| denied("not a service"))?;
    let caller = identify(shared, SocketOwner::of(client, destination)?, service).await;
    caller.ok_or_else(|| {
        denied(format!(
            "the client is not a workload that may connect to {}",
            service.key
        ))
    })
}

/// Serves a connection from `source` to a published port.
pub async fn serve_published(
    shared: &Shared,
    number: u16,
    client: TcpStream,
    source: IpAddr,
) -> io::Result<()> {
    let connect = async {
        let table = shared.table.load_full();
        let (key, port) = table
            .published
            .get(&number)
            .ok_or_else(|| denied("the port is no longer published"))?;
        let backend = table
            .services
            .get(key)
            .ok_or_else(|| denied("the service no longer exists"))?;
        if !backend.allows_client(source) || backend.policy.denies(source, b"") {
            return Err(denied(format!(
                "{source} is not on the allow-list of {key}"
            )));
        }
        connect_service(shared, Arc::clone(backend), port, &Caller::PublishedPort).await
    };
    relay_or_reset(client, connect.await).await
}

/// Serves a connection to a host port of a run that has a private network.
pub async fn serve_host_port(
    shared: &Shared,
    alloc: AllocId,
    port: &Name,
    client: TcpStream,
) -> io::Result<()> {
    let connect = async {
        shared
            .runs
            .get(alloc)
            .ok_or_else(|| denied("the run has ended"))?
            .connect(port)
            .await
    };
    relay_or_reset(client, connect.await.map(Connected::direct)).await
}

fn find_service(
    shared: &Shared,
    destination: SocketAddr,
    is_fallback: bool,
) -> io::Result<(Arc<Backend>, Name)> {
    let find = || {
        let IpAddr::V4(address) = destination.ip() else {
            return None;
        };
        let backend = shared
            .table
            .load()
            .services
            .get(shared.addresses.load().get(&address)?)
            .cloned()?;
        let is_default = is_fallback && destination.port() == FALLBACK_PORT;
        let service = backend.service.as_ref()?;
        let mut listed = service.ports.iter();
        let port = match listed.find(|port| is_default || port.number == destination.port()) {
            Some(port) => port.name.clone(),
            None => unlisted_name(destination.port()).filter(|_| service.all_ports)?,
        };
        Some((backend, port))
    };
    find().ok_or_else(|| denied(format!("no service has the address {destination}")))
}

/// Returns the workload that owns a socket, if it may connect to `service`.
async fn identify(shared: &Shared, owner: SocketOwner, service: &Service) -> Option<WorkloadKey> {
    let admitted = shared
        .runs
        .matching(|local| local.namespace.is_none() && service.admits(&local.run.workload));
    if let Some(local) = admitted
        .iter()
        .find(|local| owner.is_dedicated_user_of(&local.run))
    {
        return Some(local.run.workload.clone());
    }
    let search = move || {
        admitted
            .iter()
            .find(|local| owner.is_open_in(&local.run))
            .map(|local| local.run.workload.clone())
    };
    tokio::task::spawn_blocking(search).await.ok()?
}

async fn connect_service(
    shared: &Shared,
    mut backend: Arc<Backend>,
    port: &Name,
    caller: &Caller,
) -> io::Result<Connected> {
    let start = Instant::now();
    if let Some(stream) = upstream::dial_unready(shared, &mut backend, port, caller, start).await {
        return Ok(Connected {
            stream,
            reset: None,
            _lease: None,
        });
    }
    let mut attempts = Attempts::new(backend, None, start);
    let mut last_error = io::Error::new(
        io::ErrorKind::NotConnected,
        "the service has no ready replica",
    );
    while let Some(lease) = attempts.next(shared).await {
        let (Some(service), Some(replica)) = (&attempts.backend.service, lease.0.replica()) else {
            break;
        };
        let demoted = &lease.0.health.demoted;
        let dialed = tokio::select! {
            biased;
            () = demoted.cancelled() => Err(io::ErrorKind::ConnectionRefused.into()),
            dialed = upstream::dial(shared, &service.key, replica, port, caller) => dialed,
        };
        match dialed {
            Ok(stream) => {
                lease.0.report(Outcome::Success);
                // The standby still needs the last WAL of a primary that is handing over.
                let is_standby = matches!(caller, Caller::Workload(key) if *key == service.key);
                let reset = (service.fails_over && !is_standby).then(|| demoted.clone());
                return Ok(Connected {
                    stream,
                    reset,
                    _lease: Some(lease),
                });
            }
            Err(error) => last_error = error,
        }
        // A refusal concerns one port, and the breaker covers all ports of the replica.
        if is_network_failure(&last_error) {
            lease.0.report(Outcome::Unreachable);
        }
        attempts.failed(shared, &lease.0);
    }
    Err(last_error)
}

/// The far end of a relayed connection.
struct Connected {
    stream: Stream,
    /// Resets the connection when it is cancelled.
    reset: Option<CancellationToken>,
    _lease: Option<Lease>,
}

impl Connected {
    fn direct(stream: TcpStream) -> Self {
        Connected {
            stream: Stream::tcp(stream),
            reset: None,
            _lease: None,
        }
    }
}

/// Relays to the connected stream. If there is none, the client is reset, as by a host that refuses it.
async fn relay_or_reset(client: TcpStream, connected: io::Result<Connected>) -> io::Result<()> {
    let server = connected.inspect_err(|_| drop(client.set_zero_linger()))?;
    let reset = async {
        server.reset?.cancelled().await;
        Some(())
    };
    // A relay that is dropped resets both of its connections.
    tokio::select! {
        biased;
        () = relay(Stream::tcp(client), server.stream) => {}
        Some(()) = reset => {}
    }
    Ok(())
}

fn denied(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, message.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Only the filter is called. No test may connect to these addresses.
    #[test]
    fn metadata_addresses_are_refused_unless_the_node_allows_them() {
        let passes = |address: &str, allow| check_outbound(address.parse().unwrap(), allow).is_ok();
        for address in [
            "169.254.169.254:80",
            "169.254.170.2:80",
            "100.100.100.200:80",
            "168.63.129.16:32526",
            "192.0.0.192:80",
            "[::ffff:169.254.169.254]:80",
            "[fd00:ec2::254]:80",
            "[fd20:ce::254]:443",
            "[fe80::a9fe:a9fe]:80",
        ] {
            assert!(
                !passes(address, false) && passes(address, true),
                "{address}"
            );
        }
        for address in [
            "10.0.0.5:5432",
            "192.0.2.1:443",
            "[fd00::1]:80",
            "169.254.169.254:53",
        ] {
            assert!(passes(address, false), "{address}");
        }
    }
}
