//! Groups the lines that report an error without a trace.

use super::{Exception, fingerprint, message};
use crate::level::{Level, stated};
use crate::{ansi, fields, truncate};

const MESSAGE_KEYS: [&str; 6] = ["message", "msg", "Message", "event", "@m", "@mt"];
const MESSAGE_BYTES_MAX: usize = 1024;
/// A message usually begins with its constant part, and ends with names or the text of another error.
const WORDS_MAX: usize = 6;

/// Returns a line that states the level `error` or `fatal` as an exception without frames.
pub fn error_line<T>(text: &str, tag: impl FnOnce() -> T) -> Option<Exception<T>> {
    let level = stated(text).filter(|level| *level >= Level::Error)?;
    let plain = ansi::strip(text);
    let mut fields = fields::collect(|visitor| fields::visit_output(text, visitor)).into_iter();
    let field = fields.find(|(key, _)| MESSAGE_KEYS.contains(&key.as_str()));
    let message = field
        .as_ref()
        .map_or_else(|| after_level(&plain), |(_, value)| value);
    let message = truncate(
        message.lines().next().unwrap_or_default(),
        MESSAGE_BYTES_MAX,
    );
    let template = message::template(message, "");
    let words: Vec<&str> = template.split(' ').take(WORDS_MAX).collect();
    Some(Exception {
        tag: tag(),
        language: "log",
        kind: level.as_str().to_ascii_uppercase(),
        message: message.to_owned(),
        location: None,
        fingerprint: fingerprint::fnv1a(format!("log\n{}", words.join(" ")).as_bytes()),
        lines: vec![plain.to_string()],
    })
}

/// Removes the time and the level from the start of a line.
fn after_level(line: &str) -> &str {
    const HEAD_BYTES: usize = 80;
    let head = truncate(line, HEAD_BYTES).to_ascii_lowercase();
    let words = ["error", "fatal", "critical"].into_iter();
    let end = words
        .filter_map(|word| Some(head.find(word)? + word.len()))
        .min();
    let rest = end.map_or(line, |end| &line[end..]);
    match rest.strip_prefix([' ', ':', ']']) {
        Some(message) => message.trim_start_matches([' ', ':', '-', '|']),
        None => line,
    }
}
