//! Stored events and their details.

use std::fmt;

use optimus_common::backup::UnarchivedChanges;
use optimus_common::join_token::Role;
use optimus_common::model::backups::BackupTask;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::text::counted;
use optimus_common::units::Bytes;
use optimus_common::{KeyId, Reason, Span, Timestamp, clock_skew};
use serde::{Deserialize, Serialize};

use super::{Binding, CommandError, RunPhase, SkipReason};

pub const EVENTS_KEPT: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub index: u64,
    /// Position among the events of the same state index.
    pub n: u32,
    pub at: Timestamp,
    pub kind: EventKind,
    /// The object that the event is about, such as `shop/prod/web`, `shop/prod/web-0` or `node/host-1`.
    pub subject: String,
    /// The message text, used if not all servers supported structured details when the event occurred.
    pub message: String,
    #[serde(default)]
    pub reason: Option<Reason>,
    /// The structured details, from which the message is rendered.
    #[serde(rename = "what", default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<EventDetail>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    ClusterCreated,
    ClusterUpgraded,
    ServerJoined,
    ServerLeaving,
    ServerLeft,
    NodeJoined,
    NodeUp,
    NodeDown,
    NodeRemoved,
    CaRotation,
    ClockSkew,
    TokenCreated,
    TokenRefused,
    DeploymentStarted,
    DeploymentEnded,
    WorkloadScaled,
    WorkloadStopped,
    WorkloadRemoved,
    #[serde(rename = "copy_placed")]
    ReplicaPlaced,
    #[serde(rename = "copy_started")]
    ReplicaStarted,
    #[serde(rename = "copy_ready")]
    ReplicaReady,
    #[serde(rename = "copy_not_ready")]
    ReplicaNotReady,
    #[serde(rename = "copy_exited")]
    ReplicaExited,
    #[serde(rename = "copy_stopped")]
    ReplicaStopped,
    #[serde(rename = "copy_failed")]
    ReplicaFailed,
    DeploymentShifted,
    DeploymentPromoted,
    DeploymentPaused,
    #[serde(rename = "copy_updated")]
    ReplicaUpdated,
    RunStarted,
    RunEnded,
    RunSkipped,
    NodeChanged,
    NodeDraining,
    NodeDrained,
    Rebalanced,
    SecretSet,
    /// A user attached to a replica.
    #[serde(rename = "copy_entered")]
    ReplicaAttached,
    Backup,
    EnvironmentChanged,
    DeploymentHeld,
    DeploymentApproved,
    AccessChanged,
    Build,
    CertificateIssued,
    CertificateFailed,
    /// A process of a replica was OOM-killed, and the replica keeps running.
    #[serde(rename = "copy_oom_kill")]
    ReplicaOomKill,
    /// A recommendation was applied or has an outcome, or automatic actions were paused or resumed.
    Council,
    /// An autoscaled service needs more replicas than it can get.
    AutoscaleLimited,
    AlertFiring,
    AlertResolved,
    /// A pipeline run started, waits or ended, or a repository connection or preview changed. The subject is the project.
    Pipeline,
    /// A workload lost an override, a backup policy, a domain or a volume mount.
    SettingsDropped,
    /// A workload's maintenance mode was turned on or off.
    MaintenanceChanged,
    /// A database's standby replaced its failed primary.
    DatabaseFailover,
    /// A database's standby was built, got in sync, fell behind or took over in a switchover.
    DatabaseStandby,
    DatabaseUpgrade,
}

/// The details of one event. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventDetail {
    /// Free text from a user or node, or for an event too rare to have its own variant.
    #[serde(rename = "Words")]
    Text(String),

    ClusterCreated,
    /// A restored cluster was resumed.
    ClusterResumed,
    ClusterUpgraded(u32),
    ServerJoined {
        id: u64,
        name: String,
        address: String,
    },
    ServerLeaving(u64),
    ServerLeft(u64),
    CaAnnounced {
        number: u32,
        signing: u32,
    },
    CaForced,
    RootKeyReplaced,
    /// Milliseconds by which the member's clock is ahead. `None` means that it is back in sync.
    #[serde(rename = "Clock")]
    ClockSkew(Option<i64>),

    TokenCreated {
        uses: u32,
        role: Role,
        until: Timestamp,
    },
    JoinRefused(Box<CommandError>),
    NodeJoined,
    NodeUp,
    NodeDown,
    NodeRemoved {
        #[serde(rename = "copies")]
        replicas: u32,
    },
    /// A condition that a node had reported has cleared.
    #[serde(rename = "NoLonger")]
    NodeConditionCleared(String),
    NodeLabelled,
    #[serde(rename = "NodePooled")]
    NodePoolChanged(String),
    NodeCordoned,
    NodeUncordoned,
    NodeSet,
    Draining {
        until: Option<Timestamp>,
    },
    #[serde(rename = "DrainingAtOnce")]
    DrainingImmediately,
    DrainCancelled,
    Drained(Span),
    RebalanceSet {
        automatic: bool,
        moves: u32,
        every: Span,
    },
    Rebalancing(u32),

    Scaled {
        from: u32,
        to: u32,
    },
    Stopped,
    Removing,
    Removed,
    DeploymentStarted {
        trigger: String,
        release: u64,
    },
    DeploymentEnded {
        phase: DeploymentPhase,
        release: u64,
    },
    DeploymentShifted {
        release: u64,
        weight: u32,
    },
    DeploymentPromoted(u64),
    DeploymentPaused(u64),
    DeploymentResumed(u64),
    DeploymentHeld(u64),
    DeploymentApproved {
        by: String,
        release: u64,
    },

    #[serde(rename = "CopyPlaced")]
    ReplicaPlaced {
        release: u64,
        node: String,
    },
    /// The replica was updated in place to this release.
    #[serde(rename = "CopyUpdated")]
    ReplicaUpdated(u64),
    #[serde(rename = "CopyStarted")]
    ReplicaStarted {
        pid: u32,
    },
    #[serde(rename = "CopyReady")]
    ReplicaReady,
    #[serde(rename = "CopyNotReady")]
    ReplicaNotReady,
    #[serde(rename = "CopyStopped")]
    ReplicaStopped,
    /// The event's reason says how the replica exited.
    #[serde(rename = "CopyExited")]
    ReplicaExited,
    #[serde(rename = "CopyFailed")]
    ReplicaFailed,
    /// The replica is in backoff. The event's reason says why it must restart.
    #[serde(rename = "CopyWaits")]
    ReplicaBackoff,

    RunDue {
        number: u64,
        /// Local time with its zone, for display.
        at: String,
    },
    RunDeployed {
        number: u64,
        release: u64,
    },
    #[serde(rename = "RunAsked")]
    RunRequested(u64),
    RunEnded {
        number: u64,
        phase: RunPhase,
    },
    RunSkipped {
        /// Local time with its zone, for display.
        due: String,
        why: SkipReason,
    },

    EnvironmentCreated,
    EnvironmentChanged,
    EnvironmentRemoved,
    SecretSet {
        name: String,
        version: u64,
    },
    SecretRemoved(String),

    Building(Box<Reason>),
    Built(Span),
    BuildFailed,
    BuildCancelled,

    /// A scheduled backup was skipped because `another` was active, or because it could not start in time.
    BackupSkipped {
        another: bool,
    },
    BackupEnded {
        task: BackupTask,
        failed: bool,
        /// The run's result or error message.
        #[serde(rename = "said")]
        message: String,
    },
    #[serde(rename = "BackupCalledOff")]
    BackupCancelled {
        /// The cancelled run's final message.
        #[serde(rename = "said")]
        message: String,
    },
    /// WAL archiving is lagging. `None` means that it has caught up.
    #[serde(rename = "BackupUnsaved")]
    WalUnarchived(Option<UnarchivedChanges>),
    #[serde(rename = "BackupLate")]
    BackupOverdue(Span),
    #[serde(rename = "BackupInTime")]
    BackupUpToDate,
    RestoreSlow {
        took: Span,
        target: Span,
    },
    BackupPassword,
    RecoveryKey,

    UserAdded,
    UserRemoved,
    #[serde(rename = "UserRegrouped")]
    UserGroupsChanged,
    UserSet {
        password: bool,
        disabled: Option<bool>,
    },
    TwoFactor(super::two_factor::TwoFactorEvent),
    RoleSet,
    RoleRemoved,
    Bound(Binding),
    Unbound(Binding),
    #[serde(rename = "KeyMade")]
    KeyCreated {
        id: KeyId,
        label: String,
    },
    KeyRevoked {
        id: KeyId,
        label: String,
    },
    ProviderSet,
    ProviderRemoved,
    SigningKeysReplaced,
    /// A refresh token was used twice.
    #[serde(rename = "TokenCopied")]
    RefreshTokenReused {
        address: String,
    },

    /// Backups were deleted, together with their copies.
    #[serde(rename = "BackupsLetGo")]
    BackupsDeleted {
        backups: u32,
        newest: Timestamp,
    },

    CertificateIssued {
        not_after: Timestamp,
    },
    CertificateFailed {
        error: String,
        next_attempt: Timestamp,
    },

    /// Processes other than the replica's main process were OOM-killed.
    ChildOomKill {
        kills: u64,
        limit: Option<Bytes>,
    },
    /// Like `ChildOomKill`, because the node ran out of memory.
    HostOomKill {
        kills: u64,
        host: Box<optimus_common::reason::HostMemory>,
    },
    /// The replica was asked to stop, and had not exited at the end of its grace period.
    ReplicaKilled {
        grace: optimus_common::Span,
    },
    /// The replica restarts without data that it wrote outside its volumes.
    DataKept,
    /// Stands for `count` occurrences of an event. `last` is the newest of them.
    Repeated {
        count: u32,
        last_at: Timestamp,
        last: Box<EventDetail>,
    },

    Autoscaled(optimus_common::model::autoscaling::ScaleDecision),
    AutoscaleLimited {
        replicas: u32,
        hold: optimus_common::model::autoscaling::ScaleHold,
    },
}

impl<S: AsRef<str> + ?Sized> From<&S> for EventDetail {
    fn from(text: &S) -> Self {
        EventDetail::Text(text.as_ref().to_owned())
    }
}

impl EventDetail {
    fn render(&self, reason: Option<&Reason>) -> String {
        match (self, reason) {
            (
                EventDetail::Repeated {
                    count: 1,
                    last_at,
                    last,
                },
                _,
            ) => format!("{} (at {last_at})", last.render(reason)),
            (
                EventDetail::Repeated {
                    count,
                    last_at,
                    last,
                },
                _,
            ) => format!("{} ({count} times, last at {last_at})", last.render(reason)),
            (EventDetail::ReplicaExited | EventDetail::ReplicaFailed, Some(reason)) => {
                reason.to_string()
            }
            (EventDetail::ReplicaBackoff, Some(reason)) => reason.root_cause().to_string(),
            _ => self.to_string(),
        }
    }

    /// Builds the detail for a rejected second host with a node's identity.
    pub fn duplicate_node(name: &str, address: &str) -> Self {
        EventDetail::Text(format!(
            "rejected another host with this node's identity: {name} at {address}"
        ))
    }
}

impl Event {
    /// Returns the event's human-readable message.
    pub fn render_message(&self) -> String {
        self.detail.as_ref().map_or_else(
            || self.message.clone(),
            |detail| detail.render(self.reason.as_ref()),
        )
    }

    /// Returns the number of occurrences, if the event stands for coalesced events.
    pub fn count(&self) -> Option<u32> {
        match self.detail {
            Some(EventDetail::Repeated { count, .. }) => Some(count),
            _ => None,
        }
    }
}

impl fmt::Display for EventDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use EventDetail::*;
        let fixed: &str = match self {
            Text(text) => text,
            ClusterCreated => "cluster created",
            ClusterResumed => "restored cluster resumed",
            ClusterUpgraded(version) => return write!(f, "cluster upgraded to version {version}"),
            ServerJoined { id, name, address } => {
                return write!(f, "server {id} ({name}) joined at {address}");
            }
            ServerLeaving(id) => return write!(f, "server {id} is leaving"),
            ServerLeft(id) => return write!(f, "server {id} has left"),
            CaAnnounced { number, signing } => {
                return write!(
                    f,
                    "distributing CA {number}; CA {signing} keeps signing until all members trust the new CA"
                );
            }
            CaForced => "the CA rotation no longer waits for nodes in this phase",
            RootKeyReplaced => "root key rotated",
            ClockSkew(Some(ms)) => return write!(f, "clock is {}", clock_skew::format_skew(*ms)),
            ClockSkew(None) => "clock is back in sync",

            TokenCreated { uses, role, until } => {
                let s = if *uses == 1 { "" } else { "s" };
                return write!(
                    f,
                    "join token created for {uses} {role}{s}, valid until {until}"
                );
            }
            JoinRefused(refusal) => return write!(f, "join refused: {refusal}"),
            NodeJoined => "node joined the cluster",
            NodeUp => "node is up",
            NodeDown => "node is not responding",
            NodeRemoved { replicas: copies } => {
                return write!(
                    f,
                    "node removed; {copies} of its replicas are considered lost"
                );
            }
            NodeConditionCleared(description) => return write!(f, "resolved: {description}"),
            NodeLabelled => "node labels set",
            NodePoolChanged(pool) => return write!(f, "node assigned to pool {pool}"),
            NodeCordoned => "cordoned: no new replicas will be scheduled",
            NodeUncordoned => "uncordoned: accepting replicas again",
            NodeSet => "node settings changed",
            Draining { until: Some(until) } => {
                return write!(
                    f,
                    "draining; replicas that remain at {until} will be stopped"
                );
            }
            Draining { until: None } => "draining",
            DrainingImmediately => "draining immediately: stopping its replicas",
            DrainCancelled => "drain cancelled",
            Drained(took) => return write!(f, "drained in {}", took.human()),
            RebalanceSet {
                automatic,
                moves,
                every,
            } => {
                let how = if *automatic {
                    "automatically"
                } else {
                    "only on request"
                };
                return write!(
                    f,
                    "rebalancing moves at most {} every {every}, {how}",
                    counted(moves, "replica")
                );
            }
            Rebalancing(moves) => {
                return write!(
                    f,
                    "moving {} to rebalance the nodes",
                    counted(moves, "replica")
                );
            }

            Scaled { from, to } => {
                return write!(f, "scaled from {from} to {}", counted(to, "replica"));
            }
            Autoscaled(decision) => return write!(f, "{decision}"),
            AutoscaleLimited { replicas, hold } => {
                return write!(f, "cannot scale above {replicas}: {hold}");
            }
            Stopped => "stopped on request",
            Removing => "being removed on request",
            Removed => "removed",
            DeploymentStarted { trigger, release } => {
                return write!(f, "{trigger}: release {release}");
            }
            DeploymentEnded { phase, release } => {
                return match phase {
                    DeploymentPhase::Succeeded => write!(f, "release {release} is deployed"),
                    DeploymentPhase::Failed => write!(f, "release {release} failed"),
                    DeploymentPhase::RollingBack => write!(
                        f,
                        "release {release} failed; rolling back to the previous release"
                    ),
                    DeploymentPhase::RolledBack => write!(f, "release {release} was rolled back"),
                    other => write!(f, "deployment of release {release} was {}", other.as_str()),
                };
            }
            DeploymentShifted { release, weight } => {
                return write!(f, "release {release} receives {weight}% of the traffic");
            }
            DeploymentPromoted(release) => return write!(f, "release {release} was promoted"),
            DeploymentPaused(release) => {
                return write!(f, "deployment of release {release} paused");
            }
            DeploymentResumed(release) => {
                return write!(f, "deployment of release {release} resumed");
            }
            DeploymentHeld(release) => {
                return write!(f, "deployment of release {release} is on hold");
            }
            DeploymentApproved { by, release } => {
                return write!(f, "{by} approved the deployment of release {release}");
            }

            ReplicaPlaced { release, node } => {
                return write!(f, "release {release} placed on {node}");
            }
            ReplicaUpdated(release) => return write!(f, "updated in place to release {release}"),
            ReplicaStarted { pid } => return write!(f, "started, pid {pid}"),
            ReplicaReady => "ready",
            ReplicaNotReady => "no longer ready",
            ReplicaStopped => "stopped",
            ReplicaExited => "ended",
            ReplicaFailed => "failed",
            DataKept => {
                "restarts without the data that it wrote outside its volumes; `optimus cp --kept` has the files for a week"
            }
            ReplicaBackoff => "waiting to restart",
            ChildOomKill { kills, limit } => {
                match kills {
                    1 => f.write_str("out of memory: a child process was killed")?,
                    _ => write!(f, "out of memory: {kills} child processes were killed")?,
                }
                if let Some(limit) = limit {
                    write!(f, " (limit {})", limit.human())?;
                }
                "; the replica is still running"
            }
            HostOomKill { kills, host } => {
                match kills {
                    1 => f.write_str("the node ran out of memory: a child process was killed")?,
                    _ => write!(
                        f,
                        "the node ran out of memory: {kills} child processes were killed"
                    )?,
                }
                return write!(f, "; {host}");
            }
            ReplicaKilled { grace } => {
                return write!(
                    f,
                    "killed, because it did not exit within {grace} of the stop signal; `stop.grace` sets that time"
                );
            }
            Repeated { .. } => return f.write_str(&self.render(None)),

            RunDue { number, at } => return write!(f, "run {number}, due at {at}"),
            RunDeployed { number, release } => {
                return write!(f, "run {number} of release {release}");
            }
            RunRequested(number) => return write!(f, "run {number} on request"),
            RunEnded { number, phase } => {
                let how = match phase {
                    RunPhase::Succeeded => "succeeded",
                    RunPhase::Failed => "failed",
                    _ => "was cancelled",
                };
                return write!(f, "run {number} {how}");
            }
            RunSkipped { due, why } => {
                write!(f, "skipped the run scheduled for {due}: ")?;
                match why {
                    SkipReason::Overlap { run } => return write!(f, "run {run} is still active"),
                    SkipReason::Missed => "it was missed",
                    SkipReason::CaughtUp => "it was missed; a later run replaces it",
                    SkipReason::Full => "the run queue was full",
                }
            }

            EnvironmentCreated => "environment created",
            EnvironmentChanged => "environment rules changed",
            EnvironmentRemoved => "environment removed",
            SecretSet { name, version } => {
                return write!(f, "secret {name} set to version {version}");
            }
            SecretRemoved(name) => return write!(f, "secret {name} removed"),

            Building(reason) => return write!(f, "{reason}"),
            Built(took) => return write!(f, "built in {}", took.human()),
            BuildFailed => "the build failed",
            BuildCancelled => "the build was cancelled",

            BackupSkipped { another: true } => {
                "scheduled backup skipped: another backup run is in progress"
            }
            BackupSkipped { another: false } => {
                "scheduled backup skipped: it could not start in time"
            }
            BackupEnded {
                task,
                failed,
                message,
            } => {
                let description = match (task, failed) {
                    (BackupTask::Backup, true) => "a backup failed",
                    (BackupTask::Backup, false) => "backed up",
                    (BackupTask::Restore, true) => "a restore failed",
                    (BackupTask::Restore, false) => "restored",
                    (BackupTask::Check, true) => "backup verification failed",
                    (BackupTask::Check, false) => "backups verified",
                    (BackupTask::Forget, true) => "old backups could not be removed",
                    (BackupTask::Forget, false) => "old backups were removed",
                    (BackupTask::Copy, true) => "backups could not be copied",
                    (BackupTask::Copy, false) => "backups copied",
                    (BackupTask::Drill, true) => "restore test failed",
                    (BackupTask::Drill, false) => "restore test passed",
                };
                return write!(f, "{description}: {message}");
            }
            BackupCancelled { message } => {
                return write!(f, "backup operation cancelled: {message}");
            }
            WalUnarchived(Some(UnarchivedChanges { since, why })) => {
                return write!(f, "database changes since {since} may be lost: {why}");
            }
            WalUnarchived(None) => "WAL archiving has caught up",
            BackupOverdue(target) => {
                return write!(f, "the latest backup is older than the RPO of {target}");
            }
            BackupUpToDate => "the latest backup meets the RPO again",
            RestoreSlow { took, target } => {
                return write!(
                    f,
                    "a restore takes {}, longer than the RTO of {target}",
                    took.human()
                );
            }
            BackupsDeleted { backups: 1, newest } => {
                return write!(f, "the backup from {newest} is no longer retained");
            }
            BackupsDeleted { backups, newest } => {
                return write!(
                    f,
                    "{backups} backups are no longer retained, the latest from {newest}"
                );
            }
            BackupPassword => "backup password changed",
            RecoveryKey => "new backup recovery key set",

            UserAdded => "the user was added",
            UserRemoved => "the user was removed",
            UserGroupsChanged => "the user's groups have changed",
            UserSet { password, disabled } => {
                let comma = if *password && disabled.is_some() {
                    ", "
                } else {
                    ""
                };
                let password = if *password {
                    "the password was changed"
                } else {
                    ""
                };
                let disabled = match disabled {
                    Some(true) => "the user was disabled",
                    Some(false) => "the user was enabled",
                    None => "",
                };
                return write!(f, "{password}{comma}{disabled}");
            }
            TwoFactor(event) => return write!(f, "{event}"),
            RoleSet => "the role was set",
            RoleRemoved => "the role was removed",
            Bound(binding) => return write!(f, "{binding:#}"),
            Unbound(binding) => return write!(f, "role binding removed: {binding:#}"),
            KeyCreated { id, label } => {
                return write!(f, "API key {} `{label}` was created", id.short());
            }
            KeyRevoked { id, label } => {
                return write!(f, "API key {} `{label}` was revoked", id.short());
            }
            ProviderSet => "identity provider configured",
            ProviderRemoved => "identity provider removed",
            SigningKeysReplaced => {
                "signing keys rotated: previously issued access tokens are rejected"
            }
            RefreshTokenReused { address } => {
                let description = "was reused, which means it was copied; the session was revoked";
                return write!(
                    f,
                    "a refresh token of the session from {address} {description}"
                );
            }

            CertificateIssued { not_after } => {
                return write!(f, "certificate issued, valid until {not_after}");
            }
            CertificateFailed {
                error,
                next_attempt,
            } => {
                return write!(
                    f,
                    "certificate order failed: {error} (next attempt at {next_attempt})"
                );
            }
        };
        f.write_str(fixed)
    }
}
