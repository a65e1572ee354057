//! Filter expressions in AIP-160 syntax, for the `filter=` parameter of lists and for webhooks.
//!
//! ```text
//!   phase = "degraded" AND (replicas_ready < 3 OR NOT spec.labels.team = "web") AND name = "web-*"
//! ```
//! The comparison operators are `=  !=  <  <=  >  >=`. `:` tests whether a list or string contains a value, and `:*`
//! whether a field is set. `AND`, `OR` and `NOT` must be spelled out. As in AIP-160, `OR` binds tighter than `AND`.

use std::cmp::Ordering;

use serde_json::Value;

/// Limits on a filter's length, number of comparisons and nesting depth.
pub const FILTER_MAX: usize = 2048;
const TERMS_MAX: usize = 50;
const DEPTH_MAX: usize = 10;

/// A parsed filter expression.
#[derive(Debug, Clone, PartialEq)]
pub enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    Compare {
        field: Vec<String>,
        op: Op,
        value: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Has,
}

#[derive(Debug, Clone, PartialEq)]
enum Token {
    Word(String),
    Quoted(String),
    Op(Op),
    Open,
    Close,
}

impl Filter {
    /// # Errors
    /// Returns a human-readable message if `text` is not a valid filter.
    pub fn parse(text: &str) -> Result<Filter, String> {
        if text.len() > FILTER_MAX {
            return Err(format!("the filter is longer than {FILTER_MAX} bytes"));
        }
        let tokens = tokenize(text)?;
        let mut parser = Parser {
            tokens: &tokens,
            terms: 0,
        };
        let filter = parser.parse_and(0)?;
        match parser.tokens.first() {
            None => Ok(filter),
            Some(token) => Err(format!(
                "unexpected {}; join terms with AND or OR",
                describe_token(token)
            )),
        }
    }

    /// Returns every field path that the filter refers to.
    pub fn fields(&self) -> Vec<&[String]> {
        match self {
            Filter::All(parts) | Filter::Any(parts) => {
                parts.iter().flat_map(Filter::fields).collect()
            }
            Filter::Not(part) => part.fields(),
            Filter::Compare { field, .. } => vec![field],
        }
    }

    /// Like [`Filter::fields`], for rewriting the paths.
    pub fn fields_mut(&mut self) -> Vec<&mut Vec<String>> {
        match self {
            Filter::All(parts) | Filter::Any(parts) => {
                parts.iter_mut().flat_map(Filter::fields_mut).collect()
            }
            Filter::Not(part) => part.fields_mut(),
            Filter::Compare { field, .. } => vec![field],
        }
    }

    /// Returns the terms joined by `AND` that use only `fields`. Every item that matches the filter matches these too.
    pub fn necessary_terms(&self, fields: &[&str]) -> Vec<&Filter> {
        match self {
            Filter::All(parts) => parts
                .iter()
                .flat_map(|part| part.necessary_terms(fields))
                .collect(),
            term if term
                .fields()
                .iter()
                .all(|path| fields.contains(&&*path.join("."))) =>
            {
                vec![term]
            }
            _ => Vec::new(),
        }
    }

    pub fn matches(&self, item: &Value) -> bool {
        match self {
            Filter::All(parts) => parts.iter().all(|part| part.matches(item)),
            Filter::Any(parts) => parts.iter().any(|part| part.matches(item)),
            Filter::Not(part) => !part.matches(item),
            // `!=` holds if none of the values is equal, including when there is no value.
            Filter::Compare {
                field,
                op: Op::NotEqual,
                value,
            } => !any_at_path(item, field, &mut |found| compare(found, Op::Equal, value)),
            Filter::Compare { field, op, value } => {
                any_at_path(item, field, &mut |found| compare(found, *op, value))
            }
        }
    }
}

/// Returns whether `test` holds for the value at `path`. For a list, one matching item is enough.
fn any_at_path(item: &Value, path: &[String], test: &mut dyn FnMut(&Value) -> bool) -> bool {
    match (item, path) {
        (Value::Array(items), _) if !items.is_empty() => {
            items.iter().any(|item| any_at_path(item, path, test))
        }
        (Value::Null, _) => false,
        (Value::Object(map), [first, rest @ ..]) => map
            .get(first)
            .is_some_and(|value| any_at_path(value, rest, test)),
        (_, []) => test(item),
        _ => false,
    }
}

fn compare(found: &Value, op: Op, value: &str) -> bool {
    if op == Op::Has {
        return match found {
            _ if value == "*" => true,
            Value::Object(map) => map.contains_key(value),
            Value::String(text) => text.contains(value),
            other => compare(other, Op::Equal, value),
        };
    }
    let order = match found {
        Value::String(text) if op == Op::Equal && value.contains('*') => {
            return glob_match(text, value);
        }
        Value::String(text) => text.as_str().cmp(value),
        Value::Bool(flag) => match value.parse::<bool>() {
            Ok(value) => flag.cmp(&value),
            Err(_) => return false,
        },
        Value::Number(number) => match (number.as_f64(), value.parse::<f64>()) {
            (Some(number), Ok(value)) => number.partial_cmp(&value).unwrap_or(Ordering::Less),
            _ => return false,
        },
        _ => return false,
    };
    match op {
        Op::Equal => order.is_eq(),
        Op::NotEqual => order.is_ne(),
        Op::Less => order.is_lt(),
        Op::LessOrEqual => order.is_le(),
        Op::Greater => order.is_gt(),
        Op::GreaterOrEqual => order.is_ge(),
        Op::Has => false, // handled above
    }
}

/// Matches `text` against a pattern with `*` wildcards. Each part is searched for once, starting where the previous
/// part ended.
fn glob_match(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = text.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let mut parts: Vec<&str> = parts.collect();
    let last = parts.pop().unwrap_or_default();
    for part in parts {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

struct Parser<'a> {
    tokens: &'a [Token],
    terms: usize,
}

impl Parser<'_> {
    fn is_word(&self, word: &str) -> bool {
        matches!(self.tokens.first(), Some(Token::Word(found)) if found == word)
    }

    fn parse_and(&mut self, depth: usize) -> Result<Filter, String> {
        let mut parts = vec![self.parse_or(depth)?];
        while self.is_word("AND") {
            self.tokens = &self.tokens[1..];
            parts.push(self.parse_or(depth)?);
        }
        Ok(if parts.len() == 1 {
            parts.remove(0)
        } else {
            Filter::All(parts)
        })
    }

    fn parse_or(&mut self, depth: usize) -> Result<Filter, String> {
        let mut parts = vec![self.parse_term(depth)?];
        while self.is_word("OR") {
            self.tokens = &self.tokens[1..];
            parts.push(self.parse_term(depth)?);
        }
        Ok(if parts.len() == 1 {
            parts.remove(0)
        } else {
            Filter::Any(parts)
        })
    }

    fn parse_term(&mut self, depth: usize) -> Result<Filter, String> {
        if depth > DEPTH_MAX {
            return Err(format!(
                "parentheses are nested more than {DEPTH_MAX} levels deep"
            ));
        }
        match self.tokens {
            [Token::Word(not), rest @ ..] if not == "NOT" => {
                self.tokens = rest;
                Ok(Filter::Not(Box::new(self.parse_term(depth + 1)?)))
            }
            [Token::Open, rest @ ..] => {
                self.tokens = rest;
                let inner = self.parse_and(depth + 1)?;
                match self.tokens {
                    [Token::Close, rest @ ..] => self.tokens = rest,
                    _ => return Err("unclosed parenthesis".into()),
                }
                Ok(inner)
            }
            [
                Token::Word(field),
                Token::Op(op),
                Token::Word(value) | Token::Quoted(value),
                rest @ ..,
            ] => {
                self.tokens = rest;
                self.terms += 1;
                if self.terms > TERMS_MAX {
                    return Err(format!("the filter has more than {TERMS_MAX} comparisons"));
                }
                // The CLI prints the event kinds `copy_*` as `replica_*`, and users copy those names into filters.
                let value = match value.strip_prefix("replica_") {
                    Some(suffix) if field == "kind" => format!("copy_{suffix}"),
                    _ => value.clone(),
                };
                Ok(Filter::Compare {
                    field: parse_path(field)?,
                    op: *op,
                    value,
                })
            }
            [] => Err("expected a term at the end of the filter".into()),
            [token, ..] => Err(format!(
                "expected `field = value` at {}",
                describe_token(token)
            )),
        }
    }
}

/// Splits a field path such as `spec.labels.team` into its names.
pub fn parse_path(text: &str) -> Result<Vec<String>, String> {
    let names: Vec<String> = text.split('.').map(str::to_owned).collect();
    if names.iter().any(String::is_empty) {
        return Err(format!(
            "`{}` is not a valid field name",
            text.chars().take(40).collect::<String>()
        ));
    }
    Ok(names)
}

fn describe_token(token: &Token) -> String {
    match token {
        Token::Word(text) | Token::Quoted(text) => {
            format!("`{}`", text.chars().take(40).collect::<String>())
        }
        Token::Op(_) => "comparison operator".into(),
        Token::Open => "`(`".into(),
        Token::Close => "`)`".into(),
    }
}

fn tokenize(text: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(&c) = chars.peek() {
        let token = match c {
            _ if c.is_whitespace() => {
                chars.next();
                continue;
            }
            '(' | ')' => {
                chars.next();
                if c == '(' { Token::Open } else { Token::Close }
            }
            '=' | '!' | '<' | '>' | ':' => {
                chars.next();
                let equal = c != '=' && c != ':' && chars.next_if_eq(&'=').is_some();
                Token::Op(match (c, equal) {
                    ('=', _) => Op::Equal,
                    ('!', true) => Op::NotEqual,
                    ('<', false) => Op::Less,
                    ('<', true) => Op::LessOrEqual,
                    ('>', false) => Op::Greater,
                    ('>', true) => Op::GreaterOrEqual,
                    (':', _) => Op::Has,
                    _ => return Err("`!` is not an operator; use `!=` or NOT".into()),
                })
            }
            '"' | '\'' => {
                chars.next();
                let mut quoted = String::new();
                loop {
                    match chars.next() {
                        Some(end) if end == c => break,
                        Some('\\') => quoted.extend(chars.next()),
                        Some(other) => quoted.push(other),
                        None => return Err("unclosed quote".into()),
                    }
                }
                Token::Quoted(quoted)
            }
            _ => {
                let mut word = String::new();
                while let Some(c) =
                    chars.next_if(|c| !c.is_whitespace() && !"()=!<>:\"'".contains(*c))
                {
                    word.push(c);
                }
                Token::Word(word)
            }
        };
        tokens.push(token);
    }
    Ok(tokens)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn item() -> Value {
        json!({"workload": "web-api", "phase": "degraded", "replicas_ready": 2, "restarts": 10, "stopped": false,
            "spec": {"labels": {"team": "web"}, "ports": [{"name": "http"}, {"name": "admin"}]}, "reason": null})
    }

    #[test]
    fn filters_match_expected_items() {
        for (filter, matches) in [
            ("phase = \"degraded\"", true),
            ("phase=ready", false),
            ("phase != ready AND replicas_ready < 3", true),
            ("restarts > 9", true),
            ("restarts > 9.5 AND restarts <= 10", true),
            ("workload = web-*", true),
            ("workload = *-api", true),
            ("workload = w*b*i", true),
            ("workload = w*x*i", false),
            ("workload = web", false),
            ("spec.labels.team = web", true),
            ("spec.labels:team", true),
            ("spec.labels:color", false),
            ("spec.ports.name = admin", true),
            ("spec.ports.name != admin", false),
            ("reason:*", false),
            ("NOT reason:*", true),
            ("stopped = false", true),
            // OR binds closer than AND.
            ("phase = x AND phase = degraded OR phase = degraded", false),
            ("(phase = x AND phase = y) OR phase = degraded", true),
            ("NOT (phase = x OR phase = degraded)", false),
            ("replicas_ready = two", false),
        ] {
            assert_eq!(
                Filter::parse(filter).unwrap().matches(&item()),
                matches,
                "{filter}"
            );
        }
    }

    #[test]
    fn event_kinds_match_under_both_names() {
        let event = json!({"kind": "copy_failed", "code": "replica_warning"});
        for filter in [
            "kind = copy_failed",
            "kind = replica_failed",
            "kind = replica_*",
            "code = replica_warning",
        ] {
            assert!(Filter::parse(filter).unwrap().matches(&event), "{filter}");
        }
    }

    #[test]
    fn necessary_terms_use_only_the_given_fields() {
        for (filter, expected) in [
            (
                "a = 1 AND (b = 2 OR c = 3) AND (NOT b = 4 AND c = 5)",
                vec!["a = 1", "NOT b = 4"],
            ),
            ("a = 1 OR b = 2", vec!["a = 1 OR b = 2"]),
            ("NOT (a = 1 AND c = 3)", vec![]),
            ("a.inner = 1", vec![]),
        ] {
            let expected: Vec<Filter> = expected
                .into_iter()
                .map(|term| Filter::parse(term).unwrap())
                .collect();
            assert_eq!(
                Filter::parse(filter).unwrap().necessary_terms(&["a", "b"]),
                expected.iter().collect::<Vec<_>>(),
                "{filter}"
            );
        }
    }

    #[test]
    fn parse_errors_name_the_problem() {
        let deep = format!("{}a=1{}", "(".repeat(50), ")".repeat(50));
        let many = vec!["a=1"; 60].join(" AND ");
        for (filter, expected) in [
            ("", "expected a term"),
            ("phase", "`field = value`"),
            ("phase = ", "`field = value`"),
            ("phase = a phase = b", "join terms with AND"),
            ("(phase = a", "unclosed parenthesis"),
            ("phase = \"a", "unclosed quote"),
            ("phase ! a", "use `!=`"),
            ("a..b = 1", "not a valid field name"),
            (deep.as_str(), "nested more than"),
            (many.as_str(), "more than 50"),
        ] {
            let error = Filter::parse(filter).unwrap_err();
            assert!(error.contains(expected), "{filter}: {error}");
        }
    }
}
