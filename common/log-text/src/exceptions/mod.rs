//! Finds exceptions in the output of a replica, and gives each bug a stable fingerprint.

mod cause;
mod extractor;
mod fingerprint;
mod frame;
mod header;
mod line;
mod message;
mod plain;
mod sample;
mod structured;
mod trace;

use std::sync::LazyLock;

use regex::Regex;

pub use extractor::{Extractor, trace_length};
pub use plain::error_line;

/// An exception or panic, with its causes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exception<T> {
    /// The caller's tag for the first line.
    pub tag: T,
    /// `python`, `node`, `java`, `go`, `ruby`, `php`, `dotnet` or `rust`.
    pub language: &'static str,
    /// The type of the outermost exception, such as `KeyError` or `panic`.
    pub kind: String,
    /// The first line of its message.
    pub message: String,
    /// The innermost application frame, as `FILE:LINE in FUNCTION`, or as much of that as the trace shows.
    pub location: Option<String>,
    /// The lines as logged, without colours. The middle of a long trace is omitted.
    pub lines: Vec<String>,
    /// The same for every occurrence of one bug, in any process and release.
    pub fingerprint: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Language {
    Python,
    Node,
    Java,
    Go,
    Ruby,
    Php,
    Dotnet,
    Rust,
}

impl Language {
    fn as_str(self) -> &'static str {
        match self {
            Self::Python => "python",
            Self::Node => "node",
            Self::Java => "java",
            Self::Go => "go",
            Self::Ruby => "ruby",
            Self::Php => "php",
            Self::Dotnet => "dotnet",
            Self::Rust => "rust",
        }
    }
}

/// Literals only, so that the search is vectorised. `\n` is the escape in a JSON or logfmt value that holds a trace.
static MARKERS: LazyLock<Regex> = LazyLock::new(|| {
    let markers = r#"Error|Exception|exception|Traceback |File "|panic|error: |:in [`']|ERROR -- |FATAL -- |\\n|trace":"#;
    Regex::new(markers).expect("the markers are a valid expression")
});

/// Returns whether an exception can begin at this line. Most other lines return `false`.
pub fn may_start(text: &str) -> bool {
    MARKERS.is_match(text)
        || header::starts_with_type(line::without_prefix(&crate::ansi::strip(text)))
}

/// Returns whether a line without colours begins an exception, whatever follows it.
pub(crate) fn is_first_line(text: &str) -> bool {
    MARKERS.is_match(text)
        && header::parse(line::without_prefix(text))
            .is_some_and(|header| header.evidence >= header::Evidence::Leading)
}
