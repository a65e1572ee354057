//! Lists the log segments of an allocation in the order they were written.
//!
//! A segment is named `log.N` while it is written and for some time after. It is then compressed to `log.N.zst`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

/// Maximum number of segments listed per allocation, newest first. Far more than any budget allows.
const SEGMENTS_MAX: usize = 10_000;

/// One log file. Segments are ordered by attempt, then by number.
#[derive(Debug, Clone)]
pub struct Segment {
    pub attempt: u32,
    pub number: u64,
    /// Path at the time of listing. The segment may have been compressed since.
    pub path: PathBuf,
}

impl Segment {
    fn place(&self) -> (u32, u64) {
        (self.attempt, self.number)
    }
}
impl PartialEq for Segment {
    fn eq(&self, other: &Self) -> bool {
        self.place() == other.place()
    }
}
impl Eq for Segment {}
impl PartialOrd for Segment {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Segment {
    fn cmp(&self, other: &Self) -> Ordering {
        self.place().cmp(&other.place())
    }
}

/// An open segment, plain or compressed.
pub enum Source {
    Plain(File),
    Packed(zstd::Decoder<'static, BufReader<File>>),
}

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Source::Plain(file) => file.read(buffer),
            Source::Packed(packed) => packed.read(buffer),
        }
    }
}

/// Opens a segment, whether or not it has been compressed since it was listed. Returns `None` if it was deleted.
pub fn open(segment: &Segment) -> io::Result<Option<Source>> {
    let plain = segment.path.with_file_name(plain_name(segment.number));
    for (path, packed) in [(&plain, false), (&plain.with_file_name(packed_name(segment.number)), true)] {
        match File::open(path) {
            Ok(file) if packed => return Ok(Some(Source::Packed(zstd::Decoder::new(file)?))),
            Ok(file) => return Ok(Some(Source::Plain(file))),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    }
    Ok(None)
}

pub fn plain_name(number: u64) -> String {
    format!("log.{number}")
}
pub fn packed_name(number: u64) -> String {
    format!("log.{number}.zst")
}
pub fn is_packed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "zst")
}

/// Returns the attempts that have a directory, in order. Empty if the allocation's directory is missing.
pub fn attempts(alloc_dir: &Path) -> io::Result<Vec<u32>> {
    let mut attempts = numbers(alloc_dir, |name| name.parse().ok())?;
    attempts.sort_unstable();
    Ok(attempts)
}

/// Every segment of an allocation, oldest first.
pub fn list(alloc_dir: &Path) -> io::Result<Vec<Segment>> {
    let mut found = Vec::new();
    for attempt in attempts(alloc_dir)? {
        found.extend(of_attempt(alloc_dir, attempt)?);
    }
    found.sort_unstable();
    let surplus = found.len().saturating_sub(SEGMENTS_MAX);
    found.drain(..surplus);
    Ok(found)
}

/// The segments of one attempt, oldest first.
pub fn of_attempt(alloc_dir: &Path, attempt: u32) -> io::Result<Vec<Segment>> {
    let found = of_attempt_in(&alloc_dir.join(attempt.to_string()))?;
    Ok(found.into_iter().map(|(number, path)| Segment { attempt, number, path }).collect())
}

/// Number and path of the segments in the directory of an attempt, oldest first.
pub fn of_attempt_in(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let names = numbers(dir, |name| {
        let number = name.strip_prefix("log.")?;
        let (number, packed) = number.strip_suffix(".zst").map_or((number, false), |number| (number, true));
        Some((number.parse::<u64>().ok()?, packed))
    })?;
    let mut found = BTreeMap::new();
    for (number, packed) in names {
        // Both forms exist briefly during compression; prefer the plain one.
        let only_packed = found.entry(number).or_insert(true);
        *only_packed &= packed;
    }
    let path = |number, packed| dir.join(if packed { packed_name(number) } else { plain_name(number) });
    Ok(found.into_iter().map(|(number, packed)| (number, path(number, packed))).collect())
}

fn numbers<T>(dir: &Path, parse: impl Fn(&str) -> Option<T>) -> io::Result<Vec<T>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    Ok(entries.filter_map(Result::ok).filter_map(|e| parse(e.file_name().to_str()?)).collect())
}
