//! Connections to replicas, on this node or through the tunnel of another.

mod attempts;
mod drain;
mod liveness;
pub mod reachability;
mod relay;
mod socket;
mod stream;
pub mod tunnel;
mod tunnel_tls;
mod unready;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

pub use attempts::Attempts;
use optimus_common::routing::Replica;
use optimus_common::{AllocId, Name, WorkloadKey};
use optimus_host::tls::SERVER_NAME;
pub use relay::relay;
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};
pub use socket::Socket;
pub use stream::{Stream, tune};
use tokio::net::TcpStream;
pub use tunnel_tls::identity;
pub use unready::dial_unready;

use self::drain::Drainable;
use crate::shared::Shared;
use crate::table::backend::{Backend, Destination, Endpoint};
use crate::workloads::{LocalRun, loopback};

/// Timeout for a connection to a replica, including the tunnel's handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The origin of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// An HTTP route.
    Ingress,
    /// A published TCP port.
    PublishedPort,
    Workload(WorkloadKey),
}

/// The way by which a connection reaches a replica on this node.
enum Via {
    Direct,
    Tunnel,
}

/// Connects to one of a backend's endpoints, at `port` or else at its HTTP port.
pub async fn dial_http(
    shared: &Shared,
    backend: &Backend,
    endpoint: &Endpoint,
    port: Option<&Name>,
) -> io::Result<Stream> {
    match (&backend.service, &*endpoint.destination) {
        (Some(service), Destination::Replica(replica)) => {
            dial(
                shared,
                &service.key,
                replica,
                port.unwrap_or(&service.http_port),
                &Caller::Ingress,
            )
            .await
        }
        (_, Destination::Server(address)) => {
            tokio::time::timeout(DIAL_TIMEOUT, dial_api(shared, address)).await?
        }
        (None, Destination::Replica(_)) => Err(refused()),
    }
}

/// Connects to a named port of a replica. The caller must already be authorized.
pub async fn dial(
    shared: &Shared,
    service: &WorkloadKey,
    replica: &Replica,
    port: &Name,
    caller: &Caller,
) -> io::Result<Stream> {
    let host_port = replica.host_ports.get(port.as_str()).copied();
    let connect = async {
        if shared.is_local(replica.node) {
            return dial_local(shared, replica.alloc, port, host_port, caller, Via::Direct).await;
        }
        let node = shared
            .table
            .load()
            .nodes
            .get(&replica.node)
            .cloned()
            .ok_or_else(refused)?;
        match node.peer.tunnel_port {
            Some(tunnel_port) => {
                let request = tunnel::Open {
                    service: service.clone(),
                    alloc: replica.alloc,
                    port: port.clone(),
                    caller: caller.clone(),
                };
                // Boxed, because a TLS handshake would triple the size of every request's future.
                Box::pin(tunnel::open(shared, &node, tunnel_port, &request)).await
            }
            None => {
                let socket =
                    liveness::node_socket(node.connect(host_port.ok_or_else(refused)?).await?);
                liveness::watch(&socket, node);
                Ok(Stream::new(socket.clone(), None).on(socket))
            }
        }
    };
    tokio::time::timeout(DIAL_TIMEOUT, connect).await?
}

/// Connects to a replica on this node. `host_port` is used if the agent has not registered the run yet.
async fn dial_local(
    shared: &Shared,
    alloc: AllocId,
    port: &Name,
    host_port: Option<u16>,
    caller: &Caller,
    via: Via,
) -> io::Result<Stream> {
    let Some(local) = shared.runs.get(alloc) else {
        let address = loopback(host_port.ok_or_else(refused)?);
        return Ok(Stream::tcp(TcpStream::connect(address).await?));
    };
    if *caller == Caller::Ingress
        && let Some(dir) = served_volume(shared, &local, port)
    {
        // A drain does not wait for this connection, because the volume outlives the run.
        return Ok(Stream::new(shared.files.connect(dir), None));
    }
    // The token comes first, so that a drain cannot finish while this connects.
    let token = local.connections.token();
    let socket = Socket::new(tune(local.connect(port).await?));
    let stream = match (caller, via) {
        // The ingress closes its own connections when their requests have ended.
        (Caller::Ingress, Via::Direct) => Stream::new(socket.clone(), Some(token)),
        // An ingress with an outdated table would reuse the connection until the replica exits. The token gives a quiet
        // WebSocket the whole drain time.
        (Caller::Ingress, Via::Tunnel) => {
            Stream::new(Drainable::new(socket.clone(), &local), Some(token))
        }
        (Caller::PublishedPort | Caller::Workload(_), _) => {
            Stream::new(Drainable::new(socket.clone(), &local), None)
        }
    };
    Ok(stream.on(socket))
}

/// Returns the directory of the volume `name`, if this node's table lists it in the `ingress.uploads` of the run's service.
fn served_volume(shared: &Shared, local: &LocalRun, name: &Name) -> Option<PathBuf> {
    let table = shared.table.load();
    let service = table.services.get(&local.run.workload)?.service.as_ref()?;
    let volumes = local.run.volumes_dir.as_ref()?;
    (service.policy.serves_volume(name)).then(|| volumes.join(name.as_str()))
}

async fn dial_api(shared: &Shared, address: &str) -> io::Result<Stream> {
    let config = shared.table.load().api_tls.clone().ok_or_else(refused)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let stream = tune(TcpStream::connect(address).await?);
    Ok(Stream::new(
        Box::pin(tokio_rustls::TlsConnector::from(config).connect(name, stream)).await?,
        None,
    ))
}

fn refused() -> io::Error {
    io::ErrorKind::ConnectionRefused.into()
}
