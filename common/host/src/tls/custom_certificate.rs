//! An operator-supplied TLS certificate, served to clients that request one of its names through SNI.
//!
//! Other clients, such as those connecting by IP address or to `localhost`, get the cluster's certificate, which the
//! CLI on the server trusts.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::{Mutex, RwLock};
use rustls::client::verify_server_name;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use super::provider;

/// An error from loading a custom certificate.
#[derive(Debug, thiserror::Error)]
pub enum CustomCertificateError {
    #[error("failed to read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("{} contains no certificate", .0.display())]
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
pub struct CustomCertificate {
    certificate: PathBuf,
    key: PathBuf,
    current: RwLock<Arc<CertifiedKey>>,
    /// Modification times of the two files when they were last read.
    modified: Mutex<[Option<SystemTime>; 2]>,
    /// The resolver for the cluster's own certificate.
    fallback: Arc<dyn ResolvesServerCert>,
}

impl CustomCertificate {
    /// Loads the certificate and key.
    ///
    /// # Errors
    /// Fails if the files cannot be read or the key does not match the certificate.
    pub fn open(
        certificate: &Path,
        key: &Path,
        otherwise: Arc<dyn ResolvesServerCert>,
    ) -> Result<Self, CustomCertificateError> {
        let held = RwLock::new(Arc::new(load_certified_key(certificate, key)?));
        let written = Mutex::new(modification_times(certificate, key));
        Ok(CustomCertificate {
            certificate: certificate.into(),
            key: key.into(),
            current: held,
            modified: written,
            fallback: otherwise,
        })
    }

    /// Reloads the files if they have changed, and returns whether a new certificate was loaded. If the new files are
    /// unusable, the old certificate stays in use until they change again.
    ///
    /// # Errors
    /// Fails if the files have changed and are unusable.
    pub fn refresh(&self) -> Result<bool, CustomCertificateError> {
        let now = modification_times(&self.certificate, &self.key);
        let mut before = self.modified.lock();
        if *before == now {
            return Ok(false);
        }
        *before = now;
        let fresh = Arc::new(load_certified_key(&self.certificate, &self.key)?);
        *self.current.write() = fresh;
        Ok(true)
    }
}

impl ResolvesServerCert for CustomCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certified_key = self.current.read().clone();
        if hello
            .server_name()
            .is_some_and(|name| is_valid_for_name(&certified_key, name))
        {
            return Some(certified_key);
        }
        self.fallback.resolve(hello)
    }
}

fn is_valid_for_name(certified_key: &CertifiedKey, name: &str) -> bool {
    let Ok(name) = ServerName::try_from(name) else {
        return false;
    };
    certified_key
        .end_entity_cert()
        .and_then(ParsedCertificate::try_from)
        .is_ok_and(|certificate| verify_server_name(&certificate, &name).is_ok())
}

fn load_certified_key(
    certificate: &Path,
    key: &Path,
) -> Result<CertifiedKey, CustomCertificateError> {
    let chain =
        CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|source| CustomCertificateError::Read {
        path: certificate.into(),
        source,
    })?;
    if chain.is_empty() {
        return Err(CustomCertificateError::Empty(certificate.into()));
    }
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|source| CustomCertificateError::Read {
            path: key.into(),
            source,
        })?;
    let unfit = |source| CustomCertificateError::Unfit {
        certificate: certificate.into(),
        key: key.into(),
        source,
    };
    CertifiedKey::from_der(chain, private, &provider()).map_err(unfit)
}

fn modification_times(certificate: &Path, key: &Path) -> [Option<SystemTime>; 2] {
    [certificate, key].map(|path| {
        std::fs::metadata(path)
            .and_then(|meta| meta.modified())
            .ok()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct NoCertificate;
    impl ResolvesServerCert for NoCertificate {
        fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
            None
        }
    }

    fn write(dir: &Path, name: &str) {
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        std::fs::write(dir.join("cert.pem"), cert.pem()).unwrap();
        std::fs::write(dir.join("key.pem"), signing_key.serialize_pem()).unwrap();
    }

    #[test]
    fn valid_certificate_is_reloaded_and_broken_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = dir.path().join("cert.pem");
        let key = dir.path().join("key.pem");
        write(dir.path(), "a.example");
        let custom = CustomCertificate::open(&certificate, &key, Arc::new(NoCertificate)).unwrap();
        let is = |name: &str| is_valid_for_name(&custom.current.read(), name);
        assert!(is("a.example") && !is("b.example"));
        assert!(!custom.refresh().unwrap(), "nothing changed");
        write(dir.path(), "b.example");
        *custom.modified.lock() = [None; 2]; // file system timestamps are coarse
        assert!(custom.refresh().unwrap());
        assert!(is("b.example"));
        std::fs::write(&key, "junk").unwrap();
        *custom.modified.lock() = [None; 2];
        assert!(custom.refresh().is_err());
        assert!(
            is("b.example"),
            "the previous certificate should stay in use"
        );
    }
}
