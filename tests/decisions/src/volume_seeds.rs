//! A new volume starts with the files of the replicas that it is added to, so these stop first and it is created on their node.

use optimus_common::attach::AttachRequest;
use optimus_core::admission::{self, Request};

use super::fleet::*;
use super::*;

const DATA: &str = "volumes = ['shared data at /app/data']";

fn cluster() -> Fleet {
    let mut fleet = Fleet::new(3);
    for n in 0..3 {
        let facts = NodeFingerprint {
            drivers: vec!["container".into()],
            attributes: [(KEPT_FILES_ATTRIBUTE.to_owned(), "1".to_owned())].into(),
            ..facts(&format!("host-{n}"))
        };
        let node = node(n);
        fleet.apply(Command::NodeUp { node, facts });
    }
    fleet
}

fn app(settings: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv".into(),
        environment: None,
    };
    let text = format!("name = 'a'\nimage = 'app:1'\n{settings}");
    let parsed = parse_toml("optimus.toml", &text, &context).unwrap();
    parsed.spec.workloads.into_values().next().unwrap()
}

/// Deploys a workload without volumes, and returns its replica.
fn start(fleet: &mut Fleet, name: &str, settings: &str) -> Arc<Alloc> {
    fleet.deploy(name, app(settings));
    fleet.advance(60);
    fleet.state.allocs_of(&key(name)).next().unwrap().clone()
}

fn volume_node(state: &State) -> Option<NodeId> {
    state.volumes.values().next().map(|volume| volume.node)
}

/// Checks that the volume never existed beside a replica without it.
fn assert_handed_over(fleet: &Fleet) {
    fleet.replay(|_, state| {
        let mut allocs = state
            .allocs
            .values()
            .filter(|alloc| alloc.holds_resources());
        let writer =
            allocs.find(|alloc| state.spec_of(alloc).unwrap().placement.volumes.is_empty());
        assert!(
            writer.is_none() || volume_node(state).is_none(),
            "{writer:?}"
        );
    });
}

#[test]
fn replica_stops_before_its_successor_or_the_release_command_creates_the_volume() {
    for settings in ["", "release_command = 'migrate'"] {
        let mut fleet = cluster();
        let old = start(&mut fleet, "web", "");
        fleet.deploy("web", app(&format!("{DATA}\n{settings}")));
        fleet.advance(60);
        assert_eq!(volume_node(&fleet.state), Some(old.node), "{settings}");
        assert_eq!(fleet.ready("web"), 1, "{settings}");
        assert_handed_over(&fleet);
    }
}

#[test]
fn shared_volume_waits_for_the_replicas_of_all_its_users() {
    let mut fleet = cluster();
    let pin = "constraints = ['node.name = host-2']";
    start(&mut fleet, "api", pin);
    start(&mut fleet, "web", pin);
    fleet.deploy("api", app(DATA));
    let mut web = app(DATA);
    web.update.after = vec![key("api").workload];
    fleet.deploy("web", web);
    fleet.advance(60);
    assert_eq!(volume_node(&fleet.state), Some(node(2)));
    assert_eq!([fleet.ready("api"), fleet.ready("web")], [1, 1]);
    assert_handed_over(&fleet);

    let mut sources = Vec::new();
    fleet.replay(|before, state| {
        if volume_node(before).is_none() && volume_node(state).is_some() {
            let release = state.release(&key("api"), 2).unwrap();
            let spec = reconciler::agent_spec(state, release, &|_, _| None).unwrap();
            sources = spec.seed_sources("data");
        }
    });
    assert_eq!(sources, [(key("web").workload, "app/data".into())]);
}

#[test]
fn search_for_lost_files_skips_only_what_a_volume_will_take() {
    let mut fleet = cluster();
    let old = start(&mut fleet, "web", "");
    let skipped = |settings: &str| {
        let request = Request::from(Command::Deploy {
            items: vec![DeployItem {
                key: key("web"),
                spec: Arc::new(app(settings)),
                source: None,
                file: None,
                deployment: DeploymentId(uuid::Uuid::max()),
                provenance: Default::default(),
            }],
        });
        let actor = Actor {
            principal: "user ana".into(),
            by: None,
            address: String::new(),
            operation: String::new(),
            object: String::new(),
            request: String::new(),
            trace: None,
        };
        let trial = request.trial(&fleet.state, actor, fleet.now);
        match admission::file_searches(&trial).remove(0).request {
            AttachRequest::UnsavedFiles { skipped, .. } => skipped,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(skipped(DATA), ["app/data"]);
    let name = fleet.state.volume_node_name(old.node);
    for settings in [
        "env.EDITION = '2'".to_owned(),
        format!("{DATA}\nconstraints = ['node.name != {name}']"),
        format!("{DATA}\nupdate.strategy = 'blue-green'"),
    ] {
        assert_eq!(skipped(&settings), [""; 0], "{settings}");
    }
}

#[test]
fn rollback_of_the_failed_deploy_keeps_the_volume_that_has_the_files() {
    let mut fleet = cluster();
    start(&mut fleet, "web", "");
    let failing = Script {
        exits: vec![1],
        ..Script::default()
    };
    fleet.set_script("web", failing);
    fleet.deploy("web", app(&format!("{DATA}\nrelease_command = 'migrate'")));
    fleet.advance(120);
    let mut allocs = fleet.state.allocs.values();
    let replica = allocs.find(|alloc| alloc.is_ready()).unwrap();
    assert_eq!(fleet.state.spec_of(replica).unwrap().update.release, None);
    assert_handed_over(&fleet);
}
