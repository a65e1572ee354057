//! The four invariants of stored changes, C1 to C4.

use super::{Report, Step};
use crate::action::{Action, Rollback};
use crate::driver::{Outcome, RollbackFacts, View};
use crate::model::{App, Program};

#[derive(Default)]
pub(super) struct Changes {
    /// The facts after the previous step.
    previous: Option<RollbackFacts>,
}

impl Changes {
    pub fn check(&mut self, step: &Step<'_>, facts: Option<RollbackFacts>, report: &mut Report) {
        let previous = std::mem::replace(&mut self.previous, facts);
        let Some(facts) = &self.previous else { return };
        check_members(step, facts, report);
        if let Some(previous) = previous {
            check_targets(step, &previous, facts, report);
        }
        check_backup(step, report);
        if let Some(app) = facts.without_history.first() {
            report.add(
                "c4-release-without-change",
                app,
                "retains a release whose change is gone",
            );
        }
    }
}

fn programs(view: &View) -> [(Option<Program>, bool); App::ALL.len()] {
    App::ALL.map(|app| (view.of(app).target, view.of(app).stopped))
}

/// Returns whether nothing but a user's command can change what runs, or what is known about it.
fn is_settled(view: &View) -> bool {
    view.workloads.iter().all(|seen| {
        !seen.is_pending()
            && seen
                .problems
                .iter()
                .all(|problem| problem.code == "deployment_failed")
            && seen.target.is_none_or(|program| program.is_sound())
    })
}

/// C1: every member of a deploy returns with its rollback, or is named.
fn check_members(step: &Step<'_>, facts: &RollbackFacts, report: &mut Report) {
    let Action::RollBack(named, Rollback::Deploy) = *step.action else {
        return;
    };
    let upload = |view: &View, app: App| view.of(app).target.map(|program| program.upload);
    let left = upload(step.before, named);
    if step.outcome != Outcome::Done || upload(step.after, named) == left {
        return;
    }
    for app in App::ALL {
        let stays = upload(step.before, app) == left && upload(step.after, app) == left;
        if stays && !facts.left_alone.contains(&app) {
            report.add(
                "c1-member-stays-unnamed",
                app,
                "has neither returned with its deploy, nor been named",
            );
        }
    }
}

/// C2: scales, restarts and backups never change the target of a rollback.
fn check_targets(
    step: &Step<'_>,
    before: &RollbackFacts,
    after: &RollbackFacts,
    report: &mut Report,
) {
    // The restart of a job is a new run, whose result does count.
    let is_routine = match step.action {
        Action::Restart(app) => !app.is_job(),
        action => matches!(action, Action::Scale(..) | Action::BackUpStopped),
    };
    // A restart also starts a stopped workload, and takes a new secret value.
    if !is_routine
        || step.outage
        || programs(step.before) != programs(step.after)
        || !is_settled(step.before)
        || !is_settled(step.after)
    {
        return;
    }
    let mut both = before.dry_runs.iter().zip(&after.dry_runs);
    if let Some(((app, extent, old), (.., new))) = both.find(|(old, new)| old != new) {
        let what = format!("has another target for {extent:?}: {old:?} became {new:?}");
        report.add("c2-routine-changes-target", app, &what);
    }
}

/// C3: a backup starts the workload with the code, the settings and the secrets that it had.
fn check_backup(step: &Step<'_>, report: &mut Report) {
    let (before, after) = (step.before.of(App::Store), step.after.of(App::Store));
    let has_changed = (before.target, before.stopped) != (after.target, after.stopped);
    if *step.action == Action::BackUpStopped && is_settled(step.before) && has_changed {
        let what = format!("went from {:?} to {:?}", before.target, after.target);
        report.add("c3-backup-changes-program", App::Store, &what);
    }
}
