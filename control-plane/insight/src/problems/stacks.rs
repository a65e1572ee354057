//! Reports the routes that a Compose file meant to protect, slow starts, and images that have a newer version.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::spec::UNPROTECTED_LABEL;
use optimus_core::ingress::gates::gate_of;
use optimus_core::ingress::has_route;
use optimus_core::stack_updates::outdated_image;

use super::{WorkloadFacts, codes};

pub(super) fn problems(facts: &WorkloadFacts<'_>) -> impl Iterator<Item = Problem> {
    [unprotected(facts), overdue(facts), outdated(facts)]
        .into_iter()
        .flatten()
}

fn unprotected(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let (state, key, spec) = (facts.state, &facts.row.key, &facts.release.spec);
    let source = spec.labels.get(UNPROTECTED_LABEL)?;
    let is_public = has_route(state, key) && gate_of(state, key).is_none();
    is_public.then(|| {
        Problem::new(
            codes::AUTH_DROPPED,
            ProblemSeverity::Warning,
            format!("the service is public, although the `{source}` of its Compose file restrict access"),
            "add `x-optimus: {ingress: {auth: login}}` to the service, or `{auth: none}` to accept that, and deploy".into(),
        )
    })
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
