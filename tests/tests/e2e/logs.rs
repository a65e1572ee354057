//! Following logs while replicas, agents and servers come and go.

use optimus_tests::harness::{Sandbox, wait_for};

/// Replica 0 is silent. The others count from 1.
const COUNTER: &str = "[ $OPTIMUS_INDEX = 0 ] && exec sleep 600; i=0; while :; do i=$((i + 1)); echo $i; sleep 0.05; done";

/// Returns the numbers that a replica has printed, from the complete lines of the follower's output.
fn numbers(sandbox: &mut Sandbox, follower: usize, replica: &str) -> Vec<u32> {
    let output = sandbox.process(follower).output();
    let lines = output
        .split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n')?.split_once('|'));
    lines
        .filter(|(name, _)| name.trim() == replica)
        .map(|(_, number)| number.trim().parse().unwrap())
        .collect()
}

/// Waits for 40 more lines of each replica, and checks that none is lost or repeated.
fn expect_progress(sandbox: &mut Sandbox, follower: usize, replicas: &[&str]) {
    for replica in replicas {
        let before = numbers(sandbox, follower, replica).len();
        let seen = wait_for("more lines", || {
            Some(numbers(sandbox, follower, replica)).filter(|seen| seen.len() > before + 40)
        });
        assert_eq!(
            seen,
            (1..=seen.len() as u32).collect::<Vec<_>>(),
            "{replica}"
        );
    }
}

#[test]
fn followed_logs_are_complete_across_restarts() {
    let mut sandbox = Sandbox::new();
    let server = sandbox.server();
    let agent = sandbox.agent();
    let file = "name = \"count\"\nrun = \"sh count.sh\"\nreplicas = 2\ncpu = 0.1\n";
    let dir = sandbox.project("count", &[("optimus.toml", file), ("count.sh", COUNTER)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let follower = sandbox.start(
        "follower",
        &["logs", "--follow", "--tail", "10000", "count"],
    );
    expect_progress(&mut sandbox, follower, &["count-1"]);

    sandbox.run(&["scale", "count", "3"]).expect(0);
    expect_progress(&mut sandbox, follower, &["count-1", "count-2"]);

    sandbox.process(agent).kill();
    sandbox.restart_agent();
    expect_progress(&mut sandbox, follower, &["count-1", "count-2"]);

    sandbox.process(server).kill();
    sandbox.server();
    expect_progress(&mut sandbox, follower, &["count-1", "count-2"]);

    sandbox.run(&["scale", "count", "2"]).expect(0);
    expect_progress(&mut sandbox, follower, &["count-1"]);
}
