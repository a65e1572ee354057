//! The two kinds of log, whose lines have different formats.

use crate::fields::{self, json};
use crate::level::{Level, stated};
use crate::{access, ansi, exceptions, truncate};

/// The part of a line in which an exception is recognised.
const HEADER_BYTES: usize = 2048;

/// Returns the level of a line of output. The first line of an exception or panic is an error unless it states another level.
pub fn level(text: &str) -> Option<Level> {
    let is_exception = || {
        !json::starts_object(text)
            && exceptions::is_first_line(&ansi::strip(truncate(text, HEADER_BYTES)))
    };
    stated(text).or_else(|| is_exception().then_some(Level::Error))
}

/// Finds the levels of consecutive lines so that an error counts once, with its message, its trace and its causes.
#[derive(Debug, Default)]
pub struct LevelCounter(Position);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Position {
    #[default]
    Outside,
    /// An error has been counted, and a trace that follows belongs to it.
    BeforeTrace,
    /// In the frames of a Python traceback, which ends with its exception.
    InTraceback,
    AfterTraceback,
}

impl LevelCounter {
    /// Returns the level of the next line, or `None` if it continues an error that has been counted.
    pub fn next(&mut self, kind: Kind, text: &str) -> Option<Level> {
        let level = kind.level(text);
        let before = self.0;
        if kind == Kind::Access
            || (level.is_none() && (text.is_empty() || text.starts_with([' ', '\t'])))
        {
            return level;
        }
        let is_error = level >= Some(Level::Error);
        let is_chain = text.starts_with("During handling of the above")
            || text.starts_with("The above exception was");
        if text.starts_with("Traceback (most recent call last)") {
            self.0 = Position::InTraceback;
            return level.filter(|_| before != Position::BeforeTrace);
        }
        if is_chain && before == Position::AfterTraceback {
            self.0 = Position::BeforeTrace;
            return None;
        }
        let is_record = is_error && stated(text).is_some();
        self.0 = match before {
            _ if is_record => Position::BeforeTrace,
            Position::InTraceback => Position::AfterTraceback,
            _ => Position::Outside,
        };
        let continues = is_error
            && !is_record
            && matches!(before, Position::BeforeTrace | Position::InTraceback);
        level.filter(|_| !continues)
    }
}

/// The source of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The standard output or standard error of a replica.
    Output,
    /// The access log of the ingress.
    Access,
}

impl Kind {
    /// Returns the level of a line. The level of a request follows from its status: 5xx is an error, and 4xx a warning.
    pub fn level(self, text: &str) -> Option<Level> {
        match self {
            Self::Output => level(text),
            Self::Access => access::parse(text).map(|request| match request.status {
                500..600 => Level::Error,
                400..500 => Level::Warn,
                _ => Level::Info,
            }),
        }
    }

    /// Returns the fields of a line, in order. Nested JSON keys are joined by dots, and each element of an array has the array's key.
    pub fn fields(self, text: &str) -> Vec<(String, String)> {
        fields::collect(|visitor| self.visit_fields(text, visitor))
    }

    pub(crate) fn visit_fields(self, text: &str, visitor: &mut fields::Visitor<'_>) {
        match self {
            Self::Output => fields::visit_output(text, visitor),
            Self::Access => fields::visit_access(text, visitor),
        }
    }
}
