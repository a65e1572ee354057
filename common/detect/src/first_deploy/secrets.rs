//! Decides which secret keys are generated, and which variables the user must supply.

use std::collections::BTreeSet;

use optimus_common::spec::{SecretFormat, SecretGenerator, WorkloadSpec};

use super::FirstDeploy;
use crate::env_reads::Variables;
use crate::needs::KEY_LENGTH;
use crate::variables::{is_secret_key, is_valid};
use crate::{Decision, Detected};

impl FirstDeploy {
    /// Returns a sentence that names all missing variables.
    pub fn missing_note(&self) -> Option<String> {
        let names = Vec::from_iter(self.missing.keys().map(String::as_str));
        let (verb, command) = match names[..] {
            [] => return None,
            [name] => ("is", format!("it with `optimus secret set {name}`")),
            _ => ("are", "them with `optimus secret import FILE`".to_owned()),
        };
        let names = names.join(", ");
        Some(format!("{names} {verb} required; set {command}"))
    }
}

impl Detected {
    /// Chooses the keys and the required variables, and explains them and the databases.
    pub(crate) fn propose_secrets(&mut self, variables: &Variables) {
        for database in &self.databases {
            let decision = decision("database", database.summary(), &database.because);
            self.decisions.push(decision);
        }
        let mut needs = self.needs.clone();
        for name in variables.names().filter(|name| is_secret_key(name)) {
            if let Some(because) = variables.evidence(name) {
                needs.secret_key(name, KEY_LENGTH, because);
            }
        }
        for name in self.app.required() {
            needs.require(name, "app.json requires it");
        }
        let is_generated = |name: &String| self.app.generated().any(|known| known == name);
        for (name, key) in &needs.keys {
            let is_supplied =
                self.sets_variable(name) || (is_generated(name) && key.length == KEY_LENGTH);
            if is_supplied || !is_valid(name) {
                continue;
            }
            let generator = SecretGenerator {
                length: key.length.into(),
                format: SecretFormat::Alphanumeric,
            };
            self.first_deploy.keys.insert(name.clone(), generator);
            let decision = decision("secret", format!("{name}, generated"), &key.because);
            self.decisions.push(decision);
        }
        for (name, because) in needs.required {
            let is_supplied = self.sets_variable(&name)
                || self.connects_with(&name)
                || needs.keys.contains_key(&name)
                || is_generated(&name);
            if !is_supplied && is_valid(&name) {
                let decision = decision("variable", format!("{name}, required"), &because);
                self.decisions.push(decision);
                self.first_deploy.missing.insert(name, because);
            }
        }
    }

    /// Returns whether a database sets a variable.
    pub(crate) fn connects_with(&self, variable: &str) -> bool {
        let mut env = self.databases.iter().flat_map(|database| &database.env);
        env.any(|(name, _)| name == variable)
    }

    /// Keeps the keys that deployed `services` have. A new application gets those that are not `taken`.
    pub(super) fn plan_secrets(&mut self, services: &[&WorkloadSpec], taken: &BTreeSet<&str>) {
        let mut missing = std::mem::take(&mut self.first_deploy.missing);
        missing.retain(|name, _| !taken.contains(name.as_str()) && !self.connects_with(name));
        self.first_deploy.missing = missing;
        let FirstDeploy { keys, plan, .. } = &mut self.first_deploy;
        if !services.is_empty() {
            let generated = services.iter().flat_map(|spec| &spec.generated_secrets);
            *keys = (generated.map(|(name, generator)| (name.clone(), *generator))).collect();
            return;
        }
        keys.retain(|name, _| !taken.contains(name.as_str()));
        // Rails then reads the key from its encrypted credentials.
        if taken.contains("RAILS_MASTER_KEY") {
            keys.remove("SECRET_KEY_BASE");
        }
        let names: BTreeSet<&String> = keys.keys().chain(self.app.generated()).collect();
        for name in names.iter().filter(|name| !taken.contains(name.as_str())) {
            plan.push(format!("generate the secret {name}"));
        }
    }
}

fn decision(what: &str, value: String, because: &str) -> Decision {
    Decision {
        what: what.to_owned(),
        value,
        because: because.to_owned(),
        change: None,
    }
}
