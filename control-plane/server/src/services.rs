//! Opens the services that depend on consensus, and starts their tasks. Every step that can fail comes before the first
//! task is spawned.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use optimus_api::ApiDeps;
use optimus_api::auth::Auth;
use optimus_common::disk::Disk;
use optimus_control_plane::artifacts::{self, ArtifactFiles, Artifacts};
use optimus_control_plane::cluster::admin::{RaftAdmin, ServerAdmin};
use optimus_control_plane::cluster::peer_link::PeerLink;
use optimus_control_plane::cluster::peers::{PeerServer, QuicPeers};
use optimus_control_plane::cluster::rate_limit_sync::RateLimitSync;
use optimus_control_plane::cluster::self_registration::{self, ServerRegistration};
use optimus_control_plane::cluster::{announce, clock_skew};
use optimus_control_plane::gateway::{Gateway, GatewayConfig};
use optimus_control_plane::git::remove_abandoned_temp_dirs;
use optimus_control_plane::identity::admin_token::{self, AdminToken};
use optimus_control_plane::identity::{Identity, ServerNames};
use optimus_control_plane::leader::backups::BackupKeys;
use optimus_control_plane::leader::webhooks::WebhookSender;
use optimus_control_plane::leader::{self, LeaderDeps, LeaderLoop};
use optimus_control_plane::log_history::LogHistory;
use optimus_control_plane::recovery::archive;
use optimus_control_plane::recovery::archiver::{ArchiveOptions, Archiver};
use optimus_control_plane::recovery::schedule::{RecoveryMetrics, Schedule, ScheduleOptions};
use optimus_control_plane::store::Store;
use optimus_control_plane::store::consensus::CoreMachine;
use optimus_control_plane::telemetry::Telemetry;
use optimus_control_plane::telemetry::metrics::Metrics;
use optimus_host::disk::HostDisk;
use optimus_raft::RaftNode;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::config::{ServerConfig, certificate_names, server_facts};
use crate::consensus::RunningConsensus;
use crate::error::{StartError, step};
use crate::http::HttpEndpoint;
use crate::peer_dispatch::PeerDispatcher;
use crate::tasks::Tasks;

/// The directory of the metric history within the server's data directory.
const HISTORY_DIR: &str = "history";
/// The directory of the log history within the server's data directory.
const LOGS_DIR: &str = "logs";

/// The services of a server, opened and connected to each other.
pub(crate) struct Services {
    raft: RaftNode<CoreMachine>,
    store: Store,
    pub identity: Arc<Identity>,
    pub admin_token: AdminToken,
    pub network: Network,
    artifacts: Arc<Artifacts>,
    rate_limits: Arc<RateLimitSync>,
    metrics: Arc<Metrics>,
    telemetry: Telemetry,
    logs: Arc<LogHistory>,
    recovery: Recovery,
    registration: ServerRegistration,
    pub api_addr: SocketAddr,
    pub created_cluster: bool,
}

/// The QUIC endpoints for agents and other servers.
pub(crate) struct Network {
    pub gateway: Arc<Gateway>,
    pub peer_transport: Arc<QuicPeers>,
    pub peer_server: PeerServer,
}

/// The configured disaster recovery outputs.
struct Recovery {
    exports: Option<Schedule>,
    archive: Option<(ArchiveOptions, Arc<dyn Disk>, RecoveryMetrics)>,
}

impl Services {
    /// Opens every service and binds the ports.
    pub async fn open(
        config: &ServerConfig,
        consensus: &mut RunningConsensus,
    ) -> Result<(Self, HttpEndpoint), StartError> {
        let sole_voter = consensus.initialize(config).await?;
        let raft = consensus.raft.clone();
        let store = consensus.store.clone();
        let dir = &config.data_dir;
        let (identity, created_cluster) = open_identity(config, consensus).await?;
        let admin_token =
            admin_token::load_or_create(&dir.join(admin_token::TOKEN_FILE), &*store.env.entropy)
                .map_err(step("load the admin token"))?;
        let metrics = Arc::new(Metrics::new());
        let recovery = Recovery::open(config, consensus, &metrics)?;
        let network = Network::bind(config, consensus, &identity, &admin_token)?;
        let artifacts = open_artifacts(dir, consensus, &network.gateway)?;
        let telemetry = Telemetry::open(&dir.join(HISTORY_DIR));
        network.gateway.set_telemetry(telemetry.clone());
        let logs = LogHistory::open(
            &dir.join(LOGS_DIR),
            config.http.log_history_size.map(|size| size.0),
            store.clone(),
            network.gateway.clone(),
        );
        network.gateway.set_log_history(&logs);
        let listener = TcpListener::bind(config.api_listen)
            .await
            .map_err(step(format!("listen for the API on {}", config.api_listen)))?;
        let api_addr = listener.local_addr().map_err(step("listen for the API"))?;
        let registration = ServerRegistration {
            server: raft.id(),
            facts: server_facts(config, Some((network.gateway.local_addr(), api_addr))),
            key_fingerprint: identity.key_fingerprint(),
            sole_voter,
        };
        let rate_limits = Arc::new(RateLimitSync::new(store.env.clock.clone()));
        let possible_peers = config.peers.iter().chain(&consensus.token_addresses);
        network.peer_transport.hints().set_configured(
            possible_peers
                .filter(|address| **address != registration.facts.address)
                .cloned(),
        );
        let services = Services {
            raft,
            store,
            identity,
            admin_token,
            network,
            artifacts,
            rate_limits,
            metrics,
            telemetry,
            logs,
            recovery,
            registration,
            api_addr,
            created_cluster,
        };
        services.connect_peers(&consensus.peers);
        let http = HttpEndpoint::new(
            config,
            listener,
            &services.identity,
            &services.registration.facts.name,
        )?;
        let activated = services.registration.activate_version(&services.store);
        if let Err(error) = activated.await {
            tracing::warn!(%error, "failed to raise the cluster version; the leader will retry");
        }
        Ok((services, http))
    }

    /// Lets Raft reach the other servers, and lets them reach this server's services.
    fn connect_peers(&self, peers: &PeerLink) {
        peers.connect(
            self.network.peer_transport.clone(),
            self.identity.members().clone(),
        );
        self.raft.set_handler(Arc::new(PeerDispatcher {
            admin: RaftAdmin(self.raft.clone()),
            leases: self.network.gateway.lease_handler(),
            artifacts: self.artifacts.files.clone(),
            identity: self.identity.clone(),
            env: self.store.env.clone(),
            hints: self.network.peer_transport.hints().clone(),
            rate_limits: self.rate_limits.clone(),
        }));
    }

    /// Starts all tasks. `left` receives the reason when this server is no longer a member.
    pub fn spawn(
        &self,
        config: &ServerConfig,
        http: HttpEndpoint,
        left: watch::Sender<Option<String>>,
    ) -> Tasks {
        let mut tasks = Tasks::new(self.raft.clone(), self.store.env.clock.clone());
        let webhooks = WebhookSender::new(self.identity.clone(), config.http.local_webhooks);
        self.spawn_server_tasks(&mut tasks, left);
        let pipelines = http.spawn(self.api_deps(config, webhooks.clone()), &mut tasks);
        let mut leader_loops = leader::loops(&self.leader_deps(webhooks));
        leader_loops.extend(pipelines.iter().flat_map(optimus_pipelines::loops));
        let (identity, files) = (self.identity.clone(), self.artifacts.files.clone());
        leader_loops.push(LeaderLoop::from_fn(self.store.clone(), move || {
            optimus_bucket::UploadTask::new(identity.clone(), files.clone())
        }));
        for task in leader_loops {
            tasks.spawn_supervised(task.name, task, |task, end| task.run(end));
        }
        if let Some(archive) = self.recovery.archive.clone() {
            let deps = (self.raft.clone(), self.store.clone(), archive);
            tasks.spawn_supervised(
                "archive",
                deps,
                |(raft, store, (options, disk, metrics)), end| {
                    Archiver::new(
                        raft,
                        store,
                        disk,
                        options.encryption_key,
                        options.keep,
                        metrics,
                    )
                    .run(end)
                },
            );
        }
        tasks
    }

    /// Starts the tasks that work on every server, whether or not it is the leader.
    fn spawn_server_tasks(&self, tasks: &mut Tasks, left: watch::Sender<Option<String>>) {
        let store = &self.store;
        let gateway = self.network.gateway.clone();
        let deps = (self.identity.clone(), store.clone());
        tasks.spawn_supervised("identity", deps, |(identity, store), end| async move {
            identity.run(store, end).await
        });
        tasks.spawn_essential("gateway", |end| async move { gateway.run(end).await });
        tasks.spawn_supervised(
            "artifacts",
            self.artifacts.clone(),
            artifacts::reconciler::run,
        );
        tasks.spawn_supervised("log history", self.logs.clone(), LogHistory::run);
        tasks.spawn_supervised("git cleanup", (), |(), _| async {
            if let Err(error) = tokio::task::spawn_blocking(remove_abandoned_temp_dirs).await {
                tracing::error!(%error, "failed to remove abandoned git directories");
            }
        });
        tasks.spawn_supervised(
            "clock",
            (store.clone(), self.raft.clone()),
            |(store, raft), end| {
                let me = raft.id();
                clock_skew::run(store, RaftAdmin(raft), me, end)
            },
        );
        let deps = (
            self.raft.clone(),
            self.identity.members().clone(),
            self.registration.facts.address.clone(),
        );
        tasks.spawn_supervised("address", deps, |(raft, members, address), end| {
            announce::run(RaftAdmin(raft), members, address, end)
        });
        tasks.spawn_supervised(
            "announce",
            (store.clone(), self.registration.clone(), left),
            |(store, registration, left), end| async move {
                if let Some(why) = self_registration::run(store, registration, end).await {
                    left.send_replace(Some(why));
                }
            },
        );
    }

    fn leader_deps(&self, webhooks: WebhookSender) -> LeaderDeps {
        LeaderDeps {
            store: self.store.clone(),
            raft: self.raft.clone(),
            agents: self.network.gateway.clone(),
            backup_keys: BackupKeys(self.identity.clone()),
            identity: self.identity.clone(),
            webhooks,
            breakers: self.network.gateway.breakers(),
            telemetry: self.telemetry.clone(),
            metrics: self.metrics.clone(),
            exports: self.recovery.exports.clone(),
        }
    }

    fn api_deps(&self, config: &ServerConfig, webhooks: WebhookSender) -> ApiDeps {
        let store = &self.store;
        let identity = &self.identity;
        let gateway = &self.network.gateway;
        let raft = RaftAdmin(self.raft.clone());
        ApiDeps {
            store: store.clone(),
            agents: gateway.clone(),
            auth: Arc::new(
                Auth::new(&self.admin_token, identity.clone())
                    .with_join_secrets(config.http.join_secrets.clone()),
            ),
            joins: gateway.clone(),
            secrets: identity.clone(),
            ingress_keys: identity.clone(),
            artifacts: self.artifacts.clone(),
            cluster: Arc::new(ServerAdmin {
                raft,
                identity: identity.clone(),
                store: store.clone(),
                rate_limits: self.rate_limits.clone(),
            }),
            metrics: self.metrics.clone(),
            telemetry: self.telemetry.clone(),
            logs: self.logs.clone(),
            breakers: gateway.breakers(),
            webhooks,
            sources: config.http.sources.clone(),
            bucket: Some(Arc::new(optimus_bucket::Admin {
                keys: BackupKeys(identity.clone()),
                env: store.env.clone(),
            })),
            writes_snapshots: self.recovery.exports.is_some() || self.recovery.archive.is_some(),
        }
    }
}

impl Network {
    /// Binds the sockets on the consensus runtime.
    fn bind(
        config: &ServerConfig,
        consensus: &RunningConsensus,
        identity: &Arc<Identity>,
        admin: &AdminToken,
    ) -> Result<Self, StartError> {
        let settings = identity.peer_settings(Arc::new(identity.members().clone()));
        let agents = GatewayConfig {
            allow_hosts: config.allow_hosts.clone(),
            listen: config.agent_listen,
            advertise: config.advertise.clone(),
            admin: admin.clone(),
        };
        let entered = consensus.runtime.enter();
        let peer_transport = QuicPeers::new(settings.clone())
            .map_err(step("open a socket to reach other servers"))?;
        let peer_server = PeerServer::new(
            &settings,
            Arc::new(consensus.raft.clone()),
            Some(peer_transport.clone()),
        );
        let gateway = Gateway::bind_with_peers(
            consensus.store.clone(),
            identity.clone(),
            agents,
            Some(Arc::new(peer_server.clone())),
        )
        .map_err(step(format!(
            "listen for agents on {} (UDP)",
            config.agent_listen
        )))?;
        drop(entered);
        gateway.set_peers(Arc::new(consensus.raft.clone()));
        Ok(Network {
            gateway,
            peer_transport,
            peer_server,
        })
    }
}

impl Recovery {
    /// Opens the directories at startup, so that an unwritable one is found now instead of during a disaster.
    fn open(
        config: &ServerConfig,
        consensus: &RunningConsensus,
        metrics: &Metrics,
    ) -> Result<Self, StartError> {
        let open_dir = |dir: &Path| -> Result<Arc<dyn Disk>, StartError> {
            let dir = archive::server_dir(dir, consensus.raft.id());
            Ok(Arc::new(HostDisk::open(&dir).map_err(step(format!(
                "open {} for exports",
                dir.display()
            )))?))
        };
        let (export_metrics, archive_metrics) = RecoveryMetrics::register(metrics.registry());
        let exports = config.recovery.schedule.clone().map(
            |ScheduleOptions {
                 dir,
                 encryption_key: lock,
                 every,
                 keep,
             }| {
                open_dir(&dir).map(|disk| Schedule {
                    store: consensus.store.clone(),
                    disk,
                    encryption_key: lock,
                    every,
                    keep,
                    metrics: export_metrics,
                })
            },
        );
        let exports = exports.transpose()?;
        let archive = config
            .recovery
            .archive
            .clone()
            .map(|options| open_dir(&options.dir).map(|disk| (options, disk, archive_metrics)));
        Ok(Recovery {
            exports,
            archive: archive.transpose()?,
        })
    }
}

/// Opens this server's identity, which the first server of a cluster creates. Also returns whether the cluster is new.
async fn open_identity(
    config: &ServerConfig,
    consensus: &mut RunningConsensus,
) -> Result<(Arc<Identity>, bool), StartError> {
    let names = ServerNames {
        server: consensus.raft.id(),
        names: certificate_names(config),
    };
    let is_new = consensus.record.is_none() && consensus.store.state().cluster.is_none();
    let identity = match consensus.record.take() {
        Some(record) => Identity::open(&config.data_dir, record, &names, &consensus.store.env),
        None => Identity::bootstrap(&config.data_dir, &consensus.store, &names).await,
    };
    let identity = identity.map_err(step("load the cluster's identity"))?;
    if is_new {
        tracing::info!(cluster = %identity.cluster(), "created a new cluster");
    }
    Ok((identity, is_new))
}

fn open_artifacts(
    data_dir: &Path,
    consensus: &RunningConsensus,
    gateway: &Gateway,
) -> Result<Arc<Artifacts>, StartError> {
    let files = ArtifactFiles::open(&data_dir.join(artifacts::DIR))
        .map_err(step("open the artifact directory"))?;
    let artifacts = Artifacts::new(files, consensus.store.clone());
    artifacts.set_peers(Arc::new(consensus.raft.clone()));
    gateway.set_artifacts(artifacts.clone());
    Ok(artifacts)
}
