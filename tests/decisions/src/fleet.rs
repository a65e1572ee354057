//! Test harness for jobs, daemons and drains: model agents that start and end replicas over simulated time, and a
//! leader that may be absent.

use optimus_core::reconciler::ReconcileOutcome;

use super::*;

/// The scripted behaviour of a workload's replicas.
#[derive(Debug, Clone)]
pub struct Script {
    /// Time from start to readiness. `None` means never ready.
    pub ready_after: Option<Span>,
    /// Run time of a job's replica.
    pub takes: Span,
    /// Exit statuses of successive attempts. The last one repeats.
    pub exits: Vec<i32>,
}

impl Default for Script {
    fn default() -> Self {
        Script {
            ready_after: Some(Span(0)),
            takes: Span::secs(10),
            exits: vec![0],
        }
    }
}

pub struct Fleet {
    pub state: State,
    pub now: Timestamp,
    /// Whether a leader is running. Without one, no reconcile passes run.
    pub leader: bool,
    pub scripts: BTreeMap<String, Script>,
    pub log: Vec<(u64, Proposal)>,
    started_at: BTreeMap<AllocId, Timestamp>,
    attempts: BTreeMap<String, usize>,
    /// Replicas whose status is frozen, regardless of their workload's script.
    frozen: std::collections::BTreeSet<AllocId>,
    ids: u128,
    seq: u64,
}

impl Fleet {
    pub fn new(nodes: usize) -> Self {
        Self::at(nodes, Timestamp(1_767_225_600_000)) // 2026-01-01T00:00:00Z
    }

    pub fn at(nodes: usize, now: Timestamp) -> Self {
        let mut fleet = Fleet {
            state: State::default(),
            now,
            leader: true,
            scripts: BTreeMap::new(),
            log: vec![],
            started_at: BTreeMap::new(),
            attempts: BTreeMap::new(),
            frozen: Default::default(),
            ids: 0,
            seq: 0,
        };
        fleet.apply(Command::CreateCluster {
            id: ClusterId(id(1)),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        });
        let server = ServerFacts {
            name: "s".into(),
            address: String::new(),
            api: String::new(),
            version: String::new(),
            level: LEVEL,
        };
        fleet.apply(Command::AdmitServer {
            token: None,
            server,
            key_fingerprint: vec![],
        });
        fleet.apply(Command::RaiseVersion { to: LEVEL });
        let expires_at = fleet.now + Span::secs(1_000_000);
        fleet.apply(Command::CreateToken {
            id: TokenId(id(2)),
            secret_hash: vec![],
            expires_at,
            uses: 1000,
            role: Role::Agent,
        });
        for n in 0..nodes {
            fleet.join(n);
        }
        fleet
    }

    pub fn join(&mut self, n: usize) {
        let node = NodeId(id(100 + n as u128));
        let name = format!("host-{n}");
        let certificate_expires_at = Timestamp(u64::MAX);
        self.apply(Command::AdmitNode {
            token: TokenId(id(2)),
            node,
            name: name.clone(),
            key_fingerprint: vec![n as u8],
            certificate_expires_at,
        });
        self.apply(Command::NodeUp {
            node,
            facts: facts(&name),
        });
    }

    pub fn apply(&mut self, command: Command) -> ApplyResult {
        let proposal = Proposal {
            at: self.now,
            request: None,
            command,
        };
        let index = self.state.index + 1;
        self.log.push((index, proposal.clone()));
        self.state.apply(index, proposal)
    }

    fn id(&mut self) -> uuid::Uuid {
        self.ids += 1;
        id(1_000_000 + self.ids)
    }

    pub fn deploy(&mut self, name: &str, spec: WorkloadSpec) -> ApplyResult {
        let deployment = DeploymentId(self.id());
        self.apply(Command::Deploy {
            items: vec![DeployItem {
                key: key(name),
                spec: Arc::new(spec),
                source: None,
                file: None,
                deployment,
                provenance: Default::default(),
            }],
        })
    }

    pub fn run_job(&mut self, name: &str) -> ApplyResult {
        let id = optimus_common::RunId(self.id());
        self.apply(Command::StartRun(JobRunRequest {
            key: key(name),
            id,
            params: BTreeMap::new(),
            payload: None,
        }))
    }

    pub fn change(&mut self, n: usize, change: NodeChange) -> ApplyResult {
        self.apply(Command::ChangeNode {
            node: node(n),
            change,
        })
    }

    pub fn drain(&mut self, n: usize, deadline: Option<Span>) {
        let deadline = deadline.map(|after| self.now + after);
        self.change(
            n,
            NodeChange::Drain {
                deadline,
                keep_daemons: false,
            },
        );
    }

    /// Runs one reconcile pass. Returns whether it changed the state.
    pub fn reconcile(&mut self) -> bool {
        let mut ids = self.ids;
        let ReconcileOutcome { plan, commands, .. } =
            reconciler::reconcile(&self.state, self.now, &mut || {
                ids += 1;
                AllocId(id(1_000_000 + ids))
            });
        self.ids = ids;
        let mut acted = false;
        for command in commands {
            acted |= matches!(self.apply(command), ApplyResult::Done { .. });
        }
        if !plan.is_empty() {
            acted |= matches!(self.apply(Command::Plan(plan)), ApplyResult::Done { .. });
        }
        acted
    }

    /// Runs the agents and the leader in turn until neither has anything to do at the current time.
    pub fn settle(&mut self) {
        for _ in 0..2000 {
            let reported = self.step_agents();
            let acted = self.leader && self.reconcile();
            if !reported && !acted {
                return;
            }
        }
        panic!(
            "the cluster did not settle at {:?}: {:#?}",
            self.now,
            self.state.events.values().rev().take(5).collect::<Vec<_>>()
        );
    }

    pub fn advance(&mut self, seconds: u64) {
        self.advance_by(seconds, 1);
    }

    /// Advances the clock by `seconds`, settling every `step` seconds.
    pub fn advance_by(&mut self, seconds: u64, step: u64) {
        self.settle();
        for _ in 0..seconds / step {
            self.now = self.now + Span::secs(step);
            self.settle();
        }
    }

    fn step_agents(&mut self) -> bool {
        let up: Vec<NodeId> = self
            .state
            .nodes
            .values()
            .filter(|n| n.up)
            .map(|n| n.id)
            .collect();
        let mut any = false;
        for node in up {
            let allocs: Vec<Arc<Alloc>> = self
                .state
                .allocs_on(node)
                .filter(|a| !a.has_ended())
                .cloned()
                .collect();
            let statuses: Vec<AllocStatus> =
                allocs.iter().filter_map(|a| self.next_status(a)).collect();
            if !statuses.is_empty() {
                any |= matches!(
                    self.apply(Command::Report {
                        node,
                        statuses,
                        gone: vec![]
                    }),
                    ApplyResult::Done { .. }
                );
            }
        }
        any
    }

    fn next_status(&mut self, alloc: &Alloc) -> Option<AllocStatus> {
        let name = alloc.key.workload.to_string();
        let script = self.scripts.get(&name).cloned().unwrap_or_default();
        let began = *self.started_at.entry(alloc.id).or_insert(self.now);
        let spec = self.state.release(&alloc.key, alloc.release)?.spec.clone();
        let mut new = alloc
            .status
            .as_ref()
            .map_or_else(|| AllocStatus::unknown(alloc.id), |s| AllocStatus::clone(s));
        if new.phase.is_terminal() {
            return None;
        }
        let is_job = spec.kind == Kind::Job || alloc.is_release_step();
        let end = began
            + spec
                .timeout
                .map_or(script.takes, |timeout| timeout.min(script.takes));
        if alloc.run && self.frozen.contains(&alloc.id) {
            return None;
        }
        if !alloc.run {
            new.phase = Phase::Stopped;
            new.ready = false;
            new.reason = Some(Reason::StopRequested);
        } else if is_job && self.now >= end {
            let tries = self.attempts.entry(name).or_default();
            let code = script
                .exits
                .get(*tries)
                .or(script.exits.last())
                .copied()
                .unwrap_or(0);
            *tries += 1;
            let exit = Exit {
                code: Some(code),
                signal: None,
                oom: None,
                at: self.now,
                ran_for: self.now.since(began),
            };
            let timed_out = spec.timeout.filter(|timeout| *timeout < script.takes);
            let succeeded = code == 0 && timed_out.is_none();
            new.phase = if succeeded {
                Phase::Stopped
            } else {
                Phase::Failed
            };
            new.reason = Some(
                timed_out.map_or(Reason::Exited { exit: exit.clone() }, |after| {
                    Reason::TimedOut { after }
                }),
            );
            new.ready = false;
            new.last_exit = Some(exit);
        } else {
            let ready = is_job
                || script
                    .ready_after
                    .is_some_and(|after| self.now >= began + after);
            if new.phase == Phase::Running && new.ready == ready {
                return None;
            }
            new.phase = Phase::Running;
            new.ready = ready;
            new.started_at = Some(began);
            new.reason = (!ready).then_some(Reason::Starting);
        }
        self.seq += 1;
        new.seq = self.seq;
        Some(new)
    }

    pub fn freeze(&mut self, replicas: &[AllocId]) {
        self.frozen.extend(replicas);
    }

    pub fn set_script(&mut self, name: &str, script: Script) {
        self.scripts.insert(name.into(), script);
    }

    /// Counts a workload's replicas that run on a node, ready or not.
    pub fn running(&self, name: &str, n: usize) -> usize {
        self.state
            .allocs_on(node(n))
            .filter(|a| a.key == key(name) && a.run && !a.phase().is_terminal())
            .count()
    }

    pub fn ready(&self, name: &str) -> usize {
        self.state
            .allocs_of(&key(name))
            .filter(|a| a.run && a.is_ready())
            .count()
    }

    pub fn runs(&self, name: &str) -> Vec<JobRun> {
        self.state
            .runs_of(&key(name))
            .map(|r| JobRun::clone(r))
            .collect()
    }

    pub fn phases(&self, name: &str) -> Vec<RunPhase> {
        self.runs(name).iter().map(|r| r.phase).collect()
    }

    /// Replays the log, calling `inspect` with the states before and after each command.
    pub fn replay(&self, mut inspect: impl FnMut(&State, &State)) -> State {
        let mut state = State::default();
        for (index, proposal) in &self.log {
            let before = state.clone();
            state.apply(*index, proposal.clone());
            inspect(&before, &state);
        }
        state
    }

    /// Asserts that replaying the log and loading a snapshot both reproduce the state.
    pub fn assert_replays(&self) {
        assert_eq!(self.replay(|_, _| {}).digest(), self.state.digest());
        assert_eq!(
            State::from_bytes(&self.state.to_bytes()).unwrap(),
            self.state
        );
    }
}

pub fn node(n: usize) -> NodeId {
    NodeId(id(100 + n as u128))
}

pub fn daemon() -> WorkloadSpec {
    WorkloadSpec {
        kind: Kind::Daemon,
        replicas: None,
        ..spec()
    }
}

pub fn job() -> WorkloadSpec {
    WorkloadSpec {
        kind: Kind::Job,
        replicas: None,
        ports: vec![],
        runs: Some(RunPolicy::default_for(None)),
        ..spec()
    }
}

pub fn cron(line: &str) -> WorkloadSpec {
    let schedule = Schedule::from_cron(line);
    WorkloadSpec {
        runs: Some(RunPolicy::default_for(Some(&schedule))),
        schedule: Some(schedule),
        ..job()
    }
}

pub fn service(replicas: u32) -> WorkloadSpec {
    WorkloadSpec {
        replicas: Some(replicas),
        resources: Resources {
            cpu: Millicores(100),
            ..spec().resources
        },
        ..spec()
    }
}

/// Returns the spec with a different command, so that it becomes another release.
pub fn with_version(spec: WorkloadSpec, n: u32) -> WorkloadSpec {
    WorkloadSpec {
        run: CommandLine::Argv(vec!["app".into(), n.to_string()]),
        ..spec
    }
}
