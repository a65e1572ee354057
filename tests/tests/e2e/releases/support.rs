//! Fixtures for the rollout tests: a server, an agent, a router, and helpers that deploy the test web server.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

pub use optimus_test_support::until_some;
use optimus_tests::api_client::ApiClient;
use optimus_tests::edge_router::{EdgeRouter, EndpointView};
use optimus_tests::harness::{Sandbox, WAIT_TIMEOUT, bin_dir};
use serde_json::Value;

/// Polling interval.
const POLL: Duration = Duration::from_millis(10);

/// A workload that runs the test web server in one of its modes.
pub struct WebService<'a> {
    pub name: &'a str,
    pub replicas: u32,
    pub version: &'a str,
    pub mode: &'a str,
    /// The CPU cores, in project file syntax. `memory` is the reservation and limit.
    pub cpu: &'a str,
    pub memory: &'a str,
    /// Extra lines for the workload's table in the project file.
    pub extra_lines: &'a str,
}

impl<'a> WebService<'a> {
    /// A healthy workload.
    pub fn new(name: &'a str, copies: u32, version: &'a str, more: &'a str) -> WebService<'a> {
        WebService {
            name,
            replicas: copies,
            version,
            mode: "ok",
            cpu: "0.05",
            memory: "8M..32M",
            extra_lines: more,
        }
    }

    fn table(&self) -> String {
        let WebService {
            name,
            replicas: copies,
            version,
            mode,
            cpu,
            memory,
            extra_lines: more,
        } = self;
        let program = bin_dir().join("optimus-test-web");
        format!(
            "[service.{name}]\nrun = [\"{}\"]\nreplicas = {copies}\nport = \"auto\"\ncpu = {cpu}\nmemory = \"{memory}\"\nhealth = {{ http = \"/healthz\", interval = \"100ms\" }}\nrestart = {{ delay = \"100ms\", delay_max = \"100ms\" }}\nenv = {{ WEB_MODE = \"{mode}\", WEB_VERSION = \"{version}\", WEB_DELAY_MS = \"5\" }}\n{more}\n",
            program.display()
        )
    }
}

/// A real cluster of one server and one agent.
pub struct TestCluster {
    pub sandbox: Sandbox,
    pub api: ApiClient,
    /// The index of the server's process in the sandbox.
    pub server: usize,
}

impl TestCluster {
    pub fn new() -> TestCluster {
        let mut sandbox = Sandbox::new();
        let server_process = sandbox.server();
        sandbox.agent();
        let server = format!("127.0.0.1:{}", sandbox.api_port).parse().unwrap();
        let api = ApiClient::new(&sandbox.path("config"), vec![server]).unwrap();
        TestCluster {
            sandbox,
            api,
            server: server_process,
        }
    }

    /// Starts a router in front of the given workloads and waits until the cluster knows of it.
    pub async fn edge(&self, name: &str, workloads: &[&str]) -> EdgeRouter {
        let edge = EdgeRouter::start(self.api.clone(), name, workloads)
            .await
            .unwrap();
        until_some("the router to be known", async || edge.acked().1).await;
        edge
    }

    /// Deploys without waiting.
    pub fn deploy(&self, file: &str, webs: &[WebService<'_>]) {
        let text: String = std::iter::once("project = \"shop\"\n".to_owned())
            .chain(webs.iter().map(WebService::table))
            .collect();
        let dir = self.sandbox.project(file, &[]);
        fs::write(dir.join("optimus.toml"), text).unwrap();
        self.sandbox
            .run(&["deploy", dir.to_str().unwrap(), "--no-wait"])
            .expect(0);
    }

    async fn get(&self, path: &str) -> Value {
        // Retry, because a connection can time out on an overloaded machine.
        let try_get = async || {
            self.api
                .get(0, path, WAIT_TIMEOUT)
                .await
                .ok()
                .filter(|response| !response.is_retryable())
        };
        let response = until_some(path, try_get).await;
        assert!(
            response.is_success(),
            "{path}: {} {}",
            response.status,
            response.body
        );
        response.body
    }

    /// The newest deployment of a workload.
    pub async fn deployment(&self, workload: &str) -> Value {
        self.get(&format!(
            "/v1/deployments?project=shop&workload={workload}&page_size=1"
        ))
        .await["items"][0]
            .clone()
    }

    /// Waits until the newest deployment is in one of `phases`, and returns it. Fails immediately if it ends in another
    /// phase.
    pub async fn wait_phase(&self, workload: &str, phases: &[&str]) -> Value {
        let ended = ["done", "failed", "rolled_back", "superseded", "cancelled"];
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            let deployment = self.deployment(workload).await;
            let phase = deployment["phase"].as_str().unwrap_or_default();
            if phases.contains(&phase) {
                return deployment;
            }
            let in_time = !ended.contains(&phase) && Instant::now() < end;
            assert!(
                in_time,
                "{workload} is {phase}, not {phases:?}: {deployment:#}\n{:#?}",
                self.sandbox.replicas(workload)
            );
            tokio::time::sleep(POLL).await;
        }
    }

    /// The pids of the desired replicas, in slot order.
    pub fn pids(&self, workload: &str) -> Vec<i32> {
        self.sandbox
            .replicas(workload)
            .iter()
            .filter(|c| c["desired_run"] == true)
            .map(|c| c["pid"].as_i64().unwrap_or(0) as i32)
            .collect()
    }

    /// Asserts that exactly these processes run, that they are ready and on `release`, and that the router weights them
    /// equally.
    #[track_caller]
    pub fn expect_intact(&self, workload: &str, pids: &[i32], release: u64, view: &EndpointView) {
        let copies = self.sandbox.replicas(workload);
        assert_eq!(self.pids(workload), pids, "{workload}: {copies:#?}");
        assert!(
            copies
                .iter()
                .all(|c| c["ready"] == true && c["release"] == release),
            "{workload}: {copies:#?}"
        );
        let weights: BTreeSet<u32> = view.set.endpoints.iter().map(|e| e.weight).collect();
        assert!(
            weights.len() == 1 && !weights.contains(&0),
            "{workload}: {view:?}"
        );
        assert!(
            view.releases.values().all(|r| *r == release),
            "{workload}: {view:?}"
        );
    }
}

/// Whether a process is running. A zombie counts as dead.
pub fn alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|s| {
        !s.rsplit(')')
            .next()
            .unwrap_or("")
            .trim_start()
            .starts_with('Z')
    })
}

/// Waits until the router has `n` endpoints for a workload, all with a positive weight.
pub async fn wait_routed(edge: &EdgeRouter, workload: &str, n: usize) -> EndpointView {
    until_some(&format!("{n} endpoints of {workload}"), async || {
        let view = edge.endpoints(workload);
        (view.set.endpoints.len() == n && view.set.endpoints.iter().all(|e| e.weight > 0))
            .then_some(view)
    })
    .await
}
