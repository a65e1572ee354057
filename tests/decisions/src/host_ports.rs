//! Tests of which host ports the servers tell agents and users to be closed.

use optimus_common::spec::network::CLOSES_PORTS_LABEL;
use optimus_core::reconciler::agent_spec;
use optimus_insight::view::public_addresses;

use super::*;

fn is_closed_by_agents(world: &World) -> bool {
    let key = key("web");
    let row = world.state.workload(&key).unwrap();
    let release = world.state.release(&key, row.release).unwrap();
    let spec = agent_spec(&world.state, release, &|_, _| None).unwrap();
    spec.labels.contains_key(CLOSES_PORTS_LABEL)
}

#[test]
fn dynamic_port_of_a_running_service_closes_at_its_next_deploy() {
    let mut world = World::at_version(1, 9);
    world.deploy("web", spec());
    world.apply(Command::RaiseVersion { to: LEVEL });
    assert!(!is_closed_by_agents(&world));
    let mut next = spec();
    next.env.insert("VERSION".into(), "2".into());
    world.deploy("web", next);
    assert!(is_closed_by_agents(&world));
}

#[test]
fn plan_lists_only_the_ports_that_will_be_open() {
    let world = World::new(1);
    let listed = |spec: &WorkloadSpec| {
        let addresses = public_addresses(&world.state, &key("web"), spec);
        addresses
            .iter()
            .any(|found| found.address.contains("of its node"))
    };
    let mut spec = spec();
    assert!(!listed(&spec));
    spec.network.open_ports = Some(true);
    assert!(listed(&spec));
    spec.network.open_ports = None;
    spec.ports[0].fixed = Some(8080);
    assert!(listed(&spec));
    spec.network.open_ports = Some(false);
    assert!(!listed(&spec));
    spec.network.open_ports = None;
    spec.network.ingress.basic_auth = Some("GUESTS".into());
    assert!(!listed(&spec));
}
