//! Tests of the build caches of pushes and previews.

use optimus_api_types::pipelines::{GitRef, PipelineStatus};
use optimus_tests::harness::wait_for;
use serde_json::json;

use super::git_host::GitHost;
use super::support::Fixture;

/// `web` serves the versions that were built with its cache. `worker` has detected steps, which a cache can replace.
const PROJECT: &str = r#"project = "shop"
[service.web]
build = "mkdir -p public ~/.cache/pip && cat version >> ~/.cache/pip/seen && cp version ~/.cache/pip/seen public/"
run = "exec sh serve"
port = "auto"
cpu = 0.05
memory = "16M..128M"
stop = { grace = "1s" }
[service.worker]
build = "auto"
run = "exec sleep 100000"
cpu = 0.05
memory = "16M..128M"
stop = { grace = "1s" }
[[pipeline.stages]]
deploy = "prod"
"#;
const SKIPPED: &str = "# pip install -r requirements.txt: cached, skipping";

#[test]
fn second_push_skips_cached_steps_and_a_preview_cannot_change_them() {
    let fixture = Fixture::start_with_plain_git();
    let python = [("requirements.txt", "# none\n"), ("main.py", "\n")];
    fixture.host.commit("Use Python", &python);
    let first = fixture.commit_app("1", &[PROJECT]);
    let connect = [
        "repo",
        "connect",
        &fixture.host.url,
        "--host=gitea",
        "--poll=2s",
        "--previews",
        "--preview-login=false",
        "--json",
    ];
    let connection = fixture.cli(&connect).json();
    let secret = connection["webhook_secret"].as_str().unwrap();
    // Returns whether the installation was skipped, and what the build found in its cache.
    let outcome = |run: u64, environment: &str, version: &str| {
        fixture.wait_for_status(run, PipelineStatus::Succeeded);
        fixture.wait_for_version(environment, version);
        let seen = wait_for("the list of versions", || {
            (fixture.fetch(environment, "/seen")).filter(|seen| seen.ends_with(version))
        });
        let log = fixture.cli(&["pipelines", "logs", &format!("shop/{run}")]);
        (log.stdout.contains(SKIPPED), seen)
    };
    let push = |version: &str| {
        let run = fixture.push(&fixture.commit_version(version));
        outcome(run, "prod", version)
    };
    let propose = |version: &str, action: &str| {
        let commit = fixture.commit_version(version);
        fixture.host.push_ref("refs/pull/7/head");
        let request = json!({
            "number": 7,
            "state": "open",
            "title": "Change the version",
            "user": { "login": "owner" },
            "head": { "ref": "feature", "sha": commit, "repo": { "id": 1 } },
            "base": { "ref": "main", "repo": { "id": 1 } },
        });
        let payload = json!({ "action": action, "pull_request": request }).to_string();
        let (status, response) = fixture.deliver(secret, "pull_request", &payload);
        assert_eq!(status, 200, "{response}");
        let run = fixture.run_of(&GitRef::PullRequest { number: 7 }, &commit);
        outcome(run, "pr-7", version)
    };

    assert_eq!(
        outcome(fixture.push(&first), "prod", "1"),
        (false, "1".into())
    );
    assert_eq!(push("2"), (true, "12".into()));
    assert_eq!(propose("x", "opened"), (true, "12x".into()));
    assert_eq!(propose("y", "synchronized"), (true, "12xy".into()));
    assert_eq!(push("3"), (true, "123".into()));
}
