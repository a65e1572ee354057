//! Compose projects from git: a connected repository, and a source of templates.

use optimus_api_types::pipelines::{GitRef, PipelineStatus};
use serde_json::json;

use super::git_host::GitHost;
use super::git_server::GitServer;
use super::support::{Fixture, main_branch};
use crate::engine::IMAGE;
use crate::ingress::support::CLI_TIMEOUT;

/// Runs a shell command in a replica, and returns its output.
fn exec(fixture: &Fixture<GitServer>, workload: &str, command: &str) -> String {
    fixture
        .cli(&["exec", workload, "--", "sh", "-c", command])
        .stdout
        .trim()
        .to_owned()
}

/// Returns a Compose service that serves HTTP, followed by `settings`.
fn service(name: &str, settings: &str) -> String {
    format!(
        "  {name}:\n    image: {IMAGE}\n    command: httpd -f -p 8080\n    expose: [8080]\n    stop_grace_period: 1s\n{settings}"
    )
}

#[test]
fn repository_with_only_a_compose_file_is_deployed_and_previewed() {
    let fixture = Fixture::start_with_engine();
    for environment in ["prod", "preview"] {
        let file = fixture
            .ingress
            .write("secret", &format!("{environment}-site"));
        fixture.cli(&[
            "secret",
            "set",
            &format!("shop/{environment}/SITE"),
            "--file",
            &file,
        ]);
    }
    let variables = "    environment:\n      VALUES: ${VERSION} ${SITE} x${PATH}\n      DB_PASSWORD: ${DB_PASSWORD}\n";
    let commit = |version: &str, settings: &str| {
        let compose = format!(
            "services:\n{}",
            service("web", &format!("{variables}{settings}"))
        );
        let env = format!("VERSION={version}\nDB_PASSWORD=committed-{version}\n");
        fixture
            .host
            .commit(version, &[("compose.yaml", &compose), (".env", &env)])
    };
    let seen = |environment: &str| {
        exec(
            &fixture,
            &format!("shop/{environment}/web"),
            "echo $VALUES $DB_PASSWORD",
        )
    };
    let base = commit("one", "");
    fixture.host.push("main");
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
    let deliver = |event: &str, payload: serde_json::Value| {
        let (status, response) = fixture.deliver(
            connection["webhook_secret"].as_str().unwrap(),
            event,
            &payload.to_string(),
        );
        assert_eq!(status, 200, "{response}");
    };
    deliver(
        "push",
        json!({"ref": "refs/heads/main", "before": "0".repeat(40), "after": base}),
    );
    fixture.wait_for_status(
        fixture.run_of(&main_branch(), &base),
        PipelineStatus::Succeeded,
    );
    assert_eq!(seen("prod"), "one prod-site x committed-one");
    let workload = fixture.get("/v1/projects/shop/envs/prod/workloads/web");
    assert!(!workload.to_string().contains("committed-one"));

    let propose = |action: &str, proposed: String| {
        fixture.host.push_ref("refs/pull/7/head");
        let request = json!({
            "number": 7, "state": "open", "title": "Two", "user": {"login": "owner"},
            "head": {"ref": "feature", "sha": proposed, "repo": {"id": 1}}, "base": {"ref": "main", "repo": {"id": 1}},
        });
        deliver(
            "pull_request",
            json!({"action": action, "pull_request": request}),
        );
        fixture.wait_for_status(
            fixture.run_of(&GitRef::PullRequest { number: 7 }, &proposed),
            PipelineStatus::Succeeded,
        );
    };
    let settings = "    privileged: true\n    pid: host\n    volumes: ['./data:/data']\n";
    propose("opened", commit("two", settings));
    assert_eq!(seen("pr-7"), "two preview-site x committed-two");
    let spec = fixture.get("/v1/projects/shop/envs/pr-7/workloads/web")["spec"].to_string();
    assert!(
        !spec.contains("privileged") && !spec.contains("host_pid"),
        "{spec}"
    );
    assert_eq!(seen("prod"), "one prod-site x committed-one");

    // The directory stays a volume of the preview, although the repository now has a file in it.
    exec(&fixture, "shop/pr-7/web", "echo kept > /data/row");
    let readme = [("data/README", "Uploads go here.")];
    propose("synchronized", fixture.host.commit("three", &readme));
    assert_eq!(exec(&fixture, "shop/pr-7/web", "cat /data/row"), "kept");
}

#[test]
fn template_is_installed_from_a_source_then_stopped_started_and_removed() {
    let fixture = Fixture::start_with_engine();
    let store = service(
        "store",
        "    volumes: ['data:/data']\n    environment: ['PASSWORD=${SERVICE_PASSWORD_STORE}']\n",
    );
    let web = service(
        "web",
        "    depends_on: [store]\n    environment: ['TITLE=${TITLE:?}']\n",
    );
    let template = format!(
        "# slogan: Keeps your notes\n# tags: wiki\nservices:\n{store}{web}volumes:\n  data:\n"
    );
    let add = ["template", "source", "add", "apps", &fixture.host.url];
    fixture.host.commit("Start", &[("README.md", "Templates")]);
    fixture.host.push("main");
    assert!(
        fixture
            .ingress
            .cli(&add)
            .expect(1)
            .stderr
            .contains("has no templates")
    );
    fixture
        .host
        .commit("Add notes", &[("templates/compose/notes.yaml", &template)]);
    fixture.host.push("main");
    fixture.cli(&["template", "source", "update", "apps"]);
    assert!(
        fixture
            .cli(&["template", "search", "WIKI"])
            .stdout
            .contains("apps/notes")
    );
    assert!(
        fixture
            .cli(&["template", "search", "mail"])
            .stdout
            .is_empty()
    );
    let install = [
        "template",
        "install",
        "notes",
        CLI_TIMEOUT,
        "--set",
        "TITLE=Mine",
    ];
    assert!(
        fixture
            .ingress
            .cli(&install[..4])
            .expect(2)
            .stderr
            .contains("--set TITLE=VALUE")
    );
    fixture.cli(&install);
    let planned = fixture.cli(&[&install[..], &["--dry-run", "--backup"]].concat());
    assert!(planned.stdout.contains("\nbackup = "), "{}", planned.all());
    exec(
        &fixture,
        "notes/dev/store",
        "test -n \"$PASSWORD\" && echo $PASSWORD > /data/password",
    );
    let assert_data_is_kept = || {
        exec(
            &fixture,
            "notes/dev/store",
            "test \"$(cat /data/password)\" = \"$PASSWORD\"",
        )
    };
    let containers = || {
        fixture
            .ingress
            .engine(0)
            .docker(&["ps", "--quiet"])
            .split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };

    fixture.cli(&["scale", "notes/dev/web", "2", CLI_TIMEOUT]);
    let count = containers().len();
    fixture.cli(&["stack", "stop", "notes", CLI_TIMEOUT]);
    assert!(containers().is_empty());
    fixture.cli(&["stack", "start", "notes/dev", CLI_TIMEOUT]);
    let before = containers();
    assert_eq!(before.len(), count);
    fixture.cli(&["stack", "restart", "notes/dev", CLI_TIMEOUT]);
    assert!(containers().iter().all(|id| !before.contains(id)));

    assert!(
        fixture
            .ingress
            .cli(&["env", "rm", "notes/dev", "--yes"])
            .expect(5)
            .stderr
            .contains("optimus stack rm notes/dev")
    );
    fixture.ingress.cli(&["down", "notes/dev"]).expect(2);
    fixture.cli(&["down", "notes/dev", "--yes", CLI_TIMEOUT]);
    assert!(containers().is_empty());
    fixture.cli(&install);
    assert_data_is_kept();
    fixture.cli(&[
        "down",
        "notes/dev",
        "--volumes",
        "--secrets",
        "--yes",
        CLI_TIMEOUT,
    ]);
    for path in ["/v1/workloads", "/v1/volumes", "/v1/secrets"] {
        assert!(fixture.list(path).is_empty(), "{path}");
    }
}
