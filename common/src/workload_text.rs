//! Text that a workload printed or was given as an argument. Reading it needs the `logs` permission, wherever it is
//! copied.
//!
//! Such text takes two forms, and [`hide`] removes both:
//!
//! - A field that holds nothing else has the type [`WorkloadText`].
//! - In a message, the text follows a label such as `last log line: `. Messages are stored, nested in other messages and
//!   truncated, so the label is all that identifies the text, and the rest of the message counts as workload text.

use std::cell::Cell;
use std::fmt;
use std::sync::LazyLock;

use regex::bytes::Regex;
use serde::{Deserialize, Serialize, Serializer};

/// Replaces workload text for a reader who may not see it.
pub const HIDDEN: &str = "[hidden: needs logs permission]";

/// Starts each [`WorkloadText`] in the output of [`to_marked_json`]. Unicode reserves this code point for internal use.
pub const MARK: &str = "\u{FDD0}";

/// The labels that precede workload text in a message. Stored messages and older agents use them, so none may be removed.
/// No label has a character that JSON escapes, and `"` stands for the start of a string in JSON.
const LABELS: &[&str] = &[
    // The `Display` of `WorkloadText`, and an image build engine that does not start.
    "(?:workload|;) output: ",
    "last log line: ",
    // The access log.
    "[Tt]op (?:route|client|user agent): ",
    // Health checks.
    r#"(?:^|"|not passing: |failed: )(?:HTTP \d{3}|exit status -?\d+): "#,
    r"gRPC status \d* ?(?:\((?:not found|unavailable|unimplemented: the server has no health service)\) ?)?",
    // Backup hooks, dumps and restore tests.
    r"exited with code -?\d+: ",
    "the check command failed: .*?: ",
    // Online backups of databases.
    "(?:the session with PostgreSQL ended|not an online backup|the online backup failed): ",
    // The events of `exec` and `run`.
    " ran `",
    // Database pairs, whose errors had no label in release 0.3.0.
    r"the (?:standby failed|standby on \S+ has failed|primary on \S+ reports an error): ",
    // Release 0.1.0.
    "its last line: ",
    "; it said: ",
    r"ended with -?\d+: ",
    "its check failed: .*?: ",
];

/// Matches the mark or a label.
static START: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!("{MARK}|(?-u:{})", LABELS.join("|")))
        .expect("the labels are valid patterns")
});

thread_local! {
    static IS_MARKING: Cell<bool> = const { Cell::new(false) };
}

/// Text that needs the `logs` permission. It is stored and sent as a plain string.
///
/// `Display` writes a label before the text, so a message that is formatted with it stays protected.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(transparent)]
pub struct WorkloadText(String);

impl WorkloadText {
    /// Returns the text without a label. A server must not copy the result into a message.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Shortens the text to at most `max_bytes`, at a character boundary.
    pub fn truncate(&mut self, max_bytes: usize) {
        self.0.truncate(self.0.floor_char_boundary(max_bytes));
    }
}

impl From<String> for WorkloadText {
    fn from(text: String) -> Self {
        WorkloadText(text)
    }
}

impl From<&str> for WorkloadText {
    fn from(text: &str) -> Self {
        WorkloadText(text.to_owned())
    }
}

impl PartialEq<&str> for WorkloadText {
    fn eq(&self, other: &&str) -> bool {
        self.0 == *other
    }
}

impl fmt::Display for WorkloadText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "workload output: {}", self.0)
    }
}

impl Serialize for WorkloadText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match IS_MARKING.get() {
            true => serializer.serialize_str(&format!("{MARK}{}", self.0)),
            false => serializer.serialize_str(&self.0),
        }
    }
}

/// Serializes `value` with [`MARK`] before each [`WorkloadText`], so that a filter finds those fields under any name.
///
/// # Errors
/// Fails if `value` has no JSON form.
pub fn to_marked_json<T: Serialize>(value: &T) -> serde_json::Result<String> {
    /// Ends the marking even after a panic. Otherwise this thread would write marks into stored data.
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            IS_MARKING.set(self.0);
        }
    }

    let _restore = Restore(IS_MARKING.replace(true));
    serde_json::to_string(value)
}

/// Returns whether marked JSON may contain workload text. It is much cheaper than parsing the JSON.
pub fn may_contain(json: &str) -> bool {
    START.is_match(json.as_bytes())
}

/// Replaces the workload text in a message, or in a string of marked JSON, with [`HIDDEN`].
pub fn hide(text: &mut String) {
    let Some(label) = START.find(text.as_bytes()) else {
        return;
    };
    if label.end() == text.len() && !text.starts_with(MARK) {
        return;
    }
    let kept = text[..label.end()].trim_end_matches('`');
    *text = format!("{}{HIDDEN}", kept.trim_end_matches(MARK));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Reason;

    fn hidden(text: &str) -> String {
        let mut text = text.to_owned();
        hide(&mut text);
        text
    }

    #[test]
    fn messages_of_every_release_are_cut_at_their_first_label() {
        for kept in [
            "the release command failed: exited with status 1 after 5ms; last log line: ",
            "exited with status 1 after 5ms; its last line: ",
            "HTTP 500: ",
            "exit status 1: ",
            "GET http://127.0.0.1:80/ not passing: HTTP 503: ",
            "no progress for 2m; web-0: command ./live failed: exit status -1: ",
            "gRPC status 14 (unavailable) ",
            "gRPC status 3 ",
            "a backup failed: the `pre` command exited with code 2: ",
            "its command ended with 2: ",
            "the standby failed: ",
            "db has no redundancy: the standby on b has failed: ",
            "the primary on a reports an error: ",
            "a backup failed: the session with PostgreSQL ended: ",
            "backed up: 3 files; not an online backup: ",
            "the data was restored, but the check command failed: exited with status 1 after 1s: ",
            "all was restored, but its check failed: killed by SIGKILL after 1s: ",
            "the image build engine did not become ready: timed out; output: ",
            "the engine that builds images did not come up: ended; it said: ",
        ] {
            let message = format!("{kept}é hunter2: \"a\"\nhunter2; last log line: hunter2");
            let expected = format!("{kept}{HIDDEN}");
            assert_eq!(hidden(&message), expected);
            assert_eq!(hidden(&expected), expected);
            assert!(may_contain(&to_marked_json(&[&message]).unwrap()), "{kept}");
        }
        assert_eq!(
            hidden("user:ana ran `psql -c hunter2` in a one-off replica"),
            format!("user:ana ran {HIDDEN}")
        );
        assert!(!hidden(&format!("failed: {}", WorkloadText::from("hunter2"))).contains("hunter2"));
    }

    #[test]
    fn messages_without_workload_text_are_unchanged() {
        for message in [
            "GET / not passing: HTTP 500",
            "GET / not passing: connection refused; the process is listening on 3000, PORT is 80",
            "gRPC status 5 (not found)",
            "the bucket returned HTTP 403: access denied",
            "failed to pack the build output: no space left",
            "admin ran action greet",
        ] {
            assert_eq!(hidden(message), message);
        }
    }

    #[test]
    fn only_marked_json_has_marks() {
        let reason = Reason::LastLine {
            reason: Box::new(Reason::Starting),
            line: "hunter2".into(),
        };
        let marked = to_marked_json(&reason).unwrap();
        assert!(may_contain(&marked));
        assert_eq!(
            marked.replace(MARK, ""),
            serde_json::to_string(&reason).unwrap()
        );
        assert_eq!(hidden(&format!("{MARK}hunter2")), HIDDEN);
        assert_eq!(hidden(MARK), HIDDEN);
        assert!(!hidden(&reason.to_string()).contains("hunter2"));
    }
}
