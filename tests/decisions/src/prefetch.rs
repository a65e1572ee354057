//! Nodes prefetch a new release's artifact before any old replica stops.

use optimus_common::artifact::Digest;
use optimus_core::deployments::PrefetchResult;

use super::*;

/// Returns a spec with a fixed port, so that old replicas must stop first.
fn spec_with_artifact(n: u8) -> WorkloadSpec {
    let ports = vec![Port {
        name: Name::new("http").unwrap(),
        fixed: Some(80),
    }];
    WorkloadSpec {
        ports,
        artifact: Some(Digest([n; 32])),
        ..spec()
    }
}

/// Deploys a second release while the first runs on both nodes.
fn updating(kind: Kind) -> World {
    let release_spec = |n| WorkloadSpec {
        kind,
        replicas: (kind == Kind::Service).then_some(2),
        ..spec_with_artifact(n)
    };
    let mut world = World::new(2);
    let server = *world.state.servers.keys().next().unwrap();
    for n in 1..=2 {
        let digest = Digest([n; 32]);
        world.apply(Command::Artifact(ArtifactChange::Stored {
            digest,
            size: Bytes(1),
            server,
            provenance: None,
        }));
    }
    world.observations.fetched = Some(BTreeMap::new());
    world.deploy("web", release_spec(1));
    world.run(3);
    assert_eq!(
        (world.ready("web"), world.prefetches.len()),
        (2, 0),
        "a first deployment must not prefetch"
    );
    world.deploy("web", release_spec(2));
    world.run(3);
    world
}

impl World {
    fn record_prefetch(&mut self, fetch: PrefetchTask, fetched: PrefetchResult) {
        self.observations
            .fetched
            .get_or_insert_default()
            .insert((fetch.deployment, fetch.node), fetched);
    }
}

#[test]
fn old_replicas_run_until_prefetch_completes() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = updating(kind);
        let prefetches = world.prefetches.clone();
        let shown = view::deployment(&world.state, &world.deployment("web"));
        assert_eq!(
            (world.ready("web"), prefetches.len(), shown.phase),
            (2, 2, DeploymentPhase::Preparing)
        );
        assert_eq!(
            shown.reason.unwrap().message,
            "downloading the image, artifact or toolchain"
        );
        assert!(world.replicas("web").iter().all(|a| a.release == 1));
        assert!(
            !world.reconcile(),
            "waiting for a prefetch must not produce a plan"
        );

        world.record_prefetch(prefetches[0], PrefetchResult::Done);
        world.record_prefetch(
            prefetches[1],
            PrefetchResult::Retrying("the disk is full".into()),
        );
        world.run(3);
        let shown = view::deployment(&world.state, &world.deployment("web"));
        assert_eq!(
            (shown.phase, &*shown.reason.unwrap().message),
            (DeploymentPhase::Preparing, "host-1: the disk is full")
        );
        world.record_prefetch(prefetches[1], PrefetchResult::Done);
        world.run(9);
        assert_eq!(
            (world.deployment("web").phase, world.ready("web")),
            (DeploymentPhase::Succeeded, 2)
        );
        assert!(world.replicas("web").iter().all(|a| a.release == 2));
    }
}

#[test]
fn wait_for_lost_code_says_so() {
    let mut world = updating(Kind::Service);
    let row = world.state.artifacts.get_mut(&Digest([2; 32])).unwrap();
    Arc::make_mut(row).holders.clear();
    world.run(3);
    let shown = view::deployment(&world.state, &world.deployment("web"));
    assert_eq!(
        shown.reason.unwrap().message,
        "no server has the code of release 2; deploy it again"
    );
}

#[test]
fn rollback_is_refused_if_no_host_can_have_its_code() {
    let mut world = updating(Kind::Service);
    world.observations.fetched = None;
    world.run(120);
    let row = world.state.artifacts.get_mut(&Digest([1; 32])).unwrap();
    Arc::make_mut(row).holders.clear();
    let server = *world.state.servers.keys().next().unwrap();
    // A node that is older than the restored server may still have the code.
    for (restored_at, is_refused) in [(Timestamp(0), true), (world.now, false)] {
        Arc::make_mut(world.state.servers.get_mut(&server).unwrap()).joined_at = restored_at;
        let deployment = DeploymentId(world.next_id());
        let result = world.apply(Command::ControlDeployment {
            key: key("web"),
            action: DeploymentAction::RollBack { to: Some(1) },
            reason: None,
            deployment,
        });
        assert_eq!(
            format!("{result:?}").contains("CodeGone(1)"),
            is_refused,
            "{result:?}"
        );
    }
}

#[test]
fn failed_prefetch_rolls_back_without_touching_replicas() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = updating(kind);
        let before = world.replicas("web");
        for fetch in world.prefetches.clone() {
            world.record_prefetch(
                fetch,
                PrefetchResult::Failed("there is no such image".into()),
            );
        }
        world.run(3);
        let shown = view::deployment(&world.state, &world.deployment("web"));
        assert_eq!(shown.phase, DeploymentPhase::RolledBack);
        assert!(
            shown
                .reason
                .unwrap()
                .message
                .contains("there is no such image")
        );
        assert_eq!(world.replicas("web"), before);
    }
}

#[test]
fn prefetch_failure_on_one_node_does_not_block() {
    for kind in [Kind::Service, Kind::Daemon] {
        let mut world = updating(kind);
        let prefetches = world.prefetches.clone();
        world.record_prefetch(prefetches[0], PrefetchResult::Done);
        world.record_prefetch(
            prefetches[1],
            PrefetchResult::Failed("the disk is full".into()),
        );
        world.run(9);
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    }
}
