//! The boundary between a journey and a cluster. Everything here is visible to a user.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use optimus_api_types::problems::{self, ProblemSeverity};
use optimus_common::Timestamp;
use optimus_common::model::deployments::DeploymentPhase;

use crate::action::{Action, Rollback};
use crate::model::{App, Program};
use crate::pace::Pace;

/// A cluster that starts without workloads or traffic, and with a secret that the application accepts.
pub trait Driver {
    fn pace(&self) -> Pace;

    /// Performs an action other than [`Action::Recover`], and waits as its command would. `serial` identifies the upload
    /// or value that the action introduces.
    fn perform(&mut self, action: &Action, serial: u32) -> Outcome;

    /// Returns the text that the last action printed, if it ran the CLI.
    fn output(&self) -> Option<&str>;

    fn view(&self) -> View;

    /// Appends a row through `store`. Returns its data if it acknowledged the row.
    fn append_row(&mut self, row: u32) -> Option<Stored>;

    /// Returns the text that a user with the role `viewer` can read.
    fn viewer_text(&self) -> Vec<Excerpt>;

    /// Returns the numbered lines that the application has logged, and those that `optimus logs` returns.
    fn logs(&self) -> Logs;

    /// Returns what dry runs and the history say about rollbacks, if the driver can tell that quickly.
    fn rollback_facts(&self) -> Option<RollbackFacts> {
        None
    }

    /// Returns the sentences that `status` and `diagnose` print about a workload, including their next steps.
    fn advice(&self, app: App) -> Vec<String>;
}

/// The outcome of a command or a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The work continues, or waits for the user.
    Pending,
    Refused,
    Failed,
    /// The rollout was rolled back automatically.
    RolledBack,
    /// The rollout was aborted or superseded.
    Cancelled,
}

impl From<DeploymentPhase> for Outcome {
    fn from(phase: DeploymentPhase) -> Self {
        match phase {
            DeploymentPhase::Succeeded => Outcome::Done,
            DeploymentPhase::Failed => Outcome::Failed,
            DeploymentPhase::RolledBack => Outcome::RolledBack,
            phase if phase.is_final() => Outcome::Cancelled,
            _ => Outcome::Pending,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RollbackFacts {
    /// For each workload and extent of a rollback, the programs that all workloads would then have.
    pub dry_runs: Vec<(App, Rollback, [Option<Program>; App::ALL.len()])>,
    /// The workloads that the last rollback of a whole deploy has named as left alone.
    pub left_alone: Vec<App>,
    /// The workloads that retain a release whose deploy is missing from the history.
    pub without_history: Vec<App>,
}

/// The data of a service, as the service itself reports it.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    pub rows: BTreeSet<u32>,
    pub has_had_two_writers: bool,
}

/// Identifies a numbered log line.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LineId {
    /// Identifies one run of one replica.
    pub process: String,
    pub number: u64,
}

/// The application's own record of a line.
#[derive(Debug, Clone)]
pub struct LoggedLine {
    pub id: LineId,
    pub app: App,
    pub at: Timestamp,
}

/// A time for which Optimus reports lines as lost.
#[derive(Debug, Clone)]
pub struct LogGap {
    /// `None` stands for every workload.
    pub app: Option<App>,
    pub range: RangeInclusive<Timestamp>,
}

#[derive(Debug, Clone, Default)]
pub struct Logs {
    /// The lines that were logged before the logs were read.
    pub logged: Vec<LoggedLine>,
    /// How often each line was returned.
    pub returned: BTreeMap<LineId, u32>,
    pub gaps: Vec<LogGap>,
}

impl Logs {
    /// Returns the lines that were neither returned nor reported as lost.
    pub fn missing(&self) -> impl Iterator<Item = &LoggedLine> {
        self.logged.iter().filter(|line| {
            let covers = |gap: &LogGap| {
                gap.app.is_none_or(|app| app == line.app) && gap.range.contains(&line.at)
            };
            !self.returned.contains_key(&line.id) && !self.gaps.iter().any(covers)
        })
    }
}

/// A string from an API response.
#[derive(Debug, Clone)]
pub struct Excerpt {
    /// The request's path, followed by `.NAME` for each enclosing field.
    pub source: String,
    pub text: String,
}

#[derive(Debug, Clone, Default)]
pub struct View {
    /// Seconds since the journey began.
    pub now: u64,
    /// In the order of [`App::ALL`]. A workload that does not exist has the default view.
    pub workloads: [WorkloadView; App::ALL.len()],
    /// The rules of the alerts that fired while the host was last off, without the earlier alerts of workloads.
    pub host_alerts: Vec<String>,
}

impl View {
    pub fn of(&self, app: App) -> &WorkloadView {
        &self.workloads[app as usize]
    }
}

#[derive(Debug, Clone, Default)]
pub struct WorkloadView {
    /// The number of the release that should run, and its program.
    pub release: u64,
    pub target: Option<Program>,
    pub stopped: bool,
    /// Whether the site asks visitors to log in. `None` if it has no route.
    pub login: Option<bool>,
    pub replicas: Vec<Program>,
    /// Oldest first, as are the runs.
    pub rollouts: Vec<Rollout>,
    pub runs: Vec<Run>,
    /// The problems that `status` lists, without notices.
    pub problems: Vec<Problem>,
    /// The rules of the alerts that have fired and not resolved.
    pub alerts: Vec<String>,
}

impl WorkloadView {
    pub fn is_pending(&self) -> bool {
        self.rollouts
            .iter()
            .any(|rollout| rollout.outcome == Outcome::Pending)
    }
}

#[derive(Debug, Clone)]
pub struct Rollout {
    pub id: String,
    pub program: Program,
    pub began: u64,
    pub outcome: Outcome,
}

#[derive(Debug, Clone)]
pub struct Run {
    pub number: u64,
    pub upload: u32,
    pub outcome: Outcome,
}

#[derive(Debug, Clone)]
pub struct Problem {
    pub code: String,
    pub next_step: String,
    pub has_alert: bool,
}

impl Problem {
    /// Leaves out notices.
    pub fn from_api(problem: problems::Problem) -> Option<Self> {
        let is_listed = problem.severity != ProblemSeverity::Notice;
        is_listed.then_some(Problem {
            has_alert: !problem.alerts.is_empty(),
            code: problem.code,
            next_step: problem.next_step,
        })
    }
}
