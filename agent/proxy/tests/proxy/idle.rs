//! Services that scale to zero: held requests, and the reports that wake a service or keep it running.

use http::Response;
use optimus_common::Span;
use optimus_common::routing::{Entry, Replica, Service};
use optimus_common::spec::network::IngressPolicy;

use crate::backend::{echo, full, scripted};
use crate::client::{expect_echo, get, read, request, send, websocket};
use crate::harness::{HOST, Proxy, eventually, web, within};

fn scaled_to(replicas: Vec<Replica>) -> [Entry; 1] {
    let policy = IngressPolicy {
        hold: Span::secs(600),
        ..IngressPolicy::default()
    };
    [Entry::Service(Service {
        scales_to_zero: true,
        policy,
        ..web(replicas)
    })]
}

async fn is_in_use(proxy: &Proxy) -> bool {
    proxy.control.collect().await.unwrap().in_use == [web(vec![]).key]
}

#[tokio::test]
async fn held_request_is_reported_repeatedly_until_a_replica_serves_it() {
    let mut proxy = Proxy::start().await;
    let port = echo("web").await;
    proxy.put(scaled_to(vec![])).await;
    assert!(!is_in_use(&proxy).await);
    let response = tokio::spawn(send(
        proxy.http(),
        request(HOST, "/")
            .method("POST")
            .body(full("order"))
            .unwrap(),
    ));
    for _ in 0..2 {
        eventually(async || is_in_use(&proxy).await).await;
    }
    proxy.put(scaled_to(vec![proxy.replica(port)])).await;
    assert_eq!(read(response.await.unwrap()).await.body(), "web /");
    eventually(async || !is_in_use(&proxy).await).await;
}

#[tokio::test]
async fn removing_the_last_replica_fails_no_request() {
    let mut proxy = Proxy::start().await;
    let (port, mut calls) = scripted().await;
    let next_port = echo("next").await;
    proxy.put(scaled_to(vec![proxy.replica(port)])).await;
    let in_flight = tokio::spawn(get(proxy.http()));
    let call = within(calls.recv()).await.unwrap();
    assert!(
        is_in_use(&proxy).await && is_in_use(&proxy).await,
        "a request counts for as long as it runs"
    );

    proxy.put(scaled_to(vec![])).await;
    let held = tokio::spawn(get(proxy.http()));
    eventually(async || is_in_use(&proxy).await).await;
    call.respond.send(Response::new(full("last"))).unwrap();
    assert_eq!(in_flight.await.unwrap().body(), "last");
    proxy.put(scaled_to(vec![proxy.replica(next_port)])).await;
    assert_eq!(held.await.unwrap().body(), "next /");
}

#[tokio::test]
async fn open_websocket_keeps_the_service_in_use() {
    let mut proxy = Proxy::start().await;
    let port = echo("web").await;
    proxy.put(scaled_to(vec![proxy.replica(port)])).await;
    let mut socket = websocket(proxy.http()).await;
    expect_echo(&mut socket).await;
    assert!(is_in_use(&proxy).await && is_in_use(&proxy).await);
    drop(socket);
    eventually(async || !is_in_use(&proxy).await).await;
}

#[tokio::test]
async fn refused_request_wakes_nothing() {
    let mut proxy = Proxy::start().await;
    let policy = IngressPolicy {
        allow: vec!["192.0.2.0/24".parse().unwrap()],
        ..IngressPolicy::default()
    };
    proxy
        .put([Entry::Service(Service {
            scales_to_zero: true,
            policy,
            ..web(vec![])
        })])
        .await;
    assert_eq!(get(proxy.http()).await.status(), 403);
    assert!(!is_in_use(&proxy).await);
}
