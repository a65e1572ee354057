//! The rewrite rules that keep a file from a visitor: those that answer with an error, or pass the request to a script.
//! No URL is rewritten or redirected.

use std::path::Path;

use fancy_regex::Regex;

use super::syntax::{self, Line};
use super::{Subject, Verdict};

pub(super) struct Rule {
    pattern: Test,
    /// All groups must hold, and one condition is enough for a group.
    conditions: Vec<Vec<Condition>>,
    effect: Effect,
    line: Line,
}

enum Effect {
    Deny,
    PassToScript,
    /// Skips this many of the following rules.
    Skip(usize),
}

struct Condition {
    /// The text to test, with variables such as `%{REQUEST_URI}`.
    template: String,
    test: Test,
}

struct Test {
    kind: TestKind,
    is_negated: bool,
}

enum TestKind {
    Matches(Regex),
    Equals(String),
    IsFile,
    IsDirectory,
    Unknown,
}

/// Returns the flags of a rule or a condition, in lowercase.
fn flags(line: &Line) -> Vec<String> {
    let list = line.argument(2).trim_matches(['[', ']']).split(',');
    list.map(|flag| flag.trim().to_ascii_lowercase()).collect()
}

fn has_flag(line: &Line, names: &[&str]) -> bool {
    flags(line)
        .iter()
        .any(|flag| names.contains(&flag.as_str()))
}

fn flag_value(line: &Line, names: &[&str]) -> Option<String> {
    flags(line).iter().find_map(|flag| {
        let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
        names.contains(&name).then(|| value.to_owned())
    })
}

impl Rule {
    /// `is_conditional` means that the rule is in a section that cannot be evaluated.
    pub fn new(line: Line, conditions: &[Line], is_conditional: bool) -> Rule {
        let mut groups: Vec<Vec<Condition>> = conditions
            .chunk_by(|previous, _| has_flag(previous, &["or", "ornext"]))
            .map(|group| group.iter().map(Condition::new).collect())
            .collect();
        if is_conditional {
            let test = Test {
                kind: TestKind::Unknown,
                is_negated: false,
            };
            groups.push(vec![Condition {
                template: String::new(),
                test,
            }]);
        }
        let target = line.argument(1);
        let redirect = flag_value(&line, &["r", "redirect"]);
        let is_error = redirect
            .as_ref()
            .is_some_and(|status| status.starts_with(['4', '5']));
        let effect = if is_error || has_flag(&line, &["f", "forbidden", "g", "gone"]) {
            Effect::Deny
        } else if redirect.is_none() && target.contains(".php") && !target.contains("://") {
            Effect::PassToScript
        } else if target == "-" && has_flag(&line, &["l", "last", "end"]) {
            Effect::Skip(usize::MAX)
        } else {
            let count = flag_value(&line, &["s", "skip"]).and_then(|count| count.parse().ok());
            Effect::Skip(count.unwrap_or(0))
        };
        Rule {
            pattern: Test::new(line.argument(0), &line),
            conditions: groups,
            effect,
            line,
        }
    }

    /// Returns whether the rule applies, or `None` if that cannot be evaluated.
    fn applies(&self, relative_path: &str, subject: &Subject<'_>) -> Option<bool> {
        let groups = self.conditions.iter().map(|group| {
            let holds = |condition: &Condition| {
                condition.test.holds(&expand(&condition.template, subject)?)
            };
            decide(group.iter().map(holds), true)
        });
        decide(
            [self.pattern.holds(relative_path)]
                .into_iter()
                .chain(groups),
            false,
        )
    }
}

/// Returns `decisive` if a result has that value. Otherwise, an unknown result makes the whole unknown.
fn decide(results: impl Iterator<Item = Option<bool>>, decisive: bool) -> Option<bool> {
    let mut whole = Some(!decisive);
    for result in results {
        match result {
            Some(value) if value == decisive => return result,
            Some(_) => {}
            None => whole = None,
        }
    }
    whole
}

/// Evaluates the rules of the file in `dir`.
pub(super) fn evaluate(rules: &[Rule], dir: &str, subject: &Subject<'_>) -> Verdict {
    let relative_path = subject.path.strip_prefix(dir).unwrap_or_default();
    let mut rules = rules.iter();
    while let Some(rule) = rules.next() {
        match (&rule.effect, rule.applies(relative_path, subject)) {
            (Effect::Deny, Some(true)) => return Verdict::Denied,
            (Effect::Deny, None) => return Verdict::unsupported(dir, &rule.line),
            // Drupal rewrites its installer to itself, only to add a query.
            (Effect::PassToScript, _)
                if rule.line.argument(1).split('?').next() == Some(relative_path) => {}
            (Effect::PassToScript, Some(true)) => return Verdict::PassToScript(dir.to_owned()),
            (Effect::Skip(count @ 1..), Some(true)) => _ = rules.nth(count - 1),
            _ => {}
        }
    }
    Verdict::Granted
}

impl Condition {
    fn new(line: &Line) -> Condition {
        let mut test = Test::new(line.argument(1), line);
        let pattern = line.argument(1).trim_start_matches('!');
        match pattern {
            _ if line.argument(0).eq_ignore_ascii_case("expr") => test.kind = TestKind::Unknown,
            "-f" | "-F" | "-s" => test.kind = TestKind::IsFile,
            "-d" => test.kind = TestKind::IsDirectory,
            _ if pattern.starts_with('=') => {
                test.kind = TestKind::Equals(pattern[1..].replace("\"\"", ""))
            }
            _ if pattern.starts_with(['-', '<', '>']) => test.kind = TestKind::Unknown,
            _ => {}
        }
        Condition {
            template: line.argument(0).to_owned(),
            test,
        }
    }
}

impl Test {
    fn new(pattern: &str, line: &Line) -> Test {
        let positive = pattern.strip_prefix('!');
        let regex = syntax::regex(
            positive.unwrap_or(pattern),
            has_flag(line, &["nc", "nocase"]),
        );
        Test {
            kind: regex.map_or(TestKind::Unknown, TestKind::Matches),
            is_negated: positive.is_some(),
        }
    }

    fn holds(&self, text: &str) -> Option<bool> {
        let holds = match &self.kind {
            TestKind::Matches(regex) => regex.is_match(text).ok()?,
            TestKind::Equals(expected) => text.eq_ignore_ascii_case(expected),
            TestKind::IsFile => Path::new(text).is_file(),
            TestKind::IsDirectory => Path::new(text).is_dir(),
            TestKind::Unknown => return None,
        };
        Some(holds != self.is_negated)
    }
}

/// Replaces the variables in a template. Returns `None` for an unknown variable or a back-reference.
fn expand(template: &str, subject: &Subject<'_>) -> Option<String> {
    if template.contains('$') {
        return None;
    }
    let mut parts = template.split('%');
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (name, rest) = part.strip_prefix('{')?.split_once('}')?;
        text += &variable(name, subject)?;
        text += rest;
    }
    Some(text)
}

fn variable(name: &str, subject: &Subject<'_>) -> Option<String> {
    let head = subject.head;
    let header = |name: &str| {
        let value = head.headers.get(name.replace('_', "-"));
        value.map_or_else(String::new, |value| {
            String::from_utf8_lossy(value.as_bytes()).into_owned()
        })
    };
    Some(match name {
        "REQUEST_URI" => subject.path.to_owned(),
        "REQUEST_FILENAME" | "SCRIPT_FILENAME" => {
            format!("{}{}", subject.root.display(), subject.file)
        }
        "DOCUMENT_ROOT" => subject.root.display().to_string(),
        "REQUEST_METHOD" => head.method.to_string(),
        "QUERY_STRING" => head.uri.query().unwrap_or_default().to_owned(),
        "THE_REQUEST" => format!("{} {} HTTP/1.1", head.method, head.uri),
        "REMOTE_ADDR" | "REMOTE_HOST" => header("x-real-ip"),
        _ => header(name.strip_prefix("HTTP_").or(name.strip_prefix("HTTP:"))?),
    })
}
