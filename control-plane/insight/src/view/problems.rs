//! Lists the problems and notices of the whole cluster.

use std::cmp::Reverse;

use optimus_api_types::problems::{Problem, ProblemList};
use optimus_common::Name;
use optimus_common::model::alerts::AlertScope;
use optimus_core::state::Workload;

use super::{SummaryCache, WorkloadSummary};
use crate::impact;
use crate::problems::Health;

/// Returns a workload's problems. The cached summary saves reading the replicas of a steady service.
pub(super) fn workload_problems(
    health: &Health<'_>,
    row: &Workload,
    summary: WorkloadSummary,
) -> Vec<Problem> {
    if summary.is_steady && !health.is_flagged(&row.key, summary.features) {
        return vec![];
    }
    health.workload(row)
}

/// Lists at most `limit` problems and `limit` notices of the selected scopes. A repository has the scope of its project.
pub fn problems(
    health: &Health<'_>,
    summaries: &SummaryCache,
    limit: usize,
    is_selected: impl Fn(&AlertScope) -> bool,
) -> ProblemList {
    let state = health.state;
    let mut all = vec![];
    if is_selected(&AlertScope::NODES) {
        all.extend(health.cluster());
        let is_visible = |project: &Name, environment: &Name| {
            is_selected(&AlertScope {
                environment: Some(environment.clone()),
                ..AlertScope::of_project(project)
            })
        };
        all.extend(impact::notice(
            state,
            health.observation,
            health.now,
            &is_visible,
        ));
        all.extend(state.nodes.values().flat_map(|node| health.node(node)));
    }
    for (row, summary) in summaries.all(state) {
        let needs_check = !summary.is_steady || health.is_flagged(&row.key, summary.features);
        if needs_check && is_selected(&AlertScope::of_workload(&row.key)) {
            all.extend(health.workload(row));
        }
    }
    for project in state.pipelines.repositories.keys() {
        if is_selected(&AlertScope::of_project(project)) {
            all.extend(health.repository(project));
        }
    }
    // The sort is stable, so a node's problem precedes the equally severe ones that it causes.
    all.sort_by_key(|problem| Reverse(problem.severity));
    let (mut notices, mut problems): (Vec<_>, Vec<_>) =
        all.into_iter().partition(Problem::is_notice);
    let problems_more = problems.len().saturating_sub(limit) as u32;
    let notices_more = notices.len().saturating_sub(limit) as u32;
    problems.truncate(limit);
    notices.truncate(limit);
    ProblemList {
        problems,
        problems_more,
        notices,
        notices_more,
        index: state.index,
    }
}
