//! Splits a Dockerfile into parser directives and instructions.

use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;

/// A parser directive, such as `# syntax=docker/dockerfile:1`.
static DIRECTIVE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?i)^#\s*(syntax|escape|check)\s*=\s*(\S.*)$")
        .expect("the built-in regex is valid")
});
/// The word that opens a heredoc, such as `<<EOF` or `3<<-"EOF"`.
static HEREDOC: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^\d*<<(-?)([^<]*)$").expect("the built-in regex is valid"));

/// One instruction, with its continuation lines joined.
pub struct Instruction {
    /// The indexes of its lines, without the bodies of heredocs.
    pub lines: Range<usize>,
    /// The instruction's name in upper case.
    pub name: String,
    /// The leading words that start with `--`.
    pub flags: Vec<String>,
    /// The other words, with their quotes.
    pub words: Vec<String>,
    pub has_heredoc: bool,
}

/// Returns the name, in lower case, and the value of the directive on each of the first lines.
pub fn directives(lines: &[String]) -> Vec<(String, String)> {
    let found = lines
        .iter()
        .map_while(|line| DIRECTIVE.captures(line.trim()));
    found
        .map(|parts| (parts[1].to_ascii_lowercase(), parts[2].to_owned()))
        .collect()
}

pub fn instructions(lines: &[String]) -> Vec<Instruction> {
    let escape = if directives(lines)
        .iter()
        .any(|(name, value)| name == "escape" && value == "`")
    {
        '`'
    } else {
        '\\'
    };
    let mut found = Vec::new();
    let mut next = 0;
    while next < lines.len() {
        let mut text = String::new();
        let mut first = None;
        while let Some(line) = lines.get(next).map(|line| line.trim_end()) {
            next += 1;
            // Blank lines and comments do not end a continued instruction.
            if line.is_empty() || line.trim_start().starts_with('#') {
                continue;
            }
            first.get_or_insert(next - 1);
            text += line.strip_suffix(escape).unwrap_or(line);
            if !line.ends_with(escape) {
                break;
            }
        }
        let mut words = split_words(&text, escape).into_iter().peekable();
        let (Some(first), Some(name)) = (first, words.next()) else {
            continue;
        };
        let flags = std::iter::from_fn(|| words.next_if(|word| word.starts_with("--"))).collect();
        let name = name.to_ascii_uppercase();
        let words = words.collect::<Vec<_>>();
        let end = next;
        if matches!(name.as_str(), "RUN" | "COPY" | "ADD" | "ONBUILD") {
            next += heredoc_length(&words, &lines[end..]);
        }
        found.push(Instruction {
            lines: first..end,
            name,
            flags,
            words,
            has_heredoc: next > end,
        });
    }
    found
}

/// Counts the lines of `following` that belong to the heredocs opened by `words`. A `<<` whose terminator never
/// follows is something else, such as a shift in shell arithmetic.
fn heredoc_length(words: &[String], following: &[String]) -> usize {
    let mut length = 0;
    for (index, word) in words.iter().enumerate() {
        let Some(parts) = HEREDOC.captures(word) else {
            continue;
        };
        let quoted = if parts[2].is_empty() {
            words.get(index + 1).map_or("", String::as_str)
        } else {
            &parts[2]
        };
        let terminator = quoted.replace(['"', '\'', '\\'], "");
        let is_terminator = |line: &String| {
            let line = line.trim_end_matches(['\r', '\n']);
            !terminator.is_empty()
                && terminator
                    == if parts[1].is_empty() {
                        line
                    } else {
                        line.trim_start_matches('\t')
                    }
        };
        length += following[length..]
            .iter()
            .position(is_terminator)
            .map_or(0, |last| last + 1);
    }
    length
}

/// Splits at whitespace that is neither quoted nor escaped.
fn split_words(text: &str, escape: char) -> Vec<String> {
    let mut quote = None;
    let mut escaped = false;
    let is_separator = |c: char| {
        let is_literal = std::mem::take(&mut escaped);
        match quote {
            _ if is_literal => {}
            Some(open) if c == open => quote = None,
            None | Some('"') if c == escape => escaped = true,
            None if c == '"' || c == '\'' => quote = Some(c),
            None => return c.is_whitespace(),
            Some(_) => {}
        }
        false
    };
    text.split(is_separator)
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}
