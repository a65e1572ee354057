//! The envelope around every record that is stored or sent: magic, format, kind, version, length and checksum.
//!
//! ```text
//! 0      4        5      6         8        12                  16
//! "OPTR" format   kind   version   length   crc32 of 4..12,     payload
//!        u8       u8     u16 LE    u32 LE   position, payload
//! ```
//! `position` is where the record belongs (the log index for an entry, otherwise usually 0). It is included in the
//! checksum but not stored, so an intact record under the wrong key is refused too. Kind numbers are never reused.

/// Length of the envelope before the payload, in bytes.
pub(crate) const HEADER_LEN: usize = 16;
const MAGIC: &[u8; 4] = b"OPTR";
const FORMAT: u8 = 1;

/// The type of a record's payload. The numbers are stored on disk and sent on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Entry = 1,
    Vote = 2,
    PurgeMark = 3,
    Committed = 4,
    Owner = 5,
    Snapshot = 6,
    Request = 7,
    Reply = 8,
    Generation = 9,
    Journal = 10,
    JournalHead = 11,
}

/// The reason that a record is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Damage {
    #[error("shorter than its header ({0} bytes)")]
    Short(usize),
    #[error("does not start with the magic bytes")]
    Magic,
    #[error("envelope format {0} is unknown to this version of optimus")]
    Format(u8),
    #[error("has kind {found}, expected {expected}")]
    Kind { found: u8, expected: u8 },
    #[error("declares {said} bytes of content, but has {has}")]
    Length { said: usize, has: usize },
    #[error("checksum does not match")]
    Checksum,
    #[error("version {0} is unknown to this version of optimus")]
    Version(u16),
    #[error("invalid content: {0}")]
    Content(String),
}

fn checksum(header: &[u8], position: u64, payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(header);
    crc.update(&position.to_le_bytes());
    crc.update(payload);
    crc.finalize()
}

/// Wraps a payload in an envelope. Callers keep payloads far below 4 GiB.
pub(crate) fn seal(kind: Kind, version: u16, position: u64, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_LEN + payload.len());
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&[FORMAT, kind as u8]);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    let crc = checksum(&out[4..12], position, payload);
    out.extend_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(payload);
    out
}

/// Whether `bytes` start with the envelope's magic.
pub(crate) fn has_magic(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Returns the declared length of the envelope at the start of `bytes`, including its header.
pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
    let header = bytes
        .first_chunk::<HEADER_LEN>()
        .filter(|h| has_magic(*h))?;
    (u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize)
        .checked_add(HEADER_LEN)
}

/// Verifies the envelope and returns the version and the payload.
///
/// # Errors
/// Returns the [`Damage`]. Never panics, whatever the bytes.
pub(crate) fn open(kind: Kind, position: u64, bytes: &[u8]) -> Result<(u16, &[u8]), Damage> {
    let Some((header, payload)) = bytes.split_at_checked(HEADER_LEN) else {
        return Err(Damage::Short(bytes.len()));
    };
    if &header[..4] != MAGIC {
        return Err(Damage::Magic);
    }
    let declared = u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize;
    if declared != payload.len() {
        return Err(Damage::Length {
            said: declared,
            has: payload.len(),
        });
    }
    let crc = u32::from_le_bytes([header[12], header[13], header[14], header[15]]);
    if crc != checksum(&header[4..12], position, payload) {
        return Err(Damage::Checksum);
    }
    // Check these after the checksum, so that an intact record of another format or kind is not reported as corrupt.
    if header[4] != FORMAT {
        return Err(Damage::Format(header[4]));
    }
    if header[5] != kind as u8 {
        return Err(Damage::Kind {
            found: header[5],
            expected: kind as u8,
        });
    }
    Ok((u16::from_le_bytes([header[6], header[7]]), payload))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sealed_record_round_trips(position: u64, version: u16, payload in proptest::collection::vec(any::<u8>(), 0..200)) {
            let sealed = seal(Kind::Entry, version, position, &payload);
            prop_assert_eq!(open(Kind::Entry, position, &sealed), Ok((version, payload.as_slice())));
            prop_assert!(open(Kind::Vote, position, &sealed).is_err());
            prop_assert_eq!(open(Kind::Entry, position.wrapping_add(1), &sealed), Err(Damage::Checksum));
        }

        #[test]
        fn any_single_changed_byte_is_refused(payload in proptest::collection::vec(any::<u8>(), 0..100), at: prop::sample::Index, mask in 1u8..) {
            let mut sealed = seal(Kind::Entry, 1, 7, &payload);
            let at = at.index(sealed.len());
            sealed[at] ^= mask;
            prop_assert!(open(Kind::Entry, 7, &sealed).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = open(Kind::Entry, 0, &bytes);
        }
    }

    #[test]
    fn the_format_is_frozen() {
        let sealed = seal(Kind::Vote, 1, 0, b"abc");
        assert_eq!(
            sealed,
            [
                b'O', b'P', b'T', b'R', 1, 2, 1, 0, 3, 0, 0, 0, sealed[12], sealed[13], sealed[14],
                sealed[15], b'a', b'b', b'c'
            ]
        );
        assert_eq!(
            u32::from_le_bytes([sealed[12], sealed[13], sealed[14], sealed[15]]),
            1_417_681_758,
            "computed with zlib"
        );
    }
}
