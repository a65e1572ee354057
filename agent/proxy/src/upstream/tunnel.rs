//! Tunnels between proxies. Each connection to a remote replica is one TCP connection with mutual TLS.
//!
//! The opener sends [`Open`]. The other proxy authorizes it, connects to the replica and replies with one byte. A failed
//! attempt therefore never consumes any of the client's data. An opener that sends nil instead gets a [`TableStatus`].

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use optimus_common::routing::Service;
use optimus_common::{AllocId, Name, WorkloadKey};
use rustls_pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::tunnel_tls::peer_fingerprint;
use super::{Caller, DIAL_TIMEOUT, Socket, Stream, Via, dial_local, liveness, refused, relay};
use crate::control::channel;
use crate::shared::Shared;
use crate::table::peer::Node;

const OPEN_MAX: usize = 4096;
const CONNECTED: u8 = 1;

/// The request to connect to a replica.
#[derive(Debug, Serialize, Deserialize)]
pub struct Open {
    pub service: WorkloadKey,
    pub alloc: AllocId,
    pub port: Name,
    pub caller: Caller,
}

/// The state of a proxy's routing table, from which another proxy learns that its own is stale.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TableStatus {
    pub generation: u64,
    /// Whether the node has a server and serves the ingress.
    pub is_current: bool,
    /// Whether the table lists the querying node as down.
    pub is_asker_down: bool,
}

pub async fn query_status(shared: &Shared, node: &Node) -> io::Result<TableStatus> {
    let port = node.peer.tunnel_port.ok_or_else(refused)?;
    let mut stream = handshake(shared, node, port).await?;
    channel::send(&mut stream, &None::<Open>).await?;
    channel::receive(&mut stream, OPEN_MAX).await
}

pub(super) async fn open(
    shared: &Shared,
    node: &Arc<Node>,
    port: u16,
    request: &Open,
) -> io::Result<Stream> {
    let mut stream = handshake(shared, node, port)
        .await
        .inspect_err(|_| node.has_failed.store(true, Ordering::Relaxed))?;
    channel::send(&mut stream, request).await?;
    match stream.read_u8().await {
        Ok(CONNECTED) => Ok(established(stream.into(), Arc::clone(node))),
        _ => Err(refused()),
    }
}

/// Connects to a node's tunnel port, and verifies that the node's proxy answers.
pub(super) async fn handshake(
    shared: &Shared,
    node: &Node,
    port: u16,
) -> io::Result<TlsStream<Socket>> {
    let identity = shared.identity.load_full().ok_or_else(refused)?;
    // The name is not verified, and an IP address is not sent.
    let name = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    let stream = identity
        .connector
        .connect(name, liveness::node_socket(node.connect(port).await?))
        .await?;
    if peer_fingerprint(stream.get_ref().1).is_none_or(|key| node.peer.key_fingerprint != key) {
        return Err(io::Error::other(format!(
            "the proxy at {} does not have the key of node {}",
            node.peer.address, node.peer.id
        )));
    }
    Ok(stream)
}

/// Serves a connection from another node's proxy.
pub async fn serve(shared: &Shared, stream: TcpStream) -> io::Result<()> {
    let identity = shared.identity.load_full().ok_or_else(refused)?;
    let accept = async {
        let mut stream = identity
            .acceptor
            .accept(liveness::node_socket(stream))
            .await?;
        let fingerprint = peer_fingerprint(stream.get_ref().1).ok_or_else(refused)?;
        let node = shared
            .table
            .load()
            .nodes
            .values()
            .find(|node| node.peer.key_fingerprint == fingerprint)
            .cloned()
            .ok_or_else(|| io::Error::other("the peer is not a node of this cluster"))?;
        let Some(request) = channel::receive::<Option<Open>>(&mut stream, OPEN_MAX).await? else {
            let status = table_status(shared, node.peer.id);
            return channel::send(&mut stream, &status).await.map(|()| None);
        };
        let host_port = authorize(shared, &request)
            .ok_or_else(|| io::Error::other(format!("not allowed: {request:?}")))?;
        let replica = dial_local(
            shared,
            request.alloc,
            &request.port,
            host_port,
            &request.caller,
            Via::Tunnel,
        )
        .await?;
        stream.write_u8(CONNECTED).await?;
        stream.flush().await?;
        io::Result::Ok(Some((established(stream.into(), node), replica)))
    };
    if let Some((stream, replica)) = tokio::time::timeout(DIAL_TIMEOUT, accept).await?? {
        relay(stream, replica).await;
    }
    Ok(())
}

/// Returns the stream of an open tunnel, which fails if `node` is lost.
fn established(tls: tokio_rustls::TlsStream<Socket>, node: Arc<Node>) -> Stream {
    let socket = tls.get_ref().0.clone();
    liveness::watch(&socket, node);
    let mut stream = Stream::new(tls, None).on(socket);
    stream.is_tunnel = true;
    stream
}

/// Checks a request against this node's table. Returns the replica's host port, if the table has one.
fn authorize(shared: &Shared, request: &Open) -> Option<Option<u16>> {
    let table = shared.table.load();
    let service = table
        .services
        .get(&request.service)?
        .service
        .as_ref()
        .filter(|service| permits(service, request))?;
    let listed = service
        .replicas
        .iter()
        .find(|replica| replica.alloc == request.alloc && shared.is_local(replica.node));
    // The other node's table may be a moment ahead or behind, so any run of the service will do.
    let is_running = || {
        shared
            .runs
            .get(request.alloc)
            .is_some_and(|local| local.run.workload == service.key)
    };
    (listed.is_some() || is_running())
        .then(|| listed?.host_ports.get(request.port.as_str()).copied())
}

fn permits(service: &Service, request: &Open) -> bool {
    match &request.caller {
        Caller::Ingress => {
            let mut ports = service.policy.ports.values().chain([&service.http_port]);
            let is_known = ports.any(|port| *port == request.port)
                || service.policy.serves_volume(&request.port);
            !service.all_routes().is_empty() && is_known
        }
        Caller::PublishedPort => service
            .published
            .iter()
            .any(|port| port.name == request.port),
        Caller::Workload(caller) => service.admits(caller),
    }
}

/// Describes this node's table for the proxy of node `asker`.
fn table_status(shared: &Shared, asker: optimus_common::NodeId) -> TableStatus {
    let table = shared.table.load();
    TableStatus {
        generation: table.generation,
        is_current: shared.connectivity.has_session()
            && shared
                .is_ingress_open
                .load(std::sync::atomic::Ordering::Relaxed),
        is_asker_down: table.nodes.get(&asker).is_some_and(|node| node.peer.down),
    }
}
