//! Writes the workload's output as timestamped lines to log segments of bounded size and number.
//!
//! Output never blocks the workload for long: lines that do not fit on the disk are dropped and counted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::mask::Masker;
use crate::sys::{self, PollSet};
use crate::{LINE_MAX, LOG_PREFIX};

/// Bytes read from a pipe at a time.
const READ_SIZE: usize = 16 << 10;
/// Minimum interval between write attempts while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The workload's stdout or stderr pipe.
struct Stream {
    fd: Option<OwnedFd>,
    /// Stream marker in the log: `O` for stdout, `E` for stderr.
    letter: u8,
    /// The incomplete last line.
    partial: Vec<u8>,
    /// Whether the last line was split at the length limit.
    was_split: bool,
    poll_index: usize,
    masker: Masker,
}

pub struct Output {
    streams: [Stream; 2],
    log: Log,
    buffer: Box<[u8]>,
}

impl Output {
    pub fn new(
        out: OwnedFd,
        err: OwnedFd,
        segment: u64,
        segments: u32,
        age_ms: Option<u64>,
        masks: &[String],
    ) -> Self {
        let masker = Masker::new(masks.to_vec());
        let stream = |fd, letter| Stream {
            fd: Some(fd),
            letter,
            partial: Vec::new(),
            was_split: false,
            poll_index: usize::MAX,
            masker: masker.clone(),
        };
        Output {
            streams: [stream(out, b'O'), stream(err, b'E')],
            log: Log {
                file: None,
                number: 0,
                size: 0,
                max_segment_size: segment.max(4096),
                max_segments: segments.max(1),
                segment_started_at: Instant::now(),
                max_age: age_ms.map(Duration::from_millis),
                dropped: 0,
                unreported: 0,
                full_since: None,
            },
            buffer: vec![0; READ_SIZE].into_boxed_slice(),
        }
    }

    pub fn add_masks(&mut self, secrets: &[String]) {
        for stream in &mut self.streams {
            stream.masker.add(secrets.to_vec());
        }
    }

    pub fn register(&mut self, set: &mut PollSet) {
        for stream in &mut self.streams {
            stream.poll_index = set.add(stream.fd.as_ref().map(AsRawFd::as_raw_fd));
        }
    }

    /// Reads once from each pipe that is ready.
    pub fn pump(&mut self, set: &PollSet) {
        for stream in &mut self.streams {
            if !set.ready(stream.poll_index) {
                continue;
            }
            let Some(fd) = &stream.fd else { continue };
            match sys::read(fd.as_raw_fd(), &mut self.buffer) {
                Ok(0) => {
                    stream.flush(&mut self.log);
                    stream.fd = None;
                }
                Ok(n) => {
                    let shown = stream.masker.mask(&self.buffer[..n], false);
                    stream.process_bytes(&shown, &mut self.log);
                }
                Err(e)
                    if matches!(
                        e.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) => {}
                Err(_) => stream.fd = None,
            }
        }
        self.log.report_dropped();
    }

    pub fn is_open(&self) -> bool {
        self.streams.iter().any(|s| s.fd.is_some())
    }

    /// Flushes incomplete lines and closes the log.
    pub fn finish(&mut self) {
        for stream in &mut self.streams {
            stream.flush(&mut self.log);
            stream.fd = None;
        }
        self.log.full_since = None;
        self.log.report_dropped();
        // Close the file, so that deleting the segment frees its space.
        self.log.file = None;
    }

    pub fn dropped(&self) -> u64 {
        self.log.dropped
    }

    /// Returns the delay until the next attempt to report dropped lines, if any are unreported.
    pub fn retry_in(&self) -> Option<Duration> {
        (self.log.unreported > 0).then_some(RETRY_INTERVAL)
    }
}

impl Stream {
    fn process_bytes(&mut self, mut bytes: &[u8], log: &mut Log) {
        let mut lines = LineBatch {
            now: sys::unix_ms(),
            letter: self.letter,
            out: Vec::with_capacity(bytes.len() + 256),
            count: 0,
        };
        while !bytes.is_empty() {
            let space_left = LINE_MAX - self.partial.len();
            let (chunk, rest) = match newline(&bytes[..bytes.len().min(space_left)]) {
                Some(at) => (&bytes[..at], &bytes[at + 1..]),
                None if bytes.len() < space_left => {
                    self.partial.extend_from_slice(bytes);
                    break;
                }
                None => bytes.split_at(space_left),
            };
            // A newline right after a split does not start another line.
            let is_newline_after_split =
                self.was_split && self.partial.is_empty() && chunk.is_empty();
            self.was_split = chunk.len() == space_left;
            if !is_newline_after_split {
                lines.add(&self.partial, chunk, log);
                self.partial.clear();
            }
            bytes = rest;
        }
        lines.write(log);
    }

    fn flush(&mut self, log: &mut Log) {
        let rest = self.masker.mask(b"", true);
        self.process_bytes(&rest, log);
        if !self.partial.is_empty() {
            let mut lines = LineBatch {
                now: sys::unix_ms(),
                letter: self.letter,
                out: Vec::new(),
                count: 0,
            };
            lines.add(&self.partial, b"", log);
            self.partial = Vec::new();
            lines.write(log);
        }
    }
}

fn newline(bytes: &[u8]) -> Option<usize> {
    // SAFETY: the slice is valid for its length.
    let found = unsafe { libc::memchr(bytes.as_ptr().cast(), i32::from(b'\n'), bytes.len()) };
    (!found.is_null()).then(|| found as usize - bytes.as_ptr() as usize)
}

/// A batch of lines that is written to the log together.
struct LineBatch {
    now: u64,
    letter: u8,
    out: Vec<u8>,
    count: u64,
}

impl LineBatch {
    fn add(&mut self, first: &[u8], second: &[u8], log: &mut Log) {
        let before = self.out.len();
        line(&mut self.out, self.now, self.letter, first, second);
        self.count += 1;
        // Timestamps make empty lines twenty times larger. Write early, so that neither the segment nor memory
        // overflows.
        if self.out.len() as u64 > log.remaining() && before > 0 {
            let last = self.out.split_off(before);
            self.count -= 1;
            self.write(log);
            self.out = last;
            self.count = 1;
        }
    }

    fn write(&mut self, log: &mut Log) {
        if self.count > 0 {
            log.write(&self.out, self.count);
            self.out.clear();
            self.count = 0;
        }
    }
}

fn line(out: &mut Vec<u8>, at: u64, letter: u8, first: &[u8], second: &[u8]) {
    let _ = write!(out, "{at} {} ", letter as char);
    out.extend_from_slice(first);
    out.extend_from_slice(second);
    out.push(b'\n');
}

/// The log segments on disk.
struct Log {
    file: Option<File>,
    number: u64,
    size: u64,
    max_segment_size: u64,
    max_segments: u32,
    /// Start time of the current segment, which is rotated after `max_age`.
    segment_started_at: Instant,
    max_age: Option<Duration>,
    /// Lines dropped because the disk was full.
    dropped: u64,
    /// Dropped lines that the log does not mention yet.
    unreported: u64,
    full_since: Option<Instant>,
}

impl Log {
    /// Writes all of the lines, or drops them all.
    fn write(&mut self, lines: &[u8], count: u64) {
        // Report dropped lines before writing later ones. While the disk is full, most output is dropped without
        // another write attempt.
        self.report_dropped();
        if self.unreported == 0 && self.try_write(lines).is_ok() {
            return;
        }
        if self.full_since.is_none() {
            self.full_since = Some(Instant::now());
        }
        self.dropped += count;
        self.unreported += count;
    }

    /// Returns the bytes that still fit in the current segment.
    fn remaining(&self) -> u64 {
        // A segment that is not open yet may have earlier content. A new one is started in that case.
        self.max_segment_size.saturating_sub(self.size)
    }

    fn try_write(&mut self, lines: &[u8]) -> io::Result<()> {
        let is_full = self.size + lines.len() as u64 > self.max_segment_size
            || self
                .max_age
                .is_some_and(|age| self.segment_started_at.elapsed() > age);
        if self.file.is_some() && is_full && self.size > 0 {
            self.file = None;
            self.number += 1;
            if let Some(old) = self.number.checked_sub(u64::from(self.max_segments)) {
                let _ = fs::remove_file(segment_name(old));
            }
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let file = OpenOptions::new()
                    .append(true)
                    .create(true)
                    .mode(0o640)
                    .open(segment_name(self.number))?;
                self.size = file.metadata()?.len();
                self.segment_started_at = Instant::now();
                self.file.insert(file)
            }
        };
        match file.write_all(lines) {
            Ok(()) => {
                self.size += lines.len() as u64;
                Ok(())
            }
            Err(error) => {
                // Undo a partial write, so that no line is cut in half.
                let _ = file.set_len(self.size);
                Err(error)
            }
        }
    }

    /// Writes the number of dropped lines to the log, once there is space.
    fn report_dropped(&mut self) {
        if self.unreported == 0
            || self
                .full_since
                .is_some_and(|since| since.elapsed() < RETRY_INTERVAL)
        {
            return;
        }
        let text = format!(
            "{} E [optimus: {} lines dropped, the disk was full]\n",
            sys::unix_ms(),
            self.unreported
        );
        if self.try_write(text.as_bytes()).is_ok() {
            self.unreported = 0;
            self.full_since = None;
        } else {
            self.full_since = Some(Instant::now());
        }
    }
}

fn segment_name(number: u64) -> String {
    format!("{LOG_PREFIX}{number}")
}

/// Deletes the oldest segment to free disk space.
pub fn drop_oldest_segment(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    let oldest = entries
        .flatten()
        .filter_map(|e| {
            e.file_name()
                .to_str()?
                .strip_prefix(LOG_PREFIX)?
                .parse::<u64>()
                .ok()
        })
        .min();
    if let Some(number) = oldest {
        let _ = fs::remove_file(dir.join(segment_name(number)));
    }
}
