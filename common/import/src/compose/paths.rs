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
    /// If set, files outside this directory are neither read nor examined.
    pub confine_to: Option<PathBuf>,
}

impl ProjectDir {
    /// Returns the location of `path` on disk, or `None` if it leads out of `confine_to`. Symbolic links are followed
    /// one component at a time, so that nothing outside is examined.
    fn locate(&self, path: &str) -> Option<PathBuf> {
        const LINKS_MAX: usize = 40;
        let mut pending = self.path.join(path);
        let Some(root) = &self.confine_to else {
            return Some(pending);
        };
        'links: for _ in 0..LINKS_MAX {
            let mut resolved = root.clone();
            let mut rest = pending.strip_prefix(root).ok()?.components();
            while let Some(component) = rest.next() {
                match component {
                    Component::Normal(name) => resolved.push(name),
                    Component::ParentDir if resolved != *root => _ = resolved.pop(),
                    Component::CurDir => {}
                    _ => return None,
                }
                if let Ok(target) = resolved.read_link() {
                    let mut next = resolved.parent()?.join(target);
                    next.extend(rest);
                    pending = next;
                    continue 'links;
                }
            }
            return Some(resolved);
        }
        None
    }

    pub fn exists(&self, path: &str) -> bool {
        self.locate(path).is_some_and(|path| path.exists())
    }

    pub fn is_file(&self, path: &str) -> bool {
        self.locate(path).is_some_and(|path| path.is_file())
    }

    pub fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        self.locate(path)
            .ok_or_else(|| "it is outside of the repository".to_owned())
            .and_then(|located| read_bytes(&located))
            .map_err(|cause| format!("cannot read {}: {cause}", display(path)))
    }

    pub fn read_text(&self, path: &str) -> Option<String> {
        String::from_utf8(self.read(path).ok()?).ok()
    }

    /// Returns the paths of the entries of a directory in sorted order, or nothing if it is not a readable directory.
    pub fn list(&self, path: &str) -> Vec<String> {
        const ENTRIES_MAX: usize = 200;
        let listing = self.locate(path).and_then(|dir| dir.read_dir().ok());
        let entries = listing.into_iter().flatten().flatten().take(ENTRIES_MAX);
        let mut paths: Vec<String> = entries
            .map(|entry| format!("{path}/{}", entry.file_name().to_string_lossy()))
            .collect();
        paths.sort();
        paths
    }
}
