//! Keeps the build of a release in step with its variables.
//!
//! The values are part of the build plan, and so of the cache key. Each set of values has one build, which environments
//! share only if their values are equal.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::build::changed_variables;

use crate::bindings;
use crate::state::command::CommandError;
use crate::state::{Feature, State, is_unbuilt};

/// Gives the build of a bound spec the spec's variables. The result is unbuilt if the output has other values.
pub(crate) fn pass_to_build(
    state: &State,
    key: &WorkloadKey,
    mut spec: Arc<WorkloadSpec>,
) -> Result<Arc<WorkloadSpec>, CommandError> {
    // A pipeline gives its jobs the values of the environment that it deploys to.
    if !state.had(Feature::BuildVariables) || is_pipeline_job(&spec) {
        return Ok(spec);
    }
    let values = values_for(state, key, &spec);
    // A running build can be stale after an upgrade or a rollback of the code. An unrelated change must not replace it.
    let is_unrelated = !is_unbuilt(&spec)
        && state.configured_release(key).is_some_and(|current| {
            current.spec.build == spec.build
                && current.spec.artifact == spec.artifact
                && values_for(state, key, &current.spec) == values
        });
    if *spec.compiled_values() == values || is_unrelated {
        return Ok(spec);
    }
    if !is_unbuilt(&spec) {
        discard_output(state, key, Arc::make_mut(&mut spec))?;
    }
    if let Some(plan) = &mut Arc::make_mut(&mut spec).build {
        plan.variables = values;
    }
    Ok(spec)
}

/// Returns the variables that a build of `spec` must receive.
fn values_for(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> BTreeMap<String, String> {
    let mut values = spec.framework_settings();
    values.retain(|name, value| {
        state.had(Feature::FrameworkSettings)
            && (state.supports(Feature::UniformDefaults)
                || spec.compiled_values().get(name) == Some(&*value)
                || !state.was_always_built_without(key, name, value))
    });
    values.append(&mut spec.build_values());
    values
}

/// Returns the variables for which the build of `spec` has another value, by the rules of the cluster's version.
pub(crate) fn stale(state: &State, spec: &WorkloadSpec) -> Vec<String> {
    match state.had(Feature::FrameworkSettings) {
        true => spec.stale_build_variables(),
        false => changed_variables(spec.compiled_values(), &spec.build_values()),
    }
}

/// Prepares a spec for a rebuild, if its source is still stored.
pub(crate) fn discard_output(
    state: &State,
    key: &WorkloadKey,
    spec: &mut WorkloadSpec,
) -> Result<(), CommandError> {
    let is_stored = |source| {
        state
            .artifacts
            .get(&source)
            .is_some_and(|row| state.is_stored(row))
    };
    if !spec.source_artifact().is_none_or(is_stored) {
        return Err(CommandError::SourceNotStored(key.clone()));
    }
    spec.discard_build_output();
    Ok(())
}

/// Returns a spec that includes its overrides, with the build that deploying it would use. The deploy reports errors.
pub fn planned(state: &State, key: &WorkloadKey, spec: Arc<WorkloadSpec>) -> Arc<WorkloadSpec> {
    if spec.build.is_none() {
        return spec;
    }
    let bound = bindings::bind(state, key, &spec, &[]).unwrap_or(spec);
    pass_to_build(state, key, bound.clone()).unwrap_or(bound)
}
