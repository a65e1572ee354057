//! Tests of `optimus repo` and `optimus pipelines`, and of the commits that deployments show.

use std::sync::atomic::{AtomicUsize, Ordering};

use optimus_api_types::v1::DeploymentPhase;
use serde_json::{Value, json};

use crate::fake::{FakeApi, Reply};
use crate::harness::{TestEnv, deployment, finish, id, page};

const RUN_PATH: &str = "/v1/projects/shop/pipeline-runs/12";

fn repository(project: &str) -> Value {
    json!({
        "project": project, "url": "https://git.example/acme/shop.git", "host": "gitea", "default_branch": "main", "environment": "prod",
        "role": "developer", "previews": {}, "identity": "pipeline:shop", "has_token": true, "webhook_registered": false,
        "connected_by": "admin", "changed_at": "2026-01-01T00:00:00Z",
    })
}

/// Returns a commit whose author and message would clear the screen and forge a line if they were printed verbatim.
fn commit() -> Value {
    json!({"sha": "0123456789abcdef0123456789abcdef01234567", "author": "Dev\u{1b}[2J", "message": "Fix cart\nstatus succeeded"})
}

fn stage(kind: &str, status: &str) -> Value {
    json!({"name": kind, "kind": kind, "timeout": "10m", "status": status})
}

fn run(status: &str, revision: u64, stages: &[Value]) -> Value {
    json!({
        "project": "shop", "number": 12, "attempt": 1, "ref": {"kind": "branch", "name": "main\u{9b}2J"}, "commit": commit(),
        "trigger": "webhook", "status": status, "stages": stages, "created_at": "2026-01-01T00:00:00Z", "revision": revision,
    })
}

fn changed(run: Value) -> Reply {
    Reply::json(json!({"index": 7, "run": run, "changed": true}))
}

#[test]
fn connect_reads_the_token_from_stdin_and_prints_the_webhook_secret() {
    let fake = FakeApi::start(|_| {
        let url = "https://optimus.example/v1/git-hooks/shop";
        Reply::json(
            json!({"repository": repository("shop"), "webhook_url": url, "webhook_secret": "hook-secret", "index": 7}),
        )
    });
    let cli = TestEnv::with(&fake);
    let line = "repo connect https://git.example/acme/Shop.git --host gitea --token-stdin --allow-env staging,prod --previews --preview-max 3";
    let mut command = cli.command(&line.split(' ').collect::<Vec<_>>());
    command.stdin(std::fs::File::open(cli.write("token", "host-token\n")).unwrap());
    let output = finish(command).expect(0);
    assert!(
        output.out.contains("hook-secret") && !format!("{output:?}").contains("host-token"),
        "{output:?}"
    );
    let body = &fake.requests_to("POST", "/v1/projects/shop/repository")[0].body;
    assert_eq!(
        json!([body["token"], body["host"], body["environments"]]),
        json!(["host-token", "gitea", ["staging", "prod"]])
    );
    assert_eq!(
        json!([
            body["previews"]["enabled"],
            body["previews"]["max"],
            body["previews"]["quota"]["copies"]
        ]),
        json!([true, 3, 10])
    );
}

#[test]
fn connect_suggests_a_manual_run_only_without_polling() {
    let hint = |poll_interval: Value| {
        let mut connected = repository("shop");
        connected["poll_interval"] = poll_interval;
        let fake =
            FakeApi::start(move |_| Reply::json(json!({"repository": connected, "index": 7})));
        TestEnv::with(&fake)
            .run(&["repo", "connect", "https://git.example/acme/shop.git"])
            .expect(0)
            .err
    };
    assert!(hint(Value::Null).contains("`optimus pipelines run -p shop`"));
    assert!(hint(json!("1m")).contains("list them with `optimus pipelines -p shop`"));
}

#[test]
fn project_must_be_named_only_if_several_have_a_repository() {
    let with_projects = |projects: &'static [&'static str]| {
        FakeApi::start(move |request| match request.path() {
            "/v1/repositories" => {
                Reply::json(page(projects.iter().copied().map(repository).collect()))
            }
            RUN_PATH => Reply::json(run("queued", 7, &[])),
            _ => Reply::problem(404, "OPT-1104", "not found"),
        })
    };
    let one = with_projects(&["shop"]);
    let two = with_projects(&["blog", "shop"]);
    assert_eq!(
        TestEnv::with(&one)
            .run(&["pipelines", "show", "12", "--json"])
            .expect(0)
            .json()["number"],
        12
    );
    let cli = TestEnv::with(&two);
    assert!(
        cli.run(&["pipelines", "show", "12"])
            .expect(2)
            .err
            .contains("--project")
    );
    cli.run(&["pipelines", "show", "12", "-p", "shop"])
        .expect(0);
    cli.run(&["pipelines", "show", "shop/12"]).expect(0);
    cli.run(&["pipelines", "show", "shop/12", "-p", "blog"])
        .expect(2);
}

#[test]
fn text_from_the_repository_is_escaped() {
    let fake = FakeApi::start(|request| {
        let finished = run("succeeded", 7, &[stage("source", "succeeded")]);
        let mut deployed = json!(deployment(
            1,
            "shop/prod/web",
            DeploymentPhase::Succeeded,
            2
        ));
        deployed["commit"] = commit();
        match request.path() {
            "/v1/pipeline-runs" => Reply::json(page(vec![finished])),
            RUN_PATH => Reply::json(finished),
            _ => Reply::json(deployed),
        }
    });
    let cli = TestEnv::with(&fake);
    for line in [
        "pipelines",
        "pipelines show -p shop",
        "pipelines follow shop/12",
        &format!("deployments show {}", id(1)),
    ] {
        let output = cli.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
        let text = output.out + &output.err;
        assert!(
            text.contains("0123456")
                && text.contains("Dev\\u{1b}[2J")
                && text.contains("Fix cart status"),
            "{line}: {text}"
        );
        assert!(!text.contains(['\u{1b}', '\u{9b}']), "{line}: {text:?}");
    }
}

#[test]
fn follow_reports_each_change_once_and_fails_with_the_run() {
    let polls = AtomicUsize::new(0);
    let fake = FakeApi::start(move |_| {
        let source = stage("source", "succeeded");
        let mut failed = run(
            "failed",
            9,
            &[
                source.clone(),
                stage("test", "failed"),
                stage("deploy", "skipped"),
            ],
        );
        failed["reason"] = json!("the command exited with status 1");
        Reply::json(if polls.fetch_add(1, Ordering::SeqCst) < 2 {
            run("running", 7, &[source, stage("test", "running")])
        } else {
            failed
        })
    });
    let output = TestEnv::with(&fake)
        .run(&["pipelines", "follow", "shop/12", "--json"])
        .expect(1);
    let statuses: Vec<Value> = output
        .out
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["status"].clone())
        .collect();
    assert_eq!(statuses, ["running", "failed"]);
    for text in [
        "source: succeeded",
        "test: running",
        "test: failed",
        "exited with status 1",
        "pipelines logs shop/12 --stage test",
    ] {
        assert_eq!(
            output.err.matches(text).count(),
            1,
            "{text}: {}",
            output.err
        );
    }
    assert!(
        fake.requests()[1].target.contains("index=7"),
        "{:?}",
        fake.requests()
    );
}

#[test]
fn run_returns_when_approval_is_needed_and_approve_follows_to_the_end() {
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", "/v1/projects/shop/pipeline-runs") => {
            changed(run("waiting", 7, &[stage("approve", "waiting")]))
        }
        ("POST", _) => changed(run(
            "running",
            8,
            &[stage("approve", "succeeded"), stage("promote", "running")],
        )),
        _ => Reply::json(run(
            "succeeded",
            9,
            &[stage("approve", "succeeded"), stage("promote", "succeeded")],
        )),
    });
    let cli = TestEnv::with(&fake);
    let output = cli
        .run(&["pipelines", "run", "-p", "shop", "--tag", "v1", "--json"])
        .expect(0);
    assert!(
        output.json()["status"] == "waiting"
            && output.err.contains("`optimus pipelines approve shop/12`"),
        "{output:?}"
    );
    assert_eq!(fake.requests()[0].body, json!({"tag": "v1"}));
    let output = cli
        .run(&[
            "pipelines",
            "approve",
            "shop/12",
            "--reason",
            "checked",
            "--json",
        ])
        .expect(0);
    assert_eq!(output.json()["status"], "succeeded");
    assert_eq!(
        fake.requests_to("POST", &format!("{RUN_PATH}:approve"))[0].body,
        json!({"reason": "checked"})
    );
}

#[test]
fn logs_join_notes_builds_and_jobs_and_skip_removed_ones() {
    let fake = FakeApi::start(|request| {
        let mut build = stage("build", "succeeded");
        let mut test = stage("test", "failed");
        build["builds"] = json!([{"workload": "web", "id": id(5)}]);
        test["notes"] = json!([{"at": "2026-01-01T00:00:00Z", "text": "started the job"}]);
        test["jobs"] =
            json!([{"key": {"project": "shop", "environment": "ci", "workload": "tests"}}]);
        match request.path() {
            RUN_PATH => Reply::json(run("failed", 7, &[build, test])),
            "/v1/projects/shop/envs/ci/workloads/tests/logs" => Reply::lines(&[
                r#"{"at": "2026-01-01T00:00:01Z", "replica": "tests-0", "stream": "stdout", "text": "1 failed\u001b[2J"}"#,
            ]),
            _ => Reply::problem(404, "OPT-1104", "not found"),
        }
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["pipelines", "logs", "shop/12"]).expect(0);
    assert_eq!(output.out, "test | started the job\ntest | 1 failed\n");
    assert!(
        output.err.contains("the log of build/web is not available"),
        "{output:?}"
    );
    let output = cli
        .run(&["pipelines", "logs", "shop/12", "--stage", "tset"])
        .expect(3);
    assert!(
        output.err.contains("its stages are build, test"),
        "{output:?}"
    );
}
