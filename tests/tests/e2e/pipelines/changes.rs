//! Tests that one push is one row of the history, one problem and one chat message.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use optimus_api_types::pipelines::PipelineStatus;
use optimus_tests::harness::wait_for;

use super::git_host::{AUTHOR, GitHost};
use super::support::{Fixture, SERVICE, STAGING};
use crate::monitoring::notifications::Endpoint;

/// Exits at once in the version `crashing`.
const WORKER: &str = r#"[service.worker]
build = "true"
run = "test $(cat version) != crashing && exec sleep 100000"
cpu = 0.05
update.deadline = "10s"
stop = { grace = "1s" }
"#;

const MIGRATION: &str = "[job.migrate]\nrun = \"exit 3\"\ncpu = 0.05\n";

#[test]
fn failed_push_is_one_row_one_problem_and_one_message() {
    let fixture = Fixture::start_with_plain_git();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let chat = Arc::new(Endpoint::default());
    chat.is_open.store(true, Ordering::SeqCst);
    let url = runtime.block_on(
        chat.clone()
            .serve(fixture.ingress.network().client().into()),
    );
    let url_flag = format!("--url-file={}", fixture.ingress.write("url", &url));
    fixture.cli(&[
        "notifications",
        "add",
        "chat",
        "--kind=slack",
        "--group-wait=0s",
        "--announce=deploys",
        &url_flag,
    ]);
    let messages = |count: usize| {
        wait_for(&format!("message {count}"), || {
            let bodies = chat.accepted.lock();
            let texts = bodies
                .iter()
                .map(|body| body["text"].as_str().unwrap().to_owned());
            Some(texts.collect::<Vec<_>>()).filter(|texts| texts.len() >= count)
        })
    };
    let good = fixture.commit_app("one", &[SERVICE, WORKER, STAGING]);
    fixture.cli(&["repo", "connect", &fixture.host.url, "--poll", "2s"]);
    fixture.wait_for_status(fixture.push(&good), PipelineStatus::Succeeded);
    let live = format!("{} \"Release one\"", &good[..7]);
    let announced = format!("[INFO] shop/staging: {live} by {AUTHOR} is live");
    assert!(messages(1)[0].starts_with(&announced), "{:?}", messages(1));

    let bad = fixture.commit_version("crashing");
    fixture.wait_for_status(fixture.push(&bad), PipelineStatus::Failed);
    wait_for("the alerts of the deployment and of the run", || {
        let alerts = fixture.cli(&["alerts", "--json"]).stdout;
        (alerts.contains("deployment-failed") && alerts.contains("pipeline-failed")).then_some(())
    });
    let failure = format!(
        "{} \"Release crashing\" by {AUTHOR} failed, and {live} is live",
        &bad[..7]
    );
    let problems = || {
        fixture.get("/v1/problems?project=shop")["problems"]
            .as_array()
            .unwrap()
            .clone()
    };
    let listed = problems();
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert!(
        listed[0]["summary"].as_str().unwrap().starts_with(&failure),
        "{listed:?}"
    );
    let history = fixture.cli(&["history", "-p", "shop"]).stdout;
    let rows: Vec<_> = history.lines().skip(1).collect();
    assert_eq!(rows.len(), 2, "{history}");
    for text in ["rolled back", "worker +1", "Release crashing"] {
        assert!(rows[0].contains(text), "{history}");
    }

    // A change that succeeds ends the problem, although no further run has.
    fixture.cli(&["set", "shop/staging/worker", "LEVEL=debug"]);
    assert_eq!(problems().len(), 0, "{:?}", problems());
    let texts = messages(3);
    assert!(
        texts[1].starts_with(&format!("[WARNING] shop/staging: {failure}\n")),
        "{texts:?}"
    );
    assert!(texts[2].starts_with("[RESOLVED]"), "{texts:?}");

    // Each further failure is one message, and none of them is followed by a false resolution.
    let fail = |message: &str, file: String, count: usize| {
        let commit = fixture
            .host
            .commit(message, &[("optimus.toml", &file), ("version", "two")]);
        fixture.wait_for_status(fixture.push(&commit), PipelineStatus::Failed);
        let text = messages(count).remove(count - 1);
        let expected = format!("{} \"{message}\" by {AUTHOR} failed, and ", &commit[..7]);
        assert!(
            text.starts_with("[WARNING] shop") && text.contains(&expected),
            "{:?}",
            messages(count)
        );
        text
    };
    fail("Add a typo", [SERVICE, "replcas = 2\n"].concat(), 4);
    fail("Add another typo", [SERVICE, "replikas = 2\n"].concat(), 5);
    let text = fail(
        "Add a migration",
        [SERVICE, "after = [\"migrate\"]\n", MIGRATION, STAGING].concat(),
        6,
    );
    assert!(
        text.contains("exited with status 3") && text.contains(&format!("{live} is live")),
        "{text}"
    );
    assert_eq!(problems().len(), 1, "{:?}", problems());
}
