//! Copies a container's output from the engine's buffer into the same log store that processes use.
//!
//! The engine buffers output in its own files (json-file, bounded by the workload's log budget), so an absent agent
//! never blocks a workload. This module follows that buffer and writes `log.N` segments as the runner does, with the
//! engine's timestamps. A small checkpoint file holds the position in the segments and, per stream, the timestamp of
//! the last line and the number of lines with that timestamp. After an agent crash, anything past the checkpoint is
//! truncated and read again, so no line is lost or duplicated.
//!
//! Limits: lines that the engine rotated away while no agent was running are lost. So may be lines around a backward
//! step of the host's clock during that time.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bollard::container::LogOutput;
use optimus_common::units::Bytes;
use optimus_runner::Masker;
use serde::{Deserialize, Serialize};

use crate::logs::{retention, segments};

/// Holds [`Position`].
pub const POSITION_FILE: &str = "container-output";
/// Size of the checkpoint file. It is a single write within one page, which a kill cannot tear.
const POSITION_BYTES: usize = 512;
/// Number of log segments kept per attempt.
const SEGMENTS: u64 = 4;
/// Maximum length of a line fragment. Leaves space for the prefix within the readers' line limit.
const FRAGMENT_MAX: usize = (16 << 10) - 64;
/// Maximum delay with which lines of one stream may reach the engine's file after lines of the other with the same
/// timestamp.
const SKEW_SECS: u64 = 10;

/// Maximum time for which an incomplete line is held while the other stream continues. It is well below [`SKEW_SECS`],
/// so that the next request after a crash still returns the line.
const PARTIAL_LINE_AGE_MAX_NS: u64 = 2_000_000_000;

/// The start of a line whose end has not arrived. Podman splits a line wherever one of its reads ends.
#[derive(Debug)]
struct PartialLine {
    /// Engine timestamp of the first fragment.
    ns: u64,
    text: Vec<u8>,
    /// The stream's cursor after the last fragment. It enters the checkpoint only together with the line.
    cursor: StreamCursor,
}

/// The reason why a line is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineEnd {
    Newline,
    /// The line is too long, or its remainder is late.
    Cut,
    EndOfOutput,
}

/// The last line stored of one stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct StreamCursor {
    /// Engine timestamp of the line, in nanoseconds since the Unix epoch.
    ns: u64,
    /// Number of lines stored with that timestamp.
    count: u64,
}

/// Checkpoint of how much output has been stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    segment: u64,
    offset: u64,
    /// Standard output and standard error.
    streams: [StreamCursor; 2],
}

/// State for skipping the lines of a stream that were already stored.
#[derive(Debug, Clone, Copy, Default)]
struct CatchUp {
    active: bool,
    /// Lines seen again with the timestamp of the last stored line.
    seen: u64,
}

/// Writer for the log segments and checkpoint of one attempt.
pub struct OutputStore {
    masker: Masker,
    run_dir: PathBuf,
    segment_bytes: u64,
    file: File,
    position_file: File,
    position: Position,
    catch_up: [CatchUp; 2],
    partial: [Option<PartialLine>; 2],
    /// Per stream, whether the last line was stored before its end arrived.
    was_cut: [bool; 2],
    /// Position once `pending` is written.
    next: Position,
    pending: Vec<u8>,
}

impl OutputStore {
    /// Opens the store at its checkpoint. `size` is the workload's log budget. Blocking.
    pub fn open(run_dir: &Path, size: Bytes) -> io::Result<Self> {
        let position_path = run_dir.join(POSITION_FILE);
        let position_file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o640)
            .open(position_path)?;
        let position = read_position(&position_file);
        for segment in segments::list_run_dir(run_dir)? {
            // Segments past the checkpoint are read again. Without a checkpoint, all are.
            if position.is_none_or(|p| segment.0 > p.segment) {
                fs::remove_file(segment.1)?;
            }
        }
        let position = position.unwrap_or_default();
        let file = open_segment(run_dir, position.segment)?;
        let mut position = position;
        // The file is shorter only after a power loss, which the container did not survive either.
        position.offset = position.offset.min(file.metadata()?.len());
        file.set_len(position.offset)?;
        let segment_bytes = (retention::attempt_budget(size).0 / SEGMENTS).max(4096);
        Ok(OutputStore {
            masker: Masker::default(),
            run_dir: run_dir.to_owned(),
            segment_bytes,
            file,
            position_file,
            position,
            catch_up: Default::default(),
            partial: [None, None],
            was_cut: [false; 2],
            next: position,
            pending: Vec::new(),
        })
    }

    pub fn set_masker(&mut self, masker: Masker) {
        self.masker = masker;
    }

    /// Prepares for a new log request and returns its `since` time, in seconds. Lines that were already stored will be
    /// skipped.
    pub fn resume(&mut self) -> i32 {
        self.next = self.position;
        self.pending.clear();
        self.catch_up = self.position.streams.map(|cursor| CatchUp {
            active: cursor.ns > 0,
            seen: 0,
        });
        self.partial = [None, None];
        self.was_cut = [false; 2];
        let newest = self
            .position
            .streams
            .iter()
            .map(|cursor| cursor.ns)
            .max()
            .unwrap_or(0);
        i32::try_from((newest / 1_000_000_000).saturating_sub(SKEW_SECS)).unwrap_or(0)
    }

    /// Buffers one message from the engine: a timestamp, a space, and a complete or partial line.
    pub fn push(&mut self, fragment: &LogOutput) {
        let (stream, message) = match fragment {
            LogOutput::StdErr { message } => (1, message),
            LogOutput::StdOut { message }
            | LogOutput::Console { message }
            | LogOutput::StdIn { message } => (0, message),
        };
        let head = message.iter().position(|b| *b == b' ');
        let time = head.and_then(|end| {
            std::str::from_utf8(&message[..end])
                .ok()?
                .parse::<jiff::Timestamp>()
                .ok()
        });
        let time = time.and_then(|t| u64::try_from(t.as_nanosecond()).ok());
        let last = self.partial[stream]
            .as_ref()
            .map_or(self.next.streams[stream], |line| line.cursor);
        // A message without a timestamp is kept, with the time of the previous line.
        let (ns, text) = match (time, head) {
            (Some(ns), Some(end)) => (ns, &message[end + 1..]),
            _ => (last.ns, &message[..]),
        };
        if self.is_already_stored(stream, ns) {
            return;
        }
        let count = if last.ns == ns { last.count + 1 } else { 1 };
        let cursor = StreamCursor { ns, count };
        let (text, is_complete) = match text.strip_suffix(b"\n") {
            Some(line) => (line, true),
            None => (text, false),
        };
        let line = self.partial[stream].get_or_insert(PartialLine {
            ns,
            text: Vec::new(),
            cursor,
        });
        line.text.extend_from_slice(text);
        line.cursor = cursor;
        if is_complete {
            self.end_line(stream, LineEnd::Newline);
        } else if line.text.len() >= FRAGMENT_MAX {
            self.end_line(stream, LineEnd::Cut);
        }
        let other = 1 - stream;
        let is_old = |line: &PartialLine| ns.saturating_sub(line.ns) > PARTIAL_LINE_AGE_MAX_NS;
        if self.partial[other].as_ref().is_some_and(is_old) {
            self.end_line(other, LineEnd::Cut);
        }
    }

    pub fn has_partial_lines(&self) -> bool {
        self.partial.iter().any(Option::is_some)
    }

    /// Buffers the incomplete lines as they are, because their remainder is late or will never come.
    pub fn end_partial_lines(&mut self, end: LineEnd) {
        self.end_line(0, end);
        self.end_line(1, end);
    }

    fn end_line(&mut self, stream: usize, end: LineEnd) {
        let Some(PartialLine { ns, text, cursor }) = self.partial[stream].take() else {
            return;
        };
        let text = self.masker.mask(&text, end != LineEnd::Cut);
        let held = self.masker.take_pending();
        if held.is_empty() {
            self.next.streams[stream] = cursor;
        } else {
            // The cut may be inside a secret, so its possible start waits for the rest. The checkpoint waits too: after
            // a crash, the first part of the line is stored twice, but the secret is still found.
            self.partial[stream] = Some(PartialLine {
                ns: cursor.ns,
                text: held,
                cursor,
            });
            if text.is_empty() {
                return;
            }
        }
        // A lone newline after a line that was cut is not an additional line.
        let is_newline_after_cut = self.was_cut[stream] && text.is_empty();
        self.was_cut[stream] = end != LineEnd::Newline;
        if is_newline_after_cut {
            return;
        }
        let letter = if stream == 1 { 'E' } else { 'O' };
        let mut fragments = text.chunks(FRAGMENT_MAX);
        let first = fragments.next().unwrap_or_default(); // an empty line also counts
        for fragment in std::iter::once(first).chain(fragments) {
            self.pending
                .extend_from_slice(format!("{} {letter} ", ns / 1_000_000).as_bytes());
            // Store one line per fragment: an embedded newline would be read as a new record.
            self.pending
                .extend(fragment.iter().map(|b| if *b == b'\n' { b' ' } else { *b }));
            self.pending.push(b'\n');
        }
    }

    fn is_already_stored(&mut self, stream: usize, ns: u64) -> bool {
        let catch_up = &mut self.catch_up[stream];
        let last = self.position.streams[stream];
        if !catch_up.active {
            return false;
        }
        if ns == last.ns {
            catch_up.seen += 1;
        }
        if ns < last.ns || (ns == last.ns && catch_up.seen <= last.count) {
            return true;
        }
        catch_up.active = false;
        false
    }

    /// Writes the buffered lines. After an error none of them is stored, and the next call retries. Blocking.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.pending.is_empty() {
            if self.next != self.position {
                self.save_position(Position {
                    segment: self.position.segment,
                    offset: self.position.offset,
                    ..self.next
                })?;
            }
            return Ok(());
        }
        let Position {
            mut segment,
            mut offset,
            ..
        } = self.position;
        if offset > 0 && offset + self.pending.len() as u64 > self.segment_bytes {
            // Create the segment before the checkpoint names it. After a crash in between, it is removed as past the
            // checkpoint.
            segment += 1;
            offset = 0;
            self.file = open_segment(&self.run_dir, segment)?;
            self.file.set_len(0)?;
        }
        if let Err(error) = self.file.write_all_at(&self.pending, offset) {
            let _ = self.file.set_len(offset); // undo a partial write
            if segment != self.position.segment {
                self.file = open_segment(&self.run_dir, self.position.segment)?;
            }
            return Err(error);
        }
        let position = Position {
            segment,
            offset: offset + self.pending.len() as u64,
            ..self.next
        };
        self.save_position(position)?;
        self.pending.clear();
        if offset == 0
            && let Some(oldest) = segment.checked_sub(SEGMENTS)
        {
            let _ = fs::remove_file(segment_path(&self.run_dir, oldest)); // retention deletes it later otherwise
        }
        Ok(())
    }

    fn save_position(&mut self, position: Position) -> io::Result<()> {
        let mut text = serde_json::to_vec(&position).map_err(io::Error::other)?;
        text.resize(POSITION_BYTES, b' ');
        self.position_file.write_all_at(&text, 0)?;
        self.position = position;
        self.next = position;
        Ok(())
    }

    /// Number of buffered lines.
    pub fn pending_lines(&self) -> u64 {
        self.pending.iter().filter(|b| **b == b'\n').count() as u64
    }
}

fn read_position(file: &File) -> Option<Position> {
    let mut bytes = [0; POSITION_BYTES];
    file.read_exact_at(&mut bytes, 0).ok()?;
    serde_json::from_slice(bytes.trim_ascii()).ok()
}

fn segment_path(run_dir: &Path, number: u64) -> PathBuf {
    run_dir.join(format!("log.{number}"))
}

fn open_segment(run_dir: &Path, number: u64) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o640)
        .open(segment_path(run_dir, number))
}

#[cfg(test)]
mod tests;
