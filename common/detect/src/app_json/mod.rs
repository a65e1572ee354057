//! The variables, add-ons and formation of Heroku's `app.json`.

mod read;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::Name;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::Engine;

use crate::{DeployedWorkloads, DetectError};

/// Marks the workloads that a deploy without a project file created from the manifest.
pub(crate) const LABEL: &str = "optimus-app-json";

/// The usable settings of an `app.json`. It is empty if the directory has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppManifest {
    variables: BTreeMap<String, Variable>,
    pub(crate) addons: Vec<Addon>,
    /// The settings of each process, by its name in the Procfile.
    pub(crate) formation: BTreeMap<String, Formation>,
    /// Whether the workloads get a label by which later deploys know that the manifest applies.
    pub is_labelled: bool,
    /// The reason why a file that looks like a manifest cannot be parsed.
    pub syntax_error: Option<String>,
    skipped: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Variable {
    Value(String),
    Generated,
    /// The user must supply the value.
    Required,
}

/// The database that replaces an add-on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Addon {
    pub service: String,
    pub name: String,
    pub engine: Engine,
    pub version: String,
    env: Vec<(String, String)>,
    /// False if the user has created the database, so that the project file only refers to it.
    pub is_declared: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Formation {
    pub replicas: Option<u16>,
    pub memory: Option<&'static str>,
}

impl AppManifest {
    /// Returns whether the manifest has no effect on a deploy.
    pub fn is_empty(&self) -> bool {
        self.variables.is_empty()
            && self.addons.is_empty()
            && self.formation.is_empty()
            && self.syntax_error.is_none()
    }

    /// Adapts the manifest to an environment that has these `secrets`. It never replaces the database or the secrets
    /// that an application already has.
    ///
    /// # Errors
    /// Fails if the manifest applies but has a syntax error, because the deploy would drop its variables.
    pub fn fit(
        &mut self,
        environment: &Name,
        deployed: &DeployedWorkloads,
        secrets: &BTreeSet<String>,
    ) -> Result<(), DetectError> {
        if self.is_empty() {
            return Ok(());
        }
        let is_ours = |spec: &WorkloadSpec| spec.labels.contains_key(LABEL);
        let labelled: BTreeSet<&Name> = deployed
            .iter()
            .filter(|(_, spec)| is_ours(spec))
            .map(|(key, _)| &key.environment)
            .collect();
        // Other environments count too, because a promotion would bring the add-ons to them.
        let runs_without = deployed.iter().any(|(key, spec)| {
            (spec.artifact.is_some() || spec.build.is_some())
                && !optimus_common::model::pipelines::is_pipeline_job(spec)
                && !labelled.contains(&key.environment)
        });
        if runs_without && !labelled.contains(environment) {
            *self = AppManifest::default();
            self.skip("the file", "the project was first deployed without it");
            return Ok(());
        }
        if let Some(cause) = &self.syntax_error {
            return Err(DetectError::new(
                format!("cannot read app.json: {cause}"),
                "correct the file, or write an optimus.toml with `optimus init`",
            ));
        }
        self.is_labelled = true;
        self.variables
            .retain(|name, variable| *variable == Variable::Generated || !secrets.contains(name));
        for mut addon in std::mem::take(&mut self.addons) {
            let what = format!("add-on {}", addon.service);
            let existing = deployed.iter().find(|(key, _)| {
                key.environment == *environment && key.workload.as_str() == addon.name
            });
            if let Some((_, spec)) = existing {
                let port = addon.engine.facts().port;
                let Some(database) = spec
                    .database
                    .as_ref()
                    .filter(|database| database.engine.facts().port == port)
                else {
                    self.skip(&what, &format!("another workload is named {}", addon.name));
                    continue;
                };
                addon.version.clone_from(&database.version);
                addon.is_declared = is_ours(spec);
            }
            if let Some((name, _)) = addon.env.iter().find(|(name, _)| secrets.contains(name)) {
                self.skip(&what, &format!("secret {name} is set"));
                // An existing database stays declared, so that `--prune` does not remove it.
                addon.env.clear();
                if existing.is_none() {
                    continue;
                }
            }
            self.addons.push(addon);
        }
        Ok(())
    }

    /// Returns a sentence for each add-on that becomes a database, followed by the warnings.
    pub fn notes(&self) -> Vec<String> {
        let connected = self.addons.iter().filter_map(|addon| {
            let Addon {
                service,
                name,
                engine,
                version,
                ..
            } = addon;
            Some(format!(
                "app.json: add-on {service} is database {name} ({} {version}), in {}",
                engine.facts().title,
                addon.env.first()?.0
            ))
        });
        connected.chain(self.warnings()).collect()
    }

    /// Returns a sentence for each setting that is not used.
    pub fn warnings(&self) -> Vec<String> {
        self.skipped.clone()
    }

    /// Returns the names of the variables that the user must supply.
    pub(crate) fn required(&self) -> impl Iterator<Item = &String> {
        self.names(Variable::Required)
    }

    /// Returns the variables that connect every process to the add-ons.
    pub(crate) fn env(&self) -> impl Iterator<Item = (String, String)> {
        self.addons.iter().flat_map(|addon| addon.env.clone())
    }

    /// Returns the values that apply unless the user sets others.
    pub(crate) fn defaults(&self) -> BTreeMap<&String, &String> {
        let values = self
            .variables
            .iter()
            .filter_map(|(name, variable)| match variable {
                Variable::Value(text) => Some((name, text)),
                Variable::Generated | Variable::Required => None,
            });
        values.collect()
    }

    /// Returns the names of the secrets to generate.
    pub(crate) fn generated(&self) -> impl Iterator<Item = &String> {
        self.names(Variable::Generated)
    }

    fn names(&self, kind: Variable) -> impl Iterator<Item = &String> {
        self.variables
            .iter()
            .filter(move |(_, variable)| **variable == kind)
            .map(|(name, _)| name)
    }

    fn skip(&mut self, what: &str, why: &str) {
        self.skipped.push(format!(
            "app.json: {} is not used: {why}",
            what.escape_debug()
        ));
    }
}
