//! Reads from the state what the CLI and the application would show to a user.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_core::routing_table;
use optimus_core::state::{AlertSubject, Deployment, RunPhase};
use optimus_insight::diagnosis::{self, Case};
use optimus_insight::problems::Health;

use super::commands::program;
use super::{FastDriver, START, key};
use crate::driver::{Outcome, Problem, Rollout, Run, View, WorkloadView};
use crate::model::App;

pub(super) fn cluster(driver: &FastDriver) -> View {
    let health = Health::new(
        &driver.state,
        driver.leader.observation.as_ref(),
        driver.now,
    );
    View {
        now: driver.now.since(START).0 / 1000,
        host_alerts: driver.host_alerts.clone(),
        workloads: App::ALL.map(|app| workload(driver, &health, app).unwrap_or_default()),
    }
}

fn workload(driver: &FastDriver, health: &Health<'_>, app: App) -> Option<WorkloadView> {
    let (state, key) = (&driver.state, key(app));
    let row = state.workload(&key)?;
    let program_of = |number| Some(program(state, state.release(&key, number)?));
    let replicas = state.allocs_of(&key).filter(|alloc| alloc.run);
    let rollouts = state.deployments_of(&key).filter_map(|row| {
        Some(Rollout {
            id: row.id.to_string(),
            program: program_of(row.release)?,
            began: row.created_at.since(START).0 / 1000,
            outcome: row.phase.into(),
        })
    });
    let runs = state.runs_of(&key).filter_map(|run| {
        let outcome = match run.phase {
            RunPhase::Succeeded => Outcome::Done,
            RunPhase::Failed => Outcome::Failed,
            _ if run.ended_at.is_some() => Outcome::Cancelled,
            _ => Outcome::Pending,
        };
        Some(Run {
            number: run.number,
            upload: program_of(run.release)?.upload,
            outcome,
        })
    });
    let problems = health.workload(row).into_iter();
    let subject = AlertSubject::Workload(key.clone());
    let alerts = state
        .alerts
        .active
        .iter()
        .filter(|(alert, row)| alert.subject == subject && row.alert.fired_at.is_some());
    Some(WorkloadView {
        release: row.release,
        target: program_of(row.release),
        stopped: row.stopped,
        login: routing_table::service(state, &key).map(|service| service.gate.is_some()),
        replicas: replicas
            .filter_map(|alloc| program_of(alloc.release))
            .collect(),
        rollouts: rollouts.collect(),
        runs: runs.collect(),
        problems: problems.filter_map(Problem::from_api).collect(),
        alerts: alerts.map(|(alert, _)| alert.rule.to_string()).collect(),
    })
}

pub(super) fn awaits_promotion(deployment: &Deployment) -> bool {
    deployment.phase == DeploymentPhase::Promoting && deployment.keeps_old()
}

pub(super) fn advice(driver: &FastDriver, app: App) -> Vec<String> {
    let (state, key, now) = (&driver.state, key(app), driver.now);
    let observation = driver.leader.observation.as_ref();
    let mut texts = Vec::new();
    if let Some(row) = state.workload(&key) {
        for problem in Health::new(state, observation, now).workload(row) {
            texts.extend([problem.summary, problem.next_step]);
            texts.extend(problem.evidence);
        }
    }
    if let Some(case) = Case::new(state, observation, &key, &|_| true, now) {
        for finding in diagnosis::diagnose(&case).findings {
            texts.extend([finding.summary, finding.fix]);
        }
    }
    texts
}
