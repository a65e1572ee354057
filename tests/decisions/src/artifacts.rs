//! Artifacts can be deployed once a majority of servers hold them, and are kept while referenced.

use optimus_common::artifact::Digest;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Bytes, Span};
use optimus_core::state::{
    ArtifactChange, ArtifactProvenance, CommandError, UNREFERENCED_BYTES_MAX, UNREFERENCED_MAX_AGE,
    UNREFERENCED_MIN_AGE, collectable_artifacts,
};

use super::*;

fn register_holder(n: u8, server: u64, size: Bytes) -> Command {
    Command::Artifact(ArtifactChange::Stored {
        digest: Digest([n; 32]),
        size,
        server,
        provenance: None,
    })
}

#[test]
fn artifact_is_deployable_once_majority_holds_it() {
    let mut world = World::new(1);
    let token = TokenId(id(3));
    let expires_at = world.now + Span::secs(60);
    world.apply(Command::CreateToken {
        id: token,
        secret_hash: vec![],
        expires_at,
        uses: 2,
        role: Role::Server,
    });
    for n in 2..4 {
        let server = ServerFacts {
            name: format!("s{n}"),
            address: "h:1".into(),
            api: "h:2".into(),
            version: "1".into(),
            level: LEVEL,
        };
        world.apply(Command::AdmitServer {
            token: Some(token),
            server,
            key_fingerprint: vec![n],
        });
    }
    let servers: Vec<u64> = world.state.servers.keys().copied().collect();
    let spec = WorkloadSpec {
        artifact: Some(Digest([1; 32])),
        ..spec()
    };
    let refused = ApplyResult::Refused(CommandError::ArtifactNotStored(Digest([1; 32])));
    assert_eq!(
        world.deploy("web", spec.clone()),
        refused,
        "an artifact without holders must not be deployable"
    );
    world.apply(register_holder(1, servers[0], Bytes(5)));
    assert_eq!(
        world.deploy("web", spec.clone()),
        refused,
        "an artifact held by one of three servers must not be deployable"
    );
    world.apply(register_holder(1, servers[1], Bytes(5)));
    assert!(matches!(
        world.deploy("web", spec.clone()),
        ApplyResult::Deployed { .. }
    ));

    // A server that lost its disk or left the cluster is no longer a holder.
    world.apply(Command::Artifact(ArtifactChange::Lost {
        digest: Digest([1; 32]),
        server: servers[0],
    }));
    world.apply(Command::RemoveServer { id: servers[1] });
    world.apply(Command::ForgetServer { id: servers[1] });
    assert!(world.state.artifacts[&Digest([1; 32])].holders.is_empty());
}

#[test]
fn unreferenced_artifacts_expire_least_recently_used_first() {
    let mut world = World::new(1);
    let server = *world.state.servers.keys().next().unwrap();
    let half = Bytes(UNREFERENCED_BYTES_MAX.0 / 2 + 1);
    for n in 1..=3 {
        world.apply(register_holder(n, server, half));
        world.now = world.now + Span::secs(1);
    }
    let spec = WorkloadSpec {
        artifact: Some(Digest([1; 32])),
        ..spec()
    };
    assert!(matches!(
        world.deploy("web", spec),
        ApplyResult::Deployed { .. }
    ));
    let at = |after: Span| collectable_artifacts(&world.state, world.now + after);
    assert_eq!(
        at(Span::secs(0)),
        [],
        "recent artifacts must be kept, because they may be about to be deployed"
    );
    assert_eq!(
        at(UNREFERENCED_MIN_AGE),
        [Digest([2; 32])],
        "only artifact 2 is collectable: 3 fits the budget and 1 is in use"
    );
    assert_eq!(at(UNREFERENCED_MAX_AGE), [Digest([2; 32]), Digest([3; 32])]);

    let all = Command::Artifact(ArtifactChange::Drop {
        digests: (1..=3).map(|n| Digest([n; 32])).collect(),
    });
    world.now = world.now + UNREFERENCED_MIN_AGE;
    world.apply(all);
    assert_eq!(
        world.state.artifacts.keys().copied().collect::<Vec<_>>(),
        [Digest([1; 32]), Digest([3; 32])]
    );
}

#[test]
fn future_dated_artifact_is_evicted_first_when_over_budget() {
    let mut world = World::new(1);
    let server = *world.state.servers.keys().next().unwrap();
    let correct_time = world.now;
    let half = Bytes(UNREFERENCED_BYTES_MAX.0 / 2 + 1);
    world.now = correct_time + Span::secs(10 * 365 * 86_400);
    world.apply(register_holder(1, server, half));
    assert_eq!(
        collectable_artifacts(&world.state, correct_time),
        [],
        "nothing must be evicted within the budget"
    );
    world.now = correct_time;
    world.apply(register_holder(2, server, half));
    assert_eq!(
        collectable_artifacts(&world.state, correct_time),
        [Digest([1; 32])]
    );
}

#[test]
fn workload_needs_a_deploy_while_only_former_servers_hold_its_artifact() {
    use optimus_insight::problems::lost_artifacts;

    let mut world = World::new(1);
    let server = *world.state.servers.keys().next().unwrap();
    let digest = Digest([1; 32]);
    world.apply(register_holder(1, server, Bytes(5)));
    let built = WorkloadSpec {
        artifact: Some(digest),
        ..spec()
    };
    world.deploy("web", built);
    world.deploy("plain", spec());
    assert!(lost_artifacts(&world.state).is_none());

    let row = world.state.artifacts.get_mut(&digest).unwrap();
    std::sync::Arc::make_mut(row).holders = [server + 1].into();
    let summary = lost_artifacts(&world.state).unwrap().summary;
    assert!(
        summary.contains("(1 in total)") && summary.ends_with("/web"),
        "{summary}"
    );

    world.apply(register_holder(1, server, Bytes(5)));
    assert!(lost_artifacts(&world.state).is_none());
}

/// The layer that all releases of [`deploy_layers`] share.
const SHARED: Digest = Digest([200; 32]);

/// Deploys artifact `n`, which consists of [`SHARED`] and layer `100 + n`, of 10 bytes each.
fn deploy_layers(world: &mut World, n: u8) {
    let server = *world.state.servers.keys().next().unwrap();
    let own = Digest([100 + n; 32]);
    for (digest, layers) in [
        (own, vec![]),
        (SHARED, vec![]),
        (Digest([n; 32]), vec![own, SHARED]),
    ] {
        world.apply(Command::Artifact(ArtifactChange::Stored {
            digest,
            size: Bytes(10 * layers.len().max(1) as u64),
            server,
            provenance: Some(ArtifactProvenance {
                source: Digest([0; 32]),
                plan: Digest([0; 32]),
                tools: BTreeMap::new(),
                layers,
            }),
        }));
    }
    let artifact = Some(Digest([n; 32]));
    world.deploy("web", WorkloadSpec { artifact, ..spec() });
    world.run(30);
}

fn releases(world: &World) -> Vec<u64> {
    world
        .state
        .releases
        .keys()
        .map(|(_, number)| *number)
        .collect()
}

#[test]
fn layer_is_kept_until_its_last_release_goes() {
    let mut world = World::new(1);
    for n in 1..=optimus_core::state::RELEASES_KEPT as u8 + 1 {
        deploy_layers(&mut world, n);
    }
    world.now = world.now + UNREFERENCED_MAX_AGE;
    let mut digests = collectable_artifacts(&world.state, world.now);
    digests.sort_unstable();
    assert_eq!(digests, [Digest([1; 32]), Digest([101; 32])]);
    digests.remove(0);
    world.apply(Command::Artifact(ArtifactChange::Drop { digests }));
    assert!(
        !world.state.artifacts.contains_key(&Digest([1; 32])),
        "an artifact must not outlive one of its layers"
    );
}

#[test]
fn oldest_releases_yield_to_a_full_disk_but_not_the_rollback_target() {
    let mut world = World::new(1);
    for n in 1..=6 {
        deploy_layers(&mut world, n);
    }
    // An upload that is about to be deployed.
    let server = *world.state.servers.keys().next().unwrap();
    world.apply(register_holder(50, server, Bytes(1000)));
    let mut evict = |bytes| {
        world.apply(Command::Artifact(ArtifactChange::Evict {
            bytes: Bytes(bytes),
        }));
        releases(&world)
    };
    assert_eq!(
        evict(41),
        [1, 2, 3, 4, 5, 6],
        "nothing goes unless that makes enough room"
    );
    assert_eq!(evict(11), [3, 4, 5, 6]);
    assert_eq!(evict(20), [5, 6]);
    assert_eq!(evict(1), [5, 6]);
    let kept: Vec<u8> = world
        .state
        .artifacts
        .keys()
        .map(|digest| digest.0[0])
        .collect();
    assert_eq!(kept, [5, 6, 50, 105, 106, 200]);
}

#[test]
fn code_of_one_rollback_is_kept_beside_the_running_code() {
    let mut world = World::new(1);
    let server = *world.state.servers.keys().next().unwrap();
    for n in 1..=3 {
        world.apply(register_holder(n, server, Bytes(5)));
        let artifact = Some(Digest([n; 32]));
        world.deploy("web", WorkloadSpec { artifact, ..spec() });
        world.run(120);
    }
    assert_eq!(world.state.bucket_artifacts(), [Digest([3; 32])].into());
    let previous = optimus_core::deployments::rollback::artifacts_for_rollbacks(&world.state);
    assert_eq!(previous, [Digest([2; 32])].into());
}
