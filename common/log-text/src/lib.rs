//! Understands the text of log lines: their level, fields, exceptions and routes, and the queries that search them.
//!
//! The crate is pure. Its input is whatever an application printed, so no text causes a panic and all state is bounded.

pub mod access;
mod ansi;
pub mod exceptions;
mod fields;
mod filter;
mod kind;
mod level;
pub mod routes;

pub use filter::{Filter, FilterError, quote};
pub use kind::{Kind, LevelCounter, level};
pub use level::{Level, ParseLevelError};

/// Returns the longest prefix of `text` that has at most `bytes` bytes.
fn truncate(text: &str, bytes: usize) -> &str {
    &text[..text.floor_char_boundary(bytes)]
}
