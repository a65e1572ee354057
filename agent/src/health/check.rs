//! Performs one health check: HTTP, gRPC, TCP connect, or a command inside the run. Both success and failure yield a
//! user-facing text, such as `HTTP 200` or `connection refused`.
//!
//! Each check has one timeout across all its steps, reads at most [`BODY_MAX`] bytes of body, follows no redirects, and
//! connects only to loopback addresses.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use optimus_common::backoff::Backoff;
use optimus_common::spec::{Check, Probe};
use optimus_host::net::namespace::NetworkNamespace;
use optimus_runner::Masker;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};

use super::{grpc, tls};
use crate::driver::{ExecOutput, Run, exec_captured};
use crate::network::ports::{self, PortState};

/// Maximum number of response body bytes read.
pub const BODY_MAX: usize = 4 << 10;
/// Maximum number of body characters quoted in a reason.
const EXCERPT_MAX: usize = 160;
/// The waits for the engine to forward a connection to a container. Only the probe's timeout limits them.
const ARRIVAL_DELAY: Backoff = Backoff::new(Duration::from_millis(5), Duration::MAX);

/// Describes a check for users: `GET http://127.0.0.1:20001/healthz`.
pub fn describe(probe: &Probe, port: u16) -> String {
    let host = || {
        probe
            .host
            .as_ref()
            .map(|host| format!(" for {host}"))
            .unwrap_or_default()
    };
    match &probe.check {
        Check::Http { path } => format!("GET http://127.0.0.1:{port}{path}{}", host()),
        Check::Https { path } => format!("GET https://127.0.0.1:{port}{path}{}", host()),
        Check::Tcp => format!("connect to 127.0.0.1:{port}"),
        Check::Grpc { service } if service.is_empty() => format!("gRPC health at 127.0.0.1:{port}"),
        Check::Grpc { service } => format!("gRPC health of {service} at 127.0.0.1:{port}"),
        Check::Command { argv } => format!("command {}", argv.join(" ")),
    }
}

/// Performs a command check inside the run.
pub async fn run_command_check(
    run: &dyn Run,
    argv: &[String],
    timeout: Duration,
) -> Result<String, String> {
    let ExecOutput { code, output } = exec_captured(run, argv.to_vec(), timeout).await?;
    let excerpt = excerpt(&output);
    let text = if excerpt.is_empty() {
        format!("exit status {code}")
    } else {
        format!("exit status {code}: {excerpt}")
    };
    if code == 0 { Ok(text) } else { Err(text) }
}

/// Performs an HTTP, HTTPS, TCP or gRPC check. `private_pid` is a process in the run's private network, if it has one.
pub async fn run_network_check(
    probe: &Probe,
    port: u16,
    private_pid: Option<u32>,
    masker: Masker,
) -> Result<String, String> {
    let connect = |port| async move {
        match connect(port, private_pid).await {
            Ok(stream) => Ok(stream),
            Err(error) => Err(describe_connect_error(&error, port, private_pid).await),
        }
    };
    let host = probe.host.as_deref();
    let attempt = async {
        match &probe.check {
            Check::Http { path } => http_get(connect(port).await?, port, path, host, masker).await,
            Check::Https { path } => {
                http_get(
                    tls::handshake(connect(port).await?, host).await?,
                    port,
                    path,
                    host,
                    masker,
                )
                .await
            }
            Check::Tcp => connect(port).await.map(|_| "connected".to_owned()),
            Check::Grpc { service } => {
                let result = grpc::check_health(connect(port).await?, port, service).await;
                result.map_err(|why| masker.mask_text(&why))
            }
            Check::Command { .. } => Err("a command check must run inside the replica".to_owned()),
        }
    };
    match tokio::time::timeout(probe.timeout.as_duration(), attempt).await {
        Ok(result) => result,
        Err(_) => Err(format!("timed out after {}", probe.timeout)),
    }
}

/// Performs a TCP check of a container's published port. The engine accepts every connection, so the check passes only
/// when a connection arrives at `container_port`, or if that cannot be determined.
pub async fn run_mapped_port_check(
    probe: &Probe,
    port: u16,
    pid: u32,
    container_port: u16,
) -> Result<String, String> {
    let attempt = async {
        let _connection = connect(port, None)
            .await
            .map_err(|e| describe_io_error(&e))?;
        let mut delay = ARRIVAL_DELAY.initial;
        loop {
            match tokio::task::spawn_blocking(move || ports::port_state(pid, container_port)).await
            {
                Ok(Some(PortState::Closed)) => {
                    return Err(format!(
                        "nothing is listening on port {container_port} in the container"
                    ));
                }
                Ok(Some(PortState::Listening)) => tokio::time::sleep(delay).await,
                _ => return Ok("connected".to_owned()),
            }
            delay = ARRIVAL_DELAY.next_delay(delay);
        }
    };
    let unreached = |_| {
        Err(format!(
            "the connection did not reach port {container_port} in the container; the program must listen on 0.0.0.0"
        ))
    };
    tokio::time::timeout(probe.timeout.as_duration(), attempt)
        .await
        .unwrap_or_else(unreached)
}

/// Names the address if the program listens on `localhost` and resolved that to `::1`, as Node.js does.
async fn describe_connect_error(
    error: &std::io::Error,
    port: u16,
    private_pid: Option<u32>,
) -> String {
    let text = describe_io_error(error);
    match connect_to((Ipv6Addr::LOCALHOST, port).into(), private_pid).await {
        // The second attempt rules out a program that has just opened its port for both families.
        Ok(_) if connect(port, private_pid).await.is_err() => {
            format!(
                "{text} at 127.0.0.1:{port}; the program listens only on IPv6 ([::1]:{port}) and must listen on 0.0.0.0"
            )
        }
        _ => text,
    }
}

pub(crate) async fn connect(port: u16, private_pid: Option<u32>) -> std::io::Result<TcpStream> {
    connect_to((Ipv4Addr::LOCALHOST, port).into(), private_pid).await
}

async fn connect_to(address: SocketAddr, private_pid: Option<u32>) -> std::io::Result<TcpStream> {
    let new_socket = move || match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    };
    let socket = match private_pid {
        Some(pid) => NetworkNamespace::of_process(pid)?.run(new_socket)?,
        None => new_socket()?,
    };
    socket.connect(address).await
}

async fn http_get(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    port: u16,
    path: &str,
    host: Option<&str>,
    mut masker: Masker,
) -> Result<String, String> {
    let request = http::Request::get(path)
        .header(
            http::header::HOST,
            host.map_or_else(|| format!("127.0.0.1:{port}"), str::to_owned),
        )
        .header(
            http::header::USER_AGENT,
            concat!("optimus-health/", env!("CARGO_PKG_VERSION")),
        )
        .header(http::header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|e| format!("invalid request path {path:?}: {e}"))?;
    let judge = async move |mut response: http::Response<Incoming>| {
        let status = response.status();
        if status.is_success() || status.is_redirection() {
            return Ok(format!("HTTP {}", status.as_u16()));
        }
        let mut body = Vec::new();
        let mut remaining = BODY_MAX;
        // Secrets are masked before the body is shortened, which could leave the start of one.
        while remaining > 0 && body.len() < EXCERPT_MAX * 4 {
            match response.body_mut().frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        let length = data.len().min(remaining);
                        body.extend_from_slice(&masker.mask(&data[..length], false));
                        remaining -= length;
                    }
                }
                Some(Err(_)) => break,
                None => {
                    body.extend_from_slice(&masker.mask(b"", true));
                    break;
                }
            }
        }
        let excerpt = excerpt(&body);
        Err(if excerpt.is_empty() {
            format!("HTTP {}", status.as_u16())
        } else {
            format!("HTTP {}: {excerpt}", status.as_u16())
        })
    };
    exchange(stream, request, judge).await.map_err(http_error)?
}

/// Sends one request on a connection, and passes the response to `read`.
pub(super) async fn exchange<T>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: http::Request<Empty<Bytes>>,
    read: impl AsyncFnOnce(http::Response<Incoming>) -> T,
) -> hyper::Result<T> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async { Ok(read(sender.send_request(request).await?).await) };
    // Drive the connection alongside the request and drop both together, so that no task outlives the check.
    tokio::pin!(connection);
    tokio::pin!(exchange);
    let mut connection_done = false;
    loop {
        tokio::select! {
            biased;
            result = &mut exchange => return result,
            _ = &mut connection, if !connection_done => connection_done = true,
        }
    }
}

pub(crate) fn http_error(error: hyper::Error) -> String {
    if error.is_parse() {
        return "the response is not valid HTTP".to_owned();
    }
    if error.is_incomplete_message() || error.is_canceled() || error.is_closed() {
        return "connection closed without a response".to_owned();
    }
    match std::error::Error::source(&error).and_then(|e| e.downcast_ref::<std::io::Error>()) {
        Some(io) => describe_io_error(io),
        None => error.to_string(),
    }
}

pub(crate) fn describe_io_error(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        std::io::ErrorKind::ConnectionReset => "connection reset".to_owned(),
        _ => error.to_string(),
    }
}

/// Returns the start of a body as one line of printable text.
fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || c.is_control())
        .filter(|w| !w.is_empty())
        .collect();
    let line = words.join(" ");
    match line.char_indices().nth(EXCERPT_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Span;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const SECRET: &str = "zebra  4711";

    /// Builds a probe with a five-second timeout.
    fn probe_for(check: Check) -> Probe {
        Probe {
            timeout: Span::secs(5),
            ..optimus_test_support::probe(check)
        }
    }

    /// Answers every connection with these bytes; keeps it open if `hold`.
    async fn server(reply: &'static [u8], hold: bool) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut request = [0; 1024];
                    let _ = stream.read(&mut request).await;
                    let _ = stream.write_all(reply).await;
                    if hold {
                        std::future::pending::<()>().await;
                    }
                });
            }
        });
        port
    }

    async fn get(port: u16) -> Result<String, String> {
        run_network_check(
            &probe_for(Check::Http {
                path: "/healthz".into(),
            }),
            port,
            None,
            Masker::new(vec![SECRET.into()]),
        )
        .await
    }

    #[tokio::test]
    async fn statuses_200_to_399_are_good_and_redirects_not_followed() {
        assert_eq!(
            get(server(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", false).await).await,
            Ok("HTTP 200".into())
        );
        let moved = server(
            b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n",
            false,
        )
        .await;
        assert_eq!(get(moved).await, Ok("HTTP 302".into()));
    }

    #[tokio::test]
    async fn https_check_accepts_any_certificate_and_sends_configured_host() {
        let key = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
        let provider = optimus_host::tls::provider();
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let secret =
            rustls_pki_types::PrivateKeyDer::try_from(key.signing_key.serialize_der()).unwrap();
        let config = config
            .with_no_client_auth()
            .with_single_cert(vec![key.cert.der().clone()], secret)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = acceptor.accept(stream).await.unwrap();
                let named = stream.get_ref().1.server_name() == Some("shop.example");
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap();
                let good = named
                    && String::from_utf8_lossy(&request[..length])
                        .contains("host: shop.example\r\n");
                let reply = if good {
                    "HTTP/1.1 204 No Content\r\n\r\n"
                } else {
                    "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n"
                };
                stream.write_all(reply.as_bytes()).await.unwrap();
            }
        });
        let mut probe = probe_for(Check::Https { path: "/".into() });
        assert_eq!(
            run_network_check(&probe, port, None, Masker::default()).await,
            Err("HTTP 400".into())
        );
        probe.host = Some("shop.example".into());
        assert_eq!(
            run_network_check(&probe, port, None, Masker::default()).await,
            Ok("HTTP 204".into())
        );
        assert_eq!(
            describe(&probe, 1),
            "GET https://127.0.0.1:1/ for shop.example"
        );
        let plain = server(b"HTTP/1.1 400 Bad Request\r\n\r\n", false).await;
        assert_eq!(
            run_network_check(&probe, plain, None, Masker::default()).await,
            Err("TLS handshake failed: the response is not TLS".into())
        );
    }

    #[tokio::test]
    async fn secret_in_a_body_is_masked_before_the_body_is_shortened() {
        let filler = "x".repeat(EXCERPT_MAX - 5);
        let reply = format!("HTTP/1.1 500 Oops\r\n\r\n{filler}{SECRET}");
        let port = server(reply.leak().as_bytes(), false).await;
        assert_eq!(get(port).await, Err(format!("HTTP 500: {filler}***")));
    }

    #[tokio::test]
    async fn error_status_includes_body_excerpt() {
        let port = server(b"HTTP/1.1 500 Oops\r\n\r\nno   database\x1b[31m\n", false).await;
        assert_eq!(get(port).await, Err("HTTP 500: no database [31m".into()));
        assert_eq!(
            get(server(
                b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
                false
            )
            .await)
            .await,
            Err("HTTP 404".into())
        );
    }

    #[tokio::test]
    async fn malformed_and_missing_responses_are_described() {
        assert_eq!(
            get(server(b"SSH-2.0-OpenSSH\r\n", false).await).await,
            Err("the response is not valid HTTP".into())
        );
        assert_eq!(
            get(server(b"", false).await).await,
            Err("connection closed without a response".into())
        );
        let free = {
            std::net::TcpListener::bind("127.0.0.1:0")
                .unwrap()
                .local_addr()
                .unwrap()
                .port()
        };
        assert_eq!(get(free).await, Err("connection refused".into()));
        assert_eq!(
            run_network_check(&probe_for(Check::Tcp), free, None, Masker::default()).await,
            Err("connection refused".into())
        );
    }

    #[tokio::test]
    async fn program_that_listens_only_on_ipv6_is_reported() {
        let listener = std::net::TcpListener::bind("[::1]:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let error = get(port).await.unwrap_err();
        let expected =
            format!("connection refused at 127.0.0.1:{port}; the program listens only on IPv6");
        assert!(error.starts_with(&expected), "{error}");
    }

    #[tokio::test]
    async fn endless_body_is_truncated_and_silent_server_times_out() {
        static ENDLESS: [u8; 64 << 10] = {
            let mut bytes = [b'x'; 64 << 10];
            let head = b"HTTP/1.1 503 Busy\r\ncontent-length: 99999999\r\n\r\n";
            let mut i = 0;
            while i < head.len() {
                bytes[i] = head[i];
                i += 1;
            }
            bytes
        };
        let error = get(server(&ENDLESS, true).await).await.unwrap_err();
        assert!(
            error.starts_with("HTTP 503: xxx") && error.chars().count() < 200,
            "{error}"
        );
        let short = Probe {
            timeout: Span::millis(50),
            ..probe_for(Check::Http { path: "/".into() })
        };
        let silent =
            run_network_check(&short, server(b"", true).await, None, Masker::default()).await;
        assert_eq!(silent, Err("timed out after 50ms".into()));
        // A response that trickles in forever also times out.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nx-slow: ")
                .await
                .unwrap();
            while stream.write_all(b"x").await.is_ok() {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        });
        assert_eq!(
            run_network_check(&short, port, None, Masker::default()).await,
            Err("timed out after 50ms".into())
        );
    }
}
