//! Makes text from builds, workloads and the server fit for display.

use optimus_api_types::v1::ReasonView;
use optimus_common::commit::CommitInfo;
use optimus_common::{Reason, Timestamp};

use super::error::escape_control;
use super::format::local_time;
use super::output::Paint;

/// Returns a line of program output with its colours if `paint` is enabled, and without any other control sequence,
/// which could move the cursor or write elsewhere.
pub fn clean_line(text: &str, paint: Paint) -> String {
    // A progress bar redraws itself after a carriage return, so only its last state is of interest.
    let mut chars = text
        .trim_end_matches('\r')
        .rsplit('\r')
        .next()
        .unwrap_or_default()
        .chars()
        .peekable();
    let mut clean = String::new();
    let mut coloured = false;
    while let Some(c) = chars.next() {
        match c {
            '\x1b' => match chars.next() {
                Some('[') => {
                    let parameters: String =
                        std::iter::from_fn(|| chars.next_if(|c| (' '..='?').contains(c))).collect();
                    let is_colour = chars.next() == Some('m')
                        && parameters
                            .chars()
                            .all(|c| matches!(c, '0'..='9' | ';' | ':'));
                    if is_colour && paint.0 {
                        clean.push_str(&format!("\x1b[{parameters}m"));
                        coloured = true;
                    }
                }
                // A string, such as a window title or a link target, ends at BEL or at the next escape sequence.
                Some(']' | 'P' | 'X' | '^' | '_') => {
                    while chars.next_if(|c| !matches!(c, '\x07' | '\x1b')).is_some() {}
                }
                // A character set selection has one more byte.
                Some(' '..='/') => _ = chars.next(),
                _ => {}
            },
            '\n' => clean.push(' '),
            c if c.is_control() && c != '\t' => {}
            c => clean.push(c),
        }
    }
    if coloured {
        clean.push_str("\x1b[0m");
    }
    clean
}

/// Returns a message on one line, without the colours of a log line that it quotes.
pub fn plain_text(message: &str) -> String {
    clean_line(&message.replace('\r', " "), Paint(false))
}

/// Returns untrusted text, such as a branch name, on one line and with its control characters escaped.
pub fn escaped_line(text: &str) -> String {
    escape_control(text).replace(['\n', '\t'], " ")
}

/// Describes a commit on one line. A commit that has not been fetched has only its hash.
pub fn commit_text(commit: &CommitInfo) -> String {
    let CommitInfo {
        sha: _,
        author,
        message,
        ..
    } = commit;
    let details = if author.is_empty() && message.is_empty() {
        String::new()
    } else {
        format!(" by {author}: {message}")
    };
    escaped_line(&format!("{}{details}", commit.label()))
}

/// Returns the message of a reason on one line, with local times and without the colours of a quoted log line.
pub fn reason_text(reason: &ReasonView) -> String {
    let text = plain_text(&reason.message);
    match time_in(&reason.detail) {
        Some(at) => text.replace(&at.to_string(), &local_time(at)),
        None => text,
    }
}

/// Returns the time that the message of a reason mentions.
fn time_in(reason: &Reason) -> Option<Timestamp> {
    match reason {
        Reason::Baking { until }
        | Reason::AwaitingApproval { until, .. }
        | Reason::Frozen { until, .. } => Some(*until),
        Reason::NodeDown { since, .. } | Reason::Paused { since, .. } => Some(*since),
        Reason::CrashLoop { next_start, .. } => Some(*next_start),
        Reason::DeadlinePassed {
            last: Some(inner), ..
        }
        | Reason::NoRollbackTarget { last: inner, .. }
        | Reason::LastLine { reason: inner, .. } => time_in(inner),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_kept_or_stripped() {
        assert_eq!(
            clean_line("\x1b[1;31merror\x1b[m: x", Paint(true)),
            "\x1b[1;31merror\x1b[m: x\x1b[0m"
        );
        assert_eq!(
            clean_line("\x1b[1;31merror\x1b[m: x", Paint(false)),
            "error: x"
        );
    }

    #[test]
    fn other_control_sequences_are_removed() {
        for (text, clean) in [
            ("a\x1b[2J\x1b[?25l\x1b[>4;2mb", "ab"),
            ("a\x1b]0;title\x07b", "ab"),
            (
                "\x1b]8;;https://example.com\x1b\\link\x1b]8;;\x1b\\",
                "link",
            ),
            ("a\x1b(B\x1bc\x08\u{9b}\tb\x1b[", "a\tb"),
            ("10%\r100%\r", "100%"),
        ] {
            assert_eq!(clean_line(text, Paint(true)), clean, "{text:?}");
        }
    }

    #[test]
    fn reasons_show_local_times() {
        let until = Timestamp(1_700_000_000_000);
        assert!(
            reason_text(&ReasonView::from(&Reason::Baking { until })).contains(&local_time(until))
        );
    }
}
