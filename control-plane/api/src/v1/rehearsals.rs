//! Reduces a deploy to the workloads whose release command can be rehearsed, for a request that only rehearses.

use optimus_api_types::v1::RehearsalMode;
use optimus_core::deployments::rehearsal;
use optimus_core::state::State;
use optimus_core::state::command::DeployItem;

use crate::problem::ApiError;

/// Returns the items to rehearse. Their deployments must create no workload, and replace no deploy that is waiting.
pub(super) fn select(
    state: &State,
    mut items: Vec<DeployItem>,
) -> Result<Vec<DeployItem>, ApiError> {
    items.retain(|item| {
        state.workload(&item.key).is_some()
            && rehearsal::is_needed(state, &item.key, &item.spec, RehearsalMode::Only)
    });
    if items.is_empty() {
        return Err(ApiError::conflict("there is nothing to rehearse")
            .hint("a rehearsal needs a deployed service with a `release_command` and a managed PostgreSQL, outside a preview"));
    }
    for item in &mut items {
        let held = (state.workload(&item.key)).and_then(|row| state.held_deployment(row));
        if held.is_some_and(|held| {
            held.rehearsal
                .as_ref()
                .is_none_or(|gate| gate.mode != RehearsalMode::Only)
        }) {
            return Err(ApiError::conflict(format!(
                "another deploy of {} is waiting to start",
                item.key
            ))
            .hint(format!(
                "wait for it, or cancel it with `optimus abort {}`",
                item.key
            )));
        }
        item.file = None;
    }
    Ok(items)
}
