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
            if text.contains(mark) {
                report.add(kind, source, &format!("shows {text:?} to a viewer"));
            }
        }
    }
}
