//! Tests of the preview environments of pull requests.

use optimus_common::api::pipelines::{GitRef, PipelineStatus};
use optimus_tests::harness::wait_for;

use super::support::{Fixture, SERVICE, TEST, progress, url_of};

/// A field of [`SERVICE`].
const SECRETS: &str = "secrets = [\"API_KEY\"]\n";
const DEPLOY: &str = "[[pipeline.stages]]\ndeploy = \"prod\"\n";

/// Starts a cluster with secrets for production and for previews, and pushes the version `base` to `main`.
fn start() -> Fixture {
    let fixture = Fixture::start(1, 1);
    for environment in ["prod", "preview"] {
        let file = fixture.ingress.write("secret", &format!("key of {environment}"));
        fixture.cli(&["secret", "set", &format!("shop/{environment}/API_KEY"), "--file", &file]);
    }
    fixture.commit_app("base", &[SERVICE, SECRETS, TEST, DEPLOY]);
    fixture.gitea.push("main");
    fixture.connect_with_webhook(&["--previews"]);
    fixture
}

fn wait_for_removal(fixture: &Fixture, environment: &str) {
    wait_for("the preview to be removed", || fixture.list("/v1/previews").is_empty().then_some(()));
    let environments = fixture.list("/v1/envs");
    assert!(environments.iter().all(|row| row["name"] != environment), "{environments:?}");
    wait_for("the preview's URL to stop working", || fixture.fetch(environment, "/version").is_none().then_some(()));
}

#[test]
fn pull_request_gets_a_url_that_goes_away_on_merge() {
    let fixture = start();
    let commit = fixture.commit_version("proposed");
    fixture.gitea.push("feature");
    let number = fixture.gitea.open_pull_request(&fixture.gitea.owner, "feature");
    let (git_ref, environment) = (GitRef::PullRequest { number }, format!("pr-{number}"));

    let run = fixture.wait_for_status(fixture.run_of(&git_ref, &commit), PipelineStatus::Succeeded);
    assert_eq!(progress(&run), "source:succeeded build:succeeded test:succeeded deploy:succeeded");
    let url = url_of(&environment);
    assert_eq!(run.preview_url.as_ref(), Some(&url));
    assert_eq!(fixture.cli(&["pipelines", "previews", "--json"]).json()["items"][0]["url"], url);
    fixture.wait_for_version(&environment, "proposed");
    assert_eq!(fixture.fetch(&environment, "/key").as_deref(), Some("key of preview"));
    wait_for("the commit to link to the preview", || {
        fixture.gitea.wait_for_status(&commit, "success").into_iter().find(|status| status["target_url"] == url)
    });
    assert_ne!(fixture.fetch("prod", "/version").as_deref(), Some("proposed"));

    let commit = fixture.commit_version("revised");
    fixture.gitea.push("feature");
    fixture.wait_for_status(fixture.run_of(&git_ref, &commit), PipelineStatus::Succeeded);
    fixture.wait_for_version(&environment, "revised");

    fixture.gitea.merge(number);
    wait_for_removal(&fixture, &environment);
    fixture.wait_for_version("prod", "revised");
    assert_eq!(fixture.fetch("prod", "/key").as_deref(), Some("key of prod"));
}

#[test]
fn fork_needs_approval_for_each_commit_and_gets_no_secrets() {
    let fixture = start();
    let guest = fixture.gitea.fork();
    let commit = fixture.commit_version("forked");
    fixture.gitea.push_as(&guest, "patch");
    let number = fixture.gitea.open_pull_request(&guest, "patch");
    let (git_ref, environment) = (GitRef::PullRequest { number }, format!("pr-{number}"));

    let run = fixture.wait_for_run(fixture.run_of(&git_ref, &commit), "it waits for approval", |run| run.pending_approval().is_some());
    assert_eq!(progress(&run), "approve:waiting source:pending");
    assert!(fixture.list("/v1/previews").is_empty());
    fixture.cli(&["pipelines", "approve", &format!("shop/{}", run.number)]);
    fixture.wait_for_version(&environment, "forked");
    assert_eq!(fixture.fetch(&environment, "/key").as_deref(), Some("unset"));

    let commit = fixture.commit_version("unreviewed");
    fixture.gitea.push_as(&guest, "patch");
    let run = fixture.wait_for_run(fixture.run_of(&git_ref, &commit), "it waits for approval", |run| run.pending_approval().is_some());
    assert_eq!(fixture.fetch(&environment, "/version").as_deref(), Some("forked"));

    fixture.gitea.close(number);
    fixture.wait_for_status(run.number, PipelineStatus::Cancelled);
    wait_for_removal(&fixture, &environment);
}
