//! Splits scenario text into lines and tokens, and matches lines against step patterns.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, anyhow, ensure};

/// The heading that a line appears under.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Given,
    When,
    Then,
}

impl Section {
    pub fn from_heading(line: &str) -> Option<Self> {
        match line {
            "given" => Some(Section::Given),
            "when" => Some(Section::When),
            "then" => Some(Section::Then),
            _ => None,
        }
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Section::Given => "given",
            Section::When => "when",
            Section::Then => "then",
        })
    }
}

/// Returns the non-empty lines with their numbers, with comments removed.
pub fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines()
        .enumerate()
        .map(|(n, line)| (n + 1, without_comment(line).trim()))
        .filter(|(_, line)| !line.is_empty())
}

/// Returns the file's first comment, which is its title.
pub fn title(text: &str) -> Option<&str> {
    text.lines()
        .find_map(|line| line.trim().strip_prefix('#'))
        .map(str::trim)
}

fn without_comment(line: &str) -> &str {
    let mut quoted = false;
    for (at, c) in line.char_indices() {
        match c {
            '"' => quoted = !quoted,
            '#' if !quoted => return &line[..at],
            _ => {}
        }
    }
    line
}

/// One token of a line. Quotes protect spaces, so `constraint="arch = amd64"` is one token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub text: String,
    /// Whether the token starts with a quote.
    pub quoted: bool,
}

pub fn tokens(line: &str) -> anyhow::Result<Vec<Token>> {
    let mut tokens = vec![];
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let mut token = Token {
            text: String::new(),
            quoted: rest.starts_with('"'),
        };
        let mut inside = false;
        let mut end = rest.len();
        for (at, c) in rest.char_indices() {
            match c {
                '"' => inside = !inside,
                c if c.is_whitespace() && !inside => {
                    end = at;
                    break;
                }
                c => token.text.push(c),
            }
        }
        ensure!(!inside, "the quote does not end");
        tokens.push(token);
        rest = rest[end..].trim_start();
    }
    Ok(tokens)
}

/// The arguments of a step, by their placeholder names in the pattern.
#[derive(Debug, Default)]
pub struct Args {
    values: Vec<(&'static str, String)>,
    rest: Vec<String>,
}

impl Args {
    pub fn get(&self, name: &str) -> anyhow::Result<&str> {
        let found = self.values.iter().find(|(n, _)| *n == name);
        found
            .map(|(_, value)| value.as_str())
            .with_context(|| format!("the sentence has no {name}"))
    }
    pub fn parse<T: FromStr<Err: fmt::Display>>(&self, name: &str) -> anyhow::Result<T> {
        let value = self.get(name)?;
        value.parse().map_err(|e| anyhow!("`{value}`: {e}"))
    }
    /// The tokens matched by a trailing `...` placeholder.
    pub fn rest(&self) -> &[String] {
        &self.rest
    }
    /// Parses the trailing tokens as `key=value` pairs.
    pub fn settings(&self) -> anyhow::Result<Vec<(&str, &str)>> {
        self.rest
            .iter()
            .map(|setting| {
                setting
                    .split_once('=')
                    .with_context(|| format!("`{setting}`: a setting is written key=value"))
            })
            .collect()
    }
}

/// Matches a line against a pattern. Returns the number of matched literal words and the arguments.
///
/// In a pattern, lower-case words are literals, UPPER-CASE words match any token, and `"TEXT"` matches a quoted token.
/// A last word ending in `...` matches all remaining tokens, possibly none.
pub fn matches(pattern: &'static str, line: &[Token]) -> Option<(usize, Args)> {
    let mut args = Args::default();
    let mut literal = 0;
    let mut remaining = line.iter();
    for part in pattern.split_whitespace() {
        if part.ends_with("...") {
            args.rest = remaining.map(|t| t.text.clone()).collect();
            return Some((literal, args));
        }
        let token = remaining.next()?;
        if let Some(name) = part.strip_prefix('"') {
            if !token.quoted {
                return None;
            }
            args.values
                .push((name.trim_end_matches('"'), token.text.clone()));
        } else if part.chars().all(|c| c.is_ascii_uppercase() || c == '-') {
            args.values.push((part, token.text.clone()));
        } else if part == token.text && !token.quoted {
            literal += 1;
        } else {
            return None;
        }
    }
    remaining.next().is_none().then_some((literal, args))
}

/// A failed comparison in a check step.
#[derive(Debug, thiserror::Error)]
#[error("found `{found}`, expected {}`{expected}`", if *.contained { "it to say " } else { "" })]
pub struct Mismatch {
    pub found: String,
    pub expected: String,
    /// Whether `found` only had to contain `expected`, rather than equal it.
    pub contained: bool,
}

pub fn expect_eq(found: &str, expected: &str) -> anyhow::Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(Mismatch {
        found: found.into(),
        expected: expected.into(),
        contained: false,
    }
    .into())
}

pub fn expect_contains(found: &str, expected: &str) -> anyhow::Result<()> {
    if found.contains(expected) {
        return Ok(());
    }
    Err(Mismatch {
        found: found.into(),
        expected: expected.into(),
        contained: true,
    }
    .into())
}
