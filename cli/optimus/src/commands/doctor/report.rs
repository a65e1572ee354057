//! The results of the checks, and their output. Scripts rely on the JSON field names, the statuses and the check ids.

use std::io;

use optimus_cli::ui::error::escape_control;
use optimus_cli::ui::output::{Paint, Terminal, pluralize};
use serde::Serialize;

/// Reason for skipping a check that an ordinary user cannot make.
pub const NEEDS_ROOT: &str = "needs root; run `sudo optimus doctor`";

/// Width of the status column: the length of `warning` and `skipped`.
const STATUS_WIDTH: usize = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Ok,
    /// An optional feature is unavailable, or something will fail later.
    Warning,
    /// Optimus cannot work properly.
    Failed,
    Skipped,
}

/// The judgement of one fact. The constructors ensure that every warning and failure has a fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    pub status: Status,
    pub message: String,
    pub fix: Option<String>,
}

impl Verdict {
    pub fn ok(message: impl Into<String>) -> Self {
        Verdict {
            status: Status::Ok,
            message: message.into(),
            fix: None,
        }
    }

    pub fn skipped(reason: impl Into<String>) -> Self {
        Verdict {
            status: Status::Skipped,
            ..Verdict::ok(reason)
        }
    }

    pub fn warning(message: impl Into<String>, fix: impl Into<String>) -> Self {
        Verdict {
            status: Status::Warning,
            message: message.into(),
            fix: Some(fix.into()),
        }
    }

    pub fn failed(message: impl Into<String>, fix: impl Into<String>) -> Self {
        Verdict {
            status: Status::Failed,
            ..Verdict::warning(message, fix)
        }
    }

    /// Turns a failure into a warning, unless the checked object is `essential`.
    #[must_use]
    pub fn fails_only_if(self, essential: bool) -> Self {
        if self.status == Status::Failed && !essential {
            Verdict {
                status: Status::Warning,
                ..self
            }
        } else {
            self
        }
    }

    /// Makes this the result of the check `id`.
    pub fn of(self, id: &'static str) -> Check {
        Check {
            id,
            subject: None,
            verdict: self,
        }
    }

    /// Makes this the result of the check `id` for one of several objects, such as a port or a server.
    pub fn about(self, id: &'static str, subject: impl Into<String>) -> Check {
        Check {
            id,
            subject: Some(subject.into()),
            verdict: self,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub id: &'static str,
    pub subject: Option<String>,
    #[serde(flatten)]
    pub verdict: Verdict,
}

#[derive(Debug, Serialize)]
pub struct Summary {
    pub ok: u64,
    pub warning: u64,
    pub failed: u64,
    pub skipped: u64,
}

#[derive(Debug, Serialize)]
pub struct Report {
    /// The roles that the host was checked for: `server`, `agent`, both or neither.
    pub roles: Vec<&'static str>,
    pub checks: Vec<Check>,
    pub summary: Summary,
}

impl Report {
    pub fn new(roles: Vec<&'static str>, checks: Vec<Check>) -> Self {
        let count = |status| {
            checks
                .iter()
                .filter(|check| check.verdict.status == status)
                .count() as u64
        };
        let [ok, warning, failed, skipped] =
            [Status::Ok, Status::Warning, Status::Failed, Status::Skipped].map(count);
        Report {
            roles,
            checks,
            summary: Summary {
                ok,
                warning,
                failed,
                skipped,
            },
        }
    }

    pub fn print(&self, terminal: Terminal) -> io::Result<()> {
        if terminal.json {
            return terminal.json_document(self);
        }
        self.lines(terminal.stdout_paint())
            .iter()
            .try_for_each(|line| terminal.paragraph(line))
    }

    /// Lays out the report. A table would truncate the messages, and has no place for the fixes.
    fn lines(&self, paint: Paint) -> Vec<String> {
        let id_width = self
            .checks
            .iter()
            .map(|check| check.id.len())
            .max()
            .unwrap_or(0);
        let mut lines = Vec::new();
        for Check {
            id,
            subject,
            verdict,
        } in &self.checks
        {
            let padded = |word: &str| format!("{word:STATUS_WIDTH$}");
            let status = match verdict.status {
                Status::Ok => paint.good(&padded("ok")),
                Status::Warning => paint.busy(&padded("warning")),
                Status::Failed => paint.error(&padded("failed")),
                Status::Skipped => paint.dim(&padded("skipped")),
            };
            let text = subject.as_ref().map_or_else(
                || verdict.message.clone(),
                |subject| format!("{subject}: {}", verdict.message),
            );
            lines.push(format!(
                "{status}  {id:id_width$}  {}",
                escape_control(&text)
            ));
            if let Some(fix) = &verdict.fix {
                lines.push(format!(
                    "{}  {:id_width$}  {} {}",
                    padded(""),
                    "",
                    paint.bold("fix:"),
                    escape_control(fix)
                ));
            }
        }
        let Summary {
            ok,
            warning,
            failed,
            skipped,
        } = self.summary;
        lines.push(String::new());
        lines.push(format!(
            "{ok} ok, {}, {failed} failed, {skipped} skipped",
            pluralize(warning, "warning", "warnings")
        ));
        lines
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn report() -> Report {
        let port = Verdict::failed("held by \x1b[2J", "stop it").about("port", "7600/tcp");
        Report::new(vec!["server"], vec![Verdict::ok("v2").of("cgroups"), port])
    }

    #[test]
    fn text_is_aligned_and_escaped() {
        let expected = [
            "ok       cgroups  v2",
            "failed   port     7600/tcp: held by \\u{1b}[2J",
            "                  fix: stop it",
            "",
            "1 ok, 0 warnings, 1 failed, 0 skipped",
        ];
        assert_eq!(report().lines(Paint(false)), expected);
    }

    #[test]
    fn json_has_every_field_in_every_check() {
        let expected = json!({
            "roles": ["server"],
            "checks": [
                { "id": "cgroups", "subject": null, "status": "ok", "message": "v2", "fix": null },
                { "id": "port", "subject": "7600/tcp", "status": "failed", "message": "held by \x1b[2J", "fix": "stop it" },
            ],
            "summary": { "ok": 1, "warning": 0, "failed": 1, "skipped": 0 },
        });
        assert_eq!(serde_json::to_value(report()).unwrap(), expected);
    }
}
