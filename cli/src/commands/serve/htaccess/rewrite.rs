//! Evaluates rewrite rules. The first rule that changes the URL ends the pass, and the caller starts the next one.

use std::collections::BTreeMap;
use std::path::Path;

use fancy_regex::Regex;
use percent_encoding::utf8_percent_encode;

use super::syntax::{self, Line};
use super::template::{self, Context, Groups, INVALID_IN_URL};
use super::{Subject, Verdict};

pub(super) struct Rule {
    pattern: Test,
    /// All groups must hold, and one condition is enough for a group.
    conditions: Vec<Vec<Condition>>,
    effect: Effect,
    line: Line,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Deny,
    Rewrite,
    Redirect(u16),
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
    IsLink,
    Unknown,
}

/// Returns the values of the flags that have one of these names. A flag without a value has an empty one.
fn flag_values<'a>(line: &'a Line, names: &[&str]) -> Vec<&'a str> {
    let list = line.argument(2).trim_matches(['[', ']']).split(',');
    list.map(|flag| flag.split_once('=').unwrap_or((flag, "")))
        .filter(|(name, _)| {
            names
                .iter()
                .any(|known| name.trim().eq_ignore_ascii_case(known))
        })
        .map(|(_, value)| value)
        .collect()
}

fn has_flag(line: &Line, names: &[&str]) -> bool {
    !flag_values(line, names).is_empty()
}

/// Converts a status, which is a number or one of Apache's names.
pub(super) fn status(text: &str) -> Option<u16> {
    match text.to_ascii_lowercase().as_str() {
        "permanent" => Some(301),
        "temp" => Some(302),
        "seeother" => Some(303),
        "gone" => Some(410),
        number => number.parse().ok(),
    }
}

impl Effect {
    fn of(line: &Line) -> Effect {
        let redirect = flag_values(line, &["r", "redirect"]).pop();
        let redirect = redirect.map(|text| status(text).unwrap_or(302));
        let skipped = flag_values(line, &["s", "skip"]).pop();
        let has_target = line.argument(1) != "-";
        match redirect {
            _ if has_flag(line, &["f", "forbidden", "g", "gone"]) => Effect::Deny,
            Some(400..) => Effect::Deny,
            Some(code) if has_target => Effect::Redirect(code),
            None if has_target => Effect::Rewrite,
            _ if has_flag(line, &["l", "last", "end"]) => Effect::Skip(usize::MAX),
            _ => Effect::Skip(skipped.and_then(|count| count.parse().ok()).unwrap_or(0)),
        }
    }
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
        Rule {
            pattern: Test::new(line.argument(0), &line),
            conditions: groups,
            effect: Effect::of(&line),
            line,
        }
    }

    /// Returns whether the rule applies, or `None` if that cannot be evaluated.
    fn applies(&self, path: &str, context: &mut Context<'_>) -> Option<bool> {
        context.rule = Groups::default();
        context.condition = Groups::default();
        context.is_strict = self.effect == Effect::Deny;
        let matches = self.pattern.holds(path, true, &mut context.rule);
        let groups = self
            .conditions
            .iter()
            .map(|group| decide(group.iter().map(|condition| condition.holds(context)), true));
        decide([matches].into_iter().chain(groups), false)
    }

    /// Returns the verdict of a rule that changes the URL, or `None` if it cannot be followed. A relative target is
    /// below `dir`.
    fn follow(&self, dir: &str, context: &Context<'_>) -> Option<Verdict> {
        let subject = context.subject;
        let target = context.expand(self.line.argument(1), true)?;
        let keeps_query = !has_flag(&self.line, &["qsd", "qsdiscard"]);
        let old_query = if keeps_query { subject.query } else { "" };
        let appends_query = has_flag(&self.line, &["qsa", "qsappend"]) && !old_query.is_empty();
        let (path, query) = match target.split_once('?') {
            Some((path, query)) if appends_query => (path, format!("{query}&{old_query}")),
            Some((path, query)) => (path, query.to_owned()),
            None => (target.as_str(), old_query.to_owned()),
        };
        let root = template::encode(&format!("{}/", subject.root.display()));
        let is_external = path.starts_with("http://") || path.starts_with("https://");
        let path = match path.strip_prefix(root.as_str()) {
            _ if is_external => path.to_owned(),
            Some(below) if self.line.argument(1).starts_with("%{") => {
                format!("/{}", below.trim_start_matches('/'))
            }
            // A second leading slash would name another host.
            _ if path.starts_with('/') => format!("/{}", path.trim_start_matches('/')),
            _ => format!("{}{path}", template::encode(dir)),
        };
        let code = match self.effect {
            _ if has_flag(&self.line, &["p", "proxy"]) => return None,
            Effect::Redirect(code) => code,
            _ if is_external => 302,
            _ => {
                let is_final = has_flag(&self.line, &["end"]);
                return Some(Verdict::Rewrite {
                    path,
                    query,
                    is_final,
                });
            }
        };
        let separator = if query.is_empty() { "" } else { "?" };
        let location = format!("{path}{separator}{query}");
        let location = utf8_percent_encode(&location, INVALID_IN_URL).to_string();
        Some(Verdict::Redirect(code, location))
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

/// Evaluates the rules of the file in `dir`, whose patterns are matched against `path`.
pub(super) fn evaluate(rules: &[Rule], dir: &str, path: &str, subject: &Subject<'_>) -> Verdict {
    let mut context = Context {
        subject,
        rule: Groups::default(),
        condition: Groups::default(),
        env: BTreeMap::new(),
        is_strict: false,
    };
    let mut rules = rules.iter();
    while let Some(rule) = rules.next() {
        match rule.applies(path, &mut context) {
            Some(true) => {}
            None if rule.effect == Effect::Deny => return Verdict::unsupported(dir, &rule.line),
            _ => continue,
        }
        for assignment in flag_values(&rule.line, &["e", "env"]) {
            let (name, value) = assignment.split_once(':').unwrap_or((assignment, ""));
            let value = context.expand(value, true).unwrap_or_default();
            context.env.insert(name.to_owned(), value);
        }
        match rule.effect {
            Effect::Deny => return Verdict::Denied,
            Effect::Skip(0) => {}
            Effect::Skip(count) => _ = rules.nth(count - 1),
            Effect::Rewrite | Effect::Redirect(_) => {
                let verdict = rule.follow(dir, &context);
                return verdict.unwrap_or_else(|| Verdict::unsupported(dir, &rule.line));
            }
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
            "-l" | "-L" | "-h" => test.kind = TestKind::IsLink,
            _ if pattern.starts_with('=') => {
                test.kind = TestKind::Equals(pattern[1..].replace("\"\"", ""));
            }
            _ if pattern.starts_with(['-', '<', '>']) => test.kind = TestKind::Unknown,
            _ => {}
        }
        Condition {
            template: line.argument(0).to_owned(),
            test,
        }
    }

    fn holds(&self, context: &mut Context<'_>) -> Option<bool> {
        let text = context.expand(&self.template, false)?;
        let is_decoded = template::is_decoded(&self.template);
        self.test.holds(&text, is_decoded, &mut context.condition)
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

    /// Tests a text. A regular expression that matches it replaces `groups`.
    fn holds(&self, text: &str, is_decoded: bool, groups: &mut Groups) -> Option<bool> {
        let holds = match &self.kind {
            TestKind::Matches(regex) => {
                let found = regex.captures(text).ok()?;
                if let Some(found) = &found {
                    let texts = found
                        .iter()
                        .map(|group| group.map_or("", |group| group.as_str()));
                    let texts = texts.map(str::to_owned).collect();
                    *groups = Groups { texts, is_decoded };
                }
                found.is_some()
            }
            TestKind::Equals(expected) => text.eq_ignore_ascii_case(expected),
            TestKind::IsFile => Path::new(text).is_file(),
            TestKind::IsDirectory => Path::new(text).is_dir(),
            TestKind::IsLink => Path::new(text).is_symlink(),
            TestKind::Unknown => return None,
        };
        Some(holds != self.is_negated)
    }
}
