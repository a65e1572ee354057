//! The autoscaler's stored status of a service, and the changes that it proposes.

use optimus_common::model::autoscaling::{ScaleCause, ScaleDecision, ScaleHold, ScaleLoad};
use optimus_common::spec::Autoscale;
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::tables::is_false;
use super::{State, Workload};
use crate::future_timestamps::zero_if_future;

/// Minimum time between two records that a service is in use.
const USE_INTERVAL_MIN: Span = Span::secs(10);

/// The status of a service whose target release has an autoscaling policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AutoscaleRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_decision: Option<ScaleDecision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<ScaleHold>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<Reason>,
    /// Whether an event has reported that the service cannot grow beyond its current count.
    #[serde(skip_serializing_if = "is_false")]
    pub has_reported_limit: bool,
    /// The last recorded time at which a proxy had a request or connection for a service that scales to zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_at: Option<Timestamp>,
}

impl AutoscaleRow {
    /// Returns whether a use of the service at `now` must be recorded. Most are not, which keeps writes rare.
    pub fn is_use_record_due(&self, policy: &Autoscale, now: Timestamp) -> bool {
        self.since_use(now) >= use_interval(policy)
    }

    /// Returns whether `idle_after` has passed since the last use, even if that use was not recorded.
    pub fn is_unused(&self, policy: &Autoscale, now: Timestamp) -> bool {
        self.since_use(now).0 >= policy.idle_after.0 + use_interval(policy).0
    }

    fn since_use(&self, now: Timestamp) -> Span {
        now.since(
            self.used_at
                .map_or(Timestamp(0), |at| zero_if_future(at, now)),
        )
    }
}

fn use_interval(policy: &Autoscale) -> Span {
    Span(policy.idle_after.0 / 4).max(USE_INTERVAL_MIN)
}

/// A change by the autoscaler. It is refused unless the workload still has this revision and replica count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoscaleChange {
    pub key: WorkloadKey,
    pub revision: u64,
    pub replicas: u32,
    pub step: AutoscaleStep,
}

impl AutoscaleChange {
    pub fn new(workload: &Workload, step: AutoscaleStep) -> Self {
        AutoscaleChange {
            key: workload.key.clone(),
            revision: workload.revision,
            replicas: workload.replicas,
            step,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AutoscaleStep {
    Scale {
        to: u32,
        cause: ScaleCause,
        load: Option<ScaleLoad>,
    },
    /// Sets or clears the reason why the replica count stays.
    Hold {
        hold: Option<ScaleHold>,
        blocked_by: Option<Reason>,
    },
    /// Records that a proxy has a request or connection for the service.
    Used,
}

impl State {
    /// Returns the autoscaling policy of a workload's target release.
    pub fn autoscale_policy(&self, workload: &Workload) -> Option<&Autoscale> {
        self.release(&workload.key, workload.release)?
            .spec
            .autoscale
            .as_deref()
    }

    /// Returns whether a workload's newest deployment has started and not ended.
    pub fn is_rolling_out(&self, workload: &Workload) -> bool {
        workload
            .deployment
            .and_then(|id| self.deployments.get(&id))
            .is_some_and(|deployment| !deployment.phase.is_final())
    }
}
