//! Tests that a push meets the same hazards as a deploy from the CLI.

use optimus_api_types::pipelines::PipelineStatus;
use optimus_tests::harness::wait_for;

use super::support::{Fixture, STAGING};

const PROJECT: &str = "project = 'shop'\n";

fn service(name: &str) -> String {
    format!(
        "[service.{name}]\nbuild = 'echo $OPTIMUS_COMMIT >built'\nrun = 'exec sleep 100000'\ncpu = 0.05\nupdate.min_ready = '100ms'\n"
    )
}

#[test]
fn held_push_names_its_hazard_and_succeeds_once_accepted() {
    let fixture = Fixture::start_with_plain_git();
    let first = fixture.commit_app("one", &[PROJECT, &service("web"), &service("old"), STAGING]);
    fixture.cli(&["repo", "connect", &fixture.host.url, "--poll", "2s"]);
    fixture.wait_for_status(fixture.push(&first), PipelineStatus::Succeeded);
    let exec = |script| {
        fixture
            .cli(&["exec", "shop/staging/web", "--", "sh", "-c", script])
            .stdout
    };
    assert_eq!(
        exec("cat built; echo $OPTIMUS_COMMIT"),
        format!("{first}\n{first}\n")
    );
    exec("mkdir data && echo order >data/orders");

    let second = fixture.commit_app("two", &[PROJECT, &service("web"), STAGING]);
    let run = fixture.push(&second).to_string();
    let followed = fixture
        .ingress
        .cli(&["pipelines", "follow", &run])
        .expect(5)
        .all();
    for expected in ["written: data/", "pipelines accept", "lost-files"] {
        assert!(followed.contains(expected), "{followed}");
    }
    let phase_of_old =
        || fixture.get("/v1/projects/shop/envs/staging/workloads/old")["phase"].take();
    assert_ne!(phase_of_old(), "stopped");
    (fixture
        .ingress
        .cli(&["pipelines", "accept", &run, "downtime"]))
    .expect(5);
    assert_eq!(exec("cat data/orders"), "order\n");

    fixture.cli(&["pipelines", "accept", &run, "lost-files"]);
    assert_eq!(exec("echo $OPTIMUS_COMMIT"), format!("{second}\n"));
    wait_for("the dropped service to stop", || {
        (phase_of_old() == "stopped").then_some(())
    });
}
