//! Decides which overrides a new workload starts with: those of its application or its environment's initial variables,
//! and the protection of a removed site.

use optimus_common::WorkloadKey;
use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::overrides::{Cause, Change, Layers, Override, changed_fields};
use optimus_common::spec::processes::WEB_PROCESS;

use super::{EnvironmentKey, Feature, Release, State};

const FIRST_RELEASE: u64 = 1;

impl State {
    /// Returns the layers of a workload's first release, or `None` if it starts without overrides.
    pub(super) fn initial_layers(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Option<Layers> {
        let variables = self.variable_layers(key, file);
        if self.removed_sites.is_empty() {
            return variables;
        }
        let mut layers = variables.unwrap_or_else(|| Layers::new(file, None));
        self.restore_protection(key, &mut layers, FIRST_RELEASE);
        (!layers.overrides.entries.is_empty()).then_some(layers)
    }

    fn variable_layers(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Option<Layers> {
        let is_image = self.had(Feature::EnvironmentValues) && file.container().is_some();
        if !self.had(Feature::BuildVariables)
            || (file.artifact.is_none() && !is_image)
            || file.database.is_some()
            || is_pipeline_job(file)
            || (self.had(Feature::ConsoleProjects) && file.extends().is_some())
        {
            return None;
        }
        let layers = match self.main_process(key, file) {
            Some(main) => inherited_layers(main, file),
            None => self.environment_layers(key, file),
        };
        layers.filter(|layers| !layers.overrides.entries.is_empty())
    }

    /// Returns the release of another process of the same detected application, preferably the web process.
    fn main_process(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Option<&Release> {
        let (application, _) = file.detected_process()?;
        let rank = |release: &Release| {
            let name = release.key.workload.as_str();
            match release.spec.detected_process() {
                Some((owner, process)) => {
                    (owner == application).then_some(u8::from(process != WEB_PROCESS))
                }
                None if !release.spec.is_unlabelled_process() => None,
                None if name == application => Some(2),
                None => (name == WEB_PROCESS && application == key.project.as_str()).then_some(3),
            }
        };
        self.workloads_in(&key.project, &key.environment)
            .filter(|row| !row.removing)
            .filter_map(|row| self.configured_release(&row.key))
            .filter_map(|release| Some((rank(release)?, &**release)))
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, release)| release)
    }

    fn environment_layers(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Option<Layers> {
        let row = self.environments.get(&EnvironmentKey::for_workload(key))?;
        let mut spec = file.clone();
        for (name, value) in &row.rules.initial_variables {
            // A name such as PORT can mean something else to another author's image.
            let is_set_for_image = file.artifact.is_none()
                && file.env.contains_key(name)
                && !file.runtime.env_defaults.contains(name);
            if !file.secrets.contains(name) && !is_set_for_image {
                spec.set_variable(name, value);
            }
        }
        if spec.build.is_some() {
            spec.runtime
                .build_variables
                .extend(row.rules.initial_build_variables.iter().cloned());
        }
        let change = Change {
            set: changed_fields(file, &spec).into_iter().collect(),
            reset: Default::default(),
            spec,
        };
        let author = Override {
            by: format!("environment {}", key.environment),
            at: row.created_at,
            release: FIRST_RELEASE,
        };
        let mut layers = Layers::new(file, None);
        layers.edit(&change, &author);
        Some(layers.for_request(Cause::File))
    }
}

/// Copies the overridden variables and secrets, which include the connections to databases.
fn inherited_layers(main: &Release, file: &WorkloadSpec) -> Option<Layers> {
    let mut layers = Layers::new(file, None);
    layers.inherit(main.overrides.as_deref()?, |field, _| {
        matches!(
            field.split('.').next(),
            Some("env" | "secrets" | "build_variables")
        )
    });
    for entry in layers.overrides.entries.values_mut() {
        entry.release = FIRST_RELEASE;
    }
    Some(layers)
}
