//! The cause of a workload's problem, with its evidence and its fix.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::NodeId;
use crate::units::{Bytes, Millicores};

/// The subcause of a kill at a memory limit that the node cannot exceed.
pub const NODE_TOO_SMALL: &str = "node_too_small";

/// One cause of a workload's problem. A finding never contains log text or the value of a secret or variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    pub cause: Cause,
    /// A more specific code, such as `application_error` or `unknown_host`. Later versions may add codes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subcause: Option<String>,
    pub confidence: Confidence,
    /// The problem, in one sentence.
    pub summary: String,
    pub evidence: Vec<Evidence>,
    /// The next step for a user.
    pub fix: String,
    /// The fix as an operation, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Remedy>,
}

impl Finding {
    /// Returns the most specific name of the cause, for display.
    pub fn title(&self) -> String {
        self.subcause
            .as_deref()
            .unwrap_or(self.cause.title())
            .replace('_', " ")
    }
}

/// The kind of problem.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    OutOfMemory,
    MemoryLeak,
    CpuThrottling,
    BadRelease,
    /// A variable, secret or config file is missing or wrong.
    BadConfiguration,
    /// A command, module or library is not installed.
    MissingDependency,
    WrongPort,
    WrongHealthCheck,
    SlowStart,
    /// A service that the workload connects to is unavailable.
    DependencyDown,
    DiskFull,
    PidsExhausted,
    FileDescriptorsExhausted,
    NoisyNeighbor,
    UnhealthyNode,
    Unschedulable,
    ImagePullFailed,
    BuildFailed,
    /// None of the other causes. The finding's `subcause` may name it.
    Unknown,
}

impl Cause {
    /// Returns the name for display.
    pub fn title(self) -> &'static str {
        match self {
            Cause::OutOfMemory => "out of memory",
            Cause::MemoryLeak => "memory leak",
            Cause::CpuThrottling => "CPU throttling",
            Cause::BadRelease => "bad release",
            Cause::BadConfiguration => "bad configuration or secret",
            Cause::MissingDependency => "missing dependency or command",
            Cause::WrongPort => "wrong port",
            Cause::WrongHealthCheck => "wrong health check",
            Cause::SlowStart => "slow start",
            Cause::DependencyDown => "dependency down",
            Cause::DiskFull => "disk full",
            Cause::PidsExhausted => "process limit reached",
            Cause::FileDescriptorsExhausted => "out of file descriptors",
            Cause::NoisyNeighbor => "noisy neighbor",
            Cause::UnhealthyNode => "unhealthy node",
            Cause::Unschedulable => "unschedulable",
            Cause::ImagePullFailed => "image pull failed",
            Cause::BuildFailed => "build failed",
            Cause::Unknown => "unknown cause",
        }
    }
}

/// How strongly the evidence supports a cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Confidence {
    /// The evidence fits, but other causes fit too.
    Low,
    /// The cause is inferred from logs or metrics.
    Medium,
    /// The kernel or Optimus observed the cause, or two independent sources agree.
    High,
}

impl Confidence {
    pub fn as_str(self) -> &'static str {
        match self {
            Confidence::Low => "low",
            Confidence::Medium => "medium",
            Confidence::High => "high",
        }
    }
}

/// One fact that supports a finding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Evidence {
    pub source: EvidenceSource,
    pub text: String,
}

/// The origin of a fact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EvidenceSource {
    /// The status of a replica or workload.
    Status,
    Metrics,
    /// A recognized kind of error in the logs. The line itself is not included.
    Logs,
    /// A release or its deployment.
    Release,
    Node,
}

/// An operation that fixes or mitigates a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Remedy {
    /// Set each replica's memory limit.
    RaiseMemory {
        limit: Bytes,
    },
    /// Set each replica's CPU limit.
    RaiseCpu {
        cpu: Millicores,
    },
    /// Set each replica's limit of processes and threads.
    RaisePids {
        pids: u32,
    },
    /// Roll back to this release.
    RollBack {
        release: u64,
    },
    /// Restart the workload's replicas.
    Restart,
    CordonNode {
        node: NodeId,
    },
}
