//! Measures `optimus diagnose` on real faulty processes beside a healthy fleet. The programs and project files are in
//! `tests/faults`.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::Timestamp;
use optimus_test_support::Ports;
use optimus_tests::harness::*;
use serde_json::Value;

const CORRECT_PERCENT_MIN: usize = 90;

fn deploy(sandbox: &Sandbox, file: &str, flags: &[&str]) {
    let path = sandbox.path("faults").join(file).display().to_string();
    sandbox
        .run(&[&["deploy", path.as_str()], flags].concat())
        .expect(0);
}

fn workloads(sandbox: &Sandbox) -> Vec<Value> {
    sandbox
        .run(&["api", "/v1/workloads?page_size=100"])
        .expect(0)
        .json()["items"]
        .as_array()
        .unwrap()
        .clone()
}

/// Waits until every fault has had its effect, judged by the statuses alone.
fn wait_for_symptoms(sandbox: &Sandbox) {
    // The leak takes longest. By then, the other workloads have failed their checks and have enough metrics.
    let restarts = [
        ("leak-killed", 1),
        ("killed-while-starting", 2),
        ("needs-login", 2),
        ("log-shipper", 2),
        ("exporter", 2),
    ];
    for (name, count) in restarts {
        wait_for(&format!("{count} restarts of {name}"), || {
            sandbox
                .replicas(name)
                .iter()
                .any(|replica| replica["restarts"].as_u64() >= Some(count))
                .then_some(())
        });
    }
    wait_for("the broken releases to fail, and node c to be down", || {
        let all = workloads(sandbox);
        let find = |name: &str| {
            all.iter()
                .find(|workload| workload["workload"] == name)
                .unwrap()
        };
        let has_failed = |name: &str| {
            matches!(
                find(name)["deployment"]["phase"].as_str(),
                Some("failed" | "rolled_back")
            )
        };
        let is_down = find("on-dead-node")["phase"] == "degraded";
        (is_down
            && has_failed("release-aborts")
            && has_failed("release-unavailable")
            && has_failed("changed-variable"))
        .then_some(())
    });
    wait_for("the agent to measure the full volume", || {
        sandbox
            .replicas("volume-full")
            .iter()
            .any(|replica| replica["reason"]["code"] == "OPT-2204")
            .then_some(())
    });
    // The starvation depends on the host, so the test waits for enough metrics and not for the failure.
    wait_for("half a minute of CPU contention", || {
        let started: Timestamp =
            serde_json::from_value(sandbox.replicas("hog").first()?["started_at"].clone()).ok()?;
        (u128::from(started.0) + 30_000 < std::time::UNIX_EPOCH.elapsed().unwrap().as_millis())
            .then_some(())
    });
}

/// Prints the precision and recall of each cause. A result is a workload's expected and diagnosed first cause.
fn print_scores(results: &BTreeMap<String, (String, String)>) {
    println!(
        "{:<28}{:>9}{:>11}{:>8}",
        "CAUSE", "INJECTED", "PRECISION", "RECALL"
    );
    let causes: BTreeSet<&String> = results
        .values()
        .flat_map(|(expected, found)| [expected, found])
        .collect();
    for cause in causes {
        let injected = results
            .values()
            .filter(|(expected, _)| expected == cause)
            .count();
        let reported = results.values().filter(|(_, found)| found == cause).count();
        let correct = results
            .values()
            .filter(|(expected, found)| expected == cause && found == cause)
            .count();
        let share = |total: usize| {
            (100 * correct)
                .checked_div(total)
                .map_or_else(|| "-".to_owned(), |percent| format!("{percent}%"))
        };
        println!(
            "{cause:<28}{injected:>9}{:>11}{:>8}",
            share(reported),
            share(injected)
        );
    }
}

#[test]
fn workload_that_runs_out_of_memory_is_diagnosed_and_a_healthy_one_is_not() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = r#"project = "shop"
[service.idle]
run = ["sleep", "1000"]
cpu = 0.5
[service.oom]
run = ["/usr/bin/python3", "-S", "-c", "held = b'x' * (200 << 20)"]
cpu = 0.5
memory = "16M"
"#;
    let dir = sandbox.project("shop", &[("optimus.toml", file)]);
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--no-wait"])
        .expect(0);
    sandbox.ready_replicas("idle", 1);
    wait_for("an out-of-memory kill", || {
        sandbox
            .replicas("oom")
            .into_iter()
            .find(|replica| replica["last_exit"]["oom"].is_object())
    });

    let diagnosis = sandbox.run(&["diagnose", "oom", "--json"]).expect(1).json();
    assert_eq!(
        diagnosis["findings"][0]["cause"], "out_of_memory",
        "{diagnosis:#}"
    );
    let text = sandbox.run(&["diagnose", "oom"]).expect(1).stdout;
    assert!(
        text.contains("out of memory")
            && text.contains("Evidence:")
            && text.contains("--memory 16M..32M"),
        "{text}"
    );
    sandbox.run(&["diagnose", "idle"]).expect(0);
}

#[test]
fn failed_starts_and_jobs_are_explained_by_their_file_or_last_error() {
    use std::os::unix::fs::PermissionsExt as _;
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = r#"project = "shop"
[service.windows]
run = "./start.sh"
[service.literal]
run = ["sleep", "$PORT"]
[service.detaches]
run = "sleep 1000 &"
[job.report]
run = ["/usr/bin/python3", "-S", "report.py"]
"#;
    let report = "import sys\nprint('cache: connection refused', file=sys.stderr)\n1 / 0\n";
    let dir = sandbox.project(
        "shop",
        &[
            ("optimus.toml", file),
            ("start.sh", "#!/bin/sh\r\nsleep 1000\r\n"),
            ("report.py", report),
        ],
    );
    std::fs::set_permissions(dir.join("start.sh"), std::fs::Permissions::from_mode(0o755)).unwrap();
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--no-wait"])
        .expect(0);
    for (name, expected) in [
        ("windows", "CRLF"),
        ("literal", "$PORT is not expanded"),
        ("detaches", "early exit"),
        ("report", "Error:    ZeroDivisionError"),
    ] {
        wait_for(
            &format!("the diagnosis of {name} to contain {expected}"),
            || {
                sandbox
                    .run(&["diagnose", name])
                    .stdout
                    .contains(expected)
                    .then_some(())
            },
        );
    }
}

#[test]
fn injected_faults_get_the_right_first_cause_and_a_healthy_fleet_gets_none() {
    let ports = [Ports::claim(), Ports::claim(), Ports::claim()];
    let range = |node: usize| format!("{}-{}", ports[node].first, ports[node].first + 99);
    let mut sandbox = Sandbox::new();
    let dir = sandbox.project("faults", &[]);
    for name in [
        "app.py",
        "healthy.toml",
        "faulty.toml",
        "second-release.toml",
        "nodes.toml",
    ] {
        std::fs::copy(repo_root().join("tests/faults").join(name), dir.join(name)).unwrap();
    }
    sandbox.server();
    sandbox.another_agent("a", 1, &range(0));
    deploy(&sandbox, "healthy.toml", &[]);
    assert_eq!(
        sandbox.run(&["diagnose"]).expect(0).stdout.trim(),
        "no problems found in 14 workloads"
    );

    deploy(&sandbox, "faulty.toml", &["--no-wait"]);
    deploy(&sandbox, "second-release.toml", &["--no-wait"]);
    sandbox.another_agent("b", 2, &range(1));
    let agent_c = sandbox.another_agent("c", 3, &range(2));
    // Only the workload that is meant to lose its node may run there.
    sandbox.run(&["nodes", "pool", "c", "doomed"]).expect(0);
    deploy(&sandbox, "nodes.toml", &["--no-wait"]);
    sandbox.ready_replicas("on-dead-node", 1);
    sandbox.process(agent_c).kill();
    wait_for_symptoms(&sandbox);

    let mut results = BTreeMap::new();
    for workload in workloads(&sandbox) {
        let name = workload["workload"].as_str().unwrap();
        // A rolled-back workload has the labels of its first release again.
        let unlabelled = if name == "release-unavailable" {
            "bad_release"
        } else {
            "none"
        };
        let expected = workload["spec"]["labels"]["cause"]
            .as_str()
            .unwrap_or(unlabelled);
        let output = sandbox.run(&["diagnose", name, "--json"]);
        let diagnosis = output.json();
        let found = diagnosis["findings"][0]["cause"].as_str().unwrap_or("none");
        output.expect(i32::from(found != "none"));
        if found != expected {
            println!("{name}: expected {expected}, found {diagnosis:#}");
        }
        results.insert(name.to_owned(), (expected.to_owned(), found.to_owned()));
    }
    print_scores(&results);
    let (healthy, faulty): (Vec<_>, Vec<_>) = results
        .values()
        .partition(|(expected, _)| expected == "none");
    assert!(
        healthy.len() >= 10 && healthy.iter().all(|(_, found)| found == "none"),
        "a healthy workload got a finding"
    );
    let correct = faulty
        .iter()
        .filter(|(expected, found)| expected == found)
        .count();
    println!(
        "{correct} of {} faults got the right first cause; {} healthy workloads got none",
        faulty.len(),
        healthy.len()
    );
    assert!(100 * correct >= CORRECT_PERCENT_MIN * faulty.len());

    let text = sandbox.run(&["diagnose", "oom"]).expect(1).stdout;
    assert!(
        text.contains("out of memory")
            && text.contains("Evidence:")
            && text.contains("--memory 16M..32M"),
        "{text}"
    );
    let all = sandbox.run(&["diagnose", "--json"]).expect(1).json();
    assert!(
        all["items"].as_array().unwrap().len() <= 20 && all["skipped"].as_u64() > Some(0),
        "{all:#}"
    );
}
