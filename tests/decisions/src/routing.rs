//! Traffic routing, disconnected and migrating replicas, and dry-run plans.

use super::deployments::{blue_green, canary, rolling, updated, versioned_spec};
use super::*;
use optimus_common::spec::{DisconnectPolicy, ReconnectKeep};

impl World {
    fn ack(&mut self, router: &str) {
        let generation = self.state.index;
        self.apply(Command::AckEndpoints {
            router: router.into(),
            generation,
        });
    }

    /// Returns the replicas that receive requests, with their weights.
    fn routed(&self, name: &str) -> Vec<(AllocId, u32)> {
        optimus_core::endpoints::endpoint_set(&self.state, &key(name))
            .unwrap()
            .endpoints
            .iter()
            .map(|e| (e.alloc, e.weight))
            .collect()
    }

    fn generation(&self, name: &str) -> u64 {
        optimus_core::endpoints::endpoint_set(&self.state, &key(name))
            .unwrap()
            .generation
    }
}

#[test]
fn replica_stops_after_router_ack_or_timeout() {
    let mut world = updated(2, &rolling(1));
    world.ack("edge-1");
    world.ack("edge-2");
    world.reconcile();
    world.step_agents();
    // The first new replica is ready, so its predecessor gets no more requests but keeps running.
    let old = world.replicas_of("web", 1)[0];
    let before = world.generation("web");
    world.reconcile();
    assert!(world.generation("web") > before);
    assert!(world.routed("web").iter().all(|(id, _)| *id != old));
    assert!(world.state.allocs[&old].run);
    assert!(world.ready("web") >= 2);
    world.ack("edge-1");
    assert!(
        !world.reconcile() || world.state.allocs[&old].run,
        "the replica must keep running until every router has acknowledged"
    );
    world.ack("edge-2");
    world.reconcile();
    assert!(!world.state.allocs[&old].run);
    world.step_agents();
    // The second router goes silent. The wait ends after exactly two seconds.
    world.reconcile();
    world.step_agents();
    world.reconcile();
    let old = world.replicas_of("web", 1)[0];
    assert!(world.state.allocs[&old].draining_since.is_some());
    world.now = world.now + Span(1999);
    world.ack("edge-1");
    world.reconcile();
    assert!(world.state.allocs[&old].run);
    world.now = world.now + Span(1);
    world.reconcile();
    assert!(!world.state.allocs[&old].run);
    world.run(3);
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
    // A router that stays silent is removed.
    world.now = world.now + Span::secs(400);
    world.ack("edge-1");
    assert_eq!(world.state.routers.keys().collect::<Vec<_>>(), ["edge-1"]);
}

#[test]
fn traffic_follows_canary_steps() {
    let mut world = updated(4, &canary());
    let share = |world: &World| {
        let all: u32 = world.routed("web").iter().map(|(_, weight)| weight).sum();
        let new: u32 = world
            .routed("web")
            .iter()
            .filter(|(id, _)| world.state.allocs[id].release == 2)
            .map(|(_, weight)| weight)
            .sum();
        new * 100 / all
    };
    world.reconcile();
    world.step_agents();
    assert_eq!(
        (world.routed("web").len(), share(&world)),
        (6, 0),
        "ready canaries must get no traffic before the first step"
    );
    world.run(2);
    assert_eq!(share(&world), 10);
    world.run(6);
    assert_eq!(share(&world), 50);
    world.deployment_action("web", DeploymentAction::Abort);
    assert_eq!(
        share(&world),
        0,
        "an abort must remove the canaries' traffic immediately"
    );
    world.run(3);
    assert_eq!((world.routed("web").len(), share(&world)), (4, 0));
}

#[test]
fn switch_waits_for_routers_and_skips_down_nodes() {
    let mut world = updated(2, &blue_green());
    world.ack("edge");
    world.reconcile();
    world.step_agents();
    world.reconcile();
    assert_eq!(world.phase("web"), DeploymentPhase::Shifting);
    world.reconcile();
    assert_eq!(
        world.phase("web"),
        DeploymentPhase::Shifting,
        "the switch must wait for the router's acknowledgement"
    );
    world.ack("edge");
    world.reconcile();
    assert_eq!(world.phase("web"), DeploymentPhase::Baking);
    let node = world.replicas("web")[0].node;
    let before = world.generation("web");
    world.apply(Command::NodeDown { node });
    assert!(world.generation("web") > before);
    assert!(
        world
            .routed("web")
            .iter()
            .all(|(id, _)| world.state.allocs[id].node != node)
    );
}

#[test]
fn future_dated_switch_does_not_wait_for_slow_router() {
    let mut world = updated(2, &blue_green());
    let correct_time = world.now;
    world.now = correct_time + Span::secs(36_000);
    world.ack("edge");
    world.reconcile();
    world.step_agents();
    world.reconcile();
    assert_eq!(world.phase("web"), DeploymentPhase::Shifting);
    world.now = correct_time;
    world.apply(Command::AckEndpoints {
        router: "edge".into(),
        generation: 0,
    });
    world.run(1);
    assert_ne!(world.phase("web"), DeploymentPhase::Shifting);
}

/// Disconnects a replica's node and lets it be replaced. Returns the node, the original and the replacement.
fn disconnect_replica(disconnect: Option<DisconnectPolicy>) -> (World, NodeId, AllocId, AllocId) {
    let mut world = World::new(2);
    world.deploy(
        "web",
        WorkloadSpec {
            disconnect,
            ..versioned_spec(1, 1, rolling(1))
        },
    );
    world.run(2);
    let original = world.replicas("web")[0].clone();
    world.apply(Command::NodeDown {
        node: original.node,
    });
    world.run(2);
    let replacement = world
        .replicas("web")
        .iter()
        .find(|a| a.id != original.id)
        .unwrap()
        .id;
    let unknown = disconnect.is_some_and(|d| d.keep == ReconnectKeep::Original);
    assert_eq!(
        world.state.allocs[&original.id].run, unknown,
        "the original must stay desired only if the policy keeps it"
    );
    (world, original.node, original.id, replacement)
}

fn reconnect(world: &mut World, node: NodeId) {
    let facts = world.state.nodes[&node].facts.clone();
    world.apply(Command::NodeUp { node, facts });
}

#[test]
fn reconnected_replica_follows_keep_policy() {
    let lost_after = Span::secs(60);
    for (disconnect, original_stays) in [
        (
            Some(DisconnectPolicy {
                lost_after,
                keep: ReconnectKeep::Original,
            }),
            true,
        ),
        (
            Some(DisconnectPolicy {
                lost_after,
                keep: ReconnectKeep::Newest,
            }),
            false,
        ),
        (None, false),
    ] {
        let (mut world, node, original, replacement) = disconnect_replica(disconnect);
        reconnect(&mut world, node);
        world.run(6);
        let stays = if original_stays {
            original
        } else {
            replacement
        };
        assert_eq!(
            world
                .replicas("web")
                .iter()
                .map(|a| a.id)
                .collect::<Vec<_>>(),
            [stays],
            "{disconnect:?}"
        );
    }
}

#[test]
fn replica_that_failed_while_disconnected_is_replaced() {
    let (mut world, node, original, replacement) = disconnect_replica(Some(DisconnectPolicy {
        lost_after: Span::secs(60),
        keep: ReconnectKeep::Original,
    }));
    reconnect(&mut world, node);
    world.kill(original);
    world.run(6);
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| a.id)
            .collect::<Vec<_>>(),
        [replacement]
    );
}

#[test]
fn replica_disconnected_too_long_is_lost() {
    let (mut world, node, original, replacement) = disconnect_replica(Some(DisconnectPolicy {
        lost_after: Span::secs(60),
        keep: ReconnectKeep::Original,
    }));
    world.run(61);
    assert!(!world.state.allocs[&original].run);
    reconnect(&mut world, node);
    world.run(6);
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| a.id)
            .collect::<Vec<_>>(),
        [replacement]
    );
}

#[test]
fn never_started_replica_is_lost_immediately() {
    let mut world = World::new(2);
    let disconnect = Some(DisconnectPolicy {
        lost_after: Span::secs(60),
        keep: ReconnectKeep::Original,
    });
    world.deploy(
        "web",
        WorkloadSpec {
            disconnect,
            ..versioned_spec(1, 1, rolling(1))
        },
    );
    world.reconcile();
    let original = world.replicas("web")[0].clone();
    world.apply(Command::NodeDown {
        node: original.node,
    });
    world.reconcile();
    world.reconcile();
    assert!(!world.state.allocs[&original.id].run);
}

#[test]
fn reconnected_replica_of_old_release_is_replaced() {
    let (mut world, node, original, _) = disconnect_replica(Some(DisconnectPolicy {
        lost_after: Span::secs(600),
        keep: ReconnectKeep::Original,
    }));
    world.deploy("web", versioned_spec(2, 1, rolling(1)));
    world.run(5);
    reconnect(&mut world, node);
    world.run(6);
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| (a.release, a.id != original))
            .collect::<Vec<_>>(),
        [(2, true)]
    );
}

#[test]
fn migrating_replica_stops_after_replacement_is_ready() {
    let mut world = World::new(2);
    world.deploy("web", versioned_spec(1, 2, rolling(1)));
    world.run(2);
    let moved = world.replicas("web")[0].clone();
    world.apply(Command::Rebalance {
        moves: vec![moved.id],
    });
    world.reconcile();
    assert_eq!(
        (world.replicas("web").len(), world.ready("web")),
        (3, 2),
        "the replacement must start first"
    );
    world.run(3);
    let replicas = world.replicas("web");
    assert_eq!((replicas.len(), world.ready("web")), (2, 2));
    assert!(replicas.iter().all(|a| a.id != moved.id) && replicas[0].node != moved.node);
    assert!(
        world.state.failures.is_empty(),
        "a migration must not count as a failure"
    );
}

#[test]
fn dry_run_matches_real_deploy() {
    use optimus_core::dry_run::{PlannedAction, PlannedChangeKind, plan_deploy};
    for update in [
        rolling(1),
        rolling(3),
        canary(),
        blue_green(),
        UpdatePolicy {
            auto_promote: true,
            ..canary()
        },
    ] {
        let mut world = World::new(2);
        world.deploy("web", versioned_spec(1, 4, update.clone()));
        world.run(3);
        let item = |spec| DeployItem {
            key: key("web"),
            spec: Arc::new(spec),
            source: None,
            file: None,
            deployment: DeploymentId(id(5)),
            provenance: Default::default(),
        };
        let before = world.state.clone();
        let plan = plan_deploy(
            &world.state,
            vec![item(versioned_spec(2, 4, update.clone()))],
            world.now,
        )
        .unwrap();
        assert_eq!(before, world.state, "a dry run must not change the state");
        let planned = &plan.workloads[0];
        assert_eq!(
            (plan.truncated, planned.action, planned.release),
            (false, PlannedAction::Update, 2)
        );
        world.deploy("web", versioned_spec(2, 4, update.clone()));
        world.run(30);
        let placed: Vec<(u32, NodeId)> = planned
            .moves
            .iter()
            .filter(|m| m.kind == PlannedChangeKind::Place && m.release == 2)
            .map(|m| (m.slot, m.node))
            .collect();
        let mut found: Vec<(u32, NodeId)> = world
            .replicas("web")
            .iter()
            .filter(|a| a.release == 2)
            .map(|a| (a.index, a.node))
            .collect();
        found.sort();
        let mut expected = placed;
        expected.sort();
        assert_eq!(found, expected, "{update:?}");
        // Deploying the same spec changes nothing, and a label change needs no new replica.
        let item = |spec| DeployItem {
            key: key("web"),
            spec: Arc::new(spec),
            source: None,
            file: None,
            deployment: DeploymentId(id(6)),
            provenance: Default::default(),
        };
        world.deployment_action("web", DeploymentAction::Promote);
        world.run(30);
        let plan = plan_deploy(
            &world.state,
            vec![item(versioned_spec(2, 4, update.clone()))],
            world.now,
        )
        .unwrap();
        assert_eq!(
            (plan.workloads[0].action, plan.workloads[0].moves.len()),
            (PlannedAction::Unchanged, 0)
        );
        let mut labelled = versioned_spec(2, 4, update.clone());
        labelled.labels.insert("a".into(), "b".into());
        let plan = plan_deploy(&world.state, vec![item(labelled)], world.now).unwrap();
        assert_eq!(
            (plan.workloads[0].action, plan.workloads[0].moves.len()),
            (PlannedAction::InPlace, 4)
        );
    }
}

#[test]
fn dry_run_does_not_wait_for_routers() {
    use optimus_core::dry_run::plan_deploy;
    let mut world = World::new(2);
    world.deploy("web", versioned_spec(1, 4, rolling(1)));
    world.run(3);
    world.ack("edge");
    let item = DeployItem {
        key: key("web"),
        spec: Arc::new(versioned_spec(2, 4, rolling(1))),
        source: None,
        file: None,
        deployment: DeploymentId(id(5)),
        provenance: Default::default(),
    };
    let plan = plan_deploy(&world.state, vec![item], world.now).unwrap();
    let moves = &plan.workloads[0].moves;
    assert_eq!(moves.len(), 8, "four starts and four stops: {moves:?}");
}

#[test]
fn conditional_deploy_rejects_stale_revision() {
    let mut world = World::new(1);
    world.deploy("web", versioned_spec(1, 1, rolling(1)));
    world.run(3);
    let revision = world.state.workload(&key("web")).unwrap().revision;
    let deploy_if = |world: &mut World, n, revision| {
        let deployment = DeploymentId(world.next_id());
        let items = vec![DeployItem {
            key: key("web"),
            spec: Arc::new(versioned_spec(n, 1, rolling(1))),
            source: None,
            file: None,
            deployment,
            provenance: Default::default(),
        }];
        world.apply(Command::DeployIf {
            items,
            revision,
            rehearsal: Default::default(),
        })
    };
    assert!(matches!(
        deploy_if(&mut world, 2, revision - 1),
        ApplyResult::Refused(CommandError::ChangedSince { .. })
    ));
    assert!(matches!(
        deploy_if(&mut world, 2, revision),
        ApplyResult::Deployed { .. }
    ));
    assert!(matches!(
        deploy_if(&mut world, 3, revision),
        ApplyResult::Refused(CommandError::ChangedSince { .. })
    ));
}

#[test]
fn canary_analysis_uses_only_current_step_counts() {
    use optimus_core::state::Sample;
    let step = |weight| optimus_common::spec::CanaryStep {
        weight,
        bake: Span::secs(60),
    };
    let update = UpdatePolicy {
        strategy: Strategy::Canary,
        steps: vec![step(10), step(50)],
        ..UpdatePolicy::default()
    };
    let mut world = World::new(2);
    world.deploy(
        "web",
        WorkloadSpec {
            update: update.clone(),
            ..spec_version(1)
        },
    );
    world.run(2);
    world.deploy(
        "web",
        WorkloadSpec {
            update,
            ..spec_version(2)
        },
    );
    let count = |world: &mut World, errors: u64| {
        let sample = |release: u64| Sample {
            requests: 1000,
            errors: if release == 2 { errors } else { 0 },
            latency: vec![1000],
        };
        let counts = world
            .replicas("web")
            .iter()
            .map(|a| (a.id, sample(a.release)))
            .collect();
        let generation = world.state.index;
        world.apply(Command::CountTraffic {
            router: "edge".into(),
            generation,
            counts,
        })
    };
    count(&mut world, 1000);
    assert_eq!(
        world.deployment("web").traffic.new.requests,
        0,
        "traffic must not be counted before the first step"
    );
    world.run(5);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Baking);
    count(&mut world, 0);
    let traffic = world.deployment("web").traffic;
    assert_eq!((traffic.new.requests, traffic.old.requests), (1000, 3000));
    world.run(65);
    let deployment = world.deployment("web");
    assert_eq!(
        (deployment.step, deployment.traffic.new.requests),
        (1, 0),
        "each step must be counted separately"
    );
    let counted: Vec<_> = deployment
        .phase_history
        .iter()
        .filter_map(|entry| Some((entry.weight?, entry.observed_permille?)))
        .collect();
    assert_eq!(
        counted,
        [(10, 250)],
        "the history must keep the previous step's counts"
    );
    count(&mut world, 200);
    world.run(3);
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::RolledBack);
    assert!(
        deployment
            .reason
            .unwrap()
            .to_string()
            .starts_with("20.0% of 1000 requests to the new replicas failed")
    );
}

#[test]
fn replica_with_only_exposed_ports_is_served_and_drained() {
    use optimus_common::spec::network::ExposedPort;
    let private = |version: u32| {
        let mut spec = WorkloadSpec {
            ports: vec![],
            ..versioned_spec(version, 1, rolling(1))
        };
        spec.network.expose = vec![ExposedPort {
            name: Name::new("main").unwrap(),
            port: 5432,
        }];
        spec
    };
    let serving = |world: &World| {
        optimus_core::endpoints::serving(&world.state, &key("web"))
            .iter()
            .map(|(a, _)| a.release)
            .collect::<Vec<_>>()
    };
    let mut world = World::new(1);
    let node = NodeId(id(100));
    let mut facts = world.state.nodes[&node].facts.clone();
    facts.proxy = Some(Default::default());
    world.apply(Command::NodeUp { node, facts });
    world.deploy("web", private(1));
    world.run(2);
    assert_eq!(
        (serving(&world), world.routed("web")),
        (vec![1], vec![]),
        "only proxies can reach an exposed port"
    );
    let old = world.replicas("web")[0].id;
    world.deploy("web", private(2));
    world.ack("edge");
    world.reconcile();
    let before = world.generation("web");
    world.step_agents();
    assert!(
        world.generation("web") > before,
        "a ready replica must start a new generation"
    );
    world.reconcile();
    assert_eq!(serving(&world), [2]);
    assert!(
        world.state.allocs[&old].run,
        "the old replica must keep running until its removal is acknowledged"
    );
    world.ack("edge");
    world.reconcile();
    assert!(!world.state.allocs[&old].run);
}

#[test]
fn proxies_do_not_count_against_the_router_limit() {
    use optimus_core::state::ROUTERS_MAX;
    let proxies =
        |server: &str| format!("{}{server}", optimus_core::endpoints::PROXY_ROUTER_PREFIX);
    let mut world = World::new(1);
    world.ack(&proxies("a"));
    (0..=ROUTERS_MAX).for_each(|n| world.ack(&format!("edge-{n}")));
    assert_eq!(world.state.routers.len(), ROUTERS_MAX + 1);
    world.ack(&proxies("b"));
    assert!(world.state.routers.contains_key(&proxies("b")));
}
