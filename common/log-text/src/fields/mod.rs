//! Reads the fields of JSON, logfmt and access log lines. Fields are passed to a visitor, so that a search need not copy them.

pub mod json;
pub mod logfmt;

use std::borrow::Cow;
use std::ops::ControlFlow;

use crate::access;

/// Further fields of a line are ignored.
const FIELDS_MAX: usize = 1024;

pub type Visitor<'v> = dyn FnMut(&str, Value<'_>) -> ControlFlow<()> + 'v;

/// A value as it appears in the line.
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    Bare(&'a str),
    /// The text between the quotes, with its escapes.
    Quoted(&'a str),
}

impl<'a> Value<'a> {
    /// Returns the decoded value. A value with an escape that JSON lacks is returned as written.
    pub fn text(self) -> Cow<'a, str> {
        match self {
            Self::Quoted(raw) if raw.contains('\\') => {
                serde_json::from_str(&format!("\"{raw}\"")).map_or(Cow::Borrowed(raw), Cow::Owned)
            }
            Self::Bare(raw) | Self::Quoted(raw) => Cow::Borrowed(raw),
        }
    }
}

/// Splits the text after an opening quote at the closing quote. A string in a truncated line ends with the line.
fn split_quoted(text: &str) -> (&str, &str) {
    let bytes = text.as_bytes();
    let mut at = 0;
    while let Some(offset) = bytes
        .get(at..)
        .and_then(|rest| memchr::memchr2(b'"', b'\\', rest))
    {
        at += offset;
        if bytes[at] == b'"' {
            return (&text[..at], &text[at + 1..]);
        }
        at += 2;
    }
    (text, "")
}

/// Visits the logfmt pairs and JSON objects of a line of output, wherever they are in the line.
pub fn visit_output(text: &str, visitor: &mut Visitor<'_>) {
    let mut count = 0;
    let _ = logfmt::visit(text, &mut |key, value| {
        count += 1;
        if count > FIELDS_MAX {
            return ControlFlow::Break(());
        }
        visitor(key, value)
    });
}

/// The fields of an access log line whose names do not appear in the line.
pub const POSITIONAL_ACCESS_FIELDS: [&str; 7] = [
    "client",
    "method",
    "host",
    "path",
    "status",
    "duration_ms",
    "replica",
];

pub fn visit_access(text: &str, visitor: &mut Visitor<'_>) {
    let Some(request) = access::parse(text) else {
        return;
    };
    let status = request.status.to_string();
    let duration = request.duration_ms.to_string();
    let release = request.release.map(|release| release.to_string());
    let agent = request.agent.map(access::decode_agent);
    let fields = [
        ("client", Some(request.client)),
        ("method", Some(request.method)),
        ("host", Some(request.host)),
        ("path", Some(request.path)),
        ("status", Some(&status)),
        ("duration_ms", Some(&duration)),
        ("replica", request.replica),
        ("request_id", request.request_id),
        ("release", release.as_deref()),
        ("agent", agent.as_deref()),
    ];
    let mut present = fields
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)));
    let _ = present.try_for_each(|(key, value)| visitor(key, Value::Bare(value)));
}

/// Returns the keys and values that `visit` passes to its visitor.
pub fn collect(visit: impl FnOnce(&mut Visitor<'_>)) -> Vec<(String, String)> {
    let mut found = Vec::new();
    visit(&mut |key, value| {
        found.push((key.to_owned(), value.text().into_owned()));
        ControlFlow::Continue(())
    });
    found
}
