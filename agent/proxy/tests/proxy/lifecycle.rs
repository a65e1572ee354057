//! Draining a replica, and replacing the proxy.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use http::{Response, header};
use optimus_common::Span;
use optimus_common::routing::Entry;
use optimus_common::spec::network::IngressPolicy;
use optimus_proxy::control::{Run, RunNetwork, RunPort};

use crate::backend::{echo, full, scripted};
use crate::client::{connect, expect_echo, get, read, request, websocket};
use crate::harness::{HOST, Proxy, eventually, is_pending, name, web, within};

#[tokio::test]
async fn drain_refuses_new_requests_and_waits_for_running_ones() {
    let (old_port, mut calls) = scripted().await;
    let new_port = echo("new").await;
    let mut proxy = Proxy::start().await;
    let old = proxy.replica(old_port);
    let new = proxy.replica(new_port);
    let run = Run {
        alloc: old.alloc,
        workload: web(vec![]).key,
        pid: std::process::id(),
        network: RunNetwork::Host {
            dedicated_uid: None,
            procs_file: None,
        },
        ports: vec![RunPort {
            name: name("http"),
            inner: old_port,
            host: Some(old_port),
        }],
        bind: None,
        all_ports: None,
        volumes_dir: None,
    };
    proxy.control.attach(run).await.unwrap();
    proxy.put([Entry::Service(web(vec![old.clone()]))]).await;
    let running = tokio::spawn(get(proxy.http()));
    let call = within(calls.recv()).await.unwrap();

    // This drain ends at its limit, although the request is still running.
    proxy
        .control
        .drain(old.alloc, Span::millis(10))
        .await
        .unwrap();
    proxy
        .put([Entry::Service(web(vec![old.clone(), new]))])
        .await;
    for _ in 0..20 {
        assert_eq!(get(proxy.http()).await.body(), "new /");
    }

    let mut drain = Box::pin(proxy.control.drain(old.alloc, Span::secs(600)));
    assert!(is_pending(&mut drain).await);
    call.respond.send(Response::new(full("old"))).unwrap();
    assert_eq!(running.await.unwrap().body(), "old");
    within(drain).await.unwrap();
}

#[derive(Default)]
struct Load {
    served: AtomicUsize,
    is_stopped: AtomicBool,
}

/// Sends requests until the load is stopped, and panics if one fails.
async fn send_requests(address: SocketAddr, keep_alive: bool, load: Arc<Load>) {
    let mut sender = connect(address).await;
    while !load.is_stopped.load(Ordering::Relaxed) {
        sender.ready().await.unwrap();
        let post = request(HOST, "/")
            .method("POST")
            .body(full("order"))
            .unwrap();
        let response = read(sender.send_request(post).await.unwrap()).await;
        assert_eq!(response.body(), "web /");
        load.served.fetch_add(1, Ordering::Relaxed);
        if !keep_alive || response.headers().contains_key(header::CONNECTION) {
            sender = connect(address).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_under_load_fails_no_request_and_keeps_a_websocket_open() {
    let mut proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    let address = proxy.http();
    let load = Arc::new(Load::default());
    let dir = proxy.dir.path().to_owned();
    let mut socket = websocket(address).await;
    let clients: Vec<_> = (0..8)
        .map(|number| tokio::spawn(send_requests(address, number > 1, Arc::clone(&load))))
        .collect();
    let serve_more = async || {
        let goal = load.served.load(Ordering::Relaxed) + 200;
        eventually(async || load.served.load(Ordering::Relaxed) >= goal).await;
    };
    let control_socket = || std::fs::metadata(dir.join("control.sock")).unwrap().ino();
    serve_more().await;

    let old_socket = control_socket();
    let new = tokio::spawn(optimus_proxy::run(
        dir.clone(),
        crate::harness::file_server(),
    ));
    eventually(async || control_socket() != old_socket).await;
    serve_more().await;
    expect_echo(&mut socket).await;
    assert!(
        !proxy.task.is_finished(),
        "the old proxy stays for its WebSocket"
    );

    drop(socket);
    within(&mut proxy.task).await.unwrap().unwrap();
    serve_more().await;
    load.is_stopped.store(true, Ordering::Relaxed);
    for client in clients {
        within(client).await.unwrap();
    }
    assert_eq!(
        proxy.control.status().await.unwrap().facts.http_port,
        Some(address.port())
    );
    proxy.control.shutdown().await.unwrap();
    within(new).await.unwrap().unwrap();
}
