//! Reads env files (`.env`) in the syntax of Docker Compose. Errors never contain a value.

use crate::text::decode;

/// One assignment of an env file.
pub(crate) struct Entry {
    pub line: usize,
    pub name: String,
    /// `None` for a line with only a name, which takes its value from the environment.
    pub value: Option<String>,
}

/// Returns the variables in file order, without interpolation: `$` is an ordinary character. A name that is assigned
/// twice is returned twice.
///
/// # Errors
/// Returns the line and the cause.
pub fn parse(bytes: &[u8]) -> Result<Vec<(String, String)>, String> {
    let pair = |Entry { line, name, value }| {
        Ok((
            name,
            value.ok_or_else(|| format!("line {line}: expected NAME=value"))?,
        ))
    };
    entries(bytes, "$")?.into_iter().map(pair).collect()
}

/// Like [`parse`], but a line with only a name has an empty value.
///
/// # Errors
/// Returns the line and the cause.
pub fn parse_with_bare_names(bytes: &[u8]) -> Result<Vec<(String, String)>, String> {
    let pair = |entry: Entry| (entry.name, entry.value.unwrap_or_default());
    Ok(entries(bytes, "$")?.into_iter().map(pair).collect())
}

/// Returns the assignments for interpolation: each `$` that is quoted or escaped is doubled.
pub(crate) fn parse_templates(bytes: &[u8]) -> Result<Vec<Entry>, String> {
    entries(bytes, "$$")
}

fn entries(bytes: &[u8], literal_dollar: &str) -> Result<Vec<Entry>, String> {
    let text = decode(bytes)?;
    let mut entries = Vec::new();
    let mut rest = text.as_str();
    let mut line = 1;
    while !rest.is_empty() {
        let (entry, after) =
            statement(rest, literal_dollar).map_err(|cause| format!("line {line}: {cause}"))?;
        entries.extend(entry.map(|(name, value)| Entry {
            line,
            name: name.to_owned(),
            value,
        }));
        line += rest[..rest.len() - after.len()].matches('\n').count();
        rest = after;
    }
    Ok(entries)
}

type Assignment<'t> = (&'t str, Option<String>);

/// Parses the comment, blank line or assignment at the start of `text`, and returns the text after it.
fn statement<'t>(
    text: &'t str,
    literal_dollar: &str,
) -> Result<(Option<Assignment<'t>>, &'t str), String> {
    let is_blank = |c: char| c.is_whitespace() && c != '\n';
    let split_line = |text: &'t str| text.split_once('\n').unwrap_or((text, ""));
    let text = text.trim_start_matches(is_blank);
    if text.is_empty() || text.starts_with(['#', '\n']) {
        return Ok((None, split_line(text).1));
    }
    let text = text
        .strip_prefix("export")
        .filter(|rest| rest.starts_with(is_blank))
        .unwrap_or(text)
        .trim_start_matches(is_blank);
    let (name, rest) = text.split_at(
        text.find(|c: char| !c.is_alphanumeric() && !"_.-[]".contains(c))
            .unwrap_or(text.len()),
    );
    let rest = rest.trim_start_matches(is_blank);
    if name.is_empty() {
        return Err("expected NAME=value".into());
    }
    let Some(raw) = rest.strip_prefix(['=', ':']) else {
        if rest.is_empty() || rest.starts_with(['\n', '#']) {
            return Ok((Some((name, None)), split_line(rest).1));
        }
        return Err(
            "expected NAME=value; a name can contain only letters, digits and _ . -".into(),
        );
    };
    let value = raw.trim_start_matches(is_blank);
    let Some(quote) = value.chars().next().filter(|c| matches!(c, '"' | '\'')) else {
        let (line, after) = split_line(raw);
        let comment = line
            .match_indices('#')
            .map(|(at, _)| at)
            .find(|at| line[..*at].ends_with(is_blank));
        return Ok((
            Some((
                name,
                Some(line[..comment.unwrap_or(line.len())].trim().to_owned()),
            )),
            after,
        ));
    };
    let (value, after) = quoted(&value[1..], quote, literal_dollar)
        .ok_or_else(|| format!("the value of {name} has no closing {quote}"))?;
    let (trailing, after) = split_line(after);
    if !trailing.trim().is_empty() && !trailing.trim().starts_with('#') {
        return Err(format!(
            "the value of {name} has text after its closing {quote}; write a quote inside the value as \\{quote}"
        ));
    }
    Ok((Some((name, Some(value))), after))
}

/// Reads up to the closing quote, and returns the value and the text after the quote.
fn quoted<'t>(text: &'t str, quote: char, literal_dollar: &str) -> Option<(String, &'t str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match (chars.next()?, quote) {
            (c, _) if c == quote => return Some((value, chars.as_str())),
            ('$', '\'') => value.push_str(literal_dollar),
            ('\\', _) => match (chars.next()?, quote) {
                (c, _) if c == quote => value.push(c),
                ('$', '"') => value.push_str(literal_dollar),
                ('$', _) => value.extend(["\\", literal_dollar]),
                ('n', '"') => value.push('\n'),
                ('r', '"') => value.push('\r'),
                ('t', '"') => value.push('\t'),
                ('\\', '"') => value.push('\\'),
                (c, _) => value.extend(['\\', c]),
            },
            (c, _) => value.push(c),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn values_follow_the_compose_syntax() {
        for (line, value) in [
            ("A=green # or blue", "green"),
            ("A=a#b", "a#b"),
            ("A=#fff", "#fff"),
            ("A= # nothing", ""),
            ("  export A = a b  ", "a b"),
            ("A: yaml", "yaml"),
            ("A=a=b$c", "a=b$c"),
            ("A=\"a # b\" # comment", "a # b"),
            (r#"A="a\n\"b\" \$c \\ \d""#, "a\n\"b\" $c \\ \\d"),
            (r"A='a\n\'$b'", r"a\n'$b"),
            ("A='one\n\ntwo'", "one\n\ntwo"),
        ] {
            assert_eq!(
                parse(line.as_bytes()).unwrap(),
                [("A".to_owned(), value.to_owned())],
                "{line}"
            );
        }
    }

    #[test]
    fn encodings_and_line_ends_give_the_same_result() {
        let text = "B=é\n# comment\n\nA=\"1\n2\"\n";
        let expected = [
            ("B".to_owned(), "é".to_owned()),
            ("A".to_owned(), "1\n2".to_owned()),
        ];
        for (mark, end) in [
            ("", "\n"),
            ("\u{feff}", "\n"),
            ("\u{feff}", "\r\n"),
            ("", "\r"),
        ] {
            let text = format!("{mark}{}", text.replace('\n', end));
            let utf16 =
                |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
            for bytes in [
                text.clone().into_bytes(),
                utf16(u16::to_le_bytes),
                utf16(u16::to_be_bytes),
            ] {
                assert_eq!(parse(&bytes).unwrap(), expected, "{bytes:?}");
            }
        }
    }

    #[test]
    fn errors_name_the_line_and_cause_but_no_value() {
        for (bytes, expected) in [
            (
                &b"A='1\n2'\nB=\"hunter2"[..],
                "line 3: the value of B has no closing \"",
            ),
            (b"A='hunter2'x", "line 1: the value of A has text after"),
            (b"\nhunter2", "line 2: expected NAME=value"),
            (b"MY KEY=hunter2", "line 1: expected NAME=value"),
            (b"A=1\nB=hunter2\xe9", "line 2: the text is not valid UTF-8"),
        ] {
            let error = parse(bytes).unwrap_err();
            assert!(
                error.starts_with(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
