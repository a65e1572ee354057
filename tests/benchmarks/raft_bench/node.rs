//! A benchmark server: the production consensus, store, state and peer code behind etcd's Put call.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use optimus_common::protocol::ALPN_RAFT;
use optimus_control_plane::cluster::peers::{PeerServe as _, PeerServer, QuicPeers};
use optimus_control_plane::store::consensus::{CoreMachine, RaftConsensus};
use optimus_core::state::{ApplyResult, Command, Proposal, ServerFacts};
use optimus_host::disk::HostDisk;
use optimus_host::{tls, transport};
use optimus_raft::dedicated_runtime::DedicatedRuntime;
use optimus_raft::{NoPeers, PeerTransport, RaftConfig, RaftNode, Tuning};
use tokio::signal::unix::{SignalKind, signal};

use crate::{certs, grpc_server};

/// Timeout for the first leader election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves until killed and prints each change of leadership. SIGUSR1 triggers a leadership transfer.
pub async fn run(
    dir: &str,
    certs: &Path,
    id: u64,
    peers: &str,
    grpc_addrs: &str,
) -> anyhow::Result<()> {
    let addresses: Vec<SocketAddr> = peers.split(',').map(str::parse).collect::<Result<_, _>>()?;
    let grpc_addrs: Vec<SocketAddr> = grpc_addrs
        .split(',')
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    let own = |list: &[SocketAddr]| {
        list.get(id as usize - 1)
            .copied()
            .context("no address for this server")
    };
    let (settings, resolver) = certs::load(certs, id, addresses.len() as u64)?;
    // As in production, consensus and QUIC get a dedicated runtime, and the client API uses the main one.
    let consensus_runtime = DedicatedRuntime::new("consensus")?;
    let quic_peers = {
        let _runtime_guard = consensus_runtime.enter();
        QuicPeers::new(settings.clone())?
    };
    let is_single_server = addresses.len() == 1;
    let network: Arc<dyn PeerTransport> = if is_single_server {
        Arc::new(NoPeers)
    } else {
        quic_peers.clone()
    };
    let (machine, consensus) = RaftConsensus::machine();
    let disk = Arc::new(HostDisk::open(dir)?);
    let starting = RaftNode::start(RaftConfig {
        node_id: id,
        disk,
        machine,
        tuning: Tuning::default(),
        network,
    });
    let node = Box::pin(consensus_runtime.run(starting)).await?;
    let consensus = consensus(node.clone());

    let tls = tls::machine_server(
        &settings.roots,
        resolver,
        settings.pins.clone(),
        &[ALPN_RAFT],
        &settings.env.clock,
    )?;
    let (endpoint, server) = {
        let _runtime_guard = consensus_runtime.enter();
        let endpoint = transport::server_endpoint(
            transport::server_config(tls)?,
            own(&addresses)?,
            &[id as u8; 32],
        )?;
        (
            endpoint,
            PeerServer::new(&settings, Arc::new(node.clone()), Some(quic_peers)),
        )
    };
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let server = server.clone();
            tokio::spawn(async move {
                if let Ok(connection) = incoming.await {
                    server.serve(connection).await;
                }
            });
        }
    });
    if id == 1 {
        let members: BTreeMap<u64, String> = (1..)
            .zip(addresses.iter().map(ToString::to_string))
            .collect();
        node.initialize(members).await?;
        admit(&node).await?;
    }
    tokio::spawn(tick());
    tokio::spawn(grpc_server::serve(own(&grpc_addrs)?, Arc::new(consensus)));
    report_leadership(node).await
}

/// Keeps a timer pending on the main runtime, as the production loops always do. Without one, Tokio wakes a thread for
/// each new timer, and every put creates two.
async fn tick() {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Creates the server row that every put updates.
async fn admit(node: &RaftNode<CoreMachine>) -> anyhow::Result<()> {
    let end = Instant::now() + LEADER_TIMEOUT;
    loop {
        let command = Command::AdmitServer {
            token: None,
            server: facts(String::new()),
            key_fingerprint: vec![1],
        };
        match node
            .propose(Proposal {
                at: HostTime::now(),
                request: None,
                command,
            })
            .await
        {
            Ok((_, ApplyResult::Done { .. } | ApplyResult::Unchanged { .. })) => return Ok(()),
            other => anyhow::ensure!(Instant::now() < end, "no first write: {other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub fn facts(value: String) -> ServerFacts {
    ServerFacts {
        name: String::new(),
        address: String::new(),
        api: String::new(),
        version: value,
        level: u32::MAX,
    }
}

/// The wall clock that production proposals are stamped with.
pub struct HostTime;

impl HostTime {
    pub fn now() -> optimus_common::Timestamp {
        optimus_common::env::Clock::now(&optimus_host::clock::HostClock)
    }
}

async fn report_leadership(node: RaftNode<CoreMachine>) -> anyhow::Result<()> {
    let mut leadership = node.is_leader();
    let mut transfer_signal = signal(SignalKind::user_defined1())?;
    loop {
        let is_leading = *leadership.borrow_and_update();
        println!("{}", if is_leading { "leads" } else { "follows" });
        std::io::stdout().flush()?;
        tokio::select! {
            changed = leadership.changed() => changed?,
            _ = transfer_signal.recv() => println!("handed over: {:?}", node.transfer_leader(None).await),
            reason = node.fatal() => anyhow::bail!("stopped: {reason}"),
        }
    }
}
