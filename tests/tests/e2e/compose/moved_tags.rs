//! Tests that a release keeps its image when its tag moves, also in comparison with Docker Compose.

use std::path::Path;
use std::process::{Command, Stdio};

use optimus_tests::harness::{CliOutput, Sandbox, wait_for};

use super::{deploy, derive_image, exec};
use crate::engine::{Engine, IMAGE};
use crate::images::cluster;

const TAG: &str = "optimus-test/app:latest";
/// The control has a tag of its own, because its rollback consists of moving the tag back.
const CONTROL_TAG: &str = "optimus-test/control:latest";
/// Prints the image of each start so far.
const STARTS: &str = "echo $(cat /data/starts)";

fn stack(image: &str) -> String {
    format!(
        r#"
services:
  web:
    image: {image}
    pull_policy: never
    command: sh -c 'echo $$(cat /mark) >> /data/starts; exec sleep 100000'
    restart: always
    stop_grace_period: 1s
    network_mode: none
    volumes: [data:/data]
volumes:
  data:
"#
    )
}

fn compose(engine: &Engine, dir: &Path, args: &[&str]) -> CliOutput {
    let output = Command::new("docker-compose")
        .args(args)
        .current_dir(dir)
        .env(
            "DOCKER_HOST",
            format!("unix://{}", engine.socket().display()),
        )
        .env("DOCKER_CONFIG", dir.join("client"))
        .stdin(Stdio::null())
        .output();
    CliOutput::from_output(output.expect("docker-compose is missing; run scripts/setup test"))
}

/// Waits for a number of starts, and returns the image of each.
fn starts(count: usize, read: impl Fn() -> CliOutput) -> String {
    wait_for(&format!("start {count}"), || {
        let images = read().stdout;
        (images.split_whitespace().count() >= count).then_some(images)
    })
}

#[test]
fn engine_restart_update_and_rollback_run_the_same_images_as_under_docker_compose() {
    let mut engine = Engine::new();
    let release = |engine: &Engine, mark: &str| {
        for tag in [TAG, CONTROL_TAG] {
            engine.import_with(tag, mark);
        }
    };
    release(&engine, "one");
    engine.docker(&["tag", CONTROL_TAG, "optimus-test/control:previous"]);
    let sandbox = cluster(&engine, 50);
    let dir = sandbox.project("shop", &[("compose.yaml", &stack(TAG))]);
    let control = sandbox.project("control", &[("compose.yaml", &stack(CONTROL_TAG))]);
    let up = |engine: &Engine| compose(engine, &control, &["up", "--detach"]).expect(0);
    let compare = |engine: &Engine, count: usize| {
        let expected = starts(count, || {
            compose(engine, &control, &["exec", "-T", "web", "sh", "-c", STARTS])
        });
        let observed = starts(count, || {
            sandbox.run(&["exec", "web", "--", "sh", "-c", STARTS])
        });
        assert_eq!(observed, expected);
        observed
    };
    up(&engine);
    deploy(&sandbox, &dir).expect(0);
    compare(&engine, 1);

    release(&engine, "two");
    engine.stop();
    engine.start();
    compare(&engine, 2);

    up(&engine);
    deploy(&sandbox, &dir).expect(0);
    compare(&engine, 3);

    engine.docker(&["image", "prune", "--force"]);
    engine.docker(&["tag", "optimus-test/control:previous", CONTROL_TAG]);
    up(&engine);
    sandbox.run(&["rollback", "web"]).expect(0);
    assert_eq!(compare(&engine, 4), "one one two one\n");
    compose(&engine, &control, &["down", "--volumes"]).expect(0);
}

fn running_mark(sandbox: &Sandbox) -> String {
    exec(sandbox, "web", "cat /mark")
}

#[test]
fn only_a_deploy_follows_a_moved_tag_and_a_rollback_fails_without_its_image() {
    let engine = Engine::new();
    engine.import_with(TAG, "one");
    let first = engine.docker(&["image", "inspect", "--format", "{{.Id}}", TAG]);
    let sandbox = cluster(&engine, 50);
    // Only the image `broken` sets the variable. The old replica stops first, so a rollback has to start it again.
    // A busy engine can take longer to report an exit than the shortened startup check lasts.
    let file = format!(
        "name = \"web\"\nimage = \"{TAG}\"\nrun = \"test -z \\\"$BROKEN\\\" && exec sleep 100000\"\nstop.grace = \"1s\"\n\
         volumes = [\"data at /data\"]\nupdate.min_ready = \"4s\"\ncontainer = {{ pull = \"never\", network = \"none\" }}\n"
    );
    let dir = sandbox.project("shop", &[("optimus.toml", &file)]);
    deploy(&sandbox, &dir).expect(0);

    derive_image(&engine, "optimus-test/broken:1", &["ENV BROKEN=1"]);
    engine.docker(&["tag", "optimus-test/broken:1", TAG]);
    sandbox.run(&["set", "web", "LEVEL=debug"]).expect(0);
    assert_eq!(running_mark(&sandbox), "one");
    let one_off = ["run", "web", "--no-volumes", "--", "cat", "/mark"];
    assert_eq!(sandbox.run(&one_off).expect(0).stdout, "one");

    let plan = sandbox.run(&["plan", dir.to_str().unwrap()]).all();
    assert!(plan.contains("image.id"), "{plan}");
    deploy(&sandbox, &dir).expect(6);
    assert_eq!(running_mark(&sandbox), "one");

    engine.docker(&["tag", IMAGE, TAG]);
    deploy(&sandbox, &dir).expect(0);
    wait_for("the first image to be unused", || {
        let removed = engine.docker_try(&["rmi", &first]);
        removed.status.success().then_some(())
    });
    let output = sandbox.run(&["rollback", "web"]).expect(6).all();
    assert!(output.contains("which the node does not have"), "{output}");
    assert_eq!(running_mark(&sandbox), "");
}
