//! The results of backup runs, as the leader proposes them and as decisions read them.

use optimus_common::backup::{Finding, Findings, WalReplayEnd};
use optimus_common::injected_bugs::is_injected;
use serde::{Deserialize, Serialize};

use super::{
    BackupRow, BackupRun, DrillRecord, RecoveryPoint, RepositoryUsageRecord, inferred_history,
};

pub type BackupResult = Result<BackupOutcome, RunFailure>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BackupOutcome {
    /// Human-readable result.
    #[serde(rename = "said")]
    pub message: String,
    #[serde(default)]
    pub point: Option<RecoveryPoint>,
    /// The copies that were made. Each has the `reported_at` of its original.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<RecoveryPoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RepositoryUsageRecord>,
    /// The result of a successful restore drill.
    #[serde(rename = "proof", default, skip_serializing_if = "Option::is_none")]
    pub drill: Option<DrillRecord>,
    #[serde(default, skip_serializing_if = "Findings::is_empty")]
    pub findings: Findings,
    /// Where a restore's replay of the WAL ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_end: Option<WalReplayEnd>,
}

/// Why a run failed. Without findings it is encoded as its message alone, which older servers can decode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "EncodedFailure", into = "EncodedFailure")]
#[error("{message}")]
pub struct RunFailure {
    pub message: String,
    pub findings: Findings,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum EncodedFailure {
    Text(String),
    Typed { message: String, findings: Findings },
}

impl From<EncodedFailure> for RunFailure {
    fn from(encoded: EncodedFailure) -> Self {
        match encoded {
            EncodedFailure::Text(message) => message.into(),
            EncodedFailure::Typed { message, findings } => RunFailure { message, findings },
        }
    }
}

impl From<RunFailure> for EncodedFailure {
    fn from(RunFailure { message, findings }: RunFailure) -> Self {
        match findings.is_empty() {
            true => EncodedFailure::Text(message),
            false => EncodedFailure::Typed { message, findings },
        }
    }
}

impl From<String> for RunFailure {
    fn from(message: String) -> Self {
        let findings = Findings::new();
        RunFailure { message, findings }
    }
}

impl From<&str> for RunFailure {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

/// Returns whether a result has parts that need [`Feature::TypedBackupResults`].
pub(crate) fn is_typed(result: &BackupResult) -> bool {
    match result {
        Ok(outcome) => !outcome.findings.is_empty() || outcome.replay_end.is_some(),
        Err(failure) => !failure.findings.is_empty(),
    }
}

impl BackupRun {
    pub fn has_found(&self, finding: Finding) -> bool {
        Finding::of_result(&self.findings, &self.message).contains(&finding)
    }

    /// Returns where the run's replay of the WAL ended.
    pub fn reached(&self) -> Option<WalReplayEnd> {
        (self.replay_end.clone()).or_else(|| WalReplayEnd::from_message(&self.message))
    }
}

/// A restore or a drill that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRead {
    /// The number of the run.
    pub run: u64,
    pub findings: Findings,
}

impl BackupRow {
    /// Returns the last restore or drill of a snapshot, if it failed.
    pub fn failed_read(&self, point: &RecoveryPoint) -> Option<FailedRead> {
        match self.epochs.is_some() && !is_injected("failed-reads-from-runs") {
            true => self.failed_reads.get(&point.snapshot).cloned(),
            false => inferred_history::failed_reads(self).remove(&point.snapshot),
        }
    }
}
