//! The deployment state machine: decides the next step of a deployment.

use optimus_common::api::v1::DeploymentPhase;
use optimus_common::spec::{Strategy, Update};
use optimus_common::{Reason, Timestamp};

use super::analysis::{self, Traffic};
use super::{Gate, RELAPSES_MAX, ROUTERS_MAX_WAIT};
use crate::reconciler::over_at;
use crate::state::{Deployment, DeploymentStep};

/// The reconciler's counts for a deployment, including the decisions of the current pass.
pub(crate) struct Survey<'a> {
    /// Number of replicas of the release that this step requires.
    pub wanted: u32,
    /// Of the required replicas, how many are placed, running, and ready for long enough.
    pub placed: u32,
    pub running: u32,
    pub settled: u32,
    /// A replica that should be gone has not been asked to stop yet.
    pub others_run: bool,
    /// A replica that was asked to stop has not stopped yet.
    pub others_stop: bool,
    /// The unmet precondition that keeps the deployment from starting.
    pub lacks: Option<Reason>,
    /// See [`super::deadline_at`].
    pub deadline_at: Timestamp,
    /// Status of the release command.
    pub gate: &'a Gate,
    /// The replicas fail repeatedly, in place or on one node after another.
    pub hopeless: bool,
    /// A required replica exists but is not yet healthy, for a reason other than a lost node or a migration.
    pub unwell: bool,
    pub traffic: Option<&'a Traffic>,
    /// Every router has acknowledged the current weights.
    pub routed: bool,
    /// Computes the best explanation for a lack of progress.
    pub trouble: &'a dyn Fn() -> Trouble,
}

/// The replica that blocks a deployment, and the reason.
#[derive(Debug, Default)]
pub(crate) struct Trouble {
    pub copy: Option<String>,
    pub last: Option<Reason>,
}

/// The decision for a deployment in the current pass.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Verdict {
    Steps(Vec<DeploymentStep>),
    /// Nothing to do until the state changes or the given time is reached.
    Wait(Option<Timestamp>),
}

/// Decides the next step of a deployment.
pub(crate) fn judge(deployment: &Deployment, update: &Update, survey: &Survey<'_>, now: Timestamp) -> Verdict {
    Judge { deployment, update, survey, now }.verdict()
}

struct Judge<'a> {
    deployment: &'a Deployment,
    update: &'a Update,
    survey: &'a Survey<'a>,
    now: Timestamp,
}

impl Judge<'_> {
    fn verdict(&self) -> Verdict {
        let (d, s) = (self.deployment, self.survey);
        let id = d.id;
        let going_back = d.phase == DeploymentPhase::RollingBack;
        if d.paused.is_some() {
            return Verdict::Wait(None);
        }
        if !going_back && d.phase == DeploymentPhase::Preparing && !d.prepared && s.lacks.is_some() {
            return if s.hopeless { self.fail(None) } else { self.unless_over(vec![]) };
        }
        if !going_back {
            match s.gate {
                Gate::Open => {}
                Gate::Place => return self.unless_over(vec![]),
                // The release command has its own deadline.
                Gate::Wait { until, .. } => return Verdict::Wait(Some(*until)),
                Gate::Failed(reason) => return self.fail(Some(reason.clone())),
            }
        }
        let complete = s.settled >= s.wanted && !s.others_run && (going_back || !d.keeps_old());
        // Wait for old replicas to stop, but do not fail a good deployment because one is slow to exit.
        if complete && (!s.others_stop || self.now >= s.deadline_at) {
            return Verdict::Steps(vec![if going_back { DeploymentStep::RolledBack { id } } else { DeploymentStep::Succeed { id } }]);
        }
        if s.hopeless && !going_back {
            return self.fail(None);
        }
        if let Some(what) = self.worse() {
            return self.fail(Some(Reason::AnalysisFailed { what }));
        }
        let mut steps = Vec::new();
        if s.settled > d.progress {
            steps.push(DeploymentStep::Progress { id, ready: s.settled }); // Extends the deadline.
        }
        if going_back {
            return self.unless_over(steps);
        }
        if s.settled < s.wanted || !d.keeps_old() {
            return self.forming(steps);
        }
        self.proven(steps)
    }

    /// Decides the step while the replicas are still converging on the step's target.
    fn forming(&self, mut steps: Vec<DeploymentStep>) -> Verdict {
        use DeploymentPhase::*;
        let (d, s) = (self.deployment, self.survey);
        let phase = match d.phase {
            // A promoted deployment stays in `Promoting`.
            Promoting if d.promoted || !d.keeps_old() => Promoting,
            _ if s.placed < s.wanted => Placing,
            _ if s.running < s.wanted => Starting,
            _ => Health,
        };
        let back = d.keeps_old() && matches!(d.phase, Shifting | Baking | Promoting);
        if back && s.unwell && d.relapses >= RELAPSES_MAX {
            return self.fail(None);
        }
        if phase != d.phase {
            let excused = back && !s.unwell;
            steps.push(DeploymentStep::Enter { id: d.id, from: d.phase, to: phase, step: d.step, weight: d.weight, excused });
            return Verdict::Steps(steps);
        }
        self.unless_over(steps)
    }

    /// Decides the step once all required replicas are healthy and the old ones still exist.
    fn proven(&self, mut steps: Vec<DeploymentStep>) -> Verdict {
        use DeploymentPhase::*;
        let (d, now) = (self.deployment, self.now);
        let since = d.since.unwrap_or(d.created_at);
        let canary = d.strategy == Strategy::Canary;
        let bake = if canary { self.canary_step(d.step).bake } else { self.update.hold };
        let go = if canary { self.canary_step(d.step).weight } else { 100 };
        let held_back = !canary && !self.update.auto_promote && !d.promoted;
        let step = match d.phase {
            // Manual promotion comes before the traffic switch for blue-green, and after it for a canary.
            Preparing | Placing | Starting | Health if held_back => self.enter(Promoting, d.step, d.weight),
            Promoting if held_back => return wait(steps, None),
            Preparing | Placing | Starting | Health => self.enter(Shifting, d.step, Some(go)),
            Promoting if !canary && d.weight != Some(100) => self.enter(Shifting, d.step, Some(go)),
            Shifting if self.survey.routed || now >= over_at(since, ROUTERS_MAX_WAIT, now) => self.enter(Baking, d.step, d.weight),
            Shifting => return wait(steps, Some(since + ROUTERS_MAX_WAIT)),
            Baking if now < over_at(since, bake, now) => return wait(steps, Some(since + bake)),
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
        Verdict::Steps(steps)
    }

    fn canary_step(&self, step: u32) -> optimus_common::spec::CanaryStep {
        let steps = self.update.canary_steps();
        steps.get(step as usize).or(steps.last()).copied().unwrap_or(Update::STEP)
    }

    /// Runs the canary analysis. Replicas can only be compared while both sides receive traffic.
    fn worse(&self) -> Option<String> {
        let d = self.deployment;
        if !matches!(d.phase, DeploymentPhase::Baking | DeploymentPhase::Promoting) || !d.keeps_old() {
            return None;
        }
        self.survey.traffic.and_then(analysis::worse)
    }

    fn enter(&self, to: DeploymentPhase, step: u32, weight: Option<u32>) -> DeploymentStep {
        DeploymentStep::Enter { id: self.deployment.id, from: self.deployment.phase, to, step, weight, excused: false }
    }

    /// Returns `steps` if there are any. Otherwise waits for the deadline, or fails if it has passed.
    fn unless_over(&self, steps: Vec<DeploymentStep>) -> Verdict {
        if !steps.is_empty() {
            return Verdict::Steps(steps);
        }
        if self.now < self.survey.deadline_at { Verdict::Wait(Some(self.survey.deadline_at)) } else { self.fail(None) }
    }

    fn fail(&self, reason: Option<Reason>) -> Verdict {
        let reason = reason.unwrap_or_else(|| {
            let Trouble { copy, last } = (self.survey.trouble)();
            match last {
                Some(last) if self.now < self.survey.deadline_at => last,
                last => Reason::DeadlinePassed { deadline: self.deployment.deadline, copy, last: last.map(Box::new) },
            }
        });
        Verdict::Steps(vec![DeploymentStep::Fail { id: self.deployment.id, reason }])
    }
}

fn wait(steps: Vec<DeploymentStep>, until: Option<Timestamp>) -> Verdict {
    if steps.is_empty() { Verdict::Wait(until) } else { Verdict::Steps(steps) }
}
