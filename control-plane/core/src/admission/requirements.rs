//! Refuses a change whose specs cannot work in their environment. Otherwise the failure would show only after a build and a
//! missed deadline.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::privilege::PrivilegeGrant;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::password_owner;
use optimus_common::{Name, WorkloadKey};

use super::Facts;
use crate::shared_writers::SecondWriter;
use crate::state::{
    Command, CommandError, EnvironmentKey, SecretKey, State, VolumeKey, is_unbuilt,
};

#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("{detail}")]
    OverrideConflict { key: WorkloadKey, detail: String },
    #[error("the artifact of {} is not an image that project {} built from a Dockerfile", .0.workload, .0.project)]
    ForeignImage(WorkloadKey),
    #[error("{} not found in {scope}", listed("secret", .names))]
    MissingSecrets {
        scope: EnvironmentKey,
        names: Vec<String>,
    },
    #[error("{} not found in {scope}", listed("volume", .names))]
    MissingVolumes {
        scope: EnvironmentKey,
        names: Vec<String>,
    },
    #[error("secret {} has no plain USER:PASSWORD line, so `ingress.basic_auth` would admit nobody; htpasswd hashes are not supported", .0.name)]
    UnusablePassword(SecretKey),
    #[error(
        "{key} would run on PHP's development server, which lets visitors download every file in its directory"
    )]
    DevelopmentServer { key: WorkloadKey, hint: String },
    #[error(transparent)]
    SecondWriter(Box<SecondWriter>),
    #[error("{}, which only a cluster administrator can grant", needs(.0))]
    NotGranted(Vec<PrivilegeGrant>),
    #[error("{} needs {}, and previews get no privileges", .0.key, .0.arguments())]
    PrivilegedPreview(Box<PrivilegeGrant>),
    /// The project's security policy forbids a privilege that also lacks a grant.
    #[error(transparent)]
    Forbidden(Box<CommandError>),
}

/// The specs that a command asks for, with the overrides that they keep.
pub(super) type Specs<'c> = Vec<(&'c WorkloadKey, Arc<WorkloadSpec>)>;

impl Refusal {
    pub fn hint(&self) -> String {
        let set = |name: &str, scope: &EnvironmentKey| {
            format!(
                "`optimus secret set {name} --project {} --env {}`",
                scope.project, scope.environment
            )
        };
        match self {
            Self::OverrideConflict { key, .. } => {
                format!("change the file, or run `optimus overrides reset {key} FIELD`")
            }
            Self::ForeignImage(_) => {
                "deploy the source with `build.dockerfile`, or an image from a registry".to_owned()
            }
            Self::MissingSecrets { scope, names } => {
                format!("set it first: {}", set(&names[0], scope))
            }
            Self::MissingVolumes { scope, names } => format!(
                "create the volume first: `optimus volume create {scope}/{} --node NODE`",
                names[0]
            ),
            Self::UnusablePassword(key) => {
                format!("store the password itself: {}", set(&key.name, &key.scope))
            }
            Self::DevelopmentServer { hint, .. } => hint.clone(),
            Self::SecondWriter(conflict) => conflict.hint.clone(),
            Self::NotGranted(grants) => PrivilegeGrant::hint(grants),
            Self::PrivilegedPreview(_) | Self::Forbidden(_) => "remove the setting".to_owned(),
        }
    }
}

fn needs(grants: &[PrivilegeGrant]) -> String {
    let each = (grants.iter()).map(|grant| format!("{} needs {}", grant.key, grant.arguments()));
    Vec::from_iter(each).join(", and ")
}

fn listed(kind: &str, names: &[String]) -> String {
    let plural = if names.len() > 1 { "s" } else { "" };
    format!("{kind}{plural} {}", names.join(", "))
}

/// Returns the spec that a deploy of `file` would run.
///
/// # Errors
/// Fails if the file conflicts with the workload's overrides.
pub fn merged_spec(
    state: &State,
    key: &WorkloadKey,
    file: &WorkloadSpec,
) -> Result<Arc<WorkloadSpec>, Refusal> {
    (state.check_merged(key, file)).map_err(|detail| Refusal::OverrideConflict {
        key: key.clone(),
        detail,
    })?;
    Ok(state.with_declarations(key, Arc::new(state.merged_spec(key, file))))
}

/// Checks a workload that a later step creates, such as the database that a restore fills.
///
/// # Errors
/// Fails if it could not run.
pub fn check_later_workload(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), Refusal> {
    let specs = vec![(key, Arc::new(spec.clone()))];
    check_images(state, &specs)?;
    check_dependencies(state, &specs)
}

pub(super) fn requested_specs<'c>(
    state: &State,
    command: &'c Command,
) -> Result<Specs<'c>, Refusal> {
    let mut specs = Vec::new();
    for part in command.parts() {
        for item in part.deploy_items() {
            specs.push((&item.key, merged_spec(state, &item.key, &item.spec)?));
        }
        match part {
            Command::Patch { item } => specs.push((&item.key, Arc::clone(&item.spec))),
            Command::Override { key, change, .. } => {
                specs.push((key, Arc::new(change.spec.clone())))
            }
            _ => {}
        }
    }
    Ok(specs)
}

pub(super) fn check_dependencies(state: &State, specs: &Specs<'_>) -> Result<(), Refusal> {
    let Some(scope) = specs
        .first()
        .map(|(key, _)| EnvironmentKey::for_workload(key))
    else {
        return Ok(());
    };
    // The command itself refuses a reference to a missing database.
    let is_generated = |name: &str| {
        password_owner(name).is_some()
            || specs
                .iter()
                .any(|(_, spec)| spec.generated_secrets.contains_key(name))
    };
    let mut secrets = BTreeSet::new();
    let mut volumes = BTreeSet::new();
    for (key, spec) in specs {
        let is_missing = |name: &&String| {
            !state
                .secrets
                .contains_key(&SecretKey::for_workload(key, name))
                && !is_generated(name)
        };
        secrets.extend(spec.all_secrets().into_iter().filter(is_missing).cloned());
        let missing =
            VolumeKey::all_of(key, spec).filter(|volume| !state.volumes.contains_key(volume));
        volumes.extend(missing.map(|volume| volume.name.to_string()));
    }
    if !secrets.is_empty() {
        return Err(Refusal::MissingSecrets {
            scope,
            names: Vec::from_iter(secrets),
        });
    }
    if !volumes.is_empty() && !state.creates_volumes_on_use() {
        return Err(Refusal::MissingVolumes {
            scope,
            names: Vec::from_iter(volumes),
        });
    }
    Ok(())
}

/// Returns the workloads that `command` gives another `ingress.basic_auth`, each with that secret.
pub fn new_site_passwords<'c>(
    state: &State,
    command: &'c Command,
) -> Vec<(&'c WorkloadKey, SecretKey)> {
    let mut requested = Vec::new();
    for part in command.parts() {
        requested.extend(
            part.deploy_items()
                .iter()
                .map(|item| (&item.key, &*item.spec)),
        );
        match part {
            Command::Patch { item } => requested.push((&item.key, &item.spec)),
            Command::Override { key, change, .. } => requested.push((key, &change.spec)),
            _ => {}
        }
    }
    let new = requested.into_iter().filter_map(|(key, spec)| {
        let name = spec.network.ingress.basic_auth.as_ref()?;
        let current = (state.configured_release(key))
            .and_then(|release| release.spec.network.ingress.basic_auth.as_ref());
        (current != Some(name)).then(|| (key, SecretKey::for_workload(key, name)))
    });
    new.collect()
}

pub(super) fn check_site_passwords(facts: &Facts) -> Result<(), Refusal> {
    (facts.unusable_passwords.first())
        .map_or(Ok(()), |key| Err(Refusal::UnusablePassword(key.clone())))
}

/// Checks that the artifact of each container is the source or the output of a Dockerfile build of the project.
///
/// A node loads the artifact into its engine, which all projects share. The archive chooses its own tags, so an uploaded one
/// could replace the image of any other workload.
pub(super) fn check_images(state: &State, specs: &Specs<'_>) -> Result<(), Refusal> {
    let foreign = (specs.iter()).find(|(key, spec)| !is_own_image(state, &key.project, spec));
    foreign.map_or(Ok(()), |(key, _)| {
        Err(Refusal::ForeignImage(WorkloadKey::clone(key)))
    })
}

fn is_own_image(state: &State, project: &Name, spec: &WorkloadSpec) -> bool {
    let (Some(_), Some(artifact)) = (spec.container(), spec.artifact) else {
        return true;
    };
    // The plan of a built spec runs again when a variable changes.
    if spec
        .build
        .as_ref()
        .is_some_and(|plan| plan.dockerfile.is_none())
    {
        return false;
    }
    if is_unbuilt(spec) {
        return true;
    }
    let builds = state
        .builds
        .values()
        .filter(|build| build.key.project == *project);
    let mut outputs = builds.filter_map(|build| build.output.as_ref());
    // A release can outlive the record of its build.
    let mut releases = state
        .releases
        .values()
        .filter(|release| release.key.project == *project && !release.is_unbuilt());
    outputs.any(|output| output.artifact == artifact && output.image.is_some())
        || releases.any(|release| {
            release.spec.artifact == Some(artifact) && release.spec.container().is_some()
        })
}
