//! Node drains and rebalancing.

use proptest::prelude::*;

use optimus_core::drain;

use super::fleet::*;
use super::*;

/// Builds a fleet with all replicas on one node, and two empty nodes.
fn crowded(replicas: u32, parallel: u32) -> Fleet {
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", with_parallel(replicas, parallel));
    fleet.advance(2);
    fleet.join(1);
    fleet.join(2);
    fleet.advance(1);
    assert_eq!(fleet.running("web", 0), replicas as usize);
    fleet
}

fn with_parallel(replicas: u32, parallel: u32) -> WorkloadSpec {
    let update = UpdatePolicy {
        parallel,
        ..service(replicas).update
    };
    WorkloadSpec {
        update,
        ..service(replicas)
    }
}

fn migrating(fleet: &Fleet, name: &str) -> usize {
    fleet
        .state
        .allocs_of(&key(name))
        .filter(|a| a.migrate && a.run)
        .count()
}

fn drained(fleet: &Fleet, n: usize) -> bool {
    fleet.state.nodes[&node(n)]
        .drain
        .as_ref()
        .is_some_and(|d| d.done_at.is_some())
}

#[test]
fn drain_moves_one_replica_at_a_time() {
    let mut fleet = crowded(10, 1);
    fleet.set_script(
        "web",
        Script {
            ready_after: Some(Span::secs(5)),
            ..Script::default()
        },
    );
    fleet.advance(6);
    let started = fleet.now;
    fleet.drain(0, None);
    let mut max_migrating = 0;
    while !drained(&fleet, 0) {
        fleet.advance(1);
        assert!(
            migrating(&fleet, "web") <= 1 && fleet.ready("web") >= 10,
            "{} ready",
            fleet.ready("web")
        );
        max_migrating = max_migrating.max(migrating(&fleet, "web"));
        assert!(
            fleet.now.since(started) < Span::secs(120),
            "the drain did not finish"
        );
    }
    assert_eq!(
        (max_migrating, fleet.running("web", 0), fleet.ready("web")),
        (1, 0, 10)
    );
    assert!(fleet.now.since(started) >= Span::secs(50)); // The replicas moved one after another.
    let failures = &fleet.state.failures;
    assert!(
        failures.is_empty(),
        "a migration must not count as a failure: {failures:?}"
    );
    fleet.assert_replays();
}

#[test]
fn unready_replacements_stall_drain() {
    let mut fleet = crowded(6, 2);
    fleet.set_script(
        "web",
        Script {
            ready_after: None,
            ..Script::default()
        },
    );
    // Freeze the old replicas' status, or the model agents would apply the new behaviour and make them unready too.
    let ready: Vec<AllocId> = fleet.state.allocs_of(&key("web")).map(|a| a.id).collect();
    fleet.freeze(&ready);
    fleet.drain(0, None);
    fleet.advance(100);
    assert_eq!((migrating(&fleet, "web"), fleet.running("web", 0)), (2, 6)); // A running but unready replacement does not count.
    assert!(!drained(&fleet, 0));
    let why = drain::remaining_allocs(&fleet.state, node(0));
    assert_eq!(why.len(), 6);
    assert!(
        why.iter()
            .any(|(_, why)| why.contains("for its replacement to become ready")),
        "{why:?}"
    );
}

#[test]
fn two_services_move_in_waves_of_three_three_and_two() {
    let mut fleet = Fleet::new(1);
    for name in ["a", "b"] {
        fleet.deploy(name, with_parallel(8, 3));
    }
    fleet.advance(2);
    fleet.join(1);
    fleet.join(2);
    for name in ["a", "b"] {
        fleet.set_script(
            name,
            Script {
                ready_after: Some(Span::secs(10)),
                ..Script::default()
            },
        );
    }
    fleet.advance(12);
    fleet.drain(0, None);
    let mut waves = vec![];
    while !drained(&fleet, 0) && waves.len() < 20 {
        fleet.settle();
        let wave = (migrating(&fleet, "a"), migrating(&fleet, "b"));
        if wave != (0, 0) {
            waves.push(wave);
        }
        fleet.advance_by(10, 10);
    }
    assert_eq!(waves, [(3, 3), (3, 3), (2, 2)]);
}

#[test]
fn job_run_finishes_unless_drain_deadline_passes() {
    for deadline in [None, Some(Span::secs(30))] {
        let mut fleet = Fleet::new(1);
        fleet.set_script(
            "batch",
            Script {
                takes: Span::secs(100),
                ..Script::default()
            },
        );
        fleet.deploy("batch", job());
        fleet.advance(2);
        fleet.join(1);
        fleet.drain(0, deadline);
        fleet.advance(60);
        match deadline {
            None => assert_eq!((fleet.running("batch", 0), drained(&fleet, 0)), (1, false)),
            Some(_) => assert_eq!((fleet.running("batch", 1), drained(&fleet, 0)), (1, true)),
        }
        fleet.advance(100);
        assert!(drained(&fleet, 0));
        let run = fleet.runs("batch").pop().unwrap();
        assert_eq!((run.phase, run.failures), (RunPhase::Succeeded, 0)); // A migration is not a failed attempt.
    }
}

#[test]
fn replicas_stop_at_deadline_without_other_node() {
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", service(3));
    fleet.advance(2);
    fleet.drain(0, Some(Span::secs(20)));
    fleet.advance(19);
    assert_eq!((fleet.ready("web"), drained(&fleet, 0)), (3, false));
    fleet.advance(3);
    assert_eq!((fleet.ready("web"), drained(&fleet, 0)), (0, true));
    fleet.join(1);
    fleet.advance(3);
    assert_eq!(fleet.running("web", 1), 3);
}

#[test]
fn daemons_go_last_or_stay() {
    for keep_daemons in [false, true] {
        let mut fleet = crowded(3, 1);
        fleet.deploy("logger", daemon());
        fleet.set_script(
            "web",
            Script {
                ready_after: Some(Span::secs(3)),
                ..Script::default()
            },
        );
        fleet.advance(5);
        fleet.change(
            0,
            NodeChange::Drain {
                deadline: None,
                keep_daemons,
            },
        );
        for _ in 0..60 {
            fleet.advance(1);
            let remaining = fleet
                .state
                .allocs_on(node(0))
                .filter(|a| a.key == key("web") && !a.has_ended())
                .count();
            assert!(remaining == 0 || fleet.running("logger", 0) == 1);
        }
        assert!(drained(&fleet, 0));
        assert_eq!(
            (fleet.running("logger", 0), fleet.running("logger", 1)),
            (usize::from(keep_daemons), 1)
        );
        fleet.change(0, NodeChange::Uncordon);
        fleet.advance(3);
        assert_eq!(fleet.running("logger", 0), 1); // The daemon returns with the node.
    }
}

#[test]
fn cancelled_drain_restores_node_and_keeps_replicas() {
    for cordoned in [false, true] {
        let mut fleet = crowded(4, 1);
        fleet.set_script(
            "web",
            Script {
                ready_after: Some(Span::secs(10)),
                ..Script::default()
            },
        );
        fleet.advance(12);
        if cordoned {
            fleet.change(0, NodeChange::Cordon);
        }
        fleet.drain(0, None);
        fleet.advance(5);
        fleet.change(0, NodeChange::CancelDrain);
        fleet.advance(40);
        assert_eq!((migrating(&fleet, "web"), fleet.ready("web")), (0, 4));
        assert_eq!(fleet.state.nodes[&node(0)].cordoned, cordoned);
        fleet.assert_replays();
    }
}

#[test]
fn preview_predicts_each_replica() {
    let mut fleet = crowded(3, 2);
    fleet.deploy("logger", daemon());
    let fits_nowhere = Resources {
        cpu: Millicores(3500),
        ..spec().resources
    };
    fleet.advance(2);
    fleet.change(1, NodeChange::Cordon);
    fleet.change(2, NodeChange::Cordon);
    fleet.deploy(
        "big",
        WorkloadSpec {
            replicas: Some(1),
            resources: Resources {
                cpu: Millicores(3000),
                ..fits_nowhere
            },
            ..spec()
        },
    );
    fleet.set_script(
        "batch",
        Script {
            takes: Span::secs(1000),
            ..Script::default()
        },
    );
    fleet.deploy(
        "batch",
        WorkloadSpec {
            resources: Resources {
                cpu: Millicores(100),
                ..fits_nowhere
            },
            ..job()
        },
    );
    fleet.advance(3);
    fleet.change(1, NodeChange::Uncordon);
    fleet.deploy(
        "other",
        WorkloadSpec {
            replicas: Some(1),
            resources: Resources {
                cpu: Millicores(1500),
                ..fits_nowhere
            },
            ..spec()
        },
    );
    fleet.advance(3);
    let before = fleet.state.clone();
    let preview = drain::preview(&fleet.state, node(0), false, fleet.now);
    assert_eq!(fleet.state, before);
    let fate = |name: &str| {
        preview
            .replicas
            .iter()
            .filter(|f| f.key == key(name))
            .map(|f| &f.fate)
            .collect::<Vec<_>>()
    };
    assert!(
        fate("web")
            .iter()
            .all(|f| matches!(f, drain::DrainEffect::Moves { to, .. } if *to == node(1)))
            && fate("web").len() == 3
    );
    assert!(matches!(
        fate("big")[..],
        [drain::DrainEffect::Waits {
            why: Reason::NoNodeFits { .. }
        }]
    ));
    assert_eq!(
        (fate("batch"), fate("logger")),
        (
            vec![&drain::DrainEffect::Finishes],
            vec![&drain::DrainEffect::StopsLast]
        )
    );
    assert_eq!(preview.waves, 2); // Three replicas, two at a time.
}

#[test]
fn migration_works_with_full_quota() {
    let mut fleet = Fleet::new(2);
    let scope = QuotaKey {
        project: key("web").project,
        environment: None,
    };
    fleet.apply(Command::SetQuota {
        key: scope,
        quota: Quota {
            replicas: Some(2),
            ..Quota::default()
        },
    });
    fleet.deploy("web", service(2));
    fleet.advance(2);
    let preview = drain::preview(&fleet.state, node(0), false, fleet.now);
    assert!(
        preview.replicas.len() == 1
            && matches!(preview.replicas[0].fate, drain::DrainEffect::Moves { .. }),
        "{preview:?}"
    );
    fleet.drain(0, None);
    fleet.advance(10);
    assert_eq!(
        (
            drained(&fleet, 0),
            fleet.running("web", 1),
            fleet.ready("web")
        ),
        (true, 2, 2)
    );
    fleet.assert_replays();
}

#[test]
fn rebalancing_respects_budget_and_converges() {
    let mut fleet = crowded(9, 1);
    let moves = drain::rebalance(&fleet.state, fleet.now, 100);
    assert_eq!(moves.len(), 6, "{moves:#?}"); // The result is three on each node.
    fleet.advance(50);
    assert_eq!(fleet.running("web", 0), 9); // Rebalancing is opt-in.
    fleet.apply(Command::SetRebalance {
        automatic: true,
        moves: 2,
        every: Span::secs(60),
    });
    fleet.advance(1);
    let mut before = fleet.running("web", 0);
    assert_eq!(before, 7);
    for _ in 0..6 {
        fleet.advance(60);
        let now = fleet.running("web", 0);
        assert!(before - now <= 2 && fleet.ready("web") >= 9);
        before = now;
    }
    assert_eq!([0, 1, 2].map(|n| fleet.running("web", n)), [3, 3, 3]);
    assert!(drain::rebalance(&fleet.state, fleet.now, 100).is_empty());
    let placed = fleet.state.allocs.len();
    fleet.advance(300);
    assert_eq!(fleet.state.allocs.len(), placed);
    fleet.assert_replays();
}

#[test]
fn pools_rebalance_separately_and_bin_packed_pool_is_skipped() {
    let mut fleet = Fleet::new(1);
    let resources = Resources {
        cpu: Millicores(500),
        ..spec().resources
    };
    for n in 0..6 {
        fleet.deploy(
            &format!("s{n}"),
            WorkloadSpec {
                resources,
                ..service(1)
            },
        );
    }
    fleet.advance(2);
    fleet.join(1);
    fleet.join(2);
    fleet.change(1, NodeChange::Pool(Some(Name::new("batch").unwrap()))); // This node is the least used, but in another pool.
    let moves = drain::rebalance(&fleet.state, fleet.now, 100);
    assert!(
        !moves.is_empty() && moves.iter().all(|m| m.to == node(2)),
        "{moves:#?}"
    );
    let pool = Pool {
        name: Name::new(DEFAULT_POOL).unwrap(),
        strategy: PlacementStrategy::BinPack,
    };
    fleet.apply(Command::SetPool { pool });
    assert!(drain::rebalance(&fleet.state, fleet.now, 100).is_empty());
}

#[test]
fn rebalancing_respects_affinity() {
    let mut fleet = Fleet::new(2);
    let ssd = BTreeMap::from([("disk".to_owned(), Some("ssd".to_owned()))]);
    fleet.change(0, NodeChange::Labels(ssd));
    let mut with_affinity = service(2);
    with_affinity.placement.affinity = vec!["+100 label.disk = ssd".parse().unwrap()];
    fleet.deploy("web", with_affinity);
    fleet.advance(2);
    assert_eq!(fleet.running("web", 0), 2);
    assert!(drain::rebalance(&fleet.state, fleet.now, 100).is_empty());
}

#[test]
fn future_dated_rebalance_interval_is_not_awaited() {
    let mut fleet = crowded(9, 1);
    let since = fleet.now + Span::secs(10 * 365 * 86_400);
    fleet.state.rebalance = Some(RebalanceRow {
        automatic: true,
        moves: 2,
        every: Span::secs(60),
        since,
        moved: 2,
    });
    fleet.advance(1);
    assert_eq!(fleet.running("web", 0), 7);
}

#[test]
fn manual_rebalance_is_capped_by_remaining_budget() {
    let mut fleet = crowded(9, 9);
    fleet.apply(Command::SetRebalance {
        automatic: false,
        moves: 2,
        every: Span::secs(600),
    });
    let moves = |fleet: &Fleet| {
        drain::rebalance(&fleet.state, fleet.now, 100)
            .into_iter()
            .map(|m| m.alloc)
            .collect::<Vec<_>>()
    };
    let planned = moves(&fleet);
    fleet.apply(Command::Rebalance { moves: planned });
    fleet.advance(10);
    assert_eq!(fleet.running("web", 0), 7);
    let planned = moves(&fleet);
    assert!(matches!(
        fleet.apply(Command::Rebalance { moves: planned }),
        ApplyResult::Unchanged { .. }
    ));
}

#[test]
fn operator_labels_and_pool_override_agent() {
    let mut fleet = Fleet::new(1);
    let mut agent_facts = facts("host-0");
    agent_facts.labels =
        BTreeMap::from([("zone".into(), "a".into()), ("disk".into(), "ssd".into())]);
    fleet.apply(Command::NodeUp {
        node: node(0),
        facts: agent_facts,
    });
    let set = BTreeMap::from([("zone".to_owned(), Some("b".to_owned()))]);
    fleet.change(0, NodeChange::Labels(set.clone()));
    fleet.change(0, NodeChange::Pool(Some(Name::new("batch").unwrap())));
    let row = fleet.state.nodes[&node(0)].clone();
    assert_eq!(
        (
            row.labels()["zone"].as_str(),
            row.labels()["disk"].as_str(),
            row.pool()
        ),
        ("b", "ssd", "batch")
    );
    let mut pooled = facts("host-1");
    pooled.pool = Some(Name::new("gpu").unwrap());
    let mut other = Fleet::new(1);
    other.apply(Command::NodeUp {
        node: node(0),
        facts: pooled,
    });
    other.change(0, NodeChange::Pool(Some(Name::new(DEFAULT_POOL).unwrap())));
    assert_eq!(other.state.nodes[&node(0)].pool(), DEFAULT_POOL);
    assert!(matches!(
        fleet.change(0, NodeChange::Labels(set)),
        ApplyResult::Unchanged { .. }
    ));
    fleet.change(
        0,
        NodeChange::Labels(BTreeMap::from([("zone".to_owned(), None)])),
    );
    assert_eq!(fleet.state.nodes[&node(0)].labels()["zone"], "a");
    // Setting everything at once can also end a drain.
    fleet.drain(0, None);
    let set = |zone: &str, cordoned| NodeChange::Set {
        labels: [("zone".to_owned(), zone.to_owned())].into(),
        pool: None,
        cordoned,
    };
    fleet.change(0, set("c", true));
    let row = fleet.state.nodes[&node(0)].clone();
    assert_eq!(
        (row.labels()["zone"].as_str(), row.pool(), row.is_draining()),
        ("c", DEFAULT_POOL, true)
    );
    fleet.change(0, set("c", false));
    assert!(!fleet.state.nodes[&node(0)].is_draining() && !fleet.state.nodes[&node(0)].cordoned);
    let many = (0..=NODE_LABELS_MAX)
        .map(|n| (format!("l{n}"), Some(String::new())))
        .collect();
    assert!(matches!(
        fleet.change(0, NodeChange::Labels(many)),
        ApplyResult::Refused(CommandError::TooMany { .. })
    ));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 8, ..ProptestConfig::default() })]

    /// For any sequence of drains, cancellations and uncordons without a deadline, the ready replicas never drop below
    /// the desired count minus the allowed unavailable ones. No migration counts as a failure, and the cluster
    /// converges.
    #[test]
    fn property_drains_respect_max_unavailable(
        copies in 1u32..6, parallel in 1u32..4, takes in 0u64..6,
        acts in prop::collection::vec((0usize..3, 0u8..4, 0u64..12), 1..20),
    ) {
        let mut fleet = Fleet::new(3);
        fleet.set_script("web", Script { ready_after: Some(Span::secs(takes)), ..Script::default() });
        fleet.set_script("batch", Script { takes: Span::secs(20), ..Script::default() });
        fleet.deploy("web", with_parallel(copies, parallel));
        fleet.deploy("logger", WorkloadSpec { resources: Resources { cpu: Millicores(100), ..spec().resources }, ..daemon() });
        fleet.deploy("batch", job());
        fleet.advance(takes + 10);
        let min_ready = copies.saturating_sub(parallel) as usize;
        for (n, act, pass) in acts {
            match act {
                0 | 1 => fleet.drain(n, None),
                2 => drop(fleet.change(n, NodeChange::CancelDrain)),
                _ => drop(fleet.change(n, NodeChange::Uncordon)),
            }
            for _ in 0..pass {
                fleet.advance(1);
                prop_assert!(fleet.ready("web") >= min_ready, "{} of {copies} ready", fleet.ready("web"));
                prop_assert!((0..3).all(|n| fleet.running("logger", n) <= 1));
            }
        }
        for n in 0..3 {
            fleet.change(n, NodeChange::Uncordon);
        }
        fleet.advance(60);
        prop_assert_eq!((fleet.ready("web"), migrating(&fleet, "web"), fleet.ready("logger")), (copies as usize, 0, 3));
        prop_assert!(fleet.state.failures.is_empty());
        prop_assert!(fleet.phases("batch").iter().all(|p| *p == RunPhase::Succeeded));
        prop_assert!(!fleet.reconcile(), "the reconciler must be idle");
        fleet.assert_replays();
    }
}
