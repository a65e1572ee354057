//! The Council's deliberations, actions and self-healing policies.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use super::council_snapshot::*;
use crate::gauge::Gauge;
use crate::ids::DeploymentId;
use crate::time::{Span, Timestamp};

/// The default time for which the outcome of an action is watched.
pub const DEFAULT_WATCH: Span = Span::secs(30 * 60);

/// Declares an enum whose variants have fixed names in JSON, in storage and on the command line.
/// `$text` is a token tree, because utoipa ignores a `rename` whose value is a `literal` fragment.
macro_rules! named {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $text:tt,)+ }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
        pub enum $name { $($(#[$doc])* #[serde(rename = $text)] $variant),+ }

        impl $name {
            pub const ALL: &[$name] = &[$($name::$variant),+];
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $($name::$variant => $text),+ })
            }
        }
    };
}

named! {
    /// A member of the Council.
    Mind {
        Reliability = "reliability",
        Performance = "performance",
        Capacity = "capacity",
        Cost = "cost",
        Security = "security",
        DataProtection = "data_protection",
    }
}

named! {
    /// What a recommendation is about, most urgent first. A subject has at most one open recommendation for each topic.
    RecommendationTopic {
        RollBack = "roll_back",
        RaiseMemory = "raise_memory",
        RaiseCpu = "raise_cpu",
        /// A diagnosed problem that the Council has no action for.
        Fault = "fault",
        /// A node's disk or a workload's volume will be full.
        DiskFull = "disk_full",
        /// The remaining nodes could not run the replicas of a lost node.
        NodeLoss = "node_loss",
        Backups = "backups",
        SecretInEnv = "secret_in_env",
        RunsAsRoot = "runs_as_root",
        UnusualLoad = "unusual_load",
        LowerLimits = "lower_limits",
    }
}

named! {
    /// A kind of action, for which each environment chooses a mode.
    HealingAction {
        RollBack = "roll_back",
        RaiseMemory = "raise_memory",
        RaiseCpu = "raise_cpu",
        LowerLimits = "lower_limits",
    }
}

named! {
    /// What the Council does about a kind of action.
    HealingMode {
        /// It does not recommend the action.
        Off = "off",
        /// It recommends the action, and a user applies it.
        Suggest = "suggest",
        /// It applies the action automatically.
        Auto = "auto",
    }
}

named! {
    /// A mind's position on a proposal.
    Stance {
        For = "for",
        Abstain = "abstain",
        Against = "against",
        /// The proposal breaks a hard invariant.
        Veto = "veto",
    }
}

named! {
    /// The result of a vote.
    CouncilVerdict {
        /// The votes for the proposal outweigh those against it.
        Recommended = "recommended",
        /// They do not. Only a user can apply the action.
        Contested = "contested",
        /// A user can apply the action only by overriding the veto.
        Vetoed = "vetoed",
    }
}

named! {
    /// The stage of a recommendation.
    RecommendationStatus {
        Open = "open",
        Snoozed = "snoozed",
        Dismissed = "dismissed",
        /// The evidence no longer supports it.
        Withdrawn = "withdrawn",
        /// It was applied, and its outcome is being measured.
        Watching = "watching",
        Succeeded = "succeeded",
        /// The predicted outcome failed, and the change is still in place.
        Failed = "failed",
        /// The predicted outcome failed, and the change was reverted.
        Undone = "undone",
        /// The outcome is unknown, because the workload changed again or metrics were missing.
        Inconclusive = "inconclusive",
    }
}

impl RecommendationTopic {
    /// Returns the topic's kind of action, or `None` if it is advice only.
    pub fn action(self) -> Option<HealingAction> {
        match self {
            RecommendationTopic::RollBack => Some(HealingAction::RollBack),
            RecommendationTopic::RaiseMemory => Some(HealingAction::RaiseMemory),
            RecommendationTopic::RaiseCpu => Some(HealingAction::RaiseCpu),
            RecommendationTopic::LowerLimits => Some(HealingAction::LowerLimits),
            _ => None,
        }
    }

    /// Returns whether the topic is about a workload that is failing or is about to.
    pub fn is_urgent(self) -> bool {
        self <= RecommendationTopic::Fault
    }
}

/// A change to a workload, with the values before and after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CouncilAction {
    /// A live resize of every replica.
    Resize {
        from: ReplicaLimits,
        to: ReplicaLimits,
    },
    /// A rollback from one release to another.
    RollBack { from: u64, to: u64 },
}

impl CouncilAction {
    /// Returns the lines of the project file that change, each before and after. Empty for a rollback.
    pub fn diff(&self) -> Vec<(String, String)> {
        let CouncilAction::Resize { from, to } = self else {
            return Vec::new();
        };
        from.lines()
            .into_iter()
            .zip(to.lines())
            .filter(|(before, after)| before != after)
            .collect()
    }
}

impl fmt::Display for CouncilAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CouncilAction::RollBack { from, to } => {
                write!(f, "roll back from release {from} to release {to}")
            }
            CouncilAction::Resize { .. } => {
                write!(
                    f,
                    "set {}",
                    Vec::from_iter(self.diff().into_iter().map(|(_, line)| line)).join(" and ")
                )
            }
        }
    }
}

/// One part of an action's predicted outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutcomeCheck {
    NoOutOfMemory,
    NoCrashes,
    /// The mean of a percentage stays at or below this value.
    AtMost {
        metric: Gauge,
        percent: u32,
    },
}

impl fmt::Display for OutcomeCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OutcomeCheck::NoOutOfMemory => f.write_str("no replica runs out of memory"),
            OutcomeCheck::NoCrashes => f.write_str("no replica crashes"),
            OutcomeCheck::AtMost { metric, percent } => {
                write!(f, "{metric} averages at most {percent}%")
            }
        }
    }
}

/// A mind's vote. A vote against and a veto are the dissent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CouncilVote {
    pub mind: Mind,
    pub stance: Stance,
    /// The mind's weight at the time, in thousandths.
    pub weight: u32,
    /// Empty if the proposal is outside the mind's area.
    pub reason: String,
}

/// One mind's proposal, and the votes of all minds on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Deliberation {
    pub topic: RecommendationTopic,
    /// The mind that made the proposal.
    pub mind: Mind,
    /// One sentence. It holds no measurements, which are in `evidence`.
    pub summary: String,
    pub evidence: Vec<String>,
    /// The time at which a forecast problem will occur.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due: Option<Timestamp>,
    /// The change that applying the recommendation makes. Advice has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<CouncilAction>,
    /// What a user should do, apart from applying the action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<String>,
    /// The predicted outcome of the action. Its deployment must succeed too.
    pub checks: Vec<OutcomeCheck>,
    pub votes: Vec<CouncilVote>,
    pub verdict: CouncilVerdict,
}

/// The record of an applied action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AppliedAction {
    pub at: Timestamp,
    /// The user as named in the audit log, or `council`.
    pub by: String,
    pub automatic: bool,
    /// The user's reason for overriding a veto.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub override_reason: Option<String>,
    pub deployment: DeploymentId,
    /// The release that the action deployed.
    pub release: u64,
    /// The time for which the outcome is watched, from the end of the deployment.
    pub watch: Span,
    /// The measured outcome, in one sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
}

/// An environment's self-healing policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealingPolicy {
    /// The mode of each kind of action.
    pub modes: BTreeMap<HealingAction, HealingMode>,
    /// The time for which the outcome of an action is watched.
    pub watch: Span,
}

impl Default for HealingPolicy {
    fn default() -> Self {
        HealingPolicy {
            modes: HealingAction::ALL
                .iter()
                .map(|action| (*action, HealingMode::Suggest))
                .collect(),
            watch: DEFAULT_WATCH,
        }
    }
}

/// A change to a self-healing policy. Omitted settings keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HealingPolicyRequest {
    #[serde(default)]
    pub modes: BTreeMap<HealingAction, HealingMode>,
    /// From 1 second to 7 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<Span>,
}
