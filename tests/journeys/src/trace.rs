//! Describes the course of a journey, so that a failure can be understood without a debugger.

use std::fmt;

use crate::action::Action;
use crate::driver::{Outcome, View, WorkloadView};
use crate::model::App;

/// One line for each action, and below it one for each workload that changed.
#[derive(Debug, Default)]
pub struct Trace {
    lines: Vec<String>,
    workloads: [String; App::ALL.len()],
}

impl Trace {
    pub(crate) fn record(
        &mut self,
        action: &Action,
        serial: u32,
        outcome: Outcome,
        output: Option<&str>,
        view: &View,
    ) {
        let workloads = view.workloads.each_ref().map(describe);
        if matches!(action, Action::Wait(_)) && workloads == self.workloads {
            return;
        }
        self.lines
            .push(format!("{:>5}s #{serial} {action}: {outcome:?}", view.now));
        let printed = output.into_iter().flat_map(str::lines);
        self.lines
            .extend(printed.map(|line| format!("         | {line}")));
        for app in App::ALL {
            let text = &workloads[app as usize];
            if *text != self.workloads[app as usize] && view.of(app).target.is_some() {
                self.lines.push(format!("         {app}: {text}"));
            }
        }
        self.workloads = workloads;
    }

    pub(crate) fn record_advice(&mut self, app: App, advice: &[String]) {
        self.lines
            .push(format!("       advice for {app}: {advice:?}"));
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines.join("\n"))
    }
}

fn describe(seen: &WorkloadView) -> String {
    let mut parts = vec![format!(
        "release {} is {}",
        seen.release,
        seen.target.unwrap_or_default()
    )];
    parts.extend(seen.stopped.then(|| "stopped".to_owned()));
    parts.extend((seen.login == Some(true)).then(|| "login".to_owned()));
    let outdated = seen
        .replicas
        .iter()
        .filter(|program| Some(**program) != seen.target);
    parts.extend(outdated.map(|program| format!("a replica is {program}")));
    parts.extend(
        seen.rollouts
            .last()
            .map(|last| format!("rollout of {} {:?}", last.program, last.outcome)),
    );
    parts.extend(
        seen.runs
            .last()
            .map(|run| format!("run of #{} {:?}", run.upload, run.outcome)),
    );
    parts.extend(
        seen.problems
            .iter()
            .map(|problem| format!("problem {}", problem.code)),
    );
    parts.extend(seen.alerts.iter().map(|rule| format!("alert {rule}")));
    parts.join("; ")
}
