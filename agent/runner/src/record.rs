//! The runner's file format (`KIND VERSION`, then `key NUL value NUL` pairs) and atomic file writes.

use std::fmt::{Display, Write as _};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Maximum number of bytes read from a file.
const FILE_MAX: u64 = 4 << 20;

/// Encodes a record file.
pub struct Writer(String);

impl Writer {
    pub fn new(head: &str) -> Self {
        Writer(format!("optimus-runner {head}\0"))
    }
    /// Appends a pair. NULs in the value are dropped, as no argument, path or name can contain one.
    pub fn put(&mut self, key: &str, value: impl Display) {
        let at = self.0.len();
        let _ = write!(self.0, "{value}");
        if self.0[at..].contains('\0') {
            let clean = self.0[at..].replace('\0', "");
            self.0.truncate(at);
            self.0.push_str(&clean);
        }
        self.0.insert_str(at, &format!("{key}\0"));
        self.0.push('\0');
    }
    pub fn finish(self) -> Vec<u8> {
        self.0.into_bytes()
    }
}

/// Iterates over the pairs of a record file.
pub struct Reader<'a>(&'a str);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8], head: &str) -> io::Result<Self> {
        let text = std::str::from_utf8(bytes).map_err(|_| invalid_data("not UTF-8"))?;
        let (found, rest) = text
            .split_once('\0')
            .ok_or_else(|| invalid_data("missing header"))?;
        if found.strip_prefix("optimus-runner ") != Some(head) {
            return Err(invalid_data("unexpected file type or version"));
        }
        if !rest.is_empty() && !rest.ends_with('\0') {
            return Err(invalid_data("truncated record"));
        }
        Ok(Reader(rest))
    }
    #[allow(clippy::should_implement_trait)] // fallible
    pub fn next(&mut self) -> io::Result<Option<(&'a str, &'a str)>> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let (key, rest) = self
            .0
            .split_once('\0')
            .ok_or_else(|| invalid_data("truncated record"))?;
        let (value, rest) = rest
            .split_once('\0')
            .ok_or_else(|| invalid_data("truncated record"))?;
        self.0 = rest;
        Ok(Some((key, value)))
    }
}

pub fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}

/// Parses a `KEY=VALUE` environment variable.
pub(crate) fn variable(pair: &str) -> io::Result<(String, String)> {
    pair.split_once('=')
        .map(|(k, v)| (k.into(), v.into()))
        .ok_or_else(|| invalid_data("env without ="))
}

pub fn number<T: std::str::FromStr>(key: &str, value: &str) -> io::Result<T> {
    value
        .parse()
        .map_err(|_| invalid_data(&format!("`{key}` is not a number in range: {value:?}")))
}

/// Reads a file. Returns `None` if it does not exist.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    let mut bytes = Vec::new();
    file.take(FILE_MAX).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Disk space reserved for a file that must be written even when the disk is full.
#[derive(Debug)]
pub struct ReservedFile {
    name: &'static str,
    file: File,
}

impl ReservedFile {
    /// Number of bytes reserved.
    pub const BYTES: usize = 4096;

    /// Reserves the space in the current directory.
    pub fn reserve(name: &'static str) -> io::Result<Self> {
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(temporary(name))?;
        file.write_all(&[0; Self::BYTES])?; // no sync needed: an accepted write has its space
        Ok(ReservedFile { name, file })
    }

    /// Writes the file atomically into the reserved space.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(&self.file, bytes, 0)?;
        self.file.set_len(bytes.len() as u64)?;
        self.file.sync_all()?;
        fs::rename(temporary(self.name), self.name)?;
        File::open(".")?.sync_all()
    }
}

fn temporary(name: &str) -> String {
    format!(".{name}.new")
}

/// Writes a temporary file, syncs it, renames it and syncs the directory. Readers see the whole file or none, even
/// after a power failure.
pub fn write_atomic(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    write_temporary(dir, name, bytes)?.sync_all()?;
    fs::rename(dir.join(temporary(name)), dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// Like [`write_atomic`] without the syncs, so it is atomic only while the host stays up. Use it for files that are
/// meaningless after a power failure: a sync would cost more than starting the process.
pub fn write_unsynced(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    write_temporary(dir, name, bytes)?;
    fs::rename(dir.join(temporary(name)), dir.join(name))
}

fn write_temporary(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<File> {
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(dir.join(temporary(name)))?;
    file.write_all(bytes)?;
    Ok(file)
}
