//! The placement of containers that share host paths, engine volumes or a network, or that need the ingress's ports.

use optimus_common::protocol::ProxyFacts;

use super::fleet::*;
use super::*;

fn bring_up(fleet: &mut Fleet, n: usize, proxy: Option<ProxyFacts>) {
    let attributes =
        [COMPOSE_ATTRIBUTE, SHARED_NETWORK_ATTRIBUTE].map(|name| (name.to_owned(), "1".to_owned()));
    let facts = NodeFingerprint {
        drivers: vec!["container".into()],
        attributes: attributes.into(),
        proxy,
        ..facts(&format!("host-{n}"))
    };
    fleet.apply(Command::NodeUp {
        node: node(n),
        facts,
    });
}

fn cluster() -> Fleet {
    let mut fleet = Fleet::new(3);
    (0..3).for_each(|n| bring_up(&mut fleet, n, None));
    fleet
}

pub(super) fn container(mounts: &str, settings: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv".into(),
        environment: None,
    };
    let text = format!("name = 'a'\nimage = 'app:1'\ncontainer.mounts = [{mounts}]\n{settings}");
    let parsed = parse_toml("optimus.toml", &text, &context).unwrap();
    parsed.spec.workloads.into_values().next().unwrap()
}

fn pin(n: usize) -> String {
    format!("constraints = ['node.name = host-{n}']")
}

/// Returns the nodes that are up and run a workload.
fn nodes_of(fleet: &Fleet, name: &str) -> Vec<usize> {
    let is_up = |n: usize| fleet.state.nodes.get(&node(n)).is_some_and(|row| row.up);
    (0..3)
        .filter(|n| is_up(*n) && fleet.running(name, *n) > 0)
        .collect()
}

fn problems(fleet: &Fleet, name: &str) -> String {
    let row = fleet.state.workload(&key(name)).unwrap();
    format!(
        "{:?}",
        optimus_insight::problems::of_workload(&fleet.state, None, row, fleet.now)
    )
}

const DATA: &str = "'/srv/app:/data'";

#[test]
fn users_of_local_data_are_placed_together_and_others_are_not() {
    let mut fleet = cluster();
    fleet.deploy("a-reader", container("'/srv/app/public:/www:ro'", ""));
    fleet.deploy(
        "b-volume",
        container("", "volumes = ['shared files at /files']"),
    );
    fleet.deploy(
        "c-writer",
        container("'/srv/app/:/data', 'socket:/run/php'", "replicas = 2"),
    );
    fleet.deploy(
        "d-socket",
        container(
            "'socket:/run/php'",
            &format!("volumes = ['shared files at /files']\n{}", pin(2)),
        ),
    );
    let free = [
        (
            "nfs",
            "'/mnt/nfs/a:/a'",
            "container.shared_paths = ['/mnt/nfs']",
        ),
        (
            "certificates",
            "'/etc/ssl:/etc/ssl:ro', '/var/run/dbus:/run/dbus'",
            "",
        ),
        ("members", "'/var/lib/etcd:/data'", "distinct_hosts = true"),
    ];
    for (name, mounts, settings) in free {
        fleet.deploy(
            name,
            container(mounts, &format!("replicas = 3\n{settings}")),
        );
    }
    fleet.advance(30);
    for name in ["a-reader", "b-volume", "c-writer", "d-socket"] {
        assert_eq!(nodes_of(&fleet, name), [2], "{name}");
    }
    for (name, ..) in free {
        assert!(nodes_of(&fleet, name).len() > 1, "{name}");
    }
    let moves = optimus_core::drain::rebalance(&fleet.state, fleet.now, 10);
    assert!(
        moves
            .iter()
            .all(|found| !found.replica.contains("writer") && !found.replica.contains("reader"))
    );
    fleet.assert_replays();
}

#[test]
fn data_keeps_its_node_through_a_drain_an_outage_and_a_removal_of_its_workload() {
    let mut fleet = cluster();
    fleet.deploy("db", container(DATA, &pin(1)));
    fleet.advance(10);
    fleet.deploy("db", container(DATA, ""));
    fleet.deploy("reader", container("'/srv:/srv:ro'", ""));
    fleet.advance(20);
    fleet.drain(1, None);
    fleet.advance(20);
    assert_eq!(nodes_of(&fleet, "db"), [1]);
    let waiting = format!(
        "{:?}",
        optimus_core::drain::remaining_allocs(&fleet.state, node(1))
    );
    assert!(
        waiting.contains("host path /srv/app is on host-1, which is cordoned"),
        "{waiting}"
    );
    fleet.change(1, NodeChange::Uncordon);

    fleet.apply(Command::RemoveWorkload { key: key("db") });
    fleet.advance(20);
    fleet.deploy("renamed", container(DATA, ""));
    fleet.advance(20);
    assert_eq!(nodes_of(&fleet, "renamed"), [1]);

    fleet.apply(Command::NodeDown { node: node(1) });
    fleet.advance(60);
    assert!(nodes_of(&fleet, "renamed").is_empty() && nodes_of(&fleet, "reader").is_empty());
    let found = problems(&fleet, "renamed");
    assert!(
        found.contains("/srv/app is on node host-1") && found.contains("optimus set"),
        "{found}"
    );

    // A named node is the way out. The reader follows, and the new node remains without the constraint.
    fleet.deploy("renamed", container(DATA, &pin(2)));
    fleet.advance(20);
    bring_up(&mut fleet, 1, None);
    fleet.deploy("renamed", container(DATA, ""));
    fleet.advance(30);
    assert_eq!(
        [nodes_of(&fleet, "renamed"), nodes_of(&fleet, "reader")],
        [[2], [2]]
    );
    fleet.assert_replays();
}

#[test]
fn move_that_never_becomes_ready_leaves_the_tie_in_place() {
    let mut fleet = cluster();
    fleet.deploy("db", container(DATA, ""));
    fleet.advance(10);
    let home = nodes_of(&fleet, "db")[0];
    fleet.set_script(
        "db",
        Script {
            ready_after: None,
            ..Script::default()
        },
    );
    fleet.deploy("db", container(DATA, &pin((home + 1) % 3)));
    let report = optimus_core::settings::deployment_report(
        &fleet.state,
        fleet.state.deployments_of(&key("db")).next_back().unwrap(),
    );
    assert!(report.unwrap().warnings()[0].contains("leaves the data of host path /srv/app"));
    fleet.advance(10);
    fleet.apply(Command::StopWorkload { key: key("db") });
    fleet.advance(10);
    fleet.set_script("db", Script::default());
    fleet.deploy("db", container(DATA, "env.A = '1'"));
    fleet.advance(20);
    assert_eq!(nodes_of(&fleet, "db"), [home]);
}

#[test]
fn existing_workloads_are_tied_where_they_run_by_their_next_deploy() {
    let mut fleet = cluster();
    let specs = [
        ("a", DATA, ""),
        ("b", DATA, ""),
        ("wide", "'/srv/cache:/c'", "replicas = 3"),
    ];
    for (name, mounts, settings) in specs {
        fleet.deploy(name, container(mounts, settings));
    }
    // Older releases recorded nothing.
    fleet.state.local_data.clear();
    fleet.advance(20);
    let before = specs.map(|(name, ..)| nodes_of(&fleet, name));
    assert!(before[0] != before[1] && before[2].len() == 3, "{before:?}");
    assert!(problems(&fleet, "a").contains("local_data_not_tied"));
    assert!(!problems(&fleet, "wide").contains("local_data"));

    let announced = specs.map(|(name, mounts, settings)| {
        fleet.deploy(name, container(mounts, &format!("{settings}\nenv.A = '1'")));
        let row = &fleet.state.local_data[&key(name)];
        optimus_core::settings::new_ties(&fleet.state, row, fleet.state.index).len()
    });
    assert_eq!(announced, [1, 1, 0]);
    fleet.advance(60);
    assert_eq!([nodes_of(&fleet, "a"), nodes_of(&fleet, "b")], before[..2]);
    assert!(nodes_of(&fleet, "wide").len() > 1);
    assert!(problems(&fleet, "a").contains("local_data_split"));
}

#[test]
fn users_of_one_network_move_together() {
    let mut fleet = cluster();
    fleet.deploy("client", container("", "container.network = 'service:vpn'"));
    fleet.deploy("vpn", container("", ""));
    fleet.advance(20);
    for _ in 0..2 {
        let home = nodes_of(&fleet, "vpn")[0];
        assert_eq!(nodes_of(&fleet, "client"), [home]);
        fleet.drain(home, None);
        fleet.advance(40);
        assert_ne!(nodes_of(&fleet, "vpn"), [home]);
    }
    assert_eq!(nodes_of(&fleet, "client"), nodes_of(&fleet, "vpn"));
}

#[test]
fn own_proxy_avoids_the_nodes_whose_ingress_holds_its_port() {
    let mut fleet = cluster();
    let proxy = ProxyFacts {
        http_port: Some(80),
        https_port: Some(443),
        configured_ports: vec![80, 443],
        ..ProxyFacts::default()
    };
    (0..3).for_each(|n| bring_up(&mut fleet, n, Some(proxy.clone())));
    let caddy = container("", "port = 443\nall_ports = true");
    let reason = optimus_core::scheduler::unschedulable_reason(
        &fleet.state,
        &key("caddy"),
        &caddy,
        fleet.now,
    );
    assert!(reason.unwrap().to_string().contains("x-optimus: {domain:"));
    bring_up(&mut fleet, 1, None);
    fleet.deploy("caddy", caddy);
    fleet.advance(10);
    assert_eq!(nodes_of(&fleet, "caddy"), [1]);
}

#[test]
fn own_proxy_is_warned_when_the_ingress_comes_to_need_its_port() {
    let mut fleet = cluster();
    let proxy = ProxyFacts {
        configured_ports: vec![80, 443],
        ..ProxyFacts::default()
    };
    (0..3).for_each(|n| bring_up(&mut fleet, n, Some(proxy.clone())));
    fleet.deploy("caddy", container("", "port = 443\nall_ports = true"));
    fleet.advance(10);
    assert!(!problems(&fleet, "caddy").contains("port 443"));
    fleet.deploy(
        "web",
        container("", "port = 'auto'\ndomain = 'example.com'"),
    );
    fleet.advance(10);
    assert!(problems(&fleet, "caddy").contains("is waiting for port 443"));
}

#[test]
fn name_leads_to_a_running_replica_only_while_none_is_ready() {
    let mut fleet = cluster();
    for (name, settings) in [("peer", "all_ports = true"), ("web", "port = 'auto'")] {
        fleet.set_script(
            name,
            Script {
                ready_after: Some(Span::secs(20)),
                ..Script::default()
            },
        );
        fleet.deploy(name, container("", settings));
    }
    let counts = |fleet: &Fleet| {
        ["peer", "web"].map(|name| {
            let service = optimus_core::routing_table::service(&fleet.state, &key(name)).unwrap();
            (service.replicas.len(), service.unready.len())
        })
    };
    fleet.advance(5);
    assert_eq!(counts(&fleet), [(0, 1), (0, 0)]);
    fleet.advance(20);
    assert_eq!(counts(&fleet), [(1, 0), (1, 0)]);
}

#[test]
fn host_path_that_another_environment_writes_to_is_reported() {
    let mut fleet = cluster();
    let spec = container(DATA, "");
    fleet.deploy("db", spec.clone());
    fleet.advance(20);
    let staging = WorkloadKey {
        environment: Name::new("staging").unwrap(),
        ..key("db")
    };
    let warnings =
        |key: &WorkloadKey| optimus_core::settings::shared_host_paths(&fleet.state, key, &spec);
    assert!(warnings(&staging)[0].contains("another environment"));
    assert!(warnings(&key("db")).is_empty());
}
