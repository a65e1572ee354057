//! Placement around faults of single nodes, such as a full disk or a taken port.

use optimus_common::protocol::NodeCondition;
use optimus_common::reason::InfeasibleReason;

use super::*;

fn host(n: usize) -> NodeId {
    NodeId(id(100 + n as u128))
}

fn report_conditions(world: &mut World, n: usize, kinds: &[&str]) {
    let conditions = kinds
        .iter()
        .map(|kind| NodeCondition {
            kind: (*kind).to_owned(),
            message: (*kind).to_owned(),
        })
        .collect();
    world.apply(Command::NodeUp {
        node: host(n),
        facts: NodeFingerprint {
            conditions,
            ..facts(&format!("host-{n}"))
        },
    });
}

fn one_replica() -> WorkloadSpec {
    WorkloadSpec {
        replicas: Some(1),
        ports: vec![Port {
            name: Name::new("http").unwrap(),
            fixed: Some(8080),
        }],
        ..spec()
    }
}

fn port_taken() -> Reason {
    Reason::PortTaken {
        port: 8080,
        holder: None,
    }
}

/// Runs the cluster with agents that keep retrying, as real ones do, on the `faulty` nodes. Returns the nodes of all new
/// allocations in order.
fn run_with_fault(
    world: &mut World,
    seconds: u64,
    faulty: &[NodeId],
    fault: &Reason,
) -> Vec<NodeId> {
    let mut placed = vec![];
    for _ in 0..seconds {
        world.reconcile();
        let allocs: Vec<Arc<Alloc>> = world
            .state
            .allocs_of(&key("web"))
            .filter(|a| !a.has_ended())
            .cloned()
            .collect();
        for alloc in allocs {
            placed.extend(alloc.status.is_none().then_some(alloc.node));
            let status = if alloc.run && faulty.contains(&alloc.node) {
                world.seq += 1;
                let restarts = alloc.status.as_ref().map_or(1, |s| s.restarts + 1);
                let reason = Some(fault.clone());
                Some(AllocStatus {
                    seq: world.seq,
                    phase: Phase::Backoff,
                    restarts,
                    reason,
                    ..AllocStatus::unknown(alloc.id)
                })
            } else {
                world.next_status(&alloc)
            };
            world.apply(Command::Report {
                node: alloc.node,
                statuses: status.into_iter().collect(),
                gone: vec![],
            });
        }
        world.now = world.now + Span::secs(1);
    }
    placed
}

#[test]
fn node_with_a_full_disk_gets_no_replicas_until_space_returns() {
    let mut world = World::new(2);
    report_conditions(&mut world, 0, &["disk_low", "engine_down"]);
    report_conditions(&mut world, 1, &["disk_full"]);
    world.deploy(
        "web",
        WorkloadSpec {
            replicas: Some(2),
            ..one_replica()
        },
    );
    world.run(3);
    let nodes = |world: &World| {
        world
            .replicas("web")
            .iter()
            .map(|a| a.node)
            .collect::<Vec<_>>()
    };
    assert_eq!(nodes(&world), [host(0)]);
    let explained = view::explain_workload(
        &world.state,
        world.state.workload(&key("web")).unwrap(),
        world.now,
    )
    .placement
    .unwrap();
    let full = explained
        .checks
        .iter()
        .find(|check| check.detail == InfeasibleReason::DiskFull)
        .unwrap();
    assert_eq!(
        (full.node.as_deref(), full.permanent),
        (Some("host-1"), false)
    );

    report_conditions(&mut world, 1, &[]);
    world.run(3);
    assert_eq!(nodes(&world), [host(0), host(1)]);
}

#[test]
fn replica_leaves_a_node_that_cannot_start_it() {
    let no_space = Reason::StartFailed {
        step: "create a directory".into(),
        error: "No space left on device (os error 28)".into(),
    };
    for fault in [
        port_taken(),
        no_space,
        Reason::EngineDown {
            error: "refused".into(),
        },
    ] {
        let mut world = World::new(3);
        world.deploy("web", one_replica());
        assert_eq!(
            run_with_fault(&mut world, 50, &[host(0), host(1)], &fault),
            [host(0), host(1), host(2)],
            "{fault}"
        );
        assert_eq!(
            (world.ready("web"), world.deployment("web").phase),
            (1, DeploymentPhase::Succeeded),
            "{fault}"
        );
    }
}

#[test]
fn replica_that_fails_everywhere_moves_rarely_and_finds_a_repaired_node() {
    let mut world = World::new(2);
    world.deploy("web", one_replica());
    assert_eq!(
        run_with_fault(&mut world, 250, &[host(0), host(1)], &port_taken()),
        [host(0), host(1)]
    );
    assert_eq!(
        run_with_fault(&mut world, 100, &[host(1)], &port_taken()),
        [host(0)]
    );
    assert_eq!(world.ready("web"), 1);
}

#[test]
fn replica_stays_without_another_node_or_if_the_workload_is_at_fault() {
    let bad_template = Reason::StartFailed {
        step: "render config file app.conf".into(),
        error: "unknown variable".into(),
    };
    for (nodes, fault) in [(1, port_taken()), (2, bad_template)] {
        let mut world = World::new(nodes);
        world.deploy("web", one_replica());
        assert_eq!(
            run_with_fault(&mut world, 400, &[host(0)], &fault),
            [host(0)],
            "{fault}"
        );
    }
}

#[test]
fn node_faults_do_not_affect_placement_before_version_6() {
    let mut world = World::new(2);
    world.state.cluster.as_mut().unwrap().version = 5;
    report_conditions(&mut world, 0, &["disk_full"]);
    world.deploy("web", one_replica());
    assert_eq!(
        run_with_fault(&mut world, 30, &[host(0)], &port_taken()),
        [host(0)]
    );
}

#[test]
fn restart_with_a_volume_reports_a_full_disk_but_not_its_own_previous_replica() {
    for conditions in [&["disk_full"][..], &[]] {
        let mut world = super::backup_destinations::world_with(None, &[], |_| ());
        world.run(20);
        let deployment = DeploymentId(world.next_id());
        world.apply(Command::Restart {
            key: key("db"),
            deployment,
        });
        report_conditions(&mut world, 0, conditions);
        let mut reasons = String::new();
        for _ in 0..10 {
            world.reconcile();
            let shown = view::deployment(&world.state, &world.state.deployments[&deployment]);
            reasons.extend(shown.reason.map(|reason| reason.message));
        }
        let is_full = !conditions.is_empty();
        assert_eq!(reasons.contains("disk is full"), is_full, "{reasons}");
        assert!(!reasons.contains("in use"), "{reasons}");
    }
}
