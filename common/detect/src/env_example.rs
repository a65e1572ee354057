//! Reads `.env.example`, which lists the variables that an application reads.
//!
//! Its values are public and meant for a developer's machine, so none becomes the value of a variable. They only show
//! what a variable is for.

use std::sync::LazyLock;

use regex::Regex;

use super::needs::{DatabaseNeed, KEY_LENGTH};
use super::tree::{MANIFEST_MAX, SourceTree};
use super::{Detected, notes, variables};

/// The usual names of the file, in order of precedence.
const FILES: [&str; 12] = [
    ".env.production.example",
    ".env.production.sample",
    ".env.example",
    ".env.sample",
    ".env.template",
    ".env.dist",
    ".env-example",
    ".env.local.example",
    "env.example",
    "env.sample",
    "example.env",
    "sample.env",
];
/// A file with more placeholders than this lists optional integrations, so they do not make a variable required.
const PLACEHOLDERS_MAX: usize = 10;
/// Words in the names of variables for monitoring, without which an application still works.
const MONITORING: [&str; 5] = ["SENTRY", "ANALYTICS", "POSTHOG", "DATADOG", "OTEL"];
/// Words in the names of variables for another database than the application's own.
const OTHER_DATABASES: [&str; 6] = ["TEST", "SHADOW", "REPLICA", "DEV", "LOCAL", "LEGACY"];

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

static ASSIGNMENT: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^(?:export\s+)?([A-Za-z_][\w.-]*)\s*(?:=\s*(.*))?$"));
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"(?i)^<.*>$|^your[-_ ]|^(?:change|replace)[-_ ]?(?:me|this|with)|[-_]here$|x{4}|\.\.\.$",
    )
});
static REQUIRED: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?i)\b(?:required|mandatory)\b"));
/// Matches a comment that limits the need for a variable to some cases.
static OPTIONAL: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?i)\b(?:optional\w*|only|if|when|unless|not|leave|required (?:for|to|by))\b")
});

/// A variable of an example file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Example {
    pub name: String,
    pub value: String,
    /// The comments above its group of lines, and beside it.
    comment: String,
}

/// Returns the variables of a file, and the numbers of the lines that are not understood.
pub(super) fn parse(text: &str) -> (Vec<Example>, Vec<usize>) {
    let mut examples = Vec::new();
    let mut invalid = Vec::new();
    let mut heading = String::new();
    let mut follows_comment = false;
    let mut lines = (1..).zip(text.lines().map(str::trim));
    while let Some((number, line)) = lines.next() {
        let is_comment = line.starts_with('#');
        if line.is_empty() || (is_comment && !follows_comment) {
            heading.clear();
        }
        follows_comment = is_comment;
        if is_comment || line.is_empty() {
            // Only the last lines of a long comment describe the variables.
            heading = format!("{line} {}", heading.chars().take(500).collect::<String>());
            continue;
        }
        let Some(found) = ASSIGNMENT.captures(line) else {
            invalid.push(number);
            continue;
        };
        let rest = found.get(2).map_or("", |rest| rest.as_str());
        let (value, beside) = match rest.chars().next() {
            Some(quote @ ('"' | '\'')) => rest[1..].split_once(quote).unwrap_or_else(|| {
                // The value continues until the closing quote.
                if !lines.any(|(_, line)| line.contains(quote)) {
                    invalid.push(number);
                }
                (&rest[1..], "")
            }),
            Some('#') => ("", rest),
            _ => rest.split_once(" #").unwrap_or((rest, "")),
        };
        examples.push(Example {
            name: found[1].to_owned(),
            value: value.trim().to_owned(),
            comment: format!("{heading} {beside}"),
        });
    }
    (examples, invalid)
}

/// Returns the name and the text of the example file.
pub(super) fn find(tree: &SourceTree<'_>) -> Option<(&'static str, String)> {
    let file = tree.first(&FILES)?;
    Some((file, tree.text_up_to(file, MANIFEST_MAX)?))
}

/// Records the databases, the secret keys and the required variables that the file shows.
pub(super) fn add_needs(tree: &SourceTree<'_>, found: &mut Detected) {
    let is_site = |run: &String| super::site::is_static_server(run);
    let mut commands = found.processes.iter().map(|process| process.run.as_ref());
    let Some((file, text)) = find(tree).filter(|_| !commands.all(|run| run.is_some_and(is_site)))
    else {
        return;
    };
    let (mut examples, invalid) = parse(&text);
    examples.retain(|Example { name, .. }| {
        variables::is_valid(name) && !found.has_default(name) && !found.env.contains_key(name)
    });
    let is_placeholder = |example: &Example| PLACEHOLDER.is_match(&example.value);
    let placeholders = examples.iter().filter(|one| is_placeholder(one));
    let placeholders = placeholders.filter(|one| !variables::is_secret_key(&one.name));
    let asks_for_placeholders = placeholders.count() <= PLACEHOLDERS_MAX;
    let needs = &mut found.needs;
    let mut unset = Vec::new();
    for example in &examples {
        let Example { name, value, .. } = example;
        let because = format!("{file} lists {name}");
        let is_monitoring = name.split('_').any(|word| MONITORING.contains(&word));
        let is_optional = OPTIONAL.is_match(&example.comment);
        let is_required = REQUIRED.is_match(&example.comment) && !is_optional;
        let is_other = name.split('_').any(|word| OTHER_DATABASES.contains(&word));
        let mut connected = needs.databases.iter().flat_map(|one| &one.env);
        if connected.any(|(known, _)| known == name) || needs.keys.contains_key(name) {
            continue;
        }
        if let Some(engine) = variables::database_engine(value) {
            if !is_other && !example.comment.to_lowercase().contains("optional") {
                let url = variables::database_url(value);
                needs.database(DatabaseNeed::new(engine, &[(name, &url)], because));
            }
        } else if variables::is_secret_key(name) {
            needs.secret_key(name, KEY_LENGTH, because);
        } else if is_required {
            needs.require(name, format!("{file} marks it as required"));
        } else if is_placeholder(example) && asks_for_placeholders && !is_optional && !is_monitoring
        {
            needs.require(name, format!("{file} has a placeholder for it"));
        } else if !needs.required.contains_key(name) {
            unset.push(name.clone());
        }
    }
    unset.splice(
        ..0,
        invalid.iter().map(|n| format!("line {n} (not NAME=value)")),
    );
    if !unset.is_empty() {
        let list = notes::list(&unset);
        (found.notes).push(format!("{file}: example values are not used: {list}"));
    }
}
