//! Tests of `optimus deploy` and of waiting for deployments.

use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use optimus_api_types::problems::{self, ProblemList, ProblemSeverity};
use optimus_api_types::v1::*;
use optimus_common::protocol::Phase;
use optimus_common::reason::{Exit, Reason};
use optimus_common::{Span, Timestamp};
use serde_json::json;

use crate::fake::{FakeApi, RecordedRequest, Reply};
use crate::harness::*;
use crate::streams::interrupt;

const FILE: &str =
    "project = \"shop\"\nname = \"web\"\nrun = \"python3 app.py\"\nreplicas = 2\nport = \"auto\"\n";
const ID: &str = "00000000-0000-0000-0000-000000000001";
const SHORT_ID: &str = "00000001";

fn project_env(fake: &FakeApi) -> TestEnv {
    let cli = TestEnv::with(fake);
    cli.write("work/optimus.toml", FILE);
    cli
}

/// Starts an API whose deployment of `shop/dev/web` is `deployment_at(n)` at the `n`th poll, counted from 0.
fn api(
    deployment_at: impl Fn(usize) -> Deployment + Send + Sync + 'static,
    replicas_at: impl Fn(usize) -> Vec<Allocation> + Send + Sync + 'static,
) -> FakeApi {
    let poll_count = AtomicUsize::new(0);
    FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("POST", "/v1/deploy") => Reply::json(DeployResponse {
                deployments: vec![deployment(1, "shop/dev/web", DeploymentPhase::Starting, 0)],
                unchanged: vec![],
                index: 10,
                ..DeployResponse::default()
            }),
            ("GET", path) if path == format!("/v1/deployments/{ID}") => {
                let poll = poll_count.fetch_add(1, Ordering::SeqCst);
                Reply::json(deployment_at(poll)).header("optimus-index", 11 + poll)
            }
            ("GET", path) if path.ends_with("/allocations") => {
                Reply::json(page(replicas_at(poll_count.load(Ordering::SeqCst))))
            }
            ("GET", path) if path.ends_with("/logs") => {
                let record = |text: &str| {
                    serde_json::to_string(&LogRecord {
                        at: Timestamp(1),
                        replica: "web-0".into(),
                        stream: "stderr".into(),
                        text: text.into(),
                        ..LogRecord::default()
                    })
                    .unwrap()
                };
                Reply::lines(&[
                    &record("reading the settings"),
                    &record("fatal: no database"),
                ])
            }
            ("GET", path) if path.ends_with("/workloads/web") => {
                Reply::json(workload("shop/dev/web"))
            }
            _ => Reply::problem(404, "OPT-1104", &request.target),
        },
    )
}

fn succeeding() -> FakeApi {
    api(
        |poll| match poll {
            0 => deployment(1, "shop/dev/web", DeploymentPhase::Starting, 1),
            _ => deployment(1, "shop/dev/web", DeploymentPhase::Succeeded, 2),
        },
        |poll| {
            vec![
                allocation("shop/dev/web", 0, Phase::Running, true),
                allocation(
                    "shop/dev/web",
                    1,
                    if poll < 2 {
                        Phase::Starting
                    } else {
                        Phase::Running
                    },
                    poll >= 2,
                ),
            ]
        },
    )
}

fn not_ready() -> Reason {
    Reason::NotReady {
        probe: "GET /healthz".into(),
        last: "status 500".into(),
        listening: vec![8000],
        port: Some(20000),
    }
}

fn failed(phase: DeploymentPhase, from: Option<u64>) -> Deployment {
    let mut failed = deployment(1, "shop/dev/web", phase, 0);
    failed.from_release = from;
    failed.reason = reason(&Reason::DeadlinePassed {
        deadline: Span::secs(30),
        replica: Some("web-0".into()),
        last: Some(Box::new(not_ready())),
    });
    failed
}

fn broken_replica() -> Allocation {
    let mut replica = allocation("shop/dev/web", 0, Phase::Running, false);
    replica.reason = reason(&not_ready());
    replica
}

#[test]
fn a_deploy_waits_and_prints_the_endpoints() {
    let fake = succeeding();
    let output = project_env(&fake).run(&["deploy"]).expect(0);
    assert_eq!(
        output.out,
        "shop/dev/web http://127.0.0.1:20000\nshop/dev/web http://127.0.0.1:20001\n"
    );
    assert!(
        output.err.contains("web-0 ready on host-1")
            && output
                .err
                .contains("deployed shop/dev/web release 2: 2 replicas ready in 2.1s"),
        "{}",
        output.err
    );
    // Output is timestamped lines, with nothing redrawn.
    assert!(
        !output.err.contains('\x1b') && !output.err.contains('\r'),
        "{:?}",
        output.err
    );
    let post = &fake.requests_to("POST", "/v1/deploy")[0];
    assert_eq!(post.body["project"], "shop");
    assert_eq!(post.body["source"], FILE);
    assert_eq!(post.body["workloads"]["web"]["copies"], 2);
    assert!(post.header("idempotency-key").is_some());
    let polls = fake.requests_to("GET", &format!("/v1/deployments/{ID}"));
    assert!(
        polls[0].target.contains("index=10") && polls[0].target.contains("wait=5s"),
        "{}",
        polls[0].target
    );
    assert!(polls[1].target.contains("index=11"), "{}", polls[1].target);
}

#[test]
fn port_is_called_private_only_if_its_node_enforces_that() {
    for (unenforced, label) in [
        ("memory: no cgroup", "web:5432 (private)"),
        ("private ports: not root", "web:5432 (not private"),
    ] {
        let done = || deployment(1, "shop/dev/web", DeploymentPhase::Succeeded, 2);
        let fake = FakeApi::start(move |request| match request.path() {
            "/v1/deploy" => Reply::json(DeployResponse {
                deployments: vec![done()],
                ..DeployResponse::default()
            }),
            path if path.ends_with(ID) => Reply::json(done()),
            path if path.ends_with("/allocations") => Reply::json(page(vec![Allocation {
                unenforced: vec![unenforced.into()],
                ..allocation("shop/dev/web", 0, Phase::Running, true)
            }])),
            path if path.ends_with("/workloads/web") => {
                let mut web = workload("shop/dev/web");
                std::sync::Arc::make_mut(&mut web.spec).network.expose =
                    serde_json::from_value(json!([{"name": "sql", "port": 5432}])).unwrap();
                Reply::json(web)
            }
            _ => Reply::problem(404, "OPT-1104", &request.target),
        });
        let output = project_env(&fake).run(&["deploy"]).expect(0);
        assert!(output.err.contains(label), "{}", output.err);
    }
}

#[test]
fn terminal_shows_a_live_line_for_each_workload() {
    let fake = succeeding();
    let output = project_env(&fake)
        .run_on_a_terminal(&["deploy"], "")
        .expect(0);
    assert!(
        output.out.contains("shop/dev/web release 2: 0/2 ready") && output.out.contains('\x1b'),
        "{:?}",
        output.out
    );
    assert!(
        output
            .out
            .contains("shop/dev/web release 2: 2 replicas ready in 2.1s"),
        "{:?}",
        output.out
    );
    assert!(
        !output.out.contains("on host-1"),
        "replicas have no lines of their own: {:?}",
        output.out
    );
}

#[test]
fn json_output_has_the_final_deployment_state() {
    let fake = succeeding();
    let response = project_env(&fake)
        .run(&["deploy", "--json"])
        .expect(0)
        .json();
    let response: DeployResponse = serde_json::from_value(response).unwrap();
    assert_eq!(response.deployments[0].phase, DeploymentPhase::Succeeded);
}

#[test]
fn failed_first_deployment_is_reported_in_full() {
    let fake = api(
        |_| failed(DeploymentPhase::Failed, None),
        |_| vec![broken_replica()],
    );
    let output = project_env(&fake).run(&["deploy"]).expect(6);
    assert!(output.out.is_empty(), "{}", output.out);
    let report = "  web-0 | reading the settings
  web-0 | fatal: no database
error[OPT-2201]: shop/dev/web was not deployed. Nothing is live.
  why: web listened on port 8000, but PORT is 20000
  next: make the program pass its health check, or correct `health`
  more: optimus logs shop/dev/web --release 2
";
    assert!(output.err.ends_with(report), "{}", output.err);
    assert!(
        fake.requests()
            .iter()
            .any(|request| request.path().ends_with("/logs")
                && request.target.contains("replica=web-0")
                && request.target.contains("release=2")
                && request.target.contains("tail=20"))
    );
}

#[test]
fn rollback_names_the_workloads_that_returned_with_it() {
    let fake = api(
        |_| Deployment {
            also_rolled_back: vec!["api".into(), "worker".into()],
            not_rolled_back: vec!["store still runs the same deploy".into()],
            ..failed(DeploymentPhase::RolledBack, Some(1))
        },
        |_| vec![],
    );
    let output = project_env(&fake).run(&["deploy"]).expect(6);
    assert!(
        output.err.contains("also rolled back: api, worker")
            && output.err.contains("store still runs the same deploy"),
        "{}",
        output.err
    );
}

#[test]
fn rollback_exits_6_with_the_failed_replicas_logs() {
    // The failed replica is visible during the rollout and gone at the end.
    let fake = api(
        |poll| match poll {
            0 => failed(DeploymentPhase::RollingBack, Some(1)),
            _ => failed(DeploymentPhase::RolledBack, Some(1)),
        },
        |poll| {
            let mut broken = broken_replica();
            broken.last_lines = (0..30).map(|n| format!("line {n}").into()).collect();
            if poll < 2 { vec![broken] } else { vec![] }
        },
    );
    let output = project_env(&fake).run(&["deploy"]).expect(6);
    assert!(
        output
            .err
            .contains("was not deployed. Release 1 was restored, but is not ready."),
        "{}",
        output.err
    );
    assert!(
        !output.err.contains("line 9\n")
            && output.err.contains("web-0 | line 10\n")
            && output.err.contains("web-0 | line 29\n"),
        "{}",
        output.err
    );
    // The name refers to the old release's replica again, so no logs are fetched.
    assert!(
        !fake
            .requests()
            .iter()
            .any(|request| request.path().ends_with("/logs"))
    );
}

#[test]
fn failing_command_is_reported_with_its_exit_status() {
    let exit = Exit {
        code: Some(1),
        signal: None,
        oom: None,
        at: Timestamp(1),
        ran_for: Span::secs(2),
    };
    let fake = api(
        move |_| {
            let last = Reason::CrashLoop {
                restarts: 4,
                next_start: Timestamp(1_700_000_000_000),
                last: Box::new(Reason::Exited { exit: exit.clone() }),
            };
            let mut failed = deployment(1, "shop/dev/web", DeploymentPhase::Failed, 0);
            failed.reason = reason(&Reason::DeadlinePassed {
                deadline: Span::secs(30),
                replica: Some("web-0".into()),
                last: Some(Box::new(last)),
            });
            failed
        },
        |_| vec![broken_replica()],
    );
    let output = project_env(&fake).run(&["deploy"]).expect(6);
    assert!(
        output.err.contains("error[OPT-2301]")
            && output.err.contains("why: web exited with status 1\n"),
        "{}",
        output.err
    );
}

#[test]
fn a_superseded_deployment_is_a_conflict() {
    let fake = api(
        |_| deployment(1, "shop/dev/web", DeploymentPhase::Superseded, 0),
        |_| vec![],
    );
    let output = project_env(&fake).run(&["deploy"]).expect(5);
    assert!(output.err.contains("was superseded"), "{}", output.err);
}

#[test]
fn timeout_stops_waiting_but_not_the_deployment() {
    let fake = api(
        |_| deployment(1, "shop/dev/web", DeploymentPhase::Starting, 1),
        |_| vec![],
    );
    let output = project_env(&fake)
        .run(&["deploy", "--timeout", "1s"])
        .expect(7);
    assert!(
        output
            .err
            .contains("timed out after 1s; the deployment continues"),
        "{}",
        output.err
    );
    assert!(
        output
            .err
            .contains(&format!("optimus deploy --resume {SHORT_ID}")),
        "{}",
        output.err
    );
}

#[test]
fn resume_follows_without_deploying() {
    let fake = succeeding();
    let ran = TestEnv::with(&fake)
        .run(&["deploy", "--resume", ID])
        .expect(0);
    assert!(
        ran.out.contains("shop/dev/web http://127.0.0.1:20000"),
        "{ran:?}"
    );
    assert!(
        fake.requests()
            .iter()
            .all(|request| request.method == "GET")
    );
    TestEnv::with(&fake)
        .run(&["deploy", "--resume", "not-an-id"])
        .expect(2);
    TestEnv::with(&fake)
        .run(&["deploy", "--resume", "00000000-0000-0000-0000-000000000002"])
        .expect(3);
}

#[test]
fn ctrl_c_detaches() {
    let fake = api(
        |_| deployment(1, "shop/dev/web", DeploymentPhase::Starting, 1),
        |_| vec![allocation("shop/dev/web", 0, Phase::Starting, false)],
    );
    let cli = project_env(&fake);
    let mut child = cli
        .command(&["deploy"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut read = std::io::BufReader::new(child.stderr.take().unwrap());
    let mut text = String::new();
    while !text.contains("web-0 starting") {
        assert!(
            std::io::BufRead::read_line(&mut read, &mut text).unwrap() > 0,
            "ended early: {text}"
        );
    }
    interrupt(&child);
    std::io::Read::read_to_string(&mut read, &mut text).unwrap();
    assert_eq!(wait(&mut child), 130);
    assert!(
        text.contains("detached; the deployment continues")
            && text.contains(&format!("--resume {SHORT_ID}")),
        "{text}"
    );
}

#[test]
fn no_wait_returns_at_once() {
    let fake = api(
        |_| deployment(1, "shop/dev/web", DeploymentPhase::Starting, 1),
        |_| vec![],
    );
    let output = project_env(&fake).run(&["deploy", "--no-wait"]).expect(0);
    assert_eq!(output.out, format!("shop/dev/web {ID}\n"));
    assert_eq!(fake.requests().last().unwrap().path(), "/v1/deploy");
}

#[test]
fn a_plan_is_deployed_with_the_text_of_its_file() {
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", "/v1/plan") => {
            let spec = json!({"project": "shop", "environment": "dev", "workloads": request.body["workloads"]});
            Reply::json(json!({"index": 7, "digest": "d1", "workloads": [], "spec": spec}))
        }
        ("POST", "/v1/deploy") => Reply::json(DeployResponse {
            deployments: vec![],
            unchanged: vec![key("shop/dev/web")],
            index: 10,
            ..DeployResponse::default()
        }),
        _ => Reply::problem(404, "OPT-1104", &request.target),
    });
    let cli = project_env(&fake);
    cli.run(&["plan", "--out", "plan.json"]).expect(0);
    cli.run(&["deploy", "--plan", "plan.json", "--no-wait"])
        .expect(0);
    let post = &fake.requests_to("POST", "/v1/deploy")[0];
    assert_eq!(
        (&post.body["source"], &post.body["if_plan"]),
        (&json!(FILE), &json!("d1"))
    );
    assert_eq!(post.body["workloads"]["web"]["copies"], 2);
}

#[test]
fn brief_server_outage_is_tolerated() {
    static POLLS: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request: &RecordedRequest| {
        match (request.method.as_str(), request.path()) {
            ("POST", _) => Reply::json(DeployResponse {
                deployments: vec![deployment(1, "shop/dev/web", DeploymentPhase::Starting, 0)],
                unchanged: vec![],
                index: 10,
                ..DeployResponse::default()
            }),
            ("GET", path) if path.starts_with("/v1/deployments/") => {
                match POLLS.fetch_add(1, Ordering::SeqCst) {
                    0..2 => Reply::problem(503, "OPT-1110", "no leader"),
                    _ => Reply::json(deployment(1, "shop/dev/web", DeploymentPhase::Succeeded, 2)),
                }
            }
            ("GET", path) if path.ends_with("/allocations") => Reply::json(page(vec![allocation(
                "shop/dev/web",
                0,
                Phase::Running,
                true,
            )])),
            ("GET", "/v1/problems") => Reply::json(ProblemList::default()),
            _ => Reply::json(workload("shop/dev/web")).after(Duration::from_millis(1)),
        }
    });
    let output = project_env(&fake).run(&["deploy"]).expect(0);
    assert!(
        output
            .err
            .contains("cannot reach the server, retrying: no leader"),
        "{}",
        output.err
    );
}

#[test]
fn unchanged_file_follows_the_deployment_in_progress() {
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", _) => Reply::json(DeployResponse {
            deployments: vec![],
            unchanged: vec![key("shop/dev/web")],
            index: 10,
            ..DeployResponse::default()
        }),
        ("GET", path) if path.starts_with("/v1/deployments/") => {
            Reply::json(deployment(1, "shop/dev/web", DeploymentPhase::Succeeded, 2))
        }
        ("GET", path) if path.ends_with("/allocations") => Reply::json(page(vec![allocation(
            "shop/dev/web",
            0,
            Phase::Running,
            true,
        )])),
        ("GET", "/v1/problems") => Reply::json(ProblemList::default()),
        _ => Reply::json(Workload {
            deployment: Some(deployment(1, "shop/dev/web", DeploymentPhase::Starting, 1)),
            ..workload("shop/dev/web")
        }),
    });
    let output = project_env(&fake).run(&["deploy"]).expect(0);
    assert!(
        output.err.contains("shop/dev/web: already up to date")
            && output.err.contains("release 2: 2 replicas ready"),
        "{}",
        output.err
    );
}

#[test]
fn rejected_deploy_lists_every_error() {
    let fake = FakeApi::start(|_| {
        let body = json!({"type": "t", "title": "not valid", "status": 422, "detail": "2 fields: breaks a rule", "code": "OPT-1001", "request_id": "req-42",
            "retryable": false, "errors": [{"pointer": "/workloads/web/copies", "message": "at most 1000"}, {"pointer": "/workloads/web/run", "message": "must not be empty"}]});
        Reply::problem(422, "OPT-1001", "").with_body(body)
    });
    let output = project_env(&fake).run(&["deploy"]).expect(2);
    assert!(
        output.err.contains("why: 2 fields: breaks a rule")
            && output.err.contains("/workloads/web/copies: at most 1000")
            && output.err.contains("/workloads/web/run"),
        "{}",
        output.err
    );
}

#[test]
fn a_dry_run_names_the_differences_and_deploys_nothing() {
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", "/v1/deploy") if request.target.contains("dry_run=true") => {
            Reply::json(DeployResponse {
                deployments: vec![deployment(1, "shop/dev/web", DeploymentPhase::Starting, 0)],
                unchanged: vec![],
                index: 10,
                ..DeployResponse::default()
            })
        }
        ("GET", path) if path.ends_with("/workloads/web") => {
            let mut deployed = serde_json::to_value(workload("shop/dev/web")).unwrap();
            deployed["replicas_desired"] = json!(5); // scaled since
            deployed["spec"]["run"] = json!({"argv": ["python3", "old.py"]});
            Reply::json(deployed)
        }
        _ => Reply::problem(404, "OPT-1104", &request.target),
    });
    let cli = project_env(&fake);
    let output = cli.run(&["deploy", "--dry-run"]).expect(0);
    assert!(
        output.out.contains("changed shop/dev/web")
            && output
                .out
                .contains("run.argv: [\"python3\",\"old.py\"] -> [\"python3\",\"app.py\"]"),
        "{}",
        output.out
    );
    assert!(output.out.contains("copies: 5 -> 2"), "{}", output.out);
    assert!(
        output.err.contains("nothing was deployed"),
        "{}",
        output.err
    );
    let json = cli.run(&["deploy", "--dry-run", "--json"]).expect(0).json();
    assert_eq!(json["items"][0]["verdict"], "changed");
    let output = cli
        .run(&["deploy", "--dry-run", "--project", "blog"])
        .expect(0);
    assert!(output.out.contains("blog/"), "{}", output.out);
}

#[test]
fn dockerfile_is_used_only_if_nodes_run_containers() {
    for (containers, driver) in [(true, "container"), (false, "process")] {
        let fake = FakeApi::start(
            move |request| match (request.method.as_str(), request.path()) {
                ("GET", "/v1/nodes") => {
                    let asks_for_containers = request.target.contains("filter=");
                    let nodes = if containers || !asks_for_containers {
                        vec![json!({"name": "host-1"})]
                    } else {
                        vec![]
                    };
                    Reply::json(json!({"items": nodes, "index": 1}))
                }
                ("POST", "/v1/deploy") => Reply::json(DeployResponse {
                    deployments: vec![],
                    unchanged: vec![],
                    index: 10,
                    ..DeployResponse::default()
                }),
                _ => Reply::problem(404, "OPT-1104", &request.target),
            },
        );
        let cli = TestEnv::with(&fake);
        cli.write("work/Dockerfile", "FROM node:22\nEXPOSE 80\n");
        cli.write(
            "work/server.js",
            "require('http').createServer(answer).listen(process.env.PORT)\n",
        );
        // Test both without a project file and with one that leaves the build to detection.
        for file in [
            None,
            Some("name = \"work\"\nbuild = \"auto\"\nrun = \"node server.js\"\nport = \"auto\"\n"),
        ] {
            if let Some(text) = file {
                cli.write("work/optimus.toml", text);
            }
            let said = cli.run(&["deploy", "--no-wait"]).expect(0).err;
            let detection_note = if containers {
                " from Dockerfile;"
            } else {
                "Node.js from server.js;"
            };
            assert_eq!(said.contains(detection_note), file.is_none(), "{said}");
            let sent =
                fake.requests_to("POST", "/v1/deploy").pop().unwrap().body["workloads"]["work"]
                    .clone();
            assert!(
                sent["driver"] == driver || sent["driver"].get(driver).is_some(),
                "{driver}, {file:?}: {sent}"
            );
        }
    }
}

#[test]
fn unchanged_workload_fails_the_deploy_only_if_it_is_broken() {
    for (code, exit, label) in [
        ("crash_loop", 6, "unhealthy"),
        ("requests_failing", 6, "unhealthy"),
        ("backup_overdue", 0, "unchanged"),
    ] {
        let fake = FakeApi::start(move |request| match request.path() {
            "/v1/deploy" => Reply::json(DeployResponse {
                unchanged: vec![key("shop/dev/web")],
                ..DeployResponse::default()
            }),
            "/v1/problems" => Reply::json(ProblemList {
                problems: vec![problems::Problem::new(
                    code,
                    ProblemSeverity::Critical,
                    "the summary".into(),
                    "the next step".into(),
                )],
                ..ProblemList::default()
            }),
            path if path.ends_with("/workloads/web") => Reply::json(workload("shop/dev/web")),
            _ => Reply::problem(404, "OPT-1104", &request.target),
        });
        let cli = project_env(&fake);
        let output = cli.run(&["deploy"]).expect(exit);
        for expected in ["the summary", "the next step", label] {
            assert!(output.err.contains(expected), "{}", output.err);
        }
        cli.run(&["deploy", "--json"]).expect(exit).json();
    }
}

#[test]
fn canary_without_traffic_succeeds_with_a_warning() {
    let fake = api(
        |_| Deployment {
            steps: vec![DeploymentStepView {
                weight: 10,
                bake: Span::secs(60),
                status: "done".into(),
            }],
            ..deployment(1, "shop/dev/web", DeploymentPhase::Succeeded, 2)
        },
        |_| vec![],
    );
    let output = project_env(&fake).run(&["deploy"]).expect(0);
    assert!(
        output
            .err
            .contains("too little traffic to judge the canary"),
        "{}",
        output.err
    );
}
