//! HTTPS, redirects and ACME challenges.

use http::{Request, Version, header};
use optimus_common::routing::{Challenge, Entry};
use optimus_common::spec::network::IngressPolicy;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::backend::{echo, full};
use crate::client::{connect_http2, fetch, get, read, request, tls};
use crate::harness::{HOST, Proxy, certificate, within};

fn leaf(stream: &TlsStream<TcpStream>) -> Vec<u8> {
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

fn challenge() -> Entry {
    Entry::Challenge(Challenge {
        host: HOST.into(),
        token: "token".into(),
        key_authorization: "token.thumbprint".into(),
    })
}

#[tokio::test]
async fn http2_over_tls_is_forwarded_as_http1() {
    let mut proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    proxy.put([Entry::Certificate(certificate(HOST))]).await;
    let request = Request::get(format!("https://{HOST}/a?b"))
        .header(header::COOKIE, "a=1")
        .header(header::COOKIE, "b=2");
    let mut sender = connect_http2(proxy.https()).await;
    let response = read(
        within(sender.send_request(request.body(full("")).unwrap()))
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(
        (response.version(), response.body().as_str()),
        (Version::HTTP_2, "web /a?b")
    );
    assert_eq!(response.headers()["seen-host"], HOST);
    assert_eq!(response.headers()["seen-cookie"], "a=1; b=2");
    assert_eq!(response.headers()["seen-x-forwarded-proto"], "https");
}

#[tokio::test]
async fn certificate_is_chosen_by_server_name_and_can_be_replaced() {
    let mut proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    for (pattern, host) in [(HOST, HOST), ("*.web.test", "a.web.test"), (HOST, HOST)] {
        let certificate = certificate(pattern);
        proxy.put([Entry::Certificate(certificate.clone())]).await;
        assert_eq!(
            leaf(&tls(proxy.https(), host, "http/1.1").await.unwrap()),
            certificate.chain[0],
            "{host}"
        );
    }
    assert!(tls(proxy.https(), "other.test", "http/1.1").await.is_err());
}

#[tokio::test]
async fn http_redirects_to_https_once_the_host_has_a_certificate() {
    let mut proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    assert_eq!(get(proxy.http()).await.status(), 200);
    proxy.put([Entry::Certificate(certificate(HOST))]).await;
    let with_port = |port: u16| format!("{HOST}:{port}");
    for (from, to) in [
        (HOST.to_owned(), HOST.to_owned()),
        (
            with_port(proxy.http().port()),
            with_port(proxy.https().port()),
        ),
    ] {
        let response = fetch(proxy.http(), request(&from, "/a?b")).await;
        assert_eq!(response.status(), 308);
        assert_eq!(
            response.headers()[header::LOCATION],
            format!("https://{to}/a?b")
        );
    }
}

#[tokio::test]
async fn http_01_challenge_is_answered_without_a_redirect() {
    let mut proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    proxy
        .put([challenge(), Entry::Certificate(certificate(HOST))])
        .await;
    let response = fetch(
        proxy.http(),
        request(HOST, "/.well-known/acme-challenge/token"),
    )
    .await;
    assert_eq!(
        (response.status().as_u16(), response.body().as_str()),
        (200, "token.thumbprint")
    );
    assert_eq!(
        fetch(
            proxy.http(),
            request(HOST, "/.well-known/acme-challenge/other")
        )
        .await
        .status(),
        308
    );
    assert_eq!(
        fetch(
            proxy.http(),
            request("other.test", "/.well-known/acme-challenge/token")
        )
        .await
        .status(),
        404
    );
}

#[tokio::test]
async fn tls_alpn_01_challenge_is_answered_only_for_its_protocol() {
    let mut proxy = Proxy::serving(echo("web").await, IngressPolicy::default()).await;
    assert!(tls(proxy.https(), HOST, "acme-tls/1").await.is_err());
    proxy.put([challenge()]).await;
    let stream = tls(proxy.https(), HOST, "acme-tls/1").await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"acme-tls/1"[..]));

    // The DER of the critical acmeIdentifier extension (RFC 8737), up to the digest.
    let prefix = b"\x06\x08\x2b\x06\x01\x05\x05\x07\x01\x1f\x01\x01\xff\x04\x22\x04\x20";
    let extension = [&prefix[..], &optimus_host::tls::sha256(b"token.thumbprint")].concat();
    assert!(
        leaf(&stream)
            .windows(extension.len())
            .any(|window| window == extension)
    );
    assert!(tls(proxy.https(), HOST, "h2").await.is_err());
}
