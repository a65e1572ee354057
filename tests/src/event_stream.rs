//! Checks that the event streams received by different clients are consistent.
//!
//! An event's position is `(index, n)`: its log index and its number among that entry's events. A stream is the ordered
//! sequence that one client received from one server; a resumed connection continues it. The rules are:
//!
//! - Positions never decrease or repeat.
//! - All servers report the same event at a position.
//! - A stream skips no event that another stream received, unless a gap marker announces it.

use std::collections::BTreeMap;
use std::fmt;

/// The position of an event in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Index of the log entry.
    pub index: u64,
    /// Number among the events of that entry, from 0.
    pub n: u32,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.n)
    }
}

/// One item of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An event and its full body.
    Event { at: Position, body: String },
    /// A gap marker: the server reported skipped events, or the client restarted the stream here.
    Gap,
}

/// The items that one client received from one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// Name for messages.
    pub source: String,
    /// In order of arrival.
    pub items: Vec<Item>,
}

/// A violation of the stream rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamViolation {
    #[error("{stream}: {at} came twice")]
    Repeat { stream: String, at: Position },
    #[error("{stream}: {at} came after {after}")]
    GoesBack {
        stream: String,
        after: Position,
        at: Position,
    },
    #[error("{stream}: {at} is missing before {before}, without a marker; {seen_by} has it")]
    Missing {
        stream: String,
        at: Position,
        before: Position,
        seen_by: String,
    },
    #[error("{stream}: entry {index} starts with event {n}, without a marker")]
    StartsLate { stream: String, index: u64, n: u32 },
    #[error("at {at} {one} says {said_one}, {other} says {said_other}")]
    Disagree {
        at: Position,
        one: String,
        said_one: String,
        other: String,
        said_other: String,
    },
}

/// Checks the streams of one cluster against each other.
///
/// # Errors
/// Returns the first [`StreamViolation`]. Violations within a stream come before those between streams.
pub fn check(streams: &[Stream]) -> Result<(), StreamViolation> {
    streams.iter().try_for_each(check_order)?;
    let mut all: BTreeMap<Position, (&str, &str)> = BTreeMap::new();
    for stream in streams {
        for item in &stream.items {
            let Item::Event { at, body } = item else {
                continue;
            };
            let (first_source, first_body) = *all.entry(*at).or_insert((&stream.source, body));
            if first_body != body {
                let first_source = first_source.to_owned();
                let said_one = first_body.to_owned();
                return Err(StreamViolation::Disagree {
                    at: *at,
                    one: first_source,
                    said_one,
                    other: stream.source.clone(),
                    said_other: body.clone(),
                });
            }
        }
    }
    streams
        .iter()
        .try_for_each(|stream| check_gaps(stream, &all))
}

/// Checks that positions increase, and that events of one entry are consecutive.
fn check_order(stream: &Stream) -> Result<(), StreamViolation> {
    let name = || stream.source.clone();
    let mut last: Option<Position> = None;
    let mut marked = true; // A stream may begin anywhere.
    for item in &stream.items {
        let Item::Event { at, .. } = item else {
            marked = true;
            continue;
        };
        match last {
            Some(last) if *at == last => {
                return Err(StreamViolation::Repeat {
                    stream: name(),
                    at: *at,
                });
            }
            Some(last) if *at < last => {
                return Err(StreamViolation::GoesBack {
                    stream: name(),
                    after: last,
                    at: *at,
                });
            }
            _ => {}
        }
        let follows = at.n == 0 || last.is_some_and(|l| l.index == at.index && l.n + 1 == at.n);
        if !marked && !follows {
            return Err(StreamViolation::StartsLate {
                stream: name(),
                index: at.index,
                n: at.n,
            });
        }
        last = Some(*at);
        marked = false;
    }
    Ok(())
}

/// Checks that the stream skips no event seen by another stream, except at a gap marker.
fn check_gaps(
    stream: &Stream,
    all: &BTreeMap<Position, (&str, &str)>,
) -> Result<(), StreamViolation> {
    let mut last: Option<Position> = None;
    for item in &stream.items {
        let Item::Event { at, .. } = item else {
            last = None;
            continue;
        };
        if let Some(from) = last {
            use std::ops::Bound::Excluded;
            if let Some((missing, (seen_by, _))) = all.range((Excluded(from), Excluded(*at))).next()
            {
                let stream = stream.source.clone();
                let seen_by = (*seen_by).to_owned();
                return Err(StreamViolation::Missing {
                    stream,
                    at: *missing,
                    before: *at,
                    seen_by,
                });
            }
        }
        last = Some(*at);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, n: u32) -> Position {
        Position { index, n }
    }

    fn event(index: u64, n: u32) -> Item {
        Item::Event {
            at: at(index, n),
            body: format!("event {index}.{n}"),
        }
    }

    fn stream(source: &str, items: &[Item]) -> Stream {
        Stream {
            source: source.to_owned(),
            items: items.to_vec(),
        }
    }

    #[test]
    fn complete_streams_late_starts_and_marked_gaps_pass() {
        let all = [event(3, 0), event(3, 1), event(5, 0), event(9, 0)];
        let late = [event(3, 1), event(5, 0), event(9, 0)];
        let marked = [event(3, 0), Item::Gap, event(9, 0)];
        assert_eq!(
            check(&[
                stream("a", &all),
                stream("b", &late),
                stream("c", &marked),
                stream("d", &[])
            ]),
            Ok(())
        );
    }

    #[test]
    fn repeated_and_decreasing_positions_fail_even_across_a_marker() {
        let repeat = stream("a", &[event(3, 0), event(3, 0)]);
        assert_eq!(
            check(&[repeat]),
            Err(StreamViolation::Repeat {
                stream: "a".to_owned(),
                at: at(3, 0)
            })
        );
        let back = stream("a", &[event(3, 0), event(5, 0), Item::Gap, event(4, 0)]);
        assert_eq!(
            check(&[back]),
            Err(StreamViolation::GoesBack {
                stream: "a".to_owned(),
                after: at(5, 0),
                at: at(4, 0)
            })
        );
    }

    #[test]
    fn unmarked_gaps_are_detected_within_an_entry_and_across_streams() {
        let inside = stream("a", &[event(3, 0), event(5, 1)]);
        assert_eq!(
            check(&[inside]),
            Err(StreamViolation::StartsLate {
                stream: "a".to_owned(),
                index: 5,
                n: 1
            })
        );
        let skipped = stream("a", &[event(3, 0), event(3, 2)]);
        assert_eq!(
            check(&[skipped]),
            Err(StreamViolation::StartsLate {
                stream: "a".to_owned(),
                index: 3,
                n: 2
            })
        );
        let whole = stream("a", &[event(3, 0), event(4, 0), event(5, 0)]);
        let holed = stream("b", &[event(3, 0), event(5, 0)]);
        let missing = StreamViolation::Missing {
            stream: "b".to_owned(),
            at: at(4, 0),
            before: at(5, 0),
            seen_by: "a".to_owned(),
        };
        assert_eq!(check(&[whole, holed]), Err(missing));
    }

    #[test]
    fn diverging_histories_are_detected() {
        let other = Item::Event {
            at: at(3, 0),
            body: "something else".to_owned(),
        };
        let found = check(&[stream("a", &[event(3, 0)]), stream("b", &[other])]);
        assert!(
            matches!(
                found,
                Err(StreamViolation::Disagree {
                    at: Position { index: 3, n: 0 },
                    ..
                })
            ),
            "{found:?}"
        );
    }
}
