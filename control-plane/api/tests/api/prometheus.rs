//! Tests of application metrics on `/federate`, and of Prometheus service discovery.

use std::sync::Arc;

use optimus_common::exposition::Parser;
use optimus_common::protocol::{AllocStatus, Phase, Scrape, ScrapeError};
use optimus_common::{AllocId, Span, Timestamp};
use serde_json::json;

use crate::support::{TestServer, project};
use crate::users::start_upgraded;

const TARGETS: &str = "/v1/prometheus/targets";

fn scrape(alloc: AllocId, text: &str) -> Scrape {
    let mut parser = Parser::new(2);
    let (families, error) = match parser.feed(text.as_bytes()).and_then(|()| parser.finish()) {
        Ok(families) => (families, None),
        Err(error) => (vec![], Some(ScrapeError::from(error))),
    };
    Scrape {
        alloc,
        at: Timestamp(7),
        took: Span(5),
        series: families.len() as u32,
        error,
        families,
    }
}

/// Runs three replicas of `web`: one is scraped, one has too many series, and one has no scrape. `api` has no `metrics`.
async fn start_with_replicas() -> TestServer {
    let server = start_upgraded().await;
    let mut body = project(&["web", "api"]);
    body["workloads"]["web"]["monitoring"] =
        json!({"metrics": {"path": "/stats?format=prom", "interval": "30s", "max_series": 2}});
    let deployed = server.post("/v1/deploy", &body).await;
    assert_eq!(deployed.status, 200, "{}", deployed.json_or_text());
    let mut ids = Vec::new();
    for (workload, index) in [("web", 0), ("web", 1), ("web", 2), ("api", 0)] {
        ids.push(server.place_replica(workload, index).await);
    }
    server.memory.edit(|state| {
        for id in &ids {
            let mut alloc = (*state.allocs[id]).clone();
            alloc.status = Some(
                AllocStatus {
                    phase: Phase::Running,
                    ready: true,
                    ..AllocStatus::unknown(*id)
                }
                .into(),
            );
            state.allocs.insert(*id, Arc::new(alloc));
        }
    });
    let first = "# TYPE orders counter\norders{project=\"blog\"} 3\noptimus_scrape_up 0\n";
    *server.agents.scrapes.lock() = vec![
        scrape(ids[0], first),
        scrape(ids[1], "a 1\nb 1\nc 1\n"),
        scrape(ids[3], "orders 9\n"),
    ];
    server
}

/// Returns the matching samples, without the labels that all replicas of `web` share.
async fn federate(server: &TestServer, credential: &str, selector: &str) -> Vec<String> {
    let query: String = form_urlencoded::byte_serialize(selector.as_bytes()).collect();
    let response = server
        .request_as(credential, "GET", &format!("/federate?match[]={query}"))
        .await;
    assert_eq!(response.status, 200, "{}", response.json_or_text());
    let text = String::from_utf8(response.bytes).unwrap().replace(
        r#"node="host-1",project="shop",environment="prod",workload="web","#,
        "",
    );
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

#[tokio::test]
async fn federate_serves_application_series_and_the_state_of_each_scrape() {
    let server = start_with_replicas().await;
    let token = server.token.expose();
    let take_requests = || -> Vec<_> {
        server
            .agents
            .scrape_requests
            .lock()
            .drain(..)
            .map(|request| (request.allocs.len(), request.with_samples))
            .collect()
    };
    assert_eq!(
        federate(&server, token, "orders").await,
        [r#"orders{replica="web-0",release="1",exported_project="blog"} 3 7"#]
    );
    assert_eq!(take_requests(), [(3, true)]);

    let expected = [
        r#"optimus_scrape_up{replica="web-0",release="1"} 1"#,
        r#"optimus_scrape_up{replica="web-1",release="1"} 0"#,
        r#"optimus_scrape_up{replica="web-2",release="1"} 0"#,
    ];
    assert_eq!(
        federate(&server, token, "optimus_scrape_up").await,
        expected
    );
    let expected = [
        r#"optimus_scrape_error{replica="web-1",release="1",reason="too_many_series"} 1"#,
        r#"optimus_scrape_error{replica="web-2",release="1",reason="unavailable"} 1"#,
    ];
    assert_eq!(
        federate(&server, token, "optimus_scrape_error").await,
        expected
    );
    assert_eq!(take_requests(), [(3, false), (3, false)]);

    assert!(
        federate(&server, token, r#"{project="blog"}"#)
            .await
            .is_empty()
    );
    assert_eq!(
        federate(&server, token, "optimus_node_measured")
            .await
            .len(),
        1
    );
    assert!(
        take_requests().is_empty(),
        "no replica can match these selectors"
    );
    server.stop().await;
}

#[tokio::test]
async fn series_and_targets_are_limited_to_the_scope_of_the_permission() {
    let server = start_with_replicas().await;
    server.add_user("ana", &[("viewer", None, None)]).await;
    server
        .add_user("eve", &[("admin", Some("blog"), None)])
        .await;
    server
        .add_user("sam", &[("viewer", Some("shop"), Some("prod"))])
        .await;
    for (user, sees_web, sees_nodes) in [
        ("ana", true, true),
        ("sam", true, false),
        ("eve", false, false),
    ] {
        let key = server
            .create_api_key(user, json!({"permissions": ["metrics:view"]}))
            .await;
        let lines = federate(&server, &key, r#"{__name__=~".+"}"#).await;
        let has = |name: &str| lines.iter().any(|line| line.starts_with(name));
        assert_eq!(
            (
                has("orders"),
                has("optimus_scrape_up"),
                has("optimus_node_")
            ),
            (sees_web, sees_web, sees_nodes),
            "{user}"
        );
        let targets = server.request_as(&key, "GET", TARGETS).await.json();
        assert_eq!(
            targets.as_array().unwrap().len(),
            if sees_web { 3 } else { 0 },
            "{user}"
        );
    }
    let labels = json!({"node": "host-1", "project": "shop", "environment": "prod", "workload": "web", "replica": "web-0", "release": "1",
        "__metrics_path__": "/stats", "__param_format": "prom"});
    assert_eq!(
        server.get(TARGETS).await.json()[0],
        json!({"targets": ["192.0.2.1:20000"], "labels": labels})
    );
    server.stop().await;
}
