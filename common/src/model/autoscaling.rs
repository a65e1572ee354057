//! The autoscaler's decisions and holds.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::gauge::{Finite, Gauge};
use crate::time::Timestamp;

/// A change of the replica count by the autoscaler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScaleDecision {
    pub at: Timestamp,
    /// The replica count before the decision.
    pub from: u32,
    /// The replica count after the decision.
    pub to: u32,
    pub cause: ScaleCause,
    /// The metric that needed the most replicas. Set if the cause is `load`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<ScaleLoad>,
}

/// The cause of a [`ScaleDecision`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ScaleCause {
    /// A metric was above or below its target.
    Load,
    /// A schedule raised the minimum.
    Schedule,
    /// The service had no request for `idle_after`.
    Idle,
    /// A request arrived for an idle service.
    Request,
}

/// A metric and its target, both per replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScaleLoad {
    pub metric: Gauge,
    /// The total divided by the replica count before the decision.
    pub value: Finite,
    pub target: Finite,
}

/// A reason why the autoscaler keeps the replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ScaleHold {
    /// A deployment is in progress.
    Deployment,
    /// Some or all metrics are missing.
    MissingMetrics,
    /// Replicas are starting or not ready.
    Starting,
    /// The load is low, but has not been for long enough.
    Stabilizing,
    /// The load needs more replicas than the range or the environment allows.
    Maximum,
    /// The quota allows no more replicas.
    Quota,
    /// No node can take another replica.
    Capacity,
    /// The service cannot scale to zero, because a node's agent is too old to start it again.
    OutdatedAgent,
}

impl fmt::Display for ScaleDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ScaleDecision {
            at: _,
            from,
            to,
            cause,
            load,
        } = self;
        write!(
            f,
            "autoscaled from {from} to {to} {}: ",
            if *to == 1 { "replica" } else { "replicas" }
        )?;
        match (cause, load) {
            (
                ScaleCause::Load,
                Some(ScaleLoad {
                    metric,
                    value,
                    target,
                }),
            ) => {
                write!(
                    f,
                    "{metric} was {} per replica, and the target is {}",
                    metric.format(value.get()),
                    metric.format(target.get())
                )
            }
            (ScaleCause::Load, None) => f.write_str("the load changed"),
            (ScaleCause::Schedule, _) => f.write_str("a schedule raised the minimum"),
            (ScaleCause::Idle, _) => f.write_str("no request arrived within `idle_after`"),
            (ScaleCause::Request, _) => f.write_str("a request arrived"),
        }
    }
}

impl fmt::Display for ScaleHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ScaleHold::Deployment => "a deployment is in progress",
            ScaleHold::MissingMetrics => "metrics are missing",
            ScaleHold::Starting => "replicas are starting or not ready",
            ScaleHold::Stabilizing => {
                "the load must stay low for longer before replicas are removed"
            }
            ScaleHold::Maximum => "the load needs more replicas than the maximum",
            ScaleHold::Quota => "the quota allows no more replicas",
            ScaleHold::Capacity => "no node can take another replica",
            ScaleHold::OutdatedAgent => "scaling to zero needs newer agents; upgrade every node",
        })
    }
}
