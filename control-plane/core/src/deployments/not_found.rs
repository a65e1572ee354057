//! Fails a canary that responds with 404 where the old replicas succeed.
//!
//! Only a collapse counts, because a sound release lacks some files of its predecessor, such as hashed assets.

use std::collections::BTreeMap;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::routing::RequestCounts;
use optimus_common::spec::Strategy;
use optimus_common::{DeploymentId, Reason};

use super::proportion::Proportion;
use crate::state::{Alloc, Deployment, DeploymentStep, State};

/// Minimum number of 404 responses of the canary.
const RESPONSES_MIN: u64 = 10;
/// Minimum share of 404 among the canary's 2xx and 404 responses.
const SHARE_MIN: f64 = 0.9;
/// Minimum difference from the share of the old replicas.
const MIN_EFFECT: f64 = 0.5;

/// The counts of each canary that is baking or awaits its promotion.
#[derive(Debug, Default)]
pub(super) struct NotFoundWatch(BTreeMap<DeploymentId, Sides>);

#[derive(Debug, Default)]
struct Sides {
    new: Proportion,
    old: Proportion,
}

impl NotFoundWatch {
    pub fn count(&mut self, state: &State, alloc: &Alloc, counts: &RequestCounts) {
        let newest = state
            .workload(&alloc.key)
            .and_then(|row| state.deployments.get(&row.deployment?));
        let Some(canary) = newest.filter(|row| is_canary(row)) else {
            return;
        };
        let sides = self.0.entry(canary.id).or_default();
        let side = match alloc.release == canary.release {
            true => &mut sides.new,
            false => &mut sides.old,
        };
        *side = side.plus(Proportion {
            bad: counts.not_found,
            total: counts.not_found.saturating_add(counts.statuses[1]),
        });
    }

    /// Drops the counts of canaries that have ended, and returns the steps that fail the collapsed ones.
    pub fn evaluate(&mut self, state: &State) -> Vec<DeploymentStep> {
        self.0
            .retain(|id, _| state.deployments.get(id).is_some_and(|row| is_canary(row)));
        let steps = self.0.iter().filter_map(|(id, sides)| {
            let what = sides.collapse()?;
            Some(DeploymentStep::Fail {
                id: *id,
                reason: Reason::AnalysisFailed { what },
            })
        });
        steps.collect()
    }
}

impl Sides {
    fn collapse(&self) -> Option<String> {
        let Sides { new, old } = *self;
        let has_collapsed = new.bad >= RESPONSES_MIN
            && new.fraction() >= SHARE_MIN
            && new.clearly_exceeds(old, MIN_EFFECT);
        has_collapsed.then(|| {
            format!(
                "{:.1}% of {} requests to the new replicas got status 404, compared with {:.1}% of {} to the old replicas",
                new.percent(), new.total, old.percent(), old.total
            )
        })
    }
}

/// A step that is shifting keeps the counts of the steps before it.
fn is_canary(deployment: &Deployment) -> bool {
    use DeploymentPhase::{Baking, Promoting, Shifting};
    deployment.strategy == Strategy::Canary
        && deployment.keeps_old()
        && deployment.paused.is_none()
        && matches!(deployment.phase, Shifting | Baking | Promoting)
}
