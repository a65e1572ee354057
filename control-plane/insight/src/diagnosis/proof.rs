//! Builds findings, and describes reasons without the text that a workload controls.

use optimus_common::Reason;
use optimus_common::model::diagnosis::{
    Cause, Confidence, Evidence, EvidenceSource, Finding, Remedy,
};
use optimus_common::protocol::TEXT_MAX;
use optimus_core::deployments::readiness::http_status;

use super::logs::LogError;

/// A finding, with the log lines that must be kept apart from it.
pub(super) struct Proof {
    pub finding: Finding,
    pub log_lines: Vec<String>,
    /// The logged error that the finding rests on.
    pub error: Option<String>,
}

impl Proof {
    pub fn new(
        cause: Cause,
        confidence: Confidence,
        summary: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        let finding = Finding {
            cause,
            subcause: None,
            confidence,
            summary: summary.into(),
            evidence: vec![],
            fix: fix.into(),
            remedy: None,
        };
        Proof {
            finding,
            log_lines: vec![],
            error: None,
        }
    }

    pub fn evidence(mut self, source: EvidenceSource, text: impl Into<String>) -> Self {
        self.finding.evidence.push(Evidence {
            source,
            text: text.into(),
        });
        self
    }

    pub fn remedy(mut self, remedy: Option<Remedy>) -> Self {
        self.finding.remedy = remedy;
        self
    }

    /// Adds a recognized error as evidence, and keeps its line.
    pub fn logged(self, found: Option<(LogError, &str)>) -> Self {
        let Some((error, line)) = found else {
            return self;
        };
        self.evidence(
            EvidenceSource::Logs,
            format!("the logs report that {}", error.describe()),
        )
        .error(line)
    }

    pub fn subcause(mut self, code: &str) -> Self {
        self.finding.subcause = Some(code.to_owned());
        self
    }

    pub fn error(self, message: &str) -> Self {
        let mut proof = self.quote([message]);
        proof.error = proof.log_lines.last().cloned();
        proof
    }

    pub fn quote<'l>(mut self, lines: impl IntoIterator<Item = &'l str>) -> Self {
        self.log_lines.extend(
            lines
                .into_iter()
                .map(|line| line[..line.floor_char_boundary(TEXT_MAX)].to_owned()),
        );
        self
    }
}

fn describe_check(result: &str) -> String {
    let known = [
        "connection refused",
        "connection reset",
        "connection closed",
        "timed out",
        "the response is not valid HTTP",
    ];
    match (
        http_status(result),
        known.into_iter().find(|text| result.starts_with(text)),
    ) {
        (Some(status), _) => format!("check fails: HTTP {status}"),
        (None, Some(text)) => format!("check fails: {text}"),
        (None, None) => "check fails".to_owned(),
    }
}

/// Describes a root cause. A reason that may quote a workload's output or name another project is reduced to its title.
pub(super) fn describe(reason: &Reason) -> String {
    match reason {
        Reason::NotReady {
            last,
            listening,
            port: Some(_),
            ..
        } if listening.is_empty() => {
            format!(
                "the readiness {}; the process is not listening on any port",
                describe_check(last)
            )
        }
        Reason::NotReady { last, .. } => format!("the readiness {}", describe_check(last)),
        Reason::LivenessFailed { last, .. } => format!("the liveness {}", describe_check(last)),
        Reason::StartFailed { step, .. } => format!("failed to {step}"),
        Reason::PortTaken { port, .. } => format!("port {port} is in use"),
        Reason::Missing { what } if what.starts_with("secret ") || what.starts_with("volume ") => {
            what.clone()
        }
        Reason::NoNodes
        | Reason::NoNodeFits { .. }
        | Reason::OverQuota { .. }
        | Reason::NodeDown { .. }
        | Reason::CommandNotFound { .. }
        | Reason::NotExecutable { .. }
        | Reason::DirMissing { .. }
        | Reason::UserUnknown { .. }
        | Reason::LogDiskFull { .. }
        | Reason::Exited { .. }
        | Reason::OutOfMemory { .. }
        | Reason::WaitsFor { .. }
        | Reason::AnalysisFailed { .. }
        | Reason::TimedOut { .. }
        | Reason::DiskNearlyFull { .. }
        | Reason::VolumeFull { .. } => reason.to_string(),
        other => format!("{} ({})", other.code().title, other.code().code),
    }
}
