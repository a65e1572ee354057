//! Draining relayed TCP connections. A published port shares this code with service names.

use std::net::SocketAddr;

use http::{Response, header};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use optimus_common::routing::{Entry, Replica, Service, ServicePort};
use optimus_common::{AllocId, Span};
use optimus_proxy::control::{Run, RunNetwork, RunPort};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::backend::{echo, full, scripted};
use crate::client::{connect, get, read, request};
use crate::harness::{HOST, HTTP_IP, Proxy, eventually, is_pending, name, web, within};

const LIMIT: Span = Span::secs(600);

/// Starts a proxy that publishes a run which listens on `port`.
async fn publish(port: u16) -> (Proxy, AllocId, SocketAddr) {
    let mut proxy = Proxy::start().await;
    let replica = proxy.replica(port);
    let alloc = replica.alloc;
    let run = Run {
        alloc,
        workload: web(vec![]).key,
        pid: std::process::id(),
        network: RunNetwork::Host {
            dedicated_uid: None,
            procs_file: None,
        },
        ports: vec![RunPort {
            name: name("http"),
            inner: port,
            host: Some(port),
        }],
        bind: None,
        all_ports: None,
        volumes_dir: None,
    };
    proxy.control.attach(run).await.unwrap();
    let reserved = TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind((HTTP_IP, 0).into()).unwrap();
    let address = reserved.local_addr().unwrap();
    let published = vec![ServicePort {
        number: address.port(),
        name: name("http"),
    }];
    proxy
        .put([Entry::Service(Service {
            published,
            ..web(vec![replica])
        })])
        .await;
    (proxy, alloc, address)
}

#[tokio::test]
async fn idle_http1_connection_is_closed_and_a_busy_one_ends_with_its_response() {
    let (port, mut calls) = scripted().await;
    let (proxy, alloc, address) = publish(port).await;
    let get = || request(HOST, "/").body(full("")).unwrap();
    let mut idle = connect(address).await;
    let response = idle.send_request(get());
    let call = within(calls.recv()).await.unwrap();
    call.respond.send(Response::new(full("first"))).unwrap();
    assert!(
        !read(response.await.unwrap())
            .await
            .headers()
            .contains_key(header::CONNECTION)
    );
    let mut busy = connect(address).await;
    let response = busy.send_request(get());
    let call = within(calls.recv()).await.unwrap();

    proxy.control.drain(alloc, Span(0)).await.unwrap();
    eventually(async || idle.is_closed()).await;
    assert!(is_pending(proxy.control.drain(alloc, LIMIT)).await);
    call.respond.send(Response::new(full("last"))).unwrap();
    let response = read(response.await.unwrap()).await;
    assert_eq!(response.headers()[header::CONNECTION], "close");
    assert_eq!(response.body(), "last");
    within(proxy.control.drain(alloc, LIMIT)).await.unwrap();
}

#[tokio::test]
async fn http2_client_finishes_its_call_and_disconnects() {
    let (port, mut calls) = scripted().await;
    let (proxy, alloc, address) = publish(port).await;
    let io = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let response = sender.send_request(request(HOST, "http://web.test/").body(full("")).unwrap());
    let call = within(calls.recv()).await.unwrap();

    assert!(is_pending(proxy.control.drain(alloc, LIMIT)).await);
    call.respond.send(Response::new(full("last"))).unwrap();
    assert_eq!(read(response.await.unwrap()).await.body(), "last");
    within(proxy.control.drain(alloc, LIMIT)).await.unwrap();
    eventually(async || sender.is_closed()).await;
}

#[tokio::test]
async fn ingress_with_an_outdated_table_stops_using_a_draining_replica() {
    let port = echo("draining").await;
    let (mut owner, alloc, _) = publish(port).await;
    let mut ingress = Proxy::start().await;
    let draining = Replica {
        alloc,
        ..owner.replica(port)
    };
    owner.put([Entry::Node(ingress.peer.clone())]).await;
    ingress
        .put([
            Entry::Node(owner.peer.clone()),
            Entry::Service(web(vec![draining.clone()])),
        ])
        .await;
    // This leaves a tunnel in the ingress's pool.
    assert_eq!(get(ingress.http()).await.body(), "draining /");
    let other = ingress.replica(echo("other").await);
    ingress
        .put([Entry::Service(web(vec![draining, other]))])
        .await;

    owner.control.drain(alloc, Span(0)).await.unwrap();
    let mut late_requests = 0;
    for _ in 0..40 {
        let response = get(ingress.http()).await;
        assert_eq!(response.status(), 200);
        assert!(!response.headers().contains_key(header::CONNECTION));
        late_requests += u32::from(response.body() == "draining /");
    }
    assert!(
        late_requests <= 1,
        "the tunnel carried {late_requests} more requests"
    );
    within(owner.control.drain(alloc, LIMIT)).await.unwrap();
}

#[tokio::test]
async fn other_protocol_delays_the_stop_until_the_reply_and_stays_open() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (proxy, alloc, address) = publish(listener.local_addr().unwrap().port()).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let (mut server, _) = within(listener.accept()).await.unwrap();
    client.write_u8(1).await.unwrap();
    assert_eq!(server.read_u8().await.unwrap(), 1);

    assert!(is_pending(proxy.control.drain(alloc, LIMIT)).await);
    server.write_u8(2).await.unwrap();
    within(proxy.control.drain(alloc, LIMIT)).await.unwrap();
    server.write_u8(3).await.unwrap();
    assert_eq!(client.read_u16().await.unwrap(), 0x0203);
}
