//! `optimus secret import`: sets one secret for each variable of an env file or a JSON object.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use optimus_api_types::v1::{SecretRequest, SecretResponse};
use optimus_common::Name;
use optimus_common::secret::SecretValue;
use optimus_common::spec::secret_name_error;
use optimus_import::compose::find_file;
use optimus_import::envfile;
use zeroize::Zeroizing;

use super::secret_import_plain;
use crate::client::Session;
use crate::client::change::Change;
use crate::flags::WaitArgs;
use crate::project::compose;
use crate::ui::change_report::warn;
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::{Terminal, pluralize};

/// Maximum size of an env file.
const FILE_MAX: usize = 1024 * 1024;
/// Maximum number of invalid variables that an error lists.
const PROBLEMS_MAX: usize = 20;

pub async fn run(
    session: &Session,
    file: &Path,
    plain: Option<&[String]>,
    restart: bool,
    wait: &WaitArgs,
) -> Result<(), Failure> {
    let scope = session.project_scope();
    let Some((project, environment)) = scope.project.zip(scope.environment) else {
        return Err(
            Failure::usage("cannot determine the project and environment of the secrets")
                .hint("pass --project and --env, or run this in the project's directory"),
        );
    };
    let mut skipped = Vec::new();
    let mut settings = BTreeMap::new();
    let secrets = read(file)
        .and_then(|bytes| {
            // The env file of a Compose project also has settings, such as PORT, that cannot be secrets.
            let is_compose = find_file(compose::parent_dir(file)).is_some();
            let mut variables = parse(&bytes, is_compose, &session.terminal)?;
            variables.retain(|name, value| {
                let cause = match secret_name_error(name) {
                    Some(_) if is_compose => "it cannot be the name of a secret",
                    None if value.is_empty() => "its value is empty",
                    _ => return true,
                };
                skipped.push(escape_control(&format!("skipped   {name}: {cause}")));
                false
            });
            if variables.is_empty() && !skipped.is_empty() {
                return Err("none of its variables has a value that can be a secret".into());
            }
            if let Some(named) = plain {
                settings = secret_import_plain::take(&mut variables, named)?;
            }
            if variables.is_empty() && !settings.is_empty() {
                return Ok(BTreeMap::new());
            }
            to_secrets(variables)
        })
        .map_err(|cause| {
            Failure::usage(format!(
                "cannot import {}; no secret was set",
                file.display()
            ))
            .because(escape_control(&cause))
        })?;
    skipped.iter().for_each(|line| session.terminal.note(line));
    let environment_path = format!("/v1/projects/{project}/envs/{environment}");
    secret_import_plain::store(session, &environment_path, &settings).await?;
    let base = format!("{environment_path}/secrets");
    let mut responses = Vec::new();
    for (name, value) in &secrets {
        let headline = format!(
            "cannot set secret {name}; {} of {} secrets were imported",
            responses.len(),
            secrets.len()
        );
        let request = SecretRequest {
            value: value.clone(),
            restart: false,
        };
        responses.push(
            Change::put(&format!("{base}/{name}"), &headline)
                .send::<SecretResponse>(session, &request)
                .await?
                .value,
        );
    }
    // A restart picks up the newest version of every secret, so restarting only after all are stored takes one
    // deployment per workload. Sending the same value again creates no version.
    for ((name, value), response) in secrets.into_iter().zip(&mut responses) {
        if restart && outdated_readers(response).next().is_some() {
            let headline = format!(
                "the secrets were imported, but the workloads that use {name} could not be restarted"
            );
            let request = SecretRequest { value, restart };
            let rolled_out = Change::put(&format!("{base}/{name}"), &headline)
                .send::<SecretResponse>(session, &request)
                .await?
                .value;
            *response = SecretResponse {
                changed: response.changed,
                ..rolled_out
            };
        }
    }
    report(session, &format!("{project}/{environment}"), &responses)?;
    super::secret::follow_rollouts(session, responses, wait).await
}

pub(super) fn read(file: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let from: Box<dyn Read> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file).map_err(|e| e.to_string())?)
    };
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_MAX + 1)); // never reallocates, so no unzeroized copy remains
    from.take(FILE_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| e.to_string())?;
    if bytes.len() > FILE_MAX {
        Err(format!("it is larger than {} KiB", FILE_MAX / 1024))
    } else {
        Ok(bytes)
    }
}

/// Returns the secrets of an env file, or all of its problems. The last assignment to a name counts.
pub(super) fn validate(
    bytes: &[u8],
    terminal: &Terminal,
) -> Result<BTreeMap<String, SecretValue>, String> {
    to_secrets(parse(bytes, false, terminal)?)
}

/// Returns the variables of a file, and prints its warnings.
pub(super) fn parse(
    bytes: &[u8],
    allow_bare_names: bool,
    terminal: &Terminal,
) -> Result<BTreeMap<String, String>, String> {
    let file = envfile::parse_secrets(bytes, allow_bare_names)?;
    for warning in &file.warnings {
        warn(terminal, warning);
    }
    Ok(file.variables)
}

fn to_secrets(
    variables: BTreeMap<String, String>,
) -> Result<BTreeMap<String, SecretValue>, String> {
    let mut secrets = BTreeMap::new();
    let mut problems = Vec::new();
    for (name, value) in variables {
        match (secret_name_error(&name), SecretValue::new(value)) {
            (Some(cause), _) => problems.push(format!("{name}: {cause}")),
            (None, Err(cause)) => problems.push(format!("{name}: {cause}")),
            (None, Ok(value)) => drop(secrets.insert(name, value)),
        }
    }
    if problems.len() > PROBLEMS_MAX {
        let more = problems.split_off(PROBLEMS_MAX).len();
        problems.push(format!("and {more} more"));
    }
    match (problems.is_empty(), secrets.is_empty()) {
        (false, _) => Err(problems.join("; ")),
        (true, true) => Err("it contains no variables".into()),
        (true, false) => Ok(secrets),
    }
}

pub(super) fn outdated_readers(response: &SecretResponse) -> impl Iterator<Item = &Name> {
    let secret = &response.secret;
    secret
        .readers
        .iter()
        .filter(|reader| {
            reader
                .version
                .is_some_and(|version| version < secret.version)
        })
        .map(|reader| &reader.workload)
}

fn report(session: &Session, scope: &str, responses: &[SecretResponse]) -> Result<(), Failure> {
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(&serde_json::json!({ "items": responses }))?;
        return Ok(());
    }
    for SecretResponse {
        changed, secret, ..
    } in responses
    {
        let outcome = if *changed { "set" } else { "unchanged" };
        terminal.note(&format!(
            "{outcome:<9} {} (version {})",
            secret.name, secret.version
        ));
    }
    terminal.note(&format!(
        "imported {} into {scope}",
        pluralize(responses.len() as u64, "secret", "secrets")
    ));
    let updated: BTreeSet<&Name> = responses
        .iter()
        .flat_map(|response| response.restarted.iter().chain(&response.refreshed))
        .collect();
    let outdated: BTreeSet<&Name> = responses
        .iter()
        .flat_map(outdated_readers)
        .filter(|name| !updated.contains(name))
        .collect();
    let list = |names: &BTreeSet<&Name>| {
        names
            .iter()
            .map(|name| name.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    if !updated.is_empty() {
        terminal.note(&format!("rolling out the new values to {}", list(&updated)));
    }
    if let Some(first) = outdated.first() {
        terminal.note(&format!(
            "older versions are still in use by {}\n  hint: optimus restart {scope}/{first}",
            list(&outdated)
        ));
    }
    Ok(())
}
