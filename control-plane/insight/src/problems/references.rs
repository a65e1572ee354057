//! Detects variables that no longer match what they refer to, and password rotations that do not finish.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::spec::database::password_owner;
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::state::{SecretKey, State};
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

/// Returns a notice if a service runs with an older version of a secret than another workload of its environment.
pub(super) fn outdated_secret(state: &State, key: &WorkloadKey) -> Option<Problem> {
    if state.secrets.is_empty() {
        return None;
    }
    let row = state
        .workload(key)
        .filter(|row| !row.stopped && row.held.is_none())?;
    let release = state
        .release(key, row.release)
        .filter(|release| !release.secrets.is_empty())?;
    let (name, other) = release.secrets.iter().find_map(|(name, version)| {
        let newest = state
            .secrets
            .get(&SecretKey::for_workload(key, name))?
            .newest;
        if *version >= newest || password_owner(name).is_some() {
            return None;
        }
        let mut others = state.workloads_in(&key.project, &key.environment);
        let other = others.find(|other| {
            let stable = other
                .stable
                .and_then(|number| state.release(&other.key, number));
            stable.is_some_and(|stable| stable.secrets.get(name) == Some(&newest))
        })?;
        (other.key != *key).then_some((name, &other.key.workload))
    })?;
    Some(Problem::new(
        codes::SECRET_OUTDATED,
        ProblemSeverity::Notice,
        format!("it still has an earlier value of the secret {name} than {other}"),
        format!("optimus restart {key}"),
    ))
}
