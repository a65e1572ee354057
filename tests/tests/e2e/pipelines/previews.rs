//! Tests of the preview environments of pull requests.

use optimus_api_types::pipelines::{GitRef, PipelineStatus};
use optimus_tests::harness::wait_for;
use serde_json::json;

use super::git_host::GitHost;
use super::support::{Fixture, SERVICE, TEST, progress, url_of};

/// A field of [`SERVICE`].
const SECRETS: &str = "secrets = [\"API_KEY\"]\n";
const DEPLOY: &str = "[[pipeline.stages]]\ndeploy = \"prod\"\n";

/// Sets secrets for production and for previews, and pushes the version `base` to `main`.
fn prepare_project(fixture: &Fixture<impl GitHost>) {
    for environment in ["prod", "preview"] {
        let file = fixture
            .ingress
            .write("secret", &format!("key of {environment}"));
        fixture.cli(&[
            "secret",
            "set",
            &format!("shop/{environment}/API_KEY"),
            "--file",
            &file,
        ]);
    }
    fixture.commit_app("base", &[SERVICE, SECRETS, TEST, DEPLOY]);
    fixture.host.push("main");
}

fn start() -> Fixture {
    let fixture = Fixture::start(1, 1);
    prepare_project(&fixture);
    fixture.connect_with_webhook(&["--previews", "--preview-login=false"]);
    fixture
}

fn wait_for_removal(fixture: &Fixture<impl GitHost>, environment: &str) {
    wait_for("the preview to be removed", || {
        fixture.list("/v1/previews").is_empty().then_some(())
    });
    let environments = fixture.list("/v1/envs");
    assert!(
        environments.iter().all(|row| row["name"] != environment),
        "{environments:?}"
    );
    wait_for("the preview's URL to stop working", || {
        let response = fixture
            .ingress
            .curl(0, &url_of(environment), &["--include"]);
        // The ingress closes its port with the last route.
        (response.code != 0 || response.stdout.starts_with("HTTP/1.1 404")).then_some(())
    });
}

/// A plain git server has no pull requests, so the test creates the ref and sends the deliveries as Gitea would.
#[test]
fn deliveries_create_and_remove_a_preview() {
    let fixture = Fixture::start_with_plain_git();
    prepare_project(&fixture);
    let connection = fixture
        .cli(&[
            "repo",
            "connect",
            &fixture.host.url,
            "--host",
            "gitea",
            "--previews",
            "--json",
        ])
        .json();
    let secret = connection["webhook_secret"].as_str().unwrap();
    let cache = format!(
        "env.CACHE = '{{{{ databases.cache.url }}}}'\nenv.SITE = '{{{{ services.web.public_url }}}}'\nenv.TOKEN = '{{{{ secret.TOKEN }}}}'\n\
         [secret.TOKEN]\ngenerate = 20\n[database.cache]\nengine = 'redis'\nversion = {}\ndriver = 'process'\n",
        crate::databases::installed_version("redis-server", "v=", 1)
    );
    let commit = fixture.commit_app("proposed", &[SERVICE, SECRETS, &cache, TEST, DEPLOY]);
    fixture.host.push_ref("refs/pull/7/head");
    let deliver = |action: &str, state: &str| {
        let request = json!({
            "number": 7,
            "state": state,
            "title": "Change the version",
            "user": { "login": "owner" },
            "head": { "ref": "feature", "sha": commit, "repo": { "id": 1 } },
            "base": { "ref": "main", "repo": { "id": 1 } },
        });
        let payload = json!({ "action": action, "pull_request": request }).to_string();
        let (status, response) = fixture.deliver(secret, "pull_request", &payload);
        assert_eq!(status, 200, "{response}");
    };

    deliver("opened", "open");
    let number = fixture.run_of(&GitRef::PullRequest { number: 7 }, &commit);
    let run = fixture.wait_for_status(number, PipelineStatus::Succeeded);
    assert_eq!(
        progress(&run),
        "source:succeeded build:succeeded test:succeeded deploy:succeeded"
    );
    assert_eq!(run.preview_url, Some(url_of("pr-7")));
    let visit = |path: &str, args: &[&str]| {
        let url = url_of("pr-7") + path;
        fixture.ingress.curl(0, &url, args).stdout
    };
    let refusal = wait_for("the preview to ask for a login", || {
        Some(visit("/version", &["--include"])).filter(|text| text.starts_with("HTTP/1.1 401"))
    });
    assert!(refusal.contains("x-robots-tag: noindex"), "{refusal}");
    let token = fixture.cli(&["domains", "token", &url_of("pr-7")]).stdout;
    let credentials = format!(":{}", token.trim());
    assert_eq!(visit("/version", &["-u", &credentials]), "proposed");
    assert_eq!(visit("/key", &["-u", &credentials]), "key of preview");
    assert!(fixture.deployments("prod").is_empty());
    let line = r#"echo $SITE ${#TOKEN} $(redis-cli --no-auth-warning -u "$CACHE" ping)"#;
    let seen = fixture
        .cli(&["exec", "shop/pr-7/web", "--", "sh", "-c", line])
        .stdout;
    assert_eq!(seen.trim(), format!("{} 20 PONG", url_of("pr-7")));

    deliver("closed", "closed");
    wait_for_removal(&fixture, "pr-7");
    assert!(fixture.list("/v1/volumes").is_empty());
}

#[test]
fn pull_request_gets_a_url_that_goes_away_on_merge() {
    let fixture = start();
    let commit = fixture.commit_version("proposed");
    fixture.host.push("feature");
    let number = fixture
        .host
        .open_pull_request(&fixture.host.owner, "feature");
    let git_ref = GitRef::PullRequest { number };
    let environment = format!("pr-{number}");

    let run = fixture.wait_for_status(fixture.run_of(&git_ref, &commit), PipelineStatus::Succeeded);
    assert_eq!(
        progress(&run),
        "source:succeeded build:succeeded test:succeeded deploy:succeeded"
    );
    let url = url_of(&environment);
    assert_eq!(run.preview_url.as_ref(), Some(&url));
    assert_eq!(
        fixture.cli(&["pipelines", "previews", "--json"]).json()["items"][0]["url"],
        url
    );
    fixture.wait_for_version(&environment, "proposed");
    assert_eq!(
        fixture.fetch(&environment, "/key").as_deref(),
        Some("key of preview")
    );
    wait_for("the commit to link to the preview", || {
        fixture
            .host
            .wait_for_status(&commit, "success")
            .into_iter()
            .find(|status| status["target_url"] == url)
    });
    assert_ne!(
        fixture.fetch("prod", "/version").as_deref(),
        Some("proposed")
    );

    let commit = fixture.commit_version("revised");
    fixture.host.push("feature");
    fixture.wait_for_status(fixture.run_of(&git_ref, &commit), PipelineStatus::Succeeded);
    fixture.wait_for_version(&environment, "revised");

    fixture.host.merge(number);
    wait_for_removal(&fixture, &environment);
    fixture.wait_for_version("prod", "revised");
    assert_eq!(
        fixture.fetch("prod", "/key").as_deref(),
        Some("key of prod")
    );
}

#[test]
fn fork_needs_approval_for_each_commit_and_gets_no_secrets() {
    let fixture = start();
    let guest = fixture.host.fork();
    let commit = fixture.commit_version("forked");
    fixture.host.push_as(&guest, "patch");
    let number = fixture.host.open_pull_request(&guest, "patch");
    let git_ref = GitRef::PullRequest { number };
    let environment = format!("pr-{number}");

    let run = fixture.wait_for_run(
        fixture.run_of(&git_ref, &commit),
        "it waits for approval",
        |run| run.pending_approval().is_some(),
    );
    assert_eq!(progress(&run), "approve:waiting source:pending");
    assert!(fixture.list("/v1/previews").is_empty());
    fixture.cli(&["pipelines", "approve", &format!("shop/{}", run.number)]);
    fixture.wait_for_version(&environment, "forked");
    assert_eq!(
        fixture.fetch(&environment, "/key").as_deref(),
        Some("unset")
    );

    let commit = fixture.commit_version("unreviewed");
    fixture.host.push_as(&guest, "patch");
    let run = fixture.wait_for_run(
        fixture.run_of(&git_ref, &commit),
        "it waits for approval",
        |run| run.pending_approval().is_some(),
    );
    assert_eq!(
        fixture.fetch(&environment, "/version").as_deref(),
        Some("forked")
    );

    fixture.host.close(number);
    fixture.wait_for_status(run.number, PipelineStatus::Cancelled);
    wait_for_removal(&fixture, &environment);
}
