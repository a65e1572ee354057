//! Tests of how workloads and their deployments are reported: problems, canaries, summaries and short IDs.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use optimus_api_types::v1::*;
use optimus_common::protocol::Phase;
use optimus_common::{AllocId, Reason, Timestamp};
use serde_json::json;

use crate::fake::{FakeApi, RecordedRequest, Reply};
use crate::harness::*;

fn canary() -> Deployment {
    let baking = deployment(0xa1, "shop/dev/web", DeploymentPhase::Baking, 1);
    Deployment {
        strategy: "canary".into(),
        from_release: Some(1),
        promoted: false,
        weight: Some(10),
        desired: 1,
        ..baking
    }
}

fn rolled_back() -> Deployment {
    let reason = reason(&Reason::CommandNotFound {
        command: "pyhton3".into(),
    });
    Deployment {
        from_release: Some(1),
        reason,
        ..deployment(0xa2, "shop/dev/api", DeploymentPhase::RolledBack, 2)
    }
}

fn failed_build() -> Deployment {
    let reason = reason(&Reason::BuildFailed {
        why: "no compiler".into(),
        last_lines: vec![],
        cause: None,
    });
    Deployment {
        reason,
        created_at: Timestamp(1_700_000_009_000),
        ..deployment(0xa3, "shop/dev/docs", DeploymentPhase::Failed, 2)
    }
}

fn workloads() -> Vec<Workload> {
    let crash_loop = Reason::CrashLoop {
        restarts: 4,
        next_start: Timestamp(0),
        last: Box::new(Reason::ExitUnknown { what: "x".into() }),
    };
    vec![
        Workload {
            deployment: Some(rolled_back()),
            ..workload("shop/dev/api")
        },
        workload("shop/dev/docs"),
        Workload {
            phase: WorkloadPhase::Degraded,
            replicas_ready: 1,
            reason: reason(&crash_loop),
            ..workload("shop/dev/indexer")
        },
        Workload {
            phase: WorkloadPhase::Deploying,
            replicas_ready: 0,
            reason: reason(&Reason::NoNodes),
            ..workload("shop/dev/trainer")
        },
        Workload {
            phase: WorkloadPhase::Deploying,
            deployment: Some(canary()),
            ..workload("shop/dev/web")
        },
    ]
}

fn api(request: &RecordedRequest) -> Reply {
    let replicas = || {
        let replica = allocation("shop/dev/web", 0, Phase::Running, true);
        vec![
            Allocation {
                id: AllocId(id(7)),
                release: 1,
                ..replica.clone()
            },
            replica,
        ]
    };
    match request.path() {
        "/v1/status" => Reply::json(json!({
            "cluster": id(5), "index": 7, "leader": 1, "term": 1, "servers": 1, "nodes_up": 1, "nodes_down": 0, "workloads": 6,
            "replicas_desired": 11, "replicas_ready": 7, "summary": "blog/dev/web has 0 of 1",
        })),
        "/v1/workloads" => Reply::json(page(workloads())),
        "/v1/deployments" if request.target.contains("filter=phase+%3D") => {
            Reply::json(page(vec![failed_build()]))
        }
        "/v1/deployments" => Reply::json(page(vec![failed_build(), rolled_back(), canary()])),
        "/v1/deploy" => Reply::json(DeployResponse {
            deployments: vec![canary(), rolled_back()],
            unchanged: vec![key("shop/dev/docs")],
            ..DeployResponse::default()
        }),
        path if path == format!("/v1/deployments/{}", canary().id) => Reply::json(canary()),
        path if path.ends_with("/allocations") => Reply::json(page(replicas())),
        path if path.ends_with("/workloads/docs") => Reply::json(workload("shop/dev/docs")),
        _ => Reply::problem(404, "OPT-1104", &request.target),
    }
}

#[test]
fn status_of_an_older_server_shows_readiness_and_canaries() {
    let fake = FakeApi::start(api);
    let out = TestEnv::with(&fake)
        .run(&["status", "-p", "shop"])
        .expect(0)
        .out;
    assert!(
        out.starts_with("health unknown: the server is too old"),
        "{out}"
    );
    for part in [
        "degraded",
        "5 workloads, 7/10 replicas ready",
        "stable: release 1, 90%",
        "canary: release 2, 10%",
    ] {
        assert!(out.contains(part), "{part}: {out}");
    }
    assert!(!out.contains("blog/"), "{out}");
}

#[test]
fn ps_labels_stable_and_canary_replicas() {
    let fake = FakeApi::start(api);
    let out = TestEnv::with(&fake).run(&["ps"]).expect(0).out;
    assert!(
        out.contains("1 (stable)") && out.contains("2 (canary)"),
        "{out}"
    );
}

#[test]
fn ps_watch_prints_again() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    let mut child = cli
        .command(&["ps", "-w"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    let tables = lines
        .filter(|line| line.starts_with("REPLICA"))
        .take(2)
        .count();
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(tables, 2);
}

#[test]
fn deployments_are_filtered_by_workload_and_found_by_short_id() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    let out = cli.run(&["deployments", "web"]).expect(0).out;
    assert!(
        fake.requests_to("GET", "/v1/deployments")[0]
            .target
            .contains("workload=web")
    );
    assert!(out.contains(" 000000a1") && out.contains("1/1"), "{out}");
    assert!(
        !out.contains("2/2"),
        "finished deployments show no replica counts: {out}"
    );
    assert_eq!(
        cli.run(&["deployments", "--json", "show", "000000a1"])
            .expect(0)
            .json()["strategy"],
        "canary"
    );
    cli.run(&["deployments", "show", "000000ff"]).expect(3);
}

#[test]
fn deploy_ends_with_every_workload_after_a_failure_and_a_timeout() {
    let fake = FakeApi::start(api);
    let cli = TestEnv::with(&fake);
    cli.write(
        "work/optimus.toml",
        "project = \"shop\"\nname = \"web\"\nrun = \"python3 app.py\"\n",
    );
    let err = cli.run(&["deploy", "--timeout", "1s"]).expect(6).err;
    assert!(
        err.contains("shop/dev/api was not deployed") && err.contains("release 1 was restored"),
        "{err}"
    );
    let last: Vec<&str> = err.lines().rev().take(3).collect();
    for (line, start) in last.iter().zip([
        "in progress shop/dev/web",
        "unchanged   shop/dev/docs",
        "rolled back shop/dev/api",
    ]) {
        assert!(line.starts_with(start), "{start}: {err}");
    }
}

#[test]
fn cancelling_a_run_asks_on_a_terminal() {
    let fake = FakeApi::start(api);
    let output = TestEnv::with(&fake)
        .run_on_a_terminal(&["runs", "docs", "--cancel", "4"], "n\n")
        .expect(1);
    assert!(
        output.out.contains("This will stop run 4 of shop/dev/docs"),
        "{}",
        output.out
    );
    assert!(
        fake.requests()
            .iter()
            .all(|request| request.method == "GET")
    );
}

#[test]
fn short_name_does_not_leave_the_project_of_the_directory() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => Reply::json(page(vec![workload("shop/dev/queue")])),
        "/v1/projects" => Reply::json(page(vec![serde_json::json!({ "name": "work" })])),
        _ => Reply::json(page(Vec::<Deployment>::new())),
    });
    let cli = TestEnv::with(&fake);
    cli.run(&["history", "queue"]).expect(0);
    for (file, text) in [
        ("work/Procfile", "web: ./serve\n"),
        (
            "work/compose.yaml",
            "name: gone\nservices: { queue: { image: x } }\n",
        ),
        (
            "work/optimus.toml",
            "project = 'gone'\nname = 'web'\nrun = './serve'\n",
        ),
    ] {
        cli.write(file, text);
        assert!(
            cli.run(&["stop", "queue"])
                .expect(2)
                .err
                .contains("--project shop")
        );
        cli.run(&["history", "queue", "-p", "shop"]).expect(0);
        cli.run(&["history", "shop/dev/queue"]).expect(0);
    }
    cli.run(&["deployments", "queue"]).expect(0);
}

#[test]
fn name_of_a_removed_workload_does_not_reach_another_environment() {
    for environments in [json!(["dev", "prod"]), json!(["prod"])] {
        let fake = FakeApi::start(move |request| match request.path() {
            "/v1/workloads" => Reply::json(page(vec![workload("work/prod/queue")])),
            "/v1/projects" => Reply::json(page(vec![
                json!({"name": "work", "environments": environments}),
            ])),
            "/v1/events" => Reply::json(page(vec![json!({"index": 7})])),
            _ => Reply::json(page(Vec::<Deployment>::new())),
        });
        let cli = TestEnv::with(&fake);
        let run = |line: &str| cli.run(&line.split(' ').collect::<Vec<_>>());
        let assert_refused = |line: &str| {
            let err = run(line).expect(2).err;
            assert!(err.contains("--env prod"), "{line}: {err}");
        };
        for (file, text) in [
            ("work/Procfile", "web: ./serve\n"),
            ("work/compose.yaml", "services: { web: { image: x } }\n"),
            (
                "work/optimus.toml",
                "project = 'work'\nname = 'web'\nrun = './serve'\n",
            ),
        ] {
            cli.write(file, text);
            assert_refused("rm queue -y");
            assert_refused("history queue");
        }
        for line in [
            "stop queue -p work",
            "set queue A=1",
            "exec queue-0 -- true",
            "db shell queue",
            "backup restore queue --yes",
            "logs queue --purge --since 1h --yes",
        ] {
            assert_refused(line);
        }
        run("history queue -e prod").expect(0);
        run("history prod/queue").expect(0);
        assert!(fake.requests().iter().all(|sent| sent.method == "GET"));
    }
}

#[test]
fn name_that_only_another_environment_has_works_except_to_delete_data() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => Reply::json(page(vec![workload("work/prod/queue")])),
        "/v1/projects" => Reply::json(page(vec![
            json!({"name": "work", "environments": ["dev", "prod"]}),
        ])),
        _ if request.method == "GET" => Reply::json(page(Vec::<Deployment>::new())),
        _ => Reply::json(json!({"index": 9, "changed": true})),
    });
    let cli = TestEnv::with(&fake);
    cli.write(
        "work/optimus.toml",
        "project = 'work'\nname = 'web'\nrun = './serve'\n",
    );
    cli.run(&["history", "queue"]).expect(0);
    cli.run(&["stop", "queue", "--no-wait"]).expect(0);
    cli.run(&["rm", "queue", "--yes"]).expect(2);
    cli.run(&["backup", "restore", "queue", "--yes"]).expect(2);
}

#[test]
fn short_name_reaches_another_environment_if_the_default_was_never_used() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => Reply::json(page(vec![workload("work/prod/web")])),
        "/v1/projects" => Reply::json(page(vec![
            json!({"name": "work", "environments": ["prod"]}),
        ])),
        "/v1/events" => Reply::json(page(Vec::<Deployment>::new())),
        _ => Reply::json(json!({"index": 9, "changed": true})),
    });
    let cli = TestEnv::with(&fake);
    cli.write(
        "work/optimus.toml",
        "project = 'work'\nname = 'web'\nrun = './serve'\n",
    );
    cli.run(&["stop", "web", "--no-wait"]).expect(0);
    assert!(
        fake.requests()
            .iter()
            .any(|sent| sent.method == "POST" && sent.path().contains("prod"))
    );
}

#[test]
fn short_name_removes_nothing_outside_the_defaults_of_the_context() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/events" => Reply::json(page(vec![json!({"index": 7})])),
        _ => crate::commands::shop(request),
    });
    let cli = TestEnv::with(&fake);
    for (project, hint) in [("shop", "--env prod"), ("blog", "--project shop")] {
        cli.run(&[
            "context",
            "set",
            "fake",
            "--project",
            project,
            "--env",
            "dev",
        ])
        .expect(0);
        let err = cli.run(&["rm", "api", "-y"]).expect(2).err;
        assert!(err.contains(hint), "{err}");
    }
}
