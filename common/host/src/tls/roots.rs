//! The set of trusted CAs. Several can be trusted at once, so that the old and new CA overlap during a rotation.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

use super::TlsError;

/// Maximum number of trusted CAs: the previous, current and next one, plus one spare.
pub const ROOTS_MAX: usize = 4;

/// The cluster's CA certificates, shared by all verifiers. A change takes effect at the next handshake.
#[derive(Debug)]
pub struct TrustRoots(RwLock<Arc<RootCertStore>>);

impl TrustRoots {
    /// Creates the set from one or more DER certificates.
    pub fn new<T: AsRef<[u8]>>(certificates: &[T]) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(TrustRoots(RwLock::new(build_store(
            certificates,
        )?))))
    }

    /// Replaces the trusted CAs. On error, the set is unchanged.
    pub fn replace<T: AsRef<[u8]>>(&self, certificates: &[T]) -> Result<(), TlsError> {
        let fresh = build_store(certificates)?;
        *self.0.write() = fresh;
        Ok(())
    }

    /// Returns the currently trusted CAs.
    pub fn current(&self) -> Arc<RootCertStore> {
        self.0.read().clone()
    }
}

fn build_store<T: AsRef<[u8]>>(certificates: &[T]) -> Result<Arc<RootCertStore>, TlsError> {
    if certificates.is_empty() || certificates.len() > ROOTS_MAX {
        return Err(TlsError::Verifier(format!(
            "got {} CA certificates, expected 1 to {ROOTS_MAX}",
            certificates.len()
        )));
    }
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots
            .add(CertificateDer::from(certificate.as_ref().to_vec()))
            .map_err(TlsError::Setup)?;
    }
    Ok(Arc::new(roots))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ca_set_leaves_roots_unchanged() {
        let certificate = |name: &str| {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            rcgen::CertificateParams::new(vec![name.to_owned()])
                .unwrap()
                .self_signed(&key)
                .unwrap()
                .der()
                .to_vec()
        };
        let roots = TrustRoots::new(&[certificate("a"), certificate("b")]).unwrap();
        assert_eq!(roots.current().len(), 2);
        assert!(roots.replace::<Vec<u8>>(&[]).is_err());
        assert!(roots.replace(&[b"junk".to_vec()]).is_err());
        assert!(
            roots
                .replace(&vec![certificate("c"); ROOTS_MAX + 1])
                .is_err()
        );
        assert_eq!(roots.current().len(), 2);
        roots.replace(&[certificate("d")]).unwrap();
        assert_eq!(roots.current().len(), 1);
    }
}
