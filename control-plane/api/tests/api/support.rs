//! Test harness: an API server with real TLS on a fresh loopback port, backed by a store without Raft.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use optimus_api::auth::Auth;
use optimus_api::auth::join_secret::{JoinSecret, JoinSecrets};
use optimus_api::{Api, ApiConfig, ApiDeps, IngressKeys, Limits, RootSocket, SOCKET_FILE};
use optimus_api_types::v1::{
    DeployRequest, JoinTokenResponse, ReadComposeRequest, ReadComposeResponse, ReadFileRequest,
    ReadFileResponse,
};
use optimus_common::backup::{BackupEvent, BackupRequest};
use optimus_common::env::{Clock, Entropy, Env, Spawn};
use optimus_common::join_token::Role;
use optimus_common::model::disk::DiskTask;
use optimus_common::protocol::{
    Attach, BuildLogRequest, BuildRequest, ImageInspection, LogChunk, LogLine, LogRequest,
    NodeFingerprint, VolumeDeleteRequest,
};
use optimus_common::protocol::{Scrape, ScrapeRequest};
use optimus_common::secret::SecretValue;
use optimus_common::spec::{
    ImageDeclarations, ParseContext, ResolvedImage, WorkloadSpec, parse_toml,
};
use optimus_common::usage::HistoryRequest;
use optimus_common::{
    AllocId, Bytes, ClusterId, Millicores, Name, NodeId, Span, Timestamp, TokenId, WorkloadKey,
};
use optimus_control_plane::agent_calls::ScrapeCall;
use optimus_control_plane::agent_calls::{
    AgentCallError, AgentCalls, AttachCall, BackupCall, BuildCall, DiskCall, FetchCall,
    HistoryCall, HostSecurityCall, LogCall, NoAgents, RequestCountersCall, UsagesCall,
};
use optimus_control_plane::artifacts::catalog::CatalogEntry;
use optimus_control_plane::artifacts::sources::{
    EnvironmentContents, SourceAnalysis, SourceAnalysisError, SourceAnalyzer, Sources,
};
use optimus_control_plane::artifacts::{ArtifactFiles, Artifacts};
use optimus_control_plane::breakers::Breakers;
use optimus_control_plane::cluster::admin::{
    self, AdminError, ClusterAdmin, ClusterReport, MemberReport,
};
use optimus_control_plane::identity::admin_token::AdminToken;
use optimus_control_plane::identity::join_tokens::{JoinTokenError, JoinTokens};
use optimus_control_plane::identity::root_key::RootKeyError;
use optimus_control_plane::identity::{SecretBox, TokenBox};
use optimus_control_plane::leader::webhooks::WebhookSender;
use optimus_control_plane::store::{Consensus, ConsensusStatus, ProposeError, Store};
use optimus_control_plane::telemetry::metrics::Metrics;
use optimus_control_plane::telemetry::requests::RequestHistory;
use optimus_control_plane::telemetry::{
    Telemetry, cluster_usage::ClusterUsageHistory, usage::NodeUsage,
    workload_usage::WorkloadUsageHistory,
};
use optimus_core::state::access::SigningKey;
use optimus_core::state::command::{Placement, Plan};
use optimus_core::state::{
    ApplyResult, Command, LEVEL, Proposal, Rewrap, SecretKey, SecretVersion, ServerFacts, State,
    WrappedDataKey,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// API path of a workload that many tests deploy.
pub const WEB: &str = "/v1/projects/shop/envs/prod/workloads/web";
/// The token that identifies a proxy to a [`TestServer`].
pub const PROXY_TOKEN: &str = "proxy-token";
/// Time that a test waits for anything before it fails.
pub const DEADLINE: Duration = Duration::from_secs(60);

struct RealClock(std::time::Instant);
impl Clock for RealClock {
    fn now(&self) -> Timestamp {
        Timestamp(
            std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .unwrap()
                .as_millis() as u64,
        )
    }
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// Returns different bytes on each call, which is enough randomness for tests.
struct CountingEntropy(AtomicU64);
impl Entropy for CountingEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let n = self
                .0
                .fetch_add(1, Ordering::Relaxed)
                .wrapping_mul(0x9E37_79B9_7F4A_7C15)
                .rotate_left(17);
            chunk.copy_from_slice(&n.to_le_bytes()[..chunk.len()]);
        }
    }
}

struct TokioSpawn;
impl Spawn for TokioSpawn {
    fn spawn(&self, _name: &'static str, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(task);
    }
}

pub fn env() -> Env {
    Env {
        clock: Arc::new(RealClock(std::time::Instant::now())),
        entropy: Arc::new(CountingEntropy(AtomicU64::new(1))),
        spawn: Arc::new(TokioSpawn),
    }
}

/// A state machine without Raft that supports fault injection.
pub struct MemoryConsensus {
    state: Mutex<State>,
    /// The state after each command.
    steps: Mutex<Vec<State>>,
    applied: watch::Sender<u64>,
    /// If set, every proposal and linearizable read fails with this error.
    pub fault: Mutex<Option<ProposeError>>,
    /// If set, linearizable reads never return.
    pub hangs: AtomicBool,
}

impl MemoryConsensus {
    fn apply(&self, proposal: Proposal) -> ApplyResult {
        let mut state = self.state.lock();
        let index = state.index + 1;
        let result = state.apply(index, proposal);
        self.steps.lock().push(state.clone());
        drop(state);
        self.applied.send_replace(index);
        result
    }
    /// Returns the number of requests waiting for a state change, not counting the tasks that always wait.
    pub fn listeners(&self) -> usize {
        /// The stream hub and the audit head task.
        const API_TASKS: usize = 2;
        PIPELINE_TASKS.get().map_or(0, |pipeline_tasks| {
            (self.applied.receiver_count()).saturating_sub(API_TASKS + pipeline_tasks)
        })
    }
    /// Changes the state directly, bypassing the API.
    pub fn edit(&self, edit: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        edit(&mut state);
        self.steps.lock().push(state.clone());
        let index = state.index;
        drop(state);
        self.applied.send_replace(index);
    }
}

impl Consensus for MemoryConsensus {
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        Box::pin(async move {
            let fault = self.fault.lock().clone();
            fault.map_or_else(|| Ok(self.apply(proposal)), Err)
        })
    }
    fn state(&self) -> Arc<State> {
        Arc::new(self.state.lock().clone())
    }
    fn states_after(&self, after: u64) -> Vec<Arc<State>> {
        self.steps
            .lock()
            .iter()
            .filter(|state| state.index > after)
            .cloned()
            .map(Arc::new)
            .collect()
    }
    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }
    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
        let fault = self.fault.lock().clone();
        Box::pin(async move {
            if self.hangs.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            fault.map_or(Ok(()), Err)
        })
    }
    fn status(&self) -> ConsensusStatus {
        let has_leader = !matches!(*self.fault.lock(), Some(ProposeError::NoLeader { .. }));
        let index = self.state.lock().index;
        ConsensusStatus {
            server: 1,
            leader: has_leader.then_some(1),
            term: 1,
            last_log: index,
            applied: index,
            voters: 1,
            is_leader: has_leader,
            ..ConsensusStatus::default()
        }
    }
}

/// A fake node's response to a log request for one allocation.
#[derive(Clone)]
pub enum FakeLogs {
    Lines(Vec<(u64, &'static str)>),
    Refuse(AgentCallError),
    Panic,
}

/// Agents that respond from a table. Followed log streams stay open until the test ends.
#[derive(Default)]
pub struct FakeAgents {
    pub outputs: Mutex<BTreeMap<AllocId, FakeLogs>>,
    pub open: Mutex<Vec<(AllocId, mpsc::Sender<LogChunk>)>>,
    pub log_requests: Mutex<Vec<LogRequest>>,
    /// The response to every scrape request, whichever replicas it lists.
    pub scrapes: Mutex<Vec<Scrape>>,
    pub scrape_requests: Mutex<Vec<ScrapeRequest>>,
    /// Backup downloads in progress. None finishes before the test does.
    pub archives: Mutex<Vec<mpsc::Sender<BackupEvent>>>,
    pub attach: Mutex<Option<AttachHandler>>,
    /// The ID of the image behind every tag.
    pub image_id: Mutex<Option<&'static str>>,
}

pub type AttachHandler = Box<dyn Fn(Attach) -> AttachCall<'static> + Send>;

pub fn chunk(lines: &[(u64, &str)]) -> LogChunk {
    LogChunk {
        lines: lines
            .iter()
            .map(|(at, text)| LogLine {
                at: Timestamp(*at),
                stderr: false,
                text: (*text).into(),
            })
            .collect(),
    }
}

impl AgentCalls for FakeAgents {
    fn otlp_progress(&self, _node: NodeId) -> optimus_control_plane::agent_calls::OtlpCall<'_> {
        Box::pin(async { Err(AgentCallError::NotConnected) })
    }
    fn backup(&self, _node: NodeId, _request: BackupRequest) -> BackupCall<'_> {
        let (sender, receiver) = mpsc::channel(16);
        sender
            .try_send(BackupEvent::Chunk(b"the beginning".to_vec()))
            .unwrap();
        self.archives.lock().push(sender);
        Box::pin(async move { Ok(receiver) })
    }
    fn logs(&self, _node: NodeId, request: LogRequest) -> LogCall<'_> {
        Box::pin(async move {
            self.log_requests.lock().push(request.clone());
            let output = self.outputs.lock().get(&request.alloc).cloned();
            let lines = match output {
                None => return Err(AgentCallError::NotConnected),
                Some(FakeLogs::Refuse(error)) => return Err(error),
                Some(FakeLogs::Panic) => panic!("an agent call that panics"),
                Some(FakeLogs::Lines(lines)) => lines,
            };
            let (sender, receiver) = mpsc::channel(16);
            sender.try_send(chunk(&lines)).unwrap();
            if request.follow {
                self.open.lock().push((request.alloc, sender));
            }
            Ok(receiver)
        })
    }

    fn local_usages(&self, watch: bool) -> Vec<(NodeId, NodeUsage)> {
        NoAgents.local_usages(watch)
    }
    fn cluster_usage(&self) -> ClusterUsageHistory {
        NoAgents.cluster_usage()
    }
    fn workload_usage(&self) -> Arc<WorkloadUsageHistory> {
        NoAgents.workload_usage()
    }
    fn suspected_deployments(&self) -> std::collections::BTreeSet<optimus_common::DeploymentId> {
        NoAgents.suspected_deployments()
    }
    fn request_history(&self) -> Arc<RequestHistory> {
        NoAgents.request_history()
    }
    fn request_counters(&self) -> RequestCountersCall<'_> {
        NoAgents.request_counters()
    }
    fn history(&self, node: NodeId, request: HistoryRequest) -> HistoryCall<'_> {
        NoAgents.history(node, request)
    }
    fn scrapes(&self, _node: NodeId, request: ScrapeRequest) -> ScrapeCall<'_> {
        self.scrape_requests.lock().push(request);
        Box::pin(futures_util::stream::iter(self.scrapes.lock().clone()))
    }
    fn attach(&self, node: NodeId, request: Attach) -> AttachCall<'_> {
        match &*self.attach.lock() {
            Some(handler) => handler(request),
            None => NoAgents.attach(node, request),
        }
    }
    fn inspect_image(
        &self,
        node: NodeId,
        spec: &WorkloadSpec,
    ) -> optimus_control_plane::agent_calls::ImageCall<'_> {
        let Some((id, tag)) = self.image_id.lock().zip(spec.image_tag()) else {
            return NoAgents.inspect_image(node, spec);
        };
        let image = ResolvedImage {
            reference: tag.to_owned(),
            id: id.to_owned(),
            digests: vec![id.to_owned()],
            ..ResolvedImage::default()
        };
        let declarations = ImageDeclarations {
            resolved: Some(Box::new(image)),
            ..ImageDeclarations::default()
        };
        Box::pin(async { Ok(ImageInspection::Found(declarations)) })
    }
    fn prefetch(&self, node: NodeId, spec: Arc<WorkloadSpec>) -> FetchCall<'_> {
        NoAgents.prefetch(node, spec)
    }
    fn disk(&self, node: NodeId, task: DiskTask) -> DiskCall<'_> {
        NoAgents.disk(node, task)
    }
    fn host_security(&self, node: NodeId) -> HostSecurityCall<'_> {
        NoAgents.host_security(node)
    }
    fn erase_volume(&self, node: NodeId, volume: VolumeDeleteRequest) -> FetchCall<'_> {
        NoAgents.erase_volume(node, volume)
    }
    fn build(&self, node: NodeId, request: BuildRequest) -> BuildCall<'_> {
        NoAgents.build(node, request)
    }
    fn build_log(&self, node: NodeId, request: BuildLogRequest) -> LogCall<'_> {
        NoAgents.build_log(node, request)
    }
    fn usages(&self, watch: bool) -> UsagesCall<'_> {
        NoAgents.usages(watch)
    }
}

/// Reads only the project file of a folder, which is enough for workloads that run images.
struct ProjectFileReader;

impl SourceAnalyzer for ProjectFileReader {
    fn read(
        &self,
        _: std::fs::File,
        asked: &ReadFileRequest,
        _: bool,
        _: &EnvironmentContents,
    ) -> Result<SourceAnalysis, SourceAnalysisError> {
        let response = ReadFileResponse {
            request: read_project_file(&asked.source, asked.environment.as_str()),
            warnings: vec![],
            source: None,
            found: None,
            secrets: vec![],
            first_deploy: vec![],
            missing_variables: vec![],
        };
        Ok(SourceAnalysis {
            response,
            bundles: BTreeMap::new(),
        })
    }
    fn read_compose(
        &self,
        _: &ReadComposeRequest,
        _: &EnvironmentContents,
    ) -> Result<SourceAnalysis<ReadComposeResponse>, SourceAnalysisError> {
        Err(SourceAnalysisError::default())
    }
    fn templates(
        &self,
        _: std::fs::File,
        _: &str,
    ) -> Result<Vec<CatalogEntry>, SourceAnalysisError> {
        Ok(vec![])
    }
}

/// Returns the request that deploys a project file to an environment of `shop`.
pub fn read_project_file(text: &str, environment: &str) -> DeployRequest {
    let context = ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: "/shop".into(),
        environment: environment.parse().ok(),
    };
    let parsed = parse_toml("optimus.toml", text, &context).unwrap();
    DeployRequest {
        source: Some(text.to_owned()),
        unsaid: parsed.inherited,
        ..DeployRequest::new(parsed.spec)
    }
}

pub struct FakeJoins;
impl JoinTokens for FakeJoins {
    fn create(
        &self,
        _: Role,
        ttl: Span,
        uses: u32,
    ) -> Pin<Box<dyn Future<Output = Result<JoinTokenResponse, JoinTokenError>> + Send + '_>> {
        Box::pin(async move {
            Ok(JoinTokenResponse {
                token: "join".into(),
                id: "id".into(),
                expires_at: Timestamp(0) + ttl,
                uses,
            })
        })
    }
}

/// The test server's shared secret for agents. It has none for servers.
pub fn agent_secret() -> JoinSecret {
    JoinSecret::new(&"a".repeat(32)).unwrap()
}

pub struct TestServer {
    pub address: SocketAddr,
    pub memory: Arc<MemoryConsensus>,
    pub agents: Arc<FakeAgents>,
    pub store: Store,
    pub breakers: Arc<Breakers>,
    pub metrics: Arc<Metrics>,
    pub telemetry: Telemetry,
    pub token: AdminToken,
    pub client: reqwest::Client,
    /// A client that connects through the root socket. The server is named `s1`.
    pub root: reqwest::Client,
    pub tls: Arc<rustls::ClientConfig>,
    pub shutdown: CancellationToken,
    pub task: tokio::task::JoinHandle<std::io::Result<()>>,
    _dirs: [tempfile::TempDir; 2],
}

pub fn tls() -> (rustls::ServerConfig, rustls::ClientConfig) {
    let provider = optimus_host::tls::provider();
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(["localhost".into(), "127.0.0.1".into()]).unwrap();
    let key = rustls_pki_types::PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
    let server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(cert.der().clone()).unwrap();
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    (server, client)
}

pub async fn start() -> TestServer {
    start_with(Limits::default()).await
}

pub async fn start_with(limits: Limits) -> TestServer {
    let (server_tls, client_tls) = tls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let memory = Arc::new(MemoryConsensus {
        state: Mutex::default(),
        steps: Mutex::default(),
        applied: watch::Sender::new(0),
        fault: Mutex::default(),
        hangs: AtomicBool::new(false),
    });
    let env = env();
    let token = AdminToken::generate(&*env.entropy);
    let store = Store::new(memory.clone(), env.clone());
    let id = ClusterId(env.new_id());
    store
        .propose(Command::CreateCluster {
            id,
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        })
        .await
        .unwrap();
    memory.edit(|state| state.cluster.as_mut().unwrap().version = LEVEL);
    join_node(&store).await;
    let agents = Arc::new(FakeAgents::default());
    let (artifacts_dir, artifacts) = artifacts(&store);
    let breakers = Arc::new(Breakers::new(store.env.clock.clone()));
    let metrics = Arc::new(Metrics::new());
    let telemetry = Telemetry::default();
    let deps = ApiDeps {
        bucket: None,
        writes_snapshots: true,
        logs: optimus_control_plane::log_history::LogHistory::detached(store.clone()),
        store: store.clone(),
        agents: agents.clone(),
        auth: Arc::new(
            Auth::new(&token, Arc::new(ReversingCipher))
                .with_join_secrets(JoinSecrets::new(None, Some(agent_secret())).unwrap()),
        ),
        cluster: Arc::new(SingleServerAdmin::default()),
        joins: Arc::new(FakeJoins),
        secrets: Arc::new(ReversingCipher),
        ingress_keys: Arc::new(ReversingCipher),
        artifacts,
        metrics: metrics.clone(),
        breakers: breakers.clone(),
        webhooks: WebhookSender::new(Arc::new(ReversingCipher), true),
        sources: Some(Sources::new(ProjectFileReader)),
        telemetry: telemetry.clone(),
    };
    let shutdown = CancellationToken::new();
    let allowed_hosts = vec!["optimus.example".into()];
    let data_dir = tempfile::tempdir().unwrap();
    let root = Some(RootSocket::bind(data_dir.path(), "s1").unwrap());
    let config = ApiConfig {
        listeners: vec![listener],
        root,
        tls: Arc::new(server_tls),
        allowed_hosts,
        trusted_proxies: vec![],
        limits,
        console: Default::default(),
    };
    let task = tokio::spawn(serve(config, deps, shutdown.clone()));
    let builder = || {
        reqwest::Client::builder()
            .tls_backend_preconfigured(client_tls.clone())
            .read_timeout(DEADLINE)
            // A request fails if the server closes its idle connection at the same moment.
            .pool_idle_timeout(limits.header / 2)
    };
    let client = builder().build().unwrap();
    let root = builder()
        .unix_socket(data_dir.path().join(SOCKET_FILE))
        .build()
        .unwrap();
    TestServer {
        address,
        memory,
        agents,
        store,
        breakers,
        metrics,
        telemetry,
        token,
        client,
        root,
        tls: Arc::new(client_tls),
        shutdown,
        task,
        _dirs: [artifacts_dir, data_dir],
    }
}

/// An HTTP response with its body fully read.
#[derive(Debug)]
pub struct TestResponse {
    pub status: u16,
    pub headers: reqwest::header::HeaderMap,
    pub bytes: Vec<u8>,
}

impl TestResponse {
    pub async fn read(response: reqwest::Response) -> Self {
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        TestResponse {
            status,
            headers,
            bytes: response.bytes().await.unwrap().to_vec(),
        }
    }
    pub fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&self.bytes)))
    }
    /// Returns the start of the body, for assertion messages.
    pub fn json_or_text(&self) -> String {
        String::from_utf8_lossy(&self.bytes)
            .chars()
            .take(300)
            .collect()
    }
    /// Asserts that the response is a complete problem document with this status and code, and returns it.
    #[track_caller]
    pub fn assert_problem(&self, status: u16, code: &str) -> Value {
        let problem = self.json();
        assert_eq!(
            (self.status, problem["code"].as_str().unwrap_or_default()),
            (status, code),
            "{problem}"
        );
        assert_eq!(self.header("content-type"), "application/problem+json");
        assert_eq!(problem["status"], status);
        assert_eq!(
            problem["request_id"].as_str().unwrap(),
            self.header("x-request-id")
        );
        for field in ["type", "title", "detail", "hint", "instance", "docs_url"] {
            assert!(
                problem[field].as_str().is_some_and(|text| !text.is_empty()),
                "{field}: {problem}"
            );
        }
        problem
    }
}

impl TestServer {
    pub fn url(&self, path: &str) -> String {
        format!("https://localhost:{}{path}", self.address.port())
    }
    /// Builds a request authenticated with the admin token.
    pub fn request(&self, method: &str, path: &str) -> reqwest::RequestBuilder {
        self.anonymous(method, path)
            .bearer_auth(self.token.expose())
    }
    /// Builds a request without a credential.
    pub fn anonymous(&self, method: &str, path: &str) -> reqwest::RequestBuilder {
        self.client.request(method.parse().unwrap(), self.url(path))
    }
    pub async fn get(&self, path: &str) -> TestResponse {
        TestResponse::read(self.request("GET", path).send().await.unwrap()).await
    }
    pub async fn post(&self, path: &str, body: &Value) -> TestResponse {
        TestResponse::read(self.request("POST", path).json(body).send().await.unwrap()).await
    }
    /// Registers the only server and raises the cluster version, so that all commands are supported.
    pub async fn raise_cluster_version(&self) {
        let server = ServerFacts {
            name: "s".into(),
            address: String::new(),
            api: String::new(),
            version: String::new(),
            level: LEVEL,
        };
        for command in [
            Command::AdmitServer {
                token: None,
                server,
                key_fingerprint: vec![9],
            },
            Command::RaiseVersion { to: LEVEL },
        ] {
            self.store.propose(command).await.unwrap();
        }
    }
    /// Deploys workloads with these names to shop/prod.
    pub async fn deploy(&self, names: &[&str]) -> TestResponse {
        self.post("/v1/deploy", &project(names)).await
    }
    /// Places a replica, as the reconciler would.
    pub async fn place_replica(&self, workload: &str, index: u32) -> AllocId {
        let alloc = AllocId(self.store.env.new_id());
        let port = 20_000 + self.store.state().allocs.len() as u16;
        let placement = Placement {
            alloc,
            key: key(workload),
            index,
            release: 1,
            node: NODE,
            ports: vec![("http".into(), port)],
        };
        let place = vec![placement];
        self.store
            .propose(Command::Plan(Plan {
                place,
                ..Plan::default()
            }))
            .await
            .unwrap();
        assert!(
            self.store.state().allocs.contains_key(&alloc),
            "the placement was not applied"
        );
        alloc
    }
    /// Raises the cluster version, as happens once all servers run this build.
    pub async fn upgraded(self) -> Self {
        let facts = ServerFacts {
            name: "s".into(),
            address: "h:1".into(),
            api: "h:2".into(),
            version: "1".into(),
            level: LEVEL,
        };
        for command in [
            Command::AdmitServer {
                token: None,
                server: facts,
                key_fingerprint: vec![9],
            },
            Command::RaiseVersion { to: LEVEL },
        ] {
            let applied = self.store.propose(command).await.unwrap();
            assert!(!matches!(applied, ApplyResult::Refused(_)), "{applied:?}");
        }
        self
    }
    /// Opens a TLS connection for writing raw HTTP/1.1.
    pub async fn connect_raw(&self) -> tokio_rustls::client::TlsStream<TcpStream> {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
        tokio_rustls::TlsConnector::from(self.tls.clone())
            .connect(name, stream)
            .await
            .unwrap()
    }
    /// Stops the server and asserts that it shuts down cleanly.
    pub async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(DEADLINE, self.task)
            .await
            .expect("the server did not stop")
            .unwrap()
            .unwrap();
    }
}

pub const NODE: NodeId = NodeId(uuid::Uuid::from_u128(1));

/// Joins one node that is up and large enough for every test.
pub async fn join_node(store: &Store) {
    let token = TokenId(store.env.new_id());
    let expires_at = store.env.clock.now() + Span::secs(60);
    let facts = NodeFingerprint {
        name: "host-1".into(),
        cpu: Millicores(64_000),
        memory: Bytes::mib(64 << 10),
        drivers: vec!["process".into()],
        ports: (20_000, 29_999),
        address: "192.0.2.1".into(),
        ..NodeFingerprint::default()
    };
    for command in [
        Command::CreateToken {
            id: token,
            secret_hash: vec![1],
            expires_at,
            uses: 1,
            role: Role::Agent,
        },
        Command::AdmitNode {
            token,
            node: NODE,
            name: "host-1".into(),
            key_fingerprint: vec![2],
            certificate_expires_at: expires_at,
        },
        Command::NodeUp { node: NODE, facts },
    ] {
        let applied = store.propose(command).await.unwrap();
        assert!(!matches!(applied, ApplyResult::Refused(_)), "{applied:?}");
    }
}

pub fn key(workload: &str) -> WorkloadKey {
    let name = |text: &str| Name::new(text).unwrap();
    WorkloadKey {
        project: name("shop"),
        environment: name("prod"),
        workload: name(workload),
    }
}

/// Returns a workload spec as a client would send it, with all defaults resolved.
pub fn spec() -> Value {
    json!({
        "kind": "service", "driver": "process", "run": {"argv": ["/bin/sleep", "60"]}, "env": {}, "ports": [{"name": "http"}], "copies": 3,
        "resources": {"cpu": 0.1, "memory_request": 33554432, "memory_limit": 67108864, "pids": 100},
        "health": {"readiness": {"check": "tcp", "interval": "1s", "timeout": "1s", "grace": "10s", "healthy_after": 1, "unhealthy_after": 3}},
        "restart": {"delay": "1s", "delay_max": "1m", "reset_after": "10m"},
        "stop": {"signal": "TERM", "grace": "10s"},
        "update": {"strategy": "rolling", "parallel": 1, "deadline": "5m", "min_ready": "1s"},
        "logs": {"size": 10485760}, "secrets": [], "labels": {}
    })
}

pub fn project(names: &[&str]) -> Value {
    let workloads: serde_json::Map<String, Value> = names
        .iter()
        .map(|name| ((*name).to_owned(), spec()))
        .collect();
    json!({"project": "shop", "environment": "prod", "workloads": workloads})
}

/// Waits until `count` long polls are waiting for changes.
pub async fn until_waiting(server: &TestServer, count: usize) {
    optimus_test_support::until("the long polls to start", || {
        server.memory.listeners() >= count
    })
    .await;
}

/// Creates an artifact store in a temporary directory, which is deleted when the returned guard is dropped.
pub fn artifacts(store: &Store) -> (tempfile::TempDir, Arc<Artifacts>) {
    let dir = tempfile::tempdir().unwrap();
    let files = ArtifactFiles::open(dir.path()).unwrap();
    (dir, Artifacts::new(files, store.clone()))
}

/// Admin interface of a single-server cluster. Only the first root key rotation succeeds.
#[derive(Default)]
pub struct SingleServerAdmin(AtomicBool);

impl ClusterAdmin for SingleServerAdmin {
    fn report(&self) -> admin::AdminFuture<'_, ClusterReport> {
        let me = MemberReport {
            id: 1,
            voter: true,
            silent_ms: Some(0),
            lag: Some(0),
        };
        Box::pin(async {
            Ok(ClusterReport {
                leader: 1,
                term: 1,
                last_log: 1,
                members: vec![me],
            })
        })
    }
    fn transfer(&self, to: Option<u64>) -> admin::AdminFuture<'_, u64> {
        Box::pin(async move {
            Err(AdminError::Refused(to.map_or_else(
                || "no other server has a vote".into(),
                |id| format!("server {id} has no vote"),
            )))
        })
    }
    fn next_root_key(&self) -> admin::AdminFuture<'_, Rewrap> {
        let is_first = !self.0.swap(true, Ordering::Relaxed);
        let rewrap = Rewrap {
            revision: 0,
            root_key: vec![7],
            ca_key_sealed: vec![8],
            holders: vec![1],
            data_keys: vec![],
        };
        Box::pin(async move {
            is_first
                .then_some(rewrap)
                .ok_or_else(|| AdminError::Refused("a server did not take it".into()))
        })
    }
}

/// Seals a secret by reversing it, which is enough to distinguish sealed values from plaintext.
pub struct ReversingCipher;

impl SecretBox for ReversingCipher {
    fn sign_site_token(&self, claims: &optimus_common::gate::SiteClaims) -> String {
        claims.encode(|_| vec![0])
    }
    fn seal(
        &self,
        _: &State,
        _: &SecretKey,
        value: &SecretValue,
    ) -> Result<(Vec<u8>, WrappedDataKey), RootKeyError> {
        let data_key = WrappedDataKey {
            id: vec![1],
            key_sealed: vec![1],
            root_key: vec![],
        };
        Ok((
            value
                .reveal()
                .chars()
                .rev()
                .collect::<String>()
                .into_bytes(),
            data_key,
        ))
    }
    fn open(
        &self,
        _: &State,
        _: &SecretKey,
        version: &SecretVersion,
    ) -> Result<SecretValue, RootKeyError> {
        let text: String = std::str::from_utf8(&version.sealed)
            .unwrap()
            .chars()
            .rev()
            .collect();
        Ok(SecretValue::new(text).unwrap())
    }
    fn keyed_digest(&self, body: &[u8]) -> Vec<u8> {
        body.iter().rev().copied().collect()
    }
}

impl IngressKeys for ReversingCipher {
    fn seal_key(
        &self,
        _: &State,
        _: &str,
        key: &[u8],
    ) -> Result<(Vec<u8>, WrappedDataKey), String> {
        Ok((
            key.iter().rev().copied().collect(),
            WrappedDataKey {
                id: vec![1],
                key_sealed: vec![1],
                root_key: vec![],
            },
        ))
    }
    fn proxy_token(&self) -> String {
        PROXY_TOKEN.into()
    }
}

impl TokenBox for ReversingCipher {
    fn seal_seed(&self, _: &str, seed: &[u8]) -> Vec<u8> {
        seed.iter().rev().copied().collect()
    }
    fn open_seed(&self, key: &SigningKey) -> Option<zeroize::Zeroizing<Vec<u8>>> {
        Some(zeroize::Zeroizing::new(
            key.seed_sealed.iter().rev().copied().collect(),
        ))
    }
    fn next_secret(&self, presented: &[u8]) -> [u8; 32] {
        *blake3::hash(presented).as_bytes()
    }
    fn derive(&self, purpose: &str, input: &[u8]) -> [u8; 32] {
        *blake3::hash(&[purpose.as_bytes(), input].concat()).as_bytes()
    }
}

/// The number of pipeline tasks, which is the same for every server. Each of them always waits for state changes.
static PIPELINE_TASKS: OnceLock<usize> = OnceLock::new();

/// Runs the API and the pipeline tasks until `shutdown`, as a server does.
pub async fn serve(
    config: ApiConfig,
    deps: ApiDeps,
    shutdown: CancellationToken,
) -> std::io::Result<()> {
    let api = Api::new(config, deps, shutdown.clone())?;
    let mut pipelines = tokio::task::JoinSet::new();
    let tasks = optimus_pipelines::loops(&api.pipeline_deps());
    PIPELINE_TASKS.get_or_init(|| tasks.len());
    for task in tasks {
        pipelines.spawn(task.run(shutdown.clone()));
    }
    api.serve().await?;
    pipelines.join_all().await;
    Ok(())
}
