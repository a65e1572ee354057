//! The Council's stored recommendations, policies and track record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::model::council::{
    AppliedAction, CouncilSnapshot, CouncilSubject, Deliberation, HealingAction, HealingPolicy,
    HealingPolicyRequest, Mind, RecommendationStatus, RecommendationTopic, ReplicaLimits, Stance,
};
use optimus_common::{DeploymentId, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::EnvironmentKey;

/// Maximum number of open, dismissed and watched recommendations. Further ones are not recorded.
pub const RECOMMENDATIONS_MAX: usize = 3000;
/// The part of [`RECOMMENDATIONS_MAX`] that only urgent recommendations may use.
const URGENT_RESERVE: usize = 500;
/// Number of closed recommendations that are kept.
pub const CLOSED_RECOMMENDATIONS_KEPT: usize = 500;
/// The initial weight of a mind's vote, in thousandths.
pub const WEIGHT_INITIAL: u32 = 1000;
/// The name under which automatic actions are audited.
pub const COUNCIL_NAME: &str = "council";

/// A recommendation's subject and ID.
pub type RecommendationKey = (CouncilSubject, u64);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Council {
    pub recommendations: OrdMap<RecommendationKey, Arc<RecommendationRow>>,
    /// The highest ID assigned so far.
    pub newest: u64,
    /// The policies that differ from the default.
    pub policies: OrdMap<EnvironmentKey, HealingPolicy>,
    pub paused_since: Option<Timestamp>,
    /// The weights of the minds that have a track record.
    pub weights: BTreeMap<Mind, u32>,
    /// The automatic actions of the last day, which the rate limits count and bound.
    pub recent: Vec<(Timestamp, WorkloadKey)>,
    pub healing: OrdMap<WorkloadKey, HealingRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecommendationRow {
    pub snapshot: Arc<CouncilSnapshot>,
    pub deliberation: Deliberation,
    /// The index at which the deliberation was recorded.
    pub revision: u64,
    /// Never `Snoozed`: a snoozed recommendation is open, so that the snooze ends without a write.
    pub status: RecommendationStatus,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    pub snoozed_until: Option<Timestamp>,
    pub dismiss_reason: Option<String>,
    pub applied: Option<AppliedAction>,
}

/// The effect of past actions on a workload. It outlives their recommendations, because the safeguards depend on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealingRecord {
    /// The limits that a user last chose, and the limits that automatic actions have set since.
    pub resized: Option<(ReplicaLimits, ReplicaLimits)>,
    /// The last time at which a limit was raised.
    pub raised_at: Option<Timestamp>,
    /// The kinds of action whose last outcome was a failure.
    pub failed: BTreeSet<HealingAction>,
}

impl Council {
    pub fn is_default(&self) -> bool {
        *self == Council::default()
    }

    pub fn policy(&self, key: &EnvironmentKey) -> HealingPolicy {
        self.policies.get(key).cloned().unwrap_or_default()
    }

    /// Returns the weight of every mind.
    pub fn all_weights(&self) -> BTreeMap<Mind, u32> {
        Mind::ALL
            .iter()
            .map(|mind| {
                (
                    *mind,
                    self.weights.get(mind).copied().unwrap_or(WEIGHT_INITIAL),
                )
            })
            .collect()
    }

    /// Returns a subject's recommendations, oldest first.
    pub fn rows_of<'a>(
        &'a self,
        subject: &CouncilSubject,
    ) -> impl Iterator<Item = (&'a RecommendationKey, &'a Arc<RecommendationRow>)> + use<'a> {
        self.recommendations
            .range((subject.clone(), 0)..=(subject.clone(), u64::MAX))
    }

    /// Returns the subject's recommendation on a topic, unless it is closed.
    pub fn live(
        &self,
        subject: &CouncilSubject,
        topic: RecommendationTopic,
    ) -> Option<(&RecommendationKey, &Arc<RecommendationRow>)> {
        self.rows_of(subject)
            .find(|(_, row)| row.is_live() && row.deliberation.topic == topic)
    }

    pub fn count_live(&self) -> usize {
        self.recommendations
            .values()
            .filter(|row| row.is_live())
            .count()
    }
}

/// Returns whether a recommendation on `topic` may be added to `live` existing ones.
pub fn has_room_for(topic: RecommendationTopic, live: usize) -> bool {
    live < RECOMMENDATIONS_MAX - if topic.is_urgent() { 0 } else { URGENT_RESERVE }
}

impl RecommendationRow {
    /// Returns whether the recommendation is not closed. Its subject gets no second one on the same topic.
    pub fn is_live(&self) -> bool {
        self.is_pending() || self.status == RecommendationStatus::Watching
    }

    /// Returns whether the recommendation is neither applied nor withdrawn.
    pub fn is_pending(&self) -> bool {
        matches!(
            self.status,
            RecommendationStatus::Open | RecommendationStatus::Dismissed
        )
    }

    pub fn is_snoozed(&self, now: Timestamp) -> bool {
        self.status == RecommendationStatus::Open
            && self.snoozed_until.is_some_and(|until| until > now)
    }

    pub fn is_vetoed(&self) -> bool {
        self.deliberation
            .votes
            .iter()
            .any(|vote| vote.stance == Stance::Veto)
    }

    /// Returns the release that the deliberation was about.
    pub fn release(&self) -> Option<u64> {
        self.snapshot.workload.as_ref().map(|facts| facts.release)
    }
}

/// A change to the Council's state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CouncilChange {
    /// Opens or revises the recommendations in `found`, and withdraws those in `withdrawn`.
    Record {
        found: Vec<(Arc<CouncilSnapshot>, Deliberation)>,
        withdrawn: Vec<RecommendationKey>,
    },
    /// Applies a recommendation's action, if the recommendation still has `revision`.
    Apply {
        key: RecommendationKey,
        revision: u64,
        by: Applicant,
        deployment: DeploymentId,
    },
    /// Reopens a recommendation, and hides it until the given time.
    Snooze {
        key: RecommendationKey,
        until: Timestamp,
    },
    Dismiss {
        key: RecommendationKey,
        reason: Option<String>,
    },
    /// Records the measured outcome of an action. If an automatic action has failed, `deployment` undoes it.
    Conclude {
        key: RecommendationKey,
        outcome: Outcome,
        detail: String,
        deployment: DeploymentId,
    },
    SetPolicy {
        environment: EnvironmentKey,
        change: HealingPolicyRequest,
    },
    /// Pauses or resumes all automatic actions.
    SetPaused(bool),
}

/// The origin of a request to apply a recommendation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applicant {
    Council,
    User {
        /// The reason for overriding a veto.
        override_reason: Option<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Succeeded,
    Failed,
    Inconclusive,
}

/// The reason why a recommendation cannot be applied or changed. Audit exports contain the variant names, so never
/// rename one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CouncilError {
    #[error("the recommendation is not open; `optimus council` lists those that are")]
    NotOpen,
    #[error(
        "the recommendation is advice and has no action to apply; `optimus council show ID` gives its next step"
    )]
    NoAction,
    #[error("the recommendation was revised after it was read; review it again")]
    Revised,
    #[error(
        "the workload has changed since the recommendation was made; run `optimus council run` to deliberate again"
    )]
    WorkloadChanged,
    #[error("the earlier release breaks on the migrated schema")]
    NewSchema,
    #[error("a deployment of the workload is in progress; wait for it to finish")]
    Deploying,
    #[error("the recommendation is vetoed; apply it with `--override REASON` to accept the risk")]
    Vetoed,
    #[error("the environment's policy does not make this action automatic")]
    NotAutomatic,
    #[error("automatic actions are paused")]
    Paused,
    #[error("the recommendation is snoozed")]
    Snoozed,
    #[error("the votes against the action are not outweighed")]
    Contested,
    #[error("the environment is protected, so a user must apply the action")]
    Protected,
    #[error("the environment is frozen")]
    Frozen,
    #[error("the new limits would exceed a quota or the environment's maximum")]
    OverQuota,
    #[error("this kind of action has failed for the workload before")]
    FailedBefore,
    #[error("the outcome of an earlier action on the workload is still being watched")]
    Watching,
    #[error("the rate limit of automatic actions has been reached")]
    RateLimited,
    #[error("the new limit would exceed the ceiling on automatic growth")]
    Ceiling,
}
