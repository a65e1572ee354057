//! Reports data that a replica has left behind without a user's consent, while its node still has it.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::kept_files::KEPT_FOR;
use optimus_core::crash_loops::server_time;

use super::{Health, WorkloadFacts, codes, releases};

pub(super) fn notice(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let (state, key) = (health.state, &facts.row.key);
    let undone = releases::last_change(state, facts.row)
        .filter(|last| last.phase == DeploymentPhase::RolledBack)
        .map(|last| last.release);
    let (at, replica) = (state.allocs_of(key))
        // Any other replica was ended by a change, which admission has held for these files.
        .filter(|alloc| alloc.run || Some(alloc.release) == undone)
        .filter_map(|alloc| {
            let status = alloc.status.as_ref().filter(|status| status.kept_data)?;
            let ended_at = status.last_exit.as_ref().map(|exit| exit.at);
            let at = ended_at.map_or(alloc.created_at, |at| server_time(state, alloc, at));
            Some((at, alloc.name()))
        })
        .max()
        .filter(|(at, _)| health.now.since(*at) < KEPT_FOR)?;
    Some(Problem {
        since: Some(at),
        ..Problem::new(
            codes::FILES_KEPT,
            ProblemSeverity::Notice,
            format!(
                "{replica} ended with data outside its volumes, which the service no longer has; its node keeps the files for a week"
            ),
            format!("list them with `optimus cp --kept {key}`, and add a volume at their path"),
        )
    })
}
