//! J2: an automatic rollback has a cause and covers its unit, and a failure after a command raises an alert.

use std::collections::BTreeMap;

use super::health::FAILURE_RULES;
use super::{Report, Step};
use crate::action::{Action, Rollback};
use crate::condition::{Condition, own_condition};
use crate::driver::{Outcome, Rollout, Run, WorkloadView};
use crate::model::App;

/// An outage that ended fewer seconds before a rollout may still be in its request counts.
const OUTAGE_MARGIN: u64 = 30;

#[derive(Default)]
pub(super) struct Rollbacks {
    /// By upload.
    units: BTreeMap<u32, Unit>,
    /// The last time at which something other than its own release made `web` fail.
    outage_at: Option<u64>,
    awaited_alerts: BTreeMap<App, AwaitedAlert>,
}

struct AwaitedAlert {
    /// The kind of violation that follows unless an alert fires.
    kind: &'static str,
    failed_at: u64,
    /// The workload whose deploy failed with the rollback, and so reported it. That workload has the alert.
    cause: Option<App>,
}

#[derive(Default)]
struct Unit {
    /// A member is broken, or the rollback of a later release has passed it because it was not yet proven.
    is_broken: bool,
    /// A user aborted the rollout of a member, so the others return without a failure or an alert.
    is_aborted: bool,
    /// The workloads that have a sound release to return to, and have not been changed since the deploy.
    members: Vec<App>,
    rolled_back_at: Option<u64>,
    /// The seconds for which each member was stopped, and so could not prove its release.
    stopped_for: BTreeMap<App, u64>,
}

impl Rollbacks {
    pub fn check(&mut self, step: &Step<'_>, report: &mut Report) {
        let has_api = [step.before, step.after].iter().all(|view| {
            let api = view.of(App::Api);
            !api.replicas.is_empty() && api.replicas.iter().all(|program| program.is_sound())
        });
        let has_broken_api = step
            .rolled_back(App::Api)
            .any(|rollout| !rollout.program.is_sound());
        if step.outage
            || step.turns_host_off()
            || *step.action == Action::Outage(false)
            || !has_api
            || has_broken_api
        {
            self.outage_at = Some(step.after.now);
        }
        self.track_units(step);
        for app in App::ALL.into_iter().filter(|app| !app.is_job()) {
            for rollout in step.rolled_back(app) {
                self.check_rollback(app, rollout, step, report);
            }
        }
        self.check_units(step, report);
        self.check_alerts(step, report);
    }

    fn track_units(&mut self, step: &Step<'_>) {
        for (upload, unit) in &mut self.units {
            for app in App::ALL {
                let seen = step.before.of(app);
                if seen.stopped && runs_upload(seen, *upload) {
                    *unit.stopped_for.entry(app).or_default() += step.after.now - step.before.now;
                }
            }
            if let Action::RollBack(app, Rollback::Deploy) = step.action
                && step.names(*app)
                && unit.members.contains(app)
                && runs_upload(step.before.of(*app), *upload)
            {
                unit.rolled_back_at.get_or_insert(step.after.now);
            }
            if let Action::Abort(app) = step.action
                && step.names(*app)
                && let (Some(old), Some(new)) =
                    (step.before.of(*app).target, step.after.of(*app).target)
            {
                unit.is_aborted |= new.upload < *upload && *upload <= old.upload;
            }
            // A job whose run has failed stays, so that the failure remains visible.
            let has_failed = |run: &Run| run.upload == *upload && run.outcome == Outcome::Failed;
            unit.members.retain(|app| {
                // A second rollback of the deploy undoes the first.
                let is_restored = step.touches(*app)
                    && !runs_upload(step.before.of(*app), *upload)
                    && runs_upload(step.after.of(*app), *upload);
                !step.names(*app)
                    && !is_restored
                    && !step.after.of(*app).runs.iter().any(has_failed)
            });
        }
        if let Action::Deploy(deploy) = step.action {
            let can_return = |app: &App| {
                let seen = step.before.of(*app);
                let is_deployed = seen
                    .rollouts
                    .last()
                    .is_some_and(|last| last.outcome == Outcome::Done && last.program.is_sound());
                // A release that fails all requests when it is replaced may be rejected, whatever the cause.
                let fails_requests = seen
                    .problems
                    .iter()
                    .any(|found| found.code == "requests_failing");
                is_deployed
                    && !seen.stopped
                    && !fails_requests
                    && (app.is_job() || own_condition(step.before, *app) == Condition::Working)
            };
            let members = deploy
                .parts
                .iter()
                .map(|part| part.0)
                .filter(can_return)
                .collect();
            self.units.insert(
                step.serial,
                Unit {
                    members,
                    ..Unit::default()
                },
            );
        }
        for app in App::ALL {
            let seen = step.after.of(app);
            for (index, rollout) in seen.rollouts.iter().enumerate() {
                let upload = rollout.program.upload;
                let stopped_for = (self.units.get(&upload))
                    .and_then(|unit| unit.stopped_for.get(&app).copied())
                    .unwrap_or(0);
                let is_passed = rollout.outcome == Outcome::Done
                    && seen.target.is_some_and(|program| program.upload < upload)
                    && seen.rollouts[index..].iter().any(|later| {
                        !later.program.is_sound()
                            && later.began < rollout.began + stopped_for + step.pace.proven_after
                    });
                // A rollout that never finished is undone with the one that superseded it.
                let is_undone = rollout.outcome == Outcome::Cancelled
                    && seen.target.is_some_and(|program| program.upload < upload)
                    && seen.rollouts[index..].iter().any(|later| {
                        later.outcome == Outcome::RolledBack || !later.program.is_sound()
                    });
                if let Some(unit) = self.units.get_mut(&upload) {
                    unit.is_broken |= !rollout.program.is_sound() || is_passed || is_undone;
                }
            }
        }
    }

    fn check_rollback(
        &mut self,
        app: App,
        rollout: &Rollout,
        step: &Step<'_>,
        report: &mut Report,
    ) {
        let now = step.after.now;
        let Some(unit) = self.units.get_mut(&rollout.program.upload) else {
            return;
        };
        if unit.is_aborted {
            return;
        }
        let has_outage = self
            .outage_at
            .is_some_and(|at| at + OUTAGE_MARGIN >= rollout.began);
        if !unit.is_broken && !has_outage {
            report.add(
                "j2-sound-release-rolled-back",
                app,
                "was rolled back, although its whole unit is sound",
            );
        }
        if unit.members.contains(&app) {
            unit.rolled_back_at.get_or_insert(now);
        }
        let had_succeeded = step
            .before
            .of(app)
            .rollouts
            .iter()
            .any(|old| old.id == rollout.id && old.outcome == Outcome::Done);
        if had_succeeded {
            let has_failed = |other: &App| {
                step.names(*other)
                    && step
                        .rolled_back(*other)
                        .any(|rollout| !rollout.program.is_sound())
            };
            let awaited = AwaitedAlert {
                kind: "j2-rollback-without-alert",
                failed_at: now,
                cause: App::ALL
                    .into_iter()
                    .find(has_failed)
                    .filter(|_| step.outcome == Outcome::RolledBack),
            };
            self.awaited_alerts.insert(app, awaited);
        }
    }

    fn check_units(&self, step: &Step<'_>, report: &mut Report) {
        for (upload, unit) in &self.units {
            let is_due = unit
                .rolled_back_at
                .is_some_and(|at| step.after.now >= at + step.pace.reaction_max);
            let stays = |app: &&App| runs_upload(step.after.of(**app), *upload);
            if is_due && let Some(app) = unit.members.iter().find(stays) {
                report.add(
                    "j2-unit-partly-rolled-back",
                    *app,
                    "stays, although a service of the same deploy was rolled back",
                );
            }
        }
    }

    fn check_alerts(&mut self, step: &Step<'_>, report: &mut Report) {
        let now = step.after.now;
        let failed_run = |runs: &[Run]| {
            runs.last()
                .filter(|run| run.outcome == Outcome::Failed)
                .map(|run| run.number)
        };
        let (before, after) = (step.before.of(App::Import), step.after.of(App::Import));
        if failed_run(&after.runs) > failed_run(&before.runs) {
            let awaited = AwaitedAlert {
                kind: "j2-failed-job-without-alert",
                failed_at: now,
                cause: None,
            };
            self.awaited_alerts.insert(App::Import, awaited);
        }
        // One alert may report the rollback of a whole unit.
        let mut rules = [App::Api, App::Web, App::Store]
            .iter()
            .flat_map(|app| &step.after.of(*app).alerts);
        let has_unit_alert = rules.any(|rule| !FAILURE_RULES.contains(&rule.as_str()));
        // A user who acts on the workload, or on the cause, needs no alert.
        self.awaited_alerts.retain(|app, awaited| {
            let is_touched =
                step.touches(*app) || awaited.cause.is_some_and(|cause| step.touches(cause));
            let is_handled = awaited.failed_at < now && is_touched;
            let seen = step.after.of(*app);
            seen.alerts.is_empty() && !seen.stopped && !has_unit_alert && !is_handled
        });
        for (app, awaited) in &self.awaited_alerts {
            if now >= awaited.failed_at + step.pace.reaction_max {
                report.add(
                    awaited.kind,
                    *app,
                    "failed after its command had returned, and no alert fired",
                );
            }
        }
    }
}

fn runs_upload(seen: &WorkloadView, upload: u32) -> bool {
    seen.target.is_some_and(|program| program.upload == upload)
}
