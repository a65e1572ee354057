//! Assembles and starts a server's components, and stops them in reverse order.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_common::Cidr;
use optimus_common::disk::Disk;
use optimus_common::env::Env;
use optimus_core::state::{LEVEL, ServerFacts};
use optimus_host::dedicated_runtime::DedicatedRuntime;
use optimus_host::disk::HostDisk;
use optimus_host::files::DataDirLock;
use optimus_host::spawn::restart_on_panic;
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::CustomCertificate;
use rustls::server::ResolvesServerCert;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::api::{self, ApiConfig, ApiDeps, RootSocket};
use crate::artifacts::{self, ArtifactFiles, Artifacts};
use crate::auth::{self, Auth};
use crate::backups;
use crate::builds;
use crate::ca_rotation;
use crate::clock_skew;
use crate::cluster_admin::{self, RaftAdmin, ServerAdmin};
use crate::consensus::{CoreMachine, RaftConsensus};
use crate::gateway::{Gateway, GatewayConfig};
use crate::identity::record::IdentityRecord;
use crate::identity::{Identity, ServerNames, host_name, joining};
use crate::leader;
use crate::membership;
use crate::metrics::Metrics;
use crate::peer_link::PeerLink;
use crate::peers::{PeerServer, QuicPeers};
use crate::raft::{self, PeerError, PeerHandler, PeerRpc, RaftConfig, RaftNode, Tuning};
use crate::rate_limit_sync::RateLimitSync;
use crate::recovery::{self, archive, archiver::Archiver, schedule::RecoveryMetrics, schedule::Schedule};
use crate::self_registration::{self, ServerRegistration};
use crate::sources::Sources;
use crate::store::Store;
use crate::webhooks;

/// Timeout for a sole voter to become the leader after startup. Taking longer means that its disk is broken.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long shutdown waits for responses to other servers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks of the operator's certificate file.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Raft id of the server that creates the cluster. Others get their ids when they join, and a restored server from its
/// store.
const BOOTSTRAP_SERVER_ID: u64 = 1;
/// The artifact directory within the server's data directory.
const ARTIFACTS_DIR: &str = "artifacts";

/// Configuration for [`Server::start`].
#[derive(Debug, Clone)]
pub struct ServerConfig {
    pub data_dir: PathBuf,
    pub api_listen: SocketAddr,
    /// UDP address agents connect to.
    pub agent_listen: SocketAddr,
    /// The `host:port` addresses at which agents reach this server, if not `agent_listen`. Used in join tokens.
    pub advertise: Vec<String>,
    /// Additional host names that the API accepts.
    pub allow_hosts: Vec<String>,
    /// Join token of the cluster to join. Ignored if the server is already a member.
    pub join: Option<String>,
    /// Scheduled exports and the archive.
    pub recovery: recovery::RecoveryOptions,
    pub http: HttpOptions,
}

/// Settings for the API's external interface.
#[derive(Debug, Clone, Default)]
pub struct HttpOptions {
    /// PEM files of the operator's certificate and key, used for the names that the certificate covers.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Proxies that are trusted to report the client's address.
    pub trusted_proxies: Vec<Cidr>,
    /// Overrides [`api::Limits::default`].
    pub limits: Option<api::Limits>,
    /// Allows webhooks to loopback addresses.
    pub local_webhooks: bool,
    /// Analyzes folders uploaded from a browser. Without it, deploying a folder from the console is unavailable.
    pub sources: Option<Sources>,
}

/// Error from starting a server. The message names the failed step, and `source` holds the cause.
#[derive(Debug, thiserror::Error)]
#[error("failed to {step}")]
pub struct StartError {
    step: String,
    #[source]
    source: Box<dyn std::error::Error + Send + Sync>,
}

fn step<E: Into<Box<dyn std::error::Error + Send + Sync>>>(step: impl Into<String>) -> impl FnOnce(E) -> StartError {
    let step = step.into();
    move |source| StartError { step, source: source.into() }
}

/// A running server.
pub struct Server {
    pub store: Store,
    pub identity: Arc<Identity>,
    pub gateway: Arc<Gateway>,
    /// The address that the API is bound to.
    pub api_addr: SocketAddr,
    pub admin_token: String,
    raft: RaftNode<CoreMachine>,
    peer_transport: Arc<QuicPeers>,
    serve_peers: PeerServer,
    left: watch::Sender<Option<String>>,
    shutdown: CancellationToken,
    tasks: Vec<(&'static str, JoinHandle<()>)>,
    /// The runtime for consensus and QUIC, and the data directory's lock. Dropped last.
    base: Option<(DedicatedRuntime, DataDirLock)>,
}

impl Server {
    pub async fn start(config: ServerConfig, env: Env) -> Result<Server, StartError> {
        let dir = &config.data_dir;
        optimus_host::files::create_private_dir(dir).map_err(step("create the data directory"))?;
        let lock = DataDirLock::acquire(dir).map_err(step("lock the data directory"))?;

        let record = match (IdentityRecord::load(dir).map_err(step("read who this server is"))?, &config.join) {
            (Some(record), _) => Some(record),
            (None, None) => None,
            (None, Some(token)) => {
                let facts = server_facts(&config, None);
                Some(joining::join(token, &facts, dir, &env).await.map_err(step("join the cluster"))?)
            }
        };
        let disk: Arc<dyn Disk> = Arc::new(HostDisk::open(dir.join("raft")).map_err(step("open the log store"))?);
        let owner = raft::owner(&*disk).map_err(step("open the log store"))?;
        // A restored or recovered store starts a new timeline, so an existing record belongs to the old one.
        let record = record.filter(|r| owner.is_none_or(|id| id == r.server));
        let (machine, consensus) = RaftConsensus::machine();
        let peers = Arc::new(PeerLink::default());
        let home = DedicatedRuntime::new("consensus").map_err(step("start the thread of consensus"))?;
        let starting = RaftNode::start(RaftConfig {
            node_id: owner.or(record.as_ref().map(|r| r.server)).unwrap_or(BOOTSTRAP_SERVER_ID),
            disk,
            machine,
            tuning: Tuning::default(),
            network: peers.clone(),
        });
        let raft = Box::pin(home.run(starting)).await.map_err(step("start consensus"))?;
        let consensus = consensus(raft.clone());
        match Self::start_services(&config, env, record, peers, raft.clone(), consensus, &home).await {
            Ok(mut server) => {
                server.base = Some((home, lock));
                Ok(server)
            }
            Err(error) => {
                raft.shutdown().await;
                Err(error)
            }
        }
    }

    /// Starts the components that depend on consensus.
    async fn start_services(
        config: &ServerConfig,
        env: Env,
        record: Option<IdentityRecord>,
        peers: Arc<PeerLink>,
        raft: RaftNode<CoreMachine>,
        consensus: RaftConsensus,
        home: &DedicatedRuntime,
    ) -> Result<Server, StartError> {
        let dir = &config.data_dir;
        if record.is_none() {
            raft.initialize_single(&config.agent_listen.to_string()).await.map_err(step("create the cluster"))?;
        }
        let store = Store::new(Arc::new(consensus), env.clone());
        // A server with peers starts serving without waiting for a leader.
        let alone = raft.is_sole_voter().await;
        if alone {
            wait_for_leadership(&raft).await?;
        }

        let names = ServerNames { server: raft.id(), names: certificate_names(config) };
        let identity = match record {
            Some(record) => Identity::open(dir, record, &names, &env),
            None => Identity::bootstrap(dir, &store, &names).await,
        }
        .map_err(step("open the cluster's identity"))?;
        let token = auth::load_or_create(&dir.join(auth::TOKEN_FILE), &*env.entropy).map_err(step("open the admin token"))?;

        // Open these before serving, so that an unwritable directory is found now instead of during a disaster.
        let own_dir = |dir: &std::path::Path| -> Result<Arc<dyn Disk>, StartError> {
            let dir = archive::server_dir(dir, raft.id());
            Ok(Arc::new(HostDisk::open(&dir).map_err(step(format!("open {} for exports", dir.display())))?))
        };
        let schedule = config.recovery.schedule.clone().map(|o| own_dir(&o.dir).map(|disk| (o, disk))).transpose()?;
        let archive = config.recovery.archive.clone().map(|o| own_dir(&o.dir).map(|disk| (o, disk))).transpose()?;

        let settings = identity.peer_settings(Arc::new(identity.members().clone()));
        let agents = GatewayConfig { listen: config.agent_listen, advertise: config.advertise.clone(), admin: token.clone() };
        let (calls, serve_peers, gateway) = {
            let _home = home.enter();
            let calls = QuicPeers::new(settings.clone()).map_err(step("open a socket to reach other servers"))?;
            let serve_peers = PeerServer::new(&settings, Arc::new(raft.clone()), Some(calls.clone()));
            let gateway = Gateway::bind_with_peers(store.clone(), identity.clone(), agents, Some(Arc::new(serve_peers.clone())))
                .map_err(step(format!("listen for agents on {} (UDP)", config.agent_listen)))?;
            (calls, serve_peers, gateway)
        };
        gateway.set_peers(Arc::new(raft.clone()));
        let files = ArtifactFiles::open(&dir.join(ARTIFACTS_DIR)).map_err(step("open the directory of artifacts"))?;
        let artifacts = Artifacts::new(files, store.clone());
        artifacts.set_peers(Arc::new(raft.clone()));
        gateway.set_artifacts(artifacts.clone());
        let listener = TcpListener::bind(config.api_listen).await.map_err(step(format!("listen for the API on {}", config.api_listen)))?;
        let api_addr = listener.local_addr().map_err(step("listen for the API"))?;
        peers.connect(calls.clone(), identity.members().clone());
        let shares = Arc::new(RateLimitSync::new(env.clock.clone()));
        raft.set_handler(Arc::new(PeerDispatcher {
            admin: RaftAdmin(raft.clone()),
            leases: gateway.lease_handler(),
            artifacts: artifacts.files.clone(),
            identity: identity.clone(),
            env: env.clone(),
            shares: shares.clone(),
        }));
        let listening = Some((gateway.local_addr(), api_addr));
        let own = ServerRegistration {
            server: raft.id(),
            facts: server_facts(config, listening),
            key_fingerprint: identity.key_fingerprint(),
            sole_voter: alone,
        };
        let certificate = match &config.http.certificate {
            Some((certificate, key)) => {
                let opened = CustomCertificate::open(certificate, key, identity.api_certificate());
                Some(Arc::new(opened.map_err(step("use the certificate given for the API"))?))
            }
            None => None,
        };
        let resolver = certificate.clone().map_or_else(|| identity.api_certificate(), |own| own as Arc<dyn ResolvesServerCert>);
        // A full disk, or a file system without socket support, must not keep the server from starting.
        let root = RootSocket::bind(dir, &own.facts.name)
            .inspect_err(|error| tracing::warn!(%error, "there is no socket for root of this host in the data directory"));
        let api_config = ApiConfig {
            listeners: vec![listener],
            root: root.ok(),
            tls: identity.api_tls(resolver).map_err(step("prepare TLS for the API"))?,
            allowed_hosts: config.allow_hosts.clone(),
            trusted_proxies: config.http.trusted_proxies.clone(),
            limits: config.http.limits.unwrap_or_default(),
        };
        let metrics = Arc::new(Metrics::new());
        let (exports, archived) = RecoveryMetrics::register(metrics.registry());
        let sender = webhooks::WebhookSender::new(identity.clone(), config.http.local_webhooks);
        let deps = ApiDeps {
            store: store.clone(),
            agents: gateway.clone(),
            auth: Arc::new(Auth::new(&token, identity.clone())),
            joins: gateway.clone(),
            secrets: identity.clone(),
            artifacts: artifacts.clone(),
            cluster: Arc::new(ServerAdmin { raft: RaftAdmin(raft.clone()), identity: identity.clone(), store: store.clone(), shares }),
            metrics,
            breakers: gateway.breakers(),
            webhooks: sender.clone(),
            sources: config.http.sources.clone(),
        };

        let mut server = Server {
            store: store.clone(),
            identity: identity.clone(),
            gateway: gateway.clone(),
            api_addr,
            admin_token: token.expose().to_owned(),
            raft: raft.clone(),
            peer_transport: calls,
            serve_peers,
            left: watch::Sender::new(None),
            shutdown: CancellationToken::new(),
            tasks: Vec::new(),
            base: None,
        };
        let (agents, keys) = (gateway.clone(), backups::BackupKeys(identity.clone()));
        let breakers = gateway.breakers();
        server.spawn_supervised(
            "identity",
            (identity, store.clone()),
            |(identity, store), end| async move { identity.run(store, end).await },
        );
        server.spawn_supervised("CA rotation", store.clone(), ca_rotation::run);
        server.spawn_essential("gateway", |end| async move { gateway.run(end).await });
        server.spawn_supervised("artifacts", artifacts, artifacts::reconciler::run);
        server.spawn_supervised("leader", (store.clone(), agents.clone()), |(store, agents), end| leader::run(store, Some(agents), end));
        server.spawn_supervised("builds", (store.clone(), agents.clone()), |(store, agents), end| builds::run(store, agents, end));
        let with = (store.clone(), agents, keys);
        server.spawn_supervised("database logs", with.clone(), |(store, agents, keys), end| backups::wal::run(store, agents, keys, end));
        server.spawn_supervised("backups", with, |(store, agents, keys), end| backups::run(store, agents, keys, end));
        let with = (store.clone(), sender, breakers);
        server.spawn_supervised("webhooks", with, |(store, sender, breakers), end| webhooks::run(store, sender, breakers, end));
        server.spawn_supervised("clock", (store.clone(), raft.clone()), |(store, raft), end| {
            let me = raft.id();
            clock_skew::run(store, RaftAdmin(raft), me, end)
        });
        server.spawn_supervised("membership", (store.clone(), raft.clone()), |(store, raft), end| membership::run(store, raft, end));
        server.spawn_supervised("announce", (store.clone(), own, server.left.clone()), |(store, own, left), end| async move {
            if let Some(why) = self_registration::run(store, own, end).await {
                left.send_replace(Some(why));
            }
        });
        server.spawn_essential("API", |end| serve(api_config, deps, end));
        if let Some(certificate) = certificate {
            server.spawn_supervised("API certificate", certificate, reload_certificate);
        }
        if let Some((options, disk)) = schedule {
            let recovery::schedule::ScheduleOptions { dir: _, lock, every, keep } = options;
            let schedule = Schedule { store: store.clone(), disk, lock, every, keep, metrics: exports };
            server.spawn_supervised("exports", schedule, Schedule::run);
        }
        if let Some((options, disk)) = archive {
            let recovery::archiver::ArchiveOptions { dir: _, lock, keep } = options;
            server.spawn_supervised("archive", (raft, store, disk, lock, archived), move |(raft, store, disk, lock, archived), end| {
                Archiver::new(raft, store, disk, lock, keep, archived).run(end)
            });
        }
        Ok(server)
    }

    /// Spawns a loop that is restarted if it panics. Each loop works from the current state, so a restart continues
    /// where it left off.
    fn spawn_supervised<S, F>(&mut self, name: &'static str, with: S, run: impl Fn(S, CancellationToken) -> F + Send + 'static)
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (clock, end) = (self.store.env.clock.clone(), self.shutdown.child_token());
        let until = end.clone();
        let begin = move || run(with.clone(), until.clone());
        self.tasks.push((name, tokio::spawn(async move { restart_on_panic(name, &*clock, &end, begin).await })));
    }

    /// Spawns a task that cannot be restarted because it owns a port. If it ends early, the server must stop so that
    /// its supervisor starts a new one.
    fn spawn_essential<F: Future<Output = ()> + Send + 'static>(&mut self, name: &'static str, run: impl FnOnce(CancellationToken) -> F) {
        let (raft, end) = (self.raft.clone(), self.shutdown.child_token());
        let part = run(end.clone());
        self.tasks.push((name, tokio::spawn(async move { raft.run_essential(name, end, part).await })));
    }

    /// Resolves with the reason when this server has left or been removed from the cluster, and so has nothing more to
    /// do.
    pub async fn left(&self) -> String {
        let mut left = self.left.subscribe();
        match left.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Resolves with the cause when the server has failed and must exit.
    pub async fn fatal(&self) -> String {
        self.raft.fatal().await
    }

    /// Stops the components in reverse order and waits for every task.
    pub async fn stop(mut self) {
        self.shutdown.cancel();
        while let Some((name, task)) = self.tasks.pop() {
            if let Err(error) = task.await {
                tracing::error!(task = name, %error, "task ended badly");
            }
        }
        self.raft.shutdown().await;
        // Close the peer connections last, because the leadership transfer needs them.
        self.serve_peers.close(CLOSE_TIMEOUT).await;
        self.peer_transport.close_endpoint().await;
        drop(self.base.take());
    }
}

/// Dispatches peer requests other than Raft's own.
struct PeerDispatcher {
    admin: RaftAdmin<CoreMachine>,
    leases: Arc<dyn PeerHandler>,
    artifacts: Arc<ArtifactFiles>,
    identity: Arc<Identity>,
    env: Env,
    shares: Arc<RateLimitSync>,
}

impl PeerHandler for PeerDispatcher {
    fn handle(&self, from: u64, kind: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        match kind {
            PeerRpc::Leases => self.leases.handle(from, kind, body),
            PeerRpc::Artifact => {
                let files = self.artifacts.clone();
                Box::pin(async move {
                    let read = tokio::task::spawn_blocking(move || artifacts::serve_chunk(&files, &body)).await;
                    read.unwrap_or_else(|_| Err(PeerError::Stopped("this server is stopping".to_owned())))
                })
            }
            PeerRpc::Admin => {
                if let Some(answer) = cluster_admin::handle_clock_request(&body, self.env.clock.now()) {
                    return Box::pin(async { Ok(answer) });
                }
                if let Some(answer) = cluster_admin::handle_rates_request(from, &body, &self.shares) {
                    return Box::pin(async { Ok(answer) });
                }
                let (admin, identity) = (RaftAdmin(self.admin.0.clone()), self.identity.clone());
                Box::pin(async move {
                    match cluster_admin::handle_root_key_request(&body, &identity) {
                        Some(answer) => Ok(answer),
                        None => admin.handle(&body).await,
                    }
                })
            }
            other => Box::pin(async move { Err(PeerError::Refused(format!("{other:?} requests are not served here"))) }),
        }
    }
}

/// Reloads the operator's certificate when it is renewed.
async fn reload_certificate(certificate: Arc<CustomCertificate>, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(CERTIFICATE_POLL_INTERVAL) => {}
        }
        match certificate.refresh() {
            Ok(false) => {}
            Ok(true) => tracing::info!("the API shows its new certificate"),
            Err(error) => tracing::error!(error = %ErrorChain(&error), "the API's new certificate cannot be used; the old one stays"),
        }
    }
}

async fn serve(config: ApiConfig, deps: ApiDeps, shutdown: CancellationToken) {
    if let Err(error) = api::serve(config, deps, shutdown).await {
        tracing::error!(%error, "the API ended");
    }
}

/// Waits until this server is the leader. A sole voter is, as soon as its vote is durable.
async fn wait_for_leadership(raft: &RaftNode<CoreMachine>) -> Result<(), StartError> {
    let mut leading = raft.is_leader();
    let wait = async {
        while !*leading.borrow_and_update() {
            if leading.changed().await.is_err() {
                return Err("consensus ended");
            }
        }
        Ok(())
    };
    match tokio::time::timeout(ELECTION_TIMEOUT, wait).await {
        Ok(result) => result.map_err(step("become leader"))?,
        Err(_) => return Err(step("become leader")("no vote was stored in time")),
    }
    // Everything committed earlier must be applied before anything reads the state.
    raft.linearizable().await.map_err(step("become leader"))?;
    Ok(())
}

fn certificate_names(config: &ServerConfig) -> Vec<String> {
    let mut names = config.allow_hosts.clone();
    names.push(config.api_listen.ip().to_string());
    for address in &config.advertise {
        names.push(address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host).trim_matches(['[', ']']).to_owned());
    }
    names
}

/// Builds the facts that this server registers. `listening` holds its bound UDP and API addresses, once they are known.
fn server_facts(config: &ServerConfig, listening: Option<(SocketAddr, SocketAddr)>) -> ServerFacts {
    let (agents, api) = listening.unwrap_or((config.agent_listen, config.api_listen));
    let address = config.advertise.first().cloned().unwrap_or_else(|| agents.to_string());
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    ServerFacts {
        name: host_name().unwrap_or_else(|| "unknown".to_owned()),
        api: format!("{host}:{}", api.port()),
        address,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        level: LEVEL,
    }
}
