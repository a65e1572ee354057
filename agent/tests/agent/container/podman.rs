//! Tests of the container driver with Podman, which implements Docker's API with some differences.

use optimus_agent::isolation::CgroupRoot;
use optimus_common::reason::Reason;
use optimus_common::spec::{ContainerNetwork, VolumeMount};
use optimus_test_support::wait_for;
use rustix::process::Signal;

use super::engine::{Engine, IMAGE};
use super::{check_conformance, container_spec, container_spec_with, node, replica, web};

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

#[test]
fn new_volume_gets_the_files_at_a_path_that_the_image_declares() {
    let engine = Engine::podman();
    let root = tempfile::tempdir().unwrap();
    let tar = root.path().join("image.tar").display().to_string();
    let setup =
        "busybox mkdir -p /data/sub; echo seeded > /data/sub/file; busybox chown -R 70:70 /data";
    engine.docker(&[
        "run",
        "--name=base",
        "--network=none",
        IMAGE,
        "sh",
        "-ec",
        setup,
    ]);
    engine.docker(&["export", "--output", &tar, "base"]);
    let image = "optimus-test/declares:1";
    engine.docker(&["import", "-c", "VOLUME /data", "-c", "USER 70", &tar, image]);
    let mut node = node(&engine);
    let mut spec = container_spec_with(
        "touch /data/sub/new && cat /data/sub/file; exec sleep 1000",
        |c| {
            c.image = image.to_owned();
            c.network = ContainerNetwork::None;
        },
    );
    spec.placement.volumes = vec!["data".parse().unwrap()];
    spec.placement.mounts = vec![VolumeMount {
        volume: "data".parse().unwrap(),
        path: "/data".into(),
    }];
    let replica = replica(1, &spec, None);
    node.add_desired([replica.clone()]);
    node.logged(replica.id, "seeded");
}
