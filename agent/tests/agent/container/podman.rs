//! Tests of the container driver with Podman, which implements Docker's API with some differences.

use optimus_agent::isolation::CgroupRoot;
use optimus_common::reason::Reason;
use optimus_test_support::wait_for;
use rustix::process::Signal;

use super::engine::Engine;
use super::{check_conformance, container_spec, node, replica, web};

#[test]
fn podman_driver_conforms() {
    // On v1 only the engine could count OOM kills, and Podman does not report them.
    check_conformance(&Engine::podman(), |node| {
        CgroupRoot::open(&node.owner).unwrap().name() == "v2"
    });
}

/// Podman's monitor process shares the container's cgroup. If it is killed, Podman reports the container as running for ever.
#[test]
fn container_stops_gracefully_while_the_engine_does_not_respond() {
    let engine = Engine::podman();
    let mut node = node(&engine);
    wait_for("the container driver is available", || {
        node.handlers()
            .facts
            .facts()
            .drivers
            .contains(&"container".to_owned())
            .then_some(())
    });
    let mut spec = container_spec(
        "trap 'exit 7' TERM; httpd -p $PORT -h /; while true; do usleep 100000; done",
    );
    spec.ports = web().ports;
    spec.health = web().health;
    let replica = replica(1, &spec, Some(node.ports.0));
    node.add_desired([replica.clone()]);
    let pid = node.ready(replica.id).pid.unwrap();

    engine.signal(Signal::STOP);
    node.until(replica.id, "the engine is reported as down", |s| {
        matches!(s.reason, Some(Reason::EngineDown { .. }))
    });
    node.stop(replica.id);
    wait_for("the container's process has ended", || {
        (!std::path::Path::new(&format!("/proc/{pid}")).exists()).then_some(())
    });
    engine.signal(Signal::CONT);

    let status = node.until(replica.id, "stopped", |s| s.phase.is_terminal());
    assert_eq!(status.last_exit.and_then(|exit| exit.code), Some(7));
    node.drop_all();
    wait_for("the container is removed", || {
        engine.containers().is_empty().then_some(())
    });
}
