//! How a new release takes over, and when it must not.
//!
//! A deployment is a row of the state with a phase; [`judge`] looks at it and at what the reconciler counted, and says
//! the next step. Pure; what it says is committed with the reconciler's batch.
//!
//! ```text
//!             ┌───────────── next step of a canary ◄──────────────┐
//! preparing ─► placing ─► starting ─► health ─► shifting ─► baking ┴─► promoting ─► done
//!                 └─ rolling: as far as copies move ─► done      ▲────────┘ a copy is no longer ready: back to health
//! before it: held, by its environment ([`held`]); once let in it begins as if it had been asked for then
//! any of them ─ failed, aborted ─► rolling_back ─► rolled_back, cancelled; or failed with nothing to go back to
//! ```
//!
//! What holds, whatever the strategy: the release before stays whole until the new one proved itself (canary,
//! blue-green), or as whole as `max_unavailable` asks for (rolling). Going back is a phase of the same deployment and
//! never a release of its own.

pub mod analysis;
pub(crate) mod held;
mod judge;
mod plan;
mod preflight;
mod release_step;

pub(crate) use judge::{Survey, Trouble, Verdict, judge};
pub use plan::{Action, DeployPlan, LOOKS_MAX, Planned, Planning, What, plan_deploy};
pub use preflight::{Fetch, Fetched, Findings, preflight};
pub(crate) use preflight::{Fetching, fetching};
pub use release_step::RELEASE_STEP_MARGIN;
pub(crate) use release_step::{Gate, gate, is_shut, is_wanted};

use std::sync::Arc;

use optimus_common::api::v1::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, Phase};
use optimus_common::spec::{Driver, Strategy, WorkloadSpec};
use optimus_common::{Span, Timestamp};

use crate::reconciler::keeps_before;
use crate::state::{Alloc, Deployment, Release, State, Workload};

/// A new copy that restarted so often without becoming ready, or a slot that gave up on so many nodes, fails its
/// deployment before the deadline: waiting on would show nothing new.
pub const RESTARTS_MAX: u32 = 5;
/// How often copies may prove themselves and then be no longer ready.
pub const RELAPSES_MAX: u32 = 3;
/// Longest wait for routers to take on a set of endpoints. A router that takes longer counts as gone.
pub const ROUTERS_MAX_WAIT: Span = Span::secs(2);

/// Time that nodes have to get an artifact; an image has its `pull_timeout`.
const ARTIFACT_TIME: Span = Span::secs(300);

/// Whether the copies of a slot have given up on [`RESTARTS_MAX`] nodes, the last of them in this deployment.
pub(crate) fn failed_too_often(state: &State, deployment: &Deployment, slot: u32) -> bool {
    let failures = state.failures.get(&(deployment.key.clone(), slot)).and_then(|f| f.of(deployment.release));
    failures.is_some_and(|f| f.count >= RESTARTS_MAX && f.last_at >= deployment.created_at)
}

/// When a deployment has been without progress for too long. What its nodes take to get what it runs from is not held
/// against it.
pub(crate) fn deadline_at(state: &State, deployment: &Deployment) -> Timestamp {
    deployment.progress_at + deployment.deadline + fetch_time(state, deployment)
}

/// How much of the time since the last progress went, or still may go, into getting what copies run from. Never more than one
/// node may take, however often they start.
fn fetch_time(state: &State, deployment: &Deployment) -> Span {
    // Going back, it is the release before that copies are of.
    let release = state.workload(&deployment.key).and_then(|w| state.release(&w.key, w.release));
    let Some((release, most)) = release.and_then(|release| Some((release, fetched_within(&release.spec)?))) else { return Span(0) };
    if deployment.phase == DeploymentPhase::Preparing {
        return if deployment.lacks.is_some() { most } else { Span(0) };
    }
    let on_its_way =
        |a: &&Arc<Alloc>| a.run && a.release == release.number && a.created_at >= deployment.created_at && !a.phase().is_terminal();
    let took = |status: &AllocStatus| match began(status) {
        Some(at) => at.since(deployment.progress_at).min(most),
        None if status.phase == Phase::Starting => most,
        None => Span(0), // it could not be started, and says why
    };
    state.allocs_of(&deployment.key).filter(on_its_way).filter_map(|a| a.status.as_deref()).map(took).max().unwrap_or_default()
}

/// The longest a node may take to get what a release runs from. Unset: it is there.
fn fetched_within(spec: &WorkloadSpec) -> Option<Span> {
    match &spec.driver {
        Driver::Container(container) => Some(container.pull_timeout),
        Driver::Process => spec.artifact.map(|_| ARTIFACT_TIME),
    }
}

/// The earliest known begin of a run of a copy, by its node's clock. Unset: nothing of it has run yet.
fn began(status: &AllocStatus) -> Option<Timestamp> {
    status.last_exit.as_ref().map(|exit| exit.at - exit.ran_for).or(status.started_at)
}

/// How many copies of a service are there to serve: none is missing that waits for a promotion.
pub(crate) fn serving_copies(state: &State, workload: &Workload) -> u32 {
    let newest = workload.deployment.and_then(|id| state.deployments.get(&id));
    let kept = newest.filter(|d| d.keeps_old() && keeps_before(workload, d)).and_then(|d| d.from_copies);
    kept.map_or(workload.copies, |before| before.min(workload.copies))
}

/// Whether a copy of release `from` may become one of `to` as it runs.
pub fn may_adopt(state: &State, from: &Release, to: &Release) -> bool {
    let fresh = |number: u64| state.release(&to.key, number).is_none_or(|r| r.fresh);
    from.number != to.number
        && !from.starts_otherwise(&to.spec, &to.secrets)
        && !(from.number + 1..=to.number).any(fresh)
        && !from.spec.must_restart_for(&to.spec)
}

/// The strategy a deployment goes by: one with nothing to compare with, or nothing to start, is as good as rolling.
pub fn strategy_of(old: Option<&WorkloadSpec>, new: &WorkloadSpec, fresh: bool) -> Strategy {
    match old {
        Some(old) if fresh || old.must_restart_for(new) => new.update.strategy,
        _ => Strategy::Rolling,
    }
}

impl Deployment {
    /// The old set stays whole beside the new copies for now.
    pub fn keeps_old(&self) -> bool {
        match self.strategy {
            Strategy::Rolling => false,
            Strategy::Canary => !self.promoted,
            Strategy::BlueGreen => self.step == 0,
        }
    }
}
