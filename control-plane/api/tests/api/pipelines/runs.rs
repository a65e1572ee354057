//! Starting, listing, following, approving, cancelling and retrying pipeline runs.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Connected, RUNS, add_member, post_as, pull_request};
use crate::support::{DEADLINE, TestResponse, until_waiting};

#[tokio::test]
async fn timeline_leaves_out_the_jobs_of_stages() {
    let server = super::start_upgraded().await;
    let mut project = crate::support::project(&["web", "run-1-build-web"]);
    project["workloads"]["run-1-build-web"]["labels"][optimus_api_types::pipelines::JOB_LABEL] =
        json!("web");
    let deployed = server.post("/v1/deploy", &project).await.json();
    for (query, count) in [
        ("changes=false", 2),
        ("changes=true", 1),
        ("changes=true&workload=run-1-build-web", 1),
    ] {
        let page = server.get(&format!("/v1/deployments?{query}")).await.json();
        assert_eq!(
            page["items"].as_array().unwrap().len(),
            count,
            "{query}: {deployed}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn manual_runs_start_once_and_are_listed_newest_first() {
    let Connected { server, .. } = Connected::start().await;
    let start = async || {
        TestResponse::read(
            server
                .request("POST", RUNS)
                .header("idempotency-key", "k")
                .send()
                .await
                .unwrap(),
        )
        .await
        .json()
    };
    let first = start().await;
    assert_eq!(
        (&first["run"]["ref"]["name"], &first["run"]["started_by"]),
        (&json!("trunk"), &json!("admin")),
        "{first}"
    );
    assert_eq!(
        server.post(RUNS, &json!({"tag": "v1"})).await.json()["run"]["number"],
        2
    );
    assert_eq!(
        server.post(RUNS, &json!({"branch": "trunk"})).await.json()["run"]["number"],
        3
    );
    assert_eq!(
        start().await["run"]["number"],
        1,
        "a retry must return its own run"
    );
    for body in [
        json!({"branch": "trunk", "tag": "v1"}),
        json!({"branch": "a..b"}),
        json!({"tag": ""}),
    ] {
        server
            .post(RUNS, &body)
            .await
            .assert_problem(400, "OPT-1101");
    }
    server
        .post("/v1/projects/blog/pipeline-runs", &json!({}))
        .await
        .assert_problem(404, "OPT-1104");
    server
        .get(&format!("{RUNS}/9"))
        .await
        .assert_problem(404, "OPT-1104");

    let numbers = |page: &Value| {
        page["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|run| run["number"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    let page = server.get("/v1/pipeline-runs?page_size=2").await.json();
    let rest = server
        .get(&format!(
            "/v1/pipeline-runs?page_size=2&page_token={}",
            page["next_page_token"].as_str().unwrap()
        ))
        .await
        .json();
    assert_eq!((numbers(&page), numbers(&rest)), (vec![3, 2], vec![1]));
    assert_eq!(
        server.get("/v1/pipeline-runs?project=blog").await.json()["items"],
        json!([])
    );
    let eve = add_member(&server, "eve", "admin", "blog").await;
    assert_eq!(
        server
            .request_as(&eve, "GET", "/v1/pipeline-runs")
            .await
            .json()["items"],
        json!([])
    );
    server.stop().await;
}

#[tokio::test]
async fn fork_waits_for_a_user_who_may_approve() {
    let shop = Connected::start().await;
    let server = &shop.server;
    let approve = format!("{RUNS}/1:approve");
    let dan = add_member(server, "dan", "developer", "shop").await;
    let oda = add_member(server, "oda", "operator", "shop").await;
    shop.deliver("pull_request", &pull_request("opened", 'a', true))
        .await;
    post_as(server, &dan, &approve, &json!({}))
        .await
        .assert_problem(403, "OPT-1103");
    post_as(server, &oda, &approve, &json!({"stage": "source"}))
        .await
        .assert_problem(409, "OPT-1109");
    post_as(server, &oda, &approve, &json!({"reason": "two\nlines"}))
        .await
        .assert_problem(400, "OPT-1101");
    assert_eq!(shop.run(1).await["status"], "waiting");

    let approved = post_as(server, &oda, &approve, &json!({"reason": "reviewed"}))
        .await
        .json();
    assert_eq!(
        approved["run"]["stages"][0]["approved_by"], "user:oda",
        "{approved}"
    );
    post_as(server, &oda, &approve, &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    shop.server.stop().await;
}

#[tokio::test]
async fn cancellation_wakes_a_long_poll_and_the_run_can_be_retried() {
    let shop = Connected::start().await;
    let server = &shop.server;
    let retry = format!("{RUNS}/1:retry");
    let cancel = format!("{RUNS}/1:cancel");
    shop.deliver("pull_request", &pull_request("opened", 'a', true))
        .await;
    server
        .post(&retry, &json!({}))
        .await
        .assert_problem(409, "OPT-1109");
    let follow = async {
        let mut run = shop.run(1).await;
        while run["status"] != "cancelled" {
            let next = server
                .get(&format!("{RUNS}/1?index={}&wait=50s", run["revision"]))
                .await
                .json();
            assert_ne!(next, run, "the long poll must wait for a change");
            run = next;
        }
        run
    };
    let cancel_when_followed = async {
        until_waiting(server, 2).await; // the long poll, and the worker of the run
        server
            .post(&cancel, &json!({"reason": "not needed"}))
            .await
            .json()
    };
    let (followed, cancelled) = tokio::join!(follow, cancel_when_followed);
    assert_eq!(
        (&followed["reason"], &cancelled["changed"]),
        (&json!("cancelled by admin: not needed"), &json!(true))
    );
    assert_eq!(
        server.post(&cancel, &json!({})).await.json()["changed"],
        false
    );

    let started = Instant::now();
    while server
        .store
        .state()
        .pipelines
        .runs
        .values()
        .any(|run| run.is_live())
    {
        assert!(
            started.elapsed() < DEADLINE,
            "the cancelled stage was not aborted"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    server
        .post(&retry, &json!({"stage": "missing"}))
        .await
        .assert_problem(404, "OPT-1104");
    let retried = server.post(&retry, &json!({})).await.json();
    assert_eq!(
        (&retried["run"]["attempt"], &retried["run"]["status"]),
        (&json!(2), &json!("waiting")),
        "{retried}"
    );
    shop.server.stop().await;
}
