//! An operator-supplied TLS certificate, served to clients that request one of its names through SNI.
//!
//! Other clients, such as those connecting by IP address or to `localhost`, get the cluster's certificate, which the
//! CLI on the server trusts.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::SystemTime;

use rustls::client::verify_server_name;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use super::provider;

/// An error from loading a custom certificate.
#[derive(Debug, thiserror::Error)]
pub enum OperatorsError {
    #[error("failed to read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("{} holds no certificate", .0.display())]
    Empty(PathBuf),
    #[error("the certificate in {} and the key in {} cannot be used together", certificate.display(), key.display())]
    Unfit {
        certificate: PathBuf,
        key: PathBuf,
        #[source]
        source: rustls::Error,
    },
}

/// A certificate and key in two PEM files, reloaded when the files change.
#[derive(Debug)]
pub struct OperatorsCertificate {
    certificate: PathBuf,
    key: PathBuf,
    held: RwLock<Arc<CertifiedKey>>,
    /// Modification times of the two files when they were last read.
    written: Mutex<[Option<SystemTime>; 2]>,
    /// The resolver for the cluster's own certificate.
    otherwise: Arc<dyn ResolvesServerCert>,
}

impl OperatorsCertificate {
    /// Loads the certificate and key.
    ///
    /// # Errors
    /// Fails if the files cannot be read or the key does not match the certificate.
    pub fn open(certificate: &Path, key: &Path, otherwise: Arc<dyn ResolvesServerCert>) -> Result<Self, OperatorsError> {
        let held = RwLock::new(Arc::new(read(certificate, key)?));
        let written = Mutex::new(written(certificate, key));
        Ok(OperatorsCertificate { certificate: certificate.into(), key: key.into(), held, written, otherwise })
    }

    /// Reloads the files if they have changed, and returns whether a new certificate was loaded. If the new files are
    /// unusable, the old certificate stays in use until they change again.
    ///
    /// # Errors
    /// Fails if the files have changed and are unusable.
    pub fn refresh(&self) -> Result<bool, OperatorsError> {
        let now = written(&self.certificate, &self.key);
        let mut before = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if *before == now {
            return Ok(false);
        }
        *before = now;
        let fresh = Arc::new(read(&self.certificate, &self.key)?);
        *self.held.write().unwrap_or_else(PoisonError::into_inner) = fresh;
        Ok(true)
    }
}

impl ResolvesServerCert for OperatorsCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let held = self.held.read().unwrap_or_else(PoisonError::into_inner).clone();
        if hello.server_name().is_some_and(|name| is_for(&held, name)) {
            return Some(held);
        }
        self.otherwise.resolve(hello)
    }
}

fn is_for(held: &CertifiedKey, name: &str) -> bool {
    let Ok(name) = ServerName::try_from(name) else { return false };
    held.end_entity_cert().and_then(ParsedCertificate::try_from).is_ok_and(|certificate| verify_server_name(&certificate, &name).is_ok())
}

fn read(certificate: &Path, key: &Path) -> Result<CertifiedKey, OperatorsError> {
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|source| OperatorsError::Read { path: certificate.into(), source })?;
    if chain.is_empty() {
        return Err(OperatorsError::Empty(certificate.into()));
    }
    let private = PrivateKeyDer::from_pem_file(key).map_err(|source| OperatorsError::Read { path: key.into(), source })?;
    let unfit = |source| OperatorsError::Unfit { certificate: certificate.into(), key: key.into(), source };
    CertifiedKey::from_der(chain, private, &provider()).map_err(unfit)
}

fn written(certificate: &Path, key: &Path) -> [Option<SystemTime>; 2] {
    [certificate, key].map(|path| std::fs::metadata(path).and_then(|meta| meta.modified()).ok())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct None_;
    impl ResolvesServerCert for None_ {
        fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
            None
        }
    }

    fn write(dir: &Path, name: &str) {
        let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        std::fs::write(dir.join("cert.pem"), cert.pem()).unwrap();
        std::fs::write(dir.join("key.pem"), signing_key.serialize_pem()).unwrap();
    }

    #[test]
    fn another_certificate_is_taken_up_and_a_broken_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
        write(dir.path(), "a.example");
        let held = OperatorsCertificate::open(&certificate, &key, Arc::new(None_)).unwrap();
        let is = |name: &str| is_for(&held.held.read().unwrap(), name);
        assert!(is("a.example") && !is("b.example"));
        assert!(!held.refresh().unwrap(), "nothing changed");
        write(dir.path(), "b.example");
        *held.written.lock().unwrap() = [None; 2]; // file system timestamps are coarse
        assert!(held.refresh().unwrap());
        assert!(is("b.example"));
        std::fs::write(&key, "junk").unwrap();
        *held.written.lock().unwrap() = [None; 2];
        assert!(held.refresh().is_err());
        assert!(is("b.example"), "the old one stays");
    }
}
