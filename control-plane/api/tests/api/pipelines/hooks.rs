//! Webhook deliveries, including duplicate, forged, oversized and late ones.

use optimus_api::Limits;
use optimus_common::Name;
use optimus_core::state::{Command, PipelineChange};
use serde_json::{Value, json};

use super::{Connected, HOOK, add_member, pull_request, send_delivery, sha};
use crate::support::{TestResponse, start_with};

fn push(git_ref: &str, commit: char) -> Value {
    json!({"ref": git_ref, "after": sha(commit)})
}

#[tokio::test]
async fn push_starts_one_run_and_a_duplicate_writes_nothing() {
    let shop = Connected::start().await;
    assert_eq!(
        shop.deliver("push", &push("refs/heads/trunk", 'a')).await,
        json!({"outcome": "started", "run": 1})
    );
    assert_eq!(
        shop.deliver("push", &push("refs/heads/trunk", 'a')).await,
        json!({"outcome": "unchanged"})
    );
    let audit = shop.server.get("/v1/audit").await.json();
    assert_eq!(
        audit["items"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["who"] == "git-hook:shop")
            .count(),
        1,
        "{audit}"
    );
    let run = shop.run(1).await;
    assert_eq!(
        (&run["ref"], &run["trigger"]),
        (
            &json!({"kind": "branch", "name": "trunk"}),
            &json!("webhook")
        )
    );

    // Whether this push is newer, late or forced, only one run of the branch remains to fetch its head.
    assert_eq!(
        shop.deliver("push", &push("refs/heads/trunk", 'b')).await["run"],
        2
    );
    assert_eq!(shop.run(1).await["status"], "superseded");

    assert_eq!(
        shop.deliver("push", &push("refs/tags/v1", 'b')).await["run"],
        3
    );
    assert_eq!(
        shop.run(3).await["ref"],
        json!({"kind": "tag", "name": "v1"})
    );
    for (event, payload) in [
        ("push", push("refs/heads/deleted", '0')),
        ("push", push("refs/notes/commits", 'c')),
        ("issues", json!({})),
    ] {
        assert_eq!(
            shop.deliver(event, &payload).await,
            json!({"outcome": "ignored"}),
            "{payload}"
        );
    }
    shop.server.stop().await;
}

#[tokio::test]
async fn forged_oversized_and_malformed_deliveries_start_nothing() {
    let Connected { server, secret, .. } = Connected::start().await;
    let payload = push("refs/heads/trunk", 'a').to_string();
    let unsigned = server
        .anonymous("POST", HOOK)
        .header("x-gitea-event", "push")
        .body(payload.clone());
    let rejected = [
        TestResponse::read(unsigned.send().await.unwrap()).await,
        send_delivery(&server, HOOK, "guess", "push", payload.clone()).await,
        send_delivery(&server, HOOK, "guess", "push", "not JSON".into()).await,
        send_delivery(&server, "/v1/git-hooks/blog", &secret, "push", payload).await,
    ];
    let problems = rejected.map(|response| response.assert_problem(401, "OPT-1102"));
    assert!(
        problems
            .iter()
            .all(|problem| problem["detail"] == problems[0]["detail"]),
        "the cause must not be revealed: {problems:?}"
    );

    send_delivery(&server, HOOK, &secret, "push", " ".repeat((2 << 20) + 1))
        .await
        .assert_problem(413, "OPT-1107");
    for body in [
        "not JSON".to_owned(),
        push("refs/heads/a b", 'a').to_string(),
    ] {
        send_delivery(&server, HOOK, &secret, "push", body)
            .await
            .assert_problem(400, "OPT-1101");
    }
    assert_eq!(
        server.get("/v1/pipeline-runs").await.json()["items"],
        json!([])
    );
    server.stop().await;
}

#[tokio::test]
async fn only_authentic_deliveries_use_the_rate_limit() {
    let shop = Connected::on(
        start_with(Limits {
            user_rate: 3,
            ..Limits::default()
        })
        .await
        .upgraded()
        .await,
    )
    .await;
    for _ in 0..3 {
        assert_eq!(
            send_delivery(&shop.server, HOOK, "guess", "ping", "{}".into())
                .await
                .status,
            401
        );
        shop.deliver("ping", &json!({})).await;
    }
    send_delivery(&shop.server, HOOK, &shop.secret, "ping", "{}".into())
        .await
        .assert_problem(429, "OPT-1130");
    shop.server.stop().await;
}

#[tokio::test]
async fn closed_pull_request_is_revived_only_if_the_host_confirms_it() {
    let shop = Connected::start().await;
    let opened = pull_request("opened", 'a', false);
    let closed = pull_request("closed", 'a', false);
    assert_eq!(shop.deliver("pull_request", &opened).await["run"], 1);
    assert_eq!(
        shop.deliver("pull_request", &closed).await["outcome"],
        "closed"
    );
    assert_eq!(shop.run(1).await["status"], "cancelled");

    shop.host.state().is_down = true;
    assert_eq!(
        shop.deliver("pull_request", &opened).await["outcome"],
        "unchanged"
    );
    shop.host.state().is_down = false;
    shop.host.state().pull_request = closed["pull_request"].clone();
    assert_eq!(
        shop.deliver("pull_request", &opened).await["outcome"],
        "unchanged"
    );
    shop.host.state().pull_request = opened["pull_request"].clone();
    assert_eq!(
        shop.deliver("pull_request", &pull_request("reopened", 'a', false))
            .await["run"],
        2
    );
    shop.server.stop().await;
}

#[tokio::test]
async fn late_delivery_from_a_fork_does_not_replace_its_newest_commit() {
    let shop = Connected::start().await;
    let newest = pull_request("synchronized", 'b', true);
    shop.host.state().pull_request = newest["pull_request"].clone();
    assert_eq!(shop.deliver("pull_request", &newest).await["run"], 1);
    assert_eq!(
        shop.deliver("pull_request", &pull_request("opened", 'a', true))
            .await["outcome"],
        "unchanged"
    );
    let run = shop.run(1).await;
    assert_eq!(
        (&run["status"], &run["commit"]["sha"]),
        (&json!("waiting"), &json!(sha('b')))
    );
    shop.server.stop().await;
}

#[tokio::test]
async fn previews_are_listed_only_for_their_project() {
    let shop = Connected::start().await;
    shop.deliver("pull_request", &pull_request("opened", 'a', false))
        .await;
    let open = Command::Pipeline {
        project: Name::new("shop").unwrap(),
        change: PipelineChange::OpenPreview { run: 1 },
    };
    shop.server.store.propose(open).await.unwrap();
    let preview = shop.server.get("/v1/previews?project=shop").await.json()["items"][0].clone();
    assert_eq!(
        (&preview["environment"], &preview["pull_request"]["title"]),
        (&json!("pr-5"), &json!("<b>Add a cart</b>"))
    );
    let eve = add_member(&shop.server, "eve", "admin", "blog").await;
    assert_eq!(
        shop.server
            .request_as(&eve, "GET", "/v1/previews")
            .await
            .json()["items"],
        json!([])
    );
    shop.server.stop().await;
}
