//! Reports slow starts, and images that have a newer version.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_core::stack_updates::outdated_image;

use super::{WorkloadFacts, codes};

pub(super) fn problems(facts: &WorkloadFacts<'_>) -> impl Iterator<Item = Problem> {
    [overdue(facts), outdated(facts)].into_iter().flatten()
}

fn overdue(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let key = &facts.row.key;
    let deployment = facts.state.deployments.get(&facts.row.deployment?)?;
    deployment.is_overdue().then(|| {
        Problem::new(
            codes::DEPLOYMENT_OVERDUE,
            ProblemSeverity::Warning,
            format!("release {} is not ready after {}, and is left running because it may be migrating its data", deployment.release, deployment.deadline),
            format!("follow it with `optimus logs {key}`, or stop it with `optimus abort {key}`"),
        )
    })
}

fn outdated(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let key = &facts.row.key;
    let image = outdated_image(facts.state, key)?;
    Some(Problem::new(
        codes::IMAGE_OUTDATED,
        ProblemSeverity::Notice,
        format!("the registry has a newer image of {}", image.reference),
        format!("optimus stack update {}/{}", key.project, key.environment),
    ))
}
