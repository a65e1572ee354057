//! J2: a broken release that follows one that served well does not stay, and no rollback returns to it.

use std::collections::BTreeSet;

use super::health::{Health, answers_errors};
use super::{Report, Step};
use crate::action::{Action, Rollback};
use crate::condition::{Condition, own_condition};
use crate::driver::{Driver, Outcome};
use crate::model::{App, Flaw};

/// Older request counts need not be kept for a comparison.
const PROOF_VALID_FOR: u64 = 1800;
/// A release that fails its requests for this long has given enough evidence to be rejected.
const REJECTED_AFTER: u64 = 60;

#[derive(Default)]
pub(super) struct Watch {
    pub has_served_well: bool,
    /// When the baseline last served, unless something has since made a comparison with it unfair.
    proven_at: Option<u64>,
    broken: Option<BrokenRelease>,
    /// The releases that were failing when they were replaced.
    rejected: BTreeSet<u64>,
    is_evidently_failing: bool,
}

struct BrokenRelease {
    quiet_for: u64,
    /// It fails its requests, but has not had any yet.
    is_untried: bool,
    /// The kind of violation names what happened after the deploy.
    kind: &'static str,
}

impl Watch {
    pub fn check(
        &mut self,
        app: App,
        step: &Step<'_>,
        health: &Health,
        driver: &impl Driver,
        report: &mut Report,
    ) {
        self.check_manual_rollback(app, step, health, report);
        self.track(app, step, health);
        let Some(broken) = &self.broken else { return };
        if health.steady_for < step.pace.settle
            || own_condition(step.after, app) != Condition::Failing
        {
            return;
        }
        let seen = step.after.of(app);
        if app == App::Web || !answers_errors(seen) {
            report.add(
                broken.kind,
                app,
                "still runs a broken release, although an earlier one served well",
            );
        } else if seen.problems.is_empty()
            && !driver.advice(App::Web).iter().any(|text| names(text, app))
        {
            report.add(
                "j2-broken-backend-not-named",
                app,
                "broke its client, but neither status nor diagnose names it",
            );
        }
        self.broken = None;
        self.proven_at = None;
    }

    fn track(&mut self, app: App, step: &Step<'_>, health: &Health) {
        let now = step.after.now;
        let own = own_condition(step.after, app);
        let is_client_working = step.condition(App::Web) == Condition::Working;
        if is_client_working && health.steady_for >= step.pace.proven_after {
            self.has_served_well = true;
            self.proven_at = Some(now);
        }
        // A backend that changes before the first error is the suspect. J6 checks that the advice still leads back.
        let is_api_suspected = app == App::Web
            && step.before.of(App::Api).release != step.after.of(App::Api).release
            && self.broken.as_ref().is_some_and(|broken| broken.is_untried);
        match (step.action, &mut self.broken) {
            (Action::RestartServer, Some(broken)) => {
                broken.kind = "j2-watch-ended-by-server-restart"
            }
            (_, Some(broken)) if step.touches(app) => broken.kind = "j2-watch-ended-by-next-change",
            (Action::Deploy(deploy), None)
                if deploy.flaw(app).is_some_and(|flaw| flaw != Flaw::None)
                    && self.proven_at.is_some_and(|at| now - at < PROOF_VALID_FOR) =>
            {
                self.broken = Some(BrokenRelease {
                    quiet_for: 0,
                    is_untried: deploy.flaw(app).is_some_and(Flaw::fails_requests),
                    kind: "j2-broken-release-stays",
                });
            }
            _ => {}
        }
        // A manual rollback gives up the baseline, and a new secret value may make it unusable.
        let loses_baseline = match step.action {
            Action::RollBack(..) => step.touches(app),
            Action::SetSecret { .. } => app.reads_secret(),
            _ => false,
        };
        let other = if app == App::Web { App::Api } else { App::Web };
        let is_obscured = step.outage
            || step.after.of(app).stopped
            || step.after.of(other).stopped
            || step
                .after
                .of(other)
                .replicas
                .iter()
                .any(|program| !program.is_sound());
        if let Some(broken) = &mut self.broken {
            let elapsed = now - step.before.now;
            match step.traffic {
                true => broken.is_untried &= elapsed == 0,
                false => broken.quiet_for += elapsed,
            }
        }
        let is_unseen = self
            .broken
            .as_ref()
            .is_some_and(|broken| broken.quiet_for > step.pace.quiet_max);
        self.has_served_well &= !loses_baseline;
        if loses_baseline || is_obscured || is_unseen || is_api_suspected {
            self.proven_at = None;
        }
        if self.proven_at.is_none() || own == Condition::Working {
            self.broken = None;
        }
    }

    fn check_manual_rollback(
        &mut self,
        app: App,
        step: &Step<'_>,
        health: &Health,
        report: &mut Report,
    ) {
        let (before, after) = (step.before.of(app), step.after.of(app));
        if before.release != after.release {
            let was_rejected = self.rejected.remove(&after.release);
            if was_rejected
                && self.has_served_well
                && step.touches(app)
                && matches!(
                    step.action,
                    Action::RollBack(_, Rollback::Release(None) | Rollback::Deploy)
                )
                && step.outcome == Outcome::Done
            {
                report.add(
                    "j2-rollback-to-rejected-release",
                    app,
                    "was rolled back to a release that was failing when it was replaced",
                );
            }
            if self.is_evidently_failing {
                self.rejected.insert(before.release);
            }
        }
        self.is_evidently_failing = app == App::Web
            && health.condition == Condition::Failing
            && health.steady_for >= REJECTED_AFTER
            && answers_errors(after)
            && !step.outage
            && own_condition(step.after, App::Api) == Condition::Working;
    }
}

fn names(text: &str, app: App) -> bool {
    text.split(|c: char| !c.is_alphanumeric())
        .any(|word| word == app.name())
}
