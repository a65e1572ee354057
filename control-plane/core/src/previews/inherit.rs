//! Completes a pull request's project with what the default environment has outside the repository.
//!
//! Only structure is copied: workloads, commands and references, which lead to the preview's own services. Values
//! come from the environment `preview` alone, so nothing leads to production.

use std::collections::BTreeMap;

use optimus_api_types::v1::DeployRequest;
use optimus_common::Name;
use optimus_common::environment::EnvironmentRules;
use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::network::IngressAuth;
use optimus_common::spec::overrides::{copy_field, same_field, table_of};
use optimus_common::spec::{Autoscale, InheritedFields, Kind, ProjectSpec, WorkloadSpec};

use crate::followers;
use crate::state::{EnvironmentKey, Release, State, close_ports};

/// The overridden fields that a workload needs to run, and that hold no value of its environment.
const STRUCTURE: [&str; 7] = [
    "run",
    "release_command",
    "health",
    "liveness",
    "volumes",
    "cpu",
    "memory",
];

/// Adds the databases, followers and settings of the environment `from` to a pull request's project, and the other
/// services that it mentions. `variables` are the rules of the environment `preview`, which a fork does not get.
pub fn inherit(
    state: &State,
    from: &EnvironmentKey,
    variables: Option<&EnvironmentRules>,
    is_fork: bool,
    request: &mut DeployRequest,
) {
    let originals: BTreeMap<&Name, &Release> = state
        .workloads_in(&from.project, &from.environment)
        .filter(|row| !row.removing)
        .filter_map(|row| Some((&row.key.workload, &**state.configured_release(&row.key)?)))
        .filter(|(_, release)| !is_pipeline_job(&release.spec))
        .collect();
    let is_running = |release: &Release| {
        state
            .workload(&release.key)
            .is_some_and(|row| row.is_meant_to_run())
    };
    let complete = |spec: &mut WorkloadSpec, original: Option<&Release>| {
        if let Some(original) = original {
            copy_settings(state, original, spec, is_fork);
        }
        if let Some(rules) = variables {
            add_variables(rules, spec);
        }
    };
    let workloads = &mut request.spec.workloads;
    for (name, spec) in workloads
        .iter_mut()
        .filter(|(_, spec)| spec.database.is_none())
    {
        complete(spec, originals.get(name).copied());
    }
    for (name, original) in &originals {
        if workloads.contains_key(*name) {
            continue;
        }
        if original.spec.database.is_some() {
            workloads.insert((*name).clone(), WorkloadSpec::clone(&original.spec));
        } else if let Some(base) = original.spec.extends().filter(|_| is_running(original))
            && let Some(base_spec) = workloads.get(&base)
        {
            let mut spec = followers::follow(original.file_spec(), base_spec);
            copy_field("schedule", &original.spec, &mut spec);
            complete(&mut spec, Some(original));
            workloads.insert((*name).clone(), spec);
            let secrets = request
                .unsaid
                .get(&base)
                .is_some_and(|fields| fields.secrets);
            request.unsaid.insert(
                (*name).clone(),
                InheritedFields {
                    secrets,
                    ..InheritedFields::default()
                },
            );
        }
    }
    // A service that nothing mentions is of no use here, and could act for production, as a tunnel does. One that a
    // pipeline deployed was removed by the pull request.
    while let Some((name, original)) = originals.iter().find(|(name, original)| {
        !workloads.contains_key(**name)
            && original.spec.kind == Kind::Service
            && !original.is_from_pipeline()
            && original.spec.extends().is_none()
            && workloads
                .values()
                .any(|spec| spec.mentions_host(name.as_str()))
    }) {
        let mut spec = without_values(&original.spec);
        copy_references(original, original.spec.env.keys(), &mut spec, is_fork);
        complete(&mut spec, Some(original));
        workloads.insert((*name).clone(), spec);
        request.unsaid.insert(
            (*name).clone(),
            InheritedFields {
                secrets: true,
                ..InheritedFields::default()
            },
        );
    }
    drop_dangling_references(&mut request.spec, &originals);
}

/// Gives a workload the variables of the environment `preview`.
fn add_variables(rules: &EnvironmentRules, spec: &mut WorkloadSpec) {
    for (name, value) in &rules.initial_variables {
        if !spec.secrets.contains(name) {
            spec.set_variable(name, value);
            spec.runtime.env_defaults.remove(name);
        }
    }
    if spec.build.is_some() {
        spec.runtime
            .build_variables
            .extend(rules.initial_build_variables.iter().cloned());
    }
}

/// Lets each web service stop while it gets no requests.
pub fn scale_to_zero(project: &mut ProjectSpec) {
    let is_site = |spec: &&mut WorkloadSpec| {
        spec.kind == Kind::Service
            && spec.database.is_none()
            && spec.is_web_service()
            && spec.replicas != Some(0)
    };
    for spec in project.workloads.values_mut().filter(is_site) {
        let max = spec.replicas.take().unwrap_or(1);
        let policy = spec
            .autoscale
            .get_or_insert_with(|| Box::new(Autoscale::new(0, max)));
        policy.min = 0;
        policy.schedules.clear();
    }
}

/// Copies the overrides of `original` that [`inherit`] allows, unless the pull request changes their fields.
fn copy_settings(state: &State, original: &Release, spec: &mut WorkloadSpec, is_fork: bool) {
    let is_kept = |field: &&String| same_field(field, original.file_spec(), spec);
    let fields: Vec<&String> = original.override_entries().keys().filter(is_kept).collect();
    for field in fields
        .iter()
        .filter(|field| STRUCTURE.contains(&table_of(field).unwrap_or(field)))
    {
        copy_field(field, &original.spec, spec);
    }
    let variables =
        (original.spec.env.keys()).filter(|name| fields.contains(&&format!("env.{name}")));
    copy_references(original, variables, spec, is_fork);
    // The preview of a private site is private. Its passwords stay in their environment, so it requires a login.
    let policy = &original.spec.network.ingress;
    let is_private = (policy.is_private() && !original.file_spec().network.ingress.is_private())
        || state
            .rules_of(&original.key)
            .is_some_and(|rules| rules.require_login);
    if spec.is_web_service() {
        if is_private {
            spec.network.ingress.auth = IngressAuth::Login;
        }
        if original.override_entries().contains_key("ingress.allow") {
            copy_field("ingress.allow", &original.spec, spec);
        }
        if original.has_closed_ports() {
            close_ports(spec);
        }
    }
}

/// Copies those of `variables` that refer to services and databases. The text around a reference could be a password,
/// so a fork gets only values without any.
fn copy_references<'v>(
    original: &Release,
    variables: impl Iterator<Item = &'v String>,
    spec: &mut WorkloadSpec,
    is_fork: bool,
) {
    for name in variables {
        let is_safe = original.spec.is_workload_reference(name)
            && !(is_fork && original.spec.has_literal_text(name));
        if is_safe && !spec.secrets.contains(name) {
            copy_field(&format!("env.{name}"), &original.spec, spec);
        }
    }
}

fn without_values(original: &WorkloadSpec) -> WorkloadSpec {
    let mut spec = original.clone();
    spec.env.clear();
    spec.secrets.clear();
    spec.runtime.env_references.clear();
    spec.runtime.files.clear();
    spec.update.after.clear();
    if spec.network.ingress.basic_auth.take().is_some() {
        spec.network.ingress.auth = IngressAuth::Login;
    }
    spec
}

/// Removes the inherited variables that refer to a workload which the pull request has removed.
fn drop_dangling_references(project: &mut ProjectSpec, originals: &BTreeMap<&Name, &Release>) {
    let names: Vec<Name> = project.workloads.keys().cloned().collect();
    for (workload, spec) in &mut project.workloads {
        let base = spec.extends();
        let sources = [Some(workload), base.as_ref()];
        let is_inherited = |name: &str| {
            let mut sources = sources
                .iter()
                .flatten()
                .filter_map(|source| originals.get(*source));
            sources.any(|original| {
                original
                    .override_entries()
                    .contains_key(&format!("env.{name}"))
            })
        };
        let is_dangling = |name: &&String| {
            is_inherited(name) && spec.variable_refers_to(name, &|other| !names.contains(other))
        };
        let dangling: Vec<String> = spec.env.keys().filter(is_dangling).cloned().collect();
        for name in dangling {
            spec.env.remove(&name);
            spec.runtime.env_references.remove(&name);
        }
    }
}
