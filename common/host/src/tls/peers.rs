//! Mutual TLS between servers. Each end verifies that the other is the expected server and is still a member.
//!
//! Membership comes from [`PinnedKeys`], which is fed from the replicated state:
//!
//! | certificate of server n | n is not a member | registered key | different key |
//! |---|---|---|---|
//! | valid | rejected | accepted | rejected |
//! | expired, or not yet valid | rejected | accepted | rejected |
//!
//! Neither expiry nor hours of clock skew can lock a server out of its cluster, and a removed server is rejected
//! immediately.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::env::Clock;
use optimus_common::{ClusterId, NodeId};
use parking_lot::RwLock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{PeerIdentity, Role, TlsError, TrustRoots, client_builder, provider};

/// The registered public keys of the member servers.
///
/// This is queried on every handshake and request, so it must be as cheap as a map lookup. A server that has just
/// joined, or has not yet replayed its log, must learn the members from another source. Otherwise it would reject even
/// the leader that is about to send it the state.
pub trait PinnedKeys: Debug + Send + Sync + 'static {
    /// Returns the SHA-256 of the public key (SubjectPublicKeyInfo, DER) of `server`, or `None` if it is not a member.
    fn server_key(&self, server: u64) -> Option<[u8; 32]>;

    /// Returns the same hash for a node. A node with its registered key may renew its certificate even if the issuing
    /// CA was rotated out while the node was offline.
    fn node_key(&self, _node: NodeId) -> Option<[u8; 32]> {
        None
    }
}

/// An empty member set, for a server without peers.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoPins;

impl PinnedKeys for NoPins {
    fn server_key(&self, _: u64) -> Option<[u8; 32]> {
        None
    }
}

/// A [`PinnedKeys`] table that its owner keeps up to date.
#[derive(Debug, Default)]
pub struct PinTable(RwLock<BTreeMap<u64, [u8; 32]>>);

impl PinTable {
    pub fn new(keys: impl IntoIterator<Item = (u64, [u8; 32])>) -> Arc<Self> {
        Arc::new(PinTable(RwLock::new(keys.into_iter().collect())))
    }

    /// Replaces the whole member set.
    pub fn replace(&self, keys: impl IntoIterator<Item = (u64, [u8; 32])>) {
        *self.0.write() = keys.into_iter().collect();
    }

    pub fn set(&self, server: u64, key: [u8; 32]) {
        self.0.write().insert(server, key);
    }

    pub fn remove(&self, server: u64) {
        self.0.write().remove(&server);
    }
}

impl PinnedKeys for PinTable {
    fn server_key(&self, server: u64) -> Option<[u8; 32]> {
        self.0.read().get(&server).copied()
    }
}

/// The identity that a peer's certificate must have.
#[derive(Debug, Clone)]
pub struct ExpectedServer {
    pub cluster: ClusterId,
    pub server: u64,
}

/// Builds a client config for connecting to one specific server with this server's certificate. Dial with
/// [`super::SERVER_NAME`].
pub fn peer_client(
    roots: &Arc<TrustRoots>,
    expected: ExpectedServer,
    certificate: Arc<dyn ResolvesClientCert>,
    pins: Arc<dyn PinnedKeys>,
    alpn: &[u8],
    clock: &Arc<dyn Clock>,
) -> Result<rustls::ClientConfig, TlsError> {
    let verifier = ServerVerifier {
        roots: roots.clone(),
        expected,
        pins,
    };
    let mut config = client_builder(clock)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(certificate);
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled(); // every connection must authenticate again
    Ok(config)
}

/// Returns whether the error is that a certificate has expired or is not yet valid.
pub(super) fn is_validity_period_error(error: &Error) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    matches!(
        error,
        Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
        )
    )
}

/// Returns the last time at which a certificate is valid. Verifying at that time checks everything except the validity
/// period.
pub(super) fn last_valid_time(identity: &PeerIdentity) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(identity.not_after.0))
}

/// Checks a server certificate against the table in the module docs, given webpki's result in `checked`. Returns
/// whether the certificate must be verified again as of its [`last_valid_time`].
pub(super) fn check_membership(
    identity: &PeerIdentity,
    pins: &dyn PinnedKeys,
    checked: Result<(), Error>,
) -> Result<bool, Error> {
    let Role::Server(server) = identity.role else {
        return Err(Error::General("not a server certificate".into()));
    };
    let expired = match &checked {
        Ok(()) => false,
        Err(error) if is_validity_period_error(error) => true,
        Err(_) => return checked.map(|()| false),
    };
    match pins.server_key(server) {
        None => Err(Error::InvalidCertificate(CertificateError::Revoked)),
        // A server never changes its key, so a different key means a different server.
        Some(key) if key != identity.key_fingerprint && expired => {
            Err(Error::InvalidCertificate(CertificateError::Expired))
        }
        Some(key) if key != identity.key_fingerprint => {
            Err(Error::InvalidCertificate(CertificateError::Revoked))
        }
        Some(_) => Ok(expired),
    }
}

#[derive(Debug)]
struct ServerVerifier {
    roots: Arc<TrustRoots>,
    expected: ExpectedServer,
    pins: Arc<dyn PinnedKeys>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier =
            WebPkiServerVerifier::builder_with_provider(self.roots.current(), provider())
                .build()
                .map_err(|e| Error::General(e.to_string()))?;
        let check = |at| {
            verifier
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, at)
                .map(drop)
        };
        let checked = check(now);
        if let Err(error) = &checked
            && !is_validity_period_error(error)
        {
            return Err(error.clone());
        }
        let identity = PeerIdentity::from_certificate(end_entity)
            .map_err(|e| Error::General(e.to_string()))?;
        let ExpectedServer { cluster, server } = self.expected;
        if identity.cluster != cluster || identity.role != Role::Server(server) {
            let found = identity.role;
            let of = identity.cluster;
            return Err(Error::General(format!(
                "the certificate belongs to {found} in cluster {of}, expected server/{server} in {cluster}"
            )));
        }
        if check_membership(&identity, &*self.pins, checked)? {
            check(last_valid_time(&identity))?;
        }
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
            &provider().signature_verification_algorithms,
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
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
