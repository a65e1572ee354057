//! J1 and J4: a command does what was requested, and nothing else.

use std::collections::BTreeSet;

use super::{Report, Step};
use crate::action::{Action, Rollback};
use crate::driver::Outcome;
use crate::model::{App, Program};

#[derive(Default)]
pub(super) struct Effects {
    /// The serial number of the secret's newest value, if a rotation introduced it.
    rotated: Option<u32>,
    /// That rotation was rolled back or aborted.
    is_withdrawn: bool,
    /// The uploads with which `import` has succeeded.
    imported: BTreeSet<u32>,
    /// The last command for `import` asked for another run.
    may_repeat: bool,
    wants_login: bool,
}

impl Effects {
    pub fn check(&mut self, step: &Step<'_>, report: &mut Report) {
        for app in App::ALL {
            check_request(app, step, report);
            check_code_rollback(app, step, report);
            check_stopped(app, step, report);
            check_stop_is_named(app, step, report);
        }
        self.check_secret(step, report);
        self.check_runs(step, report);
        self.check_login(step, report);
    }

    fn check_secret(&mut self, step: &Step<'_>, report: &mut Report) {
        let web = step.after.of(App::Web);
        if let Action::SetSecret { rotate, .. } = step.action {
            self.rotated = rotate.then_some(step.serial);
            self.is_withdrawn = false;
        }
        let is_rotated =
            |program: &Program| self.rotated.is_some() && program.secret == self.rotated;
        let has_value = |target: Option<Program>| target.as_ref().is_some_and(is_rotated);
        let last = web.rollouts.last().filter(|last| is_rotated(&last.program));
        if self.is_withdrawn
            && *step.action == Action::Restart(App::Web)
            && step.touches(App::Web)
            && !has_value(step.before.of(App::Web).target)
            && last.is_some()
        {
            report.add(
                "j1-withdrawn-secret-used-again",
                App::Web,
                "was restarted with a secret value that had been rolled back",
            );
        }
        // Any other rollback may be due to the code, and says nothing about the value.
        let is_undone = match step.action {
            Action::SetSecret { .. } => last.is_some_and(|last| {
                last.outcome == Outcome::RolledBack && last.program.rejects_secret
            }),
            Action::Abort(App::Web) => last.is_some() && step.touches(App::Web),
            _ => false,
        };
        self.is_withdrawn |= is_undone && !has_value(web.target);
    }

    fn check_runs(&mut self, step: &Step<'_>, report: &mut Report) {
        if step.touches(App::Import) {
            self.may_repeat = step.names(App::Import)
                && matches!(step.action, Action::Restart(_) | Action::RollBack(..));
        }
        let newest = step
            .before
            .of(App::Import)
            .runs
            .last()
            .map(|run| run.number);
        for run in &step.after.of(App::Import).runs {
            if Some(run.number) > newest && self.imported.contains(&run.upload) && !self.may_repeat
            {
                report.add(
                    "j4-finished-job-repeated",
                    App::Import,
                    "ran again with code that had already succeeded",
                );
            }
            if run.outcome == Outcome::Done {
                self.imported.insert(run.upload);
            }
        }
    }

    fn check_login(&mut self, step: &Step<'_>, report: &mut Report) {
        if let Action::Deploy(deploy) = step.action
            && step.names(App::Web)
        {
            self.wants_login = deploy.login;
        }
        let logins = (
            step.before.of(App::Web).login,
            step.after.of(App::Web).login,
        );
        if self.wants_login && logins == (Some(true), Some(false)) {
            report.add(
                "j4-login-removed",
                App::Web,
                "became public although no command requested that",
            );
        }
    }
}

fn check_request(app: App, step: &Step<'_>, report: &mut Report) {
    let seen = step.after.of(app);
    if step.outcome != Outcome::Done || !step.touches(app) || seen.stopped || seen.target.is_none()
    {
        return;
    }
    // An active run of a job may finish with the previous release.
    let replicas = seen.replicas.iter().filter(|_| !app.is_job());
    let serial = Some(step.serial);
    for program in replicas.chain(&seen.target) {
        let kind = match step.action {
            Action::Deploy(_) if program.upload != step.serial => "j1-wrong-code",
            Action::SetVariable(_) if program.variable != serial => "j1-wrong-variable",
            // A job may take the new value only with its next run.
            Action::SetSecret { .. } if !app.is_job() && program.secret != serial => {
                "j1-wrong-secret"
            }
            Action::Deploy(_)
            | Action::SetVariable(_)
            | Action::SetSecret { .. }
            | Action::Restart(_)
                if !app.is_job() && program.exits_at_once() =>
            {
                "j1-nothing-runs"
            }
            _ => continue,
        };
        report.add(
            kind,
            app,
            &format!("runs {program} after a successful command"),
        );
    }
    if !app.is_job() && seen.replicas.is_empty() {
        report.add(
            "j1-nothing-runs",
            app,
            "has no replica after a successful command",
        );
    }
}

fn check_code_rollback(app: App, step: &Step<'_>, report: &mut Report) {
    let is_done = matches!(step.action, Action::RollBack(_, Rollback::Code(_)))
        && step.names(app)
        && step.outcome == Outcome::Done;
    let (Some(old), Some(new)) = (step.before.of(app).target, step.after.of(app).target) else {
        return;
    };
    // A rollback that is already in progress makes the command do nothing.
    if is_done
        && step.before.of(app).release != step.after.of(app).release
        && (old.upload == new.upload || old.variable != new.variable || old.secret != new.secret)
    {
        report.add(
            "j1-code-rollback-changes-settings",
            app,
            &format!("went from {old} to {new}"),
        );
    }
}

/// A change to a stopped workload must say so: either it does not take effect yet, or it starts the workload.
fn check_stop_is_named(app: App, step: &Step<'_>, report: &mut Report) {
    let is_change = matches!(
        step.action,
        Action::Deploy(_) | Action::SetVariable(_) | Action::SetSecret { .. }
    );
    let is_silent = step.output.is_some_and(|output| {
        !output
            .lines()
            .any(|line| line.contains(app.name()) && line.contains("stopped"))
    });
    if is_change
        && is_silent
        && step.names(app)
        && step.outcome == Outcome::Done
        && step.before.of(app).stopped
    {
        let kind = if step.after.of(app).stopped {
            "j1-pending-change-not-named"
        } else {
            "j4-start-not-announced"
        };
        report.add(kind, app, "was stopped, and the output does not say so");
    }
}

fn check_stopped(app: App, step: &Step<'_>, report: &mut Report) {
    if !step.before.of(app).stopped || step.after.of(app).stopped {
        return;
    }
    let kind = match step.action {
        _ if !step.names(app) => "j4-stopped-workload-started",
        Action::Deploy(_) if app.is_job() => "j4-deploy-starts-stopped-job",
        Action::SetVariable(_) => "j4-variable-starts-stopped-workload",
        Action::SetSecret { .. } => "j4-secret-starts-stopped-workload",
        // A deploy may start a service, and the other commands name the workload that they start.
        _ => return,
    };
    report.add(kind, app, "was stopped, and has been started");
}
