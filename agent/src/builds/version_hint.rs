//! Recognises a build that failed because a dependency needs another version of the language.

/// Lower-case text of each package manager's error, with the tool whose version it concerns.
const MESSAGES: [(&str, &str); 9] = [
    ("requires-python", "python"),
    ("requires a different python", "python"),
    ("require a different python", "python"),
    ("error code ebadengine", "node"),
    ("err_pnpm_unsupported_engine", "node"),
    ("the engine \"node\" is incompatible", "node"),
    ("requires go >=", "go"),
    ("requires ruby version", "ruby"),
    ("your php version", "php"),
];

/// Returns the advice to append to a step's failure, given its last lines of output.
pub fn for_output(lines: &[String]) -> Option<String> {
    let text = lines.join("\n").to_lowercase();
    let (_, tool) = MESSAGES
        .iter()
        .find(|(message, _)| text.contains(message))?;
    Some(format!(
        "; a dependency may need another version of {tool}, which `build.tools` selects"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_errors_name_the_tool_and_the_setting() {
        let hint = |line: &str| for_output(&[line.to_owned()]);
        let pip = hint("ERROR: Ignored the following versions: 6.0 Requires-Python >=3.12");
        assert!(pip.is_some_and(|hint| hint.contains("python, which `build.tools`")));
        assert_eq!(hint("npm warn EBADENGINE Unsupported engine"), None);
    }
}
