//! Reads single files of a bundle, and converts a bundle to a plain tar with changes. Nothing is unpacked to disk.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek, Write};

use super::tar::{self, Entry, Kind};

/// Maximum size of a file that [`find_file`] reads.
const FILE_MAX: u64 = 1 << 20;
/// Maximum number of symbolic links that [`find_file`] follows.
const LINKS_MAX: usize = 8;

/// A file that was read from a bundle.
#[derive(Debug, PartialEq, Eq)]
pub struct FoundFile {
    /// The file's path, with symbolic links resolved.
    pub path: String,
    pub content: Vec<u8>,
}

/// Reads the file at `path`, following symbolic links within the bundle. Blocking.
///
/// # Errors
/// Fails with [`io::ErrorKind::FileTooLarge`] if the file exceeds 1 MiB.
pub fn find_file(mut bundle: impl Read + Seek, path: &str) -> io::Result<Option<FoundFile>> {
    let mut path = normalize(path);
    'search: for _ in 0..=LINKS_MAX {
        bundle.rewind()?;
        let mut reader = zstd::Decoder::new(&mut bundle)?;
        while let Some(entry) = tar::read_header(&mut reader)? {
            let below = path
                .strip_prefix(&entry.path)
                .filter(|rest| rest.is_empty() || rest.starts_with('/'));
            match (entry.kind, below) {
                (Kind::Link, Some(rest)) => {
                    path = normalize(&format!("{}/../{}{rest}", entry.path, entry.target));
                    continue 'search;
                }
                (Kind::File { size, .. }, Some("")) if size > FILE_MAX => {
                    return Err(io::Error::new(
                        io::ErrorKind::FileTooLarge,
                        format!("{path} is larger than 1 MiB"),
                    ));
                }
                (Kind::File { size, .. }, Some("")) => {
                    let mut content = vec![0; size as usize];
                    reader.read_exact(&mut content)?;
                    return Ok(Some(FoundFile { path, content }));
                }
                (Kind::File { size, .. }, _) => skip_content(&mut reader, size)?,
                _ => {}
            }
        }
        break;
    }
    Ok(None)
}

/// Like [`write_tar`](super::write_tar), but writes only the paths that `keep` accepts, and their parent directories.
/// `replacement` is the path of a file and its new content. Blocking.
pub fn write_tar_with_edit(
    bundle: impl Read,
    out: &mut impl Write,
    replacement: Option<(&str, &[u8])>,
    keep: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut reader = zstd::Decoder::new(bundle)?;
    let mut skipped_dirs = BTreeSet::new();
    let mut missing = replacement;
    while let Some(entry) = tar::read_header(&mut reader)? {
        if !keep(&entry.path) {
            match entry.kind {
                Kind::File { size, .. } => skip_content(&mut reader, size)?,
                Kind::Directory => skipped_dirs.extend([entry.path]),
                Kind::Link => {}
            }
            continue;
        }
        for (end, _) in entry.path.match_indices('/') {
            if let Some(path) = skipped_dirs.take(&entry.path[..end]) {
                tar::write_header(
                    out,
                    &Entry {
                        path,
                        target: String::new(),
                        kind: Kind::Directory,
                    },
                )?;
            }
        }
        match (entry.kind, replacement) {
            (Kind::File { size, executable }, Some((path, content))) if path == entry.path => {
                missing = None;
                skip_content(&mut reader, size)?;
                let size = content.len() as u64;
                tar::write_header(
                    out,
                    &Entry {
                        kind: Kind::File { size, executable },
                        ..entry
                    },
                )?;
                out.write_all(content)?;
                tar::pad(out, size)?;
            }
            (Kind::File { size, .. }, _) => {
                tar::write_header(out, &entry)?;
                io::copy(&mut (&mut reader).take(size), out)?;
                tar::skip_padding(&mut reader, size)?;
                tar::pad(out, size)?;
            }
            _ => tar::write_header(out, &entry)?,
        }
    }
    // A replacement for a file that the bundle lacks is added.
    if let Some((path, content)) = missing {
        let size = content.len() as u64;
        let entry = Entry {
            path: path.to_owned(),
            target: String::new(),
            kind: Kind::File {
                size,
                executable: false,
            },
        };
        tar::write_header(out, &entry)?;
        out.write_all(content)?;
        tar::pad(out, size)?;
    }
    tar::finish(out)
}

fn skip_content(reader: &mut impl Read, size: u64) -> io::Result<()> {
    io::copy(&mut reader.by_ref().take(size), &mut io::sink())?;
    tar::skip_padding(reader, size)
}

/// Resolves `.` and `..` lexically. The result never leaves the bundle's root.
fn normalize(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// Makes a bundle in which each file contains its own path.
    fn bundle() -> Vec<u8> {
        let mut out = Vec::new();
        let entries = [
            ("a", "d"),
            ("a/b", "d"),
            ("a/b/file", "f"),
            ("a/link", "b/file"),
            ("dir", "a"),
            ("loop", "loop"),
            ("z", "f"),
        ];
        for (path, what) in entries {
            let (kind, target) = match what {
                "d" => (Kind::Directory, ""),
                "f" => (
                    Kind::File {
                        size: path.len() as u64,
                        executable: false,
                    },
                    "",
                ),
                target => (Kind::Link, target),
            };
            tar::write_header(
                &mut out,
                &Entry {
                    path: path.into(),
                    target: target.into(),
                    kind,
                },
            )
            .unwrap();
            if what == "f" {
                out.extend(path.as_bytes());
                tar::pad(&mut out, path.len() as u64).unwrap();
            }
        }
        tar::finish(&mut out).unwrap();
        zstd::encode_all(&out[..], 1).unwrap()
    }

    #[test]
    fn files_are_found_through_links() {
        let find = |path: &str| find_file(Cursor::new(bundle()), path).unwrap();
        assert_eq!(
            find("./z"),
            Some(FoundFile {
                path: "z".into(),
                content: b"z".to_vec()
            })
        );
        assert_eq!(
            find("dir/link"),
            Some(FoundFile {
                path: "a/b/file".into(),
                content: b"a/b/file".to_vec()
            })
        );
        assert_eq!((find("loop"), find("a"), find("zz")), (None, None, None));
    }

    #[test]
    fn filtered_tar_keeps_the_parents_of_kept_files() {
        let mut out = Vec::new();
        write_tar_with_edit(&bundle()[..], &mut out, None, |path| path == "a/b/file").unwrap();
        let packed = zstd::encode_all(&out[..], 1).unwrap();
        let contents =
            crate::bundle::read_contents(&packed[..], optimus_common::Bytes::mib(1), 10).unwrap();
        assert_eq!(
            contents.keys().map(String::as_str).collect::<Vec<_>>(),
            ["a", "a/b", "a/b/file"]
        );
    }
}
