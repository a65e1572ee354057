//! Test harness for a real agent on this host, with its own directory, parent cgroup and ports.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use optimus_agent::agent::{Agent, AgentConfig, AgentError};
use optimus_agent::attach::AttachChannels;
use optimus_agent::link::handler::Handlers;
use optimus_common::AllocId;
use optimus_common::attach::{AttachExit, AttachRequest, STREAM_CHUNK_MAX, channel};
use optimus_common::env::Env;
use optimus_common::protocol::{
    AllocStatus, DesiredAlloc, DesiredSetFrame, LogChunk, LogRequest, Phase, StreamChunk,
};
use optimus_common::spec::{CommandLine, WorkloadSpec};
use optimus_test_support::cgroup;
use optimus_test_support::wait_for;
use optimus_test_support::{Ports, env_ahead, process_environment, test_env};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

/// Far longer than any test needs, because the machine may be busy or emulated.
pub const DEADLINE: Duration = Duration::from_secs(180);

static NEXT: AtomicU32 = AtomicU32::new(0);

/// An in-process agent that tests can drive, crash and restart.
pub struct Node {
    pub dir: tempfile::TempDir,
    pub owner: String,
    pub ports: (u16, u16),
    _ports: Ports,
    pub config: AgentConfig,
    /// Offset of the agent's wall clock, in milliseconds.
    pub ahead: Arc<AtomicI64>,
    /// The agent's own runtime. Dropping it simulates a crash.
    runtime: Option<Runtime>,
    agent: Option<Agent>,
    statuses: BTreeMap<AllocId, AllocStatus>,
    generation: u64,
    allocs: BTreeMap<AllocId, DesiredAlloc>,
}

/// Returns the runner of this build, unless `OPTIMUS_RUNNER` names another, as it does in the cgroup v2 guest.
pub fn runner() -> PathBuf {
    let built = || optimus_test_support::profile_dir().join("optimus-runner");
    let runner = std::env::var_os("OPTIMUS_RUNNER").map_or_else(built, PathBuf::from);
    assert!(
        runner.exists(),
        "{} is missing: build the workspace first",
        runner.display()
    );
    runner
}

pub async fn agent(config: AgentConfig) -> Agent {
    agent_in(config, test_env()).await
}

/// Starts an agent in this process. Retries while a child of the previous agent briefly holds its lock.
pub async fn agent_in(config: AgentConfig, env: Env) -> Agent {
    loop {
        match Agent::start(config.clone(), env.clone()).await {
            Err(AgentError::InUse(_)) => tokio::time::sleep(Duration::from_millis(10)).await,
            started => return started.unwrap(),
        }
    }
}

impl Node {
    pub fn new() -> Self {
        Node::with(|_| {})
    }
    pub fn with(change: impl FnOnce(&mut AgentConfig)) -> Self {
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let owner = format!("optimus-test-{}-{n}", std::process::id());
        let dir = tempfile::tempdir().unwrap();
        let claimed = Ports::claim();
        let ports = (claimed.first, claimed.first + 9);
        let mut config = AgentConfig {
            data_dir: dir.path().join("agent"),
            runner: runner(),
            ports,
            allow_unenforced: false,
            workload_user: None,
            address: "127.0.0.1".into(),
            name: Some("test-node".into()),
            cgroup_owner: owner.clone(),
            labels: BTreeMap::new(),
            mock: false,
            // These tests must not touch the user's engine.
            container_engine: Some("/nonexistent/docker.sock".into()),
            proxy: None,
        };
        change(&mut config);
        let mut node = Node {
            dir,
            owner,
            ports,
            _ports: claimed,
            config,
            ahead: Arc::default(),
            runtime: None,
            agent: None,
            statuses: BTreeMap::new(),
            generation: 0,
            allocs: BTreeMap::new(),
        };
        node.start();
        node
    }

    pub fn start(&mut self) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let config = self.config.clone();
        // The agent and its ledger block only for a bounded time, so retry until the crashed agent releases its lock.
        let agent = wait_for("the agent starts", || {
            match runtime.block_on(Agent::start(config.clone(), env_ahead(self.ahead.clone()))) {
                Ok(agent) => Some(agent),
                Err(AgentError::InUse(_)) => None,
                Err(error) => panic!("{error:?}"),
            }
        });
        self.agent = Some(agent);
        self.runtime = Some(runtime);
    }

    /// Simulates a crash: the agent disappears without notifying its workloads.
    pub fn crash(&mut self) {
        let runtime = self.runtime.take().unwrap();
        runtime.shutdown_timeout(Duration::from_secs(5));
        self.agent = None;
    }

    /// Restarts the agent with this `node.toml`.
    pub fn configure(&mut self, node_toml: &str) {
        self.crash();
        fs::write(self.config.data_dir.join("node.toml"), node_toml).unwrap();
        self.start();
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.as_ref().unwrap().block_on(async {
            tokio::time::timeout(DEADLINE, future)
                .await
                .expect("the operation timed out")
        })
    }
    pub fn agent(&self) -> &Agent {
        self.agent.as_ref().unwrap()
    }
    pub fn handlers(&self) -> Handlers {
        self.agent.as_ref().unwrap().handlers()
    }

    /// Adds or replaces allocations in the desired set and sends it to the agent.
    pub fn add_desired(&mut self, allocs: impl IntoIterator<Item = DesiredAlloc>) {
        self.allocs.extend(allocs.into_iter().map(|a| (a.id, a)));
        self.send_desired_set();
    }
    pub fn drop_all(&mut self) {
        self.allocs.clear();
        self.send_desired_set();
    }
    pub fn stop(&mut self, id: AllocId) {
        self.allocs.get_mut(&id).unwrap().run = false;
        self.send_desired_set();
    }
    fn send_desired_set(&mut self) {
        self.generation += 1;
        let set = DesiredSetFrame {
            generation: self.generation,
            allocs: self.allocs.values().cloned().collect(),
        };
        self.block_on(async { self.handlers().allocs.accept(set).await })
            .unwrap();
    }

    /// Waits until the reported status of an allocation satisfies `good`.
    pub fn until(
        &mut self,
        id: AllocId,
        description: &str,
        good: impl Fn(&AllocStatus) -> bool,
    ) -> AllocStatus {
        let deadline = Instant::now() + DEADLINE;
        let handlers = self.handlers();
        let mut report = handlers.allocs.full_report();
        let mut history = vec![];
        loop {
            for status in report.statuses.drain(..) {
                let status: AllocStatus = status.decode().unwrap();
                if status.id == id {
                    history.push(format!(
                        "{:?} {:?}",
                        status.phase,
                        status.reason.as_ref().map(ToString::to_string)
                    ));
                }
                let older = self.statuses.insert(status.id, status.clone());
                assert!(
                    older.is_none_or(|o| o.seq <= status.seq),
                    "status sequence numbers must never decrease"
                );
            }
            if let Some(status) = self.statuses.get(&id).filter(|s| good(s)) {
                return status.clone();
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            let next = handlers.allocs.next_report();
            report = self
                .runtime
                .as_ref()
                .unwrap()
                .block_on(async { tokio::time::timeout(remaining, next).await })
                .unwrap_or_else(|_| {
                    panic!(
                        "not {description}: {:#?}, after {history:#?}",
                        self.statuses.get(&id)
                    )
                });
        }
    }
    pub fn ready(&mut self, id: AllocId) -> AllocStatus {
        self.until(id, "ready", |s| s.phase == Phase::Running && s.ready)
    }

    pub fn logs(&self, alloc: AllocId, tail: Option<u32>) -> Vec<String> {
        let (out, mut lines) = mpsc::channel::<LogChunk>(16);
        let handlers = self.handlers();
        self.block_on(async move {
            let request = LogRequest {
                alloc,
                since: None,
                tail,
                follow: false,
                grep: None,
            };
            let read = handlers.logs.logs(request, out);
            let gather = async {
                let mut texts = vec![];
                while let Some(chunk) = lines.recv().await {
                    texts.extend(chunk.lines.into_iter().map(|l| l.text));
                }
                texts
            };
            let (read, texts) = tokio::join!(read, gather);
            read.unwrap();
            texts
        })
    }

    /// Waits until an allocation has logged this line.
    pub fn logged(&self, alloc: AllocId, line: &str) {
        wait_for(&format!("{alloc} logs {line:?}"), || {
            self.logs(alloc, None)
                .iter()
                .any(|logged| logged == line)
                .then_some(())
        });
    }

    /// Runs an attach request with this input. Returns its result and output.
    pub fn attach(
        &self,
        alloc: AllocId,
        request: AttachRequest,
        input: &[u8],
    ) -> (AttachExit, Vec<u8>) {
        let (input_tx, from_client) = mpsc::channel(16);
        let (to_client, mut output_rx) = mpsc::channel::<StreamChunk>(16);
        let handlers = self.handlers();
        self.block_on(async move {
            let send_input = async {
                for chunk in input.chunks(STREAM_CHUNK_MAX).chain([&[][..]]) {
                    let _ = input_tx
                        .send(StreamChunk {
                            channel: channel::INPUT,
                            bytes: chunk.to_vec(),
                        })
                        .await; // the session may have ended
                }
            };
            let gather = async {
                let mut output = vec![];
                while let Some(chunk) = output_rx.recv().await {
                    output.extend(chunk.bytes);
                }
                output
            };
            let (end, output, ()) = tokio::join!(
                handlers.attach.attach(
                    alloc,
                    request,
                    AttachChannels {
                        from_client,
                        to_client
                    }
                ),
                gather,
                send_input
            );
            (end, output)
        })
    }

    pub fn stop_all(&mut self) -> bool {
        let agent = self.agent.take().unwrap();
        self.block_on(agent.stop_all(DEADLINE / 2))
    }

    /// Returns every remaining cgroup directory of this node.
    pub fn cgroups(&self) -> Vec<PathBuf> {
        let mut found = vec![];
        for dir in cgroup::dirs_named(&self.owner) {
            walk(&dir, &mut found);
        }
        found
    }

    /// Processes whose private tmp is in a run directory of this allocation: the workload and all its children.
    pub fn processes(&self, id: AllocId) -> Vec<i32> {
        let runs = self.config.data_dir.join("allocs").join(id.to_string());
        let all = procfs::process::all_processes()
            .unwrap()
            .filter_map(Result::ok);
        let matching = all.filter(|p| {
            process_environment(p.pid())
                .get("TMPDIR")
                .is_some_and(|tmp| Path::new(tmp).starts_with(&runs))
        });
        matching.map(|p| p.pid()).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Stop and remove whatever the test left, even after a panic.
        if self.runtime.is_none() && !std::thread::panicking() {
            self.start();
        }
        if let (Some(runtime), Some(agent)) = (&self.runtime, self.agent.take()) {
            runtime.block_on(agent.stop_all(DEADLINE));
        }
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
        let remaining = self.cgroups();
        if !std::thread::panicking() {
            assert!(remaining.is_empty(), "cgroups left: {remaining:?}");
        }
    }
}

/// Counts the cgroups under `owner` in all hierarchies.
pub fn count_cgroups(owner: &str) -> usize {
    let groups = cgroup::dirs_named(owner)
        .into_iter()
        .filter_map(|dir| fs::read_dir(dir).ok())
        .flatten()
        .filter_map(Result::ok);
    groups.filter(|e| e.path().is_dir()).count()
}

/// Kills everything under a parent cgroup on drop, even after a panic. The workloads would otherwise run forever.
pub struct CleanUp(pub String);

impl Drop for CleanUp {
    fn drop(&mut self) {
        for owner in [self.0.clone(), format!("{}-containers", self.0)] {
            let Ok(root) = optimus_agent::isolation::CgroupRoot::open(&owner) else {
                continue;
            };
            // A process that an agent was starting when it died may appear late.
            let sweep = || {
                root.sweep(&Default::default());
                root.clone().remove().ok()
            };
            if std::thread::panicking() {
                sweep();
            } else {
                wait_for("the cgroups are removed", sweep);
            }
        }
    }
}

fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
    if !dir.is_dir() {
        return;
    }
    found.push(dir.to_owned());
    for entry in fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
    {
        if entry.path().is_dir() {
            walk(&entry.path(), found);
        }
    }
}

/// Returns a service spec that runs this shell line.
pub fn shell(line: &str) -> WorkloadSpec {
    WorkloadSpec {
        run: CommandLine::Shell(line.into()),
        ..optimus_test_support::spec(&[])
    }
}
