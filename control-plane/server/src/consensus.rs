//! Starts Raft, and creates or joins the cluster.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::disk::Disk;
use optimus_common::env::Env;
use optimus_control_plane::cluster::peer_link::PeerLink;
use optimus_control_plane::identity::joining;
use optimus_control_plane::identity::record::IdentityRecord;
use optimus_control_plane::store::Store;
use optimus_control_plane::store::consensus::{CoreMachine, RaftConsensus};
use optimus_control_plane::store::disk_guard::DiskGuard;
use optimus_host::disk::HostDisk;
use optimus_raft::dedicated_runtime::DedicatedRuntime;
use optimus_raft::{RaftConfig, RaftNode, Tuning};

use crate::config::{ServerConfig, server_facts};
use crate::error::{StartError, step};
use crate::leftover_token;

/// Timeout for a sole voter to become the leader after startup. Taking longer means that its disk is broken.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Raft id of the server that creates the cluster. Others get their ids when they join, and a restored server from its
/// store.
const BOOTSTRAP_SERVER_ID: u64 = 1;

/// A started Raft node and the store on top of it.
pub(crate) struct RunningConsensus {
    pub raft: RaftNode<CoreMachine>,
    pub store: Store,
    /// The consensus behind `store`.
    pub replicated: Arc<RaftConsensus>,
    pub disk_guard: DiskGuard,
    /// This server's identity record, or `None` if it is about to create the cluster.
    pub record: Option<IdentityRecord>,
    /// Raft's transport, which is connected once the server has an identity.
    pub peers: Arc<PeerLink>,
    /// The server addresses in the join token of a server that was already a member.
    pub token_addresses: Vec<String>,
    /// The runtime for consensus and QUIC.
    pub runtime: DedicatedRuntime,
}

impl RunningConsensus {
    /// Opens the log store and starts the node. A new server with a join token joins the cluster first.
    pub async fn start(config: &ServerConfig, env: &Env) -> Result<Self, StartError> {
        let disk_guard = DiskGuard::open(&config.data_dir).map_err(step("reserve disk space"))?;
        let (record, token_addresses) = load_record_or_join(config, env).await?;
        let disk: Arc<dyn Disk> = disk_guard.protect(
            HostDisk::open(config.data_dir.join("raft")).map_err(step("open the log store"))?,
        );
        let owner = optimus_raft::owner(&*disk).map_err(step("open the log store"))?;
        // A restored or recovered store starts a new timeline, so an existing record belongs to the old one.
        let record = record.filter(|r| owner.is_none_or(|id| id == r.server));
        let (machine, consensus) = RaftConsensus::machine();
        let peers = Arc::new(PeerLink::default());
        let runtime =
            DedicatedRuntime::new("consensus").map_err(step("start the consensus thread"))?;
        let starting = RaftNode::start(RaftConfig {
            node_id: owner
                .or(record.as_ref().map(|r| r.server))
                .unwrap_or(BOOTSTRAP_SERVER_ID),
            disk,
            machine,
            tuning: config
                .raft_snapshot_threshold
                .map_or_else(Tuning::default, Tuning::with_snapshot_threshold),
            network: peers.clone(),
        });
        let raft = Box::pin(runtime.run(starting))
            .await
            .map_err(step("start consensus"))?;
        raft.set_admission(Arc::new(disk_guard.clone()));
        let replicated = Arc::new(consensus(raft.clone()));
        let store = Store::new(replicated.clone(), env.clone());
        Ok(RunningConsensus {
            raft,
            store,
            replicated,
            disk_guard,
            record,
            peers,
            token_addresses,
            runtime,
        })
    }

    /// Creates the cluster if there is none, and returns whether this server is its only voter. A sole voter waits
    /// until it is the leader. A server with peers starts serving without waiting for a leader.
    pub async fn initialize(&self, config: &ServerConfig) -> Result<bool, StartError> {
        if self.record.is_none() {
            self.raft
                .initialize_single(&config.agent_listen.to_string())
                .await
                .map_err(step("create the cluster"))?;
        }
        let sole_voter = self.raft.is_sole_voter().await;
        if sole_voter {
            wait_for_leadership(&self.raft).await?;
        }
        Ok(sole_voter)
    }
}

/// Returns this server's record, and the addresses in a join token that it no longer needs.
async fn load_record_or_join(
    config: &ServerConfig,
    env: &Env,
) -> Result<(Option<IdentityRecord>, Vec<String>), StartError> {
    let dir = &config.data_dir;
    match (
        IdentityRecord::load(dir).map_err(step("read this server's identity"))?,
        &config.join,
    ) {
        (None, Some(token)) => {
            let record = joining::join(token, &server_facts(config, None), dir, env)
                .await
                .map_err(step("join the cluster"))?;
            Ok((Some(record), Vec::new()))
        }
        (Some(record), Some(token)) => {
            leftover_token::check(token, &record, dir).map(|addresses| (Some(record), addresses))
        }
        (record, None) => Ok((record, Vec::new())),
    }
}

/// Waits until this server is the leader. A sole voter is, as soon as its vote is durable.
async fn wait_for_leadership(raft: &RaftNode<CoreMachine>) -> Result<(), StartError> {
    let mut leading = raft.is_leader();
    let wait = async {
        while !*leading.borrow_and_update() {
            if leading.changed().await.is_err() {
                return Err("consensus stopped");
            }
        }
        Ok(())
    };
    match tokio::time::timeout(ELECTION_TIMEOUT, wait).await {
        Ok(result) => result.map_err(step("become leader"))?,
        Err(_) => {
            return Err(step("become leader")(
                "timed out waiting for the vote to be stored",
            ));
        }
    }
    // Everything committed earlier must be applied before anything reads the state.
    raft.linearizable().await.map_err(step("become leader"))?;
    Ok(())
}
