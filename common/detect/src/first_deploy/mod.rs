//! Decides what a deploy without a project file creates for its application: databases and secret keys.
//!
//! Only the first deploy of a service follows the source. Later deploys repeat what the deployed service has, so a change
//! in the code or in detection can neither disconnect its database nor give it an empty one.

mod secrets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::{SecretGenerator, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};

use super::databases::reference;
use super::env_reads::Variables;
use super::tree::SourceTree;
use super::{DatabaseProposal, DeployedWorkloads, Detected, connections, site};

/// On a service, the label lists the databases that its first deploy connected. On a database, it shows that such a
/// deploy created it.
pub(crate) const DATABASES_LABEL: &str = "optimus-databases";

/// The secrets of a detected application and, once it is adapted to an environment, the plan of its deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FirstDeploy {
    /// The secrets that the project file generates.
    pub(crate) keys: BTreeMap<String, SecretGenerator>,
    /// The variables with which each deployed process refers to a database, by the process's name.
    pub(crate) kept: BTreeMap<Option<String>, BTreeMap<String, String>>,
    /// The required variables that have no value, each with its evidence.
    pub missing: BTreeMap<String, String>,
    /// Whether the environment has none of the application's services yet.
    pub is_first: bool,
    /// The steps of the plan, such as `generate the secret SECRET_KEY`. The list is empty unless the deploy is the first.
    pub plan: Vec<String>,
    /// The databases that the source reads but does not get, each with the reason.
    pub notes: Vec<String>,
    /// Whether the workloads get the label by which later deploys keep their databases.
    pub is_labelled: bool,
}

/// The names that already have a value in an environment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetVariables {
    pub secrets: BTreeSet<String>,
    /// The variables that the environment gives to each new workload.
    pub shared: BTreeSet<String>,
}

/// The workloads of one environment.
#[derive(Default)]
struct Environment<'d> {
    /// The application's own services.
    services: Vec<&'d WorkloadSpec>,
    others: BTreeMap<&'d str, &'d WorkloadSpec>,
}

/// Returns the variables that the application reads at runtime. A static site reads none.
pub(super) fn read_variables(tree: &SourceTree<'_>, found: &Detected) -> Variables {
    let mut commands = found.processes.iter().map(|process| process.run.as_ref());
    match commands.all(|run| run.is_some_and(|run| site::is_static_server(run))) {
        true => Variables::default(),
        false => Variables::find(tree),
    }
}

impl Detected {
    /// Returns whether the repository's own files give a variable a value.
    fn sets_variable(&self, name: &str) -> bool {
        self.env.contains_key(name)
            || self.has_default(name)
            || self.app.defaults().keys().any(|known| *known == name)
            || self.app.env().any(|(known, _)| known == name)
    }

    /// Removes the databases whose address the repository already sets.
    pub(super) fn drop_configured_databases(&mut self) {
        let mut databases = std::mem::take(&mut self.databases);
        databases.retain(|database| {
            let mut variables = database.address_variables();
            !variables.any(|name| self.sets_variable(name))
        });
        self.databases = databases;
    }

    /// Returns whether the result depends on the variables that its environment has.
    pub fn depends_on_variables(&self) -> bool {
        let FirstDeploy { keys, missing, .. } = &self.first_deploy;
        !(self.app.is_empty() && self.databases.is_empty() && keys.is_empty() && missing.is_empty())
    }

    /// Replaces the proposed databases and secrets with those that a deploy to `environment` has.
    pub(super) fn plan_first_deploy(
        &mut self,
        application: &Name,
        environment: &Name,
        deployed: &DeployedWorkloads,
        set: &SetVariables,
    ) {
        let names: Vec<String> = (self.processes.iter())
            .map(|process| process.name.as_deref().unwrap_or(application.as_str()))
            .map(str::to_owned)
            .collect();
        let mut environments = Environment::all(deployed, &names);
        let here = environments.remove(environment).unwrap_or_default();
        let mut taken: BTreeSet<&str> = (set.secrets.iter().chain(&set.shared))
            .map(String::as_str)
            .collect();
        for spec in &here.services {
            taken.extend(spec.env.keys().chain(&spec.secrets).map(String::as_str));
        }
        let is_first = here.services.is_empty();
        self.first_deploy.is_first = is_first;
        self.first_deploy.is_labelled = true;

        let proposed = std::mem::take(&mut self.databases);
        if is_first {
            // A promotion carries a service's variables along, so its environments must agree on their databases.
            let model = (environments.values())
                .filter(|other| !other.services.is_empty())
                .map(Environment::connected)
                .max_by_key(Vec::len);
            for database in model.as_ref().unwrap_or(&proposed) {
                self.add_database(database, &names, &here, &taken);
            }
        } else {
            self.databases = here.connected();
            for (process, name) in self.processes.iter().zip(&names) {
                let is_own = |key: &WorkloadKey| {
                    key.environment == *environment && key.workload.as_str() == name
                };
                if let Some((_, spec)) = deployed.iter().find(|(key, _)| is_own(key)) {
                    let kept = self.references(spec, &here, &proposed);
                    self.first_deploy.kept.insert(process.name.clone(), kept);
                }
            }
        }
        for database in &proposed {
            let is_connected = |other: &DatabaseProposal| other.is_cache() == database.is_cache();
            if !self.databases.iter().any(is_connected) && set_address(database, &taken).is_none() {
                self.first_deploy.notes.push(unconnected_note(database));
            }
        }
        if is_first {
            self.plan_addons(&here);
        }
        self.plan_secrets(&here.services, &taken);
        if let Some(command) = &self.release_command
            && !self.first_deploy.plan.is_empty()
        {
            let step = format!("run `{command}` before each release starts");
            self.first_deploy.plan.push(step);
        }
    }

    /// Returns the variables of a deployed service that refer to a database, whoever has set them, and the constants that
    /// go with those. The add-ons of `app.json` have their own rules.
    fn references(
        &self,
        service: &WorkloadSpec,
        here: &Environment<'_>,
        proposed: &[DatabaseProposal],
    ) -> BTreeMap<String, String> {
        let is_addon = |name: &str| self.app.addons.iter().any(|addon| addon.name == name);
        let references: Vec<String> = (here.others.iter())
            .filter(|(name, spec)| spec.database.is_some() && !is_addon(name))
            .map(|(name, _)| reference(name))
            .collect();
        let mut kept = service.env.clone();
        kept.retain(|_, value| references.iter().any(|text| value.contains(text.as_str())));
        for database in proposed {
            let is_connected = (database.address_variables()).any(|name| kept.contains_key(name));
            for (name, _) in database.env.iter().filter(|_| is_connected) {
                let is_constant = database
                    .address_variables()
                    .all(|other| other != name.as_str());
                if let Some(value) = service.env.get(name).filter(|_| is_constant) {
                    kept.insert(name.clone(), value.clone());
                }
            }
        }
        kept
    }

    /// Connects a new application to a database, unless its environment has an address for one.
    fn add_database(
        &mut self,
        proposed: &DatabaseProposal,
        services: &[String],
        here: &Environment<'_>,
        taken: &BTreeSet<&str>,
    ) {
        if let Some(name) = set_address(proposed, taken) {
            let engine = proposed.engine;
            let note = format!("no {engine} database is created, because {name} is set");
            return self.first_deploy.notes.push(note);
        }
        let mut database = proposed.renamed(|name| {
            services.iter().any(|service| service == name)
                || (here.others.contains_key(name) && !here.can_reuse(name, proposed))
        });
        let existing = here.others.get(database.name.as_str());
        database.is_declared = existing.is_none_or(|spec| is_labelled(spec));
        if let Some(existing) = existing.and_then(|spec| spec.database.as_ref()) {
            database.version.clone_from(&existing.version);
        }
        let action = match existing {
            Some(_) => "connect the existing database",
            None => "create the database",
        };
        let DatabaseProposal { name, because, .. } = &database;
        let step = format!("{action} {name} ({}): {because}", database.summary());
        self.first_deploy.plan.push(step);
        self.databases.push(database);
    }

    fn plan_addons(&mut self, here: &Environment<'_>) {
        let addons = self.app.addons.iter();
        for addon in addons.filter(|addon| !here.others.contains_key(addon.name.as_str())) {
            self.first_deploy.plan.push(format!(
                "create the database {} ({} {}): app.json lists {}",
                addon.name,
                addon.engine.facts().name,
                addon.version,
                addon.service
            ));
        }
    }
}

impl<'d> Environment<'d> {
    fn all(deployed: &'d DeployedWorkloads, services: &[String]) -> BTreeMap<&'d Name, Self> {
        let mut all: BTreeMap<&Name, Self> = BTreeMap::new();
        for (key, spec) in deployed.iter().filter(|(_, spec)| !is_pipeline_job(spec)) {
            let environment = all.entry(&key.environment).or_default();
            let name = key.workload.as_str();
            if spec.database.is_none() && services.iter().any(|service| service == name) {
                environment.services.push(spec);
            } else {
                environment.others.insert(name, spec);
            }
        }
        all
    }

    /// Returns the databases that the first deploy connected, with the variables that refer to them now.
    fn connected(&self) -> Vec<DatabaseProposal> {
        let labels = (self.services.iter()).filter_map(|spec| spec.labels.get(DATABASES_LABEL));
        let mut databases: Vec<DatabaseProposal> = Vec::new();
        for name in labels.flat_map(|names| names.split(',')) {
            if databases.iter().all(|known| known.name != name) {
                databases.extend(self.connection(name));
            }
        }
        databases
    }

    fn connection(&self, name: &str) -> Option<DatabaseProposal> {
        let spec = self.others.get(name)?;
        let database = spec.database.as_ref()?;
        let reference = reference(name);
        let variables = self.services.iter().flat_map(|spec| &spec.env);
        let env: BTreeMap<String, String> = variables
            .filter(|(variable, value)| {
                value.contains(&reference) || self.is_setting(name, variable)
            })
            .map(|(variable, value)| (variable.clone(), value.clone()))
            .collect();
        Some(DatabaseProposal {
            name: name.to_owned(),
            engine: database.engine.facts().name,
            version: database.version.clone(),
            env: env.into_iter().collect(),
            because: "the application is deployed with it".to_owned(),
            has_default_version: false,
            is_declared: is_labelled(spec),
        })
    }

    /// Returns whether a variable is one of the constants that the first deploy set with a database.
    fn is_setting(&self, database: &str, variable: &str) -> bool {
        let label = settings_label(database);
        let lists = (self.services.iter()).filter_map(|spec| spec.labels.get(&label));
        let mut names = lists.flat_map(|names| names.split(','));
        names.any(|name| name == variable)
    }

    /// Returns whether the workload `name` is a suitable database that no other application can be using.
    fn can_reuse(&self, name: &str, proposed: &DatabaseProposal) -> bool {
        let Some(spec) = self.others.get(name) else {
            return false;
        };
        let engine = (spec.database.as_ref()).map(|database| database.engine.facts().name);
        let mut clients = self.others.values().filter(|spec| spec.database.is_none());
        // The address of a user's own database may be in a secret, where it cannot be seen.
        engine == Some(proposed.engine)
            && clients.all(|client| is_labelled(spec) && !client.mentions_host(name))
    }
}

/// Returns the label that lists the constants which go with a database, such as Laravel's `DB_CONNECTION`.
pub(crate) fn settings_label(database: &str) -> String {
    format!("{DATABASES_LABEL}-{database}")
}

fn is_labelled(spec: &WorkloadSpec) -> bool {
    spec.labels.contains_key(DATABASES_LABEL)
}

/// Returns a variable among `taken` that the database would replace, or that already leads to such a database.
fn set_address<'t>(database: &DatabaseProposal, taken: &BTreeSet<&'t str>) -> Option<&'t str> {
    taken.iter().copied().find(|name| {
        database.env.iter().any(|(own, _)| own == name)
            || connections::is_address(name, database.is_cache())
    })
}

fn unconnected_note(database: &DatabaseProposal) -> String {
    let DatabaseProposal {
        name,
        engine,
        version,
        because,
        ..
    } = database;
    format!(
        "{because}, but only an application's first deploy creates a database; to add one, run `optimus db create {name} --engine {engine} --version {version}`"
    )
}
