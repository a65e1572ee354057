//! Structured reasons for the state of a replica, deployment or node. The log, the API, the CLI and the console all use
//! the same values.
//!
//! Each reason has a stable code (`OPT-2101`), a message, and a hint about what to do. `optimus explain CODE` prints
//! the [`Code`]. Codes are never reused.

mod build;
mod codes;
mod memory;
mod need;
mod rehearsal;

pub use build::{BuildCause, BuildFix, MemoryShortage, VariableSupply};
pub use codes::{CODES, Code, code};
pub use memory::{HostMemory, MemoryUser, Oom};
pub use need::{NeedFix, UnmetNeed};
pub use rehearsal::RehearsalFault;

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::signal::signal_name;
use crate::text::counted;
use crate::time::{Span, Timestamp};
use crate::units::{Bytes, Millicores};
use crate::workload_text::WorkloadText;

/// The start of the step of a [`Reason::StartFailed`] for a file that exists but cannot be executed. The error is the
/// problem and its fix, separated by a semicolon.
pub const EXECUTE_STEP: &str = "execute the file";

/// The name of the isolation of exposed ports, among the limits that a node cannot enforce.
pub const PRIVATE_PORTS: &str = "private ports";

/// The exit status of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Exit {
    /// The exit code, if the process exited normally.
    pub code: Option<i32>,
    /// Signal number, if it was killed.
    pub signal: Option<i32>,
    /// Set if the OOM killer killed one of the replica's processes during this run.
    pub oom: Option<Oom>,
    pub at: Timestamp,
    /// How long the process ran.
    pub ran_for: Span,
}

/// The reason why a replica cannot be placed on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Refusal)]
pub enum InfeasibleReason {
    NodeDown,
    Cordoned,
    Cpu {
        #[serde(rename = "asked")]
        requested: Millicores,
        free: Millicores,
    },
    Memory {
        #[serde(rename = "asked")]
        requested: Bytes,
        free: Bytes,
    },
    PortReserved {
        port: u16,
    },
    NoFreePort,
    DriverMissing {
        driver: String,
    },
    /// The node does not meet a constraint. `found` is the node's value, if it has one.
    Constraint {
        rule: String,
        found: Option<String>,
    },
    Architecture {
        wanted: String,
        found: String,
    },
    Pool {
        wanted: String,
        found: String,
    },
    Disk {
        #[serde(rename = "asked")]
        requested: Bytes,
        free: Bytes,
    },
    /// Too few matching devices are free.
    Devices {
        kind: String,
        #[serde(rename = "asked")]
        requested: u32,
        free: u32,
    },
    VolumeMissing {
        volume: String,
    },
    VolumeElsewhere {
        volume: String,
        node: String,
    },
    /// Another replica has exclusive use of the volume.
    VolumeInUse {
        volume: String,
        by: String,
    },
    /// The workload requires distinct hosts, and the node already has one of its replicas.
    DistinctHosts,
    /// The replica would exceed the quota of its project or environment, which applies across all nodes.
    Quota {
        scope: String,
        #[serde(rename = "what")]
        resource: String,
        #[serde(rename = "asked")]
        requested: u64,
        #[serde(rename = "left")]
        remaining: u64,
    },
    /// The node reports that its disk is full.
    DiskFull,
    /// The node reports that its container engine is not responding.
    EngineDown,
}

/// The number of nodes that are infeasible for the same reason, for clusters too large to list each node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RefusalCount)]
pub struct InfeasibleNodeCount {
    pub nodes: u32,
    /// The node that came closest to fitting, and its reason.
    pub nearest: InfeasibleNode,
}

/// A node, and the reason why the replica cannot be placed on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = NodeRefusal)]
pub struct InfeasibleNode {
    pub node: String,
    #[serde(rename = "refusal")]
    pub reason: InfeasibleReason,
}

/// The reason why a replica, deployment or node is not in its desired state. The producer of a reason limits the length
/// of any external text in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    // Placement.
    NoNodes,
    NoNodeFits {
        nodes: Vec<InfeasibleNode>,
        /// A summary that replaces `nodes` when there are many.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        counts: Vec<InfeasibleNodeCount>,
        /// Set if the cause is something that no node can provide. It then replaces the lists in messages.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        need: Option<Box<UnmetNeed>>,
    },
    /// The quota of the project or environment is exhausted.
    OverQuota {
        scope: String,
        #[serde(rename = "what")]
        resource: String,
        #[serde(rename = "asked")]
        requested: u64,
        #[serde(rename = "left")]
        remaining: u64,
    },
    /// The replica is placed, but its node has not reported yet.
    WaitingForNode {
        node: String,
    },
    NodeDown {
        node: String,
        since: Timestamp,
    },
    // Startup.
    CommandNotFound {
        command: String,
    },
    NotExecutable {
        command: String,
    },
    DirMissing {
        dir: String,
    },
    UserUnknown {
        user: String,
    },
    PortTaken {
        port: u16,
        holder: Option<String>,
    },
    LimitNotEnforceable {
        what: String,
        why: String,
    },
    StartFailed {
        step: String,
        error: String,
    },
    LogDiskFull {
        path: String,
        dropped_lines: u64,
    },
    Starting,
    /// The node is downloading the image or artifact.
    Fetching {
        done: Bytes,
        total: Bytes,
    },
    // Running.
    NotReady {
        probe: String,
        last: String,
        listening: Vec<u16>,
        port: Option<u16>,
    },
    LivenessFailed {
        probe: String,
        last: String,
    },
    // Exited.
    Exited {
        exit: Exit,
    },
    OutOfMemory {
        exit: Exit,
        oom: Oom,
    },
    /// The process exited several times in a row. It will be restarted at `next_start`, which is 0 if no start is pending.
    CrashLoop {
        restarts: u32,
        next_start: Timestamp,
        #[schema(no_recursion)]
        last: Box<Reason>,
    },
    /// The replica disappeared without an exit record, because its supervisor was killed or the host rebooted.
    ExitUnknown {
        what: String,
    },
    // Intentional stops.
    StopRequested,
    Replaced {
        release: u64,
    },
    /// The replica was preempted by a workload with a higher priority.
    Preempted {
        by: String,
    },
    /// The replica has exited, and its `after_stop` command is running.
    #[serde(rename = "after_stop_runs")]
    AfterStopRunning {
        #[schema(no_recursion)]
        last: Box<Reason>,
    },
    // Deployments.
    DeadlinePassed {
        deadline: Span,
        #[serde(rename = "copy")]
        replica: Option<String>,
        #[schema(no_recursion)]
        last: Option<Box<Reason>>,
    },
    Superseded {
        by: u64,
    },
    Cancelled,
    /// The deployment depends on a workload that is not ready.
    WaitsFor {
        workload: String,
    },
    AwaitingPromotion,
    Paused {
        since: Timestamp,
        why: Option<String>,
    },
    Baking {
        until: Timestamp,
    },
    /// The new replicas perform worse than those of the previous release.
    AnalysisFailed {
        what: String,
    },
    /// The release failed and cannot be rolled back, because the previous release has the same spec.
    #[serde(rename = "nothing_to_go_back_to")]
    NoRollbackTarget {
        release: u64,
        #[schema(no_recursion)]
        last: Box<Reason>,
    },
    /// A user aborted the deployment.
    #[serde(rename = "called_off")]
    Aborted {
        why: Option<String>,
    },
    /// The environment is protected. The deployment is cancelled at `until` unless it is approved.
    AwaitingApproval {
        until: Timestamp,
        /// Other environments that must approve, because the deployment adds a route to one of their hosts.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        host_owners: Vec<String>,
    },
    /// The environment is frozen.
    Frozen {
        until: Timestamp,
        why: Option<String>,
    },
    /// The deployment was not approved in time.
    NotApproved {
        within: Span,
    },
    /// The release command failed.
    ReleaseCommand {
        why: String,
    },
    /// Something that the workload needs does not exist.
    Missing {
        what: String,
    },
    // Job runs and node maintenance.
    /// An attempt of a job run exceeded its `timeout`.
    TimedOut {
        after: Span,
    },
    /// Another run of the job is active.
    RunActive {
        run: u64,
    },
    /// The replica's node is being drained.
    Drained {
        node: String,
    },
    /// The node does not match the daemon's placement rules.
    #[serde(rename = "not_for_node")]
    DaemonNodeMismatch {
        node: String,
        why: InfeasibleReason,
    },
    /// The release command, which runs before the first replica starts, is running.
    #[serde(rename = "release_command_runs")]
    ReleaseCommandRunning {
        node: String,
        release: u64,
    },
    /// Another reason, with the replica's last log line attached.
    LastLine {
        #[schema(no_recursion)]
        reason: Box<Reason>,
        #[schema(value_type = String)]
        line: WorkloadText,
    },
    // Builds.
    /// The release is being built. If `node` is unset, the build is waiting for a free node.
    Building {
        node: Option<String>,
        /// The current step, starting at 1. Step 0 is preparation.
        step: u32,
        #[serde(rename = "of")]
        total: u32,
        /// The command of the step.
        #[serde(rename = "what")]
        command: String,
    },
    /// The build failed, and retrying would not help.
    BuildFailed {
        why: String,
        /// The last lines of the step's output.
        #[schema(value_type = Vec<String>)]
        last_lines: Vec<WorkloadText>,
        /// The cause, if the agent recognised it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Box<BuildCause>>,
    },
    // Nodes.
    /// The node's container engine is not responding. Its replicas show their last known state.
    EngineDown {
        error: String,
    },
    /// The exclusive replica was killed because its node could not renew its lease.
    LeaseEnded {
        exit: Exit,
    },
    /// The replica's private tmp directory is near or above its disk limit.
    #[serde(rename = "over_disk")]
    DiskNearlyFull {
        used: Bytes,
        limit: Bytes,
    },
    /// A volume is near or above its size limit.
    VolumeFull {
        volume: String,
        used: Bytes,
        size: Bytes,
    },
    /// The replica was restarted because these config files changed.
    FilesChanged {
        files: String,
    },
    /// The workload is healthy, but its backups have a problem.
    Backups {
        what: String,
    },
    /// The replica is ready, but the agent cannot scrape its `metrics` endpoint.
    ScrapeFailed {
        why: String,
    },
    // Rehearsals.
    /// The deploy waits for the rehearsal of this workload's release command.
    Rehearsing {
        workload: String,
    },
    RehearsalStopped {
        fault: RehearsalFault,
    },
    // The backup before an update.
    /// The deploy waits for the backup of this workload.
    BackingUp {
        workload: String,
    },
    /// The deploy has ended before it started, because the backup of this workload did not succeed.
    NotBackedUp {
        workload: String,
    },
}

impl Reason {
    /// Returns whether the root cause is a replica that the scheduler cannot place.
    pub fn is_unschedulable(&self) -> bool {
        matches!(
            self.root_cause(),
            Reason::NoNodeFits { .. }
                | Reason::OverQuota { .. }
                | Reason::DaemonNodeMismatch { .. }
        )
    }

    /// Returns the need that no node can meet, if that is the reason.
    pub fn unmet_need(&self) -> Option<&UnmetNeed> {
        match self {
            Reason::NoNodeFits { need, .. } => need.as_deref(),
            _ => None,
        }
    }

    /// The registered code of this reason.
    pub fn code(&self) -> &'static Code {
        use Reason::*;
        match self {
            NoNodes => &code::NO_NODES,
            NoNodeFits { .. } => &code::NO_NODE_FITS,
            OverQuota { .. } => &code::OVER_QUOTA,
            WaitingForNode { .. } => &code::WAITING_FOR_NODE,
            NodeDown { .. } => &code::NODE_DOWN,
            CommandNotFound { .. } => &code::COMMAND_NOT_FOUND,
            NotExecutable { .. } => &code::NOT_EXECUTABLE,
            DirMissing { .. } => &code::DIR_MISSING,
            UserUnknown { .. } => &code::USER_UNKNOWN,
            PortTaken { .. } => &code::PORT_IN_USE,
            LimitNotEnforceable { .. } => &code::LIMIT_NOT_ENFORCEABLE,
            StartFailed { .. } => &code::START_FAILED,
            LogDiskFull { .. } => &code::LOG_DISK_FULL,
            Starting => &code::STARTING,
            Fetching { .. } => &code::FETCHING,
            NotReady { .. } => &code::NOT_READY,
            LivenessFailed { .. } => &code::LIVENESS_FAILED,
            Exited { .. } => &code::EXITED,
            OutOfMemory { .. } => &code::OUT_OF_MEMORY,
            CrashLoop { .. } => &code::CRASH_LOOP,
            ExitUnknown { .. } => &code::EXIT_UNKNOWN,
            LeaseEnded { .. } => &code::LEASE_EXPIRED,
            StopRequested => &code::STOP_REQUESTED,
            Replaced { .. } => &code::REPLACED,
            Preempted { .. } => &code::PREEMPTED,
            AfterStopRunning { .. } => &code::AFTER_STOP_RUNNING,
            DeadlinePassed { .. } => &code::DEADLINE_EXCEEDED,
            Superseded { .. } => &code::SUPERSEDED,
            Cancelled => &code::CANCELLED,
            WaitsFor { .. } => &code::WAITING_FOR_WORKLOAD,
            AwaitingPromotion => &code::AWAITING_PROMOTION,
            Paused { .. } => &code::PAUSED,
            Baking { .. } => &code::BAKING,
            AnalysisFailed { .. } => &code::ANALYSIS_FAILED,
            NoRollbackTarget { .. } => &code::NO_ROLLBACK_TARGET,
            Aborted { .. } => &code::ABORTED,
            AwaitingApproval { .. } => &code::AWAITING_APPROVAL,
            Frozen { .. } => &code::FROZEN,
            NotApproved { .. } => &code::NOT_APPROVED,
            ReleaseCommand { .. } => &code::RELEASE_COMMAND_FAILED,
            Missing { .. } => &code::MISSING_DEPENDENCY,
            TimedOut { .. } => &code::RUN_TIMED_OUT,
            RunActive { .. } => &code::RUN_ACTIVE,
            Drained { .. } => &code::DRAINED,
            DaemonNodeMismatch { .. } => &code::DAEMON_NODE_MISMATCH,
            EngineDown { .. } => &code::ENGINE_DOWN,
            DiskNearlyFull { .. } => &code::DISK_NEARLY_FULL,
            VolumeFull { .. } => &code::VOLUME_FULL,
            ScrapeFailed { .. } => &code::SCRAPE_FAILED,
            FilesChanged { .. } => &code::FILES_CHANGED,
            Backups { .. } => &code::BACKUPS_NEED_ATTENTION,
            Rehearsing { .. } => &code::REHEARSING,
            RehearsalStopped { .. } => &code::REHEARSAL_STOPPED,
            BackingUp { .. } => &code::BACKING_UP,
            NotBackedUp { .. } => &code::CHANGE_HELD,
            ReleaseCommandRunning { .. } => &code::RELEASE_COMMAND_RUNNING,
            LastLine { reason, .. } => reason.code(),
            Building { .. } => &code::BUILDING,
            BuildFailed { .. } => &code::BUILD_FAILED,
        }
    }

    /// Returns the root cause, such as the exit behind a crash loop or missed deadline.
    pub fn root_cause(&self) -> &Reason {
        match self {
            Reason::CrashLoop { last, .. }
            | Reason::DeadlinePassed {
                last: Some(last), ..
            } => last.root_cause(),
            Reason::NoRollbackTarget { last, .. } | Reason::AfterStopRunning { last } => {
                last.root_cause()
            }
            Reason::LastLine { reason, .. } => reason.root_cause(),
            other => other,
        }
    }

    /// Returns whether the reason describes an intended or transient state, as opposed to a failure.
    pub fn is_benign(&self) -> bool {
        matches!(
            self,
            Reason::Starting
                | Reason::Fetching { .. }
                | Reason::WaitingForNode { .. }
                | Reason::StopRequested
                | Reason::Replaced { .. }
                | Reason::Preempted { .. }
                | Reason::AfterStopRunning { .. }
                | Reason::Superseded { .. }
                | Reason::Cancelled
                | Reason::WaitsFor { .. }
                | Reason::AwaitingPromotion
                | Reason::Paused { .. }
                | Reason::Baking { .. }
                | Reason::Aborted { .. }
                | Reason::AwaitingApproval { .. }
                | Reason::Frozen { .. }
                | Reason::RunActive { .. }
                | Reason::ReleaseCommandRunning { .. }
                | Reason::Rehearsing { .. }
                | Reason::BackingUp { .. }
                | Reason::Building { .. }
                | Reason::Drained { .. }
                | Reason::DaemonNodeMismatch { .. }
        )
    }
}

impl fmt::Display for InfeasibleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InfeasibleReason::NodeDown => write!(f, "node is down"),
            InfeasibleReason::Cordoned => write!(f, "node is cordoned"),
            InfeasibleReason::DiskFull => write!(f, "node's disk is full"),
            InfeasibleReason::EngineDown => write!(f, "node's container engine is not responding"),
            InfeasibleReason::Cpu { requested, free } => write!(
                f,
                "insufficient CPU: requested {}, {free} free",
                requested.human()
            ),
            InfeasibleReason::Memory { requested, free } => {
                write!(
                    f,
                    "insufficient memory: requested {}, {} free",
                    requested.human(),
                    free.human()
                )
            }
            InfeasibleReason::PortReserved { port } => {
                write!(f, "port {port} is reserved by another replica")
            }
            InfeasibleReason::NoFreePort => write!(f, "no free port in the node's dynamic range"),
            InfeasibleReason::DriverMissing { driver } => write!(f, "node has no {driver} driver"),
            InfeasibleReason::Constraint {
                rule,
                found: Some(found),
            } => {
                write!(f, "constraint {rule} not met: the node's value is {found}")
            }
            InfeasibleReason::Constraint { rule, found: None } => write!(
                f,
                "constraint {rule} not met: the node has no such attribute"
            ),
            InfeasibleReason::Architecture { wanted, found } => {
                write!(f, "built for {wanted}; the node is {found}")
            }
            InfeasibleReason::Pool { wanted, found } => {
                write!(f, "requires pool {wanted}; the node is in {found}")
            }
            InfeasibleReason::Disk { requested, free } => {
                write!(
                    f,
                    "insufficient disk: requested {}, {} free",
                    requested.human(),
                    free.human()
                )
            }
            InfeasibleReason::Devices {
                kind,
                requested,
                free,
            } => {
                write!(
                    f,
                    "insufficient devices: requested {requested} {kind}, {free} free"
                )
            }
            InfeasibleReason::VolumeMissing { volume } => write!(f, "there is no volume {volume}"),
            InfeasibleReason::VolumeElsewhere { volume, node } => {
                write!(f, "volume {volume} is on {node}")
            }
            InfeasibleReason::VolumeInUse { volume, by } => {
                write!(f, "volume {volume} is in use by {by} and is not shared")
            }
            InfeasibleReason::DistinctHosts => write!(
                f,
                "the workload requires distinct hosts and already has a replica on this node"
            ),
            InfeasibleReason::Quota {
                scope,
                resource: what,
                requested,
                remaining,
            } => {
                let format_amount = |n: &u64| match what.as_str() {
                    "cpu" => Millicores(u32::try_from(*n).unwrap_or(u32::MAX)).human(),
                    "memory" | "disk" => Bytes(*n).human(),
                    _ => n.to_string(),
                };
                let resource = if what == "copies" { "replica" } else { what };
                write!(
                    f,
                    "{resource} quota of {scope} exceeded: requested {}, {} left",
                    format_amount(requested),
                    format_amount(remaining)
                )
            }
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.code, self.signal) {
            (Some(code), _) => write!(f, "exited with status {code}")?,
            (None, Some(signal)) => write!(f, "killed by {}", signal_name(signal))?,
            (None, None) => write!(f, "ended")?,
        }
        write!(f, " after {}", self.ran_for.human())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Reason::*;
        match self {
            NoNodes => write!(f, "no node has joined the cluster"),
            NoNodeFits {
                need: Some(need), ..
            } => write!(f, "{need}"),
            NoNodeFits { nodes, counts, .. } => {
                write!(f, "unschedulable")?;
                for (
                    i,
                    InfeasibleNodeCount {
                        nodes,
                        nearest:
                            InfeasibleNode {
                                node,
                                reason: refusal,
                            },
                    },
                ) in counts.iter().enumerate()
                {
                    let separator = if i == 0 { ":" } else { ";" };
                    match nodes {
                        1 => write!(f, "{separator} {node}: {refusal}")?,
                        _ => write!(
                            f,
                            "{separator} {nodes} nodes: {refusal} (closest fit: {node})"
                        )?,
                    }
                }
                for (
                    i,
                    InfeasibleNode {
                        node,
                        reason: refusal,
                    },
                ) in nodes.iter().enumerate()
                {
                    write!(f, "{} {node}: {refusal}", if i == 0 { ":" } else { ";" })?;
                }
                Ok(())
            }
            OverQuota {
                scope,
                resource: what,
                requested,
                remaining,
            } => {
                let refusal = InfeasibleReason::Quota {
                    scope: scope.clone(),
                    resource: what.clone(),
                    requested: *requested,
                    remaining: *remaining,
                };
                write!(f, "{refusal}")
            }
            WaitingForNode { node } => write!(f, "waiting for {node} to report"),
            NodeDown { node, since } => write!(f, "node {node} has not responded since {since}"),
            CommandNotFound { command } => write!(f, "command `{command}` not found on the node"),
            NotExecutable { command } => {
                write!(f, "`{command}` is not executable by the workload's user")
            }
            DirMissing { dir } => write!(
                f,
                "directory {dir} does not exist on the node or is not accessible"
            ),
            UserUnknown { user } => write!(f, "user `{user}` does not exist on the node"),
            PortTaken {
                port,
                holder: Some(holder),
            } => write!(f, "port {port} is in use by {holder}"),
            PortTaken { port, holder: None } => {
                write!(f, "port {port} is in use by another process")
            }
            LimitNotEnforceable { what, why } => write!(f, "cannot enforce {what}: {why}"),
            StartFailed { step, error } => write!(f, "failed to {step}: {error}"),
            LogDiskFull {
                path,
                dropped_lines,
            } => write!(
                f,
                "log disk at {path} is full; {} dropped",
                counted(dropped_lines, "line")
            ),
            Starting => write!(f, "starting"),
            Fetching {
                done: Bytes(0),
                total: Bytes(0),
            } => write!(f, "downloading the image, artifact or toolchain"),
            Fetching {
                done,
                total: Bytes(0),
            } => write!(f, "downloading its software: {} so far", done.human()),
            Fetching { done, total } => {
                write!(
                    f,
                    "downloading the image or artifact: {} of {}",
                    done.human(),
                    total.human()
                )
            }
            NotReady {
                probe,
                last,
                listening,
                port,
            } => {
                write!(f, "{probe} not passing: {last}")?;
                match port {
                    Some(port) if !listening.contains(port) => match listening.as_slice() {
                        [] => write!(
                            f,
                            "; the process is not listening on any port, PORT is {port}"
                        ),
                        ports => {
                            let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
                            write!(
                                f,
                                "; the process is listening on {}, PORT is {port}",
                                ports.join(", ")
                            )
                        }
                    },
                    _ => Ok(()),
                }
            }
            LivenessFailed { probe, last } => write!(f, "{probe} failed: {last}"),
            Exited { exit } => write!(f, "{exit}"),
            OutOfMemory { oom, exit } if oom.by_host => write!(
                f,
                "its node ran out of memory: killed below its own limit of {} after {}",
                oom.limit.human(),
                exit.ran_for.human()
            ),
            OutOfMemory { oom, exit } => write!(
                f,
                "out of memory: killed at its limit of {} (peak {}) after {}",
                oom.limit.human(),
                oom.peak.human(),
                exit.ran_for.human()
            ),
            CrashLoop {
                restarts,
                next_start: Timestamp(0),
                last,
            } => write!(f, "crash loop: {}; {last}", counted(restarts, "restart")),
            CrashLoop {
                restarts,
                next_start,
                last,
            } => {
                write!(
                    f,
                    "crash loop: {}, next start at {next_start}; {last}",
                    counted(restarts, "restart")
                )
            }
            ExitUnknown { what } => write!(f, "exit status unknown: {what}"),
            LeaseEnded { exit } => {
                write!(
                    f,
                    "lease expired: no server was reachable, so the replica was killed after {}",
                    exit.ran_for.human()
                )
            }
            StopRequested => write!(f, "stopped on request"),
            Preempted { by } => write!(f, "preempted by higher-priority workload {by}"),
            AfterStopRunning { last } => write!(f, "running `after_stop`; {last}"),
            Replaced { release } => write!(f, "replaced by release {release}"),
            DeadlinePassed {
                deadline,
                replica,
                last,
            } => {
                write!(f, "no progress for {deadline}")?;
                if let Some(replica) = replica {
                    write!(f, "; {replica}")?;
                }
                if let Some(last) = last {
                    write!(f, ": {last}")?;
                }
                Ok(())
            }
            Superseded { by } => write!(f, "superseded by release {by}"),
            Cancelled => write!(f, "cancelled"),
            WaitsFor { workload } => write!(f, "waiting for {workload} to be ready"),
            AwaitingPromotion => write!(f, "waiting for promotion"),
            Paused { since, why: None } => write!(f, "paused since {since}"),
            Paused {
                since,
                why: Some(why),
            } => write!(f, "paused since {since}: {why}"),
            Baking { until } => write!(f, "baking: must stay healthy until {until}"),
            AnalysisFailed { what } => write!(f, "{what}"),
            NoRollbackTarget { release, last } => {
                write!(
                    f,
                    "{last}; the previous release {release} has the same spec, so there is nothing to roll back to"
                )
            }
            Aborted { why: None } => write!(f, "aborted"),
            Aborted { why: Some(why) } => write!(f, "aborted: {why}"),
            AwaitingApproval { until, host_owners } if host_owners.is_empty() => {
                write!(f, "waiting for approval until {until}")
            }
            AwaitingApproval { until, host_owners } => write!(
                f,
                "waiting for approval until {until}, because it adds a route to a host of {}",
                host_owners.join(" and ")
            ),
            Frozen { until, why: None } => write!(f, "the environment is frozen until {until}"),
            Frozen {
                until,
                why: Some(why),
            } => write!(f, "the environment is frozen until {until}: {why}"),
            NotApproved { within } => write!(f, "not approved within {within}"),
            ReleaseCommand { why } => write!(f, "the release command failed: {why}"),
            Missing { what } => write!(f, "{what}"),
            TimedOut { after } => write!(f, "timed out after {after}"),
            RunActive { run } => write!(f, "run {run} is active"),
            Drained { node } => write!(f, "node {node} is being drained"),
            DaemonNodeMismatch { node, why } => write!(f, "does not match node {node}: {why}"),
            FilesChanged { files } => write!(f, "restarted because {files} changed"),
            Backups { what } => write!(f, "backups: {what}"),
            ScrapeFailed { why } => write!(f, "cannot scrape metrics: {why}"),
            VolumeFull { volume, used, size } => write!(
                f,
                "volume {volume} is using {} of {}",
                used.human(),
                size.human()
            ),
            DiskNearlyFull { used, limit } => write!(
                f,
                "using {} of its {} disk limit",
                used.human(),
                limit.human()
            ),
            EngineDown { error } => {
                write!(f, "the node's container engine is not responding: {error}")
            }
            ReleaseCommandRunning { node, release } => write!(
                f,
                "the release command for release {release} is running on {node}"
            ),
            Rehearsing { workload } => write!(
                f,
                "rehearsing the release command of {workload} on a copy of the data"
            ),
            RehearsalStopped { fault } => write!(f, "{fault}"),
            BackingUp { workload } => {
                write!(f, "backing up {workload} before the new image starts")
            }
            NotBackedUp { workload } => write!(
                f,
                "the backup of {workload} before the new image did not succeed"
            ),
            Building { node: None, .. } => write!(f, "queued for a build"),
            Building {
                node: Some(node),
                step: 0,
                ..
            } => write!(f, "building on {node}: preparing"),
            Building {
                node: Some(node),
                step,
                total: of,
                command: what,
            } if step <= of => {
                write!(f, "building on {node}: step {step} of {of}: {what}")
            }
            Building {
                node: Some(node), ..
            } => write!(f, "building on {node}: packing the output"),
            BuildFailed { why, cause, .. } => {
                write!(f, "the build failed: {why}")?;
                cause.iter().try_for_each(|cause| write!(f, "; {cause}"))
            }
            LastLine { reason, line } => write!(f, "{reason}; last log line: {}", line.reveal()),
        }
    }
}
