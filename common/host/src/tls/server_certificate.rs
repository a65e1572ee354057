//! A certificate chain and key for the ingress, supplied by a user or issued by an ACME CA.

use optimus_common::Timestamp;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use zeroize::Zeroizing;

use super::provider;

/// The maximum number of certificates in a chain.
const CHAIN_MAX: usize = 8;

/// A certificate chain with its matching private key.
pub struct ServerCertificate {
    /// DER certificates, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The private key: PKCS#8, PKCS#1 or SEC1 DER.
    pub key: Zeroizing<Vec<u8>>,
    /// The leaf's DNS names, possibly wildcards, in lowercase and sorted.
    pub hosts: Vec<String>,
    /// The issuer's distinguished name.
    pub issuer: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl ServerCertificate {
    /// Parses a PEM chain and key. The validity period and the issuer are reported, not verified.
    ///
    /// # Errors
    /// Fails if either is malformed, the key does not match the first certificate, or that certificate has no DNS name.
    pub fn from_pem(cert: &[u8], key: &[u8]) -> Result<ServerCertificate, String> {
        let chain = CertificateDer::pem_slice_iter(cert).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|e| format!("the certificate is not valid PEM: {e}"))?;
        let leaf = chain
            .first()
            .ok_or("the certificate file contains no PEM certificate")?;
        if chain.len() > CHAIN_MAX {
            return Err(format!(
                "the chain has {} certificates; the limit is {CHAIN_MAX}",
                chain.len()
            ));
        }
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf)
            .map_err(|e| format!("the certificate is malformed: {e}"))?;
        // The parser's error is left out, because it may quote the key.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| "the key file contains no unencrypted PEM private key")?;
        let secret = Zeroizing::new(key.secret_der().to_vec());
        CertifiedKey::from_der(chain.clone(), key, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                "the key does not match the first certificate of the chain".to_owned()
            }
            error => format!("the certificate and the key cannot be used: {error}"),
        })?;

        let names = leaf
            .subject_alternative_name()
            .map_err(|e| format!("the certificate is malformed: {e}"))?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let mut hosts: Vec<String> = names
            .filter_map(|name| match name {
                GeneralName::DNSName(host) => Some(host.to_ascii_lowercase()),
                _ => None,
            })
            .collect();
        hosts.sort();
        hosts.dedup();
        if hosts.is_empty() {
            return Err(
                "the certificate has no DNS name in its subjectAltName, so clients would reject it"
                    .into(),
            );
        }
        let time =
            |seconds: i64| Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000));
        Ok(ServerCertificate {
            chain: chain
                .iter()
                .map(|certificate| certificate.to_vec())
                .collect(),
            key: secret,
            hosts,
            issuer: leaf.issuer().to_string(),
            not_before: time(leaf.validity().not_before.timestamp()),
            not_after: time(leaf.validity().not_after.timestamp()),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn generate(names: &[&str]) -> (String, String) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let rcgen::CertifiedKey { cert, signing_key } =
            rcgen::generate_simple_self_signed(names).unwrap();
        (cert.pem(), signing_key.serialize_pem())
    }

    #[test]
    fn chain_and_dns_names_are_parsed() {
        let (leaf, key) = generate(&[
            "Shop.example",
            "*.shop.example",
            "shop.example",
            "192.0.2.1",
        ]);
        let chain = leaf + &generate(&["ca.example"]).0;
        let parsed = ServerCertificate::from_pem(chain.as_bytes(), key.as_bytes()).unwrap();
        assert_eq!(parsed.hosts, ["*.shop.example", "shop.example"]);
        assert_eq!(parsed.chain.len(), 2);
        assert!(parsed.issuer.contains("rcgen"), "{}", parsed.issuer);
        assert!(parsed.not_before < parsed.not_after);
        assert!(PrivateKeyDer::try_from(parsed.key.as_slice()).is_ok());
    }

    #[test]
    fn unusable_input_is_rejected_with_the_cause() {
        let error = |cert: &str, key: &str| {
            ServerCertificate::from_pem(cert.as_bytes(), key.as_bytes())
                .err()
                .unwrap()
        };
        let (cert, key) = generate(&["shop.example"]);
        let (nameless, other_key) = generate(&["192.0.2.1"]);
        assert!(error(&cert, &other_key).contains("does not match"));
        assert!(error(&key, &key).contains("no PEM certificate"));
        assert!(error(&cert, &cert).contains("private key"));
        assert!(error(&nameless, &other_key).contains("no DNS name"));
        assert!(error(&cert.repeat(CHAIN_MAX + 1), &key).contains("limit"));
    }
}
