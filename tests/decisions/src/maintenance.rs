//! Planned maintenance: its alerts and notices, the quorum warning and the routing table.

use optimus_api_types::problems::Problem;
use optimus_common::protocol::{NodeCondition, ProxyFacts};
use optimus_core::{drain, routing_table};

use super::alerts::{Monitor, NONE};
use super::fleet::node;
use super::problems::list;
use super::*;

const AWAY: Span = Span::secs(1800);

fn change(world: &mut World, n: usize, change: NodeChange) {
    let node = node(n);
    world.apply(Command::ChangeNode { node, change });
}

fn announce(world: &mut World, n: usize, reboot: bool, deadline: Option<Timestamp>) {
    let drain = NodeChange::DrainForMaintenance {
        deadline,
        keep_daemons: reboot,
        move_volumes: false,
        reboot,
        away: AWAY,
    };
    change(world, n, drain);
    world.run(60);
    // The world applies only the reconciler's plans, which do not complete a drain.
    for command in drain::decide(&world.state, world.now).commands {
        world.apply(command);
    }
}

/// Deploys `db` with a volume, and returns the number of its node.
fn deploy_db(world: &mut World) -> usize {
    let mut db = spec();
    db.replicas = Some(1);
    db.placement.volumes = vec![Name::new("data").unwrap()];
    world.deploy("db", db);
    world.run(20);
    let host = world.replicas("db")[0].node;
    (0..).find(|n| node(*n) == host).unwrap()
}

fn notice(world: &World, monitor: &Monitor, code: &str) -> Option<Problem> {
    let mut notices = list(world, monitor).notices.into_iter();
    notices.find(|notice| notice.code == code)
}

/// Returns a cluster of three servers, of which the last two share the hosts of the nodes 0 and 1.
fn three_servers() -> World {
    let mut world = World::new(2);
    let token = TokenId(id(3));
    world.apply(Command::CreateToken {
        id: token,
        secret_hash: vec![],
        expires_at: world.now + Span::secs(60),
        uses: 2,
        role: Role::Server,
    });
    for n in 0..2u8 {
        let server = ServerFacts {
            name: format!("host-{n}"),
            address: format!("h{n}:1"),
            api: format!("h{n}:2"),
            version: "1".into(),
            level: LEVEL,
        };
        world.apply(Command::AdmitServer {
            token: Some(token),
            server,
            key_fingerprint: vec![n + 2],
        });
    }
    world
}

#[test]
fn rebooting_node_and_its_workloads_alert_only_after_the_announced_time() {
    let mut world = World::new(2);
    let mut monitor = Monitor::new();
    let host = deploy_db(&mut world);
    announce(&mut world, host, true, None);
    assert!(world.state.nodes[&node(host)].is_drained());
    assert_eq!(world.ready("db"), 1);

    world.apply(Command::NodeDown { node: node(host) });
    monitor.assert_quiet(&mut world, 1700);
    assert_eq!(list(&world, &monitor).problems, []);
    let paused = notice(&world, &monitor, "volume_node_down").unwrap();
    assert!(paused.summary.contains("planned maintenance"), "{paused:?}");
    assert!(!paused.next_step.contains("--adopt"), "{paused:?}");

    let mut fired = monitor.watch(&mut world, 200);
    fired.retain(|line| line.starts_with("firing"));
    assert_eq!(
        fired,
        [
            format!("firing node-down node/host-{host}"),
            "firing workload-unavailable shop/dev/db".to_owned()
        ]
    );
}

#[test]
fn workload_stopped_by_a_forced_drain_raises_no_alert() {
    let mut world = World::new(2);
    let mut monitor = Monitor::new();
    let host = deploy_db(&mut world);
    let now = world.now;
    announce(&mut world, host, false, Some(now));
    assert_eq!(world.ready("db"), 0);
    assert_eq!(monitor.watch(&mut world, 1700), NONE);
    let fired = monitor.watch(&mut world, 200);
    assert!(fired.contains(&"firing workload-unavailable shop/dev/db".to_owned()));
}

#[test]
fn maintenance_does_not_hide_the_loss_of_another_node() {
    let mut world = World::new(3);
    let mut monitor = Monitor::new();
    let host = deploy_db(&mut world);
    announce(&mut world, (host + 1) % 3, true, None);
    world.apply(Command::NodeDown { node: node(host) });
    let fired = monitor.watch(&mut world, 100);
    assert!(fired.contains(&format!("firing node-down node/host-{host}")));
    assert!(fired.contains(&"firing workload-unavailable shop/dev/db".to_owned()));
}

#[test]
fn quorum_is_at_risk_only_after_the_announced_time_and_a_second_drain_warns() {
    let mut world = three_servers();
    let mut monitor = Monitor::new();
    let warning = |world: &World, n| drain::quorum_warning(&world.state, None, node(n), world.now);
    assert_eq!(warning(&world, 0), None);
    announce(&mut world, 1, true, None);
    assert!(
        warning(&world, 0)
            .unwrap()
            .contains("host-1 is in maintenance")
    );
    assert_eq!(warning(&world, 1), None);

    world.apply(Command::NodeDown { node: node(1) });
    monitor.silent_servers = 1;
    assert!(warning(&world, 0).unwrap().contains("host-1 is down"));
    monitor.assert_quiet(&mut world, 1700);
    assert!(notice(&world, &monitor, "quorum_at_risk").is_some());
    let fired = monitor.watch(&mut world, 200);
    assert!(fired.contains(&"firing quorum-at-risk cluster".to_owned()));
}

#[test]
fn server_is_not_down_before_it_could_respond() {
    let mut world = three_servers();
    let mut monitor = Monitor::new();
    monitor.latest.servers = world.state.servers.keys().take(1).copied().collect();
    let joined = world.now;
    world.now = joined + Span::secs(15);
    for (observed_at, is_down) in [
        (Timestamp(joined.0 - 1000), false),
        (joined + Span::secs(1), false),
        (world.now, true),
    ] {
        monitor.latest.at = observed_at;
        let warning =
            drain::quorum_warning(&world.state, Some(&monitor.latest), node(0), world.now);
        assert_eq!(warning.is_some(), is_down, "{warning:?}");
        let problems = list(&world, &monitor).problems;
        let is_reported = problems
            .iter()
            .any(|problem| problem.code == "quorum_at_risk");
        assert_eq!(is_reported, is_down, "{problems:?}");
    }
}

#[test]
fn replicas_on_one_node_get_a_notice_except_during_a_deployment() {
    let mut world = World::new(2);
    let monitor = Monitor::new();
    let web = |version| WorkloadSpec {
        replicas: Some(2),
        ..spec_version(version)
    };
    world.deploy("web", web(1));
    world.run(20);
    announce(&mut world, 0, true, None);
    assert_eq!(notice(&world, &monitor, "replicas_share_node"), None);
    assert!(notice(&world, &monitor, "node_drained").is_some());

    change(&mut world, 0, NodeChange::Uncordon);
    let shared = notice(&world, &monitor, "replicas_share_node").unwrap();
    assert_eq!(shared.next_step, "optimus rebalance");

    let moves = drain::rebalance(&world.state, world.now, 3);
    assert_eq!(moves.len(), 1);
    assert_eq!(moves[0].to, node(0));

    world.deploy("web", web(2));
    assert_eq!(notice(&world, &monitor, "replicas_share_node"), None);
}

#[test]
fn pending_reboot_is_a_notice() {
    let mut world = World::new(1);
    let monitor = Monitor::new();
    let mut facts = facts("host-0");
    facts.conditions = vec![NodeCondition {
        kind: "reboot_required".into(),
        message: "the operating system needs a reboot".into(),
    }];
    let node = node(0);
    world.apply(Command::NodeUp { node, facts });
    let pending = notice(&world, &monitor, "reboot_required").unwrap();
    assert!(pending.next_step.contains("drain host-0 --reboot"));
    assert_eq!(list(&world, &monitor).problems, []);
}

#[test]
fn drained_node_is_out_of_service_only_while_another_serves() {
    let mut world = World::new(2);
    for n in 0..2 {
        let mut facts = facts(&format!("host-{n}"));
        facts.proxy = Some(ProxyFacts {
            http_port: Some(80),
            ..ProxyFacts::default()
        });
        let node = node(n);
        world.apply(Command::NodeUp { node, facts });
    }
    let is_drained = |world: &World| routing_table::peer(&world.state, node(0)).unwrap().drained;
    assert!(!is_drained(&world));
    announce(&mut world, 0, true, None);
    assert!(is_drained(&world));

    let before = world.state.clone();
    world.apply(Command::NodeDown { node: node(1) });
    assert!(!is_drained(&world));
    let affected = routing_table::affected(&before, &world.state);
    assert!(affected.nodes.contains(&node(0)));
}

#[test]
fn servers_with_one_host_name_are_told_apart_by_address() {
    let mut world = three_servers();
    for n in 0..2 {
        Arc::make_mut(&mut world.state.nodes[&node(n)])
            .facts
            .address = format!("h{n}");
        let id = *world.state.servers.keys().nth(n + 1).unwrap();
        Arc::make_mut(world.state.servers.get_mut(&id).unwrap()).name = "host-0".into();
    }
    assert_eq!(
        drain::quorum_warning(&world.state, None, node(0), world.now),
        None
    );
    let report =
        optimus_insight::impact::report(&world.state, None, Some(node(0)), world.now, &|_, _| true);
    let detail = &report.hosts[0].impacts[0].detail;
    assert!(detail.starts_with("2 of 3 servers"), "{detail}");
}

#[test]
fn domain_of_a_rebooting_node_alerts_only_after_the_announced_time() {
    let mut world = World::new(2);
    let mut monitor = Monitor::new();
    announce(&mut world, 1, true, None);
    world.apply(Command::NodeDown { node: node(1) });
    let targets = &mut Arc::make_mut(&mut world.state.ingress).dead_dns_targets;
    targets.insert("shop.test".into(), [node(1)].into());
    monitor.assert_quiet(&mut world, 1700);
    assert!(notice(&world, &monitor, "dns_dead_node").is_some());
    let fired = monitor.watch(&mut world, 300);
    assert!(fired.contains(&"firing dns-dead-node cluster".to_owned()));
}

#[test]
fn reboot_preview_shows_the_pause_of_a_replica_that_stops_before_it_moves() {
    for exclusive in [false, true] {
        let mut world = World::new(2);
        let mut worker = spec();
        worker.replicas = Some(1);
        worker.placement.exclusive = exclusive;
        world.deploy("worker", worker);
        world.run(20);
        let host = world.replicas("worker")[0].node;
        let preview =
            optimus_insight::view::drain_preview(&world.state, None, host, true, true, world.now);
        let entry = &preview.replicas[0];
        assert_eq!(entry.outcome, if exclusive { "pauses" } else { "moves" });
        assert!(entry.to.is_some());
    }
}
