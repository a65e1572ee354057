//! Matches paths against a `.dockerignore` file. Unlike in `.gitignore`, every pattern starts at the root, and `!` can
//! restore a file inside an excluded directory.

use regex::Regex;

/// Maximum number of patterns in a file.
const PATTERNS_MAX: usize = 1000;

/// The patterns of a `.dockerignore` file.
#[derive(Debug, Default)]
pub struct DockerIgnore {
    rules: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    /// Matches the paths that the pattern names, and everything below them.
    paths: Regex,
    excludes: bool,
}

impl DockerIgnore {
    /// Parses the file. The error names the line.
    pub fn parse(text: &str) -> Result<DockerIgnore, String> {
        let mut rules = Vec::new();
        for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            if rules.len() == PATTERNS_MAX {
                return Err(format!(
                    "line {number}: the file has more than {PATTERNS_MAX} patterns"
                ));
            }
            let line = line.trim();
            let pattern = line.strip_prefix('!').unwrap_or(line).trim();
            let paths = if pattern.is_empty() {
                None
            } else {
                to_regex(&clean(pattern))
            };
            let paths = paths.ok_or_else(|| format!("line {number}: invalid pattern"))?;
            rules.push(Rule {
                paths,
                excludes: !line.starts_with('!'),
            });
        }
        Ok(DockerIgnore { rules })
    }

    /// Returns whether a path is left out of the context. The last matching pattern decides.
    pub fn excludes(&self, path: &str) -> bool {
        self.rules
            .iter()
            .rev()
            .find(|rule| rule.paths.is_match(path))
            .is_some_and(|rule| rule.excludes)
    }
}

/// Resolves `.` and `..`, and removes leading, trailing and repeated slashes.
fn clean(pattern: &str) -> String {
    let mut parts = Vec::new();
    for part in pattern.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.truncate(parts.len() - 1)
            }
            ".." if pattern.starts_with('/') => {}
            part => parts.push(part),
        }
    }
    parts.join("/")
}

fn to_regex(pattern: &str) -> Option<Regex> {
    let literal = |c: char| regex::escape(c.encode_utf8(&mut [0; 4]));
    // Docker treats `**` followed only by plain text as a suffix, so `**.log` matches `a/b.log`.
    let is_suffix = pattern
        .strip_prefix("**")
        .is_some_and(|rest| !rest.starts_with('/') && !rest.contains(['*', '?', '[', '\\']));
    let mut regex = String::new();
    let mut chars = pattern.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '*' if chars.next_if_eq(&'*').is_some() => {
                chars.next_if_eq(&'/');
                regex += if is_suffix || chars.peek().is_none() {
                    ".*"
                } else {
                    "(.*/)?"
                };
            }
            '*' => regex += "[^/]*",
            '?' => regex += "[^/]",
            '\\' => regex += &literal(chars.next()?),
            '[' => {
                regex += if chars.next_if_eq(&'^').is_some() {
                    "[^"
                } else {
                    "["
                };
                loop {
                    match chars.next()? {
                        ']' => break,
                        '-' => regex.push('-'),
                        '\\' => regex += &literal(chars.next()?),
                        c => regex += &literal(c),
                    }
                }
                regex.push(']');
            }
            c => regex += &literal(c),
        }
    }
    Regex::new(&format!("(?s)^{regex}(/|$)")).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_dockers_rules() {
        for (text, excluded, kept) in [
            (
                "secret.key\nfixtures",
                "secret.key fixtures fixtures/a/b",
                "sub/secret.key secret-key fixtures2",
            ),
            (
                "\u{feff}/a/\r\n# b\r\n  ./c/../d  \r\n.\r\n",
                "a a/x d",
                "b c",
            ),
            (
                "*.md\n!README*.md\nREADME-secret.md",
                "a.md README-secret.md",
                "README.md docs/a.md",
            ),
            (
                "*/temp*\ntemp?",
                "a/temporary a/temp/x tempa",
                "temporary a/b/temp",
            ),
            (
                "**/*.go\n**/node_modules",
                "a.go a/b/c.go node_modules/x a/node_modules",
                "a.gox my_node_modules",
            ),
            (
                "a/**\nb/**/c\n**.log",
                "a/x a/x/y b/c b/x/y/c x/y.log",
                "a b/xc",
            ),
            (
                "*\n! src/keep\n!go.*",
                ".env src src/other",
                "src/keep src/keep/a go.mod",
            ),
            (
                "*.py[co]\n[^a-c]x\n\\*\n(a)+",
                "a.pyc dx * (a)+",
                "a.py bx aa",
            ),
        ] {
            let ignore = DockerIgnore::parse(text).unwrap();
            for path in excluded.split(' ') {
                assert!(ignore.excludes(path), "{text:?} must exclude {path}");
            }
            for path in kept.split(' ') {
                assert!(!ignore.excludes(path), "{text:?} must keep {path}");
            }
        }
    }

    #[test]
    fn invalid_patterns_are_errors() {
        for pattern in ["[a", "!", "a\\", "[z-a]"] {
            assert_eq!(
                DockerIgnore::parse(&format!("a\n{pattern}\n")).unwrap_err(),
                "line 2: invalid pattern"
            );
        }
        assert!(
            DockerIgnore::parse(&"a\n".repeat(PATTERNS_MAX + 1))
                .unwrap_err()
                .contains("more than")
        );
    }
}
