//! Routing and load balancing of requests and connections.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::TcpListener;

use http::header;
use optimus_common::routing::{Entry, EntryKey, Replica, Service, ServicePort, TableUpdate};
use optimus_common::spec::network::IngressPolicy;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::backend::{echo, full};
use crate::client::{connect_http2, fetch, get, request};
use crate::harness::{HOST, HTTP_IP, Proxy, certificate, name, service, web, within};

#[tokio::test]
async fn requests_are_routed_by_host_wildcard_and_path() {
    let mut proxy = Proxy::start().await;
    for (workload, host, path) in [
        ("site", "a.test", ""),
        ("api", "a.test", "/api"),
        ("tenants", "*.a.test", ""),
    ] {
        let replica = proxy.replica(echo(workload).await);
        proxy
            .put([Entry::Service(service(workload, host, path, vec![replica]))])
            .await;
    }
    for (host, target, expected) in [
        ("a.test", "/?q=1", "site /?q=1"),
        ("A.Test:8080", "/apiary", "site /apiary"),
        ("a.test", "/api/users", "api /api/users"),
        ("b.a.test", "/api", "tenants /api"),
    ] {
        let response = fetch(proxy.http(), request(host, target)).await;
        assert_eq!(response.body(), expected);
        assert_eq!(response.headers()["seen-host"], host);
    }
    for host in ["other.test", "c.b.a.test"] {
        assert_eq!(
            fetch(proxy.http(), request(host, "/")).await.status(),
            404,
            "{host}"
        );
    }

    let remove = vec![EntryKey::Service(service("api", "", "", vec![]).key)];
    proxy
        .update(TableUpdate {
            remove,
            ..TableUpdate::default()
        })
        .await;
    assert_eq!(
        fetch(proxy.http(), request("a.test", "/api/users"))
            .await
            .body(),
        "site /api/users"
    );
}

#[tokio::test]
async fn dot_segments_cannot_leave_a_route() {
    let mut proxy = Proxy::start().await;
    let replica = proxy.replica(echo("api").await);
    let api = service("api", HOST, "/api", vec![replica]);
    proxy.put([Entry::Service(api)]).await;
    let cases = [
        ("/api/v1..v2?from=../a", 200),
        ("/api/../admin", 400),
        ("/api/%2e%2e/admin", 400),
        ("/api/..\\admin", 400),
        ("/api/..;/admin", 400),
    ];
    for (target, status) in cases {
        let response = fetch(proxy.http(), request(HOST, target)).await;
        assert_eq!(response.status().as_u16(), status, "HTTP/1.1 {target}");
    }

    proxy.put([Entry::Certificate(certificate(HOST))]).await;
    let mut sender = connect_http2(proxy.https()).await;
    for (target, status) in cases {
        let request = http::Request::get(format!("https://{HOST}{target}")).body(full(""));
        let response = within(sender.send_request(request.unwrap())).await.unwrap();
        assert_eq!(response.status().as_u16(), status, "HTTP/2 {target}");
    }
}

#[tokio::test]
async fn strip_prefix_removes_the_path_and_keeps_the_query() {
    let mut proxy = Proxy::start().await;
    let port = echo("api").await;
    let policy = IngressPolicy {
        strip_prefix: true,
        ..IngressPolicy::default()
    };
    proxy
        .put([Entry::Service(Service {
            policy,
            ..service("api", HOST, "/api", vec![proxy.replica(port)])
        })])
        .await;
    for (target, expected) in [
        ("/api/users?q=1", "api /users?q=1"),
        ("/api", "api /"),
        ("/api?q=1", "api /?q=1"),
    ] {
        let response = fetch(proxy.http(), request(HOST, target)).await;
        assert_eq!(response.body(), expected);
        assert_eq!(response.headers()["seen-x-forwarded-prefix"], "/api");
    }
}

#[tokio::test]
async fn published_port_relays_tcp_for_allowed_clients() {
    let mut proxy = Proxy::start().await;
    let port = echo("db").await;
    let address = TcpListener::bind((HTTP_IP, 0))
        .unwrap()
        .local_addr()
        .unwrap();
    let published = vec![ServicePort {
        number: address.port(),
        name: name("http"),
    }];
    let mut db = Service {
        routes: vec![],
        published,
        ..web(vec![proxy.replica(port)])
    };
    proxy.put([Entry::Service(db.clone())]).await;
    let response = get(address).await;
    assert_eq!(response.body(), "db /");
    assert!(
        !response.headers().contains_key("seen-x-forwarded-for"),
        "the bytes are not treated as HTTP"
    );

    db.policy.allow = vec!["192.0.2.0/24".parse().unwrap()];
    proxy.put([Entry::Service(db)]).await;
    let refused = async { TcpStream::connect(address).await?.read_u8().await };
    assert_eq!(
        within(refused).await.unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

#[tokio::test]
async fn weights_divide_requests_between_releases_and_are_counted() {
    let stable = echo("stable").await;
    let canary = echo("canary").await;
    let idle = echo("idle").await;
    let mut proxy = Proxy::start().await;
    let replicas =
        [(stable, 1, 3), (canary, 2, 1), (idle, 3, 0)].map(|(port, release, weight)| Replica {
            release,
            weight,
            ..proxy.replica(port)
        });
    proxy.put([Entry::Service(web(replicas.to_vec()))]).await;
    let mut to_canary = 0;
    for _ in 0..400 {
        match get(proxy.http()).await.body().as_str() {
            "canary /" => to_canary += 1,
            other => assert_eq!(other, "stable /"),
        }
    }
    // The mean is 100, and the bounds are more than six standard deviations from it.
    assert!((45..=160).contains(&to_canary), "{to_canary}");

    let collected = proxy.control.collect().await.unwrap();
    let counted = collected
        .traffic
        .iter()
        .find(|traffic| traffic.alloc == Some(replicas[1].alloc))
        .unwrap();
    assert_eq!(counted.counts.requests(), to_canary);
    assert_eq!(collected.access_logs[0].lines.len(), 400);
}

#[tokio::test]
async fn sticky_cookie_keeps_a_client_on_one_replica() {
    let first = echo("first").await;
    let second = echo("second").await;
    let mut proxy = Proxy::start().await;
    let policy = IngressPolicy {
        sticky: true,
        ..IngressPolicy::default()
    };
    proxy
        .put([Entry::Service(Service {
            policy,
            ..web(vec![proxy.replica(first), proxy.replica(second)])
        })])
        .await;
    let mut used = BTreeSet::new();
    for _ in 0..40 {
        let response = get(proxy.http()).await;
        let cookie = response.headers()[header::SET_COOKIE]
            .to_str()
            .unwrap()
            .split(';')
            .next()
            .unwrap();
        for _ in 0..3 {
            let next = fetch(
                proxy.http(),
                request(HOST, "/").header(header::COOKIE, format!("theme=dark; {cookie}")),
            )
            .await;
            assert_eq!(next.body(), response.body());
            assert!(!next.headers().contains_key(header::SET_COOKIE));
        }
        used.insert(response.into_body());
    }
    assert_eq!(used.len(), 2, "new clients are spread over both replicas");
}
