//! Reads the validity period of a certificate. The parsers in `optimus-host` accept only leaf certificates, not CAs.

use optimus_common::Timestamp;

const VERSION_TAG: u8 = 0xa0;
const UTC_TIME_TAG: u8 = 0x17;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// Returns the validity period of a DER certificate (RFC 5280, section 4.1), or `None` if it is malformed.
pub fn validity(mut der: &[u8]) -> Option<Validity> {
    let (_, mut certificate) = take_element(&mut der)?;
    let (_, mut fields) = take_element(&mut certificate)?;
    // The period follows the optional version, the serial number, the signature algorithm and the issuer.
    for _ in 0..3 + usize::from(fields.first() == Some(&VERSION_TAG)) {
        take_element(&mut fields)?;
    }
    let (_, mut period) = take_element(&mut fields)?;
    Some(Validity {
        not_before: take_time(&mut period)?,
        not_after: take_time(&mut period)?,
    })
}

/// Removes the first element from `input`, and returns its tag and content.
fn take_element<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[tag, first], rest) = input.split_first_chunk::<2>()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81..=0x83 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (
                digits
                    .iter()
                    .fold(0, |length, digit| length * 256 + usize::from(*digit)),
                rest,
            )
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    *input = rest;
    Some((tag, content))
}

fn take_time(input: &mut &[u8]) -> Option<Timestamp> {
    let (tag, content) = take_element(input)?;
    let text = std::str::from_utf8(content).ok()?;
    // UTCTime has two digits for the years 1950 to 2049. GeneralizedTime has four.
    let century = match tag {
        UTC_TIME_TAG if text < "50" => "20",
        UTC_TIME_TAG => "19",
        _ => "",
    };
    let text = format!("{century}{text}");
    let (date, time) = text.split_at_checked("YYYYMMDD".len())?;
    let time: jiff::Timestamp = format!("{date}T{time}").parse().ok()?;
    Some(Timestamp(u64::try_from(time.as_millisecond()).unwrap_or(0)))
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
