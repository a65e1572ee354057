//! Tests of what a run takes from its commit and its environment.

use optimus_api_types::pipelines::PipelineStatus;

use super::git_host::GitHost as _;
use super::support::{Fixture, PROMOTE, SERVICE, STAGING};

#[test]
fn run_builds_with_ci_secrets_fails_for_missing_files_and_passes_on_its_commit() {
    let fixture = Fixture::start_with_plain_git();
    let token = fixture.ingress.path("package-token");
    std::fs::write(&token, "token-for-packages").unwrap();
    fixture.cli(&[
        "secret",
        "set",
        "shop/ci/TOKEN",
        "--file",
        token.to_str().unwrap(),
    ]);
    fixture.cli(&["repo", "connect", &fixture.host.url, "--poll", "2s"]);
    let service = SERVICE.replace(
        "build = \"",
        "build.secrets = ['TOKEN']\nbuild.steps = \"printenv TOKEN && ",
    );
    let first = fixture.commit_app("one", &[&service, STAGING, PROMOTE]);
    fixture.wait_for_status(fixture.push(&first), PipelineStatus::Succeeded);
    assert_eq!(fixture.list("/v1/builds").len(), 1);

    let pointer = format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 5\n",
        1
    );
    let incomplete = fixture
        .host
        .commit("Add a logo", &[("version", "two"), ("logo.png", &pointer)]);
    let number = fixture.push(&incomplete);
    fixture.wait_for_status(number, PipelineStatus::Failed);
    let problems = fixture.get("/v1/problems?project=shop").to_string();
    assert!(
        problems.contains("Git LFS file logo.png was not fetched"),
        "{problems}"
    );
    assert_eq!(fixture.fetch("staging", "/commit").unwrap(), first);

    let second = (fixture.host).commit("Leave the logo out", &[(".optimusignore", "logo.png\n")]);
    fixture.wait_for_status(fixture.push(&second), PipelineStatus::Succeeded);
    for environment in ["staging", "prod"] {
        fixture.wait_for_version(environment, "two");
        assert_eq!(fixture.fetch(environment, "/commit").unwrap(), second);
    }

    fixture.cli(&["rollback", "shop/prod/web"]);
    fixture.wait_for_version("prod", "one");
    assert_eq!(fixture.fetch("prod", "/commit").unwrap(), first);
}

#[test]
fn run_builds_with_the_variables_of_each_environment() {
    let fixture = Fixture::start_with_plain_git();
    fixture.cli(&[
        "repo",
        "connect",
        &fixture.host.url,
        "--poll",
        "2s",
        "--env",
        "staging",
        "--variable",
        "VITE_URL=staging",
    ]);
    // Like a framework that validates its variables, the build fails without a value.
    let build = "printenv VITE_URL > public/url && : ${DATABASE_URL?}";
    let service =
        SERVICE.replace("sh gate build", build) + "env.DATABASE_URL = 'postgres://db/app'\n";
    let overlays = "[env.staging]\n[env.prod.service.web]\nenv.VITE_URL = 'prod'\n";
    let commit = fixture.commit_app("one", &[&service, overlays, STAGING, PROMOTE]);
    fixture.wait_for_status(fixture.push(&commit), PipelineStatus::Succeeded);
    for environment in ["staging", "prod"] {
        fixture.wait_for_version(environment, "one");
        assert_eq!(
            fixture.fetch(environment, "/url").unwrap().trim(),
            environment
        );
    }
    assert_eq!(fixture.list("/v1/builds").len(), 2);
}

#[test]
fn pushed_worker_gets_the_variables_and_web_keeps_its_name() {
    let fixture = Fixture::start_with_plain_git();
    fixture.cli(&["repo", "connect", &fixture.host.url, "--poll", "2s"]);
    let push = |procfile: &str| {
        let commit = fixture
            .host
            .commit("Change the processes", &[("Procfile", procfile)]);
        fixture.wait_for_status(fixture.push(&commit), PipelineStatus::Succeeded);
    };
    let web = "web: busybox httpd -f -p $PORT\n";
    push(web);
    fixture.cli(&["set", "shop/prod/shop", "GREETING=hello"]);
    push(&format!(
        "{web}worker: printenv GREETING && exec sleep 1000\n"
    ));
    let services = fixture.list("/v1/workloads?project=shop&environment=prod");
    let names: Vec<_> = services.iter().map(|row| &row["workload"]).collect();
    assert_eq!(names, ["shop", "worker"]);
    assert_eq!(services[1]["spec"]["env"]["GREETING"], "hello");

    push(web);
    let run = format!("shop/{}", fixture.runs()[0].number);
    let shown = fixture.cli(&["pipelines", "logs", &run]).stdout;
    assert!(shown.contains("optimus rm shop/prod/worker"), "{shown}");
}
