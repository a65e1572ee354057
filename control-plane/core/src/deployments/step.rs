//! The deployment state machine: decides the next step of a deployment.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::{Strategy, UpdatePolicy};
use optimus_common::{Reason, Timestamp};

use super::{RELAPSES_MAX, ROUTERS_MAX_WAIT, ReleaseCommandGate, analysis};
use crate::future_timestamps::wait_ends_at;
use crate::state::{Deployment, DeploymentStep, Traffic};

/// The reconciler's counts for a deployment, including the decisions of the current pass.
pub(crate) struct RolloutObservation<'a> {
    /// Number of replicas of the release that this step requires.
    pub wanted: u32,
    /// Of the required replicas, how many are placed, running, and ready for long enough.
    pub placed: u32,
    pub running: u32,
    pub settled: u32,
    /// A replica that should be gone has not been asked to stop yet.
    pub surplus_running: bool,
    /// A replica that was asked to stop has not stopped yet.
    pub surplus_stopping: bool,
    /// The replicas have not stayed up for long enough yet; see [`super::startup`].
    pub awaits_startup_check: bool,
    /// The unmet precondition that keeps the deployment from starting.
    pub blocked_by: Option<Reason>,
    /// See [`super::deadline_at`].
    pub deadline_at: Timestamp,
    /// Status of the release command.
    pub gate: &'a ReleaseCommandGate,
    /// The replicas fail repeatedly, in place or on one node after another.
    pub failing_repeatedly: bool,
    /// See [`super::rollback::may_be_migrating`].
    pub may_be_migrating: bool,
    /// The deployment waits for a service that may be migrating its data.
    pub awaits_migration: bool,
    /// A required replica exists but is not yet healthy, for a reason other than a lost node or a migration.
    pub unhealthy: bool,
    pub traffic: Option<&'a Traffic>,
    /// Every router has acknowledged the current weights.
    pub routed: bool,
    /// Computes the best explanation for a lack of progress.
    pub diagnose: &'a dyn Fn() -> RolloutDiagnosis,
}

/// The replica that blocks a deployment, and the reason.
#[derive(Debug, Default)]
pub(crate) struct RolloutDiagnosis {
    pub replica: Option<String>,
    pub last: Option<Reason>,
}

/// The decision for a deployment in the current pass.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum StepDecision {
    Steps(Vec<DeploymentStep>),
    /// Nothing to do until the state changes or the given time is reached.
    Wait(Option<Timestamp>),
}

/// Decides the next step of a deployment.
pub(crate) fn next_step(
    deployment: &Deployment,
    update: &UpdatePolicy,
    observed: &RolloutObservation<'_>,
    now: Timestamp,
) -> StepDecision {
    StepEvaluator {
        deployment,
        update,
        observation: observed,
        now,
    }
    .decide()
}

struct StepEvaluator<'a> {
    deployment: &'a Deployment,
    update: &'a UpdatePolicy,
    observation: &'a RolloutObservation<'a>,
    now: Timestamp,
}

impl StepEvaluator<'_> {
    fn decide(&self) -> StepDecision {
        let d = self.deployment;
        let s = self.observation;
        let id = d.id;
        let rolling_back = d.phase == DeploymentPhase::RollingBack;
        if d.paused.is_some() {
            return StepDecision::Wait(None);
        }
        if !rolling_back
            && d.phase == DeploymentPhase::Preparing
            && !d.prepared
            && s.blocked_by.is_some()
        {
            return if s.failing_repeatedly {
                self.fail(None)
            } else if s.awaits_migration && self.now >= s.deadline_at {
                StepDecision::Wait(None)
            } else {
                self.steps_or_deadline(vec![])
            };
        }
        if !rolling_back {
            match s.gate {
                ReleaseCommandGate::Open => {}
                ReleaseCommandGate::Place => return self.steps_or_deadline(vec![]),
                // The release command has its own deadline.
                ReleaseCommandGate::Wait { until, .. } => return StepDecision::Wait(Some(*until)),
                ReleaseCommandGate::Failed(reason) => return self.fail(Some(reason.clone())),
            }
        }
        let complete = s.settled >= s.wanted
            && !s.surplus_running
            && !s.awaits_startup_check
            && (rolling_back || !d.keeps_old());
        // Wait for old replicas to stop, but do not fail a good deployment because one is slow to exit.
        if complete && (!s.surplus_stopping || self.now >= s.deadline_at) {
            return StepDecision::Steps(vec![if rolling_back {
                DeploymentStep::RolledBack { id }
            } else {
                DeploymentStep::Succeed { id }
            }]);
        }
        if s.failing_repeatedly && !rolling_back && !s.may_be_migrating {
            return self.fail(None);
        }
        if let Some(what) = self.regression() {
            return self.fail(Some(Reason::AnalysisFailed { what }));
        }
        let mut steps = Vec::new();
        if s.settled > d.progress {
            steps.push(DeploymentStep::Progress {
                id,
                ready: s.settled,
            }); // Extends the deadline.
        }
        if rolling_back {
            return self.steps_or_deadline(steps);
        }
        if s.settled < s.wanted || !d.keeps_old() {
            return self.step_while_converging(steps);
        }
        self.step_when_healthy(steps)
    }

    /// Decides the step while the replicas are still converging on the step's target.
    fn step_while_converging(&self, mut steps: Vec<DeploymentStep>) -> StepDecision {
        use DeploymentPhase::*;
        let d = self.deployment;
        let s = self.observation;
        let phase = match d.phase {
            // A promoted deployment stays in `Promoting`.
            Promoting if d.promoted || !d.keeps_old() => Promoting,
            _ if s.placed < s.wanted => Placing,
            _ if s.running < s.wanted => Starting,
            _ => Health,
        };
        let is_relapse = d.keeps_old() && matches!(d.phase, Shifting | Baking | Promoting);
        if is_relapse && s.unhealthy && d.relapses >= RELAPSES_MAX {
            return self.fail(None);
        }
        if phase != d.phase {
            let excused = is_relapse && !s.unhealthy;
            steps.push(DeploymentStep::EnterPhase {
                id: d.id,
                from: d.phase,
                to: phase,
                step: d.step,
                weight: d.weight,
                excused,
            });
            return StepDecision::Steps(steps);
        }
        self.steps_or_deadline(steps)
    }

    /// Decides the step once all required replicas are healthy and the old ones still exist.
    fn step_when_healthy(&self, mut steps: Vec<DeploymentStep>) -> StepDecision {
        use DeploymentPhase::*;
        let d = self.deployment;
        let now = self.now;
        let since = d.since.unwrap_or(d.created_at);
        let canary = d.strategy == Strategy::Canary;
        let bake = if canary {
            self.canary_step(d.step).bake
        } else {
            self.update.hold
        };
        let target_weight = if canary {
            self.canary_step(d.step).weight
        } else {
            100
        };
        let needs_promotion = !canary && !self.update.auto_promote && !d.promoted;
        let step = match d.phase {
            // Manual promotion comes before the traffic switch for blue-green, and after it for a canary.
            Preparing | Placing | Starting | Health if needs_promotion => {
                self.enter(Promoting, d.step, d.weight)
            }
            Promoting if needs_promotion => return wait(steps, None),
            Preparing | Placing | Starting | Health => {
                self.enter(Shifting, d.step, Some(target_weight))
            }
            Promoting if !canary && d.weight != Some(100) => {
                self.enter(Shifting, d.step, Some(target_weight))
            }
            Shifting
                if self.observation.routed || now >= wait_ends_at(since, ROUTERS_MAX_WAIT, now) =>
            {
                self.enter(Baking, d.step, d.weight)
            }
            Shifting => return wait(steps, Some(since + ROUTERS_MAX_WAIT)),
            Baking if now < wait_ends_at(since, bake, now) => {
                return wait(steps, Some(since + bake));
            }
            Baking if canary && (d.step as usize) + 1 < self.update.canary_steps().len() => {
                let next = d.step + 1;
                self.enter(Shifting, next, Some(self.canary_step(next).weight))
            }
            Baking if !canary => self.enter(Promoting, 1, d.weight),
            Baking if self.update.auto_promote => DeploymentStep::Promote { id: d.id },
            Baking => self.enter(Promoting, d.step, d.weight),
            _ => return wait(steps, None),
        };
        steps.push(step);
        StepDecision::Steps(steps)
    }

    fn canary_step(&self, step: u32) -> optimus_common::spec::CanaryStep {
        let steps = self.update.canary_steps();
        steps
            .get(step as usize)
            .or(steps.last())
            .copied()
            .unwrap_or(UpdatePolicy::DEFAULT_STEP)
    }

    /// Runs the canary analysis. Replicas can only be compared while both sides receive traffic.
    fn regression(&self) -> Option<String> {
        let d = self.deployment;
        if !matches!(
            d.phase,
            DeploymentPhase::Baking | DeploymentPhase::Promoting
        ) || !d.keeps_old()
        {
            return None;
        }
        self.observation.traffic.and_then(analysis::find_regression)
    }

    fn enter(&self, to: DeploymentPhase, step: u32, weight: Option<u32>) -> DeploymentStep {
        DeploymentStep::EnterPhase {
            id: self.deployment.id,
            from: self.deployment.phase,
            to,
            step,
            weight,
            excused: false,
        }
    }

    /// Returns `steps` if there are any. Otherwise waits for the deadline, or fails if it has passed.
    fn steps_or_deadline(&self, steps: Vec<DeploymentStep>) -> StepDecision {
        if !steps.is_empty() {
            return StepDecision::Steps(steps);
        }
        if self.now < self.observation.deadline_at {
            StepDecision::Wait(Some(self.observation.deadline_at))
        } else if self.observation.may_be_migrating && self.deployment.is_overdue() {
            StepDecision::Wait(None)
        } else {
            self.fail(None)
        }
    }

    fn fail(&self, reason: Option<Reason>) -> StepDecision {
        let reason = reason.unwrap_or_else(|| {
            let RolloutDiagnosis { replica, last } = (self.observation.diagnose)();
            match last {
                Some(last) if self.now < self.observation.deadline_at => last,
                last => Reason::DeadlinePassed {
                    deadline: self.deployment.deadline,
                    replica,
                    last: last.map(Box::new),
                },
            }
        });
        StepDecision::Steps(vec![DeploymentStep::Fail {
            id: self.deployment.id,
            reason,
        }])
    }
}

fn wait(steps: Vec<DeploymentStep>, until: Option<Timestamp>) -> StepDecision {
    if steps.is_empty() {
        StepDecision::Wait(until)
    } else {
        StepDecision::Steps(steps)
    }
}
