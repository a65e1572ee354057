//! Parses command lines. A plain line is split into arguments, and a line with shell syntax is passed to a shell.

use super::types::CommandLine;

/// Shell builtins and keywords, which cannot be executed as programs.
const SHELL_WORDS: [&str; 21] = [
    "exec", "cd", "export", "source", ".", ":", "set", "unset", "eval", "ulimit", "umask", "trap",
    "wait", "if", "for", "while", "until", "case", "exit", "alias", "!",
];

/// Parses a command line written by a user.
///
/// A line without shell syntax is split into words and executed directly. A line with `$`, `|`, `;`, `&`, `<`, `>`,
/// `*`, `?`, `(`, `)`, `[`, `` ` ``, `~`, a comment, a leading `NAME=value` or a leading shell keyword is passed
/// unchanged to `/bin/sh -c`. Quoted or escaped characters are not shell syntax. The error describes what is wrong with
/// the line.
pub fn parse_line(line: &str) -> Result<CommandLine, &'static str> {
    if line.trim().is_empty() {
        return Err("the command is empty");
    }
    let shell = uses_shell(line)?;
    let words = shell_words::split(line);
    let first_is_shell = |words: &[String]| {
        words
            .first()
            .is_some_and(|w| SHELL_WORDS.contains(&w.as_str()) || is_assignment(w))
    };
    match words {
        Ok(words) if !shell && !first_is_shell(&words) => match words.first().map(String::as_str) {
            None | Some("") => Err("the command is empty"),
            Some(_) => Ok(CommandLine::Argv(words)),
        },
        _ => Ok(CommandLine::Shell(line.trim().to_owned())),
    }
}

/// Returns whether the line has shell syntax outside quotes. An unclosed quote is an error either way.
fn uses_shell(line: &str) -> Result<bool, &'static str> {
    let mut shell = false;
    let mut word_start = true;
    let mut chars = line.trim().chars().peekable();
    while let Some(c) = chars.next() {
        let at_start = std::mem::replace(&mut word_start, c.is_whitespace());
        match c {
            '\\' => {
                _ = chars
                    .next()
                    .ok_or("the command ends with a trailing `\\`")?
            }
            '\'' => loop {
                match chars.next() {
                    Some('\'') => break,
                    Some(_) => {}
                    None => return Err("the command has an unclosed `'`"),
                }
            },
            '"' => loop {
                match chars.next() {
                    Some('"') => break,
                    Some('\\') => _ = chars.next(),
                    Some('$' | '`') => shell = true,
                    Some(_) => {}
                    None => return Err("the command has an unclosed `\"`"),
                }
            },
            '$' | '|' | ';' | '&' | '<' | '>' | '*' | '?' | '(' | ')' | '[' | '`' | '\n' => {
                shell = true
            }
            '~' | '#' if at_start => {
                shell = true;
                if c == '#' {
                    while chars.next_if(|c| *c != '\n').is_some() {} // ignore quotes inside a comment
                }
            }
            _ => {}
        }
    }
    Ok(shell)
}

fn is_assignment(word: &str) -> bool {
    word.split_once('=')
        .is_some_and(|(name, _)| super::check::is_variable_name(name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn plain_lines_become_their_words() {
        for (line, words) in [
            ("python3 app.py", vec!["python3", "app.py"]),
            ("  node  server.js ", vec!["node", "server.js"]),
            (
                "python3 -c 'print(1); x = \"$HOME\"'",
                vec!["python3", "-c", "print(1); x = \"$HOME\""],
            ),
            ("a \"b c\" d\\;e", vec!["a", "b c", "d;e"]),
            (
                "gunicorn app:app --bind=0.0.0.0",
                vec!["gunicorn", "app:app", "--bind=0.0.0.0"],
            ),
            ("x ''", vec!["x", ""]),
            ("a b#c d~e", vec!["a", "b#c", "d~e"]),
        ] {
            assert_eq!(
                parse_line(line).unwrap(),
                CommandLine::Argv(words.into_iter().map(String::from).collect()),
                "{line}"
            );
        }
    }

    #[test]
    fn shell_syntax_goes_to_the_shell() {
        for line in [
            "a | b",
            "echo $PORT",
            "a && b",
            "a; b",
            "a > f",
            "ls *.py",
            "`a`",
            "FOO=1 a",
            "exec a",
            "cd x",
            "a \"$B\"",
            "a # don't",
            "~/bin/a",
            "a\nb",
            "(a)",
            "[ -f x ]",
        ] {
            assert_eq!(
                parse_line(line).unwrap(),
                CommandLine::Shell(line.into()),
                "{line}"
            );
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for line in ["", "  ", "a 'b", "a \"b", "a \\", "'' a", "a \"b\\\""] {
            assert!(parse_line(line).is_err(), "{line:?}");
        }
    }
}
