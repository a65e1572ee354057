#![allow(clippy::unwrap_used)]

use optimus_common::{Name, Span};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\n\r\n";

/// Serves `head` to every connection, followed by `series` series, and returns the endpoint.
async fn serve(head: &'static str, series: u64) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(head.as_bytes()).await;
            for n in 0..series {
                if stream
                    .write_all(format!("orders{{id=\"{n}\"}} 1\n").as_bytes())
                    .await
                    .is_err()
                {
                    break;
                }
            }
        }
    });
    endpoint(port)
}

fn endpoint(port: u16) -> Endpoint {
    Endpoint {
        port,
        private_pid: None,
        path: "/metrics".into(),
        interval: Span::secs(30),
        max_series: 100,
    }
}

fn target(n: u128, endpoint: Endpoint) -> Target {
    let name = |text: &str| Name::new(text).unwrap();
    let key = WorkloadKey {
        project: name("shop"),
        environment: name("prod"),
        workload: name("web"),
    };
    Target {
        alloc: AllocId(uuid::Uuid::from_u128(n)),
        key,
        index: 0,
        started_at: Timestamp(0),
        endpoint,
    }
}

async fn error_code(endpoint: Endpoint) -> String {
    fetch::fetch(&endpoint, &Semaphore::new(1))
        .await
        .unwrap_err()
        .code
}

#[tokio::test]
async fn redirect_on_the_same_port_is_followed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let length = stream.read(&mut request).await.unwrap();
            let response = if request[..length].starts_with(b"GET /metrics/ ") {
                format!("{OK}orders 1\n")
            } else {
                format!(
                    "HTTP/1.1 307 Temporary Redirect\r\nlocation: http://127.0.0.1:{port}/metrics/\r\n\r\n"
                )
            };
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let families = fetch::fetch(&endpoint(port), &Semaphore::new(1))
        .await
        .unwrap();
    assert_eq!(families[0].name, "orders");
}

#[test]
fn redirects_stay_on_the_replica() {
    for (location, path) in [
        ("/m?a=1", Some("/m?a=1")),
        ("metrics/", Some("/app/metrics/")),
        ("http://localhost:8000/m", Some("/m")),
        ("http://127.0.0.1:8001/m", None),
        ("https://127.0.0.1:8000/m", None),
        ("//other.example:8000/m", None),
    ] {
        assert_eq!(
            fetch::redirect_path(location, "/app/metrics", 8000).as_deref(),
            path,
            "{location}"
        );
    }
}

#[tokio::test]
async fn bad_responses_are_classified() {
    assert_eq!(
        error_code(serve(OK, u64::MAX).await).await,
        "too_many_series",
        "an endless body is not read to its end"
    );
    assert_eq!(
        error_code(serve("HTTP/1.1 302 Found\r\nlocation: /\r\n\r\n", 0).await).await,
        "http_status"
    );
    assert_eq!(
        error_code(serve("HTTP/1.1 200 OK\r\n\r\n<html>", 0).await).await,
        "invalid_format"
    );
    assert_eq!(
        error_code(serve("HTTP/1.1 200 OK\r\ncontent-length: 999\r\n\r\n", 2).await).await,
        "connection",
        "the body is cut off"
    );
    assert_eq!(error_code(serve("", 0).await).await, "connection");
}

#[tokio::test(start_paused = true)]
async fn silent_replica_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    assert_eq!(
        error_code(endpoint(listener.local_addr().unwrap().port())).await,
        "timeout"
    );
}

#[tokio::test]
async fn scrape_that_does_not_fit_the_node_fails_until_memory_is_free() {
    let endpoint = serve(OK, 100).await;
    let clock = optimus_test_support::test_env().clock;
    let scrapes = Arc::new(Scrapes {
        size_max: 8000,
        ..Scrapes::default()
    });
    let [first, second] = [1, 2].map(|n| Scraper {
        scrapes: Arc::clone(&scrapes),
        target: scrapes.register(target(n, endpoint.clone())),
        cancel: CancellationToken::new(),
    });
    for scraper in [&first, &first, &second] {
        scrapes.scrape(&scraper.target, &*clock).await;
    }
    let results: Vec<_> = scrapes
        .latest()
        .iter()
        .map(|(_, scrape)| (scrape.series, scrape.error.clone().map(|e| e.code)))
        .collect();
    assert_eq!(results, [(100, None), (0, Some("node_limit".to_owned()))]);
    assert_eq!(second.error(), None, "a single failure is not reported");
    scrapes.scrape(&second.target, &*clock).await;
    assert!(
        second
            .error()
            .unwrap()
            .contains("for application metrics are in use")
    );

    drop(first);
    scrapes.scrape(&second.target, &*clock).await;
    assert_eq!(
        (
            scrapes.latest().len(),
            scrapes.latest()[0].1.series,
            second.error()
        ),
        (1, 100, None)
    );
}
