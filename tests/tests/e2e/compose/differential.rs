//! Runs one stack under Docker Compose and under Optimus, and compares what its containers observe.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use optimus_tests::harness::{CliOutput, Sandbox, wait_for};

use super::{derive_image, exec, fixture};
use crate::engine::Engine;
use crate::images::start_cluster;

/// The services that keep running.
const OBSERVERS: [&str; 3] = ["my_store", "private", "confined"];

/// The stack under Docker Compose, which is removed on drop.
pub(super) struct Control<'e> {
    pub engine: &'e Engine,
    pub dir: PathBuf,
}

impl Control<'_> {
    pub fn run(&self, args: &[&str]) -> CliOutput {
        let output = Command::new("docker-compose")
            .args(args)
            .current_dir(&self.dir)
            .env(
                "DOCKER_HOST",
                format!("unix://{}", self.engine.socket().display()),
            )
            .env("DOCKER_CONFIG", self.dir.join("client"))
            .stdin(Stdio::null())
            .output();
        CliOutput::from_output(output.expect("docker-compose is missing; run scripts/setup test"))
    }

    pub fn exec(&self, service: &str, script: &str) -> String {
        self.run(&["exec", "-T", service, "sh", "-c", script])
            .expect(0)
            .stdout
    }
}

impl Drop for Control<'_> {
    fn drop(&mut self) {
        self.run(&["down", "--volumes"]);
    }
}

/// Returns each service's report, once the one-shot services have run.
fn observe(exec: impl Fn(&str, &str) -> String) -> Vec<String> {
    wait_for("the one-shot services", || {
        let runs = exec("my_store", "cat /shared/once /shared/retried || true");
        (runs.lines().count() >= 3).then_some(())
    });
    let reports =
        OBSERVERS.map(|service| format!("== {service}\n{}", exec(service, "sh /observe.sh; true")));
    reports.concat().lines().map(str::to_owned).collect()
}

#[test]
fn containers_observe_the_same_as_under_docker_compose() {
    let engine = Engine::new();
    derive_image(
        &engine,
        "optimus-test/declares:1",
        &["VOLUME /declared", "ENV PORT=6543"],
    );
    // A busy engine reports the first exit of `retried` later than a shortened startup check ends.
    let sandbox = start_cluster(Sandbox::with_full_startup_check(), &engine, 50, "");
    let dir = sandbox.project("stack", &[(".env", "STORE_PASSWORD='p@ss $word'\n")]);
    for name in ["compose.yaml", "app.env", "observe.sh"] {
        fs::copy(fixture("stack").join(name), dir.join(name)).unwrap();
    }

    let control = Control {
        engine: &engine,
        dir: dir.clone(),
    };
    control.run(&["up", "--detach"]).expect(0);
    let expected = observe(|service, script| control.exec(service, script));
    drop(control);
    for line in [
        "reaches private:7002",
        "resolves the_store",
        "pings private",
        "variable APP_EMPTY=",
        "once ran 1 times",
        "retried ran 2 times",
        "/scratch 8192",
    ] {
        assert!(
            expected.iter().any(|found| found == line),
            "the control lacks {line:?}: {expected:#?}"
        );
    }

    let notes = sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--all-notes"])
        .expect(0)
        .stderr;
    let mut observed =
        observe(|service, script| exec(&sandbox, &service.replace('_', "-"), script));
    // These variables are the only additions, and the conversion or the reference announces them.
    let is_added = |line: &str| {
        let name = line
            .strip_prefix("variable ")
            .and_then(|rest| rest.split('=').next())
            .unwrap_or_default();
        name.starts_with("OPTIMUS_") || name.starts_with("PORT_") || line == "variable PORT=7001"
    };
    observed.retain(|line| !is_added(line));
    assert_eq!(observed, expected);
    assert!(
        notes.contains("PORT_NAME") && notes.contains("not other UDP or ping"),
        "{notes}"
    );

    // A private network has only a loopback interface, so these packets stay in it.
    let outside = "busybox ping -c 1 -W 2 198.51.100.1 >/dev/null 2>&1 || echo fails";
    assert_eq!(exec(&sandbox, "private", outside), "fails\n");
}
