//! Parses Prometheus series selectors, such as `optimus_node_memory_bytes{node=~"db-.*"}`.
//!
//! The grammar is that of instant vector selectors, without `offset` and `@`.

use regex::Regex;

/// Maximum length of a selector in bytes.
pub const SELECTOR_MAX: usize = 4096;
/// Maximum number of matchers in a selector.
const MATCHERS_MAX: usize = 32;
/// Size limit for a compiled regular expression.
const REGEX_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid selector `{selector}`: {why}")]
pub struct SelectorError {
    pub selector: String,
    pub why: String,
}

#[derive(Debug)]
enum Matcher {
    Equal(String),
    NotEqual(String),
    Matches(Regex),
    NotMatches(Regex),
}

/// A series selector. A series must satisfy every matcher.
#[derive(Debug)]
pub struct Selector {
    matchers: Vec<(String, Matcher)>,
}

/// The label that holds the metric's name.
const NAME: &str = "__name__";
/// The start of every compiled regular expression.
const REGEX_START: &str = "^(?s:";

impl Selector {
    pub fn parse(text: &str) -> Result<Selector, SelectorError> {
        let excerpt: String = text.chars().take(120).collect();
        let fail = |why: String| SelectorError {
            selector: excerpt.clone(),
            why,
        };
        if text.len() > SELECTOR_MAX {
            return Err(fail(format!("longer than {SELECTOR_MAX} bytes")));
        }
        let mut rest = Cursor(text.trim());
        let mut matchers = Vec::new();
        let name = rest.take_while(|c| c.is_ascii_alphanumeric() || c == '_' || c == ':');
        if !name.is_empty() {
            matchers.push((NAME.to_owned(), Matcher::Equal(name.to_owned())));
        }
        rest.skip_whitespace();
        if rest.eat("{") {
            loop {
                rest.skip_whitespace();
                if rest.eat("}") {
                    break;
                }
                let label = rest
                    .take_while(|c| c.is_ascii_alphanumeric() || c == '_')
                    .to_owned();
                if label.is_empty() {
                    return Err(fail(format!(
                        "a label was expected at `{}`",
                        rest.preview()
                    )));
                }
                rest.skip_whitespace();
                let Some(operator) = ["=~", "!~", "!=", "="].into_iter().find(|op| rest.eat(op))
                else {
                    return Err(fail(format!(
                        "=, !=, =~ or !~ was expected at `{}`",
                        rest.preview()
                    )));
                };
                rest.skip_whitespace();
                let value = rest.quoted().ok_or_else(|| {
                    fail(format!(
                        "a quoted value was expected at `{}`",
                        rest.preview()
                    ))
                })?;
                let regex = || {
                    // Anchored, as in Prometheus.
                    let built = regex::RegexBuilder::new(&format!("{REGEX_START}{value})$"))
                        .size_limit(REGEX_BYTES_MAX)
                        .build();
                    built.map_err(|error| {
                        fail(format!(
                            "invalid regular expression `{value}`: {}",
                            error.to_string().lines().last().unwrap_or_default()
                        ))
                    })
                };
                let matcher = match operator {
                    "=~" => Matcher::Matches(regex()?),
                    "!~" => Matcher::NotMatches(regex()?),
                    "!=" => Matcher::NotEqual(value),
                    _ => Matcher::Equal(value),
                };
                if matchers.len() >= MATCHERS_MAX {
                    return Err(fail(format!("more than {MATCHERS_MAX} matchers")));
                }
                matchers.push((label, matcher));
                rest.skip_whitespace();
                if !rest.eat(",") && !rest.0.starts_with('}') {
                    return Err(fail(format!(
                        "`,` or `}}` was expected at `{}`",
                        rest.preview()
                    )));
                }
            }
        }
        if !rest.0.trim().is_empty() {
            return Err(fail(format!(
                "unexpected trailing input at `{}`",
                rest.preview()
            )));
        }
        // Prometheus rejects these too, because they usually select everything by mistake.
        if !matchers.iter().any(|(_, matcher)| !matcher.matches("")) {
            return Err(fail(
                "at least one matcher must exclude an empty value".into(),
            ));
        }
        Ok(Selector { matchers })
    }

    /// Whether the selector matches a series with this name and these labels. A missing label counts as empty.
    pub fn matches(&self, name: &str, labels: &[(&str, &str)]) -> bool {
        self.matchers.iter().all(|(label, matcher)| {
            let value = if label == NAME {
                name
            } else {
                labels
                    .iter()
                    .find(|(l, _)| l == label)
                    .map_or("", |(_, v)| v)
            };
            matcher.matches(value)
        })
    }

    /// Whether a series with this name can match.
    pub fn allows_name(&self, name: &str) -> bool {
        self.allows_labels(&[(NAME, name)])
    }

    /// Whether a series that has these labels, among others, can match.
    pub fn allows_labels(&self, labels: &[(&str, &str)]) -> bool {
        self.matchers.iter().all(|(label, matcher)| {
            labels
                .iter()
                .all(|(name, value)| name != label || matcher.matches(value))
        })
    }

    /// Whether only names that start with `prefix` can match. It returns false if that is not evident.
    pub fn requires_name_prefix(&self, prefix: &str) -> bool {
        self.matchers
            .iter()
            .filter(|(label, _)| label == NAME)
            .any(|(_, matcher)| match matcher {
                Matcher::Equal(name) => name.starts_with(prefix),
                Matcher::Matches(regex) => {
                    let rest = regex
                        .as_str()
                        .strip_prefix(REGEX_START)
                        .and_then(|pattern| pattern.strip_prefix(prefix));
                    rest.is_some_and(|rest| {
                        !rest.starts_with(['?', '*', '{']) && !rest.contains(['|', '('])
                    })
                }
                Matcher::NotEqual(_) | Matcher::NotMatches(_) => false,
            })
    }
}

impl Matcher {
    fn matches(&self, value: &str) -> bool {
        match self {
            Matcher::Equal(wanted) => value == wanted,
            Matcher::NotEqual(other) => value != other,
            Matcher::Matches(regex) => regex.is_match(value),
            Matcher::NotMatches(regex) => !regex.is_match(value),
        }
    }
}

/// The unparsed remainder of the input.
struct Cursor<'a>(&'a str);

impl<'a> Cursor<'a> {
    fn skip_whitespace(&mut self) {
        self.0 = self.0.trim_start();
    }
    fn eat(&mut self, token: &str) -> bool {
        match self.0.strip_prefix(token) {
            Some(rest) => {
                self.0 = rest;
                true
            }
            None => false,
        }
    }
    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let end = self.0.find(|c| !predicate(c)).unwrap_or(self.0.len());
        let (token, rest) = self.0.split_at(end);
        self.0 = rest;
        token
    }
    fn preview(&self) -> String {
        self.0.chars().take(20).collect()
    }
    /// Parses a value in double or single quotes, with backslash escapes.
    fn quoted(&mut self) -> Option<String> {
        let quote = self.0.chars().next().filter(|c| matches!(c, '"' | '\''))?;
        let mut value = String::new();
        let mut chars = self.0.char_indices().skip(1);
        while let Some((at, c)) = chars.next() {
            match c {
                c if c == quote => {
                    self.0 = &self.0[at + 1..];
                    return Some(value);
                }
                '\\' => match chars.next()?.1 {
                    'n' => value.push('\n'),
                    't' => value.push('\t'),
                    c @ ('\\' | '"' | '\'') => value.push(c),
                    _ => return None,
                },
                c => value.push(c),
            }
        }
        None
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(selector: &str, name: &str, labels: &[(&str, &str)]) -> bool {
        Selector::parse(selector).unwrap().matches(name, labels)
    }

    #[test]
    fn selectors_match_as_in_prometheus() {
        let labels = [("node", "db-1"), ("project", "shop")];
        for (selector, expected) in [
            ("up", true),
            ("down", false),
            (r#"{__name__="up"}"#, true),
            (r#"{__name__=~"u.*"}"#, true),
            (r#"{__name__=~"u"}"#, false),
            (r#"up{node="db-1"}"#, true),
            (r#"up{ node = 'db-1' , project!="x" }"#, true),
            (r#"up{node!~"db-.+"}"#, false),
            (r#"up{zone=""}"#, true),
            (r#"up{zone!=""}"#, false),
            (r#"{node=~"db-1|db-2",}"#, true),
            (r#"up{project="sh\"op"}"#, false),
        ] {
            assert_eq!(matches(selector, "up", &labels), expected, "{selector}");
        }
    }

    #[test]
    fn name_prefix_is_required_only_if_every_match_has_it() {
        let is_required = |text: &str| {
            Selector::parse(text)
                .unwrap()
                .requires_name_prefix("optimus_")
        };
        assert!(is_required("optimus_scrape_up") && is_required(r#"{__name__=~"optimus_.*"}"#));
        for text in [
            "orders",
            r#"{__name__=~"optimus_.*|orders"}"#,
            r#"{__name__=~"optimus_?x"}"#,
            r#"{workload="optimus_"}"#,
        ] {
            assert!(!is_required(text), "{text}");
        }
    }

    #[test]
    fn invalid_selector_error_shows_the_position() {
        for (selector, why) in [
            ("", "exclude an empty value"),
            ("{}", "exclude an empty value"),
            (r#"{node=~".*"}"#, "exclude an empty value"),
            ("up{", "a label was expected"),
            ("up{node}", "was expected at `}`"),
            ("up{node=db}", "a quoted value was expected at `db}`"),
            (r#"up{node="db"#, "a quoted value"),
            (r#"up{node="db" x}"#, "`,` or `}`"),
            (r#"up{node=~"("}"#, "invalid regular expression"),
            ("up[5m]", "unexpected trailing input at `[5m]`"),
        ] {
            let error = Selector::parse(selector).unwrap_err().to_string();
            assert!(error.contains(why), "{selector}: {error}");
        }
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_text_does_not_panic(text in ".{0,80}") {
            let _ = Selector::parse(&text);
        }

        #[test]
        fn any_escaped_value_round_trips(value in "[^\\r]{1,20}") {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let selector = format!("up{{node=\"{escaped}\"}}");
            prop_assert!(matches(&selector, "up", &[("node", &value)]));
        }
    }
}
