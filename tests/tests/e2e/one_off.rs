//! End-to-end tests of `optimus run WORKLOAD -- COMMAND`. They need root and cgroups.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};

use optimus_tests::harness::*;

use crate::attach::PtySession;
use crate::engine::{Engine, IMAGE};

/// A service that leaves less than 60 MiB of its memory limit free.
const WEB: &str = r#"
name = "web"
run = ["python3", "-c", "import time; data = b'x' * (80 << 20); print('full', flush=True); time.sleep(9999)"]
cpu = "0.1..1"
secrets = ["TOKEN"]
env.URL = "db://{{ secret.TOKEN }}@host"
"#;

/// The exit code for a request that the cluster's state does not allow.
const CONFLICT: i32 = 5;

fn deploy(sandbox: &Sandbox, name: &str, file: &str) {
    let dir = sandbox.project(name, &[("optimus.toml", file)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
}

fn run_with_input(sandbox: &Sandbox, args: &[&str], input: &str) -> CliOutput {
    let mut command = sandbox.command(args);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    CliOutput::from_output(child.wait_with_output().unwrap())
}

/// Starts a command that keeps running, and returns its client and the command's process ID.
fn start_command(sandbox: &Sandbox, workload: &str) -> (Child, i32) {
    let mut command = sandbox.command(&[
        "run",
        workload,
        "--",
        "sh",
        "-c",
        "echo $$; exec sleep 1000",
    ]);
    let mut client = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    (client, line.trim().parse().unwrap())
}

#[track_caller]
fn assert_reports(output: &CliOutput, texts: &[&str]) {
    for text in texts {
        assert!(output.stderr.contains(text), "{text}: {}", output.all());
    }
}

#[test]
fn command_runs_in_a_replica_of_its_own() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    run_with_input(&sandbox, &["secret", "set", "web/dev/TOKEN"], "s3cret").expect(0);
    deploy(&sandbox, "web", WEB);
    wait_for("the replica to fill its memory", || {
        sandbox
            .run(&["logs", "web"])
            .stdout
            .contains("full")
            .then_some(())
    });
    let pid = pid_of(&sandbox.ready_replicas("web", 1)[0]);

    let script = "echo $TOKEN $URL; cat; echo oops >&2; exit 7";
    let result = run_with_input(
        &sandbox,
        &["run", "web", "--", "sh", "-c", script],
        "input\n",
    )
    .expect(7);
    assert_eq!(result.stdout, "s3cret db://s3cret@host\ninput\n");
    assert!(result.stderr.ends_with("oops\n"), "{}", result.stderr);

    let allocate = |flags: &[&str], mib: u32| {
        let script = format!("data = b'x' * ({mib} << 20)");
        sandbox.run(&[flags, &["web", "--", "python3", "-c", &script]].concat())
    };
    allocate(&["run"], 60).expect(0);
    assert_reports(
        &allocate(&["run"], 200).expect(137),
        &["out of memory", "--memory"],
    );
    allocate(&["run", "--memory", "300M"], 200).expect(0);
    assert_reports(
        &allocate(&["run", "--memory", "900G"], 1).expect(CONFLICT),
        &["memory", "900"],
    );

    let (mut client, command) = start_command(&sandbox, "web");
    let replicas = sandbox.replicas("web");
    let names: Vec<_> = replicas.iter().map(|replica| &replica["name"]).collect();
    assert_eq!(names, ["web-0", "web-run"]);
    assert_eq!(pid_of(&replicas[0]), pid, "the service must not restart");
    client.kill().unwrap();
    client.wait().unwrap();
    wait_for("the one-off replica to be removed", || {
        (!alive(command)
            && !sandbox
                .run(&["ps", "--all"])
                .expect(0)
                .stdout
                .contains("web-run"))
        .then_some(())
    });

    assert_reports(&allocate(&["exec"], 60), &["memory limit", "optimus run"]);

    sandbox.run(&["stop", "web"]).expect(0);
    let mut session = PtySession::start(&sandbox, &["run", "web", "--", "stty", "size"]);
    session.expect_output("33 99");
    let events = sandbox.run(&["events"]).expect(0).stdout;
    assert!(
        events.contains("admin ran `stty size` in a one-off replica"),
        "{events}"
    );
    let audit = sandbox.run(&["audit", "--json"]).expect(0).stdout;
    assert!(audit.contains("run_one_off"), "{audit}");
}

#[test]
fn volume_gets_a_second_writer_only_on_request() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = "name = 'db'\nrun = 'echo rows > $OPTIMUS_VOLUME_DATA/table; echo written; exec sleep 1000'\nvolumes = ['data']\n\
        exclusive = true\nbackup = { schedule = '0 3 * * *' }";
    deploy(&sandbox, "db", file);
    wait_for("the data", || {
        sandbox
            .run(&["logs", "db"])
            .stdout
            .contains("written")
            .then_some(())
    });
    let read = |flags: &[&str]| {
        sandbox.run(
            &[
                &["run", "db"],
                flags,
                &["--", "sh", "-c", "cat $OPTIMUS_VOLUME_DATA/table"],
            ]
            .concat(),
        )
    };
    assert_reports(
        &read(&[]).expect(CONFLICT),
        &["volume data is in use by", "db-0", "--share-volumes"],
    );
    assert_eq!(read(&["--share-volumes"]).expect(0).stdout, "rows\n");
    assert_reports(
        &read(&["--no-volumes"]).expect(1),
        &["volume data is not mounted"],
    );

    sandbox.run(&["backup", "run", "db"]).expect(0);
    sandbox.run(&["stop", "db"]).expect(0);
    wait_for("the replica to release its volume", || {
        (read(&[]).stdout == "rows\n").then_some(())
    });
    let (mut client, _) = start_command(&sandbox, "db");
    let restore = sandbox.run(&["backup", "restore", "db", "--yes"]);
    assert_ne!(restore.code, 0);
    assert_reports(&restore, &["is also in use by", "db-run"]);
    sandbox.run(&["restart", "db", "--no-wait"]).expect(0);
    wait_for("the service to wait for the command", || {
        sandbox
            .run(&["explain", "db", "--json"])
            .stdout
            .contains("db-run")
            .then_some(())
    });
    sandbox.run(&["signal", "db-run", "TERM"]).expect(0);
    assert!(!client.wait().unwrap().success());
    sandbox.ready_replicas("db", 1);
}

#[test]
fn command_runs_in_an_image_without_a_shell() {
    let engine = Engine::new();
    engine.docker(&[
        "run",
        "--name",
        "base",
        "--network",
        "none",
        IMAGE,
        "busybox",
        "rm",
        "/bin/sh",
        "/bin/sleep",
    ]);
    engine.docker(&["commit", "base", "optimus-test/bare:1"]);
    engine.docker(&["rm", "base"]);
    let sandbox = crate::images::cluster(&engine, 4);
    let file = "name = 'app'\nimage = 'optimus-test/bare:1'\nrun = ['httpd', '-f']\nmemory = '32M'\nenv.COLOUR = 'green'";
    deploy(&sandbox, "app", file);

    let echoed = run_with_input(&sandbox, &["run", "app", "--", "cat"], "input");
    assert_eq!(echoed.expect(0).stdout, "input");
    let env = sandbox.run(&["run", "app", "--", "env"]).expect(0).stdout;
    assert!(env.contains("COLOUR=green"), "{env}");
    let killed = sandbox.run(&[
        "run",
        "app",
        "--",
        "dd",
        "if=/dev/zero",
        "of=/dev/null",
        "bs=100M",
        "count=1",
    ]);
    assert_reports(&killed.expect(137), &["out of memory", "--memory"]);
    let mut command = sandbox.command(&["run", "app", "--", "busybox", "sleep", "1000"]);
    let mut client = command.stdin(Stdio::null()).spawn().unwrap();
    wait_for("the command to accept a signal", || {
        (sandbox.run(&["signal", "app-run", "TERM"]).code == 0).then_some(())
    });
    assert!(!client.wait().unwrap().success());
    wait_for("only the service's container", || {
        (engine.containers().len() == 1).then_some(())
    });
}

#[test]
fn release_that_awaits_approval_is_refused() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    wait_for("the cluster to accept environments", || {
        let created = sandbox.run(&["env", "create", "nw/prod", "--protected"]);
        (created.code == 0).then_some(())
    });
    let file = "name = 'nw'\nrun = 'sleep 1000'";
    let dir = sandbox.project("nw", &[("optimus.toml", file)]);
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "-e", "prod", "--no-wait"])
        .expect(0);
    let refused = sandbox.run(&["run", "nw", "-e", "prod", "--", "true"]);
    assert_reports(
        &refused.expect(CONFLICT),
        &["release 1 has not been admitted"],
    );
}
