//! A cluster of real servers and agents, each in its own network namespace, with the ingress on ports 80 and 443.
//!
//! The namespaces have no default route, so nothing in them reaches the internet. The test process is on the same
//! network, at [`Network::client`]. Node `n` is called `host-n`. Workloads are named by their full key, such as
//! `shop/prod/web`.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use optimus_proxy::control::{Client, Status};
use optimus_tests::cluster::Cluster;
use optimus_tests::harness::{CliOutput, bin_dir, wait_for};
use optimus_tests::netns::{Namespace, Network};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::engine::Engine;

/// How long a command waits for a deployment or a drain.
pub const CLI_TIMEOUT: &str = "--timeout=3m";

/// Variations of the nodes.
#[derive(Default, Clone, Copy)]
pub struct NodeOptions {
    /// The number of nodes, counted from the first, that get a container engine.
    pub engines: usize,
    /// Whether workloads run as dynamic users instead of root.
    pub dynamic_users: bool,
}

/// A container engine in a node's namespace, so that its bridge and published ports belong to that node.
struct NodeEngine {
    engine: Option<Engine>,
    namespace: Namespace,
}

impl Drop for NodeEngine {
    fn drop(&mut self) {
        let engine = self.engine.take();
        let cleanup = self.namespace.run(|| drop(engine));
        assert!(
            cleanup.is_ok() || std::thread::panicking(),
            "failed to stop the container engine"
        );
    }
}

/// A running cluster. If the test fails, dropping it prints the status and the logs of all servers, agents and proxies.
pub struct IngressCluster {
    pub cluster: Cluster,
    engines: Vec<NodeEngine>,
    dir: tempfile::TempDir,
    /// Runs the asynchronous methods of `cluster`, and background tasks.
    pub runtime: Runtime,
}

impl IngressCluster {
    /// Starts the cluster with ACME turned off, and waits until every node has a proxy.
    pub fn start(servers: usize, nodes: usize) -> Self {
        Self::start_with(servers, nodes, NodeOptions::default())
    }

    pub fn start_with(servers: usize, nodes: usize, options: NodeOptions) -> Self {
        Self::start_on(Cluster::in_namespaces(servers, nodes), nodes, options)
    }

    /// Adds the nodes to the cluster that `servers` starts.
    pub fn start_on(
        servers: impl Future<Output = Cluster>,
        nodes: usize,
        options: NodeOptions,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let cluster = runtime.block_on(servers);
        let mut this = IngressCluster {
            cluster,
            engines: vec![],
            dir: tempfile::tempdir().unwrap(),
            runtime,
        };
        this.cli_until_success(&["domains", "set", "--acme", "off"]);
        for node in 0..nodes {
            let socket = (node < options.engines).then(|| this.start_engine(node));
            this.runtime.block_on(this.cluster.add_agent_with(|agent| {
                agent.has_cgroups = true;
                agent.env.extend(socket.map(|socket| {
                    (
                        "OPTIMUS_CONTAINER_ENGINE".to_owned(),
                        socket.display().to_string(),
                    )
                }));
                agent.workload_user.take_if(|_| options.dynamic_users);
            }));
            wait_for("the proxy to listen for other nodes", || {
                this.proxy(node)?.facts.tunnel_port
            });
        }
        wait_for("the nodes to detect their engines", || {
            let nodes = this.cli(&["nodes", "--json"]).expect(0).json();
            let has_engine = |node: &&Value| {
                node["attributes"]
                    .as_object()
                    .is_some_and(|all| all.keys().any(|key| key.contains("docker")))
            };
            (nodes["items"].as_array()?.iter().filter(has_engine).count() >= options.engines)
                .then_some(())
        });
        this
    }

    fn start_engine(&mut self, node: usize) -> PathBuf {
        let namespace = self.namespace(node);
        let engine = namespace.run(Engine::new).unwrap();
        let socket = engine.socket();
        self.engines.push(NodeEngine {
            engine: Some(engine),
            namespace,
        });
        socket
    }

    /// Restarts a node's engine with its default firewall rules.
    pub fn enable_engine_firewall(&mut self, node: usize) {
        let NodeEngine { engine, namespace } = &mut self.engines[node];
        let engine = engine.as_mut().unwrap();
        engine.stop();
        engine.has_firewall_rules = true;
        namespace.run(|| engine.start()).unwrap();
    }

    pub fn engine(&self, node: usize) -> &Engine {
        self.engines[node].engine.as_ref().unwrap()
    }

    pub fn network(&self) -> &Network {
        self.cluster.network()
    }

    /// The index of a node among the network's hosts.
    fn host(&self, node: usize) -> usize {
        self.cluster.agent_host(node)
    }

    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.network().address(self.host(node))
    }

    pub fn namespace(&self, node: usize) -> Namespace {
        self.network().open(self.host(node)).unwrap()
    }

    /// Builds a command that runs on a node, outside any replica.
    pub fn command_on(&self, node: usize, program: &str) -> Command {
        self.network().command(self.host(node), Path::new(program))
    }

    /// Returns a path in the test's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file in the test's temporary directory and returns its path.
    pub fn write(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Runs `optimus ARGS` on the first server.
    pub fn cli(&self, args: &[&str]) -> CliOutput {
        self.cluster.cli(0, args)
    }

    /// Repeats a command until it succeeds.
    pub fn cli_until_success(&self, args: &[&str]) -> CliOutput {
        let mut last_error = String::new();
        wait_for(&format!("optimus {args:?} to succeed"), || {
            let output = self.cli(args);
            if output.code != 0 && output.stderr != last_error {
                eprintln!("optimus {args:?}: {}", output.stderr);
                last_error.clone_from(&output.stderr);
            }
            (output.code == 0).then_some(output)
        })
    }

    /// Deploys `tables`, the sections of a project file, to the project's `prod` environment, and waits for the result.
    pub fn try_deploy(&self, project: &str, tables: &str) -> CliOutput {
        let file = self.write(
            &format!("{project}/optimus.toml"),
            &format!("project = \"{project}\"\n{tables}"),
        );
        self.cli(&["deploy", &file, "--env", "prod", CLI_TIMEOUT])
    }

    /// Like [`try_deploy`](Self::try_deploy), but the deployment must succeed.
    #[track_caller]
    pub fn deploy(&self, project: &str, tables: &str) -> CliOutput {
        self.try_deploy(project, tables).expect(0)
    }

    /// Waits until exactly `count` replicas are desired and all are ready, and returns them.
    pub fn ready_replicas(&self, key: &str, count: usize) -> Vec<Value> {
        wait_for(&format!("{count} ready replicas of {key}"), || {
            let list = self.cli(&["ps", key, "--json"]).expect(0).json();
            let desired: Vec<Value> = list["items"]
                .as_array()?
                .iter()
                .filter(|replica| replica["desired_run"] == true)
                .cloned()
                .collect();
            (desired.len() == count && desired.iter().all(|replica| replica["ready"] == true))
                .then_some(desired)
        })
    }

    /// Runs a shell script in a replica or in a workload's first replica.
    pub fn exec(&self, key: &str, script: &str) -> CliOutput {
        let [project, environment, name] = key.split('/').collect::<Vec<_>>()[..] else {
            panic!("{key} is not a full key")
        };
        self.cli(&[
            "exec",
            "--project",
            project,
            "--env",
            environment,
            name,
            "--",
            "sh",
            "-c",
            script,
        ])
    }

    /// Requests `url` from a node's ingress, whatever the URL's host resolves to.
    pub fn curl(&self, node: usize, url: &str, args: &[&str]) -> CliOutput {
        curl(self.address(node), url, args)
    }

    /// Waits until every node's ingress answers `url` with a success status.
    pub fn wait_served(&self, url: &str, args: &[&str]) {
        for node in 0..self.cluster.agents.len() {
            let args = [args, &["--fail"]].concat();
            wait_for(&format!("host-{node} to serve {url}"), || {
                (self.curl(node, url, &args).code == 0).then_some(())
            });
        }
    }

    /// Returns the status of the node's current proxy, if it answers.
    pub fn proxy(&self, node: usize) -> Option<Status> {
        let client = Client::new(self.cluster.agents[node].data().join("proxy"));
        self.runtime.block_on(client.status()).ok()
    }

    /// Kills a node's agent and starts it again. Returns once the new agent has started, perhaps before it is connected.
    pub fn restart_agent(&mut self, node: usize) {
        let starts = |cluster: &Cluster| {
            cluster.agents[node]
                .output()
                .lines()
                .filter(|line| line.starts_with("Optimus agent "))
                .count()
        };
        let before = starts(&self.cluster);
        self.cluster.agents[node].kill();
        self.cluster.start_agent(node, None);
        wait_for("the agent to start", || {
            (starts(&self.cluster) > before).then_some(())
        });
    }

    /// Restarts a node's agent from a copy of the binaries, and waits until a new proxy has taken over.
    pub fn upgrade(&mut self, node: usize) {
        let bin = self.path("upgrade");
        if fs::create_dir(&bin).is_ok() {
            for name in ["optimus", "optimus-runner"] {
                fs::copy(bin_dir().join(name), bin.join(name)).unwrap();
            }
        }
        let old = self.proxy(node).unwrap().pid;
        self.cluster.agents[node].bin = bin;
        self.restart_agent(node);
        wait_for("a new proxy to take over", || {
            self.proxy(node).filter(|status| status.pid != old)
        });
    }
}

impl Drop for IngressCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for node in 0..self.cluster.agents.len() {
            eprintln!("---- proxy of host-{node}: {:?}", self.proxy(node));
        }
        if self.cluster.servers[0].is_running() {
            for args in [
                &["status"][..],
                &["ps"],
                &["domains"],
                &["events"],
                &["logs", "--tail", "10"],
            ] {
                eprintln!("---- optimus {}\n{}", args.join(" "), self.cli(args).all());
            }
        }
    }
}

/// Runs curl against `address`, whatever the URL's host resolves to.
pub fn curl(address: Ipv4Addr, url: &str, args: &[&str]) -> CliOutput {
    let mut command = Command::new("curl");
    command.args([
        "--disable",
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--max-time",
        "60",
        "--connect-to",
        &format!("::{address}:"),
    ]);
    CliOutput::from_output(
        command
            .args(args)
            .arg(url)
            .stdin(Stdio::null())
            .output()
            .expect("curl is installed (scripts/setup test)"),
    )
}

/// Returns the section of a service that runs `optimus-test-app`, whose responses start with `version`. `fields` must
/// give it a port, for example through `domain`.
pub fn app(name: &str, version: &str, fields: &str) -> String {
    format!(
        "[service.{name}]\nrun = [\"{}\"]\nenv.APP_VERSION = \"{version}\"\npids = 8192\nmemory = \"32M..512M\"\n\
         health = {{ http = \"/healthz\", interval = \"200ms\", timeout = \"10s\" }}\n{fields}\n",
        bin_dir().join("optimus-test-app").display()
    )
}

/// Returns the field that places a workload on a node.
pub fn on_node(node: usize) -> String {
    format!("constraints = [\"node.name = host-{node}\"]")
}
