//! Detects variables that no longer match what they refer to, and password rotations that do not finish.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::state::State;
use optimus_core::{bindings, databases};

use super::codes;

/// A rotation normally takes a few seconds.
const ROTATION_OVERDUE: Span = Span::secs(60);

pub(super) fn problems(state: &State, key: &WorkloadKey, now: Timestamp) -> Vec<Problem> {
    let row = state.workload(key).filter(|row| !row.stopped);
    let Some(release) = row.and_then(|row| state.release(key, row.release)) else {
        return vec![];
    };
    let warning =
        |code, summary, next: String| Problem::new(code, ProblemSeverity::Warning, summary, next);
    let mut found = vec![];
    if let Some((name, url)) = bindings::outdated_url(state, release) {
        let summary =
            format!("its variables still have the previous URL of {name}, which is now {url}");
        found.push(warning(
            codes::REFERENCE_OUTDATED,
            summary,
            format!("optimus restart {key}"),
        ));
    }
    for name in release.spec.bindings.databases.keys() {
        let database = WorkloadKey {
            workload: name.clone(),
            ..key.clone()
        };
        if databases::release(state, &database).is_none() {
            let summary = format!(
                "its variables refer to database {name}, which was removed, so its replicas cannot start again"
            );
            let next = format!("deploy [database.{name}] again, or remove the reference");
            found.push(warning(codes::REFERENCE_OUTDATED, summary, next));
        }
    }
    let rotation = state.databases.rotations.get(key);
    if rotation.is_some_and(|rotation| now.since(rotation.since) >= ROTATION_OVERDUE) {
        let summary = "the database has not confirmed its new password, so its clients still have the old one".to_owned();
        found.push(warning(
            codes::PASSWORD_ROTATION_STALLED,
            summary,
            format!("optimus restart {key}"),
        ));
    }
    found
}
