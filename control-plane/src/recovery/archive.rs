//! The log archive: segment files with the entries committed between exports, for point-in-time recovery.
//!
//! ```text
//! DIR/server-<id>/base-<index>-<time>.age    an export, which starts a chain
//! DIR/server-<id>/segment-<from>-<to>.age    entries from..=to, and the hash of the previous file
//! ```
//! Small segments are merged into one that replaces them in the chain. The originals remain for a while.
//!
//! Every server keeps its own archive, so that a leader change cannot lose an entry. The servers' chains overlap, and
//! must agree where they do.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use optimus_common::codec;
use optimus_common::{ClusterId, Timestamp};
use optimus_raft::LogEntry;
use serde::{Deserialize, Serialize};

use super::crypt::{CryptError, DecryptionKey, EncryptionKey};
use super::file_format::{self, ReadError, SEGMENT};

const SUFFIX: &str = ".age";
/// Maximum number of files listed in one archive directory.
const FILES_MAX: usize = 1_000_000;

/// A segment's header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveSegmentHeader {
    pub cluster: ClusterId,
    /// The server that wrote the segment.
    pub server: u64,
    /// Index of the first entry.
    pub from: u64,
    /// Index of the last entry.
    pub to: u64,
    /// Earliest and latest time of the segment's commands; unset if it has none.
    pub times: Option<(Timestamp, Timestamp)>,
    /// BLAKE3 of the previous file in this server's chain, as stored on disk.
    pub previous: [u8; 32],
}

#[derive(Serialize, Deserialize)]
struct StoredEntry {
    term: u64,
    index: u64,
    commands: Vec<RawCommand>,
}

/// Bytes that serialize as a byte string.
#[derive(Serialize, Deserialize)]
struct RawCommand(#[serde(with = "bytes_as_bytes")] Vec<u8>);

mod bytes_as_bytes {
    use serde::{Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        struct Visitor;
        impl de::Visitor<'_> for Visitor {
            type Value = Vec<u8>;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E>(self, v: &[u8]) -> Result<Vec<u8>, E> {
                Ok(v.to_vec())
            }
            fn visit_byte_buf<E>(self, v: Vec<u8>) -> Result<Vec<u8>, E> {
                Ok(v)
            }
        }
        from.deserialize_byte_buf(Visitor)
    }
}

/// Decodes only the proposal time of a command.
#[derive(Deserialize)]
struct ProposalTime {
    at: Timestamp,
}

/// Returns when a command was proposed, or `None` if the bytes are not a command.
pub(crate) fn time_of(command: &[u8]) -> Option<Timestamp> {
    codec::from_msgpack_lenient::<ProposalTime>(command)
        .ok()
        .map(|c| c.at)
}

/// Earliest and latest time of the commands of `entries`.
pub(crate) fn times_of(entries: &[LogEntry]) -> Option<(Timestamp, Timestamp)> {
    let mut times = entries
        .iter()
        .flat_map(|e| &e.commands)
        .filter_map(|c| time_of(c));
    let first = times.next()?;
    Some(times.fold((first, first), |(min, max), at| (min.min(at), max.max(at))))
}

/// Encodes and encrypts a segment.
pub(crate) fn seal(
    encryption_key: &EncryptionKey,
    head: &ArchiveSegmentHeader,
    entries: &[LogEntry],
) -> Result<Vec<u8>, CryptError> {
    let stored = |e: &LogEntry| StoredEntry {
        term: e.term,
        index: e.index,
        commands: e.commands.iter().map(|c| RawCommand(c.to_vec())).collect(),
    };
    let content = codec::to_msgpack(&entries.iter().map(stored).collect::<Vec<_>>());
    file_format::write(Vec::new(), encryption_key, SEGMENT, head, &content)
}

/// Reads a segment and verifies that its entries are consecutive and match its header.
///
/// # Errors
/// [`ReadError`] if the file is not exactly as it was written.
pub fn read_segment(
    path: &Path,
    key: &DecryptionKey,
) -> Result<(ArchiveSegmentHeader, Vec<LogEntry>), ReadError> {
    let file = fs::File::open(path).map_err(ReadError::Open)?;
    let (head, content): (ArchiveSegmentHeader, _) =
        file_format::read(BufReader::with_capacity(64 << 10, file), key, SEGMENT)?;
    let stored: Vec<StoredEntry> = codec::from_msgpack(&content).map_err(ReadError::Entries)?;
    let indexes = stored.iter().map(|e| e.index);
    if head.to < head.from || !indexes.eq(head.from..=head.to) {
        return Err(ReadError::Contradiction(format!(
            "the header declares entries {} to {}, but the file contains different entries",
            head.from, head.to
        )));
    }
    let entry = |e: StoredEntry| LogEntry {
        term: e.term,
        index: e.index,
        commands: e.commands.into_iter().map(|p| Bytes::from(p.0)).collect(),
    };
    Ok((head, stored.into_iter().map(entry).collect()))
}

/// An archive file, as described by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFile {
    /// An export that covers everything up to `index`, taken at time `at`.
    Base { index: u64, at: Timestamp },
    /// Entries `from..=to`.
    Segment { from: u64, to: u64 },
}

impl ArchiveFile {
    pub fn parse(name: &str) -> Option<Self> {
        let digits = |text: &str| (text.len() == 20).then(|| text.parse().ok()).flatten();
        let stem = name.strip_suffix(SUFFIX)?;
        if let Some(base) = stem.strip_prefix("base-") {
            let (index, at) = base.split_once('-')?;
            return Some(Self::Base {
                index: digits(index)?,
                at: Timestamp(digits(at)?),
            });
        }
        let (from, to) = stem.strip_prefix("segment-")?.split_once('-')?;
        Some(Self::Segment {
            from: digits(from)?,
            to: digits(to)?,
        })
    }

    pub fn name(self) -> String {
        match self {
            Self::Base { index, at } => format!("base-{index:020}-{:020}{SUFFIX}", at.0),
            Self::Segment { from, to } => format!("segment-{from:020}-{to:020}{SUFFIX}"),
        }
    }

    /// The last index that the file covers.
    pub fn end(self) -> u64 {
        match self {
            Self::Base { index, .. } => index,
            Self::Segment { to, .. } => to,
        }
    }
}

/// Error from reading an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("failed to list the archive {}", path.display())]
    List {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the archive {} contains no segments", path.display())]
    Empty { path: PathBuf },
    #[error("the archive {} contains more than {FILES_MAX} files", path.display())]
    TooMany { path: PathBuf },
    #[error("failed to read {}", path.display())]
    Segment {
        path: PathBuf,
        #[source]
        source: ReadError,
    },
    #[error("the header of {} declares entries {from} to {to} of server {server}, which does not match the file name", path.display())]
    Name {
        path: PathBuf,
        from: u64,
        to: u64,
        server: u64,
    },
    #[error("{} belongs to cluster {found}, expected {expected}", path.display())]
    Cluster {
        path: PathBuf,
        found: ClusterId,
        expected: ClusterId,
    },
    #[error("the archive has a gap: entries {from} to {to} are missing; the latest index that can be restored without them is {}", from - 1)]
    Gap { from: u64, to: u64 },
    #[error("the archive's hash chain is broken: the file before {} is missing or was replaced", path.display())]
    Chain { path: PathBuf },
    #[error("{} and another server's file disagree on entry {index}; one of them belongs to a different timeline", path.display())]
    Differs { path: PathBuf, index: u64 },
}

/// Sort key that puts one server's files in write order. A base comes after the segment that ends at its index, and a
/// merged segment after its parts.
pub(crate) fn write_order(file: &ArchiveFile) -> (u64, bool, Reverse<u64>) {
    match file {
        ArchiveFile::Base { index, .. } => (*index, true, Reverse(0)),
        ArchiveFile::Segment { from, to } => (*to, false, Reverse(*from)),
    }
}

/// Returns the segments that were merged into another one. `files` must be one server's files in [`write_order`].
pub(crate) fn merged_segments(files: &[ArchiveFile]) -> Vec<ArchiveFile> {
    let mut min_start = u64::MAX; // lowest start among the segments that end later
    let mut is_merged = |file: &ArchiveFile| match file {
        ArchiveFile::Base { .. } => false,
        ArchiveFile::Segment { from, .. } => {
            let is_covered = *from >= min_start;
            min_start = min_start.min(*from);
            is_covered
        }
    };
    files
        .iter()
        .rev()
        .copied()
        .filter(|file| is_merged(file))
        .collect()
}

/// A segment file and its predecessor in the chain.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ListedSegment {
    server: u64,
    from: u64,
    to: u64,
    path: PathBuf,
    predecessor: Option<PathBuf>,
}

/// The segments in a set of directories, listed by name.
#[derive(Debug)]
pub struct Archive {
    segments: Vec<ListedSegment>,
    cluster: ClusterId,
}

/// The result of [`Archive::walk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalkOutcome {
    /// The last index that was passed to the caller.
    pub reached: u64,
    /// The caller asked to stop.
    pub stopped: bool,
}

impl Archive {
    /// Lists the archives in `dirs`. Each is an `--archive-dir` directory or one server's subdirectory of it.
    ///
    /// # Errors
    /// Fails if a directory cannot be read or contains no segment.
    pub fn open(dirs: &[PathBuf], cluster: ClusterId) -> Result<Self, ArchiveError> {
        let mut segments = Vec::new();
        for dir in dirs {
            let before = segments.len();
            match server_of(dir) {
                Some(server) => list(dir, server, &mut segments)?,
                None => {
                    for entry in entries(dir)? {
                        if let Some(server) = server_of(&entry) {
                            list(&entry, server, &mut segments)?;
                        }
                    }
                }
            }
            if segments.len() == before {
                return Err(ArchiveError::Empty { path: dir.clone() });
            }
        }
        // Longer segments first, so that another server's shorter segment is compared instead of leaving a gap.
        segments.sort_by(|a, b| {
            (a.from, Reverse(a.to), &a.path).cmp(&(b.from, Reverse(b.to), &b.path))
        });
        Ok(Self { segments, cluster })
    }

    /// Passes each entry in `after + 1..=upto` to `wants`, in order and once, until it returns false. Every file used
    /// is decrypted and fully verified, including its link in the chain, and entries that several servers archived are
    /// compared.
    ///
    /// # Errors
    /// See [`ArchiveError`]. A gap is an error only if a wanted entry exists after it.
    pub fn walk<E: From<ArchiveError>>(
        &self,
        after: u64,
        upto: u64,
        key: &DecryptionKey,
        mut wants: impl FnMut(LogEntry) -> Result<bool, E>,
    ) -> Result<WalkOutcome, E> {
        let mut reached = after;
        // Hashes of entries that a later file may contain again.
        let mut hashes: BTreeMap<u64, [u8; 32]> = BTreeMap::new();
        for listed in self.segments.iter().filter(|s| s.to > after) {
            if reached >= upto {
                return Ok(WalkOutcome {
                    reached,
                    stopped: true,
                });
            }
            if listed.from > reached + 1 {
                return Err(ArchiveError::Gap {
                    from: reached + 1,
                    to: listed.from - 1,
                }
                .into());
            }
            hashes = hashes.split_off(&listed.from);
            for entry in self.load(listed, key)? {
                if entry.index <= after {
                    continue;
                }
                let hash = hash_of(&entry);
                if entry.index <= reached {
                    if hashes.get(&entry.index).is_some_and(|known| *known != hash) {
                        return Err(ArchiveError::Differs {
                            path: listed.path.clone(),
                            index: entry.index,
                        }
                        .into());
                    }
                    continue;
                }
                let index = entry.index;
                if index > upto || !wants(entry)? {
                    return Ok(WalkOutcome {
                        reached,
                        stopped: true,
                    });
                }
                hashes.insert(index, hash);
                reached = index;
            }
        }
        Ok(WalkOutcome {
            reached,
            stopped: false,
        })
    }

    fn load(
        &self,
        listed: &ListedSegment,
        key: &DecryptionKey,
    ) -> Result<Vec<LogEntry>, ArchiveError> {
        let path = || listed.path.clone();
        let (head, entries) =
            read_segment(&listed.path, key).map_err(|source| ArchiveError::Segment {
                path: path(),
                source,
            })?;
        if (head.server, head.from, head.to) != (listed.server, listed.from, listed.to) {
            return Err(ArchiveError::Name {
                path: path(),
                from: head.from,
                to: head.to,
                server: head.server,
            });
        }
        if head.cluster != self.cluster {
            return Err(ArchiveError::Cluster {
                path: path(),
                found: head.cluster,
                expected: self.cluster,
            });
        }
        // A directory's first file has no predecessor once older files have been pruned.
        if let Some(predecessor_path) = &listed.predecessor {
            let hash = hash_file(predecessor_path).map_err(|source| ArchiveError::List {
                path: predecessor_path.clone(),
                source,
            })?;
            if hash != head.previous {
                return Err(ArchiveError::Chain { path: path() });
            }
        }
        Ok(entries)
    }

    /// Index of the last entry, according to the file names.
    pub fn end(&self) -> u64 {
        self.segments.iter().map(|s| s.to).max().unwrap_or(0)
    }

    /// Number of segments.
    pub fn len(&self) -> usize {
        self.segments.len()
    }

    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// First index of the first segment.
    pub fn start(&self) -> u64 {
        self.segments.first().map_or(0, |s| s.from)
    }
}

fn hash_of(entry: &LogEntry) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&entry.term.to_le_bytes());
    for command in &entry.commands {
        hasher.update(&(command.len() as u64).to_le_bytes());
        hasher.update(command);
    }
    *hasher.finalize().as_bytes()
}

pub(crate) fn hash_file(path: &Path) -> io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut fs::File::open(path)?, &mut hasher)?;
    Ok(*hasher.finalize().as_bytes())
}

/// The directory of one server's files.
pub fn server_dir(dir: &Path, server: u64) -> PathBuf {
    dir.join(format!("server-{server}"))
}

fn server_of(dir: &Path) -> Option<u64> {
    dir.file_name()?
        .to_str()?
        .strip_prefix("server-")?
        .parse()
        .ok()
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, ArchiveError> {
    let failed = |source| ArchiveError::List {
        path: dir.to_owned(),
        source,
    };
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        all.push(entry.map_err(failed)?.path());
        if all.len() > FILES_MAX {
            return Err(ArchiveError::TooMany {
                path: dir.to_owned(),
            });
        }
    }
    Ok(all)
}

fn list(dir: &Path, server: u64, into: &mut Vec<ListedSegment>) -> Result<(), ArchiveError> {
    let named =
        |path: PathBuf| ArchiveFile::parse(path.file_name()?.to_str()?).map(|named| (named, path));
    let mut files: Vec<(ArchiveFile, PathBuf)> =
        entries(dir)?.into_iter().filter_map(named).collect();
    files.sort_by_key(|(named, _)| write_order(named));
    let merged = merged_segments(&files.iter().map(|(named, _)| *named).collect::<Vec<_>>());
    files.retain(|(named, _)| !merged.contains(named));
    let mut previous_file: Option<(u64, PathBuf)> = None;
    for (named, path) in files {
        if let ArchiveFile::Segment { from, to } = named {
            // If indexes are missing, skip the chain check and report a gap instead, unless another server has them.
            let written_after = previous_file
                .take()
                .filter(|(end, _)| end + 1 == from)
                .map(|(_, path)| path);
            into.push(ListedSegment {
                server,
                from,
                to,
                path: path.clone(),
                predecessor: written_after,
            });
        }
        previous_file = Some((named.end(), path));
    }
    Ok(())
}
