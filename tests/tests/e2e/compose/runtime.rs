//! Tests how the cluster runs a stack: the image's volumes and health check, one-shot services and host access.

use std::fs;

use optimus_tests::harness::{Sandbox, pid_of, send_signal, wait_for};

use super::{deploy, derive_image, exec};
use crate::engine::{Engine, IMAGE};
use crate::images::{AGENT, cluster, start_agent};

const DECLARES: &str = "optimus-test/declares:1";

fn stack(version: u32) -> String {
    format!(
        r#"
x-base: &base {{ stop_grace_period: 1s, command: sleep 100000, environment: {{ VERSION: "{version}" }} }}
services:
  db: {{ <<: *base, image: "{DECLARES}", restart: always, command: "sh -c 'sleep 2; touch /tmp/up; exec sleep 100000'" }}
  built: {{ <<: *base, build: built, restart: always }}
  seed:
    image: "{IMAGE}"
    command: echo seeded
    restart: on-failure
    depends_on: {{ db: {{ condition: service_healthy }} }}
"#
    )
}

fn seed_runs(sandbox: &Sandbox) -> usize {
    sandbox
        .run(&["logs", "seed"])
        .expect(0)
        .stdout
        .matches("seeded")
        .count()
}

#[test]
fn image_volumes_persist_and_a_one_shot_service_runs_once() {
    let engine = Engine::new();
    derive_image(
        &engine,
        DECLARES,
        &[
            "VOLUME /data",
            "HEALTHCHECK --interval=1s --retries=100 CMD test -e /tmp/up",
        ],
    );
    let mut sandbox = cluster(&engine, 50);
    sandbox.project(
        "shop/built",
        &[("Dockerfile", &format!("FROM {IMAGE}\nVOLUME /data\n"))],
    );
    let dir = sandbox.project("shop", &[("compose.yaml", &stack(1))]);
    deploy(&sandbox, &dir).expect(0);
    exec(&sandbox, "db", "test -e /tmp/up");
    for service in ["db", "built"] {
        exec(&sandbox, service, "echo kept > /data/row");
    }
    let is_completed = |sandbox: &Sandbox| {
        sandbox
            .replicas("seed")
            .first()
            .is_some_and(|seed| seed["phase"] == "stopped")
    };
    wait_for("seed to complete", || is_completed(&sandbox).then_some(()));
    assert!(
        sandbox
            .run(&["status"])
            .expect(0)
            .stdout
            .contains("completed")
    );

    sandbox.process(AGENT).kill();
    start_agent(&mut sandbox, &engine, 50);
    send_signal(pid_of(&sandbox.replicas("db")[0]), libc::SIGKILL);
    wait_for("db to restart", || {
        let replica = sandbox.replicas("db").pop()?;
        (replica["restarts"] == 1 && replica["ready"] == true).then_some(())
    });
    assert_eq!(exec(&sandbox, "db", "cat /data/row"), "kept\n");
    let unchanged = sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--json"])
        .expect(0);
    assert!(
        !unchanged.stdout.contains("\"release\": 2") && !unchanged.stdout.contains("\"release\":2")
    );

    fs::write(dir.join("compose.yaml"), stack(2)).unwrap();
    deploy(&sandbox, &dir).expect(0);
    for service in ["db", "built"] {
        assert_eq!(
            exec(&sandbox, service, "echo $VERSION; cat /data/row"),
            "2\nkept\n"
        );
    }
    assert!(is_completed(&sandbox));
    assert_eq!(seed_runs(&sandbox), 1);
}

#[test]
fn engine_socket_is_mounted_only_with_the_consent_of_the_node() {
    let engine = Engine::new();
    let mut sandbox = cluster(&engine, 50);
    let file = format!(
        "services:\n  tool:\n    image: {IMAGE}\n    command: sleep 100000\n    stop_grace_period: 1s\n    \
         volumes: [\"/var/run/docker.sock:/var/run/docker.sock\"]\n"
    );
    let dir = sandbox.project("tool", &[("compose.yaml", &file)]);
    let plan = sandbox.run(&["plan", dir.to_str().unwrap()]).all();
    assert!(plan.contains("container.allow.engine-socket"), "{plan}");

    sandbox.process(AGENT).kill();
    fs::write(
        sandbox.path("agent/node.toml"),
        "[container]\nallow = [\"engine-socket\"]\n",
    )
    .unwrap();
    start_agent(&mut sandbox, &engine, 50);
    wait_for("the node's consent", || {
        let nodes = sandbox.run(&["nodes", "--json"]).stdout;
        nodes
            .contains("container.allow.engine-socket")
            .then_some(())
    });
    deploy(&sandbox, &dir).expect(0);
    exec(&sandbox, "tool", "test -S /var/run/docker.sock");
}

#[test]
fn project_file_is_stored_once_for_many_workloads() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let variables: String = (0..40)
        .map(|n| format!("env.VAR_{n} = \"value {n}\"\n"))
        .collect();
    let services =
        (0..80).map(|n| format!("[service.s{n}]\nrun = \"sleep 9999\"\nreplicas = 0\n{variables}"));
    let file: String = services.collect();
    let dir = sandbox.project("many", &[("optimus.toml", &file)]);
    deploy(&sandbox, &dir).expect(0);
    let source = sandbox
        .run(&["api", "/v1/projects/many/envs/dev/workloads/s79/releases/1"])
        .expect(0)
        .json();
    assert_eq!(source["source"], file.as_str());
}

#[test]
fn changes_to_a_stack_keep_its_data_in_place() {
    let engine = Engine::new();
    derive_image(&engine, DECLARES, &["VOLUME /data"]);
    let sandbox = cluster(&engine, 50);
    let dir = sandbox.project("site", &[]);
    let write = |name: &str, settings: &str| {
        let service = format!(
            "{{ image: '{DECLARES}', command: sleep 100000, init: true, restart: always, {settings} }}"
        );
        fs::write(
            dir.join("compose.yaml"),
            format!("services:\n  {name}: {service}\n"),
        )
        .unwrap();
    };
    let read = |replica: &str| exec(&sandbox, replica, "cat /data/f /site/up/f || true");
    write("app", "volumes: ['up:/site/up']");
    deploy(&sandbox, &dir).expect(0);
    exec(
        &sandbox,
        "app",
        "echo image > /data/f; echo named > /site/up/f",
    );
    let plan = sandbox.run(&["plan", dir.to_str().unwrap()]).all();
    assert!(!plan.contains("removes"), "{plan}");

    // The volume becomes a nested one, and a second replica gets its own image volume.
    write("app", "volumes: ['site:/site', 'up:/site/up'], scale: 2");
    deploy(&sandbox, &dir).expect(0);
    assert_eq!(
        [read("app-0"), read("app-1")],
        ["image\nnamed\n", "named\n"]
    );

    write("app", "volumes: ['up:/site/up', 'up:/again']");
    let refused = deploy(&sandbox, &dir);
    assert!(
        refused.code != 0 && refused.stderr.contains("already has data"),
        "{}",
        refused.all()
    );

    derive_image(&engine, DECLARES, &["VOLUME /data", "ENV MOVED=yes"]);
    write("app", "volumes: ['site:/site', 'up:/site/up'], scale: 2");
    deploy(&sandbox, &dir).expect(0);
    assert_eq!(
        exec(&sandbox, "app-0", "echo $MOVED; cat /data/f"),
        "yes\nimage\n"
    );

    write("renamed", "volumes: ['up:/site/up']");
    let rename = ["deploy", dir.to_str().unwrap(), "--prune", "--yes"];
    let held = sandbox.run(&rename).expect(5).all();
    assert!(held.contains("app keeps /data in volume"), "{held}");
    let accepted = [&rename[..], &["--accept", "lost-files"]].concat();
    sandbox.run(&accepted).expect(0);
    assert_eq!(read("renamed"), "named\n");
}

#[test]
fn writable_files_are_kept_and_an_existing_service_keeps_what_it_wrote() {
    let engine = Engine::new();
    let sandbox = cluster(&engine, 50);
    let file = format!(
        "services:\n  app:\n    image: {IMAGE}\n    command: sleep 100000\n    stop_grace_period: 0s\n    \
         volumes: [./app.db:/srv/app.db, ./state.json:/srv/state.json, ./app.conf:/srv/app.conf]\n"
    );
    let upload = |text: &str| {
        let files = ["app.db", "state.json", "app.conf"].map(|name| (name, text));
        let dir = sandbox.project(
            "shop",
            &[&files[..], &[("compose.yaml", file.as_str())]].concat(),
        );
        deploy(&sandbox, &dir).expect(0);
    };
    let read = || {
        exec(
            &sandbox,
            "app",
            "cd /srv; echo $(cat app.db $(realpath app.db)-wal state.json app.conf)",
        )
    };
    upload("one\n");
    exec(
        &sandbox,
        "app",
        "cd /srv; echo row >app.db; echo commit >$(realpath app.db)-wal",
    );
    upload("two\n");
    assert_eq!(read(), "row commit two two\n");

    exec(
        &sandbox,
        "app",
        "cd /srv; echo own | tee state.json app.conf",
    );
    let held = sandbox.run(&["restart", "app"]).expect(5).all();
    assert!(held.contains("written: /srv/app.conf"), "{held}");
    upload("three\n");
    sandbox.run(&["restart", "app"]).expect(0);
    assert_eq!(read(), "row commit own own\n");
}
