//! The promises that a journey checks after each action and during waits. J6 needs actions, and is in [`crate::journey`].

mod changes;
mod data;
mod effects;
mod health;
mod hosts;
mod logs;
mod privacy;
mod rollbacks;
mod watch;

use std::collections::BTreeSet;
use std::fmt::Display;

pub use self::data::Ledger;
use crate::action::{Action, Rollback};
use crate::condition::{Condition, condition};
use crate::driver::{Driver, Outcome, Rollout, View};
use crate::model::App;
use crate::pace::Pace;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// A stable name, which `known-failures.txt` may list.
    pub kind: &'static str,
    /// The index of the action in the script.
    pub step: usize,
    pub message: String,
}

impl Violation {
    /// Returns whether `known-failures.txt` lists this kind.
    pub fn is_known(&self) -> bool {
        let mut lines = include_str!("../../known-failures.txt").lines();
        lines.any(|line| line.split_whitespace().next() == Some(self.kind))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    pub step: usize,
    pub violations: Vec<Violation>,
}

impl Report {
    pub fn add(&mut self, kind: &'static str, subject: impl Display, what: &str) {
        if self.violations.iter().all(|known| known.kind != kind) {
            self.violations.push(Violation {
                kind,
                step: self.step,
                message: format!("{subject} {what}"),
            });
        }
    }
}

/// One action, with the cluster before and after it.
struct Step<'a> {
    action: &'a Action,
    serial: u32,
    outcome: Outcome,
    output: Option<&'a str>,
    pace: Pace,
    before: &'a View,
    after: &'a View,
    traffic: bool,
    outage: bool,
}

impl Step<'_> {
    fn names(&self, app: App) -> bool {
        self.outcome != Outcome::Refused && self.action.touches(app)
    }

    /// Returns whether the command named the workload, or rolled it back with its deploy.
    fn touches(&self, app: App) -> bool {
        let follows = matches!(self.action, Action::RollBack(_, Rollback::Deploy))
            && self.before.of(app).release != self.after.of(app).release;
        self.names(app) || follows
    }

    fn turns_host_off(&self) -> bool {
        matches!(self.action, Action::LoseHost(_) | Action::RebootHost(_))
    }

    fn condition(&self, app: App) -> Condition {
        condition(self.after, app, self.outage)
    }

    /// Returns the rollouts whose automatic rollback ended in this step.
    fn rolled_back(&self, app: App) -> impl Iterator<Item = &Rollout> {
        // A manual rollback ends a pending rollout with the same outcome.
        let is_manual = matches!(self.action, Action::RollBack(..)) && self.touches(app);
        let is_rolled_back = |rollout: &&Rollout| rollout.outcome == Outcome::RolledBack;
        let earlier = self.before.of(app).rollouts.iter().filter(is_rolled_back);
        let rollouts = self.after.of(app).rollouts.iter().filter(is_rolled_back);
        rollouts
            .filter(move |rollout| !is_manual && earlier.clone().all(|old| old.id != rollout.id))
    }
}

#[derive(Default)]
pub(crate) struct Checks {
    pub report: Report,
    traffic: bool,
    outage: bool,
    changes: changes::Changes,
    effects: effects::Effects,
    rollbacks: rollbacks::Rollbacks,
    health: [health::Health; 2],
    watches: [watch::Watch; 2],
    ledger: Ledger,
}

impl Checks {
    pub fn observe(
        &mut self,
        driver: &mut impl Driver,
        action: &Action,
        serial: u32,
        outcome: Outcome,
        before: &View,
        after: &View,
    ) {
        match action {
            Action::Traffic(on) => self.traffic = *on,
            Action::Outage(on) => self.outage = *on,
            _ => {}
        }
        let mut discarded = BTreeSet::new();
        match (action, outcome) {
            (Action::BackUp, Outcome::Done) => self.ledger.record_backup(),
            (Action::Restore, Outcome::Done) => discarded = self.ledger.record_restore(),
            _ => {}
        }
        if let Some(stored) = driver.append_row(serial) {
            if !stored.rows.is_disjoint(&discarded) {
                self.report.add(
                    "j1-restore-not-applied",
                    App::Store,
                    "has rows that are newer than its restored backup",
                );
            }
            for (kind, what) in self.ledger.check(serial, &stored) {
                self.report.add(kind, App::Store, &what);
            }
        }
        let driver = &*driver;
        privacy::check(&driver.viewer_text(), &mut self.report);
        if *action == Action::ReadLogs {
            logs::check(&driver.logs(), &mut self.report);
        }
        let step = Step {
            action,
            serial,
            outcome,
            output: driver.output(),
            pace: driver.pace(),
            before,
            after,
            traffic: self.traffic,
            outage: self.outage,
        };
        self.changes
            .check(&step, driver.rollback_facts(), &mut self.report);
        self.effects.check(&step, &mut self.report);
        hosts::check(&step, &mut self.report);
        self.rollbacks.check(&step, &mut self.report);
        for app in App::SERVICES {
            let health = &mut self.health[app as usize];
            health.check(app, &step, &mut self.report);
            self.watches[app as usize].check(app, &step, health, driver, &mut self.report);
        }
    }

    /// Returns whether the service has a release that served requests well, and to which it may return.
    pub fn has_served_well(&self, app: App) -> bool {
        self.watches[app as usize].has_served_well
    }
}
