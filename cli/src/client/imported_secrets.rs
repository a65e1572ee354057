//! Stores the passwords that were found next to a Compose file, so that its deploy can refer to them.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::{DeployRequest, DeployResponse, Secret, SecretRequest, SecretResponse};
use optimus_common::spec::{ProjectSpec, SecretGenerator};
use optimus_import::ImportedSecret;

use super::{Session, deploy_request};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};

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

/// Warns about each stored secret that a workload would get if its project file did not set a variable of the same name, such
/// as a default from `app.json`. A caller who may not list the secrets gets no warning.
pub async fn warn_of_hidden(session: &Session, request: &DeployRequest) {
    let variables: Vec<_> = (request.spec.workloads.iter())
        .filter(|(name, _)| (request.unsaid.get(*name)).is_some_and(|unsaid| unsaid.secrets))
        .flat_map(|(name, spec)| spec.env.keys().map(move |variable| (name, variable)))
        .collect();
    if variables.is_empty() {
        return;
    }
    let stored = (stored_names(session, &request.spec).await).unwrap_or_default();
    for (name, variable) in variables {
        if stored.contains(variable) {
            session.terminal.note(&format!(
                "warning: {name} does not get secret {variable}, because the project sets `env.{variable}`; remove one of them"
            ));
        }
    }
}

/// Prepares a preview: reports the secrets that a deploy would store, and makes the server assume the missing ones, as
/// it does for generated secrets. The changed `spec` must never be deployed.
pub async fn assume(
    session: &Session,
    spec: &mut ProjectSpec,
    secrets: &BTreeMap<String, ImportedSecret>,
) {
    if secrets.values().all(|secret| secret.value.is_none()) {
        return;
    }
    // If the list is unavailable, the preview reports the cause or assumes all of them.
    let stored = stored_names(session, spec).await.unwrap_or_default();
    for (name, secret) in secrets.iter().filter(|(_, secret)| secret.value.is_some()) {
        let origin = escape_control(&secret.origin);
        if stored.contains(name) {
            session.terminal.note(&format!(
                "would update secret {name} from {origin}, if its value has changed"
            ));
            continue;
        }
        session
            .terminal
            .note(&format!("would store secret {name} from {origin}"));
        assume_one(spec, name);
    }
}

fn assume_one(spec: &mut ProjectSpec, name: &str) {
    let name = name.to_owned();
    for workload in spec
        .workloads
        .values_mut()
        .filter(|workload| workload.all_secrets().contains(&name))
    {
        workload
            .generated_secrets
            .insert(name.clone(), SecretGenerator::PASSWORD);
    }
}

/// The images that a check pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pull {
    /// Those that the deploy itself would pull.
    Needed,
    /// The present image of every tag.
    Newest,
}

/// Runs the server's checks of a deploy as if `secrets` were stored. It must precede [`store`], because any restart
/// would use the values of a deploy that was then refused.
///
/// # Errors
/// Fails if the server would refuse the deploy.
pub async fn check_deploy(
    session: &Session,
    request: &DeployRequest,
    secrets: &BTreeMap<String, ImportedSecret>,
    pull: Option<Pull>,
) -> Result<DeployResponse, Failure> {
    let spec = &request.spec;
    let mut missing = secrets.clone();
    missing.retain(|_, secret| secret.value.is_some());
    // A failed pull refuses a deploy too, but cannot be tried with a registry login that is not stored yet.
    let pulls = !missing.is_empty()
        && spec
            .workloads
            .values()
            .filter_map(|workload| workload.container()?.auth_secret.as_ref())
            .all(|name| !missing.contains_key(name));
    let pulls = pull.or(pulls.then_some(Pull::Needed));
    if !missing.is_empty() {
        let stored = match stored_names(session, spec).await {
            Err(failure) if failure.exit == Exit::Denied => BTreeSet::new(),
            names => names?,
        };
        missing.retain(|name, _| !stored.contains(name));
    }
    let mut assumed = request.clone();
    for name in missing.keys() {
        assume_one(&mut assumed.spec, name);
    }
    match dry_run(session, &assumed, pulls).await {
        Err(failure)
            if failure
                .causes
                .iter()
                .any(|cause| cause.contains("generated_secrets")) => {}
        result => return result,
    }
    // The server is too old to assume secrets, or they are too many. Adding the missing ones replaces no value.
    store(session, spec, &missing, true).await?;
    dry_run(session, request, pulls).await
}

async fn dry_run(
    session: &Session,
    request: &DeployRequest,
    pulls: Option<Pull>,
) -> Result<DeployResponse, Failure> {
    let spec = &request.spec;
    let headline = format!("cannot deploy {} to {}", spec.project, spec.environment);
    let mut query = vec![("dry_run", "true".to_owned())];
    query.extend(pulls.map(|_| ("pull", "true".to_owned())));
    query.extend((pulls == Some(Pull::Newest)).then(|| ("newest", "true".to_owned())));
    let response = deploy_request::send(session, &query, request, &headline).await?;
    Ok(response.value)
}

/// Sets each secret that has a value. The cluster adds a version only if the value has changed. Unless `yes` is set, a terminal
/// is asked before a stored value is replaced.
///
/// # Errors
/// Fails if the cluster rejects a secret, or the user declines.
pub async fn store(
    session: &Session,
    spec: &ProjectSpec,
    secrets: &BTreeMap<String, ImportedSecret>,
    yes: bool,
) -> Result<(), Failure> {
    let mut writes = Vec::new();
    for (name, ImportedSecret { value, origin }) in secrets {
        let Some(value) = value.clone() else { continue };
        let path = format!(
            "/v1/projects/{}/envs/{}/secrets/{name}",
            spec.project, spec.environment
        );
        let request = SecretRequest {
            value,
            restart: false,
        };
        writes.push((name, origin, path, request));
    }
    if writes.is_empty() {
        return Ok(());
    }
    let stored = match stored_names(session, spec).await {
        Err(failure) if failure.exit == Exit::Denied => BTreeSet::new(),
        names => names?,
    };
    // A rejected value must not leave the earlier ones stored. The first has none before it.
    let query = [("dry_run", "true".to_owned())];
    let mut replaced = Vec::new();
    for (index, (name, origin, path, request)) in writes.iter().enumerate() {
        if index == 0 && !stored.contains(*name) {
            continue;
        }
        let headline = format!("cannot set secret {name}");
        let preview = session
            .client
            .put_query::<SecretResponse>(path, &query, request, &headline)
            .await?;
        if preview.value.changed && stored.contains(*name) {
            replaced.push(format!("{name} from {origin}"));
        }
    }
    let warning = format!(
        "This will replace stored secrets of {}/{}: {}. A database keeps expecting its old password.",
        spec.project,
        spec.environment,
        replaced.join(", ")
    );
    confirm_if_interactive(&session.terminal, yes || replaced.is_empty(), &warning)?;
    for (name, origin, path, request) in writes {
        if session
            .client
            .put::<SecretResponse>(&path, &request, &format!("cannot set secret {name}"))
            .await?
            .value
            .changed
        {
            session.terminal.note(&format!(
                "{} secret {name} from {}",
                if stored.contains(name) {
                    "replaced"
                } else {
                    "stored"
                },
                escape_control(origin)
            ));
        }
    }
    Ok(())
}
