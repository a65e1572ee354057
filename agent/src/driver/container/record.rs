//! Per-attempt records in the run directory, which let the next agent recover without the engine.
//!
//! `container` is written before any engine call, so without that file there is no container. `container-end` is
//! written once the exit is known and before the container is removed.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use optimus_common::AllocId;
use optimus_common::reason::Reason;
use optimus_common::spec::ResolvedImage;
use optimus_common::time::Timestamp;
use optimus_common::units::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub const CONTAINER_FILE: &str = "container";
pub const END_FILE: &str = "container-end";
/// Maximum file size read.
const FILE_MAX: u64 = 64 << 10;

/// An attempt that has, or may have, a container.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct ContainerRecord {
    pub name: String,
    /// Whether the engine confirmed the start.
    pub started: bool,
    /// Zero if unknown, or if the container exited immediately.
    pub pid: u32,
    pub started_at: Timestamp,
    /// Reported with an OOM kill.
    pub memory_limit: Bytes,
    /// Log size budget.
    pub logs: Bytes,
    /// Limits that are not enforced.
    pub unenforced: Vec<String>,
    /// Paths that are locked while the container runs, for exclusive use of its volumes.
    #[serde(rename = "alone", default)]
    pub locked_paths: Vec<PathBuf>,
    /// The image's stop signal, if the spec names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<i32>,
    /// The address on which the host ports are published, if not all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bind: Option<IpAddr>,
    /// The paths that the image declares as a `VOLUME`, and that the spec does not mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncovered_volumes: Vec<String>,
    /// The image that the container was created from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Box<ResolvedImage>>,
}

/// Exit reason of a container.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct EndRecord {
    pub reason: Reason,
}

/// Returns the container name of an attempt. It is unique across hosts, because allocation ids are.
pub fn container_name(alloc: AllocId, attempt: u32) -> String {
    format!("optimus-{alloc}-{attempt}")
}

/// Reads a JSON record. Returns `None` if the file does not exist.
pub fn read<T: DeserializeOwned>(run_dir: &Path, file: &str) -> io::Result<Option<T>> {
    use std::io::Read;
    let opened = match fs::File::open(run_dir.join(file)) {
        Ok(opened) => opened,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut bytes = Vec::new();
    opened.take(FILE_MAX).read_to_end(&mut bytes)?;
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// Writes a JSON record atomically: temporary file, sync, rename.
pub fn write<T: Serialize>(run_dir: &Path, file: &str, value: &T) -> io::Result<()> {
    use std::io::Write;
    let bytes = serde_json::to_vec(value).map_err(io::Error::other)?;
    let temp_path = run_dir.join(format!(".{file}.new"));
    let mut new = fs::File::create(&temp_path)?;
    new.write_all(&bytes)?;
    new.sync_data()?;
    fs::rename(temp_path, run_dir.join(file))
}
