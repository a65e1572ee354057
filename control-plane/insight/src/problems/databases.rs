//! Reports what a database's checkup has found, and the state of a change of its version.

use optimus_api_types::problems::Problem;
use optimus_api_types::problems::ProblemSeverity::{Critical, Notice, Warning};
use optimus_common::WorkloadKey;
use optimus_core::databases::{self, checkup};
use optimus_core::state::{DatabaseFault, State};

use super::codes;

pub(super) fn problems(state: &State, key: &WorkloadKey) -> Vec<Problem> {
    let release = databases::release(state, key);
    let Some(database) = release.and_then(|release| release.spec.database.as_ref()) else {
        return vec![];
    };
    let problem = |fault: DatabaseFault| {
        let (code, severity) = match fault.is_critical() {
            true => (codes::DATABASE_REFUSING, Critical),
            false => (codes::DATABASE_NEAR_LIMIT, Warning),
        };
        let next_step = fault.next_step(key, database.engine);
        Problem::new(code, severity, fault.summary().to_owned(), next_step)
    };
    let faults = checkup::faults(state, key).into_iter().map(problem);
    faults.chain(upgrade(state, key)).collect()
}

fn upgrade(state: &State, key: &WorkloadKey) -> Option<Problem> {
    let upgrade = state.databases.upgrades.get(key)?;
    let (summary, next_step) = match &upgrade.old_data {
        _ if !upgrade.phase.is_final() => (
            format!(
                "the database is changing from PostgreSQL {} to {}, and serves no clients meanwhile",
                upgrade.from.version, upgrade.to.version
            ),
            format!("optimus db upgrade {key}"),
        ),
        Some(old) => (
            format!(
                "the volume still has the data of PostgreSQL {}",
                old.server.version
            ),
            format!(
                "make sure that the project file has the current `version`; then run `optimus db upgrade {key} --remove-old-data`"
            ),
        ),
        None => return None,
    };
    Some(Problem::new(
        codes::DATABASE_UPGRADE,
        Notice,
        summary,
        next_step,
    ))
}
