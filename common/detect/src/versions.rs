//! Converts each language's version requirements to ranges that placement constraints understand.

use toml::Table;

use super::tree::SourceTree;

/// A version range with an inclusive lower bound and an exclusive upper bound.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Range {
    lower: Vec<u64>,
    upper: Option<Vec<u64>>,
}

/// Returns the version that an asdf (`.tool-versions`) or mise file sets for a tool, and that file's name.
pub(super) fn from_version_manager(
    tree: &SourceTree<'_>,
    names: &[&str],
) -> Option<(String, &'static str)> {
    if let Some(text) = tree.text(".tool-versions") {
        let mut lines = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        if let Some(line) = lines.find(|line| line.len() > 1 && names.contains(&line[0])) {
            return Some((line[1].to_owned(), ".tool-versions"));
        }
    }
    for file in [
        "mise.toml",
        ".mise.toml",
        "mise/config.toml",
        ".mise/config.toml",
        ".config/mise.toml",
        ".config/mise/config.toml",
    ] {
        let Some(table) = tree.text(file).and_then(|text| text.parse::<Table>().ok()) else {
            continue;
        };
        let found = names.iter().find_map(|name| {
            let value = table.get("tools")?.get(*name)?;
            // The first of several versions is the default.
            let value = value
                .as_array()
                .and_then(|all| all.first())
                .unwrap_or(value);
            value
                .as_str()
                .or_else(|| value.get("version")?.as_str())
                .map(str::to_owned)
        });
        if let Some(found) = found {
            return Some((found, file));
        }
    }
    None
}

/// Returns the version in the first of a language's own version `files`, or else that of a version manager.
pub(super) fn from_files(
    tree: &SourceTree<'_>,
    files: &[&'static str],
    names: &[&str],
) -> Option<(String, &'static str)> {
    let own = files.iter().find_map(|file| {
        let text = tree.text(file)?;
        let line = text
            .lines()
            .map(str::trim)
            .find(|line| !line.is_empty() && !line.starts_with('#'))?;
        Some((line.split_whitespace().next()?.to_owned(), *file))
    });
    own.or_else(|| from_version_manager(tree, names))
}

/// Pins the first `parts` components: `20.11.1` with one part gives `>= 20, < 21`. The rest is ignored, because hosts
/// get patch updates.
pub(super) fn pin(text: &str, parts: usize) -> Option<String> {
    let numbers: Vec<u64> = numbers(text)?.into_iter().take(parts).collect();
    let end_version = next(&numbers);
    Some(format_range(&Range {
        lower: numbers,
        upper: Some(end_version),
    }))
}

/// Parses a range in any package manager's syntax, such as `>=3.9,<4`, `^18`, `~=3.11`, `18.x || >=20` or `1.21`.
/// Alternatives become one range that spans them. Returns `None` if any version matches or the syntax is unknown.
pub(super) fn range(text: &str) -> Option<String> {
    let mut span: Option<Range> = None;
    for part in text.split("||") {
        let one = intersect_conditions(part)?;
        span = Some(match span {
            None => one,
            Some(other) => Range {
                lower: one.lower.min(other.lower),
                upper: other.upper.zip(one.upper).map(|(a, b)| a.max(b)),
            },
        });
    }
    let found = span?;
    (found != Range::default()).then(|| format_range(&found))
}

/// Returns a range with this minimum version.
pub(super) fn at_least(text: &str) -> Option<String> {
    numbers(text).map(|min_version| {
        format_range(&Range {
            lower: min_version,
            upper: None,
        })
    })
}

fn format_range(range: &Range) -> String {
    let dotted = |parts: &[u64]| {
        parts
            .iter()
            .map(u64::to_string)
            .collect::<Vec<_>>()
            .join(".")
    };
    let min_version = (!range.lower.is_empty()).then(|| format!(">= {}", dotted(&range.lower)));
    let end_version = range
        .upper
        .as_ref()
        .map(|end_version| format!("< {}", dotted(end_version)));
    min_version
        .into_iter()
        .chain(end_version)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Intersects conditions separated by commas or spaces.
fn intersect_conditions(text: &str) -> Option<Range> {
    let mut range = Range::default();
    let text = text
        .trim()
        .split_once(" - ")
        .map_or(text.to_owned(), |(low, high)| format!(">={low} <={high}"))
        .replace(',', " ");
    let mut operator = "";
    for word in text.split_whitespace() {
        let digits = word
            .find(|c: char| c.is_ascii_digit() || matches!(c, 'v' | '*' | 'x' | 'X'))
            .unwrap_or(word.len());
        let (prefix, version) = word.split_at(digits);
        if version.is_empty() {
            operator = prefix; // `>= 18`: the operator is a separate word
            continue;
        }
        let operator = if prefix.is_empty() {
            std::mem::take(&mut operator)
        } else {
            prefix
        };
        if version.starts_with(['*', 'x', 'X']) {
            continue;
        }
        let parts = numbers(version)?;
        let (min_version, end_version) = match operator {
            ">=" => (parts, None),
            ">" => (next(&parts), None),
            "<" => (vec![], Some(parts)),
            "<=" => (vec![], Some(next(&parts))),
            "!=" => continue,
            "^" => {
                // A caret fixes the components up to the first nonzero one.
                let fixed = parts
                    .iter()
                    .position(|part| *part != 0)
                    .map_or(parts.len(), |at| at + 1);
                (parts.clone(), Some(next(&parts[..fixed])))
            }
            "~" | "~>" => (parts.clone(), Some(next(&parts[..parts.len().min(2)]))),
            "~=" => (
                parts.clone(),
                Some(next(&parts[..parts.len().saturating_sub(1).max(1)])),
            ),
            "" | "=" | "==" | "===" => {
                let parts = parts[..parts.len().min(2)].to_vec(); // ignore the patch level
                (parts.clone(), Some(next(&parts)))
            }
            _ => return None,
        };
        range.lower = range.lower.max(min_version);
        range.upper = match (range.upper, end_version) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
    }
    Some(range)
}

fn next(parts: &[u64]) -> Vec<u64> {
    let mut parts = parts.to_vec();
    if let Some(last) = parts.last_mut() {
        *last = last.saturating_add(1);
    }
    parts
}

/// Parses the leading numbers of a version such as `v20.11.1`, `3.11.*` or `1.22rc1`. Returns `None` if there are none.
pub(super) fn numbers(text: &str) -> Option<Vec<u64>> {
    let text = text.trim().trim_start_matches('v');
    let mut parts = Vec::new();
    for part in text.split('.').take(3) {
        let digits = part.bytes().take_while(u8::is_ascii_digit).count();
        if digits == 0 || digits > 9 {
            break;
        }
        parts.push(part[..digits].parse().ok()?);
        if digits < part.len() {
            break;
        }
    }
    (!parts.is_empty()).then_some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_all_package_managers_are_understood() {
        for (text, expected) in [
            (">=3.9,<4", Some(">= 3.9, < 4")),
            (">=3.9", Some(">= 3.9")),
            ("^3.11", Some(">= 3.11, < 4")),
            ("^0.2.3", Some(">= 0.2.3, < 0.3")),
            ("~3.11.2", Some(">= 3.11.2, < 3.12")),
            ("~=3.11", Some(">= 3.11, < 4")),
            ("==3.11.*", Some(">= 3.11, < 3.12")),
            (">= 18", Some(">= 18")),
            ("18.x", Some(">= 18, < 19")),
            ("20.11.1", Some(">= 20.11, < 20.12")),
            ("^18 || ^20 || >=22", Some(">= 18")),
            ("18 || 20", Some(">= 18, < 21")),
            ("18 - 20", Some(">= 18, < 21")),
            (">=18 <=20", Some(">= 18, < 21")),
            ("> 3.8, != 3.9.1", Some(">= 3.9")),
            ("*", None),
            ("lts", None),
            ("", None),
        ] {
            assert_eq!(range(text).as_deref(), expected, "{text}");
        }
        assert_eq!(pin("v20.11.1", 1).as_deref(), Some(">= 20, < 21"));
        assert_eq!(pin("3.11.4", 2).as_deref(), Some(">= 3.11, < 3.12"));
    }
}
