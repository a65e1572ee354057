//! Makes a new bundle from one file or directory of a bundle. Nothing is unpacked to disk.

use std::io::{self, Read};

use optimus_common::spec::Upload;

use super::link_stays_inside;
use super::pack::{COMPRESSION_LEVEL, PROJECT_FILE};
use super::tar::{self, Entry, Kind};

/// The layout of an extracted bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubtreeLayout {
    /// The contents of a directory, as in [`FileSelection::Source`](super::FileSelection::Source).
    Source,
    /// A file or directory under the name [`Upload::ENTRY`], as in [`FileSelection::Mounted`](super::FileSelection::Mounted).
    Mounted,
}

/// Returns a bundle of the entries at and below `root`, which is empty for the whole bundle. Blocking.
///
/// The result is held in memory, so the caller must have checked the size of `bundle`.
///
/// # Errors
/// Fails if the bundle is malformed, or if a link below `root` points outside it.
pub fn extract_subtree(
    bundle: impl Read,
    root: &str,
    layout: SubtreeLayout,
) -> io::Result<Vec<u8>> {
    let mut reader = zstd::Decoder::new(bundle)?;
    let mut out = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
    out.include_checksum(true)?;
    if root.is_empty() && layout == SubtreeLayout::Mounted {
        tar::write_header(
            &mut out,
            &Entry {
                path: Upload::ENTRY.into(),
                target: String::new(),
                kind: Kind::Directory,
            },
        )?;
    }
    while let Some(Entry { path, target, kind }) = tar::read_header(&mut reader)? {
        let relative = relative_path(&path, root);
        if kind == Kind::Link
            && relative.is_some_and(|relative| !link_stays_inside(relative, &target))
        {
            return Err(io::Error::other(format!(
                "{path} is a symlink to {target}, which is outside the directory"
            )));
        }
        let new_path = match (relative, layout) {
            (None, _) | (Some("" | PROJECT_FILE), SubtreeLayout::Source) => None,
            (Some(relative), SubtreeLayout::Source) => Some(relative.to_owned()),
            (Some(""), SubtreeLayout::Mounted) => Some(Upload::ENTRY.to_owned()),
            (Some(relative), SubtreeLayout::Mounted) => {
                Some(format!("{}/{relative}", Upload::ENTRY))
            }
        };
        let size = if let Kind::File { size, .. } = kind {
            size
        } else {
            0
        };
        let mut content = (&mut reader).take(size);
        if let Some(path) = new_path {
            tar::write_header(&mut out, &Entry { path, target, kind })?;
            io::copy(&mut content, &mut out)?;
            tar::pad(&mut out, size)?;
        } else {
            io::copy(&mut content, &mut io::sink())?;
        }
        tar::skip_padding(&mut reader, size)?;
    }
    tar::finish(&mut out)?;
    out.finish()
}

/// Returns `path` relative to `root`, or `None` if it is not at or below `root`.
fn relative_path<'p>(path: &'p str, root: &str) -> Option<&'p str> {
    let rest = path.strip_prefix(root)?;
    if root.is_empty() || rest.is_empty() {
        Some(rest)
    } else {
        rest.strip_prefix('/')
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Seek as _;
    use std::path::Path;

    use super::*;
    use crate::bundle::{PackOptions, pack};

    fn packed(path: &Path, options: &PackOptions) -> Vec<u8> {
        let mut file = tempfile::tempfile().unwrap();
        let mut bytes = Vec::new();
        pack(path, &mut file, options).unwrap();
        file.rewind().unwrap();
        file.read_to_end(&mut bytes).unwrap();
        bytes
    }

    fn project() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("api/src")).unwrap();
        for path in [
            "api/Dockerfile",
            "api/optimus.toml",
            "api/src/main.py",
            "api-docs",
        ] {
            std::fs::write(dir.path().join(path), path).unwrap();
        }
        std::os::unix::fs::symlink("../Dockerfile", dir.path().join("api/src/link")).unwrap();
        dir
    }

    #[test]
    fn subtree_equals_the_same_path_packed_from_disk() {
        let dir = project();
        let whole = packed(dir.path(), &PackOptions::source());
        for (root, layout, options) in [
            ("api", SubtreeLayout::Source, PackOptions::source()),
            ("api", SubtreeLayout::Mounted, PackOptions::mounted()),
            ("api-docs", SubtreeLayout::Mounted, PackOptions::mounted()),
            ("", SubtreeLayout::Mounted, PackOptions::mounted()),
        ] {
            let extracted = extract_subtree(&whole[..], root, layout).unwrap();
            assert!(
                extracted == packed(&dir.path().join(root), &options),
                "{root:?} as {layout:?}"
            );
        }
    }

    #[test]
    fn link_that_leaves_the_subtree_is_refused() {
        let whole = packed(project().path(), &PackOptions::source());
        let error = extract_subtree(&whole[..], "api/src", SubtreeLayout::Source).unwrap_err();
        assert_eq!(
            error.to_string(),
            "api/src/link is a symlink to ../Dockerfile, which is outside the directory"
        );
    }
}
