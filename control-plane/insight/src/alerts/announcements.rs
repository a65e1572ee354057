//! Finds the successful deploys and the new errors that receivers have asked for.
//!
//! An announcement is one entry in the log of transitions, and never an active alert. Its ID is derived from its cause, so
//! that log also shows whether it has been made.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::alert::Severity;
use optimus_common::model::alerts::{Alert, AlertState, Announcement};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{Name, Span, Timestamp, WorkloadKey};
use optimus_core::observation::Observation;
use optimus_core::state::{ChangeKind, EnvironmentKey, State};

use crate::problems::new_errors;

/// Older news is not announced. The log of transitions may no longer show that it has been.
const AGE_MAX: Span = Span::secs(600);

pub(super) fn due(
    state: &State,
    observation: Option<&Observation>,
    now: Timestamp,
) -> impl Iterator<Item = Box<Alert>> {
    let is_wanted = |topic: Announcement| {
        state
            .receivers
            .values()
            .any(|row| row.topics.announce.contains(&topic))
    };
    let mut found = vec![];
    if is_wanted(Announcement::Deploys) {
        found.extend(deploys(state, now));
    }
    if is_wanted(Announcement::Errors) {
        found.extend(errors(state, observation, now));
    }
    found.retain(|alert| {
        (state.receivers.values()).any(|row| row.changed_at <= alert.started_at && row.wants(alert))
            && state.alerts.silenced_until(alert, now).is_none()
    });
    if !found.is_empty() {
        let made: BTreeSet<_> = (state.alerts.transitions.values())
            .map(|row| &row.alert.id)
            .collect();
        found.retain(|alert| !made.contains(&alert.id));
    }
    found.into_iter().map(Box::new)
}

fn deploys(state: &State, now: Timestamp) -> Vec<Alert> {
    let mut recent = BTreeMap::new();
    for row in state
        .deployments
        .values()
        .filter(|row| row.phase == DeploymentPhase::Succeeded)
    {
        let ended_at = row.ended_at.filter(|at| now.since(*at) < AGE_MAX);
        if let Some((at, (number, _))) = ended_at.and_then(|at| Some((at, state.change_of(row)?))) {
            let latest = recent
                .entry((EnvironmentKey::for_workload(&row.key), number))
                .or_insert((at, &row.key));
            latest.0 = at.max(latest.0);
        }
    }
    let announced = recent
        .into_iter()
        .filter_map(|((environment, number), (at, key))| {
            let change = state.change(key, number)?;
            let is_live = matches!(
                change.kind,
                ChangeKind::Deploy | ChangeKind::Retry | ChangeKind::Rollback
            ) && state
                .members(&environment, number)
                .all(|(_, member)| member.outcome.has_succeeded());
            let change_text =
                environment.alerted_change(number, &format!("{} is live", change.label()));
            let names: Vec<&str> = change.members.iter().map(Name::as_str).collect();
            let subject = format!("{}/{}", key.project, key.environment);
            let identity = format!("{} {}", change_text.id, change.at.0);
            is_live.then(|| Alert {
                summary: format!("deployed {}", names.join(", ")),
                console_path: format!(
                    "/deployments?project={}&environment={}",
                    key.project, key.environment
                ),
                workload: None,
                group: subject.clone(),
                subject,
                change: Some(change_text),
                ..announcement(state, Announcement::Deploys, key, &identity, at)
            })
        });
    announced.collect()
}

fn errors(state: &State, observation: Option<&Observation>, now: Timestamp) -> Vec<Alert> {
    let keys = observation
        .into_iter()
        .flat_map(|seen| seen.logs.new_errors.keys());
    let found = keys.filter_map(|key| state.workload(key)).flat_map(|row| {
        (new_errors::of_workload(observation, row).into_iter())
            .filter(|error| now.since(error.first_at) < AGE_MAX)
            .take(new_errors::QUOTED_MAX)
            .map(|error| {
                let identity = format!("{} {}", row.key, error.id);
                Alert {
                    summary: format!(
                        "{}, {}",
                        new_errors::describe(row.release, 1),
                        new_errors::quote(error)
                    ),
                    next_step: new_errors::errors_command(&row.key),
                    ..announcement(
                        state,
                        Announcement::Errors,
                        &row.key,
                        &identity,
                        error.first_at,
                    )
                }
            })
    });
    found.collect()
}

fn announcement(
    state: &State,
    topic: Announcement,
    key: &WorkloadKey,
    identity: &str,
    at: Timestamp,
) -> Alert {
    let rule = match topic {
        Announcement::Deploys => "deploy-succeeded",
        Announcement::Errors => "new-error",
    };
    Alert {
        id: blake3::hash(identity.as_bytes()).to_hex()[..12].to_owned(),
        rule: Name::new(rule).expect("the literal is a valid name"),
        severity: Severity::Info,
        state: AlertState::Firing,
        subject: key.to_string(),
        project: Some(key.project.clone()),
        environment: Some(key.environment.clone()),
        workload: Some(key.workload.clone()),
        node: None,
        group: key.to_string(),
        summary: String::new(),
        next_step: String::new(),
        console_path: format!("/?project={}&environment={}", key.project, key.environment),
        started_at: at,
        fired_at: Some(at),
        ended_at: None,
        acknowledged: None,
        silenced_until: None,
        change: None,
        preview: state.is_preview(&key.project, &key.environment),
        announcement: Some(topic),
    }
}
