//! Converts Docker Compose files, following the Compose specification.
//!
//! `load` produces one interpolated and merged document, like `docker compose config`. Each other step converts a group
//! of keys, and `unsupported` reports the keys that are left.

mod command;
mod coolify;
mod development;
mod dokploy;
mod environment;
mod exposure;
mod extension;
mod files;
mod format;
mod gpus;
mod health;
mod host_paths;
mod hosts;
mod image;
mod known_images;
mod labels;
mod lifecycle;
mod load;
mod merge;
mod options;
mod paths;
mod placement;
mod ports;
mod project;
mod resources;
mod secret_users;
mod secrets;
mod shared_network;
mod template;
#[cfg(test)]
mod tests;
mod unsupported;
mod update_order;
mod variables;
mod volume_identity;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use optimus_common::spec::StackStorage;
use serde_json::Value;

use crate::model::{
    Imported, ImportedVariable, ImportedWorkload, Severity, sanitize_name, unused_name,
};
use crate::routing::Routing;
use crate::source::Source;
use load::Loader;
use paths::ProjectDir;
use project::{Project, Service};
use variables::{Scope, Variable};

pub(crate) use coolify::header_field;
pub use dokploy::FILE as DOKPLOY_FILE;

/// The names of the default Compose file, in order of precedence.
const FILE_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const SERVICES_MAX: usize = 500;
/// The origin of the variables in [`Options::environment`].
const SHELL: &str = "the shell";
/// Maximum number of refused settings that an error lists.
const REFUSALS_SHOWN: usize = 5;

/// The inputs other than the project directory. They correspond to the flags of `docker compose`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The files to merge, absolute or relative to the project directory. If empty, those in `COMPOSE_FILE` are read, or
    /// the default file and its override file.
    pub files: Vec<String>,
    /// The files to read instead of `.env`.
    pub env_files: Vec<String>,
    /// The profiles to enable instead of those in `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// The variables of the shell, which take precedence over env files.
    pub environment: BTreeMap<String, String>,
    /// Whether a missing `env_file` or mounted file is a warning instead of an error.
    pub allow_missing_files: bool,
    /// If set, nothing outside this canonical directory is read or examined.
    pub confine_to: Option<PathBuf>,
    /// The names of the secrets that the target environment has. A password variable without a value refers to the
    /// secret of its name if that is listed here, and is otherwise empty or omitted, as in Compose.
    pub stored_secrets: BTreeSet<String>,
    /// The volumes and mounts that the target environment has. Each mount source keeps its volume.
    pub storage: StackStorage,
}

/// The dialect of a Compose project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    #[default]
    Compose,
    Coolify,
    Dokploy,
}

/// Returns the variables of the project that have no value, for a form. Unlike [`read`], it succeeds while required
/// variables are missing.
///
/// # Errors
/// Returns the cause if a file cannot be read or parsed.
pub fn variables(dir: &Path, options: &Options) -> Result<Vec<ImportedVariable>, String> {
    convert_project(dir, options).map(|(imported, _)| imported.variables)
}

/// Returns the project name that the files state, if any. It succeeds even if the project would be refused.
///
/// # Errors
/// Returns the cause if a file cannot be read or parsed.
pub fn project_name(dir: &Path, options: &Options) -> Result<Option<String>, String> {
    convert_project(dir, options).map(|(imported, _)| imported.project)
}

/// Returns whether a file has the extension of a Compose file.
pub fn is_compose_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| {
        extension.eq_ignore_ascii_case("yaml") || extension.eq_ignore_ascii_case("yml")
    })
}

/// Returns the name of the default Compose file in a directory, if it has one.
pub fn find_file(dir: &Path) -> Option<&'static str> {
    FILE_NAMES.into_iter().find(|name| dir.join(name).is_file())
}

/// Converts the Compose project in the absolute directory `dir`. Coolify's and Dokploy's templates are detected.
///
/// # Errors
/// Returns the cause if a file cannot be read, is not a valid Compose file, or has settings that cannot work.
pub fn read(dir: &Path, options: &Options) -> Result<Imported, String> {
    let (imported, mut refusals) = convert_project(dir, options)?;
    if refusals.len() > REFUSALS_SHOWN {
        let more = refusals.split_off(REFUSALS_SHOWN).len();
        refusals.push(format!("and {more} more"));
    }
    if refusals.is_empty() {
        Ok(imported)
    } else {
        Err(refusals.join(". "))
    }
}

/// Returns the converted project, and the reasons to refuse it.
fn convert_project(dir: &Path, options: &Options) -> Result<(Imported, Vec<String>), String> {
    // A secret's name depends on whether another file has a different value for it, which only a whole pass shows.
    let mut ambiguous = BTreeSet::new();
    let first = convert_once(dir, options, &mut ambiguous)?;
    match ambiguous.is_empty() {
        true => Ok(first),
        false => convert_once(dir, options, &mut ambiguous),
    }
}

fn convert_once(
    dir: &Path,
    options: &Options,
    ambiguous: &mut BTreeSet<String>,
) -> Result<(Imported, Vec<String>), String> {
    let dir = ProjectDir {
        path: dir.to_owned(),
        confine_to: options.confine_to.clone(),
    };
    let mut loader = Loader::new(&dir);
    loader
        .interpolator
        .stored_secrets
        .clone_from(&options.stored_secrets);
    loader.interpolator.secrets.ambiguous.clone_from(ambiguous);
    let mut imported = Imported::default();
    let shell = options
        .environment
        .clone()
        .into_iter()
        .chain([("PWD".to_owned(), dir.path.display().to_string())]);
    let shell: Scope = shell
        .map(|(name, value)| {
            (
                name,
                Variable {
                    value,
                    origin: SHELL.into(),
                },
            )
        })
        .collect();
    let is_on = |name: &str| {
        shell
            .get(name)
            .is_some_and(|variable| matches!(variable.value.to_lowercase().as_str(), "1" | "true"))
    };
    let mut scope = match options.env_files.is_empty() && is_on("COMPOSE_DISABLE_ENV_FILE") {
        true => shell.clone(),
        false => loader.scope(".", &options.env_files, &shell)?,
    };
    let setting = |name: &str| {
        scope
            .get(name)
            .map(|variable| variable.value.clone())
            .filter(|value| !value.is_empty())
    };
    let project_name = setting("COMPOSE_PROJECT_NAME");
    let profiles = setting("COMPOSE_PROFILES").unwrap_or_default();
    let separator = setting("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".into());
    let listed =
        setting("COMPOSE_FILE").map(|list| list.split(&separator).map(str::to_owned).collect());
    let files = select_files(&dir, &options.files, listed, &mut imported)?;
    imported.files.clone_from(&files);
    let dir_name = dir
        .path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    scope
        .entry("COMPOSE_PROJECT_NAME".into())
        .or_insert(Variable {
            value: dir_name.clone(),
            origin: "the directory name".into(),
        });

    let (template, template_name) = format::detect(&mut loader, &files, &mut scope, &mut imported)?;
    loader.format = template.format;
    let mut document = loader.load(&files, ".", &scope, 0)?;
    merge::remove_tags(&mut document);
    let profiles = if options.profiles.is_empty() {
        profiles.split(',').map(|name| name.trim().into()).collect()
    } else {
        options.profiles.clone()
    };
    let whole_file = Source::new(document.clone());
    select_services(&mut document, &profiles, &mut imported)?;
    imported.development_sign = development::sign(&document);

    let source = Source::new(document);
    let root = source.root();
    root.get("version").mark_used();
    let default_name = dir_name.clone();
    let has_valid_default = dir_name.contains(|c: char| c.is_ascii_lowercase());
    let name = project_name
        .or(root.get("name").text())
        .or(template_name)
        .or((!has_valid_default).then_some(dir_name));
    imported.project = name.map(|name| sanitize_name(&name));
    let Loader {
        mut interpolator,
        included_scopes,
        ..
    } = loader;
    let mut project = Project {
        refusals: std::mem::take(&mut interpolator.missing),
        template,
        public_names: BTreeMap::new(),
        dir: &dir,
        root,
        whole_file: whole_file.root(),
        interpolator,
        imported,
        allow_missing_files: options.allow_missing_files,
        has_domains: false,
    };
    let mut services = new_services(&mut project, |name| {
        included_scopes.get(name).unwrap_or(&scope)
    });
    let stack_name = project
        .imported
        .project
        .clone()
        .unwrap_or_else(|| sanitize_name(&default_name));
    let identity = volume_identity::Identity::new(&options.storage, stack_name);
    convert(&mut project, &mut services, identity, &options.storage);
    extension::locate(&mut project, &files);
    unsupported::report(&mut project, &source);
    ambiguous.clone_from(&project.interpolator.secrets.ambiguous);
    Ok(finish(project, services))
}

fn select_files(
    dir: &ProjectDir,
    given: &[String],
    variable: Option<Vec<String>>,
    imported: &mut Imported,
) -> Result<Vec<String>, String> {
    let default = FILE_NAMES.into_iter().find(|name| dir.is_file(name));
    let overrides = OVERRIDE_NAMES.into_iter().find(|name| dir.exists(name));
    if let ([only], Some(overrides)) = (given, overrides)
        && Some(only.as_str()) == default
    {
        imported.warn(
            overrides,
            "not merged, as with `docker compose -f`; specify the directory, with --compose, to merge it",
        );
    }
    Ok(match (given, variable) {
        ([], Some(list)) => list,
        ([], None) => [default.ok_or("the directory has no Compose file")?]
            .into_iter()
            .chain(overrides)
            .map(str::to_owned)
            .collect(),
        (given, _) => given.to_vec(),
    })
}

/// Removes the services whose profiles are not enabled.
fn select_services(
    document: &mut Value,
    enabled: &[String],
    imported: &mut Imported,
) -> Result<(), String> {
    let services = document
        .get_mut("services")
        .and_then(Value::as_object_mut)
        .ok_or("the file has no `services`")?;
    if let Some((name, _)) = services.iter().find(|(_, service)| !service.is_object()) {
        return Err(format!("service `{name}` is not a mapping"));
    }
    if services.len() > SERVICES_MAX {
        return Err(format!(
            "the file defines more than {SERVICES_MAX} services"
        ));
    }
    services.retain(|name, service| {
        let profiles: Vec<&str> = service["profiles"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let is_enabled = profiles.is_empty()
            || enabled
                .iter()
                .any(|profile| profile == "*" || profiles.contains(&profile.as_str()));
        if !is_enabled {
            imported.warn(
                format!("{name}.profiles"),
                format!(
                    "the service is skipped; set COMPOSE_PROFILES={} to include it",
                    profiles[0]
                ),
            );
        }
        is_enabled
    });
    match services.len() {
        0 => Err("the file defines no services, or none in an enabled profile".into()),
        _ => Ok(()),
    }
}

/// Returns every service of the file, including those whose profiles are not enabled.
fn new_services<'s>(
    project: &mut Project<'s>,
    scope_of: impl Fn(&str) -> &'s Scope,
) -> Vec<Service<'s>> {
    let nodes = project.all_services();
    let mut services: Vec<Service<'s>> = Vec::new();
    for node in &nodes {
        let is_taken = |name: &str| {
            services.iter().any(|s| s.name == name)
                || (name != node.key() && nodes.iter().any(|n| n.key() == name))
        };
        let name = unused_name(&sanitize_name(node.key()), is_taken);
        if node.get("profiles").peek().is_array() {
            node.get("profiles").mark_used();
        }
        services.push(Service {
            node: node.clone(),
            scope: scope_of(node.key()),
            name,
            kind: lifecycle::kind(project, node),
            fields: serde_json::Map::new(),
            env: BTreeMap::new(),
            commands: BTreeMap::new(),
            routing: Routing::default(),
            image_ports: Vec::new(),
            is_public: false,
        });
    }
    services
}

/// Converts the enabled services, and removes the others from `services`.
fn convert<'s>(
    project: &mut Project<'s>,
    services: &mut Vec<Service<'s>>,
    identity: volume_identity::Identity<'_>,
    storage: &StackStorage,
) {
    let (enabled, skipped): (Vec<_>, Vec<_>) = std::mem::take(services)
        .into_iter()
        .partition(|service| !project.is_skipped(&service.node));
    *services = enabled;
    project.interpolator.secrets.users = secret_users::SecretUsers::new(storage, services);
    for name in project.template.routes.keys() {
        match services
            .iter()
            .find(|service| service.node.key() == name && !service.is_job())
        {
            Some(service) => {
                _ = project
                    .public_names
                    .insert(name.clone(), service.name.clone())
            }
            None => project.imported.note(
                Severity::Breaks,
                name,
                "the template gives it a domain, but no such service keeps running",
            ),
        }
    }
    for service in services.iter_mut() {
        if let Err(cause) = read_service(project, service) {
            project
                .refusals
                .push(format!("service `{}`: {cause}", service.node.key()));
        }
    }
    gpus::convert(project, services);
    lifecycle::order(project, services);
    // A skipped service may still be running, so its mounts count when volumes are named and shared.
    services.extend(skipped);
    volumes::convert(project, services, identity);
    services.retain(|service| !project.is_skipped(&service.node));
    shared_network::convert(project, services);
    hosts::convert(project, services);
    project.has_domains = services.iter().any(Service::is_routed);
    for service in services.iter_mut() {
        ports::convert(project, service);
        command::write(project, service);
        environment::write(project, service);
        extension::apply(project, service);
        exposure::restrict(project, service, storage);
        update_order::convert(service);
    }
    if !project.has_domains
        && !services.iter().any(|service| {
            service.node.get("ports").exists() || service.node.get("network_mode").exists()
        })
    {
        project.imported.warn(
            "ports",
            "no service publishes a port or has a domain, so none can be reached from outside",
        );
    }
}

fn read_service<'s>(project: &mut Project<'s>, service: &mut Service<'s>) -> Result<(), String> {
    environment::read(project, service)?;
    image::convert(project, service)?;
    command::read(project, service)?;
    files::convert(project, service)?;
    labels::convert(project, service)?;
    if let Some(route) = project.template.routes.get(service.node.key()) {
        service.is_public = true;
        service.routing.port = route.port.or(service.routing.port);
        service.routing.domains.extend(route.domain.clone());
    }
    extension::read_domains(service);
    health::convert(project, service);
    lifecycle::convert(project, service);
    placement::convert(project, service);
    resources::convert(service);
    options::convert(project, service);
    Ok(())
}

fn finish(project: Project<'_>, services: Vec<Service<'_>>) -> (Imported, Vec<String>) {
    let Project {
        interpolator,
        mut imported,
        root,
        refusals,
        ..
    } = project;
    let is_used = |service: &Option<String>| {
        service
            .as_ref()
            .is_none_or(|name| root.get("services").get(name).exists())
    };
    for (name, _) in interpolator
        .empty
        .iter()
        .filter(|(_, service)| is_used(service))
    {
        let (severity, why) = match interpolator.secrets.is_secret(name) {
            true => (
                Severity::Differs,
                "it has no value, so the password or key is empty; set it in .env",
            ),
            false => (
                Severity::Detail,
                "it has no value, so it is empty; set it in .env",
            ),
        };
        imported.note(severity, format!("${name}"), why);
    }
    for name in &interpolator.not_cleared {
        imported.note(Severity::Differs, format!("${name}"), "it is empty, but has a default or is required, so the stored secret stays in use; set a value to replace it");
    }
    for path in &interpolator.too_early {
        let severity = if path.ends_with(".hostname") {
            Severity::Differs
        } else {
            Severity::Breaks
        };
        imported.note(severity, path, "a generated value or URL is left out here, because it is only known when the service starts");
    }
    imported.lost.sort_by(|a, b| a.what.cmp(&b.what));
    // These come first, so that they are never folded away.
    let mut first = Imported::default();
    interpolator
        .secrets
        .users
        .warn_of_shared(&imported, &mut first);
    if !imported.generated.is_empty() {
        first.warn("secrets", "passwords are generated at the first deploy, and then kept; read one with `optimus exec SERVICE -- printenv VARIABLE`");
    }
    imported.lost.splice(..0, first.lost);
    if services.iter().any(volumes::discards_files) {
        imported.warn("volumes", "every restart begins without the files that a container wrote outside its volumes; `optimus cp --kept` has them for a week");
    }
    let is_secret = |variable: &ImportedVariable| interpolator.secrets.is_secret(&variable.name);
    let variables = interpolator.unset.values();
    imported.variables = variables
        .map(|variable| ImportedVariable {
            secret: is_secret(variable),
            ..variable.clone()
        })
        .collect();
    let workload = |Service {
                        kind, name, fields, ..
                    }| ImportedWorkload { kind, name, fields };
    imported.workloads = services.into_iter().map(workload).collect();
    (imported, refusals)
}
