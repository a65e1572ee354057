//! Detection's view of the source directory: names and the beginnings of files, with bounds that hold for any content.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;

/// Size of the largest manifest that is read.
pub const MANIFEST_MAX: usize = 1 << 20;
/// Bytes read from the start of a source file.
const PEEK_BYTES: usize = 64 << 10;
/// Maximum number of source files read. It covers the usual places and keeps detection fast in any directory.
const PEEKS_MAX: usize = 200;
/// Maximum number of entries in one directory.
pub const NAMES_MAX: usize = 50_000;

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub name: String,
    pub is_dir: bool,
}

/// Read access to a source directory.
pub trait Listing {
    /// Lists a directory relative to the source root, which is `""`. A missing directory is empty.
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>>;
    /// Reads at most the first `max_bytes` bytes of a file. Returns `None` if it does not exist.
    fn read(&self, path: &str, most: usize) -> io::Result<Option<Vec<u8>>>;
}

/// A local directory.
#[derive(Debug, Clone)]
pub struct Directory(pub PathBuf);

impl Listing for Directory {
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        let found = match fs::read_dir(self.0.join(dir)) {
            Ok(found) => found,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(vec![]);
            }
            Err(error) => return Err(error),
        };
        let mut entries = Vec::new();
        for entry in found {
            let entry = entry?;
            if entries.len() >= NAMES_MAX {
                return Err(io::Error::other(format!(
                    "it has more than {NAMES_MAX} entries"
                )));
            }
            // Symlinks are followed. A name that is not UTF-8 cannot be one that detection looks for.
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let is_dir = fs::metadata(entry.path()).is_ok_and(|data| data.is_dir());
            entries.push(Entry { name, is_dir });
        }
        Ok(entries)
    }

    fn read(&self, path: &str, max_bytes: usize) -> io::Result<Option<Vec<u8>>> {
        let path = self.0.join(path);
        match fs::metadata(&path) {
            // Reading a FIFO or a device could block.
            Ok(data) if !data.is_file() => return Ok(None),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(None);
            }
            _ => {}
        }
        let mut bytes = Vec::new();
        fs::File::open(path)?
            .take(max_bytes as u64)
            .read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }
}

/// A caching view of a [`Listing`]. It records only the first read error, which makes later results meaningless.
pub(super) struct SourceTree<'a> {
    listing: &'a dyn Listing,
    names: RefCell<BTreeMap<String, Vec<Entry>>>,
    peeks: Cell<usize>,
    fault: RefCell<Option<String>>,
}

impl<'a> SourceTree<'a> {
    pub fn new(listing: &'a dyn Listing) -> Self {
        SourceTree {
            listing,
            names: RefCell::default(),
            peeks: Cell::new(0),
            fault: RefCell::default(),
        }
    }

    /// Returns the first read error.
    pub fn fault(&self) -> Option<String> {
        self.fault.borrow().clone()
    }

    fn record_error(&self, path: &str, why: impl std::fmt::Display) {
        let path = if path.is_empty() {
            "the directory"
        } else {
            path
        };
        self.fault
            .borrow_mut()
            .get_or_insert_with(|| format!("cannot read {path}: {why}"));
    }

    /// Lists a directory, sorted so that detection is deterministic.
    pub fn list(&self, dir: &str) -> Vec<Entry> {
        if let Some(cached) = self.names.borrow().get(dir) {
            return cached.clone();
        }
        let mut entries = self.listing.list(dir).unwrap_or_else(|error| {
            self.record_error(dir, error);
            vec![]
        });
        entries.sort();
        self.names
            .borrow_mut()
            .insert(dir.to_owned(), entries.clone());
        entries
    }

    /// Names of the files in a directory.
    pub fn files(&self, dir: &str) -> Vec<String> {
        self.list(dir)
            .into_iter()
            .filter(|e| !e.is_dir)
            .map(|e| e.name)
            .collect()
    }

    /// Names of the subdirectories, without hidden ones and those that hold dependencies or build output.
    pub fn dirs(&self, dir: &str) -> Vec<String> {
        const NOT_SOURCE: [&str; 9] = [
            "node_modules",
            "target",
            "venv",
            "vendor",
            "dist",
            "build",
            "__pycache__",
            "bin",
            "obj",
        ];
        let own = |e: &Entry| {
            e.is_dir && !e.name.starts_with('.') && !NOT_SOURCE.contains(&e.name.as_str())
        };
        self.list(dir)
            .into_iter()
            .filter(own)
            .map(|e| e.name)
            .collect()
    }

    /// Whether a directory has no files other than those that keep it in git or deny access to it.
    pub fn has_only_placeholders(&self, dir: &str) -> bool {
        let is_placeholder = |name: &String| {
            name.starts_with('.') || matches!(name.as_str(), "web.config" | "index.html")
        };
        self.files(dir).iter().all(is_placeholder)
    }

    pub fn has(&self, path: &str) -> bool {
        self.entry(path).is_some_and(|entry| !entry.is_dir)
    }

    pub fn has_dir(&self, path: &str) -> bool {
        self.entry(path).is_some_and(|entry| entry.is_dir)
    }

    fn entry(&self, path: &str) -> Option<Entry> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        self.list(dir).into_iter().find(|entry| entry.name == name)
    }

    /// Returns the first of these files that exists.
    pub fn first<'n>(&self, names: &[&'n str]) -> Option<&'n str> {
        names.iter().copied().find(|name| self.has(name))
    }

    /// Reads a whole manifest, with normalized line endings.
    pub fn text(&self, path: &str) -> Option<String> {
        if !self.has(path) {
            return None;
        }
        match self.listing.read(path, MANIFEST_MAX + 1) {
            Ok(Some(bytes)) if bytes.len() > MANIFEST_MAX => self.record_error(
                path,
                format_args!("it is larger than {} MiB", MANIFEST_MAX >> 20),
            ),
            Ok(bytes) => return bytes.map(|bytes| decode_text(&bytes)),
            Err(error) => self.record_error(path, error),
        }
        None
    }

    /// Reads an optional file. Unlike with [`Self::text`], one that is too large or unreadable is no fault.
    pub fn text_up_to(&self, path: &str, max_bytes: usize) -> Option<String> {
        let bytes = self
            .has(path)
            .then(|| self.listing.read(path, max_bytes + 1))?
            .ok()??;
        (bytes.len() <= max_bytes).then(|| decode_text(&bytes))
    }

    /// Reads the start of a source file. Returns `None` once the limit on files is reached.
    pub fn peek(&self, path: &str) -> Option<String> {
        if self.peeks.get() >= PEEKS_MAX || !self.has(path) {
            return None;
        }
        self.peeks.set(self.peeks.get() + 1);
        self.listing
            .read(path, PEEK_BYTES)
            .ok()
            .flatten()
            .map(|bytes| decode_text(&bytes))
    }
}

/// Decodes text, including Windows conventions: a BOM, UTF-16 (`pip freeze > requirements.txt` in PowerShell) and CRLF.
fn decode_text(bytes: &[u8]) -> String {
    let decode_utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        bytes => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.replace("\r\n", "\n").replace('\r', "\n")
}
