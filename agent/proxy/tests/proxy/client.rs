//! HTTP, TLS and WebSocket clients.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::backend::{Body, full};
use crate::harness::{HOST, within};

pub fn request(host: &str, target: &str) -> http::request::Builder {
    Request::builder().uri(target).header(header::HOST, host)
}

pub async fn connect(address: SocketAddr) -> http1::SendRequest<Body> {
    let (sender, connection) =
        http1::handshake(TokioIo::new(TcpStream::connect(address).await.unwrap()))
            .await
            .unwrap();
    tokio::spawn(connection.with_upgrades());
    sender
}

/// Sends a request on a new HTTP/1.1 connection, and returns once the response headers have arrived.
pub async fn send(address: SocketAddr, request: Request<Body>) -> Response<Incoming> {
    within(connect(address).await.send_request(request))
        .await
        .unwrap()
}

pub async fn read(response: Response<Incoming>) -> Response<String> {
    let (head, body) = response.into_parts();
    Response::from_parts(
        head,
        String::from_utf8(within(body.collect()).await.unwrap().to_bytes().to_vec()).unwrap(),
    )
}

/// Sends a request without a body and reads the whole response.
pub async fn fetch(address: SocketAddr, request: http::request::Builder) -> Response<String> {
    read(send(address, request.body(full("")).unwrap()).await).await
}

/// Requests the root of [`HOST`].
pub async fn get(address: SocketAddr) -> Response<String> {
    fetch(address, request(HOST, "/")).await
}

/// Writes `bytes` and returns everything that arrives until the proxy closes or resets the connection.
pub async fn raw(address: SocketAddr, bytes: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut received = vec![];
    stream.write_all(bytes.as_bytes()).await.unwrap();
    if let Err(error) = within(stream.read_to_end(&mut received)).await {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
    String::from_utf8(received).unwrap()
}

/// Asserts that `expected` is the next data of a body that has not ended.
pub async fn expect_data(body: &mut Incoming, expected: &str) {
    let mut received = vec![];
    while received.len() < expected.len() {
        received.extend(
            within(body.frame())
                .await
                .unwrap()
                .unwrap()
                .into_data()
                .unwrap(),
        );
    }
    assert_eq!(String::from_utf8(received).unwrap(), expected);
}

/// Opens a WebSocket to [`HOST`].
pub async fn websocket(address: SocketAddr) -> TokioIo<Upgraded> {
    upgrade(address, request(HOST, "/")).await
}

pub async fn upgrade(address: SocketAddr, builder: http::request::Builder) -> TokioIo<Upgraded> {
    const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
    let upgrade = builder
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket");
    let response = send(
        address,
        upgrade
            .header(header::SEC_WEBSOCKET_KEY, KEY)
            .body(full(""))
            .unwrap(),
    )
    .await;
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(response.headers()["seen-sec-websocket-key"], KEY);
    TokioIo::new(within(hyper::upgrade::on(response)).await.unwrap())
}

/// Asserts that a masked WebSocket frame comes back unchanged.
pub async fn expect_echo(socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    let frame = *b"\x81\x85\x37\xfa\x21\x3d\x7f\x9f\x4d\x51\x58";
    let mut received = [0; 11];
    socket.write_all(&frame).await.unwrap();
    within(socket.read_exact(&mut received)).await.unwrap();
    assert_eq!(received, frame);
}

pub async fn tls(
    address: SocketAddr,
    host: &str,
    protocol: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let builder = rustls::ClientConfig::builder_with_provider(optimus_host::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    let name = ServerName::try_from(host.to_owned()).unwrap();
    let stream = TcpStream::connect(address).await?;
    within(tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream)).await
}

/// Opens an HTTP/2 connection to [`HOST`] over TLS.
pub async fn connect_http2(address: SocketAddr) -> http2::SendRequest<Body> {
    let stream = tls(address, HOST, "h2").await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

/// Accepts every certificate, because rustls cannot parse one for TLS-ALPN-01. The tests compare the bytes instead.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
