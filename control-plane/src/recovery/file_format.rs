//! The file format of exports and archive segments.
//!
//! ```text
//! age( magic, 16 bytes | header length, u32 LE | header, a common::codec envelope | content )
//! ```
//! The header holds the content's length and BLAKE3 hash. age already detects any change to the file; the hash also
//! detects a bug between capturing the content and writing it.

use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;

use optimus_common::codec::{self, DecodeError};
use optimus_common::disk::{Disk, DiskFile};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::crypt::{CryptError, DecryptionKey, EncryptionKey};

/// Length of the magic bytes.
const MAGIC_LEN: usize = 16;
/// Maximum header size in bytes.
const HEAD_MAX: usize = 64 << 10;
/// Maximum content size in bytes: a state in its envelope.
pub(crate) const CONTENT_MAX: u64 = (codec::ENVELOPE_MAX + 4096) as u64;
/// Content is encrypted in chunks of this size.
const CHUNK_SIZE: usize = 64 << 10;

/// Identifies a type of file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileKind {
    pub magic: &'static [u8; MAGIC_LEN],
    /// Kind number of the header's envelope.
    pub number: u16,
    pub version: u16,
    pub name: &'static str,
}

/// Envelope numbers are never reused.
pub(crate) const EXPORT: FileKind = FileKind {
    magic: b"optimus export \n",
    number: 501,
    version: 1,
    name: "an export",
};
pub(crate) const SEGMENT: FileKind = FileKind {
    magic: b"optimus segment\n",
    number: 502,
    version: 1,
    name: "an archive segment",
};

/// Error from reading an export or segment.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("failed to open the file")]
    Open(#[source] io::Error),
    #[error(transparent)]
    Crypt(#[from] CryptError),
    #[error("the file is corrupt or truncated from byte {at} of its content")]
    Damaged {
        at: u64,
        #[source]
        source: io::Error,
    },
    #[error("the file is not {0} written by optimus")]
    Magic(&'static str),
    #[error("failed to decode the file header")]
    Head(#[source] DecodeError),
    #[error("the file was written by a newer version of optimus ({kind} version {version})")]
    Version { kind: &'static str, version: u16 },
    #[error(
        "the header declares {said} bytes of content, which exceeds the limit of {CONTENT_MAX}"
    )]
    TooLong { said: u64 },
    #[error("the content does not match the BLAKE3 checksum in the header")]
    Hash,
    #[error("unexpected data after the end of the content")]
    Trailing,
    #[error("failed to decode the state in the file")]
    State(#[source] DecodeError),
    #[error("failed to decode the log entries in the file")]
    Entries(#[source] DecodeError),
    #[error("the file is inconsistent: {0}")]
    Contradiction(String),
}

#[derive(Serialize, Deserialize)]
struct FileHeader<H> {
    length: u64,
    hash: [u8; 32],
    #[serde(rename = "about")]
    metadata: H,
}

/// Writes a complete file of `kind` to `out`.
pub(crate) fn write<W: Write, H: Serialize>(
    out: W,
    encryption_key: &EncryptionKey,
    kind: FileKind,
    metadata: H,
    content: &[u8],
) -> Result<W, CryptError> {
    let failed = CryptError::write;
    let head = FileHeader {
        length: content.len() as u64,
        hash: *blake3::hash(content).as_bytes(),
        metadata,
    };
    let head = codec::envelope(kind.number, kind.version, &head);
    let mut sealed = encryption_key.wrap(out)?;
    let mut put = |bytes: &[u8]| sealed.write_all(bytes).map_err(failed);
    put(kind.magic)?;
    put(&(head.len() as u32).to_le_bytes())?;
    put(&head)?;
    content.chunks(CHUNK_SIZE).try_for_each(put)?;
    sealed.finish().map_err(failed)
}

/// Reads and verifies a whole file of `kind`.
pub(crate) fn read<R: BufRead, H: DeserializeOwned>(
    input: R,
    key: &DecryptionKey,
    kind: FileKind,
) -> Result<(H, Vec<u8>), ReadError> {
    let mut plain = CountingReader {
        inner: key.open(input)?,
        offset: 0,
    };
    let mut start = [0; MAGIC_LEN + 4];
    plain.fill(&mut start)?;
    if &start[..MAGIC_LEN] != kind.magic {
        return Err(ReadError::Magic(kind.name));
    }
    let length = u32::from_le_bytes([
        start[MAGIC_LEN],
        start[MAGIC_LEN + 1],
        start[MAGIC_LEN + 2],
        start[MAGIC_LEN + 3],
    ]) as usize;
    if length > HEAD_MAX {
        return Err(ReadError::TooLong {
            said: length as u64,
        });
    }
    let mut head = vec![0; length];
    plain.fill(&mut head)?;
    let (number, version, payload) = codec::open_envelope(&head).map_err(ReadError::Head)?;
    if (number, version) != (kind.number, kind.version) {
        return Err(if number == kind.number {
            ReadError::Version {
                kind: kind.name,
                version,
            }
        } else {
            ReadError::Magic(kind.name)
        });
    }
    let FileHeader {
        length,
        hash,
        metadata,
    } = codec::from_msgpack::<FileHeader<H>>(payload).map_err(ReadError::Head)?;
    if length > CONTENT_MAX {
        return Err(ReadError::TooLong { said: length });
    }
    // The buffer grows with the actual data, so a false length in the header costs no memory.
    let mut content = Vec::new();
    let before = plain.offset;
    (&mut plain)
        .take(length)
        .read_to_end(&mut content)
        .map_err(|source| ReadError::Damaged { at: before, source })?;
    if (content.len() as u64) < length {
        return Err(ReadError::Damaged {
            at: plain.offset,
            source: io::ErrorKind::UnexpectedEof.into(),
        });
    }
    let at = plain.offset;
    // Only reading to the end proves that the file was not truncated.
    match plain.read(&mut [0]) {
        Ok(0) => {}
        Ok(_) => return Err(ReadError::Trailing),
        Err(source) => return Err(ReadError::Damaged { at, source }),
    }
    if blake3::hash(&content).as_bytes() != &hash {
        return Err(ReadError::Hash);
    }
    Ok((metadata, content))
}

/// Atomically creates file `name` on `disk` with the output of `fill`, using a temporary file and a rename.
pub(crate) fn write_atomic<T>(
    disk: &dyn Disk,
    name: &str,
    fill: impl FnOnce(DiskWriter) -> Result<T, CryptError>,
) -> Result<T, WriteFileError> {
    let temporary = format!("{name}{TEMPORARY}");
    let io = |e| WriteFileError::Io {
        name: name.to_owned(),
        source: e,
    };
    let file: Arc<dyn DiskFile> = disk.open(&temporary).map_err(io)?.into();
    file.set_len(0).map_err(io)?;
    let filled = fill(DiskWriter {
        file: file.clone(),
        offset: 0,
    });
    let filled = filled
        .map_err(|source| WriteFileError::Encrypt {
            name: name.to_owned(),
            source,
        })
        .and_then(|filled| {
            file.sync_data().map_err(io)?;
            disk.rename(&temporary, name).map_err(io)?;
            disk.sync_dir().map_err(io)?;
            Ok(filled)
        });
    if filled.is_err() {
        let _ = disk.remove(&temporary); // report the first error; leftovers are removed at the next start
    }
    filled
}

/// Removes the temporary files left by a crash.
pub(crate) fn remove_temp_files(disk: &dyn Disk) -> io::Result<()> {
    disk.list()?
        .iter()
        .filter(|name| name.ends_with(TEMPORARY))
        .try_for_each(|name| disk.remove(name))
}

const TEMPORARY: &str = ".tmp";

/// Error from [`write_atomic`].
#[derive(Debug, thiserror::Error)]
pub enum WriteFileError {
    #[error("failed to write {name}")]
    Io {
        name: String,
        #[source]
        source: io::Error,
    },
    #[error("failed to write {name}")]
    Encrypt {
        name: String,
        #[source]
        source: CryptError,
    },
}

/// Writes a file on a [`Disk`] sequentially from its start.
pub(crate) struct DiskWriter {
    file: Arc<dyn DiskFile>,
    offset: u64,
}

impl Write for DiskWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.offset, bytes)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct CountingReader<R> {
    inner: R,
    offset: u64,
}

impl<R: Read> CountingReader<R> {
    fn fill(&mut self, into: &mut [u8]) -> Result<(), ReadError> {
        let at = self.offset;
        self.read_exact(into)
            .map_err(|source| ReadError::Damaged { at, source })
    }
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(into)?;
        self.offset += n as u64;
        Ok(n)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::crypt::tests::key_pair;
    use super::*;

    #[test]
    fn file_round_trips_and_any_change_is_refused() {
        let (encryption_key, key, _) = key_pair();
        let file = write(
            Vec::new(),
            &encryption_key,
            EXPORT,
            "about".to_owned(),
            b"some content",
        )
        .unwrap();
        let (about, content) = read::<_, String>(&file[..], &key, EXPORT).unwrap();
        assert_eq!(
            (about.as_str(), &content[..]),
            ("about", &b"some content"[..])
        );
        assert!(matches!(
            read::<_, String>(&file[..], &key, SEGMENT),
            Err(ReadError::Magic(_))
        ));
        for at in 0..file.len() {
            let mut bad = file.clone();
            bad[at] ^= 0x20;
            assert!(
                read::<_, String>(&bad[..], &key, EXPORT).is_err(),
                "byte {at}"
            );
            assert!(
                read::<_, String>(&file[..at], &key, EXPORT).is_err(),
                "cut at {at}"
            );
        }
        let mut longer = file.clone();
        longer.push(0);
        assert!(
            read::<_, String>(&longer[..], &key, EXPORT).is_err(),
            "lengthened"
        );
    }

    #[test]
    fn multi_chunk_content_is_complete_or_refused() {
        let (encryption_key, key, _) = key_pair();
        let content: Vec<u8> = (0..300_000u32).map(|n| n as u8).collect();
        let file = write(Vec::new(), &encryption_key, SEGMENT, 7u64, &content).unwrap();
        assert_eq!(
            read::<_, u64>(&file[..], &key, SEGMENT).unwrap(),
            (7, content)
        );
        // Truncate at the boundary of an age chunk, which leaves every remaining chunk intact.
        for cut in [file.len() - 1, 65_536 + 300, 131_072 + 300] {
            let error = read::<_, u64>(&file[..cut], &key, SEGMENT)
                .unwrap_err()
                .to_string();
            assert!(error.contains("corrupt or truncated"), "{error}");
        }
    }

    #[test]
    fn newer_file_version_is_reported() {
        let (encryption_key, key, _) = key_pair();
        let newer = FileKind {
            version: 2,
            ..EXPORT
        };
        let file = write(Vec::new(), &encryption_key, newer, 1u8, b"").unwrap();
        assert!(matches!(
            read::<_, u8>(&file[..], &key, EXPORT),
            Err(ReadError::Version { version: 2, .. })
        ));
    }
}
