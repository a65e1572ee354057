//! Minimal client for the standard gRPC health protocol (`grpc.health.v1.Health/Check`).
//!
//! The request has one field and the response one number, so both are encoded by hand.

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

/// Maximum number of response bytes read.
const RESPONSE_MAX: usize = 4 << 10;
/// Size of the message prefix: a compression flag and the length.
const PREFIX_LEN: usize = 5;

/// Checks whether `service` is serving. An empty name means the whole server.
pub async fn check_health(stream: TcpStream, port: u16, service: &str) -> Result<String, String> {
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake
        .await
        .map_err(|e| format!("the response is not valid HTTP/2: {e}"))?;
    let exchange = async move {
        let request = Request::builder()
            .method(Method::POST)
            .uri(format!(
                "http://127.0.0.1:{port}/grpc.health.v1.Health/Check"
            ))
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers")
            .header(
                header::USER_AGENT,
                concat!("optimus-health/", env!("CARGO_PKG_VERSION")),
            )
            .body(Full::new(Bytes::from(encode_request(service))))
            .map_err(|e| e.to_string())?;
        let mut response = sender
            .send_request(request)
            .await
            .map_err(|e| format!("the response is not valid gRPC: {e}"))?;
        let status_error = |headers: &http::HeaderMap| {
            let status = headers
                .get("grpc-status")
                .and_then(|status| status.to_str().ok())
                .filter(|status| *status != "0")?;
            let message = headers
                .get("grpc-message")
                .and_then(|message| message.to_str().ok())
                .unwrap_or_default();
            Some(
                format!(
                    "gRPC status {status} {}{message}",
                    describe_status_code(status)
                )
                .trim_end()
                .to_owned(),
            )
        };
        if let Some(why) = status_error(response.headers()) {
            return Err(why);
        }
        if !response.status().is_success() {
            return Err(format!("HTTP {}", response.status().as_u16()));
        }
        let mut payload = Vec::new();
        while let Some(frame) = response.body_mut().frame().await {
            match frame.map_err(|e| e.to_string())?.into_data() {
                Ok(data) if payload.len() + data.len() > RESPONSE_MAX => {
                    return Err("the health check response is too large".to_owned());
                }
                Ok(data) => payload.extend_from_slice(&data),
                Err(trailers) => {
                    if let Some(why) = trailers.trailers_ref().and_then(status_error) {
                        return Err(why);
                    }
                }
            }
        }
        match decode_status(&payload) {
            Some(1) => Ok("SERVING".to_owned()),
            Some(2) => Err("NOT_SERVING".to_owned()),
            Some(3) => Err("SERVICE_UNKNOWN".to_owned()),
            Some(other) => Err(format!("health status {other}")),
            None => Err("invalid gRPC health check response".to_owned()),
        }
    };
    // Drive the connection alongside the request and drop both together.
    tokio::select! {
        payload = exchange => payload,
        ended = connection => Err(ended.map_or_else(|e| e.to_string(), |()| "connection closed without a response".to_owned())),
    }
}

/// Encodes `HealthCheckRequest { service }` with its prefix.
fn encode_request(service: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(0x0a); // field 1, bytes
        let mut length = service.len();
        while length >= 0x80 {
            message.push((length as u8 & 0x7f) | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend_from_slice(service.as_bytes());
    }
    let mut bytes = vec![0];
    bytes.extend_from_slice(&(message.len() as u32).to_be_bytes());
    bytes.extend_from_slice(&message);
    bytes
}

/// Decodes the `status` of a `HealthCheckResponse`. An omitted field is 0.
fn decode_status(payload: &[u8]) -> Option<u64> {
    let length = u32::from_be_bytes(payload.get(1..PREFIX_LEN)?.try_into().ok()?) as usize;
    let message = payload
        .get(PREFIX_LEN..PREFIX_LEN + length)
        .filter(|_| payload[0] == 0)?;
    match message {
        [] => Some(0),
        [0x08, value, ..] if *value < 0x80 => Some(u64::from(*value)),
        _ => None,
    }
}

fn describe_status_code(status: &str) -> &'static str {
    match status {
        "5" => "(not found) ",
        "12" => "(unimplemented: the server has no health service) ",
        "14" => "(unavailable) ",
        _ => "",
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn messages_match_the_wire_format() {
        assert_eq!(encode_request(""), [0, 0, 0, 0, 0]);
        assert_eq!(encode_request("ab"), [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        assert_eq!(encode_request(&"x".repeat(300))[5..8], [0x0a, 0xac, 0x02]);
        assert_eq!(decode_status(&[0, 0, 0, 0, 2, 8, 1]), Some(1));
        assert_eq!(decode_status(&[0, 0, 0, 0, 0]), Some(0));
        for bad in [
            &[][..],
            &[0, 0],
            &[0, 0, 0, 0, 9, 8, 1],
            &[1, 0, 0, 0, 2, 8, 1],
            &[0, 0, 0, 0, 2, 0x12, 0],
        ] {
            assert_eq!(decode_status(bad), None, "{bad:?}");
        }
    }

    /// Starts a server that answers one request with this body and gRPC status.
    async fn server(payload: &'static [u8], status: &'static str) -> u16 {
        use http_body_util::StreamBody;
        use hyper::body::Frame;
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(
                move |request: Request<hyper::body::Incoming>| async move {
                    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                    let mut trailers = http::HeaderMap::new();
                    trailers.insert("grpc-status", status.parse().unwrap());
                    let frames = [
                        Frame::data(Bytes::from_static(payload)),
                        Frame::trailers(trailers),
                    ]
                    .map(Ok::<_, std::convert::Infallible>);
                    let response =
                        http::Response::builder().header("content-type", "application/grpc");
                    Ok::<_, std::convert::Infallible>(
                        response
                            .body(StreamBody::new(futures_util::stream::iter(frames)))
                            .unwrap(),
                    )
                },
            );
            let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
        port
    }

    async fn check_shop(port: u16) -> Result<String, String> {
        check_health(
            TcpStream::connect((Ipv4Addr::LOCALHOST, port))
                .await
                .unwrap(),
            port,
            "shop",
        )
        .await
    }

    #[tokio::test]
    async fn serving_status_is_reported() {
        assert_eq!(
            check_shop(server(&[0, 0, 0, 0, 2, 8, 1], "0").await).await,
            Ok("SERVING".into())
        );
        assert_eq!(
            check_shop(server(&[0, 0, 0, 0, 2, 8, 2], "0").await).await,
            Err("NOT_SERVING".into())
        );
        let unknown = check_shop(server(&[], "5").await).await.unwrap_err();
        assert!(
            unknown.starts_with("gRPC status 5 (not found)"),
            "{unknown}"
        );
    }
}
