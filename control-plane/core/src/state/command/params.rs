//! The parameter types of commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::spec::{Resources, WorkloadSpec};
use optimus_common::{
    AllocId, Bytes, DeploymentId, Millicores, Name, Reason, RunId, Span, Timestamp, WorkloadKey,
};
use serde::{Deserialize, Serialize};

use crate::state::{RunPhase, ScheduledTime, SkipReason};

/// An action that a user can take on a workload's newest deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeploymentAction {
    /// Promotes the healthy new release.
    Promote,
    /// Stops the rollout. Failed replicas are still replaced.
    Pause,
    Resume,
    /// Cancels the deployment and keeps or restores the previous release.
    Abort,
    /// Deploys the failed release again.
    Retry,
    /// Rolls back to the given release, or to the previous one.
    RollBack {
        to: Option<u64>,
    },
    /// Approves the held deployment.
    Approve {
        by: String,
    },
    /// Like `RollBack`, but keeps the current settings and secrets.
    RollBackCode {
        to: Option<u64>,
    },
    /// Rolls back the workload together with the others that were built from the same upload or commit.
    RollBackDeploy {
        code_only: bool,
    },
    /// Rejects a release that has failed a check. If it is the current one, it is rolled back with its unit.
    Reject {
        release: u64,
    },
    /// Requests the deploy again that a rehearsal has stopped because the current release breaks on its schema.
    AcceptBreaking,
    /// Requests the deploy again that a hazard has ended, with the hazards that the command accepts.
    RepeatHeld,
}

/// Requested resource limits. `None` keeps the current value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLimits {
    #[serde(default)]
    pub cpu: Option<Millicores>,
    /// If only `cpu` is given, it sets both the request and the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<Millicores>,
    #[serde(default)]
    pub memory_request: Option<Bytes>,
    #[serde(default)]
    pub memory_limit: Option<Bytes>,
}

impl NewLimits {
    /// Applies the limits to `current`. If only one of memory request and limit is given, the other is adjusted so that
    /// the request does not exceed the limit.
    pub fn applied_to(self, current: Resources) -> Resources {
        let (cpu_request, cpu) = match (self.cpu_request, self.cpu) {
            (request, Some(limit)) => (request, limit),
            (Some(request), None) => (Some(request), current.cpu.max(request)),
            (None, None) => (current.cpu_request, current.cpu),
        };
        let (memory_request, memory_limit) = match (self.memory_request, self.memory_limit) {
            (None, Some(limit)) => (current.memory_request.min(limit), limit),
            (Some(request), None) => (request, current.memory_limit.max(request)),
            (request, limit) => (
                request.unwrap_or(current.memory_request),
                limit.unwrap_or(current.memory_limit),
            ),
        };
        Resources {
            cpu,
            cpu_request: cpu_request.filter(|request| *request != cpu),
            memory_request,
            memory_limit,
            ..current
        }
    }
}

/// A user's request for a job run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobRunRequest {
    pub key: WorkloadKey,
    pub id: RunId,
    #[serde(default)]
    pub params: BTreeMap<String, String>,
    #[serde(default)]
    pub payload: Option<Arc<Vec<u8>>>,
}

/// One decision of the leader about a job's runs, validated again when it is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RunStep {
    /// Activates the schedule of `release`. Scheduled times up to `decided` are ignored.
    Arm {
        key: WorkloadKey,
        release: u64,
        decided: Timestamp,
        next: Option<ScheduledTime>,
    },
    /// The scheduled time `due` has come.
    Due {
        key: WorkloadKey,
        due: ScheduledTime,
        start: Result<RunId, SkipReason>,
        next: Option<ScheduledTime>,
    },
    /// Creates the run that a new release triggers.
    Deploy {
        key: WorkloadKey,
        release: u64,
        id: RunId,
    },
    /// Starts a queued run.
    Begin { key: WorkloadKey, number: u64 },
    /// One of the run's allocations has succeeded.
    Done {
        key: WorkloadKey,
        number: u64,
        alloc: AllocId,
    },
    /// An attempt has failed. The next one may be placed at `retry_at`; without that, the run has failed.
    #[serde(rename = "Tried")]
    AttemptFailed {
        key: WorkloadKey,
        number: u64,
        alloc: AllocId,
        retry_at: Option<Timestamp>,
    },
    /// Ends a run for a reason other than its allocations' results.
    End {
        key: WorkloadKey,
        number: u64,
        phase: RunPhase,
        reason: Option<Reason>,
    },
}

/// An operator's change to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum NodeChange {
    /// Sets labels, and removes those whose value is `None`.
    Labels(BTreeMap<String, Option<String>>),
    Pool(Option<Name>),
    Cordon,
    /// Also cancels a drain.
    Uncordon,
    Drain {
        deadline: Option<Timestamp>,
        keep_daemons: bool,
    },
    CancelDrain,
    /// Replaces all settings at once. Clearing `cordoned` also cancels a drain.
    Set {
        labels: BTreeMap<String, String>,
        pool: Option<Name>,
        cordoned: bool,
    },
    /// Like `Drain`, and also moves the node's volumes to other nodes.
    DrainWithVolumes {
        deadline: Option<Timestamp>,
        keep_daemons: bool,
    },
    /// Like `Drain`, and also announces that the host will be off for up to `away`.
    DrainForMaintenance {
        deadline: Option<Timestamp>,
        keep_daemons: bool,
        move_volumes: bool,
        reboot: bool,
        away: Span,
    },
}

/// The facts that a server reports about itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerFacts {
    pub name: String,
    /// UDP `host:port` for peers and agents.
    pub address: String,
    /// `host:port` of the API.
    pub api: String,
    /// Software version, for display.
    pub version: String,
    /// The server's [`LEVEL`](crate::state::LEVEL).
    pub level: u32,
}

/// One workload of a deploy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeployItem {
    pub key: WorkloadKey,
    pub spec: Arc<WorkloadSpec>,
    #[serde(default)]
    pub source: Option<Arc<str>>,
    pub deployment: DeploymentId,
    /// Identifies the project file that declares the workload. `None` keeps the recorded file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "Provenance::is_default")]
    pub provenance: Provenance,
}

/// What a release records about the origin of its spec.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provenance {
    /// The spec was converted from a Compose file.
    pub is_from_compose: bool,
    /// The commit of a client's checkout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<Arc<optimus_common::commit::CommitInfo>>,
}

impl Provenance {
    /// Returns the provenance that a release passes on to those that are made from it.
    pub fn of(release: &crate::state::Release) -> Self {
        Provenance {
            is_from_compose: release.is_from_compose,
            commit: None,
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Stands in the Raft log for a source that equals that of the previous item.
const SAME_SOURCE: &str = "";

impl DeployItem {
    /// Leaves out each repetition of a project file, which would otherwise be in the log once per workload.
    pub fn compact_sources(items: &mut [DeployItem]) {
        let mut previous = None;
        for item in items {
            match &item.source {
                Some(_) if item.source == previous => item.source = Some(SAME_SOURCE.into()),
                _ => previous.clone_from(&item.source),
            }
        }
    }

    /// Reverses [`DeployItem::compact_sources`].
    pub(crate) fn expand_sources(mut items: Vec<DeployItem>) -> Vec<DeployItem> {
        let mut previous = None;
        for item in &mut items {
            match item.source.as_deref() {
                Some(SAME_SOURCE) if previous.is_some() => item.source.clone_from(&previous),
                _ => previous.clone_from(&item.source),
            }
        }
        items
    }
}
