//! Spec errors with source locations, formatted like compiler diagnostics.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ERRORS_MAX;
use crate::reason::code;

/// One error in a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecError {
    pub message: String,
    /// A suggested fix, shown next to the caret.
    pub hint: Option<String>,
    /// The byte range in the source.
    pub span: Option<Range<usize>>,
    /// Keys from the root to the value.
    pub path: Vec<String>,
}

impl SpecError {
    pub fn new(span: Option<Range<usize>>, message: impl Into<String>) -> Self {
        SpecError {
            message: message.into(),
            hint: None,
            span,
            path: Vec::new(),
        }
    }
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
    /// Returns the path as a JSON pointer (RFC 6901).
    pub fn pointer(&self) -> String {
        self.path
            .iter()
            .map(|key| format!("/{}", key.replace('~', "~0").replace('/', "~1")))
            .collect()
    }
}

/// All errors in a file, in source order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecErrors {
    pub file: String,
    source: String,
    /// At most [`ERRORS_MAX`].
    pub errors: Vec<SpecError>,
    /// The number of errors that were omitted.
    pub omitted: usize,
}

impl SpecErrors {
    pub(super) fn new(file: &str, source: &str, mut errors: Vec<SpecError>) -> Self {
        errors.sort_by_key(|e| e.span.as_ref().map_or(0, |s| s.start)); // stable sort: ties stay in discovery order
        // Remove duplicates, since the same line is parsed once per environment.
        let mut seen = BTreeSet::new();
        errors.retain(|e| {
            seen.insert((
                e.span.as_ref().map(|s| (s.start, s.end)),
                e.pointer(),
                e.message.clone(),
            ))
        });
        let omitted_count = errors.len().saturating_sub(ERRORS_MAX);
        errors.truncate(ERRORS_MAX);
        SpecErrors {
            file: printable(file),
            source: source.to_owned(),
            errors,
            omitted: omitted_count,
        }
    }
}

impl std::error::Error for SpecErrors {}

impl fmt::Display for SpecErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, error) in self.errors.iter().enumerate() {
            if n > 0 {
                writeln!(f)?;
            }
            self.write_error(f, error)?;
        }
        match self.omitted {
            0 => Ok(()),
            omitted_count => writeln!(f, "\nand {omitted_count} more"),
        }
    }
}

impl SpecErrors {
    /// Converts the errors to the form used in an API `Problem`.
    pub fn field_errors(&self) -> Vec<FieldError> {
        let message = |e: &SpecError| {
            e.hint.as_ref().map_or_else(
                || e.message.clone(),
                |hint| format!("{}; {hint}", e.message),
            )
        };
        self.errors
            .iter()
            .map(|e| FieldError {
                pointer: e.pointer(),
                message: message(e),
            })
            .collect()
    }

    fn write_error(&self, f: &mut fmt::Formatter<'_>, error: &SpecError) -> fmt::Result {
        writeln!(f, "error[{}]: {}", code::INVALID_SPEC.code, error.message)?;
        let hint = error.hint.as_deref().unwrap_or("");
        let Some(span) = &error.span else {
            let pointer = error.pointer();
            if !pointer.is_empty() {
                writeln!(f, "  at {}", printable_up_to(&pointer, 200))?; // the keys are user input
            }
            return if hint.is_empty() {
                Ok(())
            } else {
                writeln!(f, "  {hint}")
            };
        };
        // Show an error at the end of the file after the last non-empty line.
        let start = if span.start >= self.source.len() {
            self.source.trim_end().len()
        } else {
            floor_char_boundary(&self.source, span.start)
        };
        let line_start = self.source[..start].rfind('\n').map_or(0, |at| at + 1);
        let line_end = self.source[start..]
            .find('\n')
            .map_or(self.source.len(), |at| start + at);
        let line = self.source[line_start..line_end].trim_end_matches('\r');
        let number = self.source[..line_start].matches('\n').count() + 1;
        let before = &self.source[line_start..start];
        let column = before.chars().count() + 1;
        let end = floor_char_boundary(&self.source, span.end)
            .clamp(start, line_start + line.len().max(start - line_start));
        let width = self.source[start..end].chars().count().max(1);
        let gutter = number.to_string().len();
        // Replace tabs and crop long lines so that the caret lines up with the text.
        let (excerpt, pad) = line_excerpt(line, column, width);
        writeln!(f, "{:gutter$}--> {}:{number}:{column}", " ", self.file)?;
        writeln!(f, "{:gutter$} |", " ")?;
        writeln!(f, "{}", format!("{number} | {excerpt}").trim_end())?;
        let carets = "^".repeat(width.min(EXCERPT_MAX));
        writeln!(
            f,
            "{:gutter$} | {}{}{}{hint}",
            " ",
            " ".repeat(pad),
            carets,
            if hint.is_empty() { "" } else { " " }
        )
    }
}

/// Maximum number of characters shown from a source line.
const EXCERPT_MAX: usize = 100;

/// Returns the printable part of `line` around the error, and the error's zero-based column in it.
fn line_excerpt(line: &str, column: usize, width: usize) -> (String, usize) {
    let clean: Vec<char> = line
        .chars()
        .map(|c| if is_printable(c) { c } else { ' ' })
        .collect();
    let at = column - 1;
    let first = if at + width.min(EXCERPT_MAX / 2) > EXCERPT_MAX {
        at.saturating_sub(EXCERPT_MAX / 2)
    } else {
        0
    };
    let excerpt: String = clean.iter().skip(first).take(EXCERPT_MAX).collect();
    (excerpt.trim_end().to_owned(), at - first)
}

/// Rejects control and bidirectional characters, which would let a file manipulate the terminal.
fn is_printable(c: char) -> bool {
    !c.is_control()
        && !matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Escapes and truncates user text for use in a message.
pub(super) fn printable(text: &str) -> String {
    printable_up_to(text, 60)
}

fn printable_up_to(text: &str, max_chars: usize) -> String {
    let escaped = |c: char| {
        if is_printable(c) {
            c.to_string()
        } else {
            c.escape_default().to_string()
        }
    };
    let clean: String = text.chars().take(max_chars).map(escaped).collect();
    if text.chars().count() > max_chars {
        format!("{clean}...")
    } else {
        clean
    }
}

/// Parses a quantity or a name. Their errors quote the input, so it is escaped and truncated.
pub(super) fn parse<T: FromStr<Err: fmt::Display>>(text: &str) -> Result<T, String> {
    text.parse::<T>().map_err(|error| {
        let message = error.to_string();
        let clean = printable(text);
        if clean == text {
            message
        } else {
            message.replace(text, &clean)
        }
    })
}

/// Returns the known word that `word` is most likely a typo of.
pub(super) fn nearest<'k>(word: &str, known: &[&'k str]) -> Option<&'k str> {
    if word.len() > 64 {
        return None;
    }
    let word = word.to_lowercase();
    let max_distance = 1 + word.chars().count() / 4;
    let distance = |k: &&'k str| strsim::osa_distance(&word, &k.to_lowercase());
    let candidates = known
        .iter()
        .copied()
        .map(|k| (distance(&k), k))
        .filter(|(d, k)| *d <= max_distance && d + 1 < k.len().max(word.len()));
    candidates.min_by_key(|(d, _)| *d).map(|(_, k)| k)
}

/// Returns the nearest character boundary at or before `at`.
fn floor_char_boundary(text: &str, at: usize) -> usize {
    let mut at = at.min(text.len());
    while !text.is_char_boundary(at) {
        at -= 1;
    }
    at
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FieldError {
    /// JSON pointer into the body.
    pub pointer: String,
    pub message: String,
}
