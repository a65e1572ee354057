//! Assembles and starts a server's components, and stops them in reverse order.

mod config;
mod consensus;
mod error;
mod http;
mod leftover_token;
mod local_ingress;
mod peer_dispatch;
mod services;
mod tasks;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::env::Env;
use optimus_control_plane::cluster::peers::{PeerServer, QuicPeers};
use optimus_control_plane::gateway::Gateway;
use optimus_control_plane::identity::Identity;
use optimus_control_plane::store::Store;
use optimus_control_plane::store::consensus::CoreMachine;
use optimus_host::files::DataDirLock;
use optimus_raft::RaftNode;
use optimus_raft::dedicated_runtime::DedicatedRuntime;
use tokio::sync::watch;

use crate::consensus::RunningConsensus;
use crate::error::step;
use crate::services::{Network, Services};
use crate::tasks::Tasks;

pub use crate::config::{HttpOptions, ServerConfig};
pub use crate::error::StartError;

/// How long shutdown waits for responses to other servers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running server.
pub struct Server {
    pub store: Store,
    pub identity: Arc<Identity>,
    pub gateway: Arc<Gateway>,
    /// The address that the API is bound to.
    pub api_addr: SocketAddr,
    pub admin_token: String,
    /// Whether this start created the cluster.
    pub created_cluster: bool,
    raft: RaftNode<CoreMachine>,
    peer_transport: Arc<QuicPeers>,
    peer_server: PeerServer,
    leave_reason: watch::Sender<Option<String>>,
    tasks: Tasks,
    /// The runtime for consensus and QUIC, and the data directory's lock. Dropped last.
    runtime_and_lock: Option<(DedicatedRuntime, DataDirLock)>,
}

impl Server {
    /// Starts a server. The future is boxed, so that startup and openraft's core are compiled in this crate and not in
    /// each caller.
    pub fn start(config: ServerConfig, env: Env) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(Self::assemble(config, env))
    }

    async fn assemble(config: ServerConfig, env: Env) -> Result<Server, StartError> {
        optimus_host::files::create_private_dir(&config.data_dir)
            .map_err(step("create the data directory"))?;
        let lock =
            DataDirLock::acquire(&config.data_dir).map_err(step("lock the data directory"))?;
        let mut consensus = Box::pin(RunningConsensus::start(&config, &env)).await?;
        let (services, http) = match Box::pin(Services::open(&config, &mut consensus)).await {
            Ok(opened) => opened,
            Err(error) => {
                consensus.raft.shutdown().await;
                return Err(error);
            }
        };
        let left = watch::Sender::new(None);
        let mut tasks = services.spawn(&config, http, left.clone());
        let deps = (
            consensus.disk_guard.clone(),
            consensus.raft.clone(),
            env.clock.clone(),
        );
        tasks.spawn_supervised("disk", deps, |(guard, raft, clock), end| {
            guard.run(raft, clock, end)
        });
        tasks.spawn_supervised(
            "upgrade snapshots",
            consensus.replicated.clone(),
            |replicated, end| async move {
                end.run_until_cancelled(replicated.snapshot_upgrades())
                    .await;
            },
        );
        if config.http.local_ingress {
            local_ingress::configure(&consensus.store).await;
        }
        let Network {
            gateway,
            peer_transport,
            peer_server,
        } = services.network;
        Ok(Server {
            store: consensus.store,
            identity: services.identity,
            gateway,
            api_addr: services.api_addr,
            admin_token: services.admin_token.expose().to_owned(),
            created_cluster: services.created_cluster,
            raft: consensus.raft,
            peer_transport,
            peer_server,
            leave_reason: left,
            tasks,
            runtime_and_lock: Some((consensus.runtime, lock)),
        })
    }

    /// Resolves with the reason when this server has left or been removed from the cluster, and so has nothing more to
    /// do.
    pub async fn left(&self) -> String {
        let mut left = self.leave_reason.subscribe();
        match left.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Resolves with the cause when the server has failed and must exit.
    pub async fn fatal(&self) -> String {
        self.raft.fatal().await
    }

    /// Stops the components in reverse order and waits for every task. The future is boxed like that of
    /// [`Server::start`].
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_components())
    }

    async fn stop_components(mut self) {
        self.tasks.stop().await;
        self.raft.shutdown().await;
        // Close the peer connections last, because the leadership transfer needs them.
        self.peer_server.close(CLOSE_TIMEOUT).await;
        self.peer_transport.close_endpoint().await;
        drop(self.runtime_and_lock.take());
    }
}
