//! Turns text into frames, removes lines from them, and merges small frames into large ones.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use optimus_common::Timestamp;
use optimus_common::protocol::{LogPiece, LogPosition};
use optimus_log_text::{Kind, LevelCounter, exceptions};

use crate::line::{StoredLine, line_end};
use crate::record::{self, Decompressor, FrameHeader, Header, Record};
use crate::sources::SourceId;

/// The size up to which frames are merged. Larger frames compress better, and smaller ones are skipped more often.
const MERGED_TEXT_MAX: u64 = 1 << 20;

/// A frame that is not compressed.
pub(crate) struct Frame {
    pub header: FrameHeader,
    pub text: Vec<u8>,
}

impl Frame {
    /// Wraps a piece whose lines have not been counted: call [`Frame::split`] next. Malformed lines get the time `now`.
    pub fn uncounted(source: SourceId, name: &str, piece: LogPiece, now: Timestamp) -> Self {
        let header = FrameHeader {
            source,
            name: name.to_owned(),
            release: piece.origin.replica.map(|replica| replica.release),
            start: piece.start,
            length: piece.text.len() as u64,
            first: now,
            last: now,
            lines: 0,
            levels: [0; 6],
            suspects: 0,
            splits: 0,
        };
        Frame {
            header,
            text: piece.text,
        }
    }

    /// Returns a counted frame for each run of the lines whose time `keep` accepts.
    pub fn split(&self, kind: Kind, keep: impl Fn(Timestamp) -> bool) -> Vec<Frame> {
        let mut runs: Vec<(FrameHeader, Range<usize>)> = Vec::new();
        let mut previous_at = self.header.first;
        let mut end = 0;
        let mut levels = LevelCounter::default();
        while end < self.text.len() {
            let start = end;
            end = line_end(&self.text, start);
            let line = StoredLine::parse(&self.text[start..end]);
            let at = line.at.unwrap_or(previous_at);
            previous_at = at;
            if !keep(at) {
                continue;
            }
            if runs.last().is_none_or(|(_, run)| run.end != start) {
                runs.push((self.empty_header(start, at), start..start));
                levels = LevelCounter::default();
            }
            let Some((header, run)) = runs.last_mut() else {
                continue;
            };
            run.end = end;
            let text = line.text();
            header.length = run.len() as u64;
            header.first = header.first.min(at);
            header.last = header.last.max(at);
            header.lines += 1;
            header.splits += u64::from(line.is_split());
            if let Some(level) = levels.next(kind, &text) {
                header.levels[level as usize] += 1;
            }
            header.suspects += u64::from(kind == Kind::Output && exceptions::may_start(&text));
        }
        let frames = runs.into_iter().map(|(header, run)| Frame {
            header,
            text: self.text[run].to_vec(),
        });
        frames.collect()
    }

    fn empty_header(&self, offset: usize, at: Timestamp) -> FrameHeader {
        FrameHeader {
            start: LogPosition {
                offset: self.header.start.offset.saturating_add(offset as u64),
                ..self.header.start
            },
            length: 0,
            first: at,
            last: at,
            lines: 0,
            levels: [0; 6],
            suspects: 0,
            splits: 0,
            ..self.header.clone()
        }
    }

    pub fn write(&self, out: &mut Vec<u8>) -> io::Result<()> {
        record::write(out, &Header::Frame(self.header.clone()), &self.text)
    }
}

/// Consecutive compressed frames of one source, with the header that describes them all.
pub(crate) struct MergedFrame<'a> {
    pub header: FrameHeader,
    parts: Vec<(FrameHeader, &'a [u8])>,
}

impl<'a> MergedFrame<'a> {
    /// Writes the parts as one frame. A single part is copied, so the large frames of a flood are compressed only once.
    pub fn write(&self, out: &mut Vec<u8>) -> io::Result<()> {
        let header = Header::Frame(self.header.clone());
        if let [(_, body)] = self.parts[..] {
            record::write_compressed(out, &header, body);
            return Ok(());
        }
        let mut decompressor = Decompressor::default();
        let mut text = Vec::new();
        for (part, body) in &self.parts {
            text.extend_from_slice(decompressor.text(part, body)?);
        }
        record::write(out, &header, &text)
    }

    fn can_append(&self, next: &FrameHeader) -> bool {
        self.header.end() == next.start
            && self.header.release == next.release
            && self.header.length.saturating_add(next.length) <= MERGED_TEXT_MAX
    }

    fn append(&mut self, next: FrameHeader, body: &'a [u8]) {
        let header = &mut self.header;
        header.length += next.length;
        header.first = header.first.min(next.first);
        header.last = header.last.max(next.last);
        header.lines += next.lines;
        header.suspects += next.suspects;
        header.splits += next.splits;
        for (count, more) in header.levels.iter_mut().zip(next.levels) {
            *count += more;
        }
        self.parts.push((next, body));
    }
}

/// Decompresses the frames among `records`.
pub(crate) fn decompress(records: Vec<Record<'_>>) -> io::Result<Vec<Frame>> {
    let mut decompressor = Decompressor::default();
    let mut frames = Vec::new();
    for record in records {
        if let Header::Frame(header) = record.header {
            let text = decompressor.text(&header, record.body)?.to_vec();
            frames.push(Frame { header, text });
        }
    }
    Ok(frames)
}

/// Joins the consecutive frames of each source.
pub(crate) fn merge(records: Vec<Record<'_>>) -> Vec<MergedFrame<'_>> {
    let mut by_source: BTreeMap<SourceId, Vec<MergedFrame<'_>>> = BTreeMap::new();
    for Record { header, body } in records {
        let Header::Frame(header) = header else {
            continue;
        };
        let merged = by_source.entry(header.source).or_default();
        match merged.last_mut() {
            Some(last) if last.can_append(&header) => last.append(header, body),
            _ => merged.push(MergedFrame {
                parts: vec![(header.clone(), body)],
                header,
            }),
        }
    }
    by_source.into_values().flatten().collect()
}
