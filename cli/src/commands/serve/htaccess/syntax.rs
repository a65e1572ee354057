//! Splits an `.htaccess` file into directives, and compiles their patterns.

use fancy_regex::Regex;

/// A directive, or the start or end of a section such as `<Files>`.
pub(super) struct Line {
    /// The name in lowercase. That of a section keeps its `<` or `</`.
    pub name: String,
    pub arguments: Vec<String>,
    pub text: String,
}

impl Line {
    /// Returns an argument, or an empty text if there are fewer.
    pub fn argument(&self, index: usize) -> &str {
        self.arguments.get(index).map_or("", String::as_str)
    }
}

pub(super) fn lines(text: &str) -> Vec<Line> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let text = text.replace("\\\n", "");
    let line = |text: &str| {
        let inner = match text.starts_with('<') {
            true => text.rsplit_once('>').map_or(text, |(inner, _)| inner),
            false => text,
        };
        let mut words = words(inner).into_iter();
        Some(Line {
            name: words.next()?.to_ascii_lowercase(),
            arguments: words.collect(),
            text: text.to_owned(),
        })
    };
    let lines = text.split(['\n', '\r']).map(str::trim);
    lines
        .filter(|text| !text.starts_with('#'))
        .filter_map(line)
        .collect()
}

/// Splits a line at spaces outside quotes. Backslashes are kept, because most arguments are regular expressions.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut chars = line.chars();
    while let Some(first) = chars.find(|c| !c.is_whitespace()) {
        let quote = Some(first).filter(|c| matches!(c, '"' | '\''));
        let is_end = |c: char| quote.map_or(c.is_whitespace(), |quote| c == quote);
        let mut word = String::new();
        let mut next = if quote.is_some() {
            chars.next()
        } else {
            Some(first)
        };
        while let Some(c) = next.filter(|c| !is_end(*c)) {
            match (c == '\\').then(|| chars.next()).flatten() {
                // These need no backslash, and `\<` and `\>` would mean word boundaries, unlike in PCRE.
                Some(escaped) if is_end(escaped) || "<>".contains(escaped) => word.push(escaped),
                Some(escaped) => word.extend([c, escaped]),
                None => word.push(c),
            }
            next = chars.next();
        }
        words.push(word);
    }
    words
}

pub(super) fn regex(pattern: &str, ignores_case: bool) -> Option<Regex> {
    let flags = if ignores_case { "(?si)" } else { "(?s)" };
    Regex::new(&format!("{flags}{pattern}")).ok()
}

/// Compiles the wildcard pattern of a `<Files>` section.
pub(super) fn wildcard(pattern: &str) -> Option<Regex> {
    let translate = |c: char| match c {
        '*' => ".*".to_owned(),
        '?' => ".".to_owned(),
        '.' | '+' | '(' | ')' | '{' | '}' | '|' | '^' | '$' => format!("\\{c}"),
        _ => c.to_string(),
    };
    let translated: String = pattern.chars().map(translate).collect();
    regex(&format!("^{}$", translated.replace("[!", "[^")), false)
}
