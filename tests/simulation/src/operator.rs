//! Simulated operators, who choose rollout strategies, control deployments, drain nodes, run jobs and change limits
//! while faults are injected. Also the router in front of the replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::spec::*;
use optimus_common::{Bytes, DeploymentId, Millicores, RunId, Span};
use optimus_core::state::{Command, DeploymentAction, JobRunRequest, NewLimits, NodeChange, State};
use tokio::time::sleep;

use crate::client::{Client, RETRY_BUDGET, key, spec};
use crate::entropy::Rng;
use crate::world::World;
use crate::world::agents::call_server;

/// Services that operators manage. Their replica counts and releases are not recorded in the history.
pub const OPERATED_SERVICES: [&str; 2] = ["cart", "shop"];
/// A daemon, with one replica on every node.
pub const DAEMON: &str = "probe";
/// A job that runs on request.
pub const JOB: &str = "task";
/// Response timeout of the router and of the cleanup operator.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Runs are numbered from 1; operators cancel a run with a number below this.
const RUNS_CANCELLED: u64 = 12;
/// Maximum replicas of an operated service. Two sets of both services, with the largest limits, fit on two hosts
/// alongside everything else.
const REPLICAS_MAX: u64 = 2;

/// Builds a service spec with a random rollout strategy.
fn random_rollout_spec(workload: &str, value: u64, rng: &mut Rng) -> WorkloadSpec {
    let mut spec = spec(workload, value, None);
    let update = &mut spec.update;
    update.strategy = *rng
        .pick(&[Strategy::Rolling, Strategy::BlueGreen, Strategy::Canary])
        .unwrap_or(&Strategy::Rolling);
    update.parallel = rng.range(1..3) as u32;
    update.canary = if rng.chance(50.0) {
        CountOrPercent::Count(1)
    } else {
        CountOrPercent::Percent(50)
    };
    update.steps = vec![
        CanaryStep {
            weight: 10,
            bake: Span::millis(rng.range(100..2000)),
        },
        CanaryStep {
            weight: 50,
            bake: Span::secs(1),
        },
    ];
    update.hold = Span::millis(rng.range(100..3000));
    update.min_ready = Span::millis(rng.range(0..500));
    update.max_unavailable = rng.chance(50.0).then_some(CountOrPercent::Count(1));
    update.auto_promote = rng.chance(85.0);
    update.auto_rollback = rng.chance(85.0);
    if rng.chance(25.0) {
        update.release = Some(ReleaseStep::new(
            CommandLine::Argv(vec!["migrate".into()]),
            Span::secs(4),
        ));
    }
    if rng.chance(30.0) {
        let keep = if rng.chance(50.0) {
            ReconnectKeep::Original
        } else {
            ReconnectKeep::Newest
        };
        spec.disconnect = Some(DisconnectPolicy {
            lost_after: Span::secs(rng.range(3..12)),
            keep,
        });
    }
    spec
}

/// Builds the spec of the daemon, or of the job, which runs once per release and on request.
fn job_or_daemon_spec(kind: Kind, value: u64) -> WorkloadSpec {
    let name = if kind == Kind::Job { JOB } else { DAEMON };
    let mut spec = spec(name, value, if kind == Kind::Job { Some(1) } else { None });
    spec.kind = kind;
    spec.ports = vec![];
    spec.resources = Resources {
        cpu: Millicores(50),
        cpu_request: None,
        memory_request: Bytes::mib(20),
        memory_limit: Bytes::mib(30),
        pids: 10,
        io: Default::default(),
    };
    spec
}

fn random_deployment_action(rng: &mut Rng) -> DeploymentAction {
    match rng.range(0..9) {
        0..2 => DeploymentAction::Promote,
        2 => DeploymentAction::Pause,
        3..5 => DeploymentAction::Resume,
        5 => DeploymentAction::Abort,
        6 => DeploymentAction::Retry,
        7 => DeploymentAction::RollBack { to: None },
        _ => DeploymentAction::RollBack {
            to: Some(rng.range(1..6)),
        },
    }
}

fn random_node_change(rng: &mut Rng, now: optimus_common::Timestamp) -> NodeChange {
    match rng.range(0..10) {
        0..2 => NodeChange::Cordon,
        2..6 => NodeChange::Uncordon,
        6 => NodeChange::CancelDrain,
        7 => NodeChange::Labels(BTreeMap::from([(
            "zone".to_owned(),
            rng.chance(70.0).then(|| format!("z{}", rng.range(0..3))),
        )])),
        _ => {
            let deadline = rng
                .chance(70.0)
                .then(|| now + Span::millis(rng.range(500..8000)));
            NodeChange::Drain {
                deadline,
                keep_daemons: rng.chance(50.0),
            }
        }
    }
}

impl Client {
    /// Deploys the workloads that operators manage.
    ///
    /// # Errors
    /// Fails if an initial deploy gets no response.
    pub async fn deploy_operated(&mut self, time_limit: Duration) -> Result<(), String> {
        let mut first: Vec<(&str, WorkloadSpec)> = OPERATED_SERVICES
            .iter()
            .map(|name| (*name, spec(name, 1, Some(REPLICAS_MAX as u32))))
            .collect();
        first.extend([
            (DAEMON, job_or_daemon_spec(Kind::Daemon, 1)),
            (JOB, job_or_daemon_spec(Kind::Job, 1)),
        ]);
        for (name, spec) in first {
            let command = Self::deploy_spec(name, spec, DeploymentId(self.uuid()));
            self.send(command, time_limit)
                .await
                .ok_or_else(|| format!("{name} could not be deployed"))?;
        }
        Ok(())
    }

    /// Performs one random operator action.
    pub async fn operate(&mut self) {
        let deployment = DeploymentId(self.uuid());
        let value = self.rng.u64() % 1_000_000;
        let service = *self.rng.pick(&OPERATED_SERVICES).unwrap_or(&"shop");
        let now = self.world.wall_time();
        let command = match self.rng.range(0..100) {
            0..22 => {
                let spec = random_rollout_spec(service, value, &mut self.rng);
                Self::deploy_spec(service, spec, deployment)
            }
            22..55 => Command::ControlDeployment {
                key: key(service),
                action: random_deployment_action(&mut self.rng),
                reason: None,
                deployment,
            },
            55..58 => Command::Scale {
                key: key(service),
                replicas: self.rng.range(1..REPLICAS_MAX + 1) as u32,
                deployment,
            },
            58..70 => {
                let hosts = self.world.hosts();
                let Some(host) = self.rng.pick(&hosts).cloned() else {
                    return;
                };
                Command::ChangeNode {
                    node: host.node,
                    change: random_node_change(&mut self.rng, now),
                }
            }
            70..78 => {
                let memory = Some(Bytes::mib(self.rng.range(100..200)));
                let limits = NewLimits {
                    cpu: Some(Millicores(self.rng.range(100..500) as u32)),
                    cpu_request: None,
                    memory_request: memory,
                    memory_limit: None,
                };
                Command::Resize {
                    key: key(service),
                    limits,
                    replicas: None,
                    deployment,
                }
            }
            78..88 => {
                let id = RunId(self.uuid());
                Command::StartRun(JobRunRequest {
                    key: key(JOB),
                    id,
                    params: BTreeMap::new(),
                    payload: None,
                })
            }
            88..90 => Command::CancelRun {
                key: key(JOB),
                number: self.rng.range(1..RUNS_CANCELLED),
            },
            90..94 => Self::deploy_spec(JOB, job_or_daemon_spec(Kind::Job, value), deployment),
            94..98 => {
                Self::deploy_spec(DAEMON, job_or_daemon_spec(Kind::Daemon, value), deployment)
            }
            _ => Command::SetRebalance {
                automatic: self.rng.chance(50.0),
                moves: 1,
                every: Span::secs(2),
            },
        };
        self.send(command, RETRY_BUDGET).await;
    }

    /// Periodically resolves everything that is waiting for an operator, until the run ends.
    pub async fn run_cleanup(mut self) {
        while !self.world.is_done() {
            let is_leading = |s: &Arc<crate::world::server::Server>| {
                s.process().is_some_and(|p| p.store.status().is_leader)
            };
            let leader = self
                .world
                .servers()
                .into_iter()
                .find(is_leading)
                .and_then(|s| s.process());
            let commands = leader
                .map(|process| self.cleanup_commands(&process.store.state()))
                .unwrap_or_default();
            for command in commands {
                self.send(command, ATTEMPT_TIMEOUT).await;
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    fn cleanup_commands(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        for node in state
            .nodes
            .values()
            .filter(|n| n.cordoned || n.drain.is_some())
        {
            commands.push(Command::ChangeNode {
                node: node.id,
                change: NodeChange::Uncordon,
            });
        }
        // A server with a corrupt disk never comes back.
        let broken = |id: &u64| {
            self.world
                .server(*id)
                .is_some_and(|server| server.has_refused_to_start())
        };
        let leave = state
            .servers
            .values()
            .filter(|row| !row.leaving && broken(&row.id))
            .map(|row| Command::RemoveServer { id: row.id });
        commands.extend(leave);
        for row in state.deployments.values().filter(|d| !d.phase.is_final()) {
            let action = if row.paused.is_some() {
                DeploymentAction::Resume
            } else {
                DeploymentAction::Promote
            };
            commands.push(Command::ControlDeployment {
                key: row.key.clone(),
                action,
                reason: None,
                deployment: DeploymentId(self.uuid()),
            });
        }
        commands
    }
}

/// Simulates a router: reads the endpoint generation from one server and acknowledges it to the same or another one.
pub async fn run_router(world: Arc<World>, mut rng: Rng) {
    while !world.is_done() {
        sleep(Duration::from_millis(rng.range(50..900))).await;
        let servers = world.servers();
        let Some(server) = rng.pick(&servers).cloned() else {
            continue;
        };
        let index_request = call_server(&world, &server, ATTEMPT_TIMEOUT, |process| async move {
            process.store.state().index
        });
        let Some(generation) = index_request.await else {
            continue;
        };
        let Some(server) = rng.pick(&servers).cloned() else {
            continue;
        };
        call_server(
            &world,
            &server,
            ATTEMPT_TIMEOUT,
            move |process| async move {
                let _ = process
                    .store
                    .propose(Command::AckEndpoints {
                        router: "edge".into(),
                        generation,
                    })
                    .await;
            },
        )
        .await;
    }
}
