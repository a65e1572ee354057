//! Tests of runs that a push starts: their stages, failures, cancellation and order.

use optimus_api_types::pipelines::{PipelineRun, PipelineStatus};
use optimus_tests::harness::wait_for;
use serde_json::{Value, json};

use super::git_host::{AUTHOR, GitHost};
use super::support::{APPROVE, CHECK, Fixture, PROMOTE, SERVICE, STAGING, TEST, progress, stage};

fn current_release(fixture: &Fixture<impl GitHost>, environment: &str) -> Value {
    let releases = fixture.list(&format!(
        "/v1/projects/shop/envs/{environment}/workloads/web/releases"
    ));
    releases
        .into_iter()
        .find(|release| release["current"] == true)
        .unwrap()
}

fn reason(run: &PipelineRun) -> &str {
    run.reason.as_deref().unwrap_or_default()
}

/// Pushes a commit, checks its run through every kind of stage, and returns its hash. `before_approval` gets the hash too.
fn push_and_promote(fixture: &Fixture<impl GitHost>, before_approval: impl FnOnce(&str)) -> String {
    fixture.commit_app("draft", &[SERVICE, TEST, STAGING, CHECK, APPROVE, PROMOTE]);
    let message = "Fix $(false) in <b>cart</b>";
    let commit = fixture.host.commit(message, &[("version", "one")]);
    let number = fixture.push(&commit);
    let id = format!("shop/{number}");

    let waiting = fixture.wait_for_run(number, "it waits for approval", |run| {
        run.pending_approval().is_some()
    });
    let expected = "source:succeeded build:succeeded test:succeeded deploy:succeeded check:succeeded approve:waiting promote:pending";
    assert_eq!(progress(&waiting), expected);
    fixture.wait_for_version("staging", "one");
    assert!(fixture.deployments("prod").is_empty());
    before_approval(&commit);

    let finished = fixture.cli(&["pipelines", "approve", &id, "--json"]).json();
    assert_eq!(finished["status"], "succeeded", "{finished}");
    fixture.wait_for_version("prod", "one");
    // Each build writes a different id, so a second build would have another digest.
    assert_eq!(
        fixture.fetch("prod", "/build").unwrap(),
        fixture.fetch("staging", "/build").unwrap()
    );
    assert_eq!(fixture.list("/v1/builds").len(), 1);
    let built = stage(&waiting, "build").builds[0]
        .artifact
        .unwrap()
        .to_string();
    for environment in ["staging", "prod"] {
        let release = current_release(fixture, environment);
        assert_eq!(release["spec"]["artifact"], built, "{release}");
        let deployment = fixture.deployments(environment).remove(0);
        assert_eq!(deployment["triggered_by"], "pipeline:shop", "{deployment}");
        for row in [release, deployment] {
            assert_eq!(
                row["commit"],
                json!({ "sha": commit, "author": AUTHOR, "message": message }),
                "{row}"
            );
        }
    }

    let logs = fixture
        .cli(&["pipelines", "logs", &id, "--stage", "test"])
        .stdout;
    assert!(logs.contains("testing version one"), "{logs}");
    commit
}

#[test]
fn push_to_a_plain_git_server_is_tested_staged_and_promoted() {
    let fixture = Fixture::start_with_plain_git();
    let response = fixture
        .cli(&[
            "repo",
            "connect",
            &fixture.host.url,
            "--poll",
            "2s",
            "--json",
        ])
        .json();
    assert!(
        response["webhook_url"].is_null(),
        "a plain git server sends no webhooks: {response}"
    );
    push_and_promote(&fixture, |_| {});
    assert_eq!(fixture.runs().len(), 1);
}

#[test]
fn push_is_tested_staged_approved_and_promoted_with_one_artifact() {
    let fixture = Fixture::start(1, 1);
    fixture.connect_with_webhook(&[]);
    let commit = push_and_promote(&fixture, |commit| {
        fixture.host.wait_for_status(commit, "pending");
    });

    let statuses = fixture.host.wait_for_status(&commit, "success");
    assert!(
        statuses[0]["target_url"]
            .as_str()
            .unwrap()
            .starts_with(&fixture.cluster_url()),
        "{statuses:?}"
    );

    fixture.cli(&["repo", "disconnect", "-p", "shop", "--yes"]);
    assert_eq!(fixture.host.get("/hooks"), json!([]));
    assert_eq!(fixture.fetch("prod", "/version").as_deref(), Some("one"));
}

#[test]
fn failing_test_stops_the_run_and_failing_check_rolls_back() {
    let fixture = Fixture::start(1, 1);
    fixture.connect_with_webhook(&[]);
    let first = fixture.push(&fixture.commit_app("one", &[SERVICE, TEST, STAGING, CHECK, PROMOTE]));
    fixture.wait_for_status(first, PipelineStatus::Succeeded);

    let commit = fixture.commit_version("broken");
    let run = fixture.wait_for_status(fixture.push(&commit), PipelineStatus::Failed);
    assert_eq!(
        progress(&run),
        "source:succeeded build:succeeded test:failed deploy:skipped check:skipped promote:skipped"
    );
    assert!(reason(&run).contains("test failed"), "{}", reason(&run));
    assert_eq!(fixture.deployments("staging").len(), 1);
    fixture.host.wait_for_status(&commit, "failure");
    let logs = fixture
        .cli(&["pipelines", "logs", &format!("shop/{}", run.number)])
        .stdout;
    assert!(logs.contains("testing version broken"), "{logs}");
    let job = stage(&run, "test").jobs[0].key.to_string();
    let status = fixture.cli(&["status"]).stdout;
    let all = fixture.cli(&["status", "--all"]).stdout;
    assert!(
        !status.contains(&job) && all.contains(&job) && !all.contains("degraded"),
        "{status}\n{all}"
    );

    let run = fixture.wait_for_status(
        fixture.push(&fixture.commit_version("unhealthy")),
        PipelineStatus::Failed,
    );
    assert_eq!(
        progress(&run),
        "source:succeeded build:succeeded test:succeeded deploy:succeeded check:failed promote:skipped"
    );
    assert!(
        reason(&run).contains("staging was rolled back"),
        "{}",
        reason(&run)
    );
    fixture.wait_for_version("staging", "one");
    assert_eq!(fixture.deployments("prod").len(), 1);
    let promote = [
        "promote",
        "web",
        "--from",
        "staging",
        "--to",
        "prod",
        "--release",
        "2",
        "-p",
        "shop",
    ];
    let refused = fixture.ingress.cli(&promote).expect(5).all();
    assert!(refused.contains("was rejected"), "{refused}");
    let forced = fixture.cli(&[&promote[..], &["--force"]].concat()).all();
    assert!(forced.contains("warning: release 2"), "{forced}");
    fixture.wait_for_version("prod", "unhealthy");
}

#[test]
fn failed_job_undoes_its_run_and_a_late_rollback_fails_the_run() {
    // The job is no dependency of the service, so only the pipeline can undo the deploy.
    const JOB: &str =
        "[job.import]\nrun = \"test $(cat version) != bad-job\"\ncpu = 0.05\nruns.retries = 0\n";
    let fixture = Fixture::start(1, 1);
    fixture.connect_with_webhook(&[]);
    let first = fixture.push(&fixture.commit_app("one", &[SERVICE, JOB, STAGING]));
    fixture.wait_for_status(first, PipelineStatus::Succeeded);

    let number = fixture.push(&fixture.commit_version("bad-job"));
    let run = fixture.wait_for_status(number, PipelineStatus::Failed);
    assert!(
        reason(&run).starts_with("run 2 of job shop/staging/import failed")
            && reason(&run).ends_with("staging was rolled back"),
        "{}",
        reason(&run)
    );
    fixture.wait_for_version("staging", "one");

    let commit = fixture.commit_version("three");
    let number = fixture.push(&commit);
    fixture.wait_for_status(number, PipelineStatus::Succeeded);
    fixture.host.wait_for_status(&commit, "success");
    let reject = json!({ "reject": current_release(&fixture, "staging")["number"] });
    fixture.post(
        "/v1/projects/shop/envs/staging/workloads/web:rollback",
        &reject,
    );
    let statuses = fixture.host.wait_for_status(&commit, "failure");
    assert_eq!(
        statuses[0]["description"],
        format!(
            "Run {number} was rolled back after stage {}",
            stage(&run, "deploy").spec.name
        )
    );
    assert_eq!(fixture.run(number).status, PipelineStatus::Failed);
    assert_eq!(fixture.run(first).status, PipelineStatus::Succeeded);
    fixture.wait_for_version("staging", "one");
}

#[test]
fn cancelled_run_is_retried_and_waits_for_a_protected_environment() {
    let fixture = Fixture::start(1, 1);
    fixture.cli(&["env", "create", "shop/prod", "--protected"]);
    fixture.connect_with_webhook(&[]);
    fixture.close_gate("test", "one");
    let number = fixture.push(&fixture.commit_app("one", &[SERVICE, TEST, STAGING, PROMOTE]));
    let id = format!("shop/{number}");
    let job = stage(&fixture.wait_for_work(number, "test"), "test").jobs[0]
        .key
        .clone();

    fixture.cli(&["pipelines", "cancel", &id, "--yes"]);
    assert_eq!(
        progress(&fixture.run(number)),
        "source:succeeded build:succeeded test:cancelled deploy:skipped promote:skipped"
    );
    let job_runs = format!(
        "/v1/projects/shop/envs/{}/workloads/{}/runs",
        job.environment, job.workload
    );
    wait_for("the test's job to be cancelled", || {
        fixture
            .list(&job_runs)
            .iter()
            .all(|run| run["phase"] == "cancelled")
            .then_some(())
    });

    fixture.open_gate("test", "one");
    // The retry is rejected until the cancelled stage has been stopped.
    fixture
        .ingress
        .cli_until_success(&["pipelines", "retry", &id, "--no-wait"]);
    let held = fixture.wait_for_status(number, PipelineStatus::Waiting);
    assert_eq!(
        progress(&held),
        "source:succeeded build:succeeded test:succeeded deploy:succeeded promote:waiting"
    );
    assert_eq!(
        (held.attempt, &fixture.deployments("prod")[0]["phase"]),
        (2, &Value::from("held"))
    );
    assert_eq!(fixture.fetch("prod", "/version"), None);

    fixture.cli(&["approve", "shop/prod/web"]);
    fixture.wait_for_status(number, PipelineStatus::Succeeded);
    fixture.wait_for_version("prod", "one");
}

#[test]
fn older_commit_does_not_overtake_a_newer_one() {
    let fixture = Fixture::start(1, 1);
    fixture.connect_with_webhook(&[]);
    fixture.close_gate("test", "one");
    let older = fixture.push(&fixture.commit_app("one", &[SERVICE, TEST, STAGING]));
    fixture.wait_for_work(older, "test");
    let newer = fixture.push(&fixture.commit_version("two"));
    fixture.wait_for_status(newer, PipelineStatus::Succeeded);

    fixture.open_gate("test", "one");
    fixture.wait_for_status(older, PipelineStatus::Superseded);
    fixture.wait_for_version("staging", "two");
    assert_eq!(fixture.deployments("staging").len(), 1);
}
