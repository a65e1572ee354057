//! Stored deployments, and the routers that they shift traffic through.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::first_answer::Visit;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::hazard::{HazardName, HazardNames};
use optimus_common::model::rehearsal::{RehearsalMode, RehearsalReport};
use optimus_common::spec::Strategy;
use optimus_common::{AllocId, DeploymentId, Reason, Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Approval, Traffic, Workload};

/// Number of ended deployments kept per workload.
pub const DEPLOYMENTS_KEPT: usize = 20;
/// Maximum number of routers that acknowledge endpoints.
pub const ROUTERS_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub id: DeploymentId,
    pub key: WorkloadKey,
    pub release: u64,
    #[serde(default)]
    pub from_release: Option<u64>,
    pub trigger: DeploymentTrigger,
    pub phase: DeploymentPhase,
    pub created_at: Timestamp,
    #[serde(default)]
    pub ended_at: Option<Timestamp>,
    /// Maximum time without progress.
    pub deadline: Span,
    /// The highest number of replicas that were ready at once. `progress_at` is when it last grew.
    pub progress: u32,
    pub progress_at: Timestamp,
    #[serde(default)]
    pub reason: Option<Reason>,
    /// Start time of the current phase.
    #[serde(default)]
    pub since: Option<Timestamp>,
    #[serde(default = "rolling")]
    pub strategy: Strategy,
    /// Index of the current canary step. For blue-green, 1 once the old replicas may stop.
    #[serde(default)]
    pub step: u32,
    /// Percentage of traffic sent to the new release. `None` weights all replicas equally.
    #[serde(default)]
    pub weight: Option<u32>,
    #[serde(default)]
    pub paused: Option<Pause>,
    /// The canaries were promoted, so the remaining replicas may be replaced.
    #[serde(default)]
    pub promoted: bool,
    /// A user aborted the deployment. It ends as cancelled once the previous release runs again.
    #[serde(rename = "called_off", default)]
    pub aborted: bool,
    /// The replica count before the deployment, which a rollback restores.
    #[serde(rename = "from_copies", default)]
    pub from_replicas: Option<u32>,
    /// Number of times that healthy replicas became unready again.
    #[serde(default)]
    pub relapses: u32,
    /// The deployment has passed its preflight checks.
    #[serde(default)]
    pub prepared: bool,
    /// The reason why nodes do not have the image or artifact yet.
    #[serde(rename = "lacks", default, skip_serializing_if = "Option::is_none")]
    pub prefetch_reason: Option<Reason>,
    /// The allocation that runs or ran the release command. Set only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release_step: Option<AllocId>,
    /// The approval that admitted the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approval: Option<Approval>,
    /// The other environments that owned the release's hosts when the held deployment was requested or approved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_owners: Vec<super::EnvironmentKey>,
    /// The routers' counts since the current step began.
    #[serde(default, skip_serializing_if = "is_nothing")]
    pub traffic: Traffic,
    /// History of phases and traffic weights. Empty if the deployment began before all servers supported it.
    #[serde(rename = "way", default, skip_serializing_if = "Vec::is_empty")]
    pub phase_history: Vec<PhaseHistoryEntry>,
    /// The requester, as named in the audit log.
    #[serde(rename = "asked_by", default, skip_serializing_if = "Option::is_none")]
    pub triggered_by: Option<String>,
    /// The build that the deployment waits or waited for before starting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<optimus_common::BuildId>,
    /// Number of crashes in each slot during the watch period that follows a successful deployment.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub crashes: BTreeMap<u32, u32>,
    /// The target release before this deployment. Unlike `from_release`, it need not have been stable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// Set for every deployment of a deploy that is rehearsed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Box<RehearsalGate>>,
    /// Set for every deployment of a change that brings another image to data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Arc<BackupGate>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub visit: Option<Visit>,
}

/// The backups that must succeed before the deployments of one change start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGate {
    /// A deployment of the change, from which the IDs of the backup runs are derived.
    pub id: DeploymentId,
    pub workloads: Vec<WorkloadKey>,
}

/// The rehearsals that must pass before a deployment starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalGate {
    pub mode: RehearsalMode,
    /// The deployments of the same deploy whose release command is rehearsed. They may include this one.
    pub awaits: Vec<DeploymentId>,
    /// The result of this deployment's own rehearsal.
    pub report: Option<Arc<RehearsalReport>>,
    /// The hazards that the request has named. Read it with [`Self::accepted`].
    #[serde(default, skip_serializing_if = "HazardNames::is_empty")]
    pub named: HazardNames,
}

impl RehearsalGate {
    pub fn accepted(&self) -> HazardNames {
        match self.mode {
            RehearsalMode::AcceptBreaking => HazardName::OF_REHEARSALS.into(),
            RehearsalMode::Deploy | RehearsalMode::Only => self.named.clone(),
        }
    }
}

/// The cause of a deployment. The serialised names are part of the API and of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeploymentTrigger {
    /// A deploy or an edit, or any other request whose release has yet to pass its canary or its release command.
    Deploy,
    Restart,
    Scale,
    Retry,
    Rollback,
    Resize,
    Secrets,
}

impl std::fmt::Display for DeploymentTrigger {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Deploy => "deploy",
            Self::Restart => "restart",
            Self::Scale => "scale",
            Self::Retry => "retry",
            Self::Rollback => "rollback",
            Self::Resize => "resize",
            Self::Secrets => "secrets",
        })
    }
}

/// An entry in a deployment's history: a new phase or traffic weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseHistoryEntry {
    pub at: Timestamp,
    pub phase: DeploymentPhase,
    pub weight: Option<u32>,
    /// Requests per 1000 that went to the new release at this weight, as counted by routers.
    #[serde(rename = "counted", default, skip_serializing_if = "Option::is_none")]
    pub observed_permille: Option<u32>,
}

/// Maximum number of history entries per deployment. Later entries are dropped.
const PHASE_HISTORY_MAX: usize = 64;

impl Deployment {
    /// Appends the current phase and weight to the history if they have changed.
    pub(crate) fn record_phase(&mut self, at: Timestamp) {
        let current = (self.phase, self.weight);
        if self.phase_history.len() < PHASE_HISTORY_MAX
            && self
                .phase_history
                .last()
                .is_none_or(|last| (last.phase, last.weight) != current)
        {
            self.phase_history.push(PhaseHistoryEntry {
                at,
                phase: current.0,
                weight: current.1,
                observed_permille: None,
            });
        }
    }

    pub fn rehearsal_report(&self) -> Option<&RehearsalReport> {
        self.rehearsal.as_ref()?.report.as_deref()
    }

    /// Returns whether the deployment continues after its deadline, because its replica may be migrating data.
    pub fn is_overdue(&self) -> bool {
        self.phase.is_forward() && matches!(self.reason, Some(Reason::DeadlinePassed { .. }))
    }

    /// Returns the release that `reason` is about. The failure of a rollback replaces the failure that caused it.
    pub fn release_of_reason(&self) -> u64 {
        let has_failed_rollback =
            self.phase == DeploymentPhase::Failed && self.rollback_began_at().is_some();
        (self.from_release.filter(|_| has_failed_rollback)).unwrap_or(self.release)
    }

    /// Returns when the rollback began, or else when it ended if the history has no such entry.
    pub(crate) fn rollback_began_at(&self) -> Option<Timestamp> {
        use DeploymentPhase::{RolledBack, RollingBack};
        let mut history = self.phase_history.iter();
        let entry = history.rfind(|entry| entry.phase == RollingBack);
        let is_returning = matches!(self.phase, RollingBack | RolledBack);
        (entry.map(|entry| entry.at)).or(self.since.filter(|_| is_returning))
    }

    /// Stores the measured traffic share in the history and resets the counts, before the weight changes.
    pub(crate) fn finish_traffic_sample(&mut self) {
        let new = u128::from(self.traffic.new.requests);
        let old = u128::from(self.traffic.old.requests);
        let weight = self.weight;
        if let Some(last) = self
            .phase_history
            .last_mut()
            .filter(|last| last.weight == weight && new + old > 0)
        {
            last.observed_permille = Some((new * 1000 / (new + old)) as u32);
        }
        self.traffic = Traffic::default();
    }
}

fn is_nothing(traffic: &Traffic) -> bool {
    *traffic == Traffic::default()
}

fn rolling() -> Strategy {
    Strategy::Rolling
}

/// A router, which sends requests to replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterRow {
    /// The router has acknowledged all endpoints up to this index.
    pub generation: u64,
    /// Time of the router's last recorded acknowledgement.
    #[serde(rename = "heard_at")]
    pub acked_at: Timestamp,
}

/// A user's pause of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub since: Timestamp,
    #[serde(default)]
    pub why: Option<String>,
}

/// Returns whether replicas of the previous release may still be placed.
pub fn keeps_previous_release(workload: &Workload, newest: &Deployment) -> bool {
    let left_in_place =
        newest.phase == DeploymentPhase::Failed && workload.release == newest.release;
    newest.from_release.is_some() && (newest.phase.is_forward() || left_in_place)
}

impl Deployment {
    /// Returns whether the old replicas currently all stay alongside the new ones.
    pub fn keeps_old(&self) -> bool {
        match self.strategy {
            Strategy::Rolling => false,
            Strategy::Canary => !self.promoted,
            Strategy::BlueGreen => self.step == 0,
        }
    }
}
