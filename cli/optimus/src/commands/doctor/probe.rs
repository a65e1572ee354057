//! Anonymous probes of a server's API and UDP port.
//!
//! The probes accept any certificate, because they must work before this host trusts the cluster, and with an expired
//! certificate or a wrong clock. They therefore never send a credential, and their results serve only for diagnosis.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use optimus_cli::client::root_cause;
use optimus_cli::ui::output::now;
use optimus_common::Timestamp;
use optimus_common::protocol::ALPN_JOIN;
use optimus_host::dial::{DialError, dial};
use optimus_host::{tls, transport};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Default ports of a server: TCP for the API, and UDP for agents and other servers.
pub const API_PORT: u16 = 7600;
pub const AGENT_PORT: u16 = 7601;

/// Time limit of one probe.
pub const TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum wait for the packet that closes a QUIC connection to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The head of an HTTP response, with the local times around the request.
#[derive(Debug, Clone, Copy)]
pub struct Response {
    pub status: u16,
    /// The server's clock from the `Date` header, which has whole seconds.
    pub date: Option<Timestamp>,
    pub sent: Timestamp,
    pub received: Timestamp,
}

/// Why a QUIC handshake did not complete.
#[derive(Debug, Clone)]
pub enum HandshakeError {
    Unresolved(String),
    NoResponse,
    Other(String),
}

/// Sends a `GET` without credentials, and does not read the body.
pub async fn get(url: &str) -> Result<Response, String> {
    let builder = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT);
    let client = builder
        .tls_backend_preconfigured(anonymous_tls(b"http/1.1")?)
        .build()
        .map_err(|error| root_cause(&error))?;
    let sent = now();
    let response = client
        .get(url)
        .send()
        .await
        .map_err(|error| root_cause(&error))?;
    let date = response
        .headers()
        .get(reqwest::header::DATE)
        .and_then(|value| parse_http_date(value.to_str().ok()?));
    Ok(Response {
        status: response.status().as_u16(),
        date,
        sent,
        received: now(),
    })
}

/// Completes a QUIC handshake and returns the server's certificate chain in DER, leaf first.
///
/// It uses the join protocol without a client certificate and sends no request, so it cannot replace an agent's session
/// or use up a join token.
pub async fn handshake(address: &str) -> Result<Vec<Vec<u8>>, HandshakeError> {
    let setup_failed = |error: transport::SetupError| HandshakeError::Other(root_cause(&error));
    let config = transport::client_config(anonymous_tls(ALPN_JOIN).map_err(HandshakeError::Other)?)
        .map_err(setup_failed)?;
    let endpoint = transport::client_endpoint().map_err(setup_failed)?;
    let connection =
        dial(&endpoint, config, address, TIMEOUT)
            .await
            .map_err(|error| match error {
                DialError::Unreachable(reason) if reason.contains("resolve") => {
                    HandshakeError::Unresolved(reason)
                }
                DialError::Unreachable(reason) if reason.ends_with("(UDP)") => {
                    HandshakeError::NoResponse
                }
                other => HandshakeError::Other(other.to_string()),
            })?;
    let chain = connection
        .peer_identity()
        .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok());
    connection.close(transport::close::DONE.into(), b"");
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await; // otherwise the server times the connection out
    Ok(chain
        .map(|chain| {
            chain
                .iter()
                .map(|certificate| certificate.to_vec())
                .collect()
        })
        .unwrap_or_default())
}

/// Maps a wildcard listen address to the loopback address.
pub fn connectable(address: SocketAddr) -> SocketAddr {
    match address {
        _ if !address.ip().is_unspecified() => address,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, address.port()).into(),
    }
}

fn parse_http_date(text: &str) -> Option<Timestamp> {
    let time = jiff::fmt::rfc2822::DateTimeParser::new()
        .parse_timestamp(text)
        .ok()?;
    u64::try_from(time.as_millisecond()).ok().map(Timestamp)
}

fn anonymous_tls(alpn: &[u8]) -> Result<rustls::ClientConfig, String> {
    let builder = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13]);
    let builder = builder.map_err(|error| error.to_string())?;
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.to_vec()];
    Ok(config)
}

/// Accepts every certificate whose key the server holds.
#[derive(Debug)]
struct AnyCertificate;

type Verified<T> = Result<T, rustls::Error>;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Verified<ServerCertVerified> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &tls::provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_dates_are_parsed() {
        assert_eq!(
            parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT"),
            Some(Timestamp(784_111_777_000))
        );
        assert_eq!(parse_http_date("yesterday"), None);
    }
}
