//! Relays requests to agents that are connected to another server.
//!
//! ```text
//! requesting server                     server with the session           agent
//!    | -- node id (16 bytes), request ---> | -- request ------------------> |
//!    | <- HERE, response ----------------- | <- response ------------------ |
//! ```
//! Everything after the id and the first response byte is forwarded unchanged, so new request types need no changes
//! here. Only the leader knows which server holds a session, and it may be briefly wrong. All servers are therefore
//! queried concurrently, and those without the session reply ELSEWHERE. Relays use separate connections from Raft, so
//! that log streams cannot delay consensus.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use optimus_common::NodeId;
use optimus_common::codec::{self, DecodeError};
use optimus_common::protocol::ALPN_RELAY;
use optimus_host::resolve::resolve;
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::{self, ExpectedServer, SERVER_NAME};
use optimus_host::transport::{self, HANDSHAKE_TIMEOUT, RELAY_STREAMS, close};
use parking_lot::{Mutex, MutexGuard};
use quinn::{Connection, Endpoint, RecvStream, SendStream, VarInt};

use super::{Shared, usage};
use crate::agent_calls::AgentCallError;
use crate::cluster::peers::{self, PeerServe};
use crate::telemetry::requests::RequestCounters;
use crate::telemetry::usage::NodeUsage;
use crate::telemetry::{cluster_usage, workload_usage};

/// Timeout for connecting to another server.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes forwarded at a time.
const CHUNK_SIZE: usize = 64 << 10;
/// First byte of a response: the agent's response follows.
const HERE: u8 = 1;
/// Only byte of a response: this server has no session with the node.
const ELSEWHERE: u8 = 0;

/// Reserved node id that requests the usage of all the server's nodes. `USAGES_WATCHED` also signals that a user is
/// watching.
const USAGES: NodeId = NodeId(uuid::Uuid::nil());
const USAGES_WATCHED: NodeId = NodeId(uuid::Uuid::max());
/// Reserved node ids that request the summed usage of the server's nodes, overall and by workload. Only older
/// servers send them.
const TOTAL: NodeId = NodeId(uuid::Uuid::from_u128(1));
const WORKLOADS: NodeId = NodeId(uuid::Uuid::from_u128(2));
/// Reserved node id that requests the server's ingress request counters.
const REQUESTS: NodeId = NodeId(uuid::Uuid::from_u128(3));
/// Reserved node id after which a request to the server's log history follows.
pub(super) const LOG_HISTORY: NodeId = NodeId(uuid::Uuid::from_u128(4));
/// Timeout for usage requests. It is short because a user or a scrape is waiting.
const USAGES_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a usage response, enough for 100,000 replicas.
const USAGES_MAX: usize = 64 << 20;

/// Relay connections to other servers, by server id.
#[derive(Default)]
pub struct Relays(Mutex<BTreeMap<u64, Connection>>);

impl Relays {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Connection>> {
        self.0.lock()
    }
}

/// Opens a stream to the agent of `node` through the server that it is connected to.
pub async fn open(
    shared: &Shared,
    endpoint: &Endpoint,
    node: NodeId,
) -> Result<(SendStream, RecvStream), AgentCallError> {
    Ok(locate_and_open(shared, endpoint, node).await?.1)
}

/// Like [`open`], but also returns the ID of the server that relays the stream.
pub(super) async fn locate_and_open(
    shared: &Shared,
    endpoint: &Endpoint,
    node: NodeId,
) -> Result<(u64, (SendStream, RecvStream)), AgentCallError> {
    let state = shared.store.state();
    let me = shared.store.status().server;
    let others = state
        .servers
        .values()
        .filter(|row| row.id != me)
        .map(|row| row.id);
    let mut attempts: FuturesUnordered<_> = others
        .map(|server| async move { (server, open_via(shared, endpoint, server, node).await) })
        .collect();
    while let Some((server, result)) = attempts.next().await {
        match result {
            Ok(Some(streams)) => return Ok((server, streams)),
            Ok(None) => {}
            Err(why) => {
                tracing::debug!(%node, why, "failed to reach the node through another server")
            }
        }
    }
    Err(AgentCallError::NotConnected)
}

/// Opens a stream through `server`. Returns `None` if that server has no session with the node.
pub(super) async fn open_via(
    shared: &Shared,
    endpoint: &Endpoint,
    server: u64,
    node: NodeId,
) -> Result<Option<(SendStream, RecvStream)>, String> {
    let connection = get_or_dial(shared, endpoint, server).await?;
    let query = async {
        let (mut send, mut receive) = connection
            .open_bi()
            .await
            .map_err(|e| transport::describe_connection_error(&e))?;
        send.write_all(node.0.as_bytes())
            .await
            .map_err(|e| e.to_string())?;
        let mut first = [ELSEWHERE];
        receive
            .read_exact(&mut first)
            .await
            .map_err(|e| e.to_string())?;
        Ok((first == [HERE]).then_some((send, receive)))
    };
    query.await
}

/// Returns the usage of the nodes of every other server that responds in time.
pub async fn usages(shared: &Shared, endpoint: &Endpoint, watch: bool) -> Vec<(NodeId, NodeUsage)> {
    let query = if watch { USAGES_WATCHED } else { USAGES };
    query_all(shared, endpoint, query, usage::decode_usages)
        .await
        .into_values()
        .flatten()
        .collect()
}

/// Like [`usages`], but by server ID.
pub async fn usages_by_server(
    shared: &Shared,
    endpoint: &Endpoint,
) -> BTreeMap<u64, Vec<(NodeId, NodeUsage)>> {
    query_all(shared, endpoint, USAGES, usage::decode_usages).await
}

/// Returns the ingress request counters of each other server that responds in time.
pub async fn request_counters(shared: &Shared, endpoint: &Endpoint) -> Vec<RequestCounters> {
    query_all(shared, endpoint, REQUESTS, |bytes, _| {
        codec::from_msgpack::<RequestCounters>(bytes)
    })
    .await
    .into_values()
    .collect()
}

/// Queries all other servers. `read` decodes a response and also receives its arrival time on the monotonic clock.
async fn query_all<T>(
    shared: &Shared,
    endpoint: &Endpoint,
    query: NodeId,
    read: fn(&[u8], Duration) -> Result<T, DecodeError>,
) -> BTreeMap<u64, T> {
    let state = shared.store.state();
    let me = shared.store.status().server;
    let others = state
        .servers
        .values()
        .filter(|row| row.id != me)
        .map(|row| row.id);
    let mut queries: FuturesUnordered<_> = others
        .map(|server| async move {
            let response = async {
                let Some((_, mut receive)) = open_via(shared, endpoint, server, query).await?
                else {
                    return Ok(None);
                };
                let bytes = receive
                    .read_to_end(USAGES_MAX)
                    .await
                    .map_err(|e| e.to_string())?;
                read(&bytes, shared.store.env.clock.monotonic())
                    .map(Some)
                    .map_err(|e| e.to_string())
            };
            let response = tokio::time::timeout(USAGES_TIMEOUT, response)
                .await
                .unwrap_or_else(|_| Err("timed out".to_owned()));
            let response = response.unwrap_or_else(|why| {
                tracing::debug!(server, why, "failed to get node metrics from a server");
                None
            });
            response.map(|response| (server, response))
        })
        .collect();
    let mut all = BTreeMap::new();
    while let Some(response) = queries.next().await {
        all.extend(response);
    }
    all
}

async fn get_or_dial(
    shared: &Shared,
    endpoint: &Endpoint,
    server: u64,
) -> Result<Connection, String> {
    let relays = shared
        .relays
        .lock()
        .get(&server)
        .filter(|c| c.close_reason().is_none())
        .cloned();
    if let Some(connection) = relays {
        return Ok(connection);
    }
    let members = shared.identity.members();
    let address = members
        .address(server)
        .ok_or_else(|| format!("server {server} has no address"))?;
    let settings = shared.identity.peer_settings(Arc::new(members.clone()));
    let expected = ExpectedServer {
        cluster: settings.cluster,
        server,
    };
    let tls = tls::peer_client(
        &settings.roots,
        expected,
        settings.certificate,
        settings.pins,
        ALPN_RELAY,
        &settings.env.clock,
    );
    let config = transport::relay_config(tls.map_err(|e| ErrorChain(&e).to_string())?)
        .map_err(|e| ErrorChain(&e).to_string())?;
    let dial = async {
        let ours: SocketAddr = endpoint.local_addr().map_err(|e| e.to_string())?;
        let mut found = resolve(&address)
            .await
            .map_err(|e| format!("{address}: {e}"))?
            .into_iter();
        let target = found
            .find(|a| ours.is_ipv6() || a.is_ipv4())
            .ok_or_else(|| format!("{address}: no address this server can reach"))?;
        let connecting = endpoint
            .connect_with(config, target, SERVER_NAME)
            .map_err(|e| e.to_string())?;
        connecting
            .await
            .map_err(|e| transport::describe_connection_error(&e))
    };
    let connection = tokio::time::timeout(DIAL_TIMEOUT, dial)
        .await
        .map_err(|_| format!("timed out connecting to server {server}"))??;
    let mut relays = shared.relays.lock();
    relays.retain(|id, connection| {
        connection.close_reason().is_none() && members.address(*id).is_some()
    });
    // If two tasks dial at once, each uses its own connection. The one that is not stored closes when idle.
    relays.insert(server, connection.clone());
    Ok(connection)
}

/// Serves another server's relay requests until the connection closes.
pub async fn serve(shared: &Arc<Shared>, peers: &dyn PeerServe, connection: Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(RELAY_STREAMS));
    loop {
        // Check before every stream, so that a removed server is cut off.
        if let Err(reason) = peers.identify(&connection) {
            return peers::refuse(&connection, &reason);
        }
        let Ok((send, receive)) = connection.accept_bi().await else {
            return;
        };
        let stop = shared.stop.clone();
        let shared = shared.clone();
        shared.tasks.clone().spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = relay_stream(&shared, send, receive) => {}
            }
        });
    }
}

async fn relay_stream(shared: &Shared, mut send: SendStream, mut receive: RecvStream) {
    let mut id = [0u8; 16];
    if !matches!(
        tokio::time::timeout(HANDSHAKE_TIMEOUT, receive.read_exact(&mut id)).await,
        Ok(Ok(()))
    ) {
        return;
    }
    let node = NodeId(uuid::Uuid::from_bytes(id));
    if node == LOG_HISTORY {
        if send.write_all(&[HERE]).await.is_ok() {
            super::log_history::serve(shared, send, receive).await;
        }
        return;
    }
    if [USAGES, USAGES_WATCHED, TOTAL, WORKLOADS, REQUESTS].contains(&node) {
        let now = shared.store.env.clock.monotonic();
        if node == USAGES_WATCHED {
            shared.usages.watch(now);
        }
        let response = if node == TOTAL {
            codec::to_msgpack(&cluster_usage::sum_hosts(shared.usages.fresh(now).values()))
        } else if node == WORKLOADS {
            codec::to_msgpack(&workload_usage::sum_replicas(
                &shared.store.state(),
                shared.usages.fresh(now).values(),
            ))
        } else if node == REQUESTS {
            codec::to_msgpack(&shared.requests.counters())
        } else {
            usage::encode_usages(shared.usages.all(), now)
        };
        if send.write_all(&[HERE]).await.is_ok() && send.write_all(&response).await.is_ok() {
            let _ = send.finish(); // fails only if the requester has gone
            let _ = send.stopped().await;
        }
        return;
    }
    let session = shared.sessions.get(node);
    let opened = match &session {
        Some(session) => session.connection.open_bi().await.ok(),
        None => None,
    };
    let first = if opened.is_some() { HERE } else { ELSEWHERE };
    if send.write_all(&[first]).await.is_ok()
        && let Some((to_agent, from_agent)) = opened
    {
        tokio::join!(forward(receive, to_agent), forward(from_agent, send));
    }
}

/// Forwards a stream until it ends, and propagates a stop from the receiver back to the sender.
pub(super) async fn forward(mut from: RecvStream, mut to: SendStream) {
    let stopped = to.stopped();
    tokio::pin!(stopped);
    loop {
        let step = tokio::select! {
            step = from.read_chunk(CHUNK_SIZE, true) => step,
            _ = &mut stopped => {
                let _ = from.stop(VarInt::from_u32(close::DONE)); // the stream may have ended already
                return;
            }
        };
        match step {
            Ok(Some(chunk)) => {
                if to.write_chunk(chunk.bytes).await.is_err() {
                    let _ = from.stop(VarInt::from_u32(close::DONE));
                    return;
                }
            }
            Ok(None) => {
                let _ = to.finish(); // fails only if already finished
                return;
            }
            // Reset the stream, so that the reader does not mistake the error for a clean end.
            Err(_) => {
                let _ = to.reset(VarInt::from_u32(close::GOING_AWAY));
                return;
            }
        }
    }
}
