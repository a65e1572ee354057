//! Tells the replicas of the two releases apart while a deployment is in progress. Both can have the same name.

use optimus_api_types::v1::{Deployment, DeploymentPhase, Page};
use optimus_common::WorkloadKey;

use super::Session;
use crate::project::Scope;
use crate::ui::error::{Exit, Failure};

const IN_PROGRESS: &str = r#"phase != "done" AND phase != "failed" AND phase != "rolled_back" AND phase != "superseded" AND phase != "cancelled""#;

/// Lists the deployments in `scope` that are in progress.
pub async fn in_progress(session: &Session, scope: &Scope) -> Result<Vec<Deployment>, Failure> {
    list(session, scope, IN_PROGRESS).await
}

/// Lists the deployments in `scope` that match `filter`, newest first. They only annotate other output, so a user who
/// may not read them gets an empty list.
pub async fn list(
    session: &Session,
    scope: &Scope,
    filter: &str,
) -> Result<Vec<Deployment>, Failure> {
    let mut query = scope.query();
    query.push(("filter", filter.to_owned()));
    match session
        .client
        .list("/v1/deployments", &query, "cannot list the deployments")
        .await
    {
        Ok(Page { items, .. }) => Ok(items),
        Err(failure) if matches!(failure.exit, Exit::Denied | Exit::NotFound) => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

/// Returns the role of `release` in a deployment: `canary` or `stable` until a canary is promoted, and otherwise `new`
/// or `old`. Returns `None` unless the deployment is replacing one release with another.
pub fn role(deployment: &Deployment, release: u64) -> Option<&'static str> {
    let started = !matches!(
        deployment.phase,
        DeploymentPhase::Held | DeploymentPhase::Building
    );
    let from = deployment
        .from_release
        .filter(|from| *from != deployment.release && started && !deployment.phase.is_final())?;
    let (new, old) = if deployment.strategy == "canary" && !deployment.promoted {
        ("canary", "stable")
    } else {
        ("new", "old")
    };
    (release == deployment.release)
        .then_some(new)
        .or((release == from).then_some(old))
}

/// Appends the role of a workload's release to `text`, if it has one: `2 (canary)`.
pub fn with_role(
    text: String,
    deployments: &[Deployment],
    key: &WorkloadKey,
    release: u64,
) -> String {
    match deployments
        .iter()
        .filter(|deployment| deployment.key == *key)
        .find_map(|deployment| role(deployment, release))
    {
        Some(role) => format!("{text} ({role})"),
        None => text,
    }
}
