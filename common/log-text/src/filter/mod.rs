//! The query language of log searches.

mod field;
mod pattern;
mod prefilter;
mod query;

use regex::Regex;

use crate::{Kind, Level, ParseLevelError};
use field::FieldTest;
use prefilter::Prefilter;
pub use query::quote;

/// Bounds on a query, which is user input.
const QUERY_BYTES_MAX: usize = 4096;
const TERMS_MAX: usize = 32;

/// A mistake in a query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("the query is longer than {QUERY_BYTES_MAX} bytes")]
    TooLong,
    #[error("the query has more than {TERMS_MAX} terms")]
    TooManyTerms,
    #[error("search term `{term}` has no closing quote")]
    UnclosedQuote { term: String },
    #[error("search term `{term}` has no value; write @field:value, or @field:* for any value")]
    MissingValue { term: String },
    #[error("search term `{term}` must compare with a number, as in @duration_ms:>500")]
    NotANumber { term: String },
    #[error("search term `{term}`: {source}")]
    Level {
        term: String,
        source: ParseLevelError,
    },
    #[error("invalid regular expression `{pattern}`: {reason}")]
    Regex { pattern: String, reason: String },
}

/// A set of conditions that a line must all meet. The default matches every line.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    terms: Vec<Term>,
    min_level: Option<Level>,
    prefilter: Prefilter,
}

#[derive(Debug, Clone)]
struct Term {
    negated: bool,
    test: Test,
}

#[derive(Debug, Clone)]
enum Test {
    /// A word, a phrase or a regular expression.
    Text(Regex),
    Field(FieldTest),
    Level(Level),
    /// The ID of a request.
    Request(String),
    /// Terms that were joined with `OR`.
    Any(Vec<Term>),
}

/// Returns whether `text` has `id` as a whole, and not as a part of a longer ID.
fn mentions(text: &str, id: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_');
    text.match_indices(id).any(|(at, _)| {
        let before = &text[..at];
        let after = &text[at + id.len()..];
        let colour = before.strip_suffix('m').unwrap_or_default();
        let follows_colour = colour
            .trim_end_matches(|c: char| c.is_ascii_digit() || c == ';')
            .ends_with("\x1b[");
        let continues = after
            .strip_prefix('.')
            .unwrap_or(after)
            .starts_with(is_part);
        (follows_colour || !before.ends_with(is_part)) && !continues
    })
}

/// Returns the rest of a query that starts with the operator `OR`.
fn after_or(query: &str) -> Option<&str> {
    let rest = query
        .strip_prefix("OR")?
        .strip_prefix(char::is_whitespace)?;
    Some(rest.trim_start()).filter(|rest| !rest.is_empty())
}

impl Term {
    fn new(negated: bool, condition: &query::Condition<'_>) -> Result<Self, FilterError> {
        let test = match condition {
            query::Condition::Level(level) => Test::Level(*level),
            query::Condition::Phrase(phrase) => Test::Text(pattern::compile_phrase(phrase)?),
            query::Condition::Regex(source) => Test::Text(pattern::compile(source)?),
            query::Condition::Field(test) => Test::Field(test.clone()),
            query::Condition::Request(id) => Test::Request(id.clone()),
        };
        Ok(Term { negated, test })
    }

    fn matches(&self, kind: Kind, text: &str) -> bool {
        let holds = match &self.test {
            Test::Text(regex) => regex.is_match(text),
            Test::Field(test) => test.matches(kind, text),
            Test::Level(level) => kind.level(text) >= Some(*level),
            Test::Request(id) if kind == Kind::Output => mentions(text, id),
            Test::Request(id) => {
                crate::access::parse(text).is_some_and(|request| request.request_id == Some(id))
            }
            Test::Any(choices) => choices.iter().any(|term| term.matches(kind, text)),
        };
        holds != self.negated
    }
}

impl Filter {
    /// Parses a query: a list of terms that must all match.
    ///
    /// | term | matches |
    /// |---|---|
    /// | `word`, `"a phrase"` | a substring, in any case |
    /// | `/regex/` | a case-sensitive regular expression |
    /// | `@field:value`, `@field:"a value"` | a field with exactly this value; `*` is a wildcard outside quotes |
    /// | `@field:>500`, also `>=`, `<`, `<=` | a numeric field |
    /// | `@status:5xx` | a field from 500 to 599 |
    /// | `@level:warn` | this level or a worse one |
    /// | `@request:ID` | the request with this ID, and the output that has the ID as a whole word |
    /// | `-term` | the lines that `term` does not match |
    /// | `term OR term` | the lines that either term matches |
    ///
    /// # Errors
    /// Returns the first invalid term, or the bound that the query exceeds.
    pub fn parse(query: &str) -> Result<Self, FilterError> {
        if query.len() > QUERY_BYTES_MAX {
            return Err(FilterError::TooLong);
        }
        let mut filter = Self::default();
        let mut rest = query.trim_start();
        while !rest.is_empty() {
            let (term, after) = query::next_term(rest)?;
            rest = after.trim_start();
            if after_or(rest).is_none() {
                filter = filter.and(term.negated, term.condition)?;
                continue;
            }
            let mut choices = vec![Term::new(term.negated, &term.condition)?];
            while let Some(next) = after_or(rest) {
                let (term, after) = query::next_term(next)?;
                if filter.term_count() + choices.len() >= TERMS_MAX {
                    return Err(FilterError::TooManyTerms);
                }
                choices.push(Term::new(term.negated, &term.condition)?);
                rest = after.trim_start();
            }
            filter.terms.push(Term {
                negated: false,
                test: Test::Any(choices),
            });
        }
        Ok(filter)
    }

    /// Also requires a match of a case-sensitive regular expression.
    ///
    /// # Errors
    /// Fails if the expression is invalid or too large, or if the filter has too many terms.
    pub fn and_regex(self, pattern: &str) -> Result<Self, FilterError> {
        self.and(false, query::Condition::Regex(pattern))
    }

    /// Also requires `level` or a worse one. Lines without a level no longer match.
    #[must_use]
    pub fn and_level(mut self, level: Level) -> Self {
        self.min_level = self.min_level.max(Some(level));
        self
    }

    fn and(mut self, negated: bool, condition: query::Condition<'_>) -> Result<Self, FilterError> {
        if self.term_count() >= TERMS_MAX {
            return Err(FilterError::TooManyTerms);
        }
        if let (query::Condition::Level(level), false) = (&condition, negated) {
            return Ok(self.and_level(*level));
        }
        self.terms.push(Term::new(negated, &condition)?);
        if !negated {
            self.prefilter.require(&condition);
        }
        // Text tests are cheaper than parsing the line, so they run first.
        self.terms
            .sort_by_key(|term| !matches!(term.test, Test::Text(_)));
        Ok(self)
    }

    /// Returns the lowest level that a matching line can have, if the filter requires a level.
    pub fn min_level(&self) -> Option<Level> {
        self.min_level
    }

    /// Returns whether the filter has no conditions.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty() && self.min_level.is_none()
    }

    pub fn matches(&self, kind: Kind, text: &str) -> bool {
        self.terms.iter().all(|term| term.matches(kind, text))
            && (self.min_level).is_none_or(|level| kind.level(text) >= Some(level))
    }

    fn term_count(&self) -> usize {
        let count = |term: &Term| match &term.test {
            Test::Any(choices) => choices.len(),
            _ => 1,
        };
        self.terms.iter().map(count).sum()
    }

    /// Returns an offset inside the next line of `block` that may match, or `None` if no further line can match.
    ///
    /// `block` holds stored lines (`<unix_ms> <O|E> text\n`), and `from` is the start of one. The offset is at least `from`, and a
    /// line includes its newline. No line is skipped whose text, decoded lossily, satisfies [`Self::matches`].
    pub fn next_candidate(&self, block: &[u8], from: usize) -> Option<usize> {
        self.prefilter.next_candidate(block, from)
    }
}
