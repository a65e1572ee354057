//! Nodes prefetch a new release's artifact before any old replica stops.

use optimus_common::artifact::Digest;

use super::*;
use crate::deployments::Fetched;

/// Returns a spec with a fixed port, so that old replicas must stop first.
fn of_artifact(n: u8) -> WorkloadSpec {
    let ports = vec![Port { name: Name::new("http").unwrap(), fixed: Some(80) }];
    WorkloadSpec { ports, artifact: Some(Digest([n; 32])), ..spec() }
}

/// Deploys a second release while the first runs on both nodes.
fn updating(kind: Kind) -> World {
    let of = |n| WorkloadSpec { kind, copies: (kind == Kind::Service).then_some(2), ..of_artifact(n) };
    let mut world = World::new(2);
    let server = *world.state.servers.keys().next().unwrap();
    for n in 1..=2 {
        let digest = Digest([n; 32]);
        world.apply(Command::Artifact(ArtifactChange::Held { digest, size: Bytes(1), server, made_of: None }));
    }
    world.findings.fetched = Some(BTreeMap::new());
    world.deploy("web", of(1));
    world.run(3);
    assert_eq!((world.ready("web"), world.asked.len()), (2, 0), "nothing runs yet that could suffer");
    world.deploy("web", of(2));
    world.run(3);
    world
}

impl World {
    fn found(&mut self, fetch: Fetch, fetched: Fetched) {
        self.findings.fetched.get_or_insert_default().insert((fetch.deployment, fetch.node), fetched);
    }
}

#[test]
fn old_copies_run_until_every_node_has_what_the_new_ones_run_from() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = updating(kind);
        let asked = world.asked.clone();
        let shown = view::deployment(&world.state, &world.deployment("web"));
        assert_eq!((world.ready("web"), asked.len(), shown.phase), (2, 2, DeploymentPhase::Preparing));
        assert_eq!(shown.reason.unwrap().message, "fetching what it runs from");
        assert!(world.copies("web").iter().all(|a| a.release == 1));
        assert!(!world.reconcile(), "waiting writes nothing");

        world.found(asked[0], Fetched::Done);
        world.found(asked[1], Fetched::Not("the disk is full".into()));
        world.run(3);
        let shown = view::deployment(&world.state, &world.deployment("web"));
        assert_eq!((shown.phase, &*shown.reason.unwrap().message), (DeploymentPhase::Preparing, "host-1: the disk is full"));
        world.found(asked[1], Fetched::Done);
        world.run(9);
        assert_eq!((world.deployment("web").phase, world.ready("web")), (DeploymentPhase::Succeeded, 2));
        assert!(world.copies("web").iter().all(|a| a.release == 2));
    }
}

#[test]
fn what_no_node_can_get_is_given_up_with_the_old_copies_untouched() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = updating(kind);
        let before = world.copies("web");
        for fetch in world.asked.clone() {
            world.found(fetch, Fetched::Never("there is no such image".into()));
        }
        world.run(3);
        let shown = view::deployment(&world.state, &world.deployment("web"));
        assert_eq!(shown.phase, DeploymentPhase::RolledBack);
        assert!(shown.reason.unwrap().message.contains("there is no such image"));
        assert_eq!(world.copies("web"), before);
    }
}

#[test]
fn a_node_that_cannot_get_it_is_in_nobodys_way_while_another_can() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = updating(kind);
        let asked = world.asked.clone();
        world.found(asked[0], Fetched::Done);
        world.found(asked[1], Fetched::Never("the disk is full".into()));
        world.run(9);
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    }
}
