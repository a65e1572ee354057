//! Updates and advice on a node whose memory is all reserved or used.

use optimus_common::gauge::{Gauge, Gauges};
use optimus_core::healing::headroom::raised_memory_limit;
use optimus_core::observation::Observation;
use optimus_core::scheduler;

use super::*;

fn capacity(world: &World) -> u64 {
    scheduler::capacity(world.state.nodes.values().next().unwrap()).1
}

/// Returns a spec with one replica that reserves more than half of the node's memory.
fn large(world: &World, version: u32) -> WorkloadSpec {
    let mut spec = spec_version(version);
    spec.replicas = Some(1);
    spec.resources.memory_request = Bytes(capacity(world) / 10 * 6);
    spec.resources.memory_limit = spec.resources.memory_request;
    spec
}

fn running_large() -> World {
    let mut world = World::new(1);
    world.deploy("web", large(&world, 1));
    world.run(20);
    world
}

/// Updates `web`, and returns whether its old replica was stopped before the new one was placed.
fn stops_first(world: &mut World, used_percent: u64) -> bool {
    let old = world.replicas("web")[0].clone();
    let used = Gauges::default().with(Gauge::Memory, (capacity(world) / 100 * used_percent) as f64);
    world.observations.usage = Some(Arc::new(Observation {
        nodes: [(old.node, used)].into(),
        replicas: [(old.id, used)].into(),
        ..Observation::default()
    }));
    world.deploy("web", large(world, 2));
    while world.reconcile() {}
    let has_both = world
        .replicas("web")
        .iter()
        .filter(|alloc| alloc.run)
        .count()
        == 2;
    world.run(60);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    !has_both
}

#[test]
fn extra_replica_exceeds_the_reservations_only_if_the_memory_is_free() {
    assert!(!stops_first(&mut running_large(), 10));
    assert!(stops_first(&mut running_large(), 50));
    let mut mixed = running_large();
    mixed.state.cluster.as_mut().unwrap().version = 9;
    assert!(stops_first(&mut mixed, 10));
}

#[test]
fn restart_keeps_its_place_although_another_replica_is_pending() {
    let mut world = running_large();
    // Its name comes first, and so would its placement.
    world.deploy("api", large(&world, 1));
    world.run(5);
    world.deploy("web", large(&world, 2));
    world.run(60);
    assert_eq!((world.ready("web"), world.ready("api")), (1, 0));
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
}

#[test]
fn no_advice_exceeds_the_memory_of_the_node() {
    let world = running_large();
    let total = capacity(&world);
    let raised = |limit: u64| raised_memory_limit(&world.state, &key("web"), Bytes(limit));
    assert_eq!(raised(total / 4), Some(Bytes(total / 2)));
    assert_eq!(raised(total / 4 * 3), Some(Bytes(total)));
    assert_eq!(raised(total), None);
}
