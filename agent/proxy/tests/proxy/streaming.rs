//! Traffic that must pass without buffering. Each side sends more only after the other has received the previous part.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Version, header};
use http_body_util::BodyExt;
use hyper::body::Frame;
use optimus_common::routing::Entry;
use optimus_common::spec::network::IngressPolicy;

use crate::backend::{Call, channel, echo, full, scripted};
use crate::client::{connect_http2, expect_data, expect_echo, read, request, send, websocket};
use crate::harness::{HOST, Proxy, certificate, within};

#[tokio::test]
async fn websocket_is_relayed_in_both_directions() {
    let proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    let mut socket = websocket(proxy.http()).await;
    expect_echo(&mut socket).await;
    expect_echo(&mut socket).await;
}

#[tokio::test]
async fn server_sent_events_arrive_one_by_one() {
    let (port, mut calls) = scripted().await;
    let proxy = Proxy::serving(port, IngressPolicy::default()).await;
    let response = tokio::spawn(send(
        proxy.http(),
        request(HOST, "/events").body(full("")).unwrap(),
    ));
    let (events, body) = channel();
    let stream = Response::builder()
        .header(header::CONTENT_TYPE, "text/event-stream")
        .body(body)
        .unwrap();
    within(calls.recv())
        .await
        .unwrap()
        .respond
        .send(stream)
        .unwrap();
    let mut body = response.await.unwrap().into_body();
    for event in ["data: 1\n\n", "data: 2\n\n"] {
        events.send(Frame::data(Bytes::from(event))).await.unwrap();
        expect_data(&mut body, event).await;
    }
    drop(events);
    assert!(within(body.frame()).await.is_none());
}

#[tokio::test]
async fn upload_reaches_the_replica_while_it_is_being_sent() {
    let (port, mut calls) = scripted().await;
    let proxy = Proxy::serving(port, IngressPolicy::default()).await;
    let (parts, body) = channel();
    let response = tokio::spawn(send(
        proxy.http(),
        request(HOST, "/upload").method("PUT").body(body).unwrap(),
    ));
    let Call {
        mut request,
        respond,
    } = within(calls.recv()).await.unwrap();
    for part in ["first".to_owned(), "x".repeat(1 << 20)] {
        parts
            .send(Frame::data(Bytes::from(part.clone())))
            .await
            .unwrap();
        expect_data(request.body_mut(), &part).await;
    }
    drop(parts);
    assert!(within(request.body_mut().frame()).await.is_none());
    respond.send(Response::new(full("stored"))).unwrap();
    assert_eq!(read(response.await.unwrap()).await.body(), "stored");
}

#[tokio::test]
async fn grpc_streams_over_http2_and_keeps_its_trailers() {
    let (port, mut calls) = scripted().await;
    let mut proxy = Proxy::serving(port, IngressPolicy::default()).await;
    proxy.put([Entry::Certificate(certificate(HOST))]).await;
    let (requests, request_body) = channel();
    let (replies, reply_body) = channel();
    let call = Request::post(format!("https://{HOST}/shop.Cart/Watch"))
        .header(header::CONTENT_TYPE, "application/grpc");
    let mut sender = connect_http2(proxy.https()).await;
    let response = sender.send_request(
        call.header(header::TE, "trailers")
            .body(request_body)
            .unwrap(),
    );

    let Call {
        mut request,
        respond,
    } = within(calls.recv()).await.unwrap();
    assert_eq!(
        (request.version(), request.uri().path()),
        (Version::HTTP_2, "/shop.Cart/Watch")
    );
    assert_eq!(request.headers()[header::TE], "trailers");
    respond
        .send(
            Response::builder()
                .header(header::CONTENT_TYPE, "application/grpc")
                .body(reply_body)
                .unwrap(),
        )
        .unwrap();
    let mut body = within(response).await.unwrap().into_body();
    for message in ["\0\0\0\0\x01a", "\0\0\0\0\x01b"] {
        requests
            .send(Frame::data(Bytes::from(message)))
            .await
            .unwrap();
        expect_data(request.body_mut(), message).await;
        replies
            .send(Frame::data(Bytes::from(message)))
            .await
            .unwrap();
        expect_data(&mut body, message).await;
    }
    drop(requests);
    within(request.into_body().collect()).await.unwrap();
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("5"));
    replies
        .send(Frame::trailers(trailers.clone()))
        .await
        .unwrap();
    assert_eq!(
        within(body.collect()).await.unwrap().trailers(),
        Some(&trailers)
    );
}
