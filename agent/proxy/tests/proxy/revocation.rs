//! Revoked visitors of a private site lose their next requests and their open streams.

use std::os::unix::fs::MetadataExt;

use bytes::Bytes;
use http::Response;
use http::request::Builder;
use http_body_util::BodyExt;
use hyper::body::Frame;
use optimus_common::gate::{Gate, TokenSource, Visitors};
use optimus_common::routing::{Entry, Service};
use tokio::io::AsyncReadExt;
use uuid::Uuid;

use crate::backend::{channel, echo, full, scripted};
use crate::client::{connect_http2, expect_data, expect_echo, fetch, request, upgrade};
use crate::gate::{settings_with, token};
use crate::harness::{HOST, Proxy, certificate, eventually, name, web, within};

const ANA: Uuid = Uuid::from_u128(1);
const BOB: Uuid = Uuid::from_u128(2);
/// The state index at which the tokens are issued.
const ISSUED: u64 = 10;

fn visitors(index: u64, credentials: &[Uuid], scope: &[&str]) -> Entry {
    let scope: Vec<_> = scope.iter().copied().map(name).collect();
    let scopes = credentials.iter().map(|id| (*id, vec![scope.clone()]));
    let scopes = scopes.collect();
    settings_with(
        1,
        Some(Visitors {
            index,
            scopes,
            ..Visitors::default()
        }),
    )
}

async fn start(port: u16) -> Proxy {
    let mut proxy = Proxy::start().await;
    let site = web(vec![proxy.replica(port)]);
    let gate = Gate {
        routes: site.routes.clone(),
        login: true,
        ..Gate::default()
    };
    let site = Service {
        routes: vec![],
        gate: Some(Box::new(gate)),
        ..site
    };
    let both = visitors(ISSUED, &[ANA, BOB], &[]);
    proxy.put([both, Entry::Service(site)]).await;
    proxy
}

fn visit(credential: Uuid) -> Builder {
    let token = token(|claims| {
        claims.state = None;
        claims.source = TokenSource {
            credential: Some(credential),
            index: ISSUED,
            ..TokenSource::default()
        };
    });
    request(HOST, "/").header("x-optimus-site-token", token)
}

#[tokio::test]
async fn token_needs_its_credential_and_role_unless_it_is_newer_than_the_table() {
    let mut proxy = start(echo("web").await).await;
    for (case, list, status) in [
        ("project", visitors(ISSUED, &[ANA], &["shop"]), 200),
        ("environment", visitors(11, &[ANA], &["shop", "prod"]), 200),
        ("elsewhere", visitors(11, &[ANA], &["shop", "dev"]), 401),
        ("other project", visitors(11, &[ANA], &["blog"]), 401),
        ("removed", visitors(ISSUED, &[BOB], &[]), 401),
        ("older table", visitors(ISSUED - 1, &[BOB], &[]), 200),
    ] {
        proxy.put([list]).await;
        let response = fetch(proxy.http(), visit(ANA)).await;
        assert_eq!(response.status(), status, "{case}");
    }
}

#[tokio::test]
async fn revocation_closes_a_websocket_that_a_replaced_proxy_relays() {
    let mut proxy = start(echo("web").await).await;
    let mut ana = upgrade(proxy.http(), visit(ANA)).await;
    let mut bob = upgrade(proxy.http(), visit(BOB)).await;
    let dir = proxy.dir.path().to_owned();
    let control_socket = || std::fs::metadata(dir.join("control.sock")).unwrap().ino();
    let old_socket = control_socket();
    tokio::spawn(optimus_proxy::run(
        dir.clone(),
        crate::harness::file_server(),
    ));
    eventually(async || control_socket() != old_socket).await;
    expect_echo(&mut ana).await;

    proxy.put([visitors(11, &[BOB], &[])]).await;
    assert!(within(ana.read_u8()).await.is_err());
    expect_echo(&mut bob).await;
}

#[tokio::test]
async fn revocation_ends_only_its_visitors_streams_on_a_shared_connection() {
    let (port, mut calls) = scripted().await;
    let mut proxy = start(port).await;
    proxy.put([Entry::Certificate(certificate(HOST))]).await;
    let mut connection = connect_http2(proxy.https()).await;
    let mut send = |credential| {
        let request = visit(credential).uri(format!("https://{HOST}/"));
        tokio::spawn(connection.send_request(request.body(full("")).unwrap()))
    };
    let mut streams = Vec::new();
    for credential in [ANA, BOB] {
        let response = send(credential);
        let (events, body) = channel();
        let call = within(calls.recv()).await.unwrap();
        call.respond.send(Response::new(body)).unwrap();
        streams.push((events, response.await.unwrap().unwrap().into_body()));
    }
    let long_poll = send(ANA);
    let _unanswered = within(calls.recv()).await.unwrap();

    proxy.put([visitors(11, &[BOB], &[])]).await;
    assert!(within(streams[0].1.frame()).await.unwrap().is_err());
    assert_eq!(within(long_poll).await.unwrap().unwrap().status(), 403);
    let (events, body) = &mut streams[1];
    events.send(Frame::data(Bytes::from("more"))).await.unwrap();
    expect_data(body, "more").await;
}
