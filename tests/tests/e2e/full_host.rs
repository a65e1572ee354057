//! When a node's memory runs out, production is the last to be killed, and the messages name the node as the cause.

use optimus_tests::harness::{CliOutput, Sandbox, pid_of, wait_for};

use crate::databases::INSTALLS;

/// `hold.py MIB PROCESSES` holds that much memory in each process, and fails if one is killed.
const HOLD: &str = r#"
import os, sys, time
for _ in range(int(sys.argv[2])):
    if os.fork() == 0:
        held = b"x" * (int(sys.argv[1]) << 20)
        print("holding", flush=True)
        time.sleep(3600)
os.wait()
sys.exit(1)
"#;

/// Starts a node that has this many mebibytes for all workloads and builds.
fn small_node(mib: u64) -> Sandbox {
    let mut sandbox = Sandbox::new();
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let total_kib: u64 = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
    let reserved = total_kib / 1024 - mib;
    let config = format!("reserved.memory = '{reserved}M'\ntoolchains.dirs = ['{INSTALLS}']");
    sandbox.project("dev/agent", &[("node.toml", &config)]);
    sandbox.dev(&[]);
    sandbox
}

fn deploy(sandbox: &Sandbox, environment: &str, file: &str) -> CliOutput {
    let dir = sandbox.project("shop", &[("optimus.toml", file), ("hold.py", HOLD)]);
    sandbox.run(&["deploy", "--env", environment, dir.to_str().unwrap()])
}

fn wait_until_holding(sandbox: &Sandbox, workload: &str) {
    wait_for("the memory", || {
        sandbox
            .run(&["logs", workload])
            .stdout
            .contains("holding")
            .then_some(())
    });
}

#[test]
fn build_that_wants_more_than_the_node_has_kills_neither_a_site_nor_a_database() {
    let sandbox = small_node(1600);
    let production = "service.web = { run = 'python3 hold.py 400 1', cpu = 'auto' }\n\
                      database.db = { engine = 'postgres', version = 17, driver = 'process', backup = false }";
    deploy(&sandbox, "prod", production).expect(0);
    wait_until_holding(&sandbox, "shop/prod/web");
    let pids = || {
        ["shop/prod/web", "shop/prod/db"].map(|name| pid_of(&sandbox.ready_replicas(name, 1)[0]))
    };
    let before = pids();
    let scores =
        before.map(|pid| std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap());
    assert_eq!(scores, ["400\n", "0\n"]);

    let staging = "service.web = { run = 'sleep 3600', build.steps = ['python3 hold.py 200 10'] }";
    let output = deploy(&sandbox, "staging", staging);
    let text = output.all();
    assert!(
        output.code != 0 && text.contains("the node ran out of memory"),
        "{text}"
    );
    assert!(
        text.contains("shop/prod/web 4") && !text.contains("build.memory"),
        "{text}"
    );
    assert_eq!(pids(), before);
    let events = sandbox.run(&["events"]).expect(0).stdout;
    assert!(
        !events
            .lines()
            .any(|line| line.contains("shop/prod/") && line.contains("was killed")),
        "{events}"
    );
}

#[test]
fn kill_below_the_limit_names_the_node_and_its_largest_users() {
    let sandbox = small_node(500);
    deploy(
        &sandbox,
        "prod",
        "service.web = { run = 'python3 hold.py 300 1', cpu = 'auto' }",
    )
    .expect(0);
    wait_until_holding(&sandbox, "shop/prod/web");
    // This deploy may or may not get to see the kill.
    deploy(
        &sandbox,
        "staging",
        "service.web = { run = 'python3 hold.py 250 1', cpu = 'auto', update.deadline = '10s' }",
    );
    let diagnosis = wait_for("the diagnosis", || {
        let text = sandbox.run(&["diagnose", "shop/prod/web"]).all();
        (text.contains("ran out of memory") && text.contains("shop/staging/web")).then_some(text)
    });
    let status = sandbox.run(&["status", "--env", "prod"]).all();
    assert!(status.contains("ran out of memory"), "{status}");
    for text in [diagnosis, status] {
        assert!(
            !text.contains("--memory") && !text.contains("at its limit"),
            "{text}"
        );
    }
}
