//! Shows what an application's first deploy creates, and asks for the variables that it lacks.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::environments::Environment;
use optimus_api_types::v1::{DeployRequest, SecretRequest, SecretResponse};
use optimus_common::secret::SecretValue;
use optimus_common::spec::ProjectSpec;
use optimus_common::spec::database::password_owner;
use optimus_detect::{Detected, FirstDeploy, SetVariables};

use super::upload::SourceDirs;
use super::{Session, imported_secrets};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;
use crate::ui::password_prompt::prompt_hidden;
use crate::ui::remote_text::escaped_line;

/// Returns the names that have a value in the environment of `spec`, if they matter to the detected application.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn set_variables(
    session: &Session,
    spec: &ProjectSpec,
    detected: &Detected,
) -> Result<SetVariables, Failure> {
    if !detected.depends_on_variables() {
        return Ok(SetVariables::default());
    }
    let secrets = imported_secrets::stored_names(session, spec).await?;
    let path = format!("/v1/projects/{}/envs/{}", spec.project, spec.environment);
    let headline = "cannot read the environment's variables";
    let response = session.client.get::<Environment>(&path, &[], headline);
    let shared = match response.await {
        Ok(response) => response.value.rules.initial_variables.into_keys().collect(),
        Err(failure) if failure.exit == Exit::NotFound => BTreeSet::new(),
        Err(failure) => return Err(failure),
    };
    Ok(SetVariables { secrets, shared })
}

/// Prints the plan, if the deploy creates anything.
pub fn print_plan(terminal: &Terminal, scope: &str, first: &FirstDeploy) {
    if first.plan.is_empty() {
        return;
    }
    terminal.note(&format!("the first deploy to {scope} will:"));
    for step in &first.plan {
        terminal.note_paragraph(&format!("  {}", escaped_line(step)));
    }
}

/// Asks a user at a terminal to confirm the plan, and then for all missing variables. Stores the answers as secrets.
///
/// # Errors
/// Fails if the user declines, or an answer cannot be stored.
pub async fn ask(
    session: &Session,
    request: &DeployRequest,
    sources: &SourceDirs,
) -> Result<(), Failure> {
    let terminal = &session.terminal;
    let first = &sources.first_deploy;
    if !first.plan.is_empty() {
        let advice = "To change this plan, answer no, run `optimus init` and edit optimus.toml.";
        confirm_if_interactive(terminal, false, advice)?;
    }
    let mut missing = missing_secrets(session, request, sources).await;
    // A variable that the user has skipped once is only mentioned from then on.
    if first.is_first {
        missing.extend(first.missing.clone());
    }
    if missing.is_empty() {
        return Ok(());
    }
    terminal.note("these variables have no value:");
    for (name, because) in &missing {
        terminal.note_paragraph(&format!("  {name}: {}", escaped_line(because)));
    }
    terminal.note("Enter each value to store it as a secret, or nothing to skip it.");
    let mut answers = Vec::new();
    for name in missing.keys() {
        answers.extend(prompt_value(terminal, name)?.map(|value| (name, value)));
    }
    for (name, value) in answers {
        store(session, &request.spec, name, value).await?;
    }
    Ok(())
}

/// Returns the secrets that the project names, and that neither exist nor come with the deploy.
async fn missing_secrets(
    session: &Session,
    request: &DeployRequest,
    sources: &SourceDirs,
) -> BTreeMap<String, String> {
    let workloads = &request.spec.workloads;
    let is_supplied = |name: &String| {
        password_owner(name).is_some()
            || (workloads.values()).any(|spec| spec.generated_secrets.contains_key(name))
            || (sources.secrets.get(name)).is_some_and(|secret| secret.value.is_some())
    };
    let mut missing = BTreeMap::new();
    for (workload, spec) in workloads {
        let of_build = spec.build.iter().flat_map(|plan| &plan.secrets);
        let named = spec.all_secrets().into_iter().chain(of_build);
        for name in named.filter(|name| !is_supplied(name)) {
            missing.insert(name.clone(), format!("{workload} uses this secret"));
        }
    }
    if missing.is_empty() {
        return missing;
    }
    match imported_secrets::stored_names(session, &request.spec).await {
        Ok(stored) => missing.retain(|name, _| !stored.contains(name)),
        // The deploy reports what is missing.
        Err(_) => missing.clear(),
    }
    missing
}

/// Reads the value of a secret from the terminal. Returns `None` if the user enters nothing.
pub fn prompt_value(terminal: &Terminal, name: &str) -> Result<Option<SecretValue>, Failure> {
    let text = prompt_hidden(&format!("{name}: "), terminal)?;
    if text.is_empty() {
        return Ok(None);
    }
    SecretValue::new(text).map(Some).map_err(|error| {
        Failure::usage(format!("cannot set secret {name}")).because(error.to_string())
    })
}

/// Stores a secret in the environment of `spec`, and restarts nothing.
pub async fn store(
    session: &Session,
    spec: &ProjectSpec,
    name: &str,
    value: SecretValue,
) -> Result<(), Failure> {
    let ProjectSpec {
        project,
        environment,
        ..
    } = spec;
    let path = format!("/v1/projects/{project}/envs/{environment}/secrets/{name}");
    let body = SecretRequest {
        value,
        restart: false,
    };
    let headline = format!("cannot set secret {name}");
    (session
        .client
        .put::<SecretResponse>(&path, &body, &headline))
    .await?;
    session.terminal.note(&format!("stored secret {name}"));
    Ok(())
}
