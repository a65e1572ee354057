//! The one step that a failed deployment asks of the user.

use std::fmt;

use optimus_common::reason::{BuildFix, NeedFix};
use optimus_common::{Bytes, WorkloadKey};

/// The next step after a failed deployment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStep {
    /// The program or its build is at fault, and the log shows how.
    FixError,
    SetVariable {
        key: WorkloadKey,
        name: String,
    },
    /// Raise the limit, and keep the reservation.
    RaiseMemory {
        key: WorkloadKey,
        request: Bytes,
        limit: Bytes,
    },
    /// Request less of this resource, which is a field of the project file.
    Lower(&'static str),
    Provide(NeedFix),
    Build(BuildFix),
    /// A step that the server has worded, or that no single setting expresses.
    Advice(String),
}

impl NextStep {
    /// Returns whether the step is a setting that `optimus deploy` can make for the user.
    pub fn is_setting(&self) -> bool {
        matches!(
            self,
            NextStep::SetVariable { .. } | NextStep::RaiseMemory { .. }
        )
    }
}

impl fmt::Display for NextStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NextStep::FixError => f.write_str("fix the error in the log above, then deploy again"),
            NextStep::SetVariable { key, name } => {
                write!(f, "run `optimus set {key} {name}=VALUE`, then deploy again")
            }
            NextStep::RaiseMemory {
                key,
                request,
                limit,
            } => write!(
                f,
                "run `optimus set {key} memory={request}..{limit}`, then deploy again"
            ),
            NextStep::Lower(field) => write!(f, "lower `{field}`, or add a node"),
            NextStep::Provide(fix) => fix.fmt(f),
            NextStep::Build(fix) => fix.fmt(f),
            NextStep::Advice(text) => f.write_str(text),
        }
    }
}
