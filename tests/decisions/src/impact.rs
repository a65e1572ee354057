//! Compares each prediction of a host's loss with what the reconciler does once the host is down.

use optimus_api_types::v1::ImpactDataLoss::{All, None as NoLoss, Recent};
use optimus_api_types::v1::ImpactOutcome::{AtRisk, Degraded, Down, Pauses, Serves};
use optimus_api_types::v1::{HostImpact, Impact, ImpactKind};
use optimus_common::artifact::Digest;
use optimus_core::volume_moves;
use optimus_insight::impact;

use super::backup_destinations::{BUCKET, host, world_with};
use super::databases::{deploy, support_databases};
use super::*;

pub(super) fn with_servers(mut world: World, hosts: &[u128]) -> World {
    let template = world.state.servers.values().next().cloned().unwrap();
    world.state.servers.clear();
    for n in hosts {
        let id = world.state.servers.len() as u64 + 1;
        let row = ServerRow {
            id,
            name: format!("host-{n}"),
            address: format!("10.0.0.{n}:{id}"),
            ..ServerRow::clone(&template)
        };
        world.state.servers.insert(id, Arc::new(row));
    }
    world
}

/// Deploys a project file on three hosts, with a server on each of `servers`.
fn cluster(servers: &[u128], file: &str) -> World {
    let mut world = with_servers(World::new(3), servers);
    (0..3).for_each(|host| support_databases(&mut world, host, &["process"]));
    deploy(&mut world, file).unwrap();
    world.run(30);
    world
}

fn service(name: &str, fields: &str) -> String {
    format!("[service.{name}]\nrun = ['/bin/app']\n{fields}\n")
}

fn predict(world: &World, node: NodeId) -> HostImpact {
    let mut report = impact::report(&world.state, None, Some(node), world.now, &|_, _| true);
    report.hosts.remove(0)
}

#[track_caller]
fn part<'a>(host: &'a HostImpact, name: &str) -> &'a Impact {
    let found = host.impacts.iter().find(|i| i.subject.ends_with(name));
    found.unwrap_or_else(|| panic!("no {name} in {host:#?}"))
}

fn node_of(world: &World, name: &str) -> NodeId {
    world.replicas(name)[0].node
}

fn ready(world: &World, name: &str) -> usize {
    let replicas = world.replicas(name).into_iter();
    replicas
        .filter(|alloc| alloc.is_ready() && is_node_reachable(&world.state, alloc))
        .count()
}

fn notice(world: &World) -> Option<String> {
    impact::notice(&world.state, None, world.now, &|_, _| true).map(|notice| notice.summary)
}

/// Takes a node down, and checks every service's outcome against the prediction, which it returns.
#[track_caller]
fn lose(world: &mut World, node: NodeId) -> HostImpact {
    let predicted = predict(world, node);
    let is_service = |key: &&WorkloadKey| {
        let spec = world.state.target_spec_of(key);
        spec.is_some_and(|spec| spec.kind == Kind::Service)
    };
    let keys = world.state.workloads.keys().filter(is_service);
    let names: Vec<String> = keys.map(|key| key.workload.to_string()).collect();
    let count = |world: &World| Vec::from_iter(names.iter().map(|name| ready(world, name)));
    let before = count(world);
    world.apply(Command::NodeDown { node });
    let mut lowest = count(world);
    for second in 0..40 {
        if second == 10 {
            world.observations.fenced.insert(node);
        }
        world.run(1);
        for (low, now) in lowest.iter_mut().zip(count(world)) {
            *low = now.min(*low);
        }
    }
    for (at, name) in names.iter().enumerate() {
        let outcome = match (lowest[at], ready(world, name)) {
            (_, 0) => Down,
            (0, _) => Pauses,
            (_, after) if after < before[at] => Degraded,
            _ => Serves,
        };
        let subject = key(name).to_string();
        let listed = predicted.impacts.iter().find(|i| i.subject == subject);
        let expected = listed.map_or(Serves, |impact| impact.outcome);
        assert_eq!(expected, outcome, "{name} in {predicted:#?}");
    }
    predicted
}

#[test]
fn each_kind_of_service_ends_as_predicted_on_each_host() {
    let file = [
        service("web", "replicas = 3"),
        service("worker", ""),
        service("leader", "exclusive = true"),
        service("apart", "replicas = 3\ndistinct_hosts = true"),
        service("pinned", "constraints = ['node.name = host-1']"),
        service("files", "volumes = ['uploads']"),
    ]
    .concat();
    let mut seen = BTreeMap::new();
    for n in 0..3 {
        let mut world = cluster(&[0, 1, 2], &file);
        for impact in lose(&mut world, host(n)).impacts {
            seen.insert(impact.subject.replace("shop/dev/", ""), impact);
        }
    }
    for (name, outcome, data_loss) in [
        ("web", Serves, NoLoss),
        ("worker", Pauses, NoLoss),
        ("leader", Pauses, NoLoss),
        ("apart", Degraded, NoLoss),
        ("pinned", Down, NoLoss),
        ("files", Down, All),
        ("control plane", Pauses, NoLoss),
    ] {
        let impact = &seen[name];
        assert_eq!((impact.outcome, impact.data_loss), (outcome, data_loss));
    }
    assert!(seen["leader"].pause > seen["worker"].pause);
    assert!(
        seen["files"]
            .remedy
            .as_ref()
            .unwrap()
            .contains("optimus backup setup")
    );
}

#[test]
fn replacements_compete_for_capacity_and_preempt() {
    for (priority, victims) in [(50, 0), (90, 1)] {
        let file = [
            service("big", &format!("cpu = 3\npriority = {priority}")),
            service("one", "cpu = 3"),
            service("two", "cpu = 3"),
        ];
        let mut world = cluster(&[0, 1, 2], &file.concat());
        let node = node_of(&world, "big");
        let predicted = lose(&mut world, node);
        let down = predicted.impacts.iter().filter(|i| i.outcome == Down);
        let others = down.filter(|i| !i.subject.ends_with("big")).count();
        assert_eq!(others, victims, "{predicted:#?}");
    }
}

#[test]
fn daemons_and_jobs_end_as_predicted() {
    let file = "[daemon.logs]\nrun = ['/bin/app']\n[job.import]\nrun = ['/bin/app']\n\
                [job.report]\nrun = ['/bin/app']\nschedule = '0 3 * * *'\nconstraints = ['node.name = host-2']\n";
    let mut world = cluster(&[0, 1, 2], file);
    assert_eq!(part(&predict(&world, host(2)), "report").outcome, Down);
    assert!(notice(&world).unwrap().contains("shop/dev/report"));

    // The model's leader applies only plans, so the run is started here.
    for _ in 0..5 {
        let outcome = reconciler::reconcile(&world.state, world.now, &mut || AllocId(id(7)));
        for command in outcome.commands {
            world.apply(command);
        }
        world.run(1);
    }
    let node = node_of(&world, "import");
    let predicted = lose(&mut world, node);
    assert_eq!(part(&predicted, "import").outcome, Pauses);
    assert_eq!(part(&predicted, "logs").outcome, Serves);
    assert_eq!((ready(&world, "import"), ready(&world, "logs")), (1, 2));
}

#[test]
fn nothing_is_replaced_without_a_quorum() {
    let file = [
        service(
            "worker",
            "constraints = ['node.name != host-1', 'node.name != host-2']",
        ),
        service(
            "leader",
            "exclusive = true\nconstraints = ['node.name = host-2']",
        ),
    ];
    for servers in [&[0][..], &[0, 1], &[0, 0, 1]] {
        let predicted = predict(&cluster(servers, &file.concat()), host(0));
        for name in ["control plane", "worker", "leader"] {
            let impact = part(&predicted, name);
            assert_eq!(impact.outcome, Down);
            assert!(impact.detail.contains("no quorum"), "{impact:?}");
        }
    }
    let mut world = cluster(&[0, 1, 2], &service("web", "replicas = 2"));
    assert_eq!(notice(&world), None);
    world.apply(Command::NodeDown { node: host(2) });
    assert!(notice(&world).unwrap().contains("control plane"));
}

#[test]
fn server_without_a_node_is_a_host_and_a_single_host_gets_no_notice() {
    let world = World::new(2);
    let report = impact::report(&world.state, None, None, world.now, &|_, _| true);
    let first = &report.hosts[0];
    assert_eq!(
        (report.hosts.len(), first.node, first.outcome),
        (3, None, Down)
    );
    assert!(notice(&world).is_some());
    assert_eq!(notice(&World::new(1)), None);
}

#[test]
fn volume_fails_over_exactly_when_predicted() {
    for (to, age, outcome, data_loss) in [
        (BUCKET, 60, Pauses, Recent),
        ("node:host-1", 60, Pauses, Recent),
        (BUCKET, 600, Down, Recent),
        ("node:host-0", 60, Down, All),
    ] {
        let mut world = world_with(Some(to), &[], |policy| {
            policy.failover_after = Some(Span::secs(60));
            policy.rpo = Some(Span::secs(300));
        });
        let mut spec = world.state.target_spec_of(&key("db")).unwrap().clone();
        spec.placement.exclusive = true;
        world.deploy("db", spec);
        world.run(5);
        world.settle_backups(|_| false);
        world.now = world.now + Span::secs(age);
        let predicted = predict(&world, host(0));
        let db = part(&predicted, "db");
        assert_eq!((db.outcome, db.data_loss), (outcome, data_loss), "{db:?}");
        let stores_backups = predict(&world, host(1))
            .impacts
            .iter()
            .any(|impact| impact.kind == ImpactKind::Backups);
        assert_eq!(stores_backups, to == "node:host-1");

        world.now = world.now + Span::secs(5);
        world.apply(Command::NodeDown { node: host(0) });
        let down_for = BTreeMap::from([(host(0), Span::secs(60))]);
        let begun = volume_moves::begin_failover(&world.state, &down_for, world.now, &mut || id(9));
        assert_eq!(begun.commands.len(), usize::from(outcome == Pauses));
        for command in begun.commands {
            world.apply(command);
            let row = world.state.volume_moves.values().next().unwrap();
            assert!(db.detail.contains(&world.state.volume_node_name(row.to)));
            assert!(db.loss_window >= Some(row.failover.unwrap().loss));
            assert!(db.pause > Some(Span::secs(65)));
        }
    }
}

#[test]
fn stopped_workload_still_loses_its_volume() {
    let mut world = cluster(&[0, 1, 2], &service("files", "volumes = ['uploads']"));
    let node = node_of(&world, "files");
    world.apply(Command::RemoveWorkload { key: key("files") });
    world.run(5);
    assert_eq!(part(&predict(&world, node), "uploads").data_loss, All);
}

#[test]
fn database_fails_over_only_with_a_synced_standby_and_a_quorum() {
    let file = [
        "[database.db]\nengine = 'postgres'\nversion = 17\nstandby = true\nbackup = false\n",
        &service("api", "replicas = 3\nenv.URL = '{{ databases.db.url }}'"),
    ]
    .concat();
    let mut world = cluster(&[0, 1, 2], &file);
    let primary = world.state.pair(&key("db")).unwrap().primary.node;
    let unsynced = predict(&world, primary);
    assert_eq!(part(&unsynced, "db").outcome, Down);
    assert_eq!(part(&unsynced, "db").data_loss, All);

    super::replication::settle(&mut world);
    world.run(30);
    let standby = world.state.pair(&key("db")).unwrap().standby.unwrap().node;
    for node in [primary, standby] {
        let predicted = predict(&world, node);
        assert_eq!((predicted.outcome, predicted.data_loss), (Pauses, NoLoss));
        assert_eq!(part(&predicted, "api").pause, part(&predicted, "db").pause);
    }
    assert_eq!(notice(&world), None);

    for node in [primary, standby] {
        world = with_servers(world, &[node.0.as_u128() - 100]);
        let predicted = predict(&world, node);
        assert_eq!(part(&predicted, "db").outcome, Down);
        assert_eq!(part(&predicted, "api").outcome, AtRisk);
    }
}

#[test]
fn local_backups_of_a_database_with_a_standby_are_lost_with_their_host() {
    let file = "[database.db]\nengine = 'postgres'\nversion = 17\nstandby = true\n";
    let mut world = cluster(&[0, 1, 2], file);
    super::replication::settle(&mut world);
    world.run(30);
    let mut backed_up = super::backup_destinations::world_with(None, &[], |_| ());
    backed_up.request_backup();
    backed_up.settle_backups(|_| false);
    world.state.backups.insert(key("db"), backed_up.row());
    let predicted = predict(&world, world.row().points[0].node);
    let mut details = predicted.impacts.iter().map(|impact| &impact.detail);
    assert!(
        details.any(|detail| detail.contains("backups that were taken on this host")),
        "{predicted:#?}"
    );
}

#[test]
fn replica_is_not_replaced_if_only_the_lost_server_has_its_artifact() {
    let mut world = cluster(&[0, 1, 2], &service("worker", ""));
    let node = node_of(&world, "worker");
    let own_server = (node.0.as_u128() - 99) as u64;
    let digest: Digest = "a".repeat(64).parse().unwrap();
    let release = world.state.releases.get_mut(&(key("worker"), 1)).unwrap();
    Arc::make_mut(&mut Arc::make_mut(release).spec).artifact = Some(digest);
    for (holders, worker, artifacts) in [
        (vec![own_server], Down, Degraded),
        (vec![1, 2, 3], Pauses, Serves),
    ] {
        let artifact = Artifact {
            size: Bytes(1),
            holders: holders.into_iter().collect(),
            created_at: world.now,
            used_at: world.now,
            provenance: None,
        };
        world.state.artifacts.insert(digest, Arc::new(artifact));
        let predicted = predict(&world, node);
        assert_eq!(part(&predicted, "worker").outcome, worker);
        assert_eq!(part(&predicted, "build artifacts").outcome, artifacts);
    }
}

#[test]
fn ingress_recovers_only_if_dns_follows_every_name() {
    let mut world = with_servers(World::new(3), &[0, 1, 2]);
    let open_ingress = |world: &mut World, n: u128| {
        let facts = NodeFingerprint {
            address: format!("203.0.113.{n}"),
            proxy: Some(optimus_common::protocol::ProxyFacts {
                http_port: Some(80),
                ..Default::default()
            }),
            ..facts(&format!("host-{n}"))
        };
        let node = host(n);
        world.apply(Command::NodeUp { node, facts });
    };
    let ingress = |world: &World, n| part(&predict(world, host(n)), "ingress").clone();
    Arc::make_mut(&mut world.state.ingress).settings.api_domain = Some("api.example.com".into());
    open_ingress(&mut world, 0);
    assert_eq!(ingress(&world, 0).outcome, Down);
    assert!(notice(&world).unwrap().contains("ingress"));
    open_ingress(&mut world, 1);
    assert_eq!(ingress(&world, 0).outcome, AtRisk);
    assert_eq!(notice(&world), None);

    Arc::make_mut(&mut world.state.ingress)
        .settings
        .dns_records
        .enabled = true;
    let mut record = DnsRecord {
        is_owned: true,
        addresses: ["203.0.113.0".parse().unwrap()].into(),
        ..Default::default()
    };
    let store = |world: &mut World, record: &DnsRecord| {
        let records = &mut Arc::make_mut(&mut world.state.ingress).dns_records;
        records.insert("api.example.com".into(), record.clone());
    };
    store(&mut world, &record);
    assert_eq!(ingress(&world, 0).pause, Some(Span::secs(80)));
    assert_eq!(ingress(&world, 1).outcome, Serves);
    let node = host(1);
    let change = NodeChange::Drain {
        deadline: None,
        keep_daemons: true,
    };
    world.apply(Command::ChangeNode { node, change });
    assert_eq!(ingress(&world, 1).pause, Some(Span::secs(60)));
    world.now = world.now + Span::secs(80);
    assert_eq!(ingress(&world, 1).outcome, Serves);
    let change = NodeChange::Uncordon;
    world.apply(Command::ChangeNode { node, change });
    record.error = Some("the credential was rejected".into());
    store(&mut world, &record);
    assert_eq!(ingress(&world, 0).outcome, Down);
    record.addresses.insert("203.0.113.1".parse().unwrap());
    store(&mut world, &record);
    assert_eq!(ingress(&world, 0).outcome, AtRisk);
}

#[test]
fn hidden_workloads_count_but_are_not_named() {
    let world = cluster(&[0, 1, 2], &service("files", "volumes = ['uploads']"));
    let report = impact::report(&world.state, None, None, world.now, &|_, _| false);
    let notice = impact::notice(&world.state, None, world.now, &|_, _| false).unwrap();
    let worst = &report.hosts[0];
    assert_eq!((worst.outcome, worst.impacts_hidden), (Down, 1));
    let shown = format!("{report:?} {notice:?}");
    assert!(!shown.contains("files") && !shown.contains("uploads"));
}

#[test]
fn large_cluster_is_bounded_and_its_weak_host_is_found() {
    let mut world = with_servers(World::new(1000), &[0, 1, 2]);
    let file = [
        service("web", "replicas = 100"),
        service("pinned", "constraints = ['node.name = host-777']"),
    ];
    deploy(&mut world, &file.concat()).unwrap();
    world.run(3);
    assert!(notice(&world).unwrap().contains("host-777"));
    let report = impact::report(&world.state, None, None, world.now, &|_, _| true);
    assert_eq!(report.hosts[0].host, "host-777");
    assert_eq!((report.hosts.len(), report.hosts_more), (50, 950));
}
