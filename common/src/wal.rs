//! The protocol between `optimus wal push` and its replica's agent, over the agent's socket, and the layout of a WAL
//! archive.
//!
//! ```text
//!   push                                   agent
//!   WalOffer, a line of JSON     ──►       identifies the replica, checks whether the file is already archived
//!                                ◄──       WalResponse, a line of JSON
//!   after Send: chunks           ──►       each is a length (u32, little endian) and that many bytes; the last is empty
//!                                ◄──       WalResponse::Stored, once the file is durable
//! ```
//! The sender encrypts each file. The agent never has the decryption key.
//!
//! A WAL archive is a directory with one subdirectory for each database that the workload has had, named by its system
//! identifier:
//! ```text
//! recipient                                    the age recipient that files are encrypted to
//! restored-12                                  created by a restore; has its target time in ms (empty until 0.3)
//! undone-12                                    empty; created when that restore was reverted before anything ran on it
//! 7312345678901234567/
//!   000000010000000000000003.zst.age           one WAL file, written once
//!   000000010000000000000003.sha256            the hash of its content, in `sha256sum` format
//!   000000010000000000000004.unfinished-1777897800250.zst.age    a partial file, as of that time
//!   000000010000000000000004.more-1777897807250-12.zst.age       its pages from the 12th on, seven seconds later
//! 8123456789012345678/
//!   1777897800250-1777897830251.zst.age        the changes in an SQLite database between two times: a [`SqliteSegment`]
//! ```

use std::collections::BTreeMap;
use std::fmt;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::time::{Span, Timestamp};

/// The environment variable that gives a replica the path of its agent's socket.
pub const SOCKET_VARIABLE: &str = "OPTIMUS_AGENT_SOCKET";
/// The environment variable that gives a containerized replica the directory for its WAL files, and its value.
pub const INBOX_VARIABLE: &str = "OPTIMUS_WAL";
pub const INBOX_IN_CONTAINER: &str = "/optimus/wal";
/// Maximum length of a JSON line in either direction.
pub const LINE_MAX: usize = 4096;
/// Maximum size of a chunk.
pub const WAL_CHUNK_MAX: usize = 1 << 20;
/// Maximum size of a WAL file.
pub const FILE_MAX: u64 = 1 << 30;
/// The name of the file that holds the age recipient.
pub const RECIPIENT: &str = "recipient";
/// The suffix of compressed and encrypted files.
pub const ENCRYPTED_SUFFIX: &str = ".zst.age";
/// The prefix of a restore marker, followed by the restore's number.
pub const RESTORED_PREFIX: &str = "restored-";
/// This file names the node that has the database. Its modification time is when a server last confirmed that. It is not
/// shipped.
pub const CONFIRMED_FILE: &str = ".confirmed";
/// The prefix of the marker for a reverted restore.
pub const UNDONE_PREFIX: &str = "undone-";
/// Marks a file that the database had not finished writing. It is followed by the time of the copy.
pub const UNFINISHED_INFIX: &str = ".unfinished-";
/// Marks a file with only the pages changed since the previous copy. It is followed by the time and the first page
/// number.
pub const DELTA_INFIX: &str = ".more-";
/// The file that records the archiving position of SQLite databases. It is stored in the archive directory but is not
/// part of the archive.
pub const POSITION_FILE: &str = ".followed";
/// A backup does not need files that arrived this long before it, even allowing for clock adjustments.
pub const RETENTION_MARGIN: Span = Span::secs(3600);

/// An offer to archive one WAL file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalOffer {
    /// The database's system identifier, as shown by `pg_controldata`.
    pub system: u64,
    /// The database's name for the file.
    pub name: String,
    pub bytes: u64,
    /// The hash of the file's content, in hex.
    pub sha256: String,
}

/// The agent's response to a [`WalOffer`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WalResponse {
    /// Encrypt the file to this age recipient and send it.
    Send {
        recipient: String,
    },
    /// The file is already archived with the same content.
    #[serde(rename = "there")]
    AlreadyArchived,
    /// No backup exists that the file could continue.
    Unneeded,
    /// The file is stored durably.
    #[serde(rename = "kept")]
    Stored,
    Refused {
        why: String,
    },
}

/// Returns whether `name` is a valid file name in a WAL archive. A valid name cannot traverse directories.
pub fn is_valid_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    !name.is_empty() && name.len() <= 64 && !name.starts_with('.') && name.chars().all(plain)
}

/// Returns whether `path` is a valid path in a WAL archive: a file name, optionally under a system identifier.
pub fn is_valid_path(path: &str) -> bool {
    match path.split_once('/') {
        Some((system, name)) => system.parse::<u64>().is_ok() && is_valid_name(name),
        None => is_valid_name(path),
    }
}

/// Returns the name of the WAL file that this partial file belongs to, or `None` for a complete file.
pub fn complete_file_name(name: &str) -> Option<&str> {
    name.split_once(UNFINISHED_INFIX)
        .or_else(|| name.split_once(DELTA_INFIX))
        .map(|(whole, _)| whole)
}

/// Returns whether a file is kept regardless of age. Timeline histories and restore markers are small, and record what
/// must not be reused.
pub fn is_kept_forever(path: &str) -> bool {
    path.contains(".history")
        || path.starts_with(RESTORED_PREFIX)
        || path.starts_with(UNDONE_PREFIX)
        || path == RECIPIENT
}

/// Returns whether a file is an SQLite marker (see [`SqliteSegment`]). The newest marker is kept regardless of age,
/// because it identifies the database.
pub fn is_mark(path: &str) -> bool {
    let name = path
        .rsplit('/')
        .next()
        .and_then(|name| name.strip_suffix(ENCRYPTED_SUFFIX))
        .unwrap_or_default();
    SqliteSegment::parse(name).is_some_and(SqliteSegment::is_mark)
}

/// Returns the end of each SQLite database's newest archived file, by its path. `positions` is the content of the
/// [`POSITION_FILE`].
pub fn archived_until(positions: &[u8]) -> BTreeMap<String, Timestamp> {
    let (_boot_id, databases): (String, BTreeMap<String, (Timestamp, IgnoredAny)>) =
        serde_json::from_slice(positions).unwrap_or_default();
    (databases.into_iter())
        .map(|(path, (until, _))| (path, until))
        .collect()
}

/// The time range of a file of SQLite changes. It is also the file's name, such as `1777897800250-1777897830251`.
///
/// Changes can be replayed as long as each segment starts at or before the end of another. A zero-length segment is a
/// marker: nothing before it is known. A marker file contains the path of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SqliteSegment {
    pub from: Timestamp,
    pub until: Timestamp,
}

impl SqliteSegment {
    pub fn parse(name: &str) -> Option<Self> {
        let (from, until) = name.split_once('-')?;
        let parse_time = |text: &str| {
            text.parse()
                .ok()
                .filter(|_| text.len() == 13)
                .map(Timestamp)
        };
        Some(SqliteSegment {
            from: parse_time(from)?,
            until: parse_time(until)?,
        })
    }

    pub fn mark(at: Timestamp) -> Self {
        SqliteSegment {
            from: at,
            until: at,
        }
    }

    pub fn is_mark(self) -> bool {
        self.from == self.until
    }

    /// Returns the start of the latest gap-free run of segments, which may be given in any order. Segments that ended by
    /// `trimmed_until` may have been removed as too old, so only a marker shows a gap before that time.
    pub fn contiguous_since(
        mut segments: Vec<SqliteSegment>,
        trimmed_until: Timestamp,
    ) -> Option<Timestamp> {
        segments.sort_by_key(|segment| (segment.until, segment.from));
        let mut contiguous: Option<SqliteSegment> = None;
        for SqliteSegment { from, until } in segments {
            let since = contiguous
                .filter(|range| from <= range.until || (from != until && from <= trimmed_until))
                .map_or(from, |range| range.from);
            contiguous = Some(SqliteSegment { from: since, until });
        }
        contiguous.map(|range| range.from)
    }
}

impl fmt::Display for SqliteSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:013}-{:013}", self.from.0, self.until.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_names_and_paths_are_validated() {
        assert!(
            is_valid_name("000000010000000000000003.00000028.backup")
                && is_valid_name("00000002.history")
        );
        for bad in ["", "..", ".x", "a/b", "a\0", "a b", &"x".repeat(65)] {
            assert!(!is_valid_name(bad) && !is_valid_path(bad), "{bad:?}");
        }
        let unfinished =
            format!("7/000000010000000000000003{UNFINISHED_INFIX}1777897800250{ENCRYPTED_SUFFIX}");
        assert!(
            is_valid_path(&unfinished)
                && !is_kept_forever(&unfinished)
                && is_kept_forever("undone-7")
        );
        let delta = format!(
            "7/000000010000000000000003{DELTA_INFIX}1777897800250-131071{ENCRYPTED_SUFFIX}"
        );
        assert!(
            is_valid_path(&delta)
                && complete_file_name(&delta) == Some("7/000000010000000000000003")
                && complete_file_name(&delta) == complete_file_name(&unfinished)
        );
        assert_eq!(
            complete_file_name("7/000000010000000000000003.zst.age"),
            None
        );
        assert!(is_valid_path("restored-7") && is_valid_path("731/00000002.history.zst.age"));
        assert!(
            !is_valid_path("a/b")
                && !is_valid_path("7/../b")
                && !is_valid_path("7/")
                && !is_valid_path("7/8/9")
        );
    }

    #[test]
    fn contiguous_segments_form_one_range() {
        let segment = |from, until| SqliteSegment {
            from: Timestamp(from),
            until: Timestamp(until),
        };
        let one = segment(1_777_897_800_250, 1_777_897_830_251);
        assert_eq!(SqliteSegment::parse(&one.to_string()), Some(one));
        assert!(
            is_valid_path(&format!("7/{one}{ENCRYPTED_SUFFIX}"))
                && !is_kept_forever(&format!("7/{one}{ENCRYPTED_SUFFIX}"))
        );
        assert!(
            is_mark(&format!(
                "7/{}{ENCRYPTED_SUFFIX}",
                SqliteSegment::mark(one.from)
            )) && !is_mark(&format!("7/{one}{ENCRYPTED_SUFFIX}"))
        );
        for other in ["000000010000000000000003", "00000002.history", "1-2", ""] {
            assert_eq!(SqliteSegment::parse(other), None, "{other}");
        }
        let since = |all: &[SqliteSegment]| {
            SqliteSegment::contiguous_since(all.to_vec(), Timestamp(6)).map(|at| at.0)
        };
        assert_eq!((since(&[]), since(&[segment(5, 5)])), (None, Some(5)));
        assert_eq!(
            since(&[segment(9, 12), segment(1, 4), segment(4, 9)]),
            Some(1)
        );
        assert_eq!(
            since(&[segment(1, 4), segment(4, 9), segment(4, 12)]),
            Some(1),
            "segments may overlap"
        );
        assert_eq!(
            since(&[segment(1, 4), segment(5, 5), segment(5, 9)]),
            Some(5)
        );
        assert_eq!(
            since(&[segment(1, 1), segment(6, 9)]),
            Some(1),
            "a gap without a marker means that old segments were pruned"
        );
        assert_eq!(
            since(&[segment(1, 1), segment(7, 9)]),
            Some(7),
            "a newer segment was lost"
        );
    }
}
