//! Finds the newest or oldest lines that a query selects, one page at a time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::{HistoryLine, LogGap};
use optimus_common::protocol::LogPosition;
use optimus_common::{Span, Timestamp};
use optimus_log_text::{Kind, access};

use crate::gap::{GapReason, describe_gap};
use crate::line::LineId;
use crate::scan::{Query, Scan};
use crate::snapshot::Snapshot;
use crate::sources::SourceId;
use crate::stream::StreamKey;

/// Maximum text of a page. A page of long lines is shorter than its limit.
const PAGE_TEXT_MAX: usize = 2 << 20;
/// How far the context of a line reaches in time.
const CONTEXT_SPAN: Span = Span::secs(3600);
/// Maximum number of lines, and text, that [`Snapshot::tails`] returns.
const TAILS_LINES_MAX: usize = 50_000;
const TAILS_TEXT_MAX: usize = 16 << 20;
const TAILS_PAGE: usize = 2000;
/// Maximum number of lines that are added to a trace, and the time in which they were written.
const TRACE_LINES_MAX: usize = 300;
const TRACE_SPAN: Span = Span::secs(5);
/// Maximum number of fields shown for a line.
const FIELDS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Newest,
    Oldest,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Hit {
    pub id: LineId,
    pub stream: StreamKey,
    /// The replica's name, or the node's name for a request.
    pub name: String,
    pub release: Option<u64>,
    pub is_stderr: bool,
    pub text: String,
    pub is_context: bool,
}

#[derive(Debug, Default)]
pub struct Page {
    /// Oldest first.
    pub hits: Vec<Hit>,
    /// Where the search continues, if it has not reached the end of its range.
    pub next: Option<LineId>,
    /// What the search could not read.
    pub gaps: Vec<LogGap>,
}

/// The best lines so far.
struct Best {
    order: Order,
    limit: usize,
    hits: BTreeMap<LineId, Hit>,
    text: usize,
    /// The best line that did not fit. Nothing from there on belongs to the page.
    cut: Option<LineId>,
}

impl Order {
    fn precedes<T: Ord>(self, a: T, b: T) -> bool {
        match self {
            Order::Newest => a > b,
            Order::Oldest => a < b,
        }
    }

    /// Returns the ends of a time range in this order.
    fn ends(self, first: Timestamp, last: Timestamp) -> (Timestamp, Timestamp) {
        match self {
            Order::Newest => (last, first),
            Order::Oldest => (first, last),
        }
    }
}

impl Best {
    fn is_past(&self, at: Timestamp) -> bool {
        self.cut.is_some_and(|cut| self.order.precedes(cut.at, at))
    }

    fn admits(&self, id: LineId) -> bool {
        self.cut.is_none_or(|cut| self.order.precedes(id, cut))
    }

    fn add(&mut self, hit: Hit) {
        self.text += hit.text.len();
        self.hits.insert(hit.id, hit);
        while self.hits.len() > self.limit || (self.text > PAGE_TEXT_MAX && self.hits.len() > 1) {
            let worst = match self.order {
                Order::Newest => self.hits.pop_first(),
                Order::Oldest => self.hits.pop_last(),
            };
            let Some((id, hit)) = worst else { return };
            self.text -= hit.text.len();
            self.cut = Some(id);
        }
    }

    fn last(&self) -> Option<LineId> {
        let mut ids = self.hits.keys().copied();
        match self.order {
            Order::Newest => ids.next(),
            Order::Oldest => ids.next_back(),
        }
    }
}

impl Snapshot {
    /// Returns the first `limit` lines in `order` that follow `cursor`.
    pub fn search(
        &self,
        query: &Query,
        order: Order,
        cursor: Option<LineId>,
        limit: usize,
    ) -> Page {
        let mut scan = Scan::new(self, query);
        let mut best = Best {
            order,
            limit,
            hits: BTreeMap::new(),
            text: 0,
            cut: None,
        };
        let is_done = |end: Timestamp| cursor.is_some_and(|cursor| order.precedes(end, cursor.at));
        let mut parts = if limit == 0 { vec![] } else { scan.parts() };
        if order == Order::Newest {
            parts.sort_by_key(|part| Reverse(part.segment.info.last));
        }
        let mut stopped_at = None;
        for part in parts {
            let (start, end) = order.ends(part.segment.info.first, part.segment.info.last);
            if best.is_past(start) {
                break;
            }
            if is_done(end) {
                continue;
            }
            // A page must advance beyond its cursor, however long that takes.
            if query.is_overdue()
                && cursor.is_none_or(|cursor| {
                    order.precedes(cursor.at, start) && cursor.at.0.abs_diff(start.0) > 1
                })
            {
                stopped_at = Some(start);
                break;
            }
            scan.read(part, |scan, mut frames| {
                if order == Order::Newest {
                    frames.sort_by_key(|frame| Reverse(frame.header.last));
                }
                for frame in &frames {
                    let header = &frame.header;
                    let (start, end) = order.ends(header.first, header.last);
                    if best.is_past(start) || is_done(end) {
                        continue;
                    }
                    let before = query.before.get(&header.source);
                    scan.lines(part, frame, |line| {
                        if best.admits(line.id)
                            && cursor.is_none_or(|cursor| order.precedes(cursor, line.id))
                            && before.is_none_or(|limit| line.id.position < *limit)
                        {
                            best.add(Hit {
                                id: line.id,
                                stream: part.key.clone(),
                                name: header.name.clone(),
                                release: header.release,
                                is_stderr: line.is_stderr,
                                text: line.text.into_owned(),
                                is_context: false,
                            });
                        }
                    });
                }
            });
        }
        let mut next = best.cut.and(best.last());
        if let Some(at) = stopped_at {
            best.hits.retain(|id, _| order.precedes(id.at, at));
            next = Some(LineId::before(match order {
                Order::Newest => at + Span(1),
                Order::Oldest => at,
            }));
        }
        Page {
            hits: best.hits.into_values().collect(),
            next,
            gaps: scan.gaps,
        }
    }

    /// Returns the line `id` with up to `count` lines of its source on each side.
    pub fn around(&self, id: LineId, count: usize) -> Page {
        let query = Query {
            since: id.at - CONTEXT_SPAN,
            until: Timestamp(id.at.0.saturating_add(CONTEXT_SPAN.0)),
            only: Some(BTreeSet::from([id.source])),
            ..Query::default()
        };
        let mut after = id;
        after.position.offset = id.position.offset.saturating_add(1);
        let mut page = self.search(&query, Order::Newest, Some(after), count + 1);
        let later = self.search(&query, Order::Oldest, Some(id), count);
        page.hits.extend(later.hits);
        page.gaps.extend(later.gaps);
        page.next = None;
        for hit in &mut page.hits {
            hit.is_context = hit.id != id;
        }
        page
    }

    /// Adds `count` lines around each hit. If they exceed the size of a page or the deadline, the page ends earlier.
    pub fn add_context(&self, page: &mut Page, query: &Query, order: Order, count: usize) {
        let mut matches = std::mem::take(&mut page.hits);
        if order == Order::Newest {
            matches.reverse();
        }
        let mut lines: BTreeMap<LineId, Hit> = BTreeMap::new();
        let mut text = 0;
        let mut previous = None;
        for hit in matches {
            if previous.is_some() && (text > PAGE_TEXT_MAX || query.is_overdue()) {
                page.next = previous;
                break;
            }
            for line in self.around(hit.id, count).hits {
                text += line.text.len();
                lines.entry(line.id).or_insert(line);
            }
            previous = Some(hit.id);
            lines.insert(hit.id, hit);
        }
        page.hits = lines.into_values().collect();
    }

    /// Adds the rest of each stack trace that begins at a hit, as long as the page's size and the deadline allow.
    pub fn add_traces(&self, page: &mut Page, query: &Query) {
        let mut added: BTreeMap<LineId, Hit> = BTreeMap::new();
        let mut text = 0;
        for hit in &page.hits {
            if text > PAGE_TEXT_MAX || query.is_overdue() {
                break;
            }
            let is_output = hit.stream.kind() == Kind::Output;
            if !is_output
                || added.contains_key(&hit.id)
                || !optimus_log_text::exceptions::may_start(&hit.text)
            {
                continue;
            }
            let after = Query {
                since: hit.id.at,
                until: hit.id.at + TRACE_SPAN,
                only: Some(BTreeSet::from([hit.id.source])),
                ..Query::default()
            };
            let mut lines = self
                .search(&after, Order::Oldest, Some(hit.id), TRACE_LINES_MAX)
                .hits;
            lines.retain(|line| line.is_stderr == hit.is_stderr);
            let following = lines.iter().map(|line| line.text.as_str());
            lines.truncate(optimus_log_text::exceptions::trace_length(
                &hit.text, following,
            ));
            for line in lines {
                text += line.text.len();
                added.insert(
                    line.id,
                    Hit {
                        is_context: true,
                        ..line
                    },
                );
            }
        }
        added.extend(page.hits.drain(..).map(|hit| (hit.id, hit)));
        page.hits = added.into_values().collect();
    }

    /// Returns the last `count` selected lines of each source.
    pub fn tails(&self, query: &Query, count: usize) -> Page {
        let mut query = query.clone();
        let mut counts: BTreeMap<SourceId, usize> = BTreeMap::new();
        let mut tails = Page::default();
        let mut text = 0;
        let mut cursor = None;
        loop {
            let page = self.search(&query, Order::Newest, cursor, TAILS_PAGE.min(count));
            tails.gaps.extend(page.gaps);
            for hit in page.hits.into_iter().rev() {
                let found = counts.entry(hit.id.source).or_default();
                *found += 1;
                if *found == count {
                    query.before.insert(hit.id.source, LogPosition::default());
                }
                if *found <= count {
                    text += hit.text.len();
                    tails.hits.push(hit);
                }
            }
            cursor = page.next;
            let Some(next) = cursor else { break };
            if query.is_overdue() || tails.hits.len() >= TAILS_LINES_MAX || text >= TAILS_TEXT_MAX {
                let gap = describe_gap(&GapReason::TooMany, None, None, Some(next.at));
                tails.gaps.push(gap);
                break;
            }
        }
        tails.hits.reverse();
        tails
    }
}

impl Hit {
    /// Returns the line with its level and fields.
    pub fn into_line(self) -> HistoryLine {
        let kind = self.stream.kind();
        let (stream, allocation, release) = match kind {
            Kind::Access => (
                "access",
                None,
                access::parse(&self.text).and_then(|request| request.release),
            ),
            Kind::Output if self.is_stderr => ("stderr", Some(self.id.source.log), self.release),
            Kind::Output => ("stdout", Some(self.id.source.log), self.release),
        };
        HistoryLine {
            id: self.id.to_string(),
            at: self.id.at,
            environment: self.stream.workload.environment,
            workload: self.stream.workload.workload,
            replica: self.name,
            allocation,
            release,
            stream: stream.to_owned(),
            level: kind
                .level(&self.text)
                .map(|level| level.as_str().to_owned()),
            fields: kind
                .fields(&self.text)
                .into_iter()
                .take(FIELDS_MAX)
                .collect(),
            text: self.text,
            is_context: self.is_context,
        }
    }
}
