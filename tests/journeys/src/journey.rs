//! Runs a script against a driver, and shows every step to the checks. It also plays the user of J6.

use crate::action::{Action, Deploy};
use crate::checks::{Checks, Violation};
use crate::condition::{Condition, condition, own_condition};
use crate::driver::{Driver, Outcome, View};
use crate::model::App;

/// The checks see the cluster this often during a wait, in seconds.
const SAMPLE_INTERVAL: u64 = 20;
/// The time that a user gives the cluster to react before reading its advice, in seconds.
const PATIENCE: u64 = 100;
/// Advice that has not helped after this many rollbacks is a dead end.
const ADVICE_ROUNDS_MAX: usize = 4;

struct Journey<D> {
    driver: D,
    checks: Checks,
    view: View,
    serial: u32,
}

/// Returns the first violation of each kind. The journey ends after a step with a violation for which `is_fatal` holds.
pub fn run(
    driver: impl Driver,
    script: &[Action],
    is_fatal: impl Fn(&Violation) -> bool,
) -> Vec<Violation> {
    let mut journey = Journey {
        view: driver.view(),
        driver,
        checks: Checks::default(),
        serial: 0,
    };
    for (step, action) in script.iter().enumerate() {
        journey.checks.report.step = step;
        journey.perform(action.clone());
        if journey.checks.report.violations.iter().any(&is_fatal) {
            break;
        }
    }
    journey.checks.report.violations
}

impl<D: Driver> Journey<D> {
    fn perform(&mut self, action: Action) {
        match action {
            Action::Recover => self.recover(),
            Action::Wait(seconds) => {
                for waited in (0..seconds).step_by(SAMPLE_INTERVAL as usize) {
                    self.step(&Action::Wait(SAMPLE_INTERVAL.min(seconds - waited)));
                }
            }
            _ => self.step(&action),
        }
    }

    fn step(&mut self, action: &Action) {
        self.serial += 1;
        let outcome = self.driver.perform(action, self.serial);
        let after = self.driver.view();
        self.checks.observe(
            &self.driver,
            action,
            self.serial,
            outcome,
            &self.view,
            &after,
        );
        self.view = after;
    }

    /// J6: the printed next steps lead to a working service, and so does a deploy of sound code with a good secret.
    fn recover(&mut self) {
        self.perform(Action::Outage(false));
        self.perform(Action::Traffic(true));
        self.perform(Action::Wait(PATIENCE));
        for app in App::SERVICES {
            self.follow_advice(app);
        }
        if condition(&self.view, App::Web, false) == Condition::Working {
            return;
        }
        self.perform(Action::SetSecret {
            rejected: false,
            rotate: false,
        });
        // The dependency is repaired first, so that its failure cannot be held against the new release of its client.
        for part in Deploy::sound()
            .parts
            .into_iter()
            .filter(|part| !part.0.is_job())
        {
            self.perform(Action::Deploy(Deploy {
                parts: vec![part],
                ..Deploy::default()
            }));
            self.perform(Action::Wait(SAMPLE_INTERVAL * 2));
        }
        if condition(&self.view, App::Web, false) != Condition::Working {
            self.checks.report.add(
                "j6-repair-does-not-work",
                App::Web,
                "fails after a deploy of sound code",
            );
        }
    }

    fn follow_advice(&mut self, app: App) {
        let has_served_well = self.checks.has_served_well(app);
        let changed_at = |app| {
            self.view
                .of(app)
                .rollouts
                .iter()
                .rfind(|rollout| rollout.outcome == Outcome::Done)
                .map(|rollout| rollout.began)
        };
        let is_innocent = app == App::Web
            && own_condition(&self.view, app) == Condition::Working
            && self.checks.has_served_well(App::Api)
            && changed_at(App::Api) >= changed_at(app);
        let mut was_rolled_back = false;
        for _ in 0..ADVICE_ROUNDS_MAX {
            if condition(&self.view, app, false) != Condition::Failing {
                break;
            }
            let advice = self.driver.advice(app);
            let Some(rollback) = advice.iter().find_map(|text| advised_rollback(text)) else {
                break;
            };
            was_rolled_back |= rollback.touches(app);
            self.perform(rollback);
            self.perform(Action::Wait(PATIENCE));
        }
        let is_broken =
            |app| was_rolled_back && own_condition(&self.view, app) == Condition::Failing;
        if has_served_well && is_broken(app) {
            self.checks.report.add(
                "j6-advice-leads-to-broken-release",
                app,
                "fails after the advised rollback, although a sound release exists",
            );
        } else if is_innocent && is_broken(App::Api) {
            self.checks.report.add(
                "j6-advice-blames-sound-client",
                app,
                "was rolled back as advised, but the broken api stays",
            );
        }
    }
}

/// Finds a command such as `optimus rollback shop/dev/web --to 2` in a sentence.
fn advised_rollback(text: &str) -> Option<Action> {
    let (_, rest) = text.split_once("optimus rollback ")?;
    let words: Vec<&str> = rest.split('`').next()?.split_whitespace().collect();
    let name = words.first()?.rsplit('/').next()?;
    let app = App::ALL.into_iter().find(|app| app.name() == name)?;
    let to = words
        .windows(2)
        .find(|pair| pair[0] == "--to")
        .and_then(|pair| pair[1].parse().ok());
    Some(Action::RollBack(app, to))
}
