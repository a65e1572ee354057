//! Helpers for the wording of messages.

use std::fmt::Display;
use std::ops::Range;

/// Returns the bytes as lower-case hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats a number with a regular noun: `1 file`, `3 files`, `0.5 cores`.
pub fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    let ending = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// Finds the first character that looks like a space or like nothing. Returns its position and its name, such as
/// `a no-break space (U+00A0)`.
pub fn find_invisible(text: &str) -> Option<(Range<usize>, String)> {
    text.char_indices().find_map(|(at, c)| {
        let name = match c {
            '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
            '\u{ad}' => "a soft hyphen",
            '\u{200b}' => "a zero-width space",
            '\u{200c}' | '\u{200d}' | '\u{2060}' => "a zero-width character",
            '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                "a text direction mark"
            }
            '\u{85}' | '\u{2028}' | '\u{2029}' => "a Unicode line break",
            '\u{feff}' => "a byte order mark",
            _ if c.is_whitespace() && !c.is_ascii() => "a typographic space",
            _ => return None,
        };
        Some((
            at..at + c.len_utf8(),
            format!("{name} (U+{:04X})", u32::from(c)),
        ))
    })
}

/// Like [`find_invisible`] for the line of a TOML or YAML file that contains the offset `at`. Skips quoted text and
/// comments, where such characters are valid.
pub fn find_invisible_in_syntax(text: &str, at: usize) -> Option<(Range<usize>, String)> {
    let start = text.get(..at)?.rfind('\n').map_or(0, |end| end + 1);
    let mut quote = None;
    let mut characters = text[start..].lines().next()?.char_indices();
    while let Some((offset, c)) = characters.next() {
        let range = start + offset..start + offset + c.len_utf8();
        match (quote, c) {
            (None, '#') => break,
            (None, '\u{feff}') if range.start == 0 => {}
            (None, '"' | '\'') => quote = Some(c),
            (None, _) => {
                if let Some((_, name)) = find_invisible(&text[range.clone()]) {
                    return Some((range, name));
                }
            }
            (Some('"'), '\\') => _ = characters.next(),
            (Some(open), _) if open == c => quote = None,
            (Some(_), _) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Millicores;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(
            [0, 1, 11].map(|n| counted(n, "file")),
            ["0 files", "1 file", "11 files"]
        );
        assert_eq!(
            [1000, 1500].map(|n| Millicores(n).human()),
            ["1 core", "1.5 cores"]
        );
    }
}
