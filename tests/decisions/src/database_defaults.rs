//! The driver and the port that a database gets while the cluster's nodes change.

use optimus_common::spec::database::DatabaseDriver;
use optimus_core::databases;

use super::databases::{deploy, submit, support_databases};
use super::*;

const DB: &str = "[database.db]\nengine = 'postgres'\nversion = 17\n";
const BOTH: &[&str] = &["process", "container"];

/// Returns the driver, and whether the port is private.
fn defaults(world: &World) -> (DatabaseDriver, bool) {
    let spec = &databases::release(&world.state, &key("db")).unwrap().spec;
    (DatabaseDriver::of(spec), spec.ports.is_empty())
}

/// Returns a database that has been placed as a process, and whose first deployment has not ended.
fn starting(behaviour: Behaviour) -> World {
    let mut world = World::new(2);
    support_databases(&mut world, 0, &["process"]);
    world.behaviour.insert(1, behaviour);
    submit(&mut world, DB).unwrap();
    while world.replicas("db").is_empty() {
        assert!(world.reconcile());
    }
    world.step_agents();
    assert_eq!(world.state.workload(&key("db")).unwrap().stable, None);
    world
}

#[test]
fn driver_stays_during_the_first_deployment() {
    for behaviour in [Behaviour::Ready, Behaviour::NeverReady] {
        let mut world = starting(behaviour);
        support_databases(&mut world, 0, BOTH);
        submit(&mut world, DB).unwrap();
        assert_eq!(defaults(&world), (DatabaseDriver::Process, true));
    }
}

#[test]
fn format_can_be_corrected_only_until_the_database_is_ready() {
    for change in [DB.replace("17", "18"), format!("{DB}driver = 'container'")] {
        submit(&mut starting(Behaviour::NeverReady), &change).unwrap();
        let refusal = submit(&mut starting(Behaviour::Ready), &change).unwrap_err();
        assert!(refusal.contains("holds data of PostgreSQL 17"), "{refusal}");
    }
}

#[test]
fn format_outlives_an_interrupted_first_deployment() {
    for command in [
        Command::RemoveWorkload { key: key("db") },
        Command::StopWorkload { key: key("db") },
    ] {
        let mut world = starting(Behaviour::Ready);
        world.apply(command);
        world.run(30);
        support_databases(&mut world, 0, BOTH);
        let refusal = submit(&mut world, &DB.replace("17", "18")).unwrap_err();
        assert!(refusal.contains("holds data of PostgreSQL 17"), "{refusal}");
        deploy(&mut world, DB).unwrap();
        assert_eq!(defaults(&world), (DatabaseDriver::Process, true));
    }
}

#[test]
fn driver_suits_the_node_of_the_volume() {
    let mut world = starting(Behaviour::NeverReady);
    world.apply(Command::RemoveWorkload { key: key("db") });
    world.run(30);
    support_databases(&mut world, 1, BOTH);
    deploy(&mut world, DB).unwrap();
    assert_eq!(defaults(&world), (DatabaseDriver::Process, true));
}

#[test]
fn port_suits_the_node_of_the_volume() {
    let mut world = World::new(2);
    support_databases(&mut world, 0, &["process"]);
    let node = NodeId(id(100));
    let mut facts = world.state.nodes[&node].facts.clone();
    facts.proxy = Some(Default::default());
    world.apply(Command::NodeUp { node, facts });
    deploy(&mut world, DB).unwrap();
    assert_eq!(defaults(&world), (DatabaseDriver::Process, false));

    world.apply(Command::RemoveWorkload { key: key("db") });
    world.run(30);
    support_databases(&mut world, 1, BOTH);
    deploy(&mut world, DB).unwrap();
    assert_eq!(defaults(&world), (DatabaseDriver::Process, false));
    assert_eq!(world.ready("db"), 1);
}
