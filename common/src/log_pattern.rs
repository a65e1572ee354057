//! Regular expressions for searching logs. They are validated when requested and evaluated on the nodes.

use regex::{Regex, RegexBuilder};

/// Maximum length and compiled size of a pattern, since patterns are user input.
const LENGTH_MAX: usize = 1000;
const SIZE_MAX: usize = 1 << 20;

/// Compiles a pattern.
///
/// # Errors
/// Returns a one-line description of the problem.
pub fn pattern(text: &str) -> Result<Regex, String> {
    if text.len() > LENGTH_MAX {
        return Err(format!("longer than {LENGTH_MAX} bytes"));
    }
    let built = RegexBuilder::new(text).size_limit(SIZE_MAX).build();
    built.map_err(|error| {
        let text = error.to_string();
        text.lines()
            .last()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .to_owned()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn valid_pattern_matches_and_invalid_one_is_explained() {
        assert!(pattern("time(d )?out").unwrap().is_match("it timed out"));
        assert_eq!(pattern("(a").unwrap_err(), "unclosed group");
        assert!(pattern(&"a{1000}".repeat(100)).is_err() && pattern(&"a".repeat(2000)).is_err());
    }
}
