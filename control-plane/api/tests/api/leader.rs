//! Does the work of the leader and of one agent, so that a [`TestServer`]'s deployments run to their end.

use std::sync::Arc;

use optimus_common::attach::{AttachExit, AttachRequest, channel};
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::model::rehearsal::RehearsalReport;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::protocol::{
    AllocStatus, NodeFingerprint, PROTOCOL_ATTRIBUTE, Phase, ProxyFacts, StreamChunk,
};
use optimus_common::reason::Exit;
use optimus_common::spec::{RECORDED_IMAGES_ATTRIBUTE, database};
use optimus_common::{AllocId, Bytes, DeploymentId, Reason, Span, Timestamp};
use optimus_control_plane::agent_calls::{AgentCallError, AttachStream};
use optimus_core::deployments::rehearsal;
use optimus_core::observation::Observation;
use optimus_core::state::{Alloc, BackupOutcome, BackupStep, Command, DeploymentStep, Plan};
use optimus_core::{backups, reconciler};
use optimus_host::transport::{self, FrameReader, FrameWriter};

use crate::support::{NODE, TestServer, tls};
use crate::users::start_upgraded;

/// The leader's clock runs ahead by each of these, which ends short waits and no deadline.
const CLOCK_LEADS: [Span; 3] = [Span::secs(0), Span::secs(30), Span::secs(90)];
/// Maximum number of passes until nothing is left to do.
const PASSES_MAX: usize = 100;

/// A server whose node runs containers and databases.
pub struct Cluster {
    pub server: TestServer,
    pub backups_fail: bool,
    /// The report of every rehearsal in `prod`. Those in other environments find nothing.
    pub rehearsal: RehearsalReport,
    is_memory_full: bool,
}

impl Cluster {
    pub async fn start() -> Self {
        let cluster = Cluster {
            server: start_upgraded().await,
            backups_fail: false,
            rehearsal: RehearsalReport::default(),
            is_memory_full: false,
        };
        let mut facts = cluster.node_facts();
        facts.drivers.push("container".into());
        facts.proxy = Some(ProxyFacts {
            service_names: true,
            ..ProxyFacts::default()
        });
        for (name, value) in [
            (PROTOCOL_ATTRIBUTE, "99"),
            (RECORDED_IMAGES_ATTRIBUTE, "1"),
            (optimus_common::spec::COMPOSE_ATTRIBUTE, "1"),
            (database::ATTRIBUTE, "1"),
        ] {
            facts.attributes.insert(name.into(), value.into());
        }
        cluster.propose(Command::NodeUp { node: NODE, facts }).await;
        cluster
    }

    /// Runs the leader and the agent until neither has anything to do.
    pub async fn settle(&self) {
        for lead in CLOCK_LEADS {
            for pass in 0.. {
                assert!(pass < PASSES_MAX, "the cluster does not settle");
                let commands = self.next_commands(self.now() + lead);
                if commands.is_empty() {
                    break;
                }
                for command in commands {
                    self.propose(command).await;
                }
            }
        }
        if self.is_memory_full {
            let used = Gauges::default().with(Gauge::Memory, self.node_facts().memory.0 as f64);
            self.server.telemetry.record(Observation {
                at: self.now(),
                nodes: [(NODE, used)].into(),
                ..Observation::default()
            });
        }
    }

    /// Shrinks the node to what its replicas have reserved, and reports all of that as used.
    pub async fn fill_memory(&mut self) {
        let state = self.server.store.state();
        let running = state.allocs.values().filter(|alloc| alloc.run);
        let reserved =
            running.map(|alloc| state.spec_of(alloc).unwrap().resources.memory_request.0);
        let facts = NodeFingerprint {
            memory: Bytes(reserved.sum()),
            ..self.node_facts()
        };
        self.propose(Command::NodeUp { node: NODE, facts }).await;
        self.is_memory_full = true;
    }

    /// Makes the agent report that a replica has written to `uploads/`. An attach stream needs a real QUIC connection.
    pub async fn write_files(&self, replica: AllocId) {
        let (server_tls, client_tls) = tls();
        let config = transport::server_config(server_tls).unwrap();
        let endpoint =
            transport::server_endpoint(config, ([127, 0, 0, 1], 0).into(), &[0; 32]).unwrap();
        let config = transport::client_config(client_tls).unwrap();
        let connecting = endpoint.connect_with(config, endpoint.local_addr().unwrap(), "localhost");
        let (agent, server) = tokio::join!(connecting.unwrap(), async {
            endpoint.accept().await.unwrap().await
        });
        let (agent, server) = (agent.unwrap(), server.unwrap());
        *self.server.agents.attach.lock() = Some(Box::new(move |attach| {
            let (agent, server) = (agent.clone(), server.clone());
            Box::pin(async move {
                let request = attach.request.decode().unwrap();
                let AttachRequest::UnsavedFiles { data_since, .. } = request else {
                    return Err(AgentCallError::Refused("only files can be listed".into()));
                };
                let paths = Vec::from_iter((attach.alloc == replica).then(|| UnsavedPath {
                    path: "uploads".into(),
                    is_directory: true,
                    files: 3,
                    is_data: data_since.is_some(),
                }));
                let mut output = FrameWriter::new(agent.open_bi().await.unwrap().0);
                for (channel, bytes) in [
                    (channel::OUTPUT, serde_json::to_vec(&paths).unwrap()),
                    (
                        channel::END,
                        serde_json::to_vec(&AttachExit::Code(0)).unwrap(),
                    ),
                ] {
                    output.send(StreamChunk { channel, bytes }).await.unwrap();
                }
                let (send, receive) = server.accept_bi().await.unwrap();
                Ok(AttachStream {
                    to_agent: FrameWriter::new(send),
                    from_agent: FrameReader::new(receive, transport::HELLO_FRAME_MAX),
                })
            })
        }));
    }

    fn next_commands(&self, now: Timestamp) -> Vec<Command> {
        let state = self.server.store.state();
        let new_id = || self.server.store.env.new_id();
        let outcome = reconciler::reconcile(&state, now, &mut || AllocId(new_id()));
        let mut plan: Plan = outcome.plan;
        plan.deployments.extend(rehearsal::due(&state).map(|row| {
            let report = match row.key.environment.as_str() {
                "prod" => Arc::new(self.rehearsal.clone()),
                _ => Arc::default(),
            };
            DeploymentStep::Rehearsed { id: row.id, report }
        }));
        let mut commands = outcome.commands;
        commands.extend((!plan.is_empty()).then_some(Command::Plan(plan)));

        let decision = backups::decide(&state, self.now(), &mut || DeploymentId(new_id()));
        let results = decision.work.into_iter().map(|(key, run)| {
            let outcome = match self.backups_fail {
                true => Err("the destination is full".into()),
                false => Ok(BackupOutcome::default()),
            };
            let (number, start) = (run.number, None);
            (
                key,
                BackupStep::End {
                    number,
                    outcome,
                    start,
                },
            )
        });
        let steps = decision.steps.into_iter().chain(results);
        commands.extend(steps.map(|(key, step)| Command::Backup { key, step }));

        let allocs = state.allocs.values();
        let statuses = Vec::from_iter(allocs.filter_map(|alloc| next_status(alloc, self.now())));
        commands.extend((!statuses.is_empty()).then_some(Command::Report {
            node: NODE,
            statuses,
            gone: vec![],
        }));
        commands
    }

    fn node_facts(&self) -> NodeFingerprint {
        NodeFingerprint::clone(&self.server.store.state().nodes[&NODE].facts)
    }

    fn now(&self) -> Timestamp {
        self.server.store.env.clock.now()
    }

    async fn propose(&self, command: Command) {
        self.server.store.propose(command).await.unwrap();
    }
}

/// Every replica becomes ready at once, and every release command succeeds.
fn next_status(alloc: &Alloc, now: Timestamp) -> Option<AllocStatus> {
    let is_ready = alloc.run && !alloc.is_release_step();
    let exit = Exit {
        code: Some(0),
        signal: None,
        oom: None,
        at: now,
        ran_for: Span(5),
    };
    let has_changed = !alloc.has_ended() && !(is_ready && alloc.is_ready());
    has_changed.then(|| AllocStatus {
        seq: alloc.status.as_ref().map_or(1, |status| status.seq + 1),
        phase: if is_ready {
            Phase::Running
        } else {
            Phase::Stopped
        },
        ready: is_ready,
        ready_since: is_ready.then_some(now),
        started_at: Some(now),
        reason: (alloc.run && !is_ready).then_some(Reason::Exited { exit }),
        ..AllocStatus::unknown(alloc.id)
    })
}
