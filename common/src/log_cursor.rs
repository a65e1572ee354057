//! The position in one log from which an interrupted reader resumes, without losing or repeating a line.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::time::Timestamp;

/// Tracks the last line read from one log.
///
/// Many lines can share a timestamp, and a read with `tail` can start among them. The position is therefore the last
/// line's text and its number of occurrences, not a number of lines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogCursor {
    /// The newest timestamp, and the hash of the last text with that timestamp.
    last: Option<(Timestamp, u64)>,
    /// The occurrences of each text at that timestamp. Bounded by the output of one millisecond.
    occurrences: BTreeMap<u64, u32>,
    /// Occurrences of the last text that a resumed read has yet to repeat.
    repeats_left: u32,
}

impl LogCursor {
    /// Returns the newest timestamp read. A resumed read must start at or before it.
    pub fn at(&self) -> Option<Timestamp> {
        self.last.map(|(at, _)| at)
    }

    /// Prepares for a new read of the same log, which repeats earlier lines.
    pub fn resume(&mut self) {
        self.repeats_left = self
            .last
            .and_then(|(_, text)| self.occurrences.get(&text).copied())
            .unwrap_or(0);
    }

    /// Advances past a line. Returns `false` if the line is a repeat at the start of a resumed read.
    pub fn advance(&mut self, at: Timestamp, text: &str) -> bool {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        let text = hasher.finish();
        match self.last {
            Some((newest, last_text)) if at <= newest && self.repeats_left > 0 => {
                self.repeats_left -= u32::from(at == newest && text == last_text);
                return false;
            }
            // The clock was set back, or the line is malformed and has no timestamp.
            Some((newest, _)) if at < newest => return true,
            Some((newest, _)) if at == newest => {}
            _ => self.occurrences.clear(),
        }
        self.last = Some((at, text));
        self.repeats_left = 0;
        *self.occurrences.entry(text).or_default() += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(cursor: &mut LogCursor, lines: &[(u64, &str)]) -> String {
        cursor.resume();
        lines
            .iter()
            .filter(|(at, text)| cursor.advance(Timestamp(*at), text))
            .map(|(_, text)| *text)
            .collect()
    }

    #[test]
    fn resumed_read_returns_each_line_once() {
        let log = [(1, "a"), (2, "b"), (2, "c"), (2, "b"), (2, "b"), (3, "b")];
        for first in 0..=log.len() {
            for second in 0..=log.len() {
                let mut cursor = LogCursor::default();
                let lines = [first, second, log.len()].map(|end| read(&mut cursor, &log[..end]));
                assert_eq!(
                    lines.concat(),
                    "abcbbb",
                    "interrupted after {first} and {second} lines"
                );
            }
        }
    }

    #[test]
    fn tail_that_starts_within_a_millisecond_is_resumed() {
        let log = [(5, "a"), (5, "b"), (5, "c"), (5, "d"), (6, "e")];
        let mut cursor = LogCursor::default();
        assert_eq!(read(&mut cursor, &log[2..3]), "c");
        assert_eq!(read(&mut cursor, &log), "de");
    }

    #[test]
    fn older_line_is_returned_and_does_not_move_the_cursor() {
        let mut cursor = LogCursor::default();
        assert_eq!(read(&mut cursor, &[(5, "a"), (0, "b")]), "ab");
        assert_eq!(cursor.at(), Some(Timestamp(5)));
    }
}
