//! The volumes that a deploy adds without being asked, and volumes that keep a single file.
//!
//! Detection sees the source, but only a server knows what is deployed and what it has written. So detection lists its
//! findings in labels, and the server replaces them with the volumes that are needed. The labels are never stored.

use std::path::Path;

use super::image_declarations::hashed_volume_name;
use super::placement::{Placement, VolumeMount};
use super::types::WorkloadSpec;
use crate::ids::Name;

/// The node attribute of agents that support `NAME at file PATH`.
pub const FILE_VOLUMES_ATTRIBUTE: &str = "agent.file_volumes";

const LABEL_PREFIX: &str = "optimus-detected/";
/// The limit of a label's value, less the words before the path.
const PATH_MAX: usize = 240;
const DATABASE_EXTENSIONS: [&str; 5] = ["db", "db3", "duckdb", "sqlite", "sqlite3"];
/// The other extensions of files in which programs keep their state.
const STATE_EXTENSIONS: [&str; 8] = ["bolt", "csv", "dat", "json", "jsonl", "log", "rdb", "txt"];

/// A finding of detection about the data of a workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataHint {
    /// A directory of uploads.
    Uploads(String),
    /// A directory that holds a SQLite database and no code.
    SqliteDir(String),
    SqliteFile(String),
    /// The application can use SQLite, so any database that it writes is data.
    SqliteDriver,
    /// The project file has `volumes = []`.
    NoVolumes,
}

impl DataHint {
    fn to_label(&self) -> String {
        match self {
            Self::Uploads(path) => format!("uploads {path}"),
            Self::SqliteDir(path) => format!("sqlite-dir {path}"),
            Self::SqliteFile(path) => format!("sqlite-file {path}"),
            Self::SqliteDriver => "sqlite".into(),
            Self::NoVolumes => "none".into(),
        }
    }

    fn from_label(value: &str) -> Option<Self> {
        match value.split_once(' ').unwrap_or((value, "")) {
            ("sqlite", _) => Some(Self::SqliteDriver),
            ("none", _) => Some(Self::NoVolumes),
            (_, path) if !is_plain_path(path) => None,
            ("uploads", path) => Some(Self::Uploads(path.into())),
            ("sqlite-dir", path) => Some(Self::SqliteDir(path.into())),
            ("sqlite-file", path) => Some(Self::SqliteFile(path.into())),
            _ => None,
        }
    }
}

impl WorkloadSpec {
    /// Replaces the hints that the spec carries to the server.
    pub fn set_data_hints(&mut self, hints: &[DataHint]) {
        self.take_data_hints();
        for (index, hint) in hints.iter().enumerate() {
            let key = format!("{LABEL_PREFIX}{index}");
            self.labels.insert(key, hint.to_label());
        }
    }

    /// Removes the hints from the spec, and returns them.
    pub fn take_data_hints(&mut self) -> Vec<DataHint> {
        let labels = self
            .labels
            .extract_if(.., |key, _| key.starts_with(LABEL_PREFIX));
        labels
            .filter_map(|(_, value)| DataHint::from_label(&value))
            .collect()
    }

    /// Returns whether a volume can be added at `path`: the path is valid, and no volume is at, above or below it.
    pub fn can_mount(&self, mount: &VolumeMount) -> bool {
        let overlaps = |other: &str| {
            let [path, other] = [mount.path.as_str(), other].map(Path::new);
            path.starts_with(other) || other.starts_with(path)
        };
        let placement = &self.placement;
        mount.path_error(self.container().is_some()).is_none()
            && placement.volumes.len() < super::placement::RULES_MAX
            && !placement.volumes.contains(&mount.volume)
            && !placement.mounts.iter().any(|other| overlaps(&other.path))
            && !self.subpaths().any(|other| overlaps(&other.target))
    }
}

impl Placement {
    /// Returns whether a mount keeps a single file, as opposed to a directory.
    pub fn is_file(&self, mount: &VolumeMount) -> bool {
        self.file_mounts.contains(&mount.volume)
    }
}

impl VolumeMount {
    /// Returns the mount that a deploy adds at `path`. Its volume is named after `workload`, the first to use it.
    pub fn automatic(workload: &Name, path: &str) -> Option<Self> {
        Some(VolumeMount {
            volume: hashed_volume_name(workload, path, path)?,
            path: path.to_owned(),
        })
    }

    /// Returns whether a deploy added this mount, which the hash at the end of the volume's name shows.
    pub fn is_automatic(&self) -> bool {
        let hash = |name: &Name| name.as_str().rsplit('-').next().map(str::to_owned);
        Self::automatic(&self.volume, &self.path)
            .is_some_and(|expected| hash(&expected.volume) == hash(&self.volume))
    }
}

/// Returns whether a path has only ordinary characters. Others may come from the users of an application.
pub fn is_plain_path(path: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-/".contains(letter);
    (1..=PATH_MAX).contains(&path.len()) && path.chars().all(is_plain)
}

/// Returns whether a file is named like a database, whose journals are written beside it.
pub fn is_database_file(path: &Path) -> bool {
    has_extension(path, &DATABASE_EXTENSIONS)
}

/// Returns whether a file is named like one that a program writes, as opposed to its code or configuration.
pub fn is_data_file(path: &Path) -> bool {
    is_database_file(path) || has_extension(path, &STATE_EXTENSIONS)
}

fn has_extension(path: &Path, known: &[&str]) -> bool {
    (path.extension()).is_some_and(|found| known.iter().any(|one| found == *one))
}
