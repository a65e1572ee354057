//! Reduces an exception to what is the same for every occurrence of its bug.
//!
//! Fingerprints are stored and compared across versions, so a change here makes old errors look new.

use super::Language;
use super::cause::{Cause, Chain};
use super::frame::Frame;
use super::message;
use crate::routes;

/// Beyond this column the code is minified, and its columns change with every build.
const COLUMN_MAX: u32 = 200;
/// Frameworks use these names in many directories.
const COMMON_FILE_STEMS: [&str; 9] = [
    "index", "route", "page", "views", "models", "tasks", "utils", "__init__", "mod",
];

pub fn of(chain: &Chain) -> u64 {
    let mut parts = vec![chain.language.as_str().to_owned()];
    for cause in [&chain.outermost].into_iter().chain(&chain.root) {
        parts.push(without_generated_numbers(&cause.kind));
        parts.push(message::template(&cause.message, &cause.source));
        if let Some(frame) = cause.site.as_ref().map(|site| site.frame()) {
            parts.push(file_name(frame.file));
            parts.push(function_name(frame.function));
            parts.push(column(chain.language, cause, frame).to_owned());
        }
    }
    fnv1a(parts.join("\n").as_bytes())
}

/// The hashers of the standard library may change between Rust versions.
pub(super) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Drops the directory, which differs between releases, and a bundler's hash. A common name keeps a parent that is a plain word.
fn file_name(path: &str) -> String {
    let mut parts = path.rsplit(['/', '\\']);
    let name = parts.next().unwrap_or_default();
    let is_common = name
        .split('.')
        .next()
        .is_some_and(|stem| COMMON_FILE_STEMS.contains(&stem));
    let is_word = |parent: &&str| {
        parent
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    };
    let parent = parts
        .next()
        .filter(|_| is_common)
        .filter(is_word)
        .filter(|parent| *parent != "app");
    routes::fold(&format!("{}/{name}", parent.unwrap_or_default()))
}

fn function_name(function: &str) -> String {
    // PHP 8.4 names a closure after its file and line, and Rust may append the hash of the symbol.
    let function = function.split("{closure:").next().unwrap_or(function);
    let is_hash =
        |hash: &str| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    let function = function
        .rsplit_once("::h")
        .filter(|(_, hash)| is_hash(hash))
        .map_or(function, |(name, _)| name);
    without_generated_numbers(function)
}

/// Java and .NET number the lambdas and state machines of a class, as in `lambda$run$3` and `<Run>d__7`.
fn without_generated_numbers(name: &str) -> String {
    let is_generated = name.contains('$') || name.contains("__") && name.contains('<');
    name.chars()
        .filter(|c| !(is_generated && c.is_ascii_digit()))
        .collect()
}

/// A runtime's own message does not identify a bug if the function has no name. The column does, and it survives shifted lines.
fn column<'a>(language: Language, cause: &Cause, frame: Frame<'a>) -> &'a str {
    let is_ambiguous = match language {
        Language::Rust => ["called `", "index out of bounds", "attempt to "]
            .iter()
            .any(|start| cause.message.starts_with(start)),
        Language::Node => cause.kind == "TypeError" && frame.function.is_empty(),
        _ => false,
    };
    let is_stable = frame
        .column
        .parse()
        .is_ok_and(|column: u32| column <= COLUMN_MAX);
    if is_ambiguous && is_stable {
        frame.column
    } else {
        ""
    }
}
