//! Server certificate verification for agents. It checks the cluster's CAs and the server name, and tolerates
//! certificates that are not yet valid.
//!
//! Such a certificate only shows that the local clock is behind or the server's is ahead. Rejecting it would drop a
//! node from the cluster over a dead clock battery. Expired certificates are still rejected.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{PeerIdentity, TlsError, TrustRoots, peers, provider};

/// Builds a server certificate verifier that trusts `roots`.
pub(super) fn verifier(roots: Arc<RootCertStore>) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let inner = WebPkiServerVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|e| TlsError::Verifier(e.to_string()))?;
    Ok(Arc::new(SkewTolerantVerifier(inner)))
}

/// Returns whether `ca` signed the agent certificate, ignoring its validity period. Both are DER.
pub fn issued_by(certificate: &[u8], ca: &[u8]) -> bool {
    TrustRoots::new(&[ca]).is_ok_and(|roots| roots.has_issued(certificate))
}

impl TrustRoots {
    /// Returns whether one of these CAs signed the agent certificate (DER), ignoring its validity period.
    pub fn has_issued(&self, certificate: &[u8]) -> bool {
        let check = || {
            let identity = PeerIdentity::from_certificate(certificate).ok()?;
            let verifier = WebPkiClientVerifier::builder_with_provider(self.current(), provider())
                .build()
                .ok()?;
            verifier
                .verify_client_cert(
                    &CertificateDer::from(certificate),
                    &[],
                    peers::last_valid_time(&identity),
                )
                .ok()
        };
        check().is_some()
    }
}

#[derive(Debug)]
struct SkewTolerantVerifier(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for SkewTolerantVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let check = |at| {
            self.0
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, at)
        };
        match check(now) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
            )) => {
                let identity = PeerIdentity::from_certificate(end_entity)
                    .map_err(|e| Error::General(e.to_string()))?;
                check(peers::last_valid_time(&identity))
            }
            checked => checked,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
