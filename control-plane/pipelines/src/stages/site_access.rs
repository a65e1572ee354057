//! Lets a `check` stage into a private site.

use optimus_api_types::pipelines::StageStatus;
use optimus_common::gate::{CHECK_TOKEN_VARIABLE, CHECK_USER_PREFIX, SiteClaims};
use optimus_core::ingress::gates::{find_route, gate_of};

use super::context::Stage;
use super::job_spec::URL_VARIABLE;

/// Returns the variables with which a check reaches `url`.
pub(super) fn variables(stage: &Stage, url: String) -> Vec<(String, String)> {
    let mut variables = vec![("PIPELINE_SITE_URL".to_owned(), url.clone())];
    match token(stage, &url) {
        None => variables.push((URL_VARIABLE.to_owned(), url)),
        Some(token) => variables.extend([
            (
                URL_VARIABLE.to_owned(),
                url.replacen("://", &format!("://pipeline:{token}@"), 1),
            ),
            (CHECK_TOKEN_VARIABLE.to_owned(), token),
        ]),
    }
    variables
}

/// Returns a token that expires at the stage's deadline, if the site is private and the run has deployed to its
/// environment. A retry gets the same token, so the request that creates the job stays idempotent.
fn token(stage: &Stage, url: &str) -> Option<String> {
    let (_, address) = url.split_once("://")?;
    let (authority, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    let host = authority.split(':').next()?;
    let (_, key) = find_route(&stage.state, host, path)?;
    gate_of(&stage.state, &key)?;
    let (_, deploy) = stage.run.deploy_before(stage.position)?;
    let has_deployed = deploy.status == StageStatus::Succeeded
        && key == stage.workload_key(deploy.spec.environment.as_ref()?, &key.workload);
    let claims = SiteClaims {
        host: host.to_owned(),
        user: format!("{CHECK_USER_PREFIX}{}", key.project),
        project: key.project,
        environment: key.environment,
        expires_at: stage.record().deadline_at?,
        state: None,
        source: Default::default(),
    };
    has_deployed.then(|| stage.deps.secrets.sign_site_token(&claims))
}
