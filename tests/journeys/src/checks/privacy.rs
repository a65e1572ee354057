//! J5: a viewer reads no secret value and no log text.

use super::Report;
use crate::driver::Excerpt;
use crate::model::{LOG_MARK, SECRET_MARK};

pub(super) fn check(excerpts: &[Excerpt], report: &mut Report) {
    for Excerpt { source, text } in excerpts {
        for (mark, kind) in [
            (SECRET_MARK, "j5-secret-reaches-viewer"),
            (LOG_MARK, "j5-log-text-reaches-viewer"),
        ] {
            let Some((before, _)) = text.split_once(mark) else {
                continue;
            };
            // This leak has a kind of its own, so that tolerating it hides no other.
            let is_last_line = before.contains("last log line: ")
                || source.ends_with(".last_lines")
                || source.ends_with(".line") && source.contains(".reason");
            let kind = if is_last_line {
                "j5-last-log-line-reaches-viewer"
            } else {
                kind
            };
            report.add(kind, source, &format!("shows {text:?} to a viewer"));
        }
    }
}
