//! Tests of the control plane's decisions against model agents that either comply or fail as scripted.
#![cfg(test)]
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::ids::RequestId;
use optimus_common::join_token::Role;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, NodeFingerprint, Phase};
use optimus_common::reason::Exit;
use optimus_common::spec::*;
use optimus_common::{
    AllocId, Bytes, ClusterId, DeploymentId, Millicores, Name, NodeId, Reason, Span, Timestamp,
    TokenId, WorkloadKey,
};
use optimus_core::deployments::{LeaderObservations, PrefetchTask};
use optimus_core::reconciler::{self, WorkloadTracker};
use optimus_core::state::*;
use optimus_insight::view;

mod alert_defaults;
mod alert_recovery;
mod alerts;
mod artifacts;
mod attached_backups;
mod automatic_volumes;
mod backup_destinations;
mod backup_failures;
mod backup_rescan;
mod backups;
mod blame;
mod bucket;
mod build_variables;
mod builds;
mod ca_rotation;
mod changes;
mod clocks;
mod council;
mod crash_loops;
mod crons;
mod daemons_and_jobs;
mod data_history;
mod database_defaults;
mod databases;
mod default_backups;
mod deployment_alerts;
mod deployments;
mod diagnosis;
mod dns_records;
mod domains;
mod drains;
mod event_repeats;
mod failed_checks;
mod failover;
mod first_requests;
mod fleet;
mod full_nodes;
mod host_owners;
mod host_ports;
mod host_security;
mod impact;
mod local_data;
mod log_alerts;
mod maintenance;
mod move_recovery;
mod needs;
mod new_databases;
mod node_faults;
mod outdated_files;
mod overload;
mod overrides;
mod php_servers;
mod pipelines;
mod prefetch;
mod problems;
mod promotions;
mod properties;
mod protection;
mod recorded_images;
mod rehearsals;
mod release_checks;
mod release_step;
mod removed_names;
mod replication;
mod restores;
mod retention_journeys;
mod rollouts;
mod routing;
mod secrets;
mod stack_updates;
mod stacks;
mod standby_monitor;
mod unprotected;
mod users;
mod verdicts;
mod volume_removals;
mod volume_seeds;

fn id(n: u128) -> uuid::Uuid {
    uuid::Uuid::from_u128(n)
}

fn key(name: &str) -> WorkloadKey {
    let name_of = |n: &str| Name::new(n).unwrap();
    WorkloadKey {
        project: name_of("shop"),
        environment: name_of("dev"),
        workload: name_of(name),
    }
}

fn spec() -> WorkloadSpec {
    WorkloadSpec {
        kind: Kind::Service,
        driver: Driver::Process,
        run: CommandLine::Argv(vec!["app".into()]),
        dir: None,
        artifact: None,
        env: BTreeMap::new(),
        user: None,
        replicas: Some(3),
        ports: vec![Port {
            name: Name::new("http").unwrap(),
            fixed: None,
        }],
        resources: Resources {
            cpu: Millicores(500),
            cpu_request: None,
            memory_request: Bytes::mib(64),
            memory_limit: Bytes::mib(64),
            pids: 100,
            io: Default::default(),
        },
        health: Health {
            readiness: None,
            liveness: None,
        },
        restart: Restart {
            delay: Span::secs(1),
            delay_max: Span::secs(60),
            reset_after: Span::secs(60),
            when: Default::default(),
        },
        stop: Stop {
            signal: "TERM".into(),
            grace: Span::secs(10),
        },
        update: UpdatePolicy {
            deadline: Span::secs(60),
            ..UpdatePolicy::default()
        },
        logs: Logs {
            size: Bytes::mib(1),
            age: None,
            mask: true,
        },
        secrets: vec![],
        secret_values: Default::default(),
        database: None,
        generated_secrets: Default::default(),
        bindings: Default::default(),
        labels: BTreeMap::new(),
        placement: Default::default(),
        schedule: None,
        timeout: None,
        disconnect: None,
        runs: None,
        build: None,
        runtime: Default::default(),
        backup: None,
        monitoring: Default::default(),
        autoscale: None,
        network: Default::default(),
    }
}

/// The scripted behaviour of a replica after it is placed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Behaviour {
    Ready,
    NeverReady,
    Crashes,
    PortTaken,
}

/// A control plane with model agents.
struct World {
    state: State,
    now: Timestamp,
    ids: u128,
    seq: u64,
    /// Behaviour by release. The default is `Ready`.
    behaviour: BTreeMap<u64, Behaviour>,
    /// Exit code of release commands. `None` keeps them running.
    release_command_exit: Option<i32>,
    log: Vec<(u64, Proposal)>,
    observations: LeaderObservations,
    tracker: WorkloadTracker,
    /// Prefetch requests of the last pass.
    prefetches: Vec<PrefetchTask>,
}

impl World {
    fn new(nodes: usize) -> Self {
        Self::at_version(nodes, LEVEL)
    }

    fn at_version(nodes: usize, version: u32) -> Self {
        let mut world = World {
            state: State::default(),
            now: Timestamp(1_000_000),
            ids: 0,
            seq: 0,
            behaviour: BTreeMap::new(),
            release_command_exit: Some(0),
            log: vec![],
            observations: LeaderObservations::default(),
            tracker: WorkloadTracker::self_checking(),
            prefetches: vec![],
        };
        world.apply(Command::CreateCluster {
            id: ClusterId(id(1)),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        });
        let server = ServerFacts {
            name: "s".into(),
            address: "h:1".into(),
            api: "h:2".into(),
            version: "1".into(),
            level: LEVEL,
        };
        world.apply(Command::AdmitServer {
            token: None,
            server,
            key_fingerprint: vec![1],
        });
        world.apply(Command::RaiseVersion { to: version });
        let token = TokenId(id(2));
        let expires_at = world.now + Span::secs(60);
        world.apply(Command::CreateToken {
            id: token,
            secret_hash: vec![],
            expires_at,
            uses: nodes as u32,
            role: Role::Agent,
        });
        for n in 0..nodes {
            let node = NodeId(id(100 + n as u128));
            let name = format!("host-{n}");
            let certificate_expires_at = expires_at;
            world.apply(Command::AdmitNode {
                token,
                node,
                name: name.clone(),
                key_fingerprint: vec![],
                certificate_expires_at,
            });
            world.apply(Command::NodeUp {
                node,
                facts: facts(&name),
            });
        }
        world
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        self.propose(Proposal {
            at: self.now,
            request: None,
            command,
        })
    }

    fn propose(&mut self, proposal: Proposal) -> ApplyResult {
        let index = self.state.index + 1;
        self.log.push((index, proposal.clone()));
        self.state.apply(index, proposal)
    }

    fn next_id(&mut self) -> uuid::Uuid {
        self.ids += 1;
        id(1_000_000 + self.ids)
    }

    fn deploy(&mut self, name: &str, spec: WorkloadSpec) -> ApplyResult {
        let deployment = DeploymentId(self.next_id());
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

    /// Runs one reconcile pass. Returns whether it produced a plan.
    fn reconcile(&mut self) -> bool {
        let mut ids = self.ids;
        let state = Arc::new(self.state.clone());
        let outcome = reconciler::reconcile_incremental(
            &mut self.tracker,
            &state,
            &self.observations,
            self.now,
            &mut || {
                ids += 1;
                AllocId(id(1_000_000 + ids))
            },
        );
        self.ids = ids;
        self.prefetches = outcome.fetch;
        if outcome.plan.is_empty() {
            return false;
        }
        self.apply(Command::Plan(outcome.plan));
        true
    }

    /// Lets every agent report once. Returns whether any had something to report.
    fn step_agents(&mut self) -> bool {
        let mut any = false;
        let nodes: Vec<NodeId> = self
            .state
            .nodes
            .values()
            .filter(|n| n.up)
            .map(|n| n.id)
            .collect();
        for node in nodes {
            let allocs: Vec<Arc<Alloc>> = self
                .state
                .allocs_on(node)
                .filter(|a| !a.has_ended())
                .cloned()
                .collect();
            let statuses: Vec<AllocStatus> =
                allocs.iter().filter_map(|a| self.next_status(a)).collect();
            if !statuses.is_empty() {
                any = true;
                self.apply(Command::Report {
                    node,
                    statuses,
                    gone: vec![],
                });
            }
        }
        any
    }

    fn next_status(&mut self, alloc: &Alloc) -> Option<AllocStatus> {
        let behaviour = self
            .behaviour
            .get(&alloc.release)
            .copied()
            .unwrap_or(Behaviour::Ready);
        let old = alloc.status.as_deref();
        if alloc.is_release_step() {
            return self.next_release_command_status(alloc);
        }
        let (phase, ready, restarts, reason) = match (alloc.run, behaviour) {
            (false, _) => (Phase::Stopped, false, 0, None),
            (true, Behaviour::Ready) => (Phase::Running, true, 0, None),
            (true, Behaviour::NeverReady) => {
                let reason = Reason::NotReady {
                    probe: "GET /".into(),
                    last: "refused".into(),
                    listening: vec![],
                    port: None,
                };
                (Phase::Running, false, 0, Some(reason))
            }
            (true, Behaviour::Crashes) => {
                let exit = Exit {
                    code: Some(1),
                    signal: None,
                    oom: None,
                    at: self.now,
                    ran_for: Span(5),
                };
                (
                    Phase::Backoff,
                    false,
                    old.map_or(0, |s| s.restarts + 1),
                    Some(Reason::Exited { exit }),
                )
            }
            (true, Behaviour::PortTaken) => (
                Phase::Failed,
                false,
                0,
                Some(Reason::PortTaken {
                    port: alloc.ports[0].1,
                    holder: Some("nginx (pid 1)".into()),
                }),
            ),
        };
        if behaviour != Behaviour::Crashes
            && old.is_some_and(|s| s.phase == phase && s.ready == ready)
        {
            return None;
        }
        self.seq += 1;
        let ready_since = ready.then_some(self.now);
        Some(AllocStatus {
            id: alloc.id,
            seq: self.seq,
            phase,
            ready,
            ready_since,
            reason,
            restarts,
            pid: ready.then_some(7),
            started_at: ready.then_some(self.now),
            last_exit: None,
            unenforced: vec![],
            last_lines: vec![],
            limits: None,
            volumes: vec![],
            child_oom_kills: None,
            uncovered_volumes: vec![],
            answer: None,
            killed_after: None,
            kept_data: false,
            full_host: None,
            image: None,
        })
    }

    fn next_release_command_status(&mut self, alloc: &Alloc) -> Option<AllocStatus> {
        let exit = |code| Exit {
            code: Some(code),
            signal: None,
            oom: None,
            at: self.now,
            ran_for: Span(5),
        };
        let (phase, reason) = match (
            alloc.phase().is_terminal(),
            alloc.run,
            self.release_command_exit,
        ) {
            (true, ..) => return None,
            (_, false, _) => (Phase::Stopped, Some(Reason::StopRequested)),
            (.., None) if alloc.phase() == Phase::Running => return None,
            (.., None) => (Phase::Running, None),
            (.., Some(0)) => (Phase::Stopped, Some(Reason::Exited { exit: exit(0) })),
            (.., Some(code)) => (Phase::Failed, Some(Reason::Exited { exit: exit(code) })),
        };
        self.seq += 1;
        let last_lines = if phase == Phase::Failed {
            vec!["no such table".into()]
        } else {
            vec![]
        };
        Some(AllocStatus {
            seq: self.seq,
            phase,
            reason,
            last_lines,
            ..AllocStatus::unknown(alloc.id)
        })
    }

    /// Advances the clock by `seconds`, running the leader and the agents to quiescence in each second.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for _ in 0..50 {
                let decided = self.reconcile();
                if !(self.step_agents() | decided) {
                    break;
                }
            }
            self.now = self.now + Span::secs(1);
        }
    }

    fn replicas(&self, name: &str) -> Vec<Arc<Alloc>> {
        let mut copies: Vec<Arc<Alloc>> = self
            .state
            .allocs_of(&key(name))
            .filter(|a| a.run)
            .cloned()
            .collect();
        copies.sort_by_key(|a| a.index);
        copies
    }

    fn ready(&self, name: &str) -> usize {
        self.replicas(name).iter().filter(|a| a.is_ready()).count()
    }

    fn deployment(&self, name: &str) -> Deployment {
        let id = self.state.workload(&key(name)).unwrap().deployment.unwrap();
        Deployment::clone(&self.state.deployments[&id])
    }
}

fn facts(name: &str) -> NodeFingerprint {
    NodeFingerprint {
        name: name.into(),
        cpu: Millicores(4000),
        memory: Bytes(8 << 30),
        drivers: vec!["process".into()],
        ports: (20_000, 20_099),
        address: "127.0.0.1".into(),
        ..NodeFingerprint::default()
    }
}

#[test]
fn a_first_deploy_places_every_slot_and_succeeds() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    let replicas = world.replicas("web");
    assert_eq!(
        replicas.iter().map(|a| a.index).collect::<Vec<_>>(),
        [0, 1, 2]
    );
    assert_eq!(world.ready("web"), 3);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    let mut ports: Vec<u16> = replicas.iter().map(|a| a.ports[0].1).collect();
    ports.dedup();
    assert_eq!(ports.len(), 3, "each replica must have its own port");
    assert_eq!(
        view::status(
            &optimus_insight::problems::Health::new(&world.state, None, world.now),
            Some(1),
            1,
            1,
            &view::SummaryCache::default(),
            |_| true
        )
        .unwrap()
        .summary,
        "all 3 replicas of 1 workload are ready"
    );
}

#[test]
fn recreated_workload_gets_a_new_id() {
    let mut world = World::new(1);
    let id = |world: &World| world.state.workload(&key("web")).map(|row| row.id());
    world.deploy("web", spec());
    world.run(2);
    let first = id(&world);
    world.deploy("web", spec_version(2));
    world.run(5);
    assert_eq!(id(&world), first);
    world.apply(Command::RemoveWorkload { key: key("web") });
    world.run(5);
    assert_eq!(id(&world), None);
    world.deploy("web", spec());
    assert!(id(&world).is_some() && id(&world) != first);
}

#[test]
fn idle_workloads_are_skipped_until_they_change() {
    let mut world = World::new(1);
    world.behaviour.insert(1, Behaviour::NeverReady);
    for name in ["api", "db", "web"] {
        world.deploy(
            name,
            WorkloadSpec {
                replicas: Some(1),
                ..spec()
            },
        );
    }
    world.run(2);
    while world.reconcile() {}
    let due = |world: &World, now: Timestamp| {
        let state = Arc::new(world.state.clone());
        let rows = world
            .tracker
            .clone()
            .due_workloads(&state, now)
            .into_iter()
            .map(|row| row.key.workload.to_string());
        rows.collect::<Vec<_>>()
    };
    assert_eq!(
        (due(&world, world.now), world.tracker.waiting().count()),
        (vec![], 3)
    );
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("db"),
        replicas: 2,
        deployment,
    });
    assert_eq!(due(&world, world.now), ["db"]);
    assert_eq!(
        due(&world, world.now + Span::secs(1)),
        ["api", "db", "web"],
        "waiting workloads must be rechecked after a second"
    );
    world.apply(Command::NodeDown {
        node: NodeId(id(100)),
    });
    assert_eq!(due(&world, world.now), ["api", "db", "web"]);
}

#[test]
fn panicking_workload_does_not_block_others() {
    let mut world = World::new(0);
    world.deploy("db", spec());
    world.deploy("web", spec());
    while world.reconcile() {}
    let due = |world: &World| {
        let state = Arc::new(world.state.clone());
        let rows = world
            .tracker
            .clone()
            .due_workloads(&state, world.now)
            .into_iter()
            .map(|row| row.key.workload.to_string());
        rows.collect::<Vec<_>>()
    };
    assert_eq!(due(&world), ["db", "web"]);
    assert_eq!(
        world.tracker.quarantine_current(),
        None,
        "a completed pass must leave no workload to quarantine"
    );
    world.tracker.begin_workload(&key("db"));
    assert_eq!(world.tracker.quarantine_current(), Some(key("db")));
    assert_eq!(due(&world), ["web"]);
    world.deploy("db", spec_version(2));
    assert_eq!(
        due(&world),
        ["db", "web"],
        "a changed workload must leave quarantine"
    );
}

#[test]
fn panic_in_node_reconciliation_does_not_block_workloads() {
    let mut world = World::new(1);
    // Rebalancing is due in every pass.
    world.apply(Command::SetRebalance {
        automatic: true,
        moves: 1,
        every: Span::secs(1),
    });
    let reconciles_nodes = |world: &mut World| {
        let state = Arc::new(world.state.clone());
        let mut new_id = || AllocId(id(1));
        let outcome = reconciler::reconcile_incremental(
            &mut world.tracker,
            &state,
            &world.observations,
            world.now,
            &mut new_id,
        );
        !outcome.commands.is_empty()
    };
    assert!(reconciles_nodes(&mut world));
    assert_eq!(world.tracker.quarantine_current(), None);
    assert!(!reconciles_nodes(&mut world));
    world.apply(Command::NodeDown {
        node: NodeId(id(100)),
    });
    assert!(
        reconciles_nodes(&mut world),
        "node reconciliation must be retried after a node changes"
    );
}

#[test]
fn replicas_spread_over_nodes() {
    let mut world = World::new(3);
    world.deploy("web", spec());
    world.run(2);
    let mut nodes: Vec<NodeId> = world.replicas("web").iter().map(|a| a.node).collect();
    nodes.sort();
    nodes.dedup();
    assert_eq!(nodes.len(), 3);
}

#[test]
fn unplaced_replica_reports_reason_per_node() {
    let mut world = World::new(2);
    let mut big = spec();
    big.resources.cpu = Millicores(3000);
    world.deploy("web", big);
    world.run(2);
    assert_eq!(world.ready("web"), 2, "one on each node");
    let workload = world.state.workload(&key("web")).unwrap().clone();
    let reason = reconciler::unplaced_reason(&world.state, &workload, 2, world.now).unwrap();
    assert_eq!(
        reason.to_string(),
        "unschedulable: host-0: insufficient CPU: requested 3 cores, 1 free; host-1: insufficient CPU: requested 3 cores, 1 free"
    );
    // The API shows the reason both while waiting and after the failure.
    assert!(
        view::deployment(&world.state, &world.deployment("web"))
            .reason
            .unwrap()
            .message
            .contains("3 cores")
    );
    world.run(70);
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::Failed);
    assert!(
        deployment
            .reason
            .unwrap()
            .to_string()
            .starts_with("unschedulable: host-0: insufficient CPU")
    );
}

#[test]
fn empty_cluster_reports_no_nodes() {
    let mut world = World::new(0);
    world.deploy("web", spec());
    world.run(1);
    let workload = world.state.workload(&key("web")).unwrap().clone();
    assert_eq!(
        reconciler::unplaced_reason(&world.state, &workload, 0, world.now),
        Some(Reason::NoNodes)
    );
}

#[test]
fn scaling_adds_and_removes_highest_slots() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    for (replicas, slots) in [(5, vec![0, 1, 2, 3, 4]), (2, vec![0, 1]), (0, vec![])] {
        let deployment = DeploymentId(world.next_id());
        world.apply(Command::Scale {
            key: key("web"),
            replicas,
            deployment,
        });
        world.run(2);
        assert_eq!(
            world
                .replicas("web")
                .iter()
                .map(|a| a.index)
                .collect::<Vec<_>>(),
            slots
        );
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    }
}

fn spec_version(n: u32) -> WorkloadSpec {
    WorkloadSpec {
        run: CommandLine::Argv(vec!["app".into(), n.to_string()]),
        ..spec()
    }
}

#[test]
fn update_starts_new_replica_before_stopping_old() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    world.deploy("web", spec_version(2));
    for _ in 0..40 {
        let decided = world.reconcile();
        let running = world
            .state
            .allocs_of(&key("web"))
            .filter(|a| !a.has_ended())
            .count();
        assert!(
            world.ready("web") >= 3,
            "the number of ready replicas must never drop"
        );
        assert!(running <= 3 + 2, "replicas must be replaced one at a time");
        if !(world.step_agents() | decided) {
            break;
        }
    }
    assert!(world.replicas("web").iter().all(|a| a.release == 2));
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn fixed_port_stops_old_replica_first() {
    let mut world = World::new(1);
    let fixed = |n| WorkloadSpec {
        replicas: Some(1),
        ports: vec![Port {
            name: Name::new("http").unwrap(),
            fixed: Some(80),
        }],
        ..spec_version(n)
    };
    world.deploy("web", fixed(1));
    world.run(2);
    world.deploy("web", fixed(2));
    world.run(3);
    let replicas = world.replicas("web");
    assert_eq!(
        (replicas.len(), replicas[0].release, replicas[0].ports[0].1),
        (1, 2, 80)
    );
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn failed_update_rolls_back_and_keeps_old_replicas() {
    for behaviour in [Behaviour::NeverReady, Behaviour::Crashes] {
        let mut world = World::new(1);
        world.deploy("web", spec());
        world.run(2);
        let before: Vec<AllocId> = world.replicas("web").iter().map(|a| a.id).collect();
        world.behaviour.insert(2, behaviour);
        world.deploy("web", spec_version(2));
        world.run(70);
        assert_eq!(
            world
                .replicas("web")
                .iter()
                .map(|a| a.id)
                .collect::<Vec<_>>(),
            before,
            "{behaviour:?}"
        );
        let deployment = world.deployment("web");
        assert_eq!(
            deployment.phase,
            DeploymentPhase::RolledBack,
            "{behaviour:?}"
        );
        let reason = deployment.reason.unwrap();
        match behaviour {
            Behaviour::NeverReady => assert!(
                reason
                    .to_string()
                    .contains("no progress for 1m; web-0: GET / not passing"),
                "{reason}"
            ),
            _ => assert!(matches!(reason, Reason::Exited { .. }), "{reason}"),
        }
        assert_eq!(world.state.workload(&key("web")).unwrap().release, 1);
    }
}

#[test]
fn failed_first_deployment_keeps_replicas_for_inspection() {
    let mut world = World::new(1);
    world.behaviour.insert(1, Behaviour::NeverReady);
    world.deploy("web", spec());
    world.run(70);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Failed);
    assert_eq!(world.replicas("web").len(), 3);
    // Deploying the same file again is a retry, not a no-op.
    world.behaviour.clear();
    assert!(
        matches!(world.deploy("web", spec()), ApplyResult::Deployed { ref deployments, .. } if deployments.len() == 1)
    );
    world.run(5);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn port_conflict_reschedules_replica_and_blocks_port() {
    let mut world = World::new(1);
    let one = WorkloadSpec {
        replicas: Some(1),
        ..spec()
    };
    world.behaviour.insert(1, Behaviour::PortTaken);
    world.deploy("web", one);
    world.reconcile();
    let taken = world.replicas("web")[0].ports[0].1;
    world.step_agents();
    world.behaviour.clear();
    world.run(2);
    assert_ne!(world.replicas("web")[0].ports[0].1, taken);
    assert!(
        world
            .state
            .nodes
            .values()
            .next()
            .unwrap()
            .blocked_ports
            .contains_key(&taken)
    );
    assert_eq!(world.ready("web"), 1);
}

#[test]
fn identical_deploy_is_noop_and_keeps_scaled_count() {
    let mut world = World::new(1);
    let unset = WorkloadSpec {
        replicas: None,
        ..spec()
    };
    world.deploy("web", unset.clone());
    world.run(2);
    assert_eq!(world.ready("web"), 1);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("web"),
        replicas: 4,
        deployment,
    });
    world.run(2);
    assert!(
        matches!(world.deploy("web", unset.clone()), ApplyResult::Deployed { ref unchanged, .. } if unchanged.len() == 1)
    );
    world.deploy(
        "web",
        WorkloadSpec {
            replicas: None,
            ..spec_version(9)
        },
    );
    world.run(9);
    assert_eq!(
        world.ready("web"),
        4,
        "the scaled replica count must be kept if the file sets none"
    );
}

#[test]
fn restart_stop_and_remove_take_effect() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    let before: Vec<AllocId> = world.replicas("web").iter().map(|a| a.id).collect();
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.run(5);
    assert!(
        world
            .replicas("web")
            .iter()
            .all(|a| !before.contains(&a.id) && a.release == 2)
    );
    world.apply(Command::StopWorkload { key: key("web") });
    world.run(2);
    assert!(world.replicas("web").is_empty());
    assert!(world.state.workload(&key("web")).unwrap().stopped);
    world.deploy("web", spec());
    world.run(5);
    assert_eq!(world.ready("web"), 3);
    world.apply(Command::RemoveWorkload { key: key("web") });
    assert!(matches!(
        world.deploy("web", spec()),
        ApplyResult::Refused(CommandError::BeingRemoved(_))
    ));
    world.run(3);
    assert!(
        world.state.workloads.is_empty()
            && world.state.allocs.is_empty()
            && world.state.releases.is_empty()
    );
}

#[test]
fn replicas_of_lost_node_are_replaced() {
    let mut world = World::new(2);
    world.deploy(
        "web",
        WorkloadSpec {
            replicas: Some(2),
            ..spec()
        },
    );
    world.run(2);
    let lost = world.replicas("web")[0].node;
    world.apply(Command::NodeDown { node: lost });
    world.run(2);
    let elsewhere = world
        .replicas("web")
        .iter()
        .filter(|a| a.node != lost && a.is_ready())
        .count();
    assert_eq!(elsewhere, 2);
    // When the node returns, each slot keeps one replica.
    let name = world.state.nodes[&lost].facts.name.clone();
    world.apply(Command::NodeUp {
        node: lost,
        facts: facts(&name),
    });
    world.run(3);
    assert_eq!(world.replicas("web").len(), 2);
}

#[test]
fn lost_replicas_stay_without_another_node() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    let before: Vec<AllocId> = world.replicas("web").iter().map(|a| a.id).collect();
    let node = world.replicas("web")[0].node;
    world.apply(Command::NodeDown { node });
    world.run(5);
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| a.id)
            .collect::<Vec<_>>(),
        before
    );
    let shown = view::allocation(&world.state, &world.replicas("web")[0]);
    assert_eq!(
        (shown.current, shown.reason.unwrap().code.as_str()),
        (false, "OPT-2004")
    );
}

#[test]
fn a_retried_request_has_one_effect() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    let restart = |world: &mut World, digest: u8| {
        let deployment = DeploymentId(world.next_id());
        let at = world.now;
        let request = Some((RequestId(id(77)), vec![digest]));
        world.propose(Proposal {
            at,
            request,
            command: Command::Restart {
                key: key("web"),
                deployment,
            },
        })
    };
    let first = restart(&mut world, 1);
    assert_eq!(restart(&mut world, 1), first);
    assert_eq!(world.state.workload(&key("web")).unwrap().release, 2);
    assert_eq!(
        restart(&mut world, 2),
        ApplyResult::Refused(CommandError::RequestReused)
    );
}

/// The number of stored results is bounded, and the oldest are evicted. They are part of the state, so they survive a
/// snapshot.
#[test]
fn results_are_kept_for_newest_requests() {
    let mut world = World::new(1);
    world.deploy("web", spec());
    world.run(2);
    let restart = |world: &mut World| {
        let at = world.now;
        let deployment = DeploymentId(world.next_id());
        let request = Some((RequestId(id(77)), vec![1]));
        world.propose(Proposal {
            at,
            request,
            command: Command::Restart {
                key: key("web"),
                deployment,
            },
        })
    };
    let first = restart(&mut world);
    for n in 1..REQUESTS_KEPT {
        let at = world.now;
        let request = Some((RequestId(id(100_000 + n as u128)), vec![]));
        world.propose(Proposal {
            at,
            request,
            command: Command::RevokeToken { id: TokenId(id(1)) },
        });
    }
    assert_eq!(world.state.requests.len(), REQUESTS_KEPT);
    world.state = State::from_bytes(&world.state.to_bytes()).unwrap();
    assert_eq!(restart(&mut world), first);
    let at = world.now;
    let request = Some((RequestId(id(99)), vec![]));
    world.propose(Proposal {
        at,
        request,
        command: Command::RevokeToken { id: TokenId(id(1)) },
    });
    assert_eq!(world.state.requests.len(), REQUESTS_KEPT);
    assert_ne!(
        restart(&mut world),
        first,
        "the oldest result must be evicted"
    );
}

/// Evicting a result before its day is over would let a retry take effect twice.
#[test]
fn idempotency_keys_last_a_day_and_are_limited_per_sender() {
    let mut world = World::new(0);
    let send = |world: &mut World, sender: &str, key: &str| {
        let request = Some((idempotent_request_id(sender, key), vec![]));
        world.propose(Proposal {
            at: world.now,
            request,
            command: Command::RevokeToken { id: TokenId(id(1)) },
        })
    };
    let first = send(&mut world, "busy", "0");
    for n in 1..IDEMPOTENCY_KEYS_PER_SENDER_MAX {
        send(&mut world, "busy", &n.to_string());
    }
    assert_eq!(
        send(&mut world, "busy", "one more"),
        ApplyResult::Refused(CommandError::TooManyIdempotencyKeys)
    );
    assert_eq!(
        send(&mut world, "busy", "0"),
        first,
        "the oldest key must still return its result"
    );
    assert_ne!(
        send(&mut world, "other", "0"),
        ApplyResult::Refused(CommandError::TooManyIdempotencyKeys)
    );
    world.state = State::from_bytes(&world.state.to_bytes()).unwrap();
    assert_eq!(
        send(&mut world, "busy", "one more"),
        ApplyResult::Refused(CommandError::TooManyIdempotencyKeys),
        "the limit must survive a snapshot"
    );
    world.now = world.now + REQUEST_KEPT_FOR;
    assert_ne!(
        send(&mut world, "busy", "one more"),
        ApplyResult::Refused(CommandError::TooManyIdempotencyKeys)
    );
}

#[test]
fn tokens_expire_and_are_used_up() {
    let mut world = World::new(0);
    let token = TokenId(id(5));
    let at = world.now;
    world.apply(Command::CreateToken {
        id: token,
        secret_hash: vec![],
        expires_at: at + Span::secs(10),
        uses: 1,
        role: Role::Agent,
    });
    let admit = |world: &mut World, node: u128| {
        let node = NodeId(id(node));
        let certificate_expires_at = world.now;
        world.apply(Command::AdmitNode {
            token,
            node,
            name: "h".into(),
            key_fingerprint: vec![],
            certificate_expires_at,
        })
    };
    assert!(matches!(admit(&mut world, 1), ApplyResult::Done { .. }));
    assert_eq!(
        admit(&mut world, 2),
        ApplyResult::Refused(CommandError::TokenUsedUp)
    );
    world.apply(Command::CreateToken {
        id: TokenId(id(6)),
        secret_hash: vec![],
        expires_at: at + Span::secs(10),
        uses: 1,
        role: Role::Agent,
    });
    world.now = world.now + Span::secs(11);
    let late = Command::AdmitNode {
        token: TokenId(id(6)),
        node: NodeId(id(3)),
        name: "h".into(),
        key_fingerprint: vec![],
        certificate_expires_at: at,
    };
    assert_eq!(
        world.apply(late),
        ApplyResult::Refused(CommandError::TokenExpired)
    );
}

#[test]
fn old_and_foreign_reports_are_ignored() {
    let mut world = World::new(2);
    world.deploy(
        "web",
        WorkloadSpec {
            replicas: Some(1),
            ..spec()
        },
    );
    world.run(2);
    let replica = world.replicas("web")[0].clone();
    let mut old = AllocStatus::clone(replica.status.as_ref().unwrap());
    old.ready = false;
    assert!(matches!(
        world.apply(Command::Report {
            node: replica.node,
            statuses: vec![old.clone()],
            gone: vec![]
        }),
        ApplyResult::Unchanged { .. }
    ));
    old.seq += 1;
    let other = world
        .state
        .nodes
        .keys()
        .copied()
        .find(|n| *n != replica.node)
        .unwrap();
    assert!(matches!(
        world.apply(Command::Report {
            node: other,
            statuses: vec![old],
            gone: vec![replica.id]
        }),
        ApplyResult::Unchanged { .. }
    ));
    assert!(world.replicas("web")[0].is_ready());
}

#[test]
fn events_of_one_index_are_numbered() {
    let mut world = World::new(1);
    let at = world.now;
    for n in 0..2 {
        let deployment = DeploymentId(id(50 + n));
        let items = vec![DeployItem {
            key: key(&format!("w{n}")),
            spec: Arc::new(spec()),
            source: None,
            file: None,
            deployment,
            provenance: Default::default(),
        }];
        world.state.apply(
            99,
            Proposal {
                at,
                request: None,
                command: Command::Deploy { items },
            },
        );
    }
    let keys: Vec<(u64, u32)> = world
        .state
        .events
        .keys()
        .copied()
        .filter(|(index, _)| *index == 99)
        .collect();
    assert_eq!(keys, [(99, 0), (99, 1)]);
}

#[test]
fn oom_kill_is_reported_despite_immediate_restart() {
    let mut world = World::new(1);
    world.deploy(
        "web",
        WorkloadSpec {
            replicas: Some(1),
            ..spec()
        },
    );
    world.run(2);
    let replica = world.replicas("web")[0].clone();
    let oom = Some(optimus_common::reason::Oom {
        limit: Bytes::mib(64),
        peak: Bytes::mib(64),
        kills: 1,
        by_host: false,
    });
    let exit = Exit {
        code: None,
        signal: Some(9),
        oom,
        at: world.now,
        ran_for: Span::secs(3),
    };
    let old = AllocStatus::clone(replica.status.as_ref().unwrap());
    // One report covers both the exit and the restart.
    let status = AllocStatus {
        seq: old.seq + 1,
        last_exit: Some(exit),
        ready: false,
        reason: Some(Reason::Starting),
        restarts: 1,
        ..old
    };
    world.apply(Command::Report {
        node: replica.node,
        statuses: vec![status],
        gone: vec![],
    });
    let events: Vec<String> = world
        .state
        .events
        .values()
        .filter(|e| e.kind == EventKind::ReplicaExited)
        .map(|e| e.render_message())
        .collect();
    assert_eq!(
        events,
        ["out of memory: killed at its limit of 64 MiB (peak 64 MiB) after 3s"]
    );
    // The explanation also shows it until the replica is ready again.
    let summary =
        view::explain_allocation(&world.state, &world.replicas("web")[0], world.now).summary;
    assert!(summary.ends_with(&events[0]), "{summary}");
}

#[test]
fn future_timestamps_from_skewed_leader_are_not_awaited() {
    let mut world = World::new(1);
    let correct_time = world.now;
    world.now = correct_time + Span::secs(3600);
    world.deploy("web", spec());
    world.reconcile();
    world.step_agents();
    assert!(
        world
            .state
            .allocs
            .values()
            .all(|a| a.status.as_ref().unwrap().ready_since > Some(correct_time))
    );
    let failures = SlotFailures {
        release: 1,
        count: 4,
        last_at: world.now,
        nodes: vec![],
        other: None,
    };
    world.state.failures.insert((key("web"), 2), failures);
    world.now = correct_time;
    world.run(2);
    assert_eq!(world.ready("web"), 3);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn server_joins_once_per_token_and_ids_are_not_reused() {
    let mut state = State::default();
    let at = Timestamp(1_000);
    let mut index = 0;
    let mut apply = |state: &mut State, command| {
        index += 1;
        state.apply(
            index,
            Proposal {
                at,
                request: None,
                command,
            },
        )
    };
    let facts = |level| ServerFacts {
        name: "s".into(),
        address: "h:1".into(),
        api: "h:2".into(),
        version: "1".into(),
        level,
    };
    apply(
        &mut state,
        Command::CreateCluster {
            id: ClusterId(id(1)),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        },
    );
    let admit = |token, key: u8, level| Command::AdmitServer {
        token,
        server: facts(level),
        key_fingerprint: vec![key],
    };
    assert!(matches!(
        apply(&mut state, admit(None, 1, 2)),
        ApplyResult::Done { .. }
    ));
    assert!(
        matches!(
            apply(&mut state, admit(None, 1, 2)),
            ApplyResult::Unchanged { .. }
        ),
        "a retry"
    );
    assert_eq!(
        apply(&mut state, admit(None, 2, 2)),
        ApplyResult::Refused(CommandError::TokenUnknown),
        "only the first server may join without a token"
    );

    let servers = TokenId(id(2));
    let agents = TokenId(id(3));
    for (id, role) in [(servers, Role::Server), (agents, Role::Agent)] {
        apply(
            &mut state,
            Command::CreateToken {
                id,
                secret_hash: vec![],
                expires_at: at + Span::secs(10),
                uses: 2,
                role,
            },
        );
    }
    let wrong = CommandError::TokenRole {
        is: Role::Agent,
        wanted: Role::Server,
    };
    assert_eq!(
        apply(&mut state, admit(Some(agents), 2, 2)),
        ApplyResult::Refused(wrong)
    );
    let node = Command::AdmitNode {
        token: servers,
        node: NodeId(id(9)),
        name: "n".into(),
        key_fingerprint: vec![9],
        certificate_expires_at: at,
    };
    assert!(
        matches!(
            apply(&mut state, node),
            ApplyResult::Refused(CommandError::TokenRole { .. })
        ),
        "a server token must not admit a node"
    );
    assert!(matches!(
        apply(&mut state, admit(Some(servers), 2, 2)),
        ApplyResult::Done { .. }
    ));
    assert!(
        matches!(
            apply(&mut state, admit(Some(servers), 2, 2)),
            ApplyResult::Unchanged { .. }
        ),
        "a retry must not consume another use of the token"
    );
    let second = *state.servers.keys().max().unwrap();

    // The version is raised only to what all servers support, and newer commands are rejected until then.
    assert!(matches!(
        apply(&mut state, Command::RemoveServer { id: second }),
        ApplyResult::Refused(CommandError::ClusterVersionTooLow { .. })
    ));
    assert!(matches!(
        apply(&mut state, Command::RaiseVersion { to: 3 }),
        ApplyResult::Unchanged { .. }
    ));
    assert!(matches!(
        apply(&mut state, Command::RaiseVersion { to: 2 }),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(
        apply(&mut state, admit(Some(servers), 3, 1)),
        ApplyResult::Refused(CommandError::ServerTooOld {
            cluster: 2,
            server: 1
        })
    ));

    assert!(
        matches!(
            apply(&mut state, Command::ForgetServer { id: second }),
            ApplyResult::Unchanged { .. }
        ),
        "a server that is not leaving must not be forgotten"
    );
    assert!(matches!(
        apply(&mut state, Command::RemoveServer { id: second }),
        ApplyResult::Done { .. }
    ));
    assert_eq!(
        apply(&mut state, Command::RemoveServer { id: 1 }),
        ApplyResult::Refused(CommandError::LastServer(1))
    );
    assert!(matches!(
        apply(&mut state, Command::ForgetServer { id: second }),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(
        apply(&mut state, admit(Some(servers), 3, 2)),
        ApplyResult::Done { .. }
    ));
    assert!(*state.servers.keys().max().unwrap() > second);
    assert_eq!(state.servers.len(), 2);
}

#[test]
fn returned_node_does_not_block_another_slot() {
    let mut world = World::new(2);
    let fixed = |n, replicas| WorkloadSpec {
        replicas: Some(replicas),
        ports: vec![Port {
            name: Name::new("http").unwrap(),
            fixed: Some(80),
        }],
        ..spec_version(n)
    };
    world.deploy("db", fixed(1, 1));
    world.run(2);
    let node = world.replicas("db")[0].node;
    let name = world.state.nodes[&node].facts.name.clone();
    world.apply(Command::NodeDown { node });
    world.deploy("db", fixed(2, 1));
    world.reconcile();
    assert_eq!(
        world.replicas("db").len(),
        2,
        "the replica on the down node must remain beside its replacement"
    );
    // The node returns just as a new release needs a second replica, so slot 0 holds the port on both nodes.
    world.apply(Command::NodeUp {
        node,
        facts: facts(&name),
    });
    world.deploy("db", fixed(3, 2));
    world.run(30);
    let replicas = world.replicas("db");
    assert_eq!(
        replicas
            .iter()
            .map(|a| (a.index, a.release, a.is_ready()))
            .collect::<Vec<_>>(),
        [(0, 3, true), (1, 3, true)]
    );
    assert_eq!(world.deployment("db").phase, DeploymentPhase::Succeeded);
}

#[test]
fn restored_cluster_tracks_unknown_allocs_until_resumed() {
    let mut world = World::new(1);
    let node = *world.state.nodes.keys().next().unwrap();
    let report = |phase| {
        let mut status = AllocStatus::unknown(AllocId(id(77)));
        status.phase = phase;
        Command::Report {
            node,
            statuses: vec![status],
            gone: vec![],
        }
    };
    assert!(matches!(
        world.apply(report(Phase::Running)),
        ApplyResult::Unchanged { .. }
    ));
    world.state.cluster.as_mut().unwrap().recovery_hold = Some(RecoveryHold::default());
    let unknown_allocs = |world: &World| {
        world
            .state
            .cluster
            .as_ref()
            .unwrap()
            .recovery_hold
            .as_ref()
            .map(|hold| hold.unknown_allocs.len())
    };
    for (phase, count) in [
        (Phase::Running, 1),
        (Phase::Running, 1),
        (Phase::Stopped, 0),
    ] {
        world.apply(report(phase));
        assert_eq!(unknown_allocs(&world), Some(count));
    }
    assert!(
        view::status(
            &optimus_insight::problems::Health::new(&world.state, None, world.now),
            Some(1),
            1,
            1,
            &view::SummaryCache::default(),
            |_| true
        )
        .unwrap()
        .summary
        .contains("optimus cluster resume")
    );
    world.apply(Command::ResumeCluster);
    assert_eq!(
        (unknown_allocs(&world), world.state.is_in_recovery_hold()),
        (None, false)
    );
}

#[test]
fn last_seen_has_ten_second_resolution() {
    let world = World::new(1);
    let row = world.state.nodes.values().next().unwrap();
    let at = |ms| view::node(&world.state, row, Timestamp(ms));
    assert_eq!(at(2_000_000), at(2_009_999));
    assert_eq!(at(2_010_000).last_seen, Timestamp(2_010_000));
}
