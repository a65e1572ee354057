//! Reads the frames of a snapshot, and visits each line that a query selects once.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

use optimus_api_types::v1::LogGap;
use optimus_common::protocol::LogPosition;
use optimus_common::{AllocId, NodeId, Timestamp};
use optimus_log_text::{Filter, Kind, access};

use crate::gap::{GapReason, describe_gap};
use crate::line::{LineId, StoredLine, line_end};
use crate::record::{self, Decompressor, FrameHeader, Header};
use crate::snapshot::{Segment, Snapshot, StreamView};
use crate::sources::SourceId;
use crate::stream::StreamKey;

/// Selects lines of a snapshot.
#[derive(Clone)]
pub struct Query {
    pub filter: Filter,
    pub since: Timestamp,
    /// The first millisecond after the range.
    pub until: Timestamp,
    pub release: Option<u64>,
    /// A replica's name, slot or id.
    pub replica: Option<String>,
    pub only: Option<BTreeSet<SourceId>>,
    /// Of these sources, only the lines before the position are selected.
    pub before: BTreeMap<SourceId, LogPosition>,
    /// A scan stops here, and says what it has left out.
    pub deadline: Option<Instant>,
}

impl Default for Query {
    fn default() -> Self {
        Query {
            filter: Filter::default(),
            since: Timestamp(0),
            until: Timestamp(u64::MAX),
            release: None,
            replica: None,
            only: None,
            before: BTreeMap::new(),
            deadline: None,
        }
    }
}

impl Query {
    pub(crate) fn is_overdue(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| Instant::now() >= deadline)
    }

    fn overlaps(&self, first: Timestamp, last: Timestamp) -> bool {
        last >= self.since && first < self.until
    }

    fn has_replica(&self, name: &str) -> bool {
        let slot = name.rsplit('-').next();
        (self.replica.as_deref()).is_none_or(|wanted| wanted == name || Some(wanted) == slot)
    }

    /// Returns whether the frame may have a selected line.
    pub(crate) fn admits(&self, kind: Kind, frame: &FrameHeader) -> bool {
        let has_origin = kind == Kind::Access
            || (self
                .release
                .is_none_or(|release| frame.release == Some(release))
                && (self.has_replica(&frame.name)
                    || self.replica == Some(frame.source.log.to_string())));
        has_origin
            && self.overlaps(frame.first, frame.last)
            && (self.only.as_ref()).is_none_or(|only| only.contains(&frame.source))
            && (self.before.get(&frame.source)).is_none_or(|limit| frame.start < *limit)
            && (self.filter.min_level())
                .is_none_or(|level| frame.count_from(level) > 0 || frame.splits > 0)
    }

    /// Returns whether some lines of an admitted frame may be rejected for more than their time.
    pub(crate) fn inspects_text(&self, kind: Kind) -> bool {
        !self.filter.is_empty() || self.inspects_requests(kind)
    }

    fn inspects_requests(&self, kind: Kind) -> bool {
        kind == Kind::Access && (self.release.is_some() || self.replica.is_some())
    }

    pub(crate) fn matches(&self, kind: Kind, text: &str) -> bool {
        let has_origin = |request: access::Request<'_>| {
            self.release
                .is_none_or(|release| request.release == Some(release))
                && self.has_replica(request.replica.unwrap_or_default())
        };
        self.filter.matches(kind, text)
            && (!self.inspects_requests(kind) || access::parse(text).is_some_and(has_origin))
    }
}

/// A segment with its stream.
#[derive(Clone, Copy)]
pub(crate) struct Part<'s> {
    pub key: &'s StreamKey,
    pub view: &'s StreamView,
    pub segment: &'s Segment,
}

/// A compressed frame.
pub(crate) struct StoredFrame<'b> {
    pub header: FrameHeader,
    body: &'b [u8],
}

pub(crate) struct Line<'t> {
    pub id: LineId,
    pub is_stderr: bool,
    pub text: Cow<'t, str>,
}

/// The byte ranges of each source that have been visited, as their ends by their starts.
#[derive(Default)]
pub(crate) struct Seen(BTreeMap<(Option<NodeId>, AllocId), BTreeMap<LogPosition, LogPosition>>);

impl Seen {
    /// Marks a frame as visited, and returns the parts of its text that were not.
    pub fn claim(&mut self, frame: &FrameHeader) -> Vec<Range<usize>> {
        // A host that joins again sends its replicas' logs under a new node ID. Only an access log differs by node.
        let node = frame.release.is_none().then_some(frame.source.node);
        let ranges = self.0.entry((node, frame.source.log)).or_default();
        let (start, end) = (frame.start, frame.end());
        let touching = ranges
            .range(..=end)
            .rev()
            .take_while(|(_, to)| **to >= start);
        let touching: Vec<(LogPosition, LogPosition)> =
            touching.map(|(from, to)| (*from, *to)).collect();
        let index =
            |position: LogPosition| (position.clamp(start, end).offset - start.offset) as usize;
        let mut unseen = Vec::new();
        let mut merged = (start, end);
        let mut next = 0;
        for (from, to) in touching.into_iter().rev() {
            unseen.push(next..index(from));
            next = index(to);
            ranges.remove(&from);
            merged = (merged.0.min(from), merged.1.max(to));
        }
        unseen.push(next..index(end));
        ranges.insert(merged.0, merged.1);
        unseen.retain(|range| !range.is_empty());
        unseen
    }
}

/// One pass over a snapshot.
pub(crate) struct Scan<'s> {
    snapshot: &'s Snapshot,
    query: &'s Query,
    pub seen: Seen,
    decompressor: Decompressor,
    /// What could not be read.
    pub gaps: Vec<LogGap>,
}

impl<'s> Scan<'s> {
    pub fn new(snapshot: &'s Snapshot, query: &'s Query) -> Self {
        Scan {
            snapshot,
            query,
            seen: Seen::default(),
            decompressor: Decompressor::default(),
            gaps: Vec::new(),
        }
    }

    /// Returns the segments in the query's range, ordered by their first line.
    pub fn parts(&self) -> Vec<Part<'s>> {
        self.parts_of(|_| true)
    }

    pub fn parts_of(&self, is_wanted: impl Fn(&StreamKey) -> bool) -> Vec<Part<'s>> {
        let streams = self
            .snapshot
            .streams
            .iter()
            .filter(|(key, _)| is_wanted(key));
        let all = streams.flat_map(|(key, view)| {
            view.segments
                .iter()
                .map(move |segment| Part { key, view, segment })
        });
        let mut parts: Vec<Part<'s>> = all
            .filter(|part| {
                self.query
                    .overlaps(part.segment.info.first, part.segment.info.last)
            })
            .collect();
        parts.sort_by_key(|part| part.segment.info.first);
        parts
    }

    /// Reads a segment, and passes on the frames that the query admits.
    pub fn read(&mut self, part: Part<'s>, visit: impl FnOnce(&mut Self, Vec<StoredFrame<'_>>)) {
        let Ok(bytes) = self.snapshot.bytes(part.key, part.segment) else {
            return self.report(GapReason::Unreadable, part);
        };
        let (records, length) = record::read_all(&bytes);
        if length < bytes.len() || bytes.is_empty() {
            self.report(GapReason::Unreadable, part);
        }
        let frames = records
            .into_iter()
            .filter_map(|record| match record.header {
                Header::Frame(header) if self.query.admits(part.key.kind(), &header) => {
                    Some(StoredFrame {
                        header,
                        body: record.body,
                    })
                }
                _ => None,
            });
        let is_by_release = !part.key.is_access && self.query.release.is_some();
        let is_former =
            |frame: &StoredFrame<'_>| part.view.retention.is_former(frame.header.source);
        let frames = frames
            .filter(|frame| !(is_by_release && is_former(frame)))
            .collect();
        visit(self, frames);
    }

    /// Records that a segment was left out. Adjacent reports are joined.
    pub fn report(&mut self, reason: GapReason, part: Part<'_>) {
        let workload = &part.key.workload;
        let mut from = Some(part.segment.info.first);
        let mut to = Some(part.segment.info.last);
        let is_same = |gap: &LogGap| {
            gap.reason == reason.code()
                && gap.environment.as_ref() == Some(&workload.environment)
                && gap.workload.as_ref() == Some(&workload.workload)
        };
        if let Some(index) = self.gaps.iter().position(is_same) {
            let earlier = self.gaps.swap_remove(index);
            from = from.min(earlier.from);
            to = to.max(earlier.to);
        }
        self.gaps
            .push(describe_gap(&reason, Some(workload), from, to));
    }

    /// Returns whether every line of the frame is in the query's range, and neither expired nor purged.
    pub fn covers(&self, part: Part<'_>, frame: &FrameHeader) -> bool {
        let purges = &part.view.retention.purges;
        frame.splits == 0
            && frame.first >= self.floor(part)
            && frame.last < self.query.until
            && purges
                .iter()
                .all(|purge| purge.to < frame.first || frame.last < purge.from)
    }

    fn floor(&self, part: Part<'_>) -> Timestamp {
        let is_by_release = part.key.is_access && self.query.release.is_some();
        let workload_since = is_by_release.then_some(part.view.retention.workload_since);
        let floor = self.query.since.max(self.snapshot.now - part.view.age());
        floor.max(workload_since.unwrap_or_default())
    }

    /// Visits the selected lines of a frame that no earlier frame had.
    pub fn lines(&mut self, part: Part<'_>, frame: &StoredFrame<'_>, visit: impl FnMut(Line<'_>)) {
        let unseen = self.seen.claim(&frame.header);
        self.lines_in(part, frame, &unseen, visit);
    }

    /// Visits the selected lines in the parts of a frame that [`Seen::claim`] has returned.
    pub fn lines_in(
        &mut self,
        part: Part<'_>,
        frame: &StoredFrame<'_>,
        unseen: &[Range<usize>],
        mut visit: impl FnMut(Line<'_>),
    ) {
        if unseen.is_empty() {
            return;
        }
        let query = self.query;
        let header = &frame.header;
        let times = self.floor(part)..query.until;
        let Ok(text) = self.decompressor.text(header, frame.body) else {
            return self.report(GapReason::Unreadable, part);
        };
        // A match may span the parts of a long line.
        let next_candidate = |block: &[u8], from| match header.splits {
            0 => query.filter.next_candidate(block, from),
            _ => Some(from),
        };
        for range in unseen {
            let block = &text[range.clone()];
            let mut end = 0;
            while end < block.len()
                && let Some(found) = next_candidate(block, end)
                && found < block.len()
            {
                let start =
                    memchr::memrchr(b'\n', &block[end..found]).map_or(end, |at| end + at + 1);
                end = line_end(block, found);
                let line = StoredLine::parse(&block[start..end]);
                let at = line.at.unwrap_or(header.first);
                if !times.contains(&at) || part.view.retention.is_purged(at) {
                    continue;
                }
                let (text, further) = line.joined(&block[end..]);
                end += further;
                if query.matches(part.key.kind(), &text) {
                    let position = LogPosition {
                        offset: header.start.offset + (range.start + start) as u64,
                        ..header.start
                    };
                    visit(Line {
                        id: LineId {
                            at,
                            source: header.source,
                            position,
                        },
                        is_stderr: line.is_stderr,
                        text,
                    });
                }
            }
        }
    }
}
