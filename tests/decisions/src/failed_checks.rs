//! The explanation of an unschedulable workload lists every failed check, permanent ones first.

use optimus_api_types::v1::{PlacementFailure, PlacementFailures};

use super::*;

const GIB: u64 = 1 << 30;

/// Returns a cluster whose nodes have 2 cores and 23 GiB each.
fn cluster(nodes: usize) -> World {
    let mut world = World::new(nodes);
    for n in 0..nodes {
        let facts = NodeFingerprint {
            cpu: Millicores(2000),
            memory: Bytes(23 * GIB),
            ..facts(&format!("host-{n}"))
        };
        world.apply(Command::NodeUp {
            node: NodeId(id(100 + n as u128)),
            facts,
        });
    }
    world
}

fn requesting(replicas: u32, millicores: u32, gib: u64) -> WorkloadSpec {
    let memory = Bytes(gib * GIB);
    let resources = Resources {
        cpu: Millicores(millicores),
        memory_request: memory,
        memory_limit: memory,
        ..spec().resources
    };
    WorkloadSpec {
        replicas: Some(replicas),
        resources,
        ..spec()
    }
}

fn deploy_and_explain(
    world: &mut World,
    name: &str,
    spec: WorkloadSpec,
) -> Option<PlacementFailures> {
    world.deploy(name, spec);
    world.run(3);
    view::explain_workload(
        &world.state,
        world.state.workload(&key(name)).unwrap(),
        world.now,
    )
    .placement
}

fn rows(failures: Option<PlacementFailures>) -> Vec<String> {
    let row = |PlacementFailure {
                   node,
                   check,
                   needed,
                   free,
                   shortfall,
                   permanent,
                   ..
               }| {
        let [node, shortfall] =
            [node, shortfall].map(|cell: Option<String>| cell.unwrap_or_else(|| "-".into()));
        format!(
            "{node} | {check} | {needed} | {free} | {shortfall} | {}",
            if permanent { "permanent" } else { "temporary" }
        )
    };
    failures.unwrap().checks.into_iter().map(row).collect()
}

#[test]
fn memory_above_node_capacity_is_listed_before_a_cpu_shortage() {
    let mut world = cluster(2);
    assert_eq!(
        deploy_and_explain(&mut world, "web", requesting(2, 1500, 1)),
        None,
        "web is full but has no pending replica"
    );
    assert_eq!(
        rows(deploy_and_explain(
            &mut world,
            "trainer",
            requesting(1, 1000, 64)
        )),
        [
            "host-0 | memory | 64 GiB | 22 GiB | 42 GiB | permanent",
            "host-1 | memory | 64 GiB | 22 GiB | 42 GiB | permanent",
            "host-0 | cpu | 1 core | 0.5 cores | 0.5 cores | temporary",
            "host-1 | cpu | 1 core | 0.5 cores | 0.5 cores | temporary",
        ]
    );
}

#[test]
fn every_unmet_constraint_and_quota_is_listed() {
    let mut world = cluster(1);
    let scope = QuotaKey {
        project: key("web").project,
        environment: None,
    };
    world.apply(Command::SetQuota {
        key: scope,
        quota: Quota {
            memory: Some(Bytes(2 * GIB)),
            replicas: Some(1),
            ..Quota::default()
        },
    });
    assert_eq!(
        deploy_and_explain(&mut world, "web", requesting(1, 100, 1)),
        None
    );
    let mut picky = requesting(1, 100, 4);
    picky.placement.pool = Some(Name::new("gpu").unwrap());
    picky.placement.constraints = vec![
        "label.zone = b".parse().unwrap(),
        "node.name = other".parse().unwrap(),
    ];
    assert_eq!(
        rows(deploy_and_explain(&mut world, "picky", picky)),
        [
            "- | memory quota of shop | 4 GiB | 1 GiB | 3 GiB | permanent",
            "host-0 | pool | gpu | default | - | permanent",
            "host-0 | constraint | label.zone = b | not set | - | permanent",
            "host-0 | constraint | node.name = other | host-0 | - | permanent",
            "- | replicas quota of shop | 1 | 0 | 1 | temporary",
        ]
    );
}

#[test]
fn large_clusters_list_the_nodes_that_come_closest() {
    let mut world = cluster(30);
    let mut pinned = requesting(1, 100, 64);
    pinned.placement.constraints = vec!["node.name = host-29".parse().unwrap()];
    let PlacementFailures { checks, omitted } =
        deploy_and_explain(&mut world, "pinned", pinned).unwrap();
    assert_eq!(checks[0].node.as_deref(), Some("host-29"));
    assert_eq!((checks.len(), omitted), (1 + 9 * 2, 20 * 2));
}

#[test]
fn daemon_lists_only_the_nodes_that_lack_a_replica() {
    let mut world = cluster(2);
    let mut web = requesting(1, 1500, 1);
    web.placement.constraints = vec!["node.name = host-1".parse().unwrap()];
    assert_eq!(deploy_and_explain(&mut world, "web", web), None);
    let daemon = WorkloadSpec {
        kind: Kind::Daemon,
        replicas: None,
        ..requesting(1, 1500, 1)
    };
    assert_eq!(
        rows(deploy_and_explain(&mut world, "logs", daemon)),
        ["host-1 | cpu | 1.5 cores | 0.5 cores | 1 core | temporary"]
    );
}
