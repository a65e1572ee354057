//! Wire protocol for a repository on another node: a length-prefixed MessagePack header, then the content that it
//! announces.
//!
//! The peers are workers on two nodes, which may be one release apart. Everything in between only relays bytes.

use std::io::{self, Read, Write};

use bytes::Bytes;
use optimus_common::codec;
use rustic_core::Id;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Kind, WalFile};

/// Maximum header size.
const HEADER_MAX: usize = 64 << 10;
/// Maximum size of a file or a listing (about seven million files).
pub const CONTENT_MAX: u64 = 512 << 20;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageRequest {
    Create,
    /// The response's content has an [`entry`] for each file.
    List {
        kind: Kind,
    },
    /// Reads a whole file, or the `(offset, length)` in `range`.
    Read {
        kind: Kind,
        id: Id,
        #[serde(rename = "part")]
        range: Option<(u64, u64)>,
    },
    /// Content follows.
    Write {
        kind: Kind,
        id: Id,
        length: u64,
    },
    /// Removes a lock. The server refuses to remove other kinds.
    Remove {
        kind: Kind,
        id: Id,
    },
    /// Lists a WAL archive, as [`WalFile`]s in MessagePack.
    #[serde(rename = "log")]
    ListWal {
        name: String,
    },
    #[serde(rename = "read_log")]
    ReadWal {
        name: String,
        file: WalFile,
    },
    /// The file's `size` bytes follow.
    #[serde(rename = "write_log")]
    WriteWal {
        name: String,
        file: WalFile,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageResponse {
    /// Content follows.
    Done { length: u64 },
    Failed {
        #[serde(rename = "why")]
        code: ErrorCode,
        message: String,
    },
}

/// The kind of a failure, which determines how the client reacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    NotFound,
    Exists,
    Other,
}

impl ErrorCode {
    pub fn from_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => ErrorCode::NotFound,
            io::ErrorKind::AlreadyExists => ErrorCode::Exists,
            _ => ErrorCode::Other,
        }
    }

    pub fn kind(self) -> io::ErrorKind {
        match self {
            ErrorCode::NotFound => io::ErrorKind::NotFound,
            ErrorCode::Exists => io::ErrorKind::AlreadyExists,
            ErrorCode::Other => io::ErrorKind::Other,
        }
    }
}

/// Size of a listing entry: the ID in hex and the file size.
const ENTRY_LEN: usize = 72;

pub fn entry(id: &Id, size: u64) -> Vec<u8> {
    [id.to_hex().as_bytes(), &size.to_le_bytes()].concat()
}

/// Parses a listing. Returns `None` if it is malformed.
pub fn entries(listing: &[u8]) -> Option<Vec<(Id, u64)>> {
    let (entries, rest) = listing.as_chunks::<ENTRY_LEN>();
    let read = |entry: &[u8; ENTRY_LEN]| {
        let (id, size) = entry.split_first_chunk::<64>()?;
        let id: Id = std::str::from_utf8(id).ok()?.parse().ok()?;
        Some((id, u64::from_le_bytes(size.try_into().ok()?)))
    };
    entries
        .iter()
        .map(read)
        .collect::<Option<Vec<_>>>()
        .filter(|_| rest.is_empty())
}

pub fn send(to: &mut impl Write, header: &impl Serialize, content: &[Bytes]) -> io::Result<()> {
    let header = codec::to_msgpack(header);
    to.write_all(
        &u32::try_from(header.len())
            .map_err(io::Error::other)?
            .to_le_bytes(),
    )?;
    to.write_all(&header)?;
    for part in content {
        to.write_all(part)?;
    }
    to.flush()
}

/// Reads a header. Returns `None` if the peer has disconnected.
pub fn read_header<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<Option<T>> {
    let mut length = [0u8; 4];
    match from.read_exact(&mut length) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > HEADER_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a header of {length} bytes is too long"),
        ));
    }
    let mut header = vec![0; length];
    from.read_exact(&mut header)?;
    codec::from_msgpack(&header)
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}

/// Reads `length` bytes. Memory is allocated as they arrive, not for the announced length.
pub fn read_content(from: &mut impl Read, length: u64) -> io::Result<Bytes> {
    if length > CONTENT_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("content of {length} bytes exceeds the limit of {CONTENT_MAX}"),
        ));
    }
    let mut content = Vec::new();
    from.take(length).read_to_end(&mut content)?;
    if content.len() as u64 == length {
        Ok(content.into())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
