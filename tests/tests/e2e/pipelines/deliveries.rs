//! Tests of irregular webhook deliveries, force-pushes, polling and a git host that is down.

use optimus_api_types::pipelines::PipelineStatus;
use optimus_tests::harness::wait_for;
use serde_json::json;

use super::git_host::GitHost;
use super::support::{Fixture, SERVICE, main_branch, progress};

/// The size limit of a delivery.
const DELIVERY_MAX: usize = 2 << 20;

fn push_payload(commit: &str) -> String {
    json!({ "ref": "refs/heads/main", "after": commit }).to_string()
}

/// Delivers a push of `commit`, waits until all runs have ended, and returns the status of the run that it started.
fn deliver_and_wait(fixture: &Fixture, secret: &str, commit: &str) -> Option<PipelineStatus> {
    let (status, response) = fixture.deliver(secret, "push", &push_payload(commit));
    assert_eq!(status, 200, "{response}");
    wait_for("all runs to end", || {
        fixture
            .runs()
            .iter()
            .all(|run| run.status.is_final())
            .then_some(())
    });
    response["run"]
        .as_u64()
        .map(|number| fixture.run(number).status)
}

/// Connects without a webhook, so that the test sends all deliveries. Returns the webhook secret.
fn connect(fixture: &Fixture, args: &[&str]) -> String {
    let response = fixture.connect(args);
    response["webhook_secret"]
        .as_str()
        .unwrap_or_else(|| panic!("no webhook secret in {response}"))
        .to_owned()
}

#[test]
fn irregular_deliveries_and_force_pushes_deploy_only_the_current_head() {
    let fixture = Fixture::start(1, 1);
    let secret = connect(&fixture, &[]);
    let one = fixture.commit_app("one", &[SERVICE]);
    fixture.host.push("main");

    let (status, problem) = fixture.deliver("another secret", "push", &push_payload(&one));
    assert!(
        status == 401 && problem["detail"].as_str().unwrap().contains("signature"),
        "{status} {problem}"
    );
    let mut oversized = push_payload(&one);
    oversized.push_str(&" ".repeat(DELIVERY_MAX + 1 - oversized.len()));
    let (status, problem) = fixture.deliver(&secret, "push", &oversized);
    assert_eq!(status, 413, "{problem}");
    assert!(fixture.runs().is_empty());

    assert_eq!(
        deliver_and_wait(&fixture, &secret, &one),
        Some(PipelineStatus::Succeeded)
    );
    fixture.wait_for_version("prod", "one");
    assert_eq!(
        deliver_and_wait(&fixture, &secret, &one),
        None,
        "a duplicate starts no run"
    );

    // The deliveries of two pushes arrive in reverse order, and then the oldest is repeated.
    let two = fixture.commit_version("two");
    let three = fixture.commit_version("three");
    fixture.host.push("main");
    assert_eq!(
        deliver_and_wait(&fixture, &secret, &three),
        Some(PipelineStatus::Succeeded)
    );
    for late in [&two, &one] {
        let status = deliver_and_wait(&fixture, &secret, late);
        assert!(
            matches!(status, None | Some(PipelineStatus::Skipped)),
            "{status:?}"
        );
    }
    fixture.wait_for_version("prod", "three");
    assert_eq!(fixture.deployments("prod").len(), 2);

    // A force-push makes a commit that has already had a run the head again.
    fixture.host.git(&["reset", "--hard", &one]);
    fixture.host.push("main");
    assert_eq!(
        deliver_and_wait(&fixture, &secret, &one),
        Some(PipelineStatus::Succeeded)
    );
    fixture.wait_for_version("prod", "one");
    assert_eq!(fixture.deployments("prod").len(), 3);
}

#[test]
fn run_fails_while_the_git_host_is_down_and_can_be_retried() {
    let mut fixture = Fixture::start(1, 1);
    let secret = connect(&fixture, &[]);
    let commit = fixture.commit_app("one", &[SERVICE]);
    fixture.host.push("main");
    fixture.host.kill();

    assert_eq!(
        deliver_and_wait(&fixture, &secret, &commit),
        Some(PipelineStatus::Failed)
    );
    let run = fixture.runs().remove(0);
    assert_eq!(progress(&run), "source:failed");
    assert!(
        run.reason
            .as_ref()
            .unwrap()
            .contains("failed to fetch branch main"),
        "{:?}",
        run.reason
    );
    assert!(fixture.deployments("prod").is_empty());

    fixture.host.restart();
    fixture.cli(&["pipelines", "retry", &format!("shop/{}", run.number)]);
    fixture.wait_for_version("prod", "one");
    fixture.host.wait_for_status(&commit, "success");
}

#[test]
fn polling_deploys_a_push_and_reports_a_git_host_that_is_down() {
    let mut fixture = Fixture::start(1, 1);
    let one = fixture.commit_app("one", &[SERVICE]);
    fixture.host.push("main");
    connect(&fixture, &["--poll", "1s"]);
    fixture.wait_for_status(
        fixture.run_of(&main_branch(), &one),
        PipelineStatus::Succeeded,
    );

    let poll_failure = |fixture: &Fixture| {
        fixture
            .cli(&["repo", "show", "-p", "shop", "--json"])
            .json()["poll_failure"]
            .take()
    };
    fixture.host.kill();
    wait_for("the connection to show the failure", || {
        poll_failure(&fixture)["error"].is_string().then_some(())
    });
    fixture.wait_for_version("prod", "one");

    fixture.host.restart();
    fixture.wait_for_status(
        fixture.push(&fixture.commit_version("two")),
        PipelineStatus::Succeeded,
    );
    fixture.wait_for_version("prod", "two");
    wait_for("the failure to be cleared", || {
        poll_failure(&fixture).is_null().then_some(())
    });
    assert_eq!(fixture.runs().len(), 2);
}
