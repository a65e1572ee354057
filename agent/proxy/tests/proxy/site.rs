//! Compression, response headers, the error page and maintenance mode.

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzDecoder;
use http::{Response, header};
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming};
use optimus_common::routing::{Entry, Service};
use optimus_common::spec::network::{HtmlPage, IngressPolicy};
use tokio::sync::mpsc;

use crate::backend::{Body, Call, channel, echo, full, scripted};
use crate::client::{fetch, get, read, request, send};
use crate::harness::{HOST, Proxy, web, within};

/// A proxy that compresses, sets a header and has an error page, in front of a scripted replica.
struct Site {
    proxy: Proxy,
    calls: mpsc::Receiver<Call>,
}

impl Site {
    async fn start() -> Site {
        let (port, calls) = scripted().await;
        let policy = IngressPolicy {
            compress: true,
            headers: [("Cache-Control".to_owned(), "max-age=60".to_owned())].into(),
            error_page: Some(HtmlPage::Html("<h1>Sorry</h1>".into())),
            ..IngressPolicy::default()
        };
        Site {
            proxy: Proxy::serving(port, policy).await,
            calls,
        }
    }

    /// Returns the replica's `response` as a browser receives it.
    async fn relay(&mut self, encodings: &str, response: Response<Body>) -> Response<Incoming> {
        let head = request(HOST, "/")
            .header(header::ACCEPT, "text/html")
            .header(header::ACCEPT_ENCODING, encodings);
        let received = tokio::spawn(send(self.proxy.http(), head.body(full("")).unwrap()));
        let call = within(self.calls.recv()).await.unwrap();
        call.respond.send(response).unwrap();
        received.await.unwrap()
    }
}

fn html(body: Body) -> Response<Body> {
    Response::builder()
        .header(header::CONTENT_TYPE, "Text/HTML; charset=utf-8")
        .header(header::ETAG, "\"v1\"")
        .body(body)
        .unwrap()
}

#[tokio::test]
async fn each_part_of_a_compressed_stream_can_be_decoded_before_the_next_is_sent() {
    let mut site = Site::start().await;
    let (sender, body) = channel();
    let response = site.relay("br, GZIP;q=0.5", html(body)).await;
    assert_eq!(response.headers()[header::CONTENT_ENCODING], "gzip");
    assert_eq!(response.headers()[header::VARY], "Accept-Encoding");
    assert_eq!(response.headers()[header::ETAG], "W/\"v1\"");
    let mut body = response.into_body();
    let mut decoder = GzDecoder::new(Vec::new());
    let mut sent = Vec::new();
    // Incompressible parts overflow the encoder's output buffer.
    for length in [1, 100, 32_768, 50_000, 65_536, 100_000, 300_000, 1] {
        let part: Vec<u8> = (0..length).map(|_| rand::random::<u8>()).collect();
        sent.extend_from_slice(&part);
        sender.send(Frame::data(Bytes::from(part))).await.unwrap();
        while decoder.get_ref().len() < sent.len() {
            let frame = within(body.frame()).await.unwrap().unwrap();
            decoder.write_all(frame.data_ref().unwrap()).unwrap();
            decoder.flush().unwrap();
        }
    }
    drop(sender);
    let rest = within(body.collect()).await.unwrap().to_bytes();
    decoder.write_all(&rest).unwrap();
    assert!(decoder.finish().unwrap() == sent);
}

#[tokio::test]
async fn unsuitable_responses_are_not_compressed() {
    let mut site = Site::start().await;
    let text = "x".repeat(5000);
    for (encodings, name, value) in [
        ("identity", "content-type", "text/html"),
        ("gzip; q=0.0", "content-type", "text/html"),
        ("gzip", "content-type", "image/png"),
        ("gzip", "content-type", "text/event-stream"),
        ("gzip", "content-type", "application/grpc-web+json"),
        ("gzip", "content-encoding", "br"),
        ("gzip", "content-range", "bytes 0-4999/9000"),
        ("gzip", "cache-control", "public, no-transform"),
    ] {
        let mut response = html(full(text.clone()));
        response.headers_mut().insert(name, value.parse().unwrap());
        let response = site.relay(encodings, response).await;
        assert_eq!(
            response.headers()[header::ETAG],
            "\"v1\"",
            "{encodings}, {value}"
        );
        assert_eq!(*read(response).await.body(), text);
    }
}

#[tokio::test]
async fn error_page_does_not_replace_the_applications_errors() {
    let mut site = Site::start().await;
    let mut response = html(full("busy"));
    *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
    assert_eq!(
        read(site.relay("gzip", response).await).await.body(),
        "busy"
    );
}

#[tokio::test]
async fn maintenance_responses_are_neither_cached_nor_counted() {
    let mut proxy = Proxy::start().await;
    let mut service = web(vec![proxy.replica(echo("web").await)]);
    service.policy.headers = [("Cache-Control".to_owned(), "max-age=600".to_owned())].into();
    let in_maintenance = Service {
        routes: vec![],
        maintenance: Some(service.routes.clone()),
        ..service.clone()
    };
    proxy.put([Entry::Service(in_maintenance)]).await;
    let page = fetch(
        proxy.http(),
        request(HOST, "/").header(header::ACCEPT, "text/html,*/*"),
    )
    .await;
    assert_eq!(page.status(), 503);
    assert_eq!(page.headers()[header::CACHE_CONTROL], "no-store");
    assert!(page.body().contains("<h1>Down for maintenance</h1>"));
    assert_eq!(get(proxy.http()).await.headers()[header::RETRY_AFTER], "60");

    proxy.put([Entry::Service(service)]).await;
    assert_eq!(
        get(proxy.http()).await.headers()[header::CACHE_CONTROL],
        "max-age=600"
    );
    let traffic = proxy.control.collect().await.unwrap().traffic;
    let statuses: Vec<_> = traffic.iter().map(|row| row.counts.statuses).collect();
    assert_eq!(statuses, [[0, 1, 0, 0, 0]]);
}

#[tokio::test]
async fn private_response_stays_private() {
    let mut site = Site::start().await;
    let mut response = html(full("account"));
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, "max-age=1, private".parse().unwrap());
    let response = site.relay("gzip", response).await;
    let values: Vec<_> = response
        .headers()
        .get_all(header::CACHE_CONTROL)
        .iter()
        .map(|value| value.to_str().unwrap())
        .collect();
    assert_eq!(values, ["max-age=60", "private"]);
}

#[tokio::test]
async fn only_listed_hosts_send_noindex_and_site_headers_overrule_it() {
    const DEFAULT_HOST: &str = "web.prod.shop.test";
    let mut proxy = Proxy::start().await;
    let mut site = web(vec![proxy.replica(echo("web").await)]);
    site.routes.push(DEFAULT_HOST.parse().unwrap());
    site.routes.push("*.qa.test".parse().unwrap());
    site.noindex_hosts = vec![DEFAULT_HOST.into(), "*.qa.test".into()];
    proxy.put([Entry::Service(site.clone())]).await;
    let address = proxy.http();
    let tag = async |host: &str| {
        let response = fetch(address, request(host, "/")).await;
        response.headers().get("x-robots-tag").cloned()
    };
    assert_eq!(tag(HOST).await, None);
    assert_eq!(tag("ana.qa.test").await.unwrap(), "noindex");
    assert_eq!(tag("Web.Prod.Shop.Test.:80").await.unwrap(), "noindex");

    site.policy
        .headers
        .insert("X-Robots-Tag".into(), "all".into());
    proxy.put([Entry::Service(site)]).await;
    assert_eq!(tag(DEFAULT_HOST).await.unwrap(), "all");
}
