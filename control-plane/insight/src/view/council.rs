//! Converts recommendations to API types.

use optimus_api_types::council::{
    CouncilAction, CouncilSubject, Recommendation, RecommendationStatus,
};
use optimus_common::Timestamp;
use optimus_core::healing;
use optimus_core::state::{
    CouncilError, EnvironmentKey, RecommendationKey, RecommendationRow, State,
};

pub fn recommendation(
    state: &State,
    (subject, id): &RecommendationKey,
    row: &RecommendationRow,
    now: Timestamp,
) -> Recommendation {
    let RecommendationRow {
        snapshot,
        deliberation,
        revision,
        status,
        created_at,
        changed_at,
        snoozed_until,
        dismiss_reason,
        applied,
    } = row;
    let (name, node) = match subject {
        CouncilSubject::Workload(key) => (key.to_string(), None),
        CouncilSubject::Node(node) => (
            format!(
                "node/{}",
                state.nodes.get(node).map_or("", |row| &row.facts.name)
            ),
            Some(*node),
        ),
        CouncilSubject::Cluster => ("cluster".to_owned(), None),
    };
    let change = subject.workload().zip(deliberation.action);
    let lines = deliberation
        .action
        .map(|action| action.diff())
        .unwrap_or_default();
    let prediction = change.map(|(key, _)| {
        let watch = applied.as_ref().map_or_else(
            || {
                state
                    .council
                    .policy(&EnvironmentKey::for_workload(key))
                    .watch
            },
            |applied| applied.watch,
        );
        format!(
            "For {watch} after the change, {}.",
            Vec::from_iter(deliberation.checks.iter().map(ToString::to_string)).join(" and ")
        )
    });
    let project_update = change.map(|(key, action)| match action {
        CouncilAction::Resize { .. } => {
            format!("The change is an override, which lasts until the project file of {} changes that limit. To record it there, {action}.", key.workload)
        }
        CouncilAction::RollBack { from, .. } => {
            format!("Fix or revert the change in release {from}. Otherwise the next deploy brings it back.")
        }
    });
    let is_expected = |error: &CouncilError| {
        matches!(
            error,
            CouncilError::NotOpen | CouncilError::NoAction | CouncilError::NotAutomatic
        )
    };
    Recommendation {
        id: *id,
        revision: *revision,
        subject: name,
        workload: subject.workload().cloned(),
        node,
        status: if row.is_snoozed(now) {
            RecommendationStatus::Snoozed
        } else {
            *status
        },
        created_at: *created_at,
        deliberated_at: snapshot.at,
        changed_at: *changed_at,
        deliberation: deliberation.clone(),
        diff: lines
            .into_iter()
            .flat_map(|(before, after)| [format!("- {before}"), format!("+ {after}")])
            .collect(),
        prediction,
        project_update,
        not_automatic: healing::check_automatic(state, row, now)
            .err()
            .filter(|error| !is_expected(error))
            .map(|error| error.to_string()),
        snoozed_until: snoozed_until.filter(|_| row.is_snoozed(now)),
        dismiss_reason: dismiss_reason.clone(),
        applied: applied.clone(),
    }
}
