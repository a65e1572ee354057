//! Converts build rows to API types.

use optimus_api_types::v1 as api;
use optimus_api_types::v1::ReasonView;
use optimus_core::state::{Build, State};

pub fn build(state: &State, row: &Build) -> api::Build {
    let Build {
        id,
        key,
        source,
        dir: _,
        plan,
        digest: _,
        pool: _,
        arch: _,
        created_at,
        phase,
        since,
        node,
        started_at,
        step,
        lost_on: _,
        reason: _,
        output,
        wanted_by: _,
    } = row;
    api::Build {
        id: *id,
        key: key.clone(),
        language: plan.language.clone(),
        phase: *phase,
        steps: plan.display_steps(),
        step: *step,
        node: *node,
        node_name: node
            .and_then(|id| state.nodes.get(&id))
            .map(|node| node.facts.name.clone()),
        created_at: *created_at,
        started_at: *started_at,
        ended_at: phase.is_final().then_some(*since),
        reason: state.build_reason(row).as_ref().map(ReasonView::from),
        source: *source,
        artifact: output.as_ref().map(|output| output.artifact),
    }
}
