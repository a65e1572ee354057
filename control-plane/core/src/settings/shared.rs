//! Decides what a change of an environment's shared variables does to its rules and to each workload.
//!
//! The shared variables are the environment's initial variables. A workload keeps a value that differs from the shared one.

use optimus_api_types::project_setup::SharedVariablesRequest;
use optimus_common::environment::EnvironmentRules;
use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::WorkloadSpec;

/// Returns the rules with the request's variables.
pub fn apply_to_rules(
    rules: &EnvironmentRules,
    request: &SharedVariablesRequest,
) -> EnvironmentRules {
    let mut rules = rules.clone();
    for name in request
        .unset
        .iter()
        .chain(&request.secrets)
        .chain(request.set.keys())
    {
        rules.initial_variables.remove(name);
        rules.initial_build_variables.remove(name);
    }
    rules.initial_variables.extend(request.set.clone());
    rules
        .initial_build_variables
        .extend(request.build_variables.iter().cloned());
    rules
}

/// Returns whether shared variables are set on a workload. A follower gets them through its base.
pub fn is_shared_with(spec: &WorkloadSpec) -> bool {
    (spec.artifact.is_some() || spec.container().is_some())
        && spec.database.is_none()
        && spec.extends().is_none()
        && !is_pipeline_job(spec)
}

/// Applies the request to a workload of an environment that had `rules`, and whose project file gave `file`. Returns the
/// names that keep their own value.
pub fn apply_to_workload<'r>(
    rules: &EnvironmentRules,
    request: &'r SharedVariablesRequest,
    file: &WorkloadSpec,
    spec: &mut WorkloadSpec,
) -> Vec<&'r str> {
    let mut kept = Vec::new();
    for name in request
        .set
        .keys()
        .chain(&request.unset)
        .chain(&request.secrets)
    {
        let value = request.set.get(name);
        let is_secret = request.secrets.contains(name);
        let current = spec.env.get(name);
        let replaces_default = (value.is_some() || is_secret)
            && file.runtime.env_defaults.contains(name)
            && current == file.env.get(name);
        let has_own_value = current.is_some()
            && !replaces_default
            && current != rules.initial_variables.get(name)
            && current != value;
        if has_own_value || (spec.secrets.contains(name) && !is_secret) {
            kept.push(name.as_str());
            continue;
        }
        spec.env.remove(name);
        spec.runtime.env_references.remove(name);
        if value.is_none() || rules.initial_build_variables.contains(name) {
            spec.runtime.build_variables.retain(|marked| marked != name);
        }
        if let Some(value) = value {
            spec.set_variable(name, value);
        }
        if spec.build.is_some() && request.build_variables.contains(name) {
            spec.runtime.build_variables.extend([name.clone()]);
        }
        if is_secret && !spec.secrets.contains(name) {
            spec.secrets.push(name.clone());
        }
    }
    kept
}
