//! Webhooks: events are delivered in order and retried after failures.

use std::sync::Arc;

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use optimus_control_plane::leader::driver;
use optimus_control_plane::leader::webhooks::{WebhookSender, WebhookTask};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::support::{ReversingCipher, TestResponse, TestServer, WEB};
use crate::users::start_upgraded;

/// A webhook receiver that records its requests. It rejects a body that contains `poison`, and, as Discord does, a text
/// of more than 2,000 characters.
pub struct WebhookReceiver {
    pub url: String,
    /// The path and query, headers and body of each accepted request.
    pub received: Arc<Mutex<Vec<(String, http::HeaderMap, Value)>>>,
    pub response_status: Arc<Mutex<u16>>,
}

impl WebhookReceiver {
    pub async fn start() -> Self {
        // Install the crypto provider, as `optimus` does at startup.
        optimus_host::tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!(
            "http://127.0.0.1:{}/services/T0/hush",
            listener.local_addr().unwrap().port()
        );
        let requests = Arc::new(Mutex::new(Vec::new()));
        let status_code = Arc::new(Mutex::new(200));
        let shared = (requests.clone(), status_code.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shared = shared.clone();
                let service =
                    hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
                        let (requests, status_code) = shared.clone();
                        async move {
                            let (parts, body) = request.into_parts();
                            let bytes = body.collect().await?.to_bytes();
                            let body = if bytes.is_empty() {
                                Value::Null
                            } else {
                                serde_json::from_slice(&bytes).unwrap()
                            };
                            let is_too_long = body["text"]
                                .as_str()
                                .is_some_and(|text| text.chars().count() > 2000);
                            let status = if is_too_long || body.to_string().contains("poison") {
                                400
                            } else {
                                *status_code.lock()
                            };
                            if status == 200 {
                                requests
                                    .lock()
                                    .push((parts.uri.to_string(), parts.headers, body));
                            }
                            Ok::<_, hyper::Error>(
                                hyper::Response::builder()
                                    .status(status)
                                    .body(Empty::<Bytes>::new())
                                    .unwrap(),
                            )
                        }
                    });
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        WebhookReceiver {
            url,
            received: requests,
            response_status: status_code,
        }
    }

    fn events(&self) -> Vec<Value> {
        let received = self.received.lock();
        received
            .iter()
            .flat_map(|(_, _, body)| body["events"].as_array().cloned().unwrap_or_default())
            .collect()
    }
}

async fn wait_until(server: &TestServer, what: &str, condition: impl AsyncFn() -> bool) {
    let what = std::fmt::from_fn(|f| write!(f, "{what}: {:?}", server.store.state().webhooks));
    optimus_test_support::until_some(&what, async || condition().await.then_some(())).await;
}

#[tokio::test]
async fn webhook_receives_matching_events_and_missed_ones_are_retried() {
    let server = start_upgraded().await;
    let listener = WebhookReceiver::start().await;
    let sender = WebhookSender::new(Arc::new(ReversingCipher), true);
    tokio::spawn(driver::run(
        server.store.clone(),
        WebhookTask::new(sender, server.breakers.clone()),
        server.shutdown.clone(),
    ));
    assert_eq!(server.deploy(&["before"]).await.status, 200);
    let body = json!({"url": listener.url, "filter": "subject = \"shop/prod/*\" AND kind != copy_placed", "secret": "s"});
    let set = server.put("/v1/webhooks/bot", &body).await;
    assert_eq!(set.status, 200, "{}", set.json());
    assert!(
        set.json()["host"]
            .as_str()
            .unwrap()
            .starts_with("127.0.0.1:")
    );
    assert!(
        !set.json_or_text().contains("hush"),
        "the URL is a secret and must not be returned"
    );

    assert_eq!(server.deploy(&["web"]).await.status, 200);
    wait_until(&server, "nothing was told", async || {
        !listener.events().is_empty()
    })
    .await;
    assert!(
        listener
            .events()
            .iter()
            .all(|event| event["subject"] == "shop/prod/web"),
        "{:?}",
        listener.events()
    );
    let (path, headers, body) = listener.received.lock()[0].clone();
    assert_eq!(
        (path.as_str(), &body["webhook"], &body["missed"]),
        ("/services/T0/hush", &json!("bot"), &json!(false))
    );
    assert!(
        headers["webhook-signature"]
            .to_str()
            .unwrap()
            .starts_with("v1,")
    );

    // The receiver fails for a while.
    *listener.response_status.lock() = 500;
    let scale = async |copies: u32| {
        server
            .post(&format!("{WEB}:scale"), &json!({"copies": copies}))
            .await
    };
    assert_eq!(scale(4).await.status, 200);
    let delivery_status = async || server.get("/v1/webhooks").await.json()["items"][0].clone();
    wait_until(&server, "nobody says that it fails", async || {
        delivery_status().await["failure_reason"]
            .as_str()
            .is_some_and(|why| why.contains("500"))
    })
    .await;
    assert_eq!(scale(5).await.status, 200);
    let breaker_is_open =
        async || server.get("/v1/analytics").await.json()["breakers"][0]["of"] == "webhook/bot";
    wait_until(&server, "it is asked again and again", breaker_is_open).await;
    *listener.response_status.lock() = 200;
    let scaled = || {
        listener
            .events()
            .iter()
            .filter(|event| event["kind"] == "workload_scaled")
            .count()
    };
    wait_until(&server, "what was missed is not told", async || {
        scaled() >= 2
    })
    .await;
    wait_until(&server, "it still fails", async || {
        delivery_status().await.get("failing_since").is_none()
    })
    .await;
    let positions: Vec<(u64, u64)> = listener
        .events()
        .iter()
        .map(|event| {
            (
                event["index"].as_u64().unwrap(),
                event["n"].as_u64().unwrap(),
            )
        })
        .collect();
    assert!(
        positions.is_sorted_by(|a, b| a < b),
        "events must be delivered once each, in order: {positions:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn long_backlog_and_rejected_event_do_not_block_a_chat() {
    let server = start_upgraded().await;
    let listener = WebhookReceiver::start().await;
    let body = json!({"url": listener.url, "form": "text", "filter": "subject = \"shop/prod/*\""});
    assert_eq!(server.put("/v1/webhooks/chat", &body).await.status, 200);
    let mut names: Vec<String> = (0..40)
        .map(|n| format!("service-with-a-name-that-fills-the-message-{n:02}"))
        .collect();
    names.insert(0, "poison".into());
    assert_eq!(
        server
            .deploy(&names.iter().map(String::as_str).collect::<Vec<_>>())
            .await
            .status,
        200
    );
    let sender = WebhookSender::new(Arc::new(ReversingCipher), true);
    tokio::spawn(driver::run(
        server.store.clone(),
        WebhookTask::new(sender, server.breakers.clone()),
        server.shutdown.clone(),
    ));

    let text = || {
        listener
            .received
            .lock()
            .iter()
            .map(|(_, _, body)| body["text"].as_str().unwrap())
            .collect::<String>()
    };
    let is_complete = async || {
        let text = text();
        text.contains("Some earlier events were lost.")
            && names[1..].iter().all(|name| text.contains(name))
    };
    wait_until(&server, "later events are blocked", is_complete).await;
    let status = server.get("/v1/webhooks/chat").await.json();
    assert_eq!(
        status["dropped"]["last_reason"], "the endpoint returned 400 Bad Request",
        "{status}"
    );
    server.stop().await;
}

#[tokio::test]
async fn webhook_test_is_delivered_and_invalid_webhooks_are_rejected() {
    let server = start_upgraded().await;
    let listener = WebhookReceiver::start().await;
    assert_eq!(
        server
            .put(
                "/v1/webhooks/chat",
                &json!({"url": listener.url, "form": "text"})
            )
            .await
            .status,
        200
    );
    let test = async || {
        TestResponse::read(
            server
                .request("POST", "/v1/webhooks/chat:test")
                .send()
                .await
                .unwrap(),
        )
        .await
    };
    assert_eq!(test().await.json(), json!({"delivered": true}));
    let text = listener.received.lock()[0].2["text"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        text,
        "webhook/chat: this is a test event; no action is needed"
    );
    *listener.response_status.lock() = 404;
    assert_eq!(
        test().await.json(),
        json!({"delivered": false, "reason": "the endpoint returned 404 Not Found"})
    );
    for (body, expected) in [
        // The same rule rejects metadata addresses, as its unit test shows. This URL could only reach the test's listener.
        (
            json!({"url": listener.url.replace("127.0.0.1", "0.0.0.0")}),
            "is blocked by the egress policy",
        ),
        (
            json!({"url": "ftp://example.com"}),
            "must start with https:// or http://",
        ),
        (
            json!({"url": listener.url, "filter": "colour = red"}),
            "unknown event field `colour`",
        ),
        (json!({"url": listener.url, "filter": "kind ="}), "`filter`"),
    ] {
        let problem = server
            .put("/v1/webhooks/chat", &body)
            .await
            .assert_problem(400, "OPT-1101");
        assert!(
            problem["detail"].as_str().unwrap().contains(expected),
            "{problem}"
        );
    }
    assert_eq!(
        TestResponse::read(
            server
                .request("DELETE", "/v1/webhooks/chat")
                .send()
                .await
                .unwrap()
        )
        .await
        .status,
        200
    );
    test().await.assert_problem(404, "OPT-1104");
    server.stop().await;
}
