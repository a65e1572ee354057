//! TLS client for health checks on this host.
//!
//! Certificates are not verified. A workload's certificate is issued for its public name, often by a private CA, and
//! the connection goes over loopback, so the certificate's identity says nothing about health.

use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

static CLIENT: LazyLock<Result<TlsConnector, Error>> = LazyLock::new(|| {
    let provider = optimus_host::tls::provider();
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?;
    let any = Arc::new(AcceptAnyCertificate(provider));
    Ok(TlsConnector::from(Arc::new(
        config
            .dangerous()
            .with_custom_certificate_verifier(any)
            .with_no_client_auth(),
    )))
});

/// Performs the TLS handshake. The error is a user-facing message.
pub async fn handshake(
    stream: TcpStream,
    host: Option<&str>,
) -> Result<TlsStream<TcpStream>, String> {
    let client = CLIENT.as_ref().map_err(ToString::to_string)?;
    // Strip the port that a Host value may include.
    let name = host.map(|host| {
        host.rsplit_once(':')
            .map_or(host, |(name, _)| name)
            .to_owned()
    });
    let name = name
        .and_then(|name| ServerName::try_from(name).ok())
        .unwrap_or_else(|| ServerName::from(std::net::IpAddr::from(Ipv4Addr::LOCALHOST)));
    client.connect(name, stream).await.map_err(|error| {
        match error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<Error>())
        {
            Some(Error::InvalidMessage(_)) => {
                "TLS handshake failed: the response is not TLS".to_owned()
            }
            _ => format!("TLS handshake failed: {error}"),
        }
    })
}

/// Accepts any certificate, as long as the server proves that it holds the key.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
