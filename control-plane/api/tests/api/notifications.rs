//! Notification receivers: routing, retries, dropped messages and heartbeats.

use std::sync::Arc;

use optimus_api_types::alerts::Alert;
use optimus_common::Span;
use optimus_control_plane::leader::driver;
use optimus_control_plane::leader::notifications::NotificationTask;
use optimus_control_plane::leader::webhooks::WebhookSender;
use optimus_control_plane::store::ProposeError;
use optimus_core::state::{ActiveAlert, AlertKey, AlertSubject, AlertTransition};
use serde_json::{Value, json};

use crate::support::{ReversingCipher, TestResponse, TestServer, key};
use crate::users::start_upgraded;
use crate::webhooks::WebhookReceiver;

const PATH: &str = "/v1/notification-receivers";

fn start_task(server: &TestServer) -> tokio::task::JoinHandle<()> {
    let task = NotificationTask::new(WebhookSender::new(Arc::new(ReversingCipher), true));
    tokio::spawn(driver::run(
        server.store.clone(),
        task,
        server.shutdown.clone(),
    ))
}

async fn add(server: &TestServer, name: &str, settings: Value) -> WebhookReceiver {
    let listener = WebhookReceiver::start().await;
    let added = server
        .put(
            &format!("{PATH}/{name}"),
            &json!({"url": listener.url, "settings": settings}),
        )
        .await;
    assert_eq!(added.status, 200, "{}", added.json());
    assert!(
        !added.json_or_text().contains("hush"),
        "the URL is a secret and must not be returned"
    );
    listener
}

/// Fires an alert about a workload of `shop/prod`. All alerts share one group.
fn fire(server: &TestServer, workload: &str) {
    let at = server.store.env.clock.now();
    let alert: Alert = serde_json::from_value(json!({
        "id": workload, "rule": "unavailable", "severity": "critical", "state": "firing", "subject": format!("shop/prod/{workload}"),
        "project": "shop", "environment": "prod", "workload": workload, "group": "node/a", "summary": "no replica is ready",
        "next_step": "Read the logs.", "console_path": "/alerts", "started_at": at,
    }))
    .unwrap();
    server.memory.edit(|state| {
        let alerts = Arc::make_mut(&mut state.alerts);
        let key = AlertKey {
            subject: AlertSubject::Workload(key(workload)),
            rule: alert.rule.clone(),
        };
        alerts.active.insert(
            key,
            Arc::new(ActiveAlert {
                alert: alert.clone(),
                announced: Some((alert.state, alert.severity)),
            }),
        );
        let number = alerts.last_transition() + 1;
        alerts
            .transitions
            .insert(number, Arc::new(AlertTransition { at, alert }));
    });
}

fn bodies(listener: &WebhookReceiver) -> Vec<Value> {
    listener
        .received
        .lock()
        .iter()
        .map(|(_, _, body)| body.clone())
        .collect()
}

async fn status(server: &TestServer, name: &str) -> Value {
    server.get(&format!("{PATH}/{name}")).await.json()
}

async fn wait_until(server: &TestServer, what: &str, condition: impl AsyncFn() -> bool) {
    let what = std::fmt::from_fn(|f| write!(f, "{what}: {:?}", server.store.state().receivers));
    optimus_test_support::until_some(&what, async || condition().await.then_some(())).await;
}

#[tokio::test]
async fn firing_alerts_reach_each_kind_of_new_receiver_on_their_route() {
    let server = start_upgraded().await;
    fire(&server, "web");
    fire(&server, "api");
    let other = add(
        &server,
        "blog",
        json!({"kind": "webhook", "route": {"projects": ["blog"]}}),
    )
    .await;
    let slack = add(
        &server,
        "slack",
        json!({"kind": "slack", "console_url": "https://console.example"}),
    )
    .await;
    let discord = add(
        &server,
        "discord",
        json!({"kind": "discord", "route": {"environments": ["prod"]}}),
    )
    .await;
    let manager = add(&server, "manager", json!({"kind": "alertmanager"})).await;
    start_task(&server);
    wait_until(&server, "all receivers", async || {
        server
            .store
            .state()
            .receivers
            .values()
            .all(|row| row.progress.is_synced)
    })
    .await;

    assert_eq!(bodies(&other), Vec::<Value>::new());
    let text = bodies(&slack)[0]["text"].as_str().unwrap().to_owned();
    assert!(
        text.contains("shop/prod/api") && text.contains("shop/prod/web"),
        "{text}"
    );
    assert!(
        text.ends_with("Next step: Read the logs.\nhttps://console.example/alerts"),
        "{text}"
    );
    assert_eq!(discord.received.lock()[0].0, "/services/T0/hush?wait=true");
    let message = bodies(&discord).remove(0);
    assert!(
        message["content"]
            .as_str()
            .unwrap()
            .starts_with("[CRITICAL] unavailable on shop/prod/api and 1 more alert\n"),
        "{message}"
    );
    assert_eq!(message["allowed_mentions"], json!({"parse": []}));

    // Alertmanager gets the alerts again, so that they do not expire.
    wait_until(&server, "the repeat", async || bodies(&manager).len() >= 2).await;
    for (path, _, body) in manager.received.lock().iter() {
        assert_eq!(
            (path.as_str(), &body[1]["labels"]["workload"]),
            ("/services/T0/hush/api/v2/alerts", &json!("web"))
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn failing_receiver_delays_no_other_and_a_new_leader_retries_it() {
    let server = start_upgraded().await;
    let settings = json!({"kind": "webhook", "group_wait": "0s"});
    let failing = add(&server, "failing", settings.clone()).await;
    let healthy = add(&server, "healthy", settings).await;
    *failing.response_status.lock() = 404;
    let first_leader = start_task(&server);
    fire(&server, "web");
    wait_until(&server, "the failure", async || {
        status(&server, "failing").await["failure_reason"] == "the endpoint returned 404 Not Found"
    })
    .await;
    wait_until(&server, "the healthy receiver", async || {
        status(&server, "healthy")
            .await
            .get("last_delivered_at")
            .is_some()
    })
    .await;
    first_leader.abort();
    assert!(first_leader.await.unwrap_err().is_cancelled());

    *failing.response_status.lock() = 200;
    start_task(&server);
    wait_until(&server, "the retry", async || {
        status(&server, "failing")
            .await
            .get("failing_since")
            .is_none()
    })
    .await;
    assert_eq!(bodies(&failing)[0]["alerts"][0]["subject"], "shop/prod/web");
    assert_eq!(bodies(&healthy).len(), 1);
    server.stop().await;
}

#[tokio::test]
async fn rejected_alert_is_dropped_and_counted_without_blocking_others() {
    let server = start_upgraded().await;
    let listener = add(
        &server,
        "bot",
        json!({"kind": "webhook", "group_wait": "0s"}),
    )
    .await;
    for workload in ["web", "poison", "api"] {
        fire(&server, workload);
    }
    start_task(&server);
    wait_until(&server, "the backlog", async || {
        server
            .store
            .state()
            .receivers
            .values()
            .all(|row| row.progress.cursor == 3)
    })
    .await;
    let alerts: Vec<Value> = bodies(&listener)
        .iter()
        .flat_map(|body| body["alerts"].as_array().unwrap().clone())
        .collect();
    assert_eq!(
        alerts
            .iter()
            .map(|alert| alert["id"].as_str().unwrap())
            .collect::<Vec<_>>(),
        ["web", "api"]
    );
    let dropped = status(&server, "bot").await["dropped"].clone();
    assert_eq!(
        (&dropped["count"], &dropped["last_reason"]),
        (&json!(1), &json!("the endpoint returned 400 Bad Request"))
    );
    server.stop().await;
}

#[tokio::test]
async fn heartbeat_needs_a_quorum_and_writes_nothing() {
    let server = start_upgraded().await;
    let heartbeat = add(
        &server,
        "beat",
        json!({"kind": "heartbeat", "interval": "1s"}),
    )
    .await;
    // A delivery to this receiver shows that the task has run.
    let witness = add(
        &server,
        "witness",
        json!({"kind": "webhook", "group_wait": "0s"}),
    )
    .await;
    fire(&server, "web");
    *server.memory.fault.lock() = Some(ProposeError::Overloaded {
        retry_after: Span::secs(1),
    });
    start_task(&server);
    wait_until(&server, "the witness", async || {
        !bodies(&witness).is_empty()
    })
    .await;
    assert_eq!(bodies(&heartbeat).len(), 0);

    *server.memory.fault.lock() = None;
    wait_until(&server, "the witness's cursor", async || {
        server
            .store
            .state()
            .receivers
            .values()
            .any(|row| row.progress.is_synced)
    })
    .await;
    let index = server.store.state().index;
    wait_until(&server, "two heartbeats", async || {
        bodies(&heartbeat).len() >= 2
    })
    .await;
    assert_eq!(server.store.state().index, index);
    server.stop().await;
}

#[tokio::test]
async fn receiver_is_tested_patched_and_removed_and_invalid_ones_are_rejected() {
    let server = start_upgraded().await;
    let listener = WebhookReceiver::start().await;
    let path = format!("{PATH}/bot");
    let url = listener.url.as_str();
    assert_eq!(
        server
            .put(
                &path,
                &json!({"url": url, "secret": "s", "settings": {"kind": "webhook"}})
            )
            .await
            .status,
        200
    );
    let patch = server
        .request("PATCH", &path)
        .header("content-type", "application/merge-patch+json");
    let patched = TestResponse::read(
        patch
            .json(&json!({"settings": {"group_wait": "5s"}}))
            .send()
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(
        patched.json()["settings"]["group_wait"],
        "5s",
        "{}",
        patched.json()
    );

    let test = async || {
        TestResponse::read(
            server
                .request("POST", &format!("{path}:test"))
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    assert_eq!(test().await.json(), json!({"delivered": true}));
    let (_, headers, body) = listener.received.lock()[0].clone();
    assert!(
        headers["webhook-signature"]
            .to_str()
            .unwrap()
            .starts_with("v1,")
    );
    assert_eq!(body["title"], "[INFO] test on cluster");
    *listener.response_status.lock() = 403;
    assert_eq!(
        test().await.json(),
        json!({"delivered": false, "reason": "the endpoint returned 403 Forbidden"})
    );

    let email = |to: &str| json!({"kind": "email", "from": "optimus@example.com", "to": [to]});
    let smtp = url
        .split("/services")
        .next()
        .unwrap()
        .replace("http", "smtp");
    for (url, settings, expected) in [
        (
            smtp.as_str(),
            json!({"kind": "slack"}),
            "must start with https:// or http://",
        ),
        (url, email("ops@example.com"), "expected smtp://"),
        (
            smtp.as_str(),
            json!({"kind": "email"}),
            "needs `from` and `to`",
        ),
        (
            smtp.as_str(),
            email("ops"),
            "not a valid ASCII e-mail address",
        ),
        (
            smtp.as_str(),
            email("ops@example.com\r\nBcc: other@example.com"),
            "must be one line",
        ),
        (
            url,
            json!({"kind": "slack", "interval": "1m"}),
            "`interval` does not apply",
        ),
        (
            url,
            json!({"kind": "slack", "group_wait": "1h"}),
            "`group_wait` must be at most",
        ),
        (
            url,
            json!({"kind": "slack", "console_url": "console.example"}),
            "`console_url` must be a URL",
        ),
    ] {
        let problem = server
            .put(&path, &json!({"url": url, "settings": settings}))
            .await
            .assert_problem(400, "OPT-1101");
        assert!(
            problem["detail"].as_str().unwrap().contains(expected),
            "{problem}"
        );
    }
    assert_eq!(
        TestResponse::read(server.request("DELETE", &path).send().await.unwrap())
            .await
            .status,
        200
    );
    test().await.assert_problem(404, "OPT-1104");
    server.stop().await;
}
