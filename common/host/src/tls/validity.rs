//! Reads the validity period of any certificate, including a CA's.

use optimus_common::Timestamp;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl Validity {
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Self {
        let time = |time: ASN1Time| {
            let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
            Timestamp(seconds.saturating_mul(1000))
        };
        Validity {
            not_before: time(certificate.validity().not_before),
            not_after: time(certificate.validity().not_after),
        }
    }
}

/// Returns the validity period of a DER certificate, or `None` if it is malformed.
pub fn validity(der: &[u8]) -> Option<Validity> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(Validity::of(&certificate))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn both_time_formats_are_parsed_and_truncated_input_is_rejected() {
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2050, 1, 1);
        let der = params
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap()
            .der()
            .to_vec();
        assert_eq!(
            validity(&der),
            Some(Validity {
                not_before: Timestamp(1_577_836_800_000),
                not_after: Timestamp(2_524_608_000_000)
            })
        );
        assert!((0..der.len()).all(|length| validity(&der[..length]).is_none()));
    }
}
