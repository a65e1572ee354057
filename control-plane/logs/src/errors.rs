//! Groups the exceptions in the output of workloads.
//!
//! A scan reads from the oldest line on, so that it knows the release in which each group first appeared. It can be
//! continued with a later snapshot, and then reads only the segments that have changed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use optimus_api_types::v1::{ErrorGroup, LogGap};
use optimus_common::protocol::LogPosition;
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_log_text::Level;
use optimus_log_text::exceptions::{Exception, Extractor, error_line};

use crate::gap::{GapReason, describe_gap};
use crate::line::LineId;
use crate::scan::{Part, Query, Scan, Seen};
use crate::snapshot::{Location, Snapshot};
use crate::sources::SourceId;
use crate::stream::StreamKey;

/// Maximum number of groups of one workload, and of one scan.
const WORKLOAD_GROUPS_MAX: usize = 500;
const GROUPS_MAX: usize = 2000;
/// Maximum text of a sample.
const SAMPLE_TEXT_MAX: usize = 8 << 10;
/// A trace has ended once its stream has been silent for this long.
const TRACE_SILENCE: Span = Span::secs(5);

/// Where an exception began.
struct Start {
    id: LineId,
    release: u64,
}

/// A trace that may continue, on stdout or stderr of one replica.
struct Unfinished {
    workload: WorkloadKey,
    extractor: Extractor<Start>,
    /// The previous line, if it reports an error. It counts by itself unless a trace follows.
    error_line: Option<Exception<Start>>,
    last_at: Timestamp,
    /// The end of the last frame that was read.
    end: LogPosition,
}

impl Unfinished {
    /// Returns the error in progress.
    fn finish(&mut self) -> Option<Exception<Start>> {
        let line = self.error_line.take();
        self.extractor.finish().or(line)
    }

    /// Reads a line, and returns the errors that it completes.
    fn push(
        &mut self,
        text: &str,
        has_lines: bool,
        start: impl Fn() -> Start,
    ) -> [Option<Exception<Start>>; 2] {
        let traced = self.extractor.push(text, &start);
        let is_in_trace = !self.extractor.is_idle();
        if !has_lines {
            return [traced, None];
        }
        // A line belongs to a trace that begins at it or right after it.
        if let Some(traced) = &traced {
            let is_explained = |line: &mut Exception<Start>| line.tag.id <= traced.tag.id;
            self.error_line.take_if(is_explained);
        }
        let is_traced = traced
            .as_ref()
            .is_some_and(|traced| traced.tag.id == start().id);
        let line = error_line(text, start).filter(|_| !is_traced);
        let earlier = match is_in_trace && line.is_none() {
            true => None,
            false => std::mem::replace(&mut self.error_line, line),
        };
        [traced, earlier]
    }
}

/// The groups found so far.
struct Groups {
    /// The occurrences that count.
    times: Range<Timestamp>,
    release: Option<u64>,
    by_workload: BTreeMap<WorkloadKey, BTreeMap<u64, ErrorGroup>>,
    count: usize,
    is_cut: bool,
}

pub struct ErrorScan {
    groups: Groups,
    seen: Seen,
    has_lines: bool,
    unfinished: BTreeMap<(SourceId, bool), Unfinished>,
    /// The size and the number of suspects with which each server's segment was last read.
    read: BTreeMap<(StreamKey, u64, u64), (u64, u64)>,
}

impl ErrorScan {
    /// Only occurrences within `times`, and of `release` if it is set, are counted and sampled.
    pub fn new(times: Range<Timestamp>, release: Option<u64>) -> Self {
        ErrorScan {
            groups: Groups {
                times,
                release,
                by_workload: BTreeMap::new(),
                count: 0,
                is_cut: false,
            },
            seen: Seen::default(),
            has_lines: false,
            unfinished: BTreeMap::new(),
            read: BTreeMap::new(),
        }
    }

    /// Also groups the error lines that have no trace. Such a scan reads every segment in its range, and cannot be continued.
    #[must_use]
    pub fn with_error_lines(mut self) -> Self {
        self.has_lines = true;
        self
    }

    /// Reads the new output of one workload, or of all, and returns what could not be read.
    pub fn advance(
        &mut self,
        snapshot: &Snapshot,
        workload: Option<&WorkloadKey>,
        query: &Query,
    ) -> Vec<LogGap> {
        let mut scan = Scan::new(snapshot, query);
        scan.seen = std::mem::take(&mut self.seen);
        for part in
            scan.parts_of(|key| !key.is_access && workload.is_none_or(|only| *only == key.workload))
        {
            let info = part.segment.info;
            let id = match part.segment.location {
                Location::Server(server) => Some((part.key.clone(), server, info.number)),
                Location::Memory(_) => None,
            };
            let (size, suspects) = id
                .as_ref()
                .and_then(|id| self.read.get(id).copied())
                .unwrap_or_default();
            let continues = (self.unfinished.values()).any(|trace| {
                trace.workload == part.key.workload && info.first <= trace.last_at + TRACE_SILENCE
            });
            let may_have_lines = self.has_lines && info.last >= self.groups.times.start;
            if info.suspects == suspects
                && !may_have_lines
                && !(continues && (info.size != size || id.is_none()))
            {
                continue;
            }
            if query.is_overdue() {
                scan.report(GapReason::Timeout, part);
                continue;
            }
            self.read_part(&mut scan, part);
            self.read
                .extend(id.map(|id| (id, (info.size, info.suspects))));
        }
        self.seen = std::mem::take(&mut scan.seen);
        scan.gaps.extend(
            self.groups
                .is_cut
                .then(|| describe_gap(&GapReason::TooMany, None, None, None)),
        );
        scan.gaps
    }

    fn read_part<'s>(&mut self, scan: &mut Scan<'s>, part: Part<'s>) {
        let workload = &part.key.workload;
        scan.read(part, |scan, frames| {
            for frame in &frames {
                let header = &frame.header;
                if part.view.retention.is_former(header.source) {
                    continue;
                }
                let unseen = scan.seen.claim(header);
                let keys = [(header.source, false), (header.source, true)];
                if unseen.is_empty()
                    || (header.suspects == 0
                        && !(self.has_lines && header.count_from(Level::Error) > 0)
                        && !keys.iter().any(|key| self.unfinished.contains_key(key)))
                {
                    continue;
                }
                let mut traces = keys.map(|key| {
                    self.unfinished.remove(&key).unwrap_or_else(|| Unfinished {
                        workload: workload.clone(),
                        extractor: Extractor::default(),
                        error_line: None,
                        last_at: header.first,
                        end: header.start,
                    })
                });
                for trace in &mut traces {
                    if trace.end.attempt != header.start.attempt || trace.end > header.end() {
                        self.groups.add(workload, trace.finish());
                    }
                    trace.end = header.end();
                }
                scan.lines_in(part, frame, &unseen, |line| {
                    let trace = &mut traces[usize::from(line.is_stderr)];
                    if line.id.at.since(trace.last_at) > TRACE_SILENCE {
                        self.groups.add(workload, trace.finish());
                    }
                    trace.last_at = line.id.at;
                    let start = || Start {
                        id: line.id,
                        release: header.release.unwrap_or_default(),
                    };
                    for error in trace.push(&line.text, self.has_lines, start) {
                        self.groups.add(workload, error);
                    }
                });
                let open = keys
                    .into_iter()
                    .zip(traces)
                    .filter(|(_, trace)| !trace.extractor.is_idle() || trace.error_line.is_some());
                self.unfinished.extend(open);
            }
        });
    }

    /// Ends the traces that have been silent for a while at `now`.
    pub fn finish_traces(&mut self, now: Timestamp) {
        self.unfinished.retain(|_, trace| {
            let has_ended = now.since(trace.last_at) > TRACE_SILENCE;
            if has_ended {
                let exceptions = trace.finish();
                self.groups.add(&trace.workload, exceptions);
            }
            !has_ended
        });
    }

    /// Returns the groups with a counted occurrence, the most recent first. `is_new` is not set.
    pub fn groups(&self) -> Vec<&ErrorGroup> {
        let all = self.groups.by_workload.values().flat_map(BTreeMap::values);
        let mut groups: Vec<&ErrorGroup> = all.filter(|group| group.count > 0).collect();
        groups.sort_by_key(|group| Reverse(group.last_at));
        groups
    }
}

impl Groups {
    fn add(&mut self, workload: &WorkloadKey, exception: Option<Exception<Start>>) {
        let Some(exception) = exception else { return };
        let Start { id, release } = exception.tag;
        let groups = self.by_workload.entry(workload.clone()).or_default();
        if !groups.contains_key(&exception.fingerprint) {
            if groups.len() >= WORKLOAD_GROUPS_MAX || self.count >= GROUPS_MAX {
                self.is_cut = true;
                // Recent errors matter most, so the group that has been quiet for longest makes way.
                let quietest = groups
                    .iter()
                    .min_by_key(|(_, group)| group.last_at.max(group.first_at));
                let Some(quietest) = quietest.map(|(fingerprint, _)| *fingerprint) else {
                    return;
                };
                groups.remove(&quietest);
            } else {
                self.count += 1;
            }
        }
        let group = groups
            .entry(exception.fingerprint)
            .or_insert_with(|| ErrorGroup {
                id: format!("{:016x}", exception.fingerprint),
                environment: workload.environment.clone(),
                workload: workload.workload.clone(),
                language: exception.language.to_owned(),
                kind: exception.kind.into(),
                message: "".into(),
                location: None,
                count: 0,
                first_at: id.at,
                first_release: release,
                last_at: Timestamp(0),
                last_release: release,
                is_new: false,
                sample: vec![],
                sample_id: String::new(),
            });
        // During a deployment, the new release can be the first to log an error that the old one also has.
        group.first_at = group.first_at.min(id.at);
        group.first_release = group.first_release.min(release);
        if !self.times.contains(&id.at) || self.release.is_some_and(|wanted| wanted != release) {
            return;
        }
        group.count += 1;
        if id.at >= group.last_at {
            let mut text = 0;
            let sample = exception.lines.into_iter().take_while(|line| {
                let fits = text < SAMPLE_TEXT_MAX;
                text += line.len();
                fits
            });
            group.sample = sample.map(Into::into).collect();
            group.sample_id = id.to_string();
            group.message = exception.message.into();
            group.location = exception.location.map(|frame| relative(&frame).into());
            group.last_at = id.at;
            group.last_release = release;
        }
    }
}

/// Removes a process's own directory, `/…/allocs/ID/ATTEMPT/app/`, from the path in a stack frame.
fn relative(frame: &str) -> String {
    let shorten = || {
        let (before, rest) = frame.split_once("/allocs/")?;
        let path = rest.splitn(3, '/').nth(2)?.strip_prefix("app/")?;
        let start = before.find('/').unwrap_or(before.len());
        Some(format!("{}{path}", &before[..start]))
    };
    shorten().unwrap_or_else(|| frame.to_owned())
}
