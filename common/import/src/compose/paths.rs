//! Resolves and reads the paths that a Compose project refers to.

use std::path::{Component, Path, PathBuf};

use crate::text::read_bytes;

/// Joins `path` to `base` without touching the disk. A relative result is `.`, or starts with `./` or `../`.
pub(super) fn join(base: &str, path: &str) -> String {
    if path.starts_with('~') {
        return path.to_owned();
    }
    let mut joined = PathBuf::new();
    for component in Path::new(base).join(path).components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if joined.file_name().is_some() => _ = joined.pop(),
            component => joined.push(component),
        }
    }
    match joined.components().next() {
        None => ".".into(),
        Some(Component::Normal(_)) => format!("./{}", joined.display()),
        Some(_) => joined.display().to_string(),
    }
}

pub(super) fn parent(path: &str) -> String {
    join(path, "..")
}

/// Returns whether a result of [`join`] is in the project directory.
pub(super) fn is_inside(path: &str) -> bool {
    path == "." || path.starts_with("./")
}

pub(super) fn display(path: &str) -> &str {
    path.strip_prefix("./").unwrap_or(path)
}

/// The directory of the first Compose file, against which all relative paths are resolved.
pub(super) struct ProjectDir {
    pub path: PathBuf,
    /// If set, files outside this directory are not read.
    pub confine_to: Option<PathBuf>,
}

impl ProjectDir {
    pub fn exists(&self, path: &str) -> bool {
        self.path.join(path).exists()
    }

    pub fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let failed = |cause: String| format!("cannot read {}: {cause}", display(path));
        let resolved = self
            .path
            .join(path)
            .canonicalize()
            .map_err(|error| failed(error.to_string()))?;
        if self
            .confine_to
            .as_ref()
            .is_some_and(|root| !resolved.starts_with(root))
        {
            return Err(failed("it is outside of the repository".into()));
        }
        read_bytes(&resolved).map_err(failed)
    }

    pub fn read_text(&self, path: &str) -> Option<String> {
        String::from_utf8(self.read(path).ok()?).ok()
    }

    /// Returns the paths of the entries of a directory in sorted order, or nothing if it is not a readable directory.
    pub fn list(&self, path: &str) -> Vec<String> {
        const ENTRIES_MAX: usize = 200;
        let entries = std::fs::read_dir(self.path.join(path))
            .into_iter()
            .flatten()
            .flatten()
            .take(ENTRIES_MAX);
        let mut paths: Vec<String> = entries
            .map(|entry| format!("{path}/{}", entry.file_name().to_string_lossy()))
            .collect();
        paths.sort();
        paths
    }
}
