//! Minimal tar reader and writer: ustar headers, plus pax records for long paths.

use std::io::{self, Read, Write};

pub const BLOCK: usize = 512;
/// Maximum length of an entry's path or a link's target.
pub const PATH_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File { size: u64, executable: bool },
    Directory,
    Link,
}

/// A tar entry, without host-specific metadata such as owner and timestamps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub path: String,
    /// The link target. Empty for files and directories.
    pub target: String,
    pub kind: Kind,
}

/// Writes the headers of an entry. For a file, the caller then writes the content and calls [`pad`].
pub fn write_header(out: &mut impl Write, entry: &Entry) -> io::Result<()> {
    let mut records = String::new();
    if entry.path.len() > 100 {
        append_pax_record(&mut records, "path", &entry.path);
    }
    if entry.target.len() > 100 {
        append_pax_record(&mut records, "linkpath", &entry.target);
    }
    if !records.is_empty() {
        out.write_all(&header("pax", "", b'x', 0o644, records.len() as u64))?;
        out.write_all(records.as_bytes())?;
        pad(out, records.len() as u64)?;
    }
    let (flag, mode, size) = match entry.kind {
        Kind::File { size, executable } => (b'0', if executable { 0o755 } else { 0o644 }, size),
        Kind::Directory => (b'5', 0o755, 0),
        Kind::Link => (b'2', 0o777, 0),
    };
    out.write_all(&header(&entry.path, &entry.target, flag, mode, size))
}

/// Appends a pax record, `LENGTH KEY=VALUE\n`. The length includes its own digits.
fn append_pax_record(records: &mut String, key: &str, value: &str) {
    let rest = key.len() + value.len() + 3;
    let mut length = rest + 1;
    while length != rest + length.to_string().len() {
        length = rest + length.to_string().len();
    }
    records.push_str(&format!("{length} {key}={value}\n"));
}

fn header(path: &str, target: &str, flag: u8, mode: u32, size: u64) -> [u8; BLOCK] {
    let mut block = [0u8; BLOCK];
    let mut put = |at: usize, text: &[u8], max_len: usize| {
        let text = &text[..text.len().min(max_len)];
        block[at..at + text.len()].copy_from_slice(text);
    };
    put(0, path.as_bytes(), 100);
    put(100, format!("{mode:07o}").as_bytes(), 7);
    put(108, b"0000000", 7);
    put(116, b"0000000", 7);
    put(124, format!("{size:011o}").as_bytes(), 11);
    put(136, b"00000000000", 11);
    put(156, &[flag], 1);
    put(157, target.as_bytes(), 100);
    put(257, b"ustar\x0000", 8);
    let sum = checksum(&block);
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    block
}

/// Computes the header checksum, treating the checksum field as spaces.
fn checksum(block: &[u8; BLOCK]) -> u32 {
    let field = 148..156;
    block
        .iter()
        .enumerate()
        .map(|(at, byte)| {
            if field.contains(&at) {
                32
            } else {
                u32::from(*byte)
            }
        })
        .sum()
}

/// Pads content of length `size` to a block boundary.
pub fn pad(out: &mut impl Write, size: u64) -> io::Result<()> {
    out.write_all(&[0; BLOCK][..padding(size)])
}

fn padding(size: u64) -> usize {
    (BLOCK - (size % BLOCK as u64) as usize) % BLOCK
}

/// Writes the end-of-archive marker.
pub fn finish(out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[0; 2 * BLOCK])
}

fn malformed(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Reads the next entry, or `None` at the end of the archive. Anything that [`write_header`] would not produce fails
/// with [`io::ErrorKind::InvalidData`]. Before the next call, the caller must read a file's content and call
/// [`skip_padding`].
pub fn read_header(reader: &mut impl Read) -> io::Result<Option<Entry>> {
    let mut path = None;
    let mut target = None;
    loop {
        let mut block = [0u8; BLOCK];
        reader
            .read_exact(&mut block)
            .map_err(|e| eof_as_malformed(e, "the end-of-archive marker is missing"))?;
        if block == [0; BLOCK] {
            let mut rest = Vec::new();
            reader.take(2 * BLOCK as u64).read_to_end(&mut rest)?;
            return if path.is_none() && rest == [0; BLOCK] {
                Ok(None)
            } else {
                Err(malformed("invalid data at the end of the archive"))
            };
        }
        if parse_octal(&block[148..154])? != u64::from(checksum(&block))
            || &block[257..262] != b"ustar"
        {
            return Err(malformed("corrupt entry header"));
        }
        let size = parse_octal(&block[124..135])?;
        let mode = parse_octal(&block[100..107])?;
        let kind = match block[156] {
            b'x' if path.is_none() && target.is_none() => {
                if size > 3 * PATH_MAX as u64 {
                    return Err(malformed("the path of an entry is too long"));
                }
                let mut records = vec![0; size as usize];
                reader
                    .read_exact(&mut records)
                    .map_err(|e| eof_as_malformed(e, "truncated in the middle of a path"))?;
                skip_padding(reader, size)?;
                (path, target) = parse_pax_records(&records)?;
                continue;
            }
            b'0' if matches!(mode, 0o644 | 0o755) => Kind::File {
                size,
                executable: mode == 0o755,
            },
            b'5' if size == 0 => Kind::Directory,
            b'2' if size == 0 => Kind::Link,
            b'0' => {
                return Err(malformed(format!(
                    "unsupported file mode {mode:o}: only 644 and 755 are allowed"
                )));
            }
            other => {
                return Err(malformed(format!(
                    "an entry is not a file, directory or symlink (type {:?})",
                    char::from(other)
                )));
            }
        };
        let path = path.map_or_else(|| parse_text_field(&block[..100]), Ok)?;
        let target = target.map_or_else(|| parse_text_field(&block[157..257]), Ok)?;
        return Ok(Some(Entry { path, target, kind }));
    }
}

pub fn skip_padding(reader: &mut impl Read, size: u64) -> io::Result<()> {
    let mut rest = [0u8; BLOCK];
    reader
        .read_exact(&mut rest[..padding(size)])
        .map_err(|e| eof_as_malformed(e, "truncated after a file"))
}

fn eof_as_malformed(error: io::Error, message: &str) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        malformed(message)
    } else {
        error
    }
}

fn parse_pax_records(bytes: &[u8]) -> io::Result<(Option<String>, Option<String>)> {
    let mut path = None;
    let mut target = None;
    let mut rest =
        std::str::from_utf8(bytes).map_err(|_| malformed("a path is not valid UTF-8"))?;
    while !rest.is_empty() {
        let bad = || malformed("malformed pax record for a long path");
        let (length, _) = rest.split_once(' ').ok_or_else(bad)?;
        let digits = length.len();
        let length: usize = length.parse().map_err(|_| bad())?;
        if length <= digits + 1 || !rest.is_char_boundary(length) || length > rest.len() {
            return Err(bad());
        }
        let (record, after) = rest.split_at(length);
        let record = record[digits + 1..].strip_suffix('\n').ok_or_else(bad)?;
        match record.split_once('=') {
            Some(("path", value)) if path.is_none() => path = Some(value.to_owned()),
            Some(("linkpath", value)) if target.is_none() => target = Some(value.to_owned()),
            _ => return Err(bad()),
        }
        rest = after;
    }
    Ok((path, target))
}

fn parse_octal(field: &[u8]) -> io::Result<u64> {
    let digits = field.iter().all(|c| matches!(c, b'0'..=b'7'));
    let text = std::str::from_utf8(field).ok().filter(|_| digits);
    text.and_then(|t| u64::from_str_radix(t, 8).ok())
        .ok_or_else(|| malformed("invalid number in an entry header"))
}

fn parse_text_field(field: &[u8]) -> io::Result<String> {
    let end = field
        .iter()
        .position(|byte| *byte == 0)
        .unwrap_or(field.len());
    let text =
        std::str::from_utf8(&field[..end]).map_err(|_| malformed("a path is not valid UTF-8"))?;
    Ok(text.to_owned())
}
