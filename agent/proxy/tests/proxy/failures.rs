//! Retries, requests that wait for a replica, and responses that break off.

use http::Response;
use http_body_util::BodyExt;
use optimus_common::Span;
use optimus_common::routing::{Entry, Service};
use optimus_common::spec::network::IngressPolicy;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

use crate::backend::{echo, full, scripted};
use crate::client::{get, read, request, send};
use crate::harness::{HOST, Proxy, is_pending, web, within};

#[tokio::test]
async fn get_is_retried_after_the_connection_breaks() {
    let (port, mut calls) = scripted().await;
    let proxy = Proxy::serving(port, IngressPolicy::default()).await;
    let response = tokio::spawn(get(proxy.http()));
    drop(within(calls.recv()).await.unwrap());
    within(calls.recv())
        .await
        .unwrap()
        .respond
        .send(Response::new(full("second try")))
        .unwrap();
    assert_eq!(response.await.unwrap().body(), "second try");
}

#[tokio::test]
async fn post_that_was_sent_is_not_retried() {
    let (port, mut calls) = scripted().await;
    let proxy = Proxy::serving(port, IngressPolicy::default()).await;
    for body in ["", "order"] {
        let response = tokio::spawn(send(
            proxy.http(),
            request(HOST, "/").method("POST").body(full(body)).unwrap(),
        ));
        drop(within(calls.recv()).await.unwrap());
        assert_eq!(response.await.unwrap().status(), 502);
        assert!(calls.is_empty());
    }
}

#[tokio::test]
async fn post_goes_to_another_replica_if_the_connection_is_refused() {
    // A socket that is bound but does not listen keeps its port, and refuses connections.
    let refusing = TcpSocket::new_v4().unwrap();
    refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut proxy = Proxy::start().await;
    let port = echo("alive").await;
    proxy
        .put([Entry::Service(web(vec![
            proxy.replica(refusing.local_addr().unwrap().port()),
            proxy.replica(port),
        ]))])
        .await;
    for _ in 0..4 {
        let response = send(
            proxy.http(),
            request(HOST, "/")
                .method("POST")
                .body(full("order"))
                .unwrap(),
        )
        .await;
        assert_eq!(read(response).await.body(), "alive /");
    }
}

#[tokio::test]
async fn request_is_held_until_a_replica_appears() {
    let mut proxy = Proxy::start().await;
    let port = echo("web").await;
    let policy = IngressPolicy {
        hold: Span::secs(600),
        ..IngressPolicy::default()
    };
    let empty = Service {
        policy,
        ..web(vec![])
    };
    proxy
        .put([Entry::Service(Service {
            expected: false,
            ..empty.clone()
        })])
        .await;
    assert_eq!(
        get(proxy.http()).await.status(),
        503,
        "a stopped service holds nothing"
    );

    proxy.put([Entry::Service(empty.clone())]).await;
    let mut response = tokio::spawn(get(proxy.http()));
    assert!(is_pending(&mut response).await);
    proxy
        .put([Entry::Service(Service {
            replicas: vec![proxy.replica(port)],
            ..empty
        })])
        .await;
    assert_eq!(response.await.unwrap().body(), "web /");
}

#[tokio::test]
async fn held_request_fails_after_the_hold_time() {
    let mut proxy = Proxy::start().await;
    let policy = IngressPolicy {
        hold: Span::millis(100),
        ..IngressPolicy::default()
    };
    proxy
        .put([Entry::Service(Service {
            policy,
            ..web(vec![])
        })])
        .await;
    assert_eq!(get(proxy.http()).await.status(), 503);
}

#[tokio::test]
async fn response_that_the_replica_breaks_off_counts_as_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut proxy = Proxy::serving(port, IngressPolicy::default()).await;
    let address = proxy.http();
    // Returns the client's response and the replica's socket, after half of the body.
    let begin = async |status: u16| {
        let response = tokio::spawn(send(address, request(HOST, "/").body(full("")).unwrap()));
        let (mut replica, _) = within(listener.accept()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(replica.read_u8().await.unwrap());
        }
        let start = format!("HTTP/1.1 {status} X\r\nContent-Length: 8\r\n\r\nhalf");
        replica.write_all(start.as_bytes()).await.unwrap();
        (response.await.unwrap().into_body(), replica)
    };
    let statuses = async |proxy: &Proxy| {
        let traffic = proxy.control.collect().await.unwrap().traffic;
        traffic.first().map(|row| row.counts.statuses)
    };

    for status in [200, 302, 403, 500] {
        let (body, replica) = begin(status).await;
        drop(replica);
        assert!(within(body.collect()).await.is_err());
    }
    assert_eq!(statuses(&proxy).await, Some([0, 0, 1, 1, 2]));

    let (body, mut replica) = begin(200).await;
    drop(body);
    let _ = within(replica.read_u8()).await;
    assert_eq!(
        statuses(&proxy).await,
        Some([0, 1, 0, 0, 0]),
        "the client left"
    );

    let (body, replica) = begin(200).await;
    assert_eq!(statuses(&proxy).await, Some([0, 1, 0, 0, 0]));
    drop(replica);
    assert!(within(body.collect()).await.is_err());
    assert_eq!(
        statuses(&proxy).await,
        Some([0, 0, 0, 0, 1]),
        "a late break"
    );

    let (body, replica) = begin(200).await;
    proxy.put([Entry::Service(web(vec![]))]).await;
    drop(replica);
    assert!(within(body.collect()).await.is_err());
    assert_eq!(
        statuses(&proxy).await,
        Some([0, 1, 0, 0, 0]),
        "the replica was replaced"
    );
}
