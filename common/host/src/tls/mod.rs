//! TLS configuration for all Optimus connections. The ring provider is passed explicitly, only the cluster CA is
//! trusted, and time comes from the [`Clock`].
//!
//! A certificate identifies its holder with one URI: `spiffe://<cluster>/agent/<node id>` or
//! `spiffe://<cluster>/server/<number>`. Server certificates also carry the DNS name [`SERVER_NAME`], which the CA
//! issues to no other role. Clients therefore verify the role by verifying that name, whichever address they dialled.
//!
//! **Expiry.** A client certificate that expired less than [`RENEWAL_GRACE`] ago passes the handshake, but its session
//! may only renew the certificate (see [`PeerIdentity::not_after`]). Otherwise a weekend-long server outage would lock
//! every agent out of the cluster. The same applies if the CA was rotated while the agent was offline, provided that
//! its key matches the registered one. Server certificates follow the rules of [`PinnedKeys`].

mod custom_certificate;
mod members;
mod peers;
mod roots;
mod server_certificate;
mod validity;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::{ClusterId, NodeId, Span, Timestamp};
use rcgen::PublicKeyData as _;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use sha2::{Digest as _, Sha256};

pub use self::custom_certificate::{CustomCertificate, CustomCertificateError};
pub use self::members::issued_by;
pub use self::peers::{ExpectedServer, NoPins, PinTable, PinnedKeys, peer_client};
pub use self::roots::{ROOTS_MAX, TrustRoots};
pub use self::server_certificate::ServerCertificate;
pub use self::validity::{Validity, validity};

/// The DNS name in every server certificate. No other certificate has it.
pub const SERVER_NAME: &str = "server.optimus.internal";
/// How long an expired agent certificate can still be used for renewal. The agent's key is registered and can be
/// revoked at any time, so this only limits forgotten nodes. It is long because a host may be off for months.
pub const RENEWAL_GRACE: Span = Span(400 * 24 * 3_600_000);
/// Maximum size of a certificate or certificate signing request.
pub const DER_MAX: usize = 8 << 10;

/// Returns the shared crypto provider (ring).
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it is the program's only crypto library"
)]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER
        .get_or_init(|| Arc::new(rustls::crypto::ring::default_provider()))
        .clone()
}

/// Makes [`provider`] the default of this process, which HTTP clients need. A second call does nothing.
pub fn install_provider() {
    let _ = CryptoProvider::clone(&provider()).install_default();
}

pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// Adapts a [`Clock`] to the rustls time provider interface.
pub struct ClockTimeProvider(pub Arc<dyn Clock>);

impl fmt::Debug for ClockTimeProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EnvTime")
    }
}
impl TimeProvider for ClockTimeProvider {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(
            self.0.now().0,
        )))
    }
}

/// An error from using a certificate, key or certificate signing request.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("malformed certificate: {0}")]
    Certificate(String),
    #[error("the certificate contains no Optimus identity")]
    NoIdentity,
    #[error("failed to generate a key or certificate request")]
    Generate(#[source] rcgen::Error),
    #[error("failed to set up TLS")]
    Setup(#[source] rustls::Error),
    #[error("failed to set up TLS: {0}")]
    Verifier(String),
}

/// The agent or server that a certificate identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Agent(NodeId),
    Server(u64),
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Agent(node) => write!(f, "agent/{node}"),
            Role::Server(number) => write!(f, "server/{number}"),
        }
    }
}

/// Returns the SPIFFE URI for `role` in `cluster`.
pub fn spiffe_uri(cluster: ClusterId, role: Role) -> String {
    format!("spiffe://{cluster}/{role}")
}

/// The identity in a certificate. It is trustworthy only if the signature was verified, as the handshake does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster: ClusterId,
    pub role: Role,
    /// SHA-256 of the public key (its SubjectPublicKeyInfo, DER).
    pub key_fingerprint: [u8; 32],
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl PeerIdentity {
    /// Parses the identity from a DER certificate.
    pub fn from_certificate(certificate: &[u8]) -> Result<Self, TlsError> {
        if certificate.len() > DER_MAX {
            return Err(TlsError::Certificate(format!(
                "{} bytes exceeds the limit of {DER_MAX}",
                certificate.len()
            )));
        }
        let malformed = |e: &dyn fmt::Display| TlsError::Certificate(e.to_string());
        let (_, parsed) =
            x509_parser::parse_x509_certificate(certificate).map_err(|e| malformed(&e))?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|e| malformed(&e))?
            .ok_or(TlsError::NoIdentity)?;
        let mut uris = names
            .value
            .general_names
            .iter()
            .filter_map(|name| match name {
                x509_parser::extensions::GeneralName::URI(uri) => Some(*uri),
                _ => None,
            });
        // Require exactly one URI. With two, different readers might pick different identities.
        let (Some(uri), None) = (uris.next(), uris.next()) else {
            return Err(TlsError::NoIdentity);
        };
        let (cluster, role) = parse_uri(uri).ok_or(TlsError::NoIdentity)?;
        let Validity {
            not_before,
            not_after,
        } = Validity::of(&parsed);
        Ok(PeerIdentity {
            cluster,
            role,
            key_fingerprint: sha256(parsed.tbs_certificate.subject_pki.raw),
            not_before,
            not_after,
        })
    }
}

fn parse_uri(uri: &str) -> Option<(ClusterId, Role)> {
    let mut parts = uri.strip_prefix("spiffe://")?.split('/');
    let cluster = parts.next()?.parse().ok()?;
    let role = match (parts.next()?, parts.next()?) {
        ("agent", node) => Role::Agent(node.parse().ok()?),
        ("server", number) => Role::Server(number.parse().ok()?),
        _ => return None,
    };
    // Accept only the canonical spelling, by formatting the URI again and comparing.
    (spiffe_uri(cluster, role) == uri).then_some((cluster, role))
}

/// A P-256 key pair.
pub struct Key(rcgen::KeyPair);

impl Key {
    pub fn generate() -> Result<Self, TlsError> {
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map(Key)
            .map_err(TlsError::Generate)
    }

    /// Parses a PKCS#8 DER key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, TlsError> {
        let der = PrivatePkcs8KeyDer::from(der);
        rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ECDSA_P256_SHA256)
            .map(Key)
            .map_err(TlsError::Generate)
    }

    /// Returns the private key as PKCS#8 DER. The result is secret.
    pub fn to_pkcs8(&self) -> zeroize::Zeroizing<Vec<u8>> {
        zeroize::Zeroizing::new(self.0.serialize_der())
    }

    /// Returns the key pair, for signing certificates.
    pub fn pair(&self) -> &rcgen::KeyPair {
        &self.0
    }

    pub fn into_pair(self) -> rcgen::KeyPair {
        self.0
    }

    pub fn fingerprint(&self) -> [u8; 32] {
        sha256(&self.0.subject_public_key_info())
    }

    pub fn private_der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.0.serialize_der()))
    }

    /// Creates a PKCS#10 certificate signing request in DER. It proves possession of the key, and the CA ignores its
    /// other contents.
    pub fn signing_request(&self) -> Result<Vec<u8>, TlsError> {
        let request = rcgen::CertificateParams::default()
            .serialize_request(&self.0)
            .map_err(TlsError::Generate)?;
        Ok(request.der().to_vec())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(withheld)")
    }
}

fn client_builder(
    clock: &Arc<dyn Clock>,
) -> Result<rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier>, TlsError> {
    rustls::ClientConfig::builder_with_details(
        provider(),
        Arc::new(ClockTimeProvider(clock.clone())),
    )
    .with_protocol_versions(&[&rustls::version::TLS13])
    .map_err(TlsError::Setup)
}

/// Builds a client config for connecting to the cluster's servers with a client certificate. It trusts the CAs in
/// `roots` (DER). Dial with [`SERVER_NAME`].
pub fn member_client<T: AsRef<[u8]>>(
    roots: &[T],
    certificate: &[u8],
    key: &Key,
    alpn: &[u8],
    clock: &Arc<dyn Clock>,
) -> Result<rustls::ClientConfig, TlsError> {
    let mut config = client_builder(clock)?
        .dangerous()
        .with_custom_certificate_verifier(members::verifier(TrustRoots::new(roots)?.current())?)
        .with_client_auth_cert(
            vec![CertificateDer::from(certificate.to_vec())],
            key.private_der(),
        )
        .map_err(TlsError::Setup)?;
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled(); // every session must authenticate again
    Ok(config)
}

/// Builds a client config that has no certificate and trusts only the CA with the given SHA-256. Dial with
/// [`SERVER_NAME`].
pub fn pinned_client(
    ca_sha256: [u8; 32],
    alpn: &[u8],
    clock: &Arc<dyn Clock>,
) -> Result<rustls::ClientConfig, TlsError> {
    let mut config = client_builder(clock)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PinnedCaVerifier { ca_sha256 }))
        .with_no_client_auth();
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// The rustls error message from a [`pinned_client`] when the server belongs to a different cluster.
pub const PIN_MISMATCH: &str = "the server belongs to a different cluster";

/// Finds the CA with the pinned hash in the server's chain, then verifies the chain, name and validity against it as
/// usual.
#[derive(Debug)]
struct PinnedCaVerifier {
    ca_sha256: [u8; 32],
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let ca = intermediates
            .iter()
            .find(|c| sha256(c) == self.ca_sha256)
            .ok_or_else(|| rustls::Error::General(PIN_MISMATCH.into()))?;
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|e| rustls::Error::General(e.to_string()))?;
        // During a CA rotation, the chain reaches the pinned CA through the new CA, which the old one cross-signed.
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Builds the server config for connections from agents and other servers. It requests a certificate issued by the
/// cluster CA, but a client without one passes the handshake so that it can redeem a join token. Handlers of
/// member-only protocols must therefore check the peer's identity before reading any data. `pins` lists the member
/// servers.
pub fn machine_server(
    roots: &Arc<TrustRoots>,
    certificates: Arc<dyn rustls::server::ResolvesServerCert>,
    pins: Arc<dyn PinnedKeys>,
    alpn: &[&[u8]],
    clock: &Arc<dyn Clock>,
) -> Result<rustls::ServerConfig, TlsError> {
    let mut config = rustls::ServerConfig::builder_with_details(
        provider(),
        Arc::new(ClockTimeProvider(clock.clone())),
    )
    .with_protocol_versions(&[&rustls::version::TLS13])
    .map_err(TlsError::Setup)?
    .with_client_cert_verifier(Arc::new(MemberVerifier {
        roots: roots.clone(),
        pins,
    }))
    .with_cert_resolver(certificates);
    config.alpn_protocols = alpn.iter().map(|a| a.to_vec()).collect();
    // Disable resumption. Every session must present its certificate, so that revocation always takes effect.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Ok(config)
}

/// Builds the server config for users and their tools: HTTPS over TLS 1.3, without client certificates.
pub fn https_server(
    certificates: Arc<dyn rustls::server::ResolvesServerCert>,
    clock: &Arc<dyn Clock>,
) -> Result<rustls::ServerConfig, TlsError> {
    let mut config = rustls::ServerConfig::builder_with_details(
        provider(),
        Arc::new(ClockTimeProvider(clock.clone())),
    )
    .with_protocol_versions(&[&rustls::version::TLS13])
    .map_err(TlsError::Setup)?
    .with_no_client_auth()
    .with_cert_resolver(certificates);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Verifies client certificates with webpki, with three exceptions. It accepts expired agent certificates within
/// [`RENEWAL_GRACE`], expired server certificates that match [`PinnedKeys`], and agent certificates from any issuer if
/// the key is the registered one.
#[derive(Debug)]
struct MemberVerifier {
    roots: Arc<TrustRoots>,
    pins: Arc<dyn PinnedKeys>,
}

impl ClientCertVerifier for MemberVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Sends no hints, because a client has only one certificate and the trusted CAs can change at runtime.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        use rustls::Error::InvalidCertificate;
        let verifier =
            WebPkiClientVerifier::builder_with_provider(self.roots.current(), provider())
                .build()
                .map_err(|e| rustls::Error::General(e.to_string()))?;
        let has_registered_key = || match PeerIdentity::from_certificate(end_entity) {
            Ok(PeerIdentity {
                role: Role::Agent(node),
                key_fingerprint,
                ..
            }) => self.pins.node_key(node) == Some(key_fingerprint),
            _ => false,
        };
        let check = |at| match verifier.verify_client_cert(end_entity, intermediates, at) {
            // The handshake proves possession of the registered key, which is stronger evidence than a CA that may be
            // retired.
            Err(InvalidCertificate(CertificateError::UnknownIssuer)) if has_registered_key() => {
                Ok(())
            }
            checked => checked.map(drop),
        };
        let checked = check(now);
        if let Err(error) = &checked
            && !peers::is_validity_period_error(error)
        {
            return Err(error.clone());
        }
        let unusable = || InvalidCertificate(CertificateError::ApplicationVerificationFailure);
        let identity = PeerIdentity::from_certificate(end_entity).map_err(|_| unusable())?;
        let needs_recheck = match identity.role {
            Role::Server(_) => peers::check_membership(&identity, &*self.pins, checked)?,
            Role::Agent(_) => {
                let expired_for =
                    Timestamp(now.as_secs().saturating_mul(1000)).since(identity.not_after);
                if checked.is_err() && expired_for > RENEWAL_GRACE {
                    return Err(InvalidCertificate(CertificateError::Expired));
                }
                checked.is_err()
            }
        };
        if needs_recheck {
            // All other checks must pass as of the certificate's last valid moment.
            check(peers::last_valid_time(&identity))?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &provider().signature_verification_algorithms,
        )
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &provider().signature_verification_algorithms,
        )
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_spiffe_uri_is_accepted() {
        let cluster = ClusterId(uuid::Uuid::from_u128(1));
        let node = NodeId(uuid::Uuid::from_u128(2));
        for role in [Role::Agent(node), Role::Server(3)] {
            assert_eq!(parse_uri(&spiffe_uri(cluster, role)), Some((cluster, role)));
        }
        let good = spiffe_uri(cluster, Role::Server(3));
        for bad in [
            format!("{good}/x"),
            format!("{good}?x"),
            good.replace("/3", "/03"),
            good.replace("server", "user"),
            good.replace("spiffe", "http"),
            good.to_uppercase(),
            good.replace('-', ""),
        ] {
            assert_eq!(parse_uri(&bad), None, "{bad}");
        }
    }

    #[test]
    fn tls_versions_below_1_3_are_rejected() {
        #[derive(Debug)]
        struct NoCertificate;
        impl rustls::server::ResolvesServerCert for NoCertificate {
            fn resolve(
                &self,
                _: rustls::server::ClientHello<'_>,
            ) -> Option<Arc<rustls::sign::CertifiedKey>> {
                None
            }
        }
        let config = Arc::new(
            https_server(Arc::new(NoCertificate), &crate::env::HostEnv::new().clock).unwrap(),
        );
        let refused = |version: &'static rustls::SupportedProtocolVersion| {
            let client = rustls::ClientConfig::builder_with_provider(provider())
                .with_protocol_versions(&[version])
                .unwrap();
            let client = client
                .with_root_certificates(rustls::RootCertStore::empty())
                .with_no_client_auth();
            let mut client =
                rustls::ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap())
                    .unwrap();
            let mut server = rustls::ServerConnection::new(config.clone()).unwrap();
            let mut hello = Vec::new();
            client.write_tls(&mut hello).unwrap();
            server.read_tls(&mut hello.as_slice()).unwrap();
            matches!(
                server.process_new_packets(),
                Err(rustls::Error::PeerIncompatible(_))
            )
        };
        assert!(refused(&rustls::version::TLS12));
        assert!(
            !refused(&rustls::version::TLS13),
            "TLS 1.3 should fail only for lack of a certificate"
        );
    }

    #[test]
    fn a_key_keeps_its_fingerprint_through_storage() {
        let key = Key::generate().unwrap();
        let restored = Key::from_pkcs8(&key.to_pkcs8()).unwrap();
        assert_eq!(key.fingerprint(), restored.fingerprint());
        assert!(Key::from_pkcs8(b"junk").is_err());
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_certificate_bytes_do_not_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..600)) {
            let _ = PeerIdentity::from_certificate(&bytes);
        }
    }
}
