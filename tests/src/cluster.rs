//! A real cluster of `optimus server` and `optimus agent` processes, in network namespaces or on loopback behind
//! proxies.
//!
//! The first server bootstraps the cluster. The others join one at a time, each with its own token. Tests kill, pause,
//! restart and wipe processes by index. Dropping the cluster stops everything, and keeps the logs if the test failed.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use optimus_test_support::Ports;
use serde_json::{Value, json};

use crate::api_client::ApiClient;
use crate::chaos_proxy::ChaosProxy;
use crate::failure_logs::FailureLogs;
use crate::harness::{
    CliOutput, WAIT_TIMEOUT, bin_dir, free_tcp_port, free_udp_port, kill_replicas,
    loopback_proxy_args,
};
use crate::netns::Network;

/// Timeout for a request to a healthy server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Ports inside a namespace can be fixed, because nothing else runs there.
const API_PORT: u16 = 7600;
const PEER_PORT: u16 = 7601;
/// Number of workload ports per agent. On loopback, they are reserved for this cluster.
const WORKLOAD_PORTS: u16 = 50;

/// The network that the processes run on.
pub enum Topology {
    /// One namespace per host. See [`Cluster::agent_host`].
    Namespaces(Network),
    /// Loopback ports, with each server behind its own separately seeded proxy.
    Proxies(Vec<ChaosProxy>),
}

/// A server or agent process, with its directory and addresses.
pub struct Member {
    name: String,
    /// Holds the process's configuration and data.
    dir: PathBuf,
    child: Option<Child>,
    /// Extra environment variables.
    pub env: Vec<(String, String)>,
    /// The directory of the binaries for the next start.
    pub bin: PathBuf,
    /// An agent's `--workload-user`. If unset, workloads get dynamic users.
    pub workload_user: Option<String>,
    /// Whether the process can use cgroups although it is in a namespace.
    pub has_cgroups: bool,
    api: SocketAddr,
    peers: SocketAddr,
}

impl Member {
    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The process's log output, across all restarts.
    pub fn output(&self) -> String {
        fs::read_to_string(self.log()).unwrap_or_default()
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        self.dir.join("state")
    }

    pub fn is_running(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    fn signal(&self, signal: i32) {
        if let Some(child) = &self.child {
            // SAFETY: plain kill(2) on a child we have not reaped.
            unsafe { libc::kill(child.id() as i32, signal) };
        }
    }

    /// `kill -9`. An agent's proxy and replicas keep running.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Freezes the process with SIGSTOP.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    /// Sends SIGTERM and returns the exit code.
    pub fn stop(&mut self) -> Option<i32> {
        self.signal(libc::SIGTERM);
        self.wait_exit()
    }

    /// Waits for the process to exit and returns the exit code.
    pub fn wait_exit(&mut self) -> Option<i32> {
        let mut child = self.child.take()?;
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Ok(Some(status)) = child.try_wait() {
                return status.code();
            }
            if Instant::now() >= end {
                let _ = child.kill();
                let _ = child.wait();
                panic!("{} did not exit", self.name);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A running cluster.
pub struct Cluster {
    dir: tempfile::TempDir,
    topology: Topology,
    ports: Ports,
    first_agent_host: usize,
    failure_logs: FailureLogs,
    pub servers: Vec<Member>,
    pub agents: Vec<Member>,
    /// A client for all servers.
    pub api: ApiClient,
    /// The `node.toml` of the agents that are added.
    pub node_config: Option<String>,
}

impl Cluster {
    /// Starts `servers` servers in namespaces, and reserves namespaces for `agents` agents.
    pub async fn in_namespaces(servers: usize, agents: usize) -> Self {
        crate::netns::remove_stale();
        Self::start(
            servers,
            Topology::Namespaces(Network::new(servers + agents).expect("network namespaces")),
            &bin_dir(),
        )
        .await
    }

    /// Starts `hosts` servers in namespaces. Agent `n` will share the namespace of server `n`.
    pub async fn on_shared_hosts(hosts: usize) -> Self {
        let mut cluster = Self::in_namespaces(hosts, 0).await;
        cluster.first_agent_host = 0;
        cluster
    }

    /// Like [`on_shared_hosts`](Self::on_shared_hosts), with the programs in `bin`. One further namespace stays empty.
    pub async fn with_spare_host(hosts: usize, bin: &Path) -> Self {
        crate::netns::remove_stale();
        let network = Network::new(hosts + 1).expect("network namespaces");
        let mut cluster = Self::start(hosts, Topology::Namespaces(network), bin).await;
        cluster.first_agent_host = 0;
        cluster
    }

    /// Like [`on_shared_hosts`](Self::on_shared_hosts), but starts only the first server.
    pub async fn single_on_shared_hosts(hosts: usize) -> Self {
        let mut cluster = Self::single_in_namespaces(hosts).await;
        cluster.first_agent_host = 0;
        cluster
    }

    /// The index of an agent among the network's hosts. Server `n` is on host `n`.
    pub fn agent_host(&self, n: usize) -> usize {
        self.first_agent_host + n
    }

    /// Starts one server and reserves namespaces for `servers` in total. Add the others with [`Cluster::join_server`].
    pub async fn single_in_namespaces(servers: usize) -> Self {
        crate::netns::remove_stale();
        Self::bootstrap(
            servers,
            Topology::Namespaces(Network::new(servers).expect("network namespaces")),
            &bin_dir(),
        )
        .await
    }

    /// Starts `servers` servers on loopback. Each advertises the address of its proxy.
    pub async fn behind_proxies(servers: usize, seed: u64) -> Self {
        let mut proxies = Vec::new();
        for n in 0..servers as u64 {
            let upstream = SocketAddr::from(([127, 0, 0, 1], free_udp_port()));
            proxies.push(
                ChaosProxy::start(seed.wrapping_add(n), upstream)
                    .await
                    .expect("a proxy"),
            );
        }
        Self::start(servers, Topology::Proxies(proxies), &bin_dir()).await
    }

    async fn start(servers: usize, topology: Topology, bin: &Path) -> Self {
        let mut cluster = Self::bootstrap(servers, topology, bin).await;
        for n in 1..servers {
            cluster.join_server(n).await;
            cluster.wait_voters(n + 1).await;
        }
        cluster
    }

    async fn bootstrap(servers: usize, network_topology: Topology, bin: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut members: Vec<Member> = (0..servers)
            .map(|n| member(dir.path(), "server", n, &network_topology, bin))
            .collect();
        let args = server_args(&members[0], &network_topology, 0, None);
        launch(&network_topology, 0, &mut members[0], &args);
        let config = members[0].dir.join("config");
        let addresses = members.iter().map(|m| m.api).collect();
        let api = poll("the founder's credentials", || {
            ApiClient::new(&config, Vec::clone(&addresses)).ok()
        })
        .await;
        let mut cluster = Self {
            dir,
            topology: network_topology,
            ports: Ports::claim(),
            first_agent_host: servers,
            failure_logs: FailureLogs::for_current_test(),
            servers: members,
            agents: Vec::new(),
            api,
            node_config: None,
        };
        cluster.wait_ready(0).await;
        cluster
    }

    /// Starts one more agent and waits until its node is up.
    pub async fn add_agent(&mut self) {
        self.add_agent_with(|_| {}).await;
    }

    /// Like [`add_agent`](Self::add_agent). `configure` can change the agent before its first start.
    pub async fn add_agent_with(&mut self, configure: impl FnOnce(&mut Member)) {
        let n = self.agents.len();
        let token = self.join_token("agent").await;
        let mut agent = member(
            self.dir.path(),
            "agent",
            n,
            &self.topology,
            &self.servers[0].bin,
        );
        configure(&mut agent);
        if let Some(config) = &self.node_config {
            fs::create_dir_all(agent.data()).expect("a directory");
            fs::write(agent.data().join("node.toml"), config).expect("a file");
        }
        self.agents.push(agent);
        self.start_agent(n, Some(&token));
        self.wait_nodes_up(n + 1).await;
    }

    /// Waits until exactly `nodes` nodes are up.
    pub async fn wait_nodes_up(&mut self, nodes: usize) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let up = self.nodes_up().await;
            if up == Some(nodes) {
                return;
            }
            let running = self.agents.iter_mut().all(Member::is_running);
            assert!(
                running && Instant::now() < deadline,
                "{up:?} nodes are up, expected {nodes}; all agents running: {running}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Restarts an agent, or starts it for the first time with a join token.
    pub fn start_agent(&mut self, n: usize, token: Option<&str>) {
        let ports = self.ports.first + WORKLOAD_PORTS * n as u16;
        let data = self.agents[n].data().display().to_string();
        let range = format!("{ports}-{}", ports + WORKLOAD_PORTS - 1);
        let mut args = ["agent", "--data-dir", &data, "--ports", &range]
            .map(str::to_owned)
            .to_vec();
        args.extend(
            self.agents[n]
                .workload_user
                .iter()
                .map(|user| format!("--workload-user={user}")),
        );
        if matches!(self.topology, Topology::Proxies(_)) {
            args.extend(loopback_proxy_args());
        }
        args.extend(["--name".to_owned(), format!("host-{n}")]);
        args.extend(token.map(|t| format!("--join={t}")));
        launch(
            &self.topology,
            self.agent_host(n),
            &mut self.agents[n],
            &args,
        );
    }

    /// Simulates a power failure of an agent's host. Its link drops first, so that no connection is closed. Then the
    /// agent, its proxy and its replicas are killed.
    pub fn power_off_agent(&mut self, n: usize) {
        self.network()
            .unplug(self.agent_host(n))
            .expect("the link goes down");
        self.agents[n].kill();
        kill_replicas(&self.agents[n].data(), std::iter::empty());
    }

    /// Starts an agent with another agent's identity, as on a host cloned from its disk.
    pub fn clone_agent(&mut self, source: usize) {
        let n = self.agents.len();
        let agent = member(
            self.dir.path(),
            "agent",
            n,
            &self.topology,
            &self.servers[0].bin,
        );
        let from = self.agents[source].data().join("identity");
        let to = agent.data().join("identity");
        fs::create_dir_all(&to).expect("a directory");
        for file in fs::read_dir(from).expect("an identity") {
            let file = file.expect("a file");
            fs::copy(file.path(), to.join(file.file_name())).expect("a copy");
        }
        self.agents.push(agent);
        self.start_agent(n, None);
    }

    /// Restarts a server that was killed or has exited.
    pub fn start_server(&mut self, n: usize) {
        let args = server_args(&self.servers[n], &self.topology, n, None);
        launch(&self.topology, n, &mut self.servers[n], &args);
    }

    /// Deletes the state of a stopped server. To come back, it must join again under a new id.
    pub fn wipe_server(&mut self, n: usize) {
        assert!(!self.servers[n].is_running(), "server {n} runs");
        fs::remove_dir_all(self.servers[n].data())
            .expect("the server's data directory must be removable");
    }

    /// Joins a new or wiped server to the cluster.
    pub async fn join_server(&mut self, n: usize) {
        let token = self.join_token("server").await;
        let args = server_args(&self.servers[n], &self.topology, n, Some(&token));
        launch(&self.topology, n, &mut self.servers[n], &args);
    }

    /// Creates a join token on the first server that accepts the request.
    async fn join_token(&self, role: &str) -> String {
        // The role defaults to agent, so it is omitted.
        let body = if role == "agent" {
            json!({ "uses": 1 })
        } else {
            json!({ "role": role, "uses": 1 })
        };
        self.request_until(
            "a join token",
            |response| response["token"].as_str().map(str::to_owned),
            async |server| {
                let key = format!("token-{}", uuid::Uuid::now_v7());
                self.api
                    .post(server, "/v1/join-tokens", &key, &body, REQUEST_TIMEOUT)
                    .await
            },
        )
        .await
    }

    /// Tries the servers in turn until `extract` returns a value from a successful response.
    async fn request_until<T>(
        &self,
        what: &str,
        extract: impl Fn(&Value) -> Option<T>,
        request: impl AsyncFn(usize) -> anyhow::Result<crate::api_client::ApiResponse>,
    ) -> T {
        let end = Instant::now() + WAIT_TIMEOUT;
        for server in (0..self.api.server_count()).cycle() {
            let last = match request(server).await {
                Ok(response) if response.is_success() => match extract(&response.body) {
                    Some(found) => return found,
                    None => response.body.to_string(),
                },
                Ok(response) if response.is_retryable() => {
                    format!("{} {}", response.status, response.body)
                }
                Ok(response) => panic!(
                    "request for {what} failed: {} {}",
                    response.status, response.body
                ),
                Err(e) => format!("{e:#}"),
            };
            assert!(
                Instant::now() < end,
                "timed out waiting for {what}; last response: {last}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        unreachable!("a cluster has servers")
    }

    /// Waits until a server answers linearizable reads.
    pub async fn wait_ready(&mut self, n: usize) {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Ok(response) = self.api.get(n, "/v1/status", REQUEST_TIMEOUT).await
                && response.is_success()
            {
                return;
            }
            assert!(self.servers[n].is_running(), "server {n} ended");
            assert!(Instant::now() < end, "server {n} is not ready");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the leader sees exactly `voters` live voters.
    pub async fn wait_voters(&self, voters: usize) {
        let has_all_voters = |view: &Value| {
            let servers = view["servers"].as_array()?;
            let voting = servers
                .iter()
                .filter(|s| s["alive"] == true && (s["role"] == "leader" || s["role"] == "voter"));
            // Without a leader, the response only reflects which servers the responder itself can reach.
            (view["leader"].is_u64() && voting.count() == voters).then_some(())
        };
        self.request_until(
            &format!("{voters} voters"),
            has_all_voters,
            async |server| self.api.get(server, "/v1/cluster", REQUEST_TIMEOUT).await,
        )
        .await;
    }

    /// The index of the leader, according to the first server whose response names one.
    pub async fn leader(&self) -> usize {
        let api = |view: &Value| {
            let leader = view["servers"]
                .as_array()?
                .iter()
                .find(|s| s["role"] == "leader")?;
            leader["api"].as_str().map(str::to_owned)
        };
        let address = self
            .request_until("a leader", api, async |server| {
                self.api.get(server, "/v1/cluster", REQUEST_TIMEOUT).await
            })
            .await;
        // Behind proxies all servers share a host, and only the port differs.
        let port = |text: &str| {
            text.rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok())
        };
        let host = |text: &str| text.rsplit_once(':').map(|(host, _)| host.to_owned());
        let matches_address = |m: &Member| {
            port(&address) == Some(m.api.port()) && host(&address) == Some(m.api.ip().to_string())
        };
        self.servers
            .iter()
            .position(matches_address)
            .unwrap_or_else(|| panic!("{address} is not a server of this cluster"))
    }

    /// The id that the cluster gave a server.
    pub async fn server_id(&self, n: usize) -> u64 {
        let api = self.servers[n].api.to_string();
        let id = |view: &Value| {
            view["servers"]
                .as_array()?
                .iter()
                .find(|s| s["api"] == api.as_str())?["id"]
                .as_u64()
        };
        self.request_until("a server's id", id, async |server| {
            self.api.get(server, "/v1/cluster", REQUEST_TIMEOUT).await
        })
        .await
    }

    /// The number of nodes that are up, or `None` if no server responds.
    pub async fn nodes_up(&self) -> Option<usize> {
        for server in 0..self.api.server_count() {
            if let Ok(response) = self.api.get(server, "/v1/status", REQUEST_TIMEOUT).await
                && response.is_success()
            {
                return response.body["nodes_up"].as_u64().map(|n| n as usize);
            }
        }
        None
    }

    /// Runs `optimus ARGS` on the host of server `n` with that server's credentials. The command must exit on its own
    /// within seconds.
    pub fn cli(&self, n: usize, args: &[&str]) -> CliOutput {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let output = command(&self.topology, n, &self.servers[n], &args)
            .stdin(Stdio::null())
            .output()
            .expect("the CLI runs");
        CliOutput::from_output(output)
    }

    /// The network, when the processes are in namespaces.
    pub fn network(&self) -> &Network {
        match &self.topology {
            Topology::Namespaces(network) => network,
            Topology::Proxies(_) => panic!("this cluster is on loopback"),
        }
    }

    /// The proxies, when the servers are on loopback.
    pub fn proxies(&self) -> &[ChaosProxy] {
        match &self.topology {
            Topology::Proxies(proxies) => proxies,
            Topology::Namespaces(_) => panic!("this cluster is in namespaces"),
        }
    }
}

async fn poll<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < end, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn member(root: &Path, role: &str, n: usize, topology: &Topology, bin: &Path) -> Member {
    let name = format!("{role}-{n}");
    let dir = root.join(&name);
    fs::create_dir_all(&dir).expect("a directory");
    let (api, peers) = match topology {
        Topology::Namespaces(network) => {
            // Only servers advertise addresses. An agent's addresses are never used.
            let ip = network.address(n).into();
            (
                SocketAddr::new(ip, API_PORT),
                SocketAddr::new(ip, PEER_PORT),
            )
        }
        Topology::Proxies(proxies) => {
            let peers = proxies
                .get(n)
                .map_or(SocketAddr::from(([127, 0, 0, 1], 0)), ChaosProxy::upstream);
            (SocketAddr::from(([127, 0, 0, 1], free_tcp_port())), peers)
        }
    };
    let workload_user = Some("root".to_owned());
    Member {
        name,
        dir,
        child: None,
        env: Vec::new(),
        bin: bin.to_owned(),
        workload_user,
        has_cgroups: false,
        api,
        peers,
    }
}

/// Builds the arguments of `optimus server`.
fn server_args(member: &Member, topology: &Topology, n: usize, join: Option<&str>) -> Vec<String> {
    let advertise = match topology {
        Topology::Namespaces(_) => member.peers,
        Topology::Proxies(proxies) => proxies[n].addr(),
    };
    let mut args = vec!["server".to_owned()];
    let flags = [
        ("--data-dir", member.data().display().to_string()),
        ("--api-listen", member.api.to_string()),
        ("--agent-listen", member.peers.to_string()),
        ("--advertise", advertise.to_string()),
    ];
    args.extend(
        flags
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value]),
    );
    args.extend(join.map(|token| format!("--join={token}")));
    args
}

fn launch(topology: &Topology, host: usize, member: &mut Member, args: &[String]) {
    assert!(!member.is_running(), "{} is already running", member.name);
    let log = fs::File::options()
        .create(true)
        .append(true)
        .open(member.log())
        .expect("a log file");
    let mut command = command(topology, host, member, args);
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a second handle"))
        .stderr(log);
    member.child = Some(
        command
            .spawn()
            .unwrap_or_else(|e| panic!("failed to start {}: {e}", member.name)),
    );
}

/// Builds an `optimus` command that runs on a host with a member's configuration.
fn command(topology: &Topology, host: usize, member: &Member, args: &[String]) -> Command {
    let program = member.bin.join("optimus");
    let mut command = match topology {
        Topology::Namespaces(network) if member.has_cgroups => {
            network.command_with_cgroups(host, &program)
        }
        Topology::Namespaces(network) => network.command(host, &program),
        Topology::Proxies(_) => Command::new(&program),
    };
    command
        .args(args)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", member.dir.join("home"))
        .env("XDG_CONFIG_HOME", member.dir.join("config"))
        .env("XDG_DATA_HOME", member.dir.join("data"))
        .env("NO_COLOR", "1")
        .env("OPTIMUS_FETCH_TOOLCHAINS", "false")
        .env(optimus_host::speedup::HOST_CHECK_SECONDS_ENV, "0")
        .env(
            optimus_agent::host_security::ROOT_ENV,
            member.dir.join("host-root"),
        )
        .env(
            optimus_host::speedup::STARTUP_CHECK_SPEEDUP_ENV,
            crate::harness::STARTUP_CHECK_SPEEDUP,
        )
        .envs(member.env.iter().cloned());
    command
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in self.agents.iter_mut().chain(&mut self.servers) {
            member.kill();
        }
        if std::thread::panicking() {
            self.failure_logs.keep(self.dir.path());
        }
        kill_replicas(self.dir.path(), self.agents.iter().map(Member::output));
    }
}
