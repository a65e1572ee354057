//! The passwords that were found next to a Compose file, and that its deploy takes to the server.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::{DeployRequest, DeployResponse, Secret};
use optimus_common::spec::ProjectSpec;
use optimus_import::ImportedSecret;

use super::Session;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

pub type ImportedSecrets = BTreeMap<String, ImportedSecret>;

/// Returns the names of the secrets in the project's environment.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn stored_names(
    session: &Session,
    spec: &ProjectSpec,
) -> Result<BTreeSet<String>, Failure> {
    let query = [
        ("project", spec.project.to_string()),
        ("environment", spec.environment.to_string()),
    ];
    match session
        .client
        .list::<Secret>(
            "/v1/secrets",
            &query,
            "cannot list the environment's secrets",
        )
        .await
    {
        Ok(page) => Ok(page.items.into_iter().map(|secret| secret.name).collect()),
        Err(failure) if failure.exit == Exit::NotFound => Ok(BTreeSet::new()),
        Err(failure) => Err(failure),
    }
}

/// Warns about each stored secret that a workload would get if its project file did not set a variable of the same name.
/// A caller who may not list the secrets gets no warning.
pub async fn warn_of_hidden(session: &Session, request: &DeployRequest) {
    let variables: Vec<_> = (request.spec.workloads.iter())
        .filter(|(name, _)| (request.unsaid.get(*name)).is_some_and(|unsaid| unsaid.secrets))
        .flat_map(|(name, spec)| {
            let fixed =
                (spec.env.keys()).filter(|variable| !spec.runtime.env_defaults.contains(*variable));
            fixed.map(move |variable| (name, variable))
        })
        .collect();
    if variables.is_empty() {
        return;
    }
    let stored = (stored_names(session, &request.spec).await).unwrap_or_default();
    for (name, variable) in variables {
        if stored.contains(variable) {
            session.terminal.note(&format!(
                "warning: {name} does not get secret {variable}, because the project sets `env.{variable}`; remove one of them, or write `env_defaults.{variable}`"
            ));
        }
    }
}

/// Adds the secrets that have a value to a request. The server stores them with the deploy.
pub fn attach(request: &mut DeployRequest, secrets: &ImportedSecrets) {
    let values =
        (secrets.iter()).filter_map(|(name, secret)| Some((name.clone(), secret.value.clone()?)));
    request.secrets = values.collect();
}

/// Adds the secrets to a request that is only previewed, and says which of them are new.
pub async fn preview(session: &Session, request: &mut DeployRequest, secrets: &ImportedSecrets) {
    attach(request, secrets);
    if request.secrets.is_empty() {
        return;
    }
    // If the list is unavailable, the preview reports the cause.
    let stored = (stored_names(session, &request.spec).await).unwrap_or_default();
    let new = (request.secrets.keys()).filter(|name| !stored.contains(*name));
    note(&session.terminal, "would store", new, secrets);
}

/// Says which secrets a deploy has stored.
pub fn report(terminal: &Terminal, response: &DeployResponse, secrets: &ImportedSecrets) {
    note(terminal, "stored", &response.stored_secrets, secrets);
    note(terminal, "replaced", &response.replaced_secrets, secrets);
}

fn note<'a>(
    terminal: &Terminal,
    verb: &str,
    names: impl IntoIterator<Item = &'a String>,
    secrets: &ImportedSecrets,
) {
    for (name, secret) in names
        .into_iter()
        .filter_map(|name| secrets.get_key_value(name))
    {
        let origin = escape_control(&secret.origin);
        terminal.note(&format!("{verb} secret {name} from {origin}"));
    }
}
