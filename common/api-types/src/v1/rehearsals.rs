//! The result of rehearsing a deployment's release command.

pub use optimus_common::model::hazard::{Hazard, HazardName, HazardNames};
pub use optimus_common::model::rehearsal::{
    Compatibility, RehearsalFault, RehearsalMode, RehearsalReport, TableLock,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A finished rehearsal of a release command on a copy of the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rehearsal {
    pub result: RehearsalResult,
    /// Set if the result is `stopped`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<RehearsalFault>,
    /// The report in a few lines.
    pub summary: Vec<String>,
    /// Its paths and log lines need the `logs` permission.
    pub report: RehearsalReport,
}

/// The results, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RehearsalResult {
    Passed,
    /// The command passed, but nothing shows whether the current release still works.
    Unknown,
    /// The current release breaks on the new schema, and a user has accepted that.
    Accepted,
    Stopped,
}

impl Rehearsal {
    pub fn new(report: &RehearsalReport, accepted: &HazardNames) -> Self {
        let fault = report.fault(accepted);
        let result = match report.compatibility {
            _ if fault.is_some() => RehearsalResult::Stopped,
            Compatibility::Works { .. } if report.may_break_writes() => RehearsalResult::Unknown,
            Compatibility::Works { .. } => RehearsalResult::Passed,
            Compatibility::Breaks { .. } => RehearsalResult::Accepted,
            Compatibility::NoPaths | Compatibility::NoBaseline => RehearsalResult::Unknown,
        };
        Rehearsal {
            result,
            fault,
            summary: report.summary(),
            report: report.clone(),
        }
    }
}

impl RehearsalResult {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Unknown => "unknown",
            Self::Accepted => "accepted",
            Self::Stopped => "stopped",
        }
    }
}
