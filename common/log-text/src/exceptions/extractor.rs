//! Decides where each exception begins and ends in a stream of lines.

use super::cause::Chain;
use super::sample::Sample;
use super::trace::{Step, Trace};
use super::{Exception, fingerprint, header, line, may_start, structured};
use crate::fields::json;
use crate::{ansi, truncate};

/// A trace ends after this many consecutive lines that it does not explain. They may be a long message, or interleaved output.
const UNKNOWN_LINES_MAX: usize = 24;
/// A trace ends after this many lines in total.
const LINES_MAX: usize = 20_000;
/// The part of a plain line that is parsed.
const LINE_BYTES_MAX: usize = 4096;

/// Finds the exceptions in the output of one replica. `T` is the caller's tag for a line, such as its time.
#[derive(Debug)]
pub struct Extractor<T> {
    current: Current<T>,
}

#[derive(Debug)]
enum Current<T> {
    Idle,
    Open(Box<Open<T>>),
    /// A one-line exception that ended the previous one, and waits for the next call.
    Complete(Exception<T>),
}

#[derive(Debug)]
struct Open<T> {
    tag: T,
    trace: Trace,
    sample: Sample,
    /// These join the sample if the trace continues after them.
    unknown: Vec<String>,
    lines: usize,
}

impl<T> Default for Extractor<T> {
    fn default() -> Self {
        Self {
            current: Current::Idle,
        }
    }
}

impl<T> Extractor<T> {
    /// Reads the next line, and returns an exception that is now complete. Most traces have no last line of their own, so they are
    /// returned when a later line ends them, or by [`Self::finish`].
    pub fn push(&mut self, text: &str, tag: impl FnOnce() -> T) -> Option<Exception<T>> {
        if let Current::Open(open) = &mut self.current {
            match open.feed(&ansi::strip(text)) {
                Some(Step::Part | Step::Unknown) => return None,
                Some(Step::Last) => return self.finish(),
                None => {}
            }
        }
        let finished = self.finish();
        if may_start(text) {
            self.current = start(&ansi::strip(text), tag);
        }
        match (&finished, &self.current) {
            (None, Current::Complete(_)) => self.finish(),
            _ => finished,
        }
    }

    /// Returns the exception in progress, if any. Call this at the end of the output.
    pub fn finish(&mut self) -> Option<Exception<T>> {
        match std::mem::replace(&mut self.current, Current::Idle) {
            Current::Idle => None,
            Current::Open(open) => Some(exception(open.tag, open.trace.finish()?, open.sample)),
            Current::Complete(exception) => Some(exception),
        }
    }

    /// While this is true, skipping a line for which [`may_start`] is false does not change the results.
    pub fn is_idle(&self) -> bool {
        matches!(self.current, Current::Idle)
    }
}

/// Returns how many of the `following` lines belong to the trace that begins at `first`.
pub fn trace_length<'l>(first: &str, following: impl IntoIterator<Item = &'l str>) -> usize {
    let Current::Open(mut open) = start(&ansi::strip(first), || ()) else {
        return 0;
    };
    let mut length = 0;
    for (count, text) in (1..).zip(following) {
        match open.feed(&ansi::strip(text)) {
            Some(Step::Part) => length = count,
            Some(Step::Last) => return count,
            Some(Step::Unknown) => {}
            None => break,
        }
    }
    length
}

fn start<T>(text: &str, tag: impl FnOnce() -> T) -> Current<T> {
    let line = line::without_prefix(text);
    let mut sample = Sample::default();
    if let Some(found) = structured::parse(line) {
        sample.push(text);
        found.trace.lines().for_each(|line| sample.push(line));
        return Current::Complete(exception(tag(), found.chain, sample));
    }
    match header::parse(truncate(line, LINE_BYTES_MAX)) {
        Some(header) if !json::starts_object(line) => {
            sample.push(text);
            Current::Open(Box::new(Open {
                tag: tag(),
                trace: Trace::new(&header),
                sample,
                unknown: Vec::new(),
                lines: 1,
            }))
        }
        _ => Current::Idle,
    }
}

impl<T> Open<T> {
    /// Returns `None` if the trace ended before this line.
    fn feed(&mut self, text: &str) -> Option<Step> {
        self.lines += 1;
        if self.lines > LINES_MAX {
            return None;
        }
        let text = truncate(text, LINE_BYTES_MAX);
        let line = line::without_prefix(text);
        let step = self.trace.feed(line);
        if step != Step::Unknown {
            self.unknown
                .drain(..)
                .for_each(|line| self.sample.push(&line));
            self.sample.push(text);
        } else if self.is_ended_by(text, line) {
            return None;
        } else {
            self.unknown.push(text.to_owned());
        }
        Some(step)
    }

    fn is_ended_by(&self, text: &str, line: &str) -> bool {
        // A message may quote another program, as in `psql: error: refused`.
        let may_be_quoted = self.trace.awaits_frames()
            && !line::has_record_format(line)
            && header::parse(line).is_none()
            && structured::parse(line).is_none();
        let is_record = (line::starts_record(line) && !may_be_quoted)
            || (text.starts_with('[') && line::starts_record(text));
        self.unknown.len() >= UNKNOWN_LINES_MAX
            || (is_record && (!self.trace.is_unfinished() || structured::parse(line).is_some()))
            || header::parse(line).is_some_and(|header| self.trace.is_ended_by(&header))
    }
}

fn exception<T>(tag: T, chain: Chain, sample: Sample) -> Exception<T> {
    Exception {
        tag,
        language: chain.language.as_str(),
        location: chain.location(),
        fingerprint: fingerprint::of(&chain),
        kind: chain.outermost.kind,
        message: chain.outermost.message,
        lines: sample.into_lines(),
    }
}
