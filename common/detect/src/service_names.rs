//! Keeps the service name of each detected process when other processes are added or removed.
//!
//! At first, a single process is named after its application, and several processes have their Procfile names. After
//! that, the deployed services decide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::spec::processes::{PROCESS_LABEL, WEB_PROCESS};
use optimus_common::spec::{InheritedFields, ProjectSpec, WorkloadSpec, parse_line};
use optimus_common::{Name, WorkloadKey};

use super::{Detected, Process};

/// The workloads of one project, in all of its environments.
pub type DeployedWorkloads = BTreeMap<WorkloadKey, Arc<WorkloadSpec>>;

/// A deployed service of the application.
struct Service<'d> {
    name: &'d str,
    spec: &'d WorkloadSpec,
}

impl Process {
    /// Returns the name in the Procfile. A start command without a Procfile counts as the web process.
    pub(super) fn role(&self) -> &str {
        self.procfile_name.as_deref().unwrap_or(WEB_PROCESS)
    }
}

impl Detected {
    /// Gives each process the name of the service that runs it. An environment that lacks the application follows
    /// another one, so that promotions find the same names.
    pub(super) fn keep_service_names(
        &mut self,
        application: &Name,
        environment: &Name,
        deployed: &DeployedWorkloads,
    ) {
        let others: BTreeSet<&Name> = deployed.keys().map(|key| &key.environment).collect();
        let services = [environment]
            .into_iter()
            .chain(others)
            .map(|environment| services_of(application, environment, deployed))
            .find(|services| !services.is_empty())
            .unwrap_or_default();
        let mut names: Vec<Option<&str>> = self
            .processes
            .iter()
            .map(|process| deployed_name(process, &services))
            .collect();
        let single = services.iter().find(|service| {
            service.name == application.as_str() && service.spec.is_unlabelled_process()
        });
        if let Some(single) = single
            && !names.contains(&Some(single.name))
            && let Some(position) = self.successor_of(single.spec, &names)
        {
            names[position] = Some(single.name);
        }
        for (process, name) in self.processes.iter_mut().zip(&names) {
            match name {
                Some(name) => process.name = Some((*name).to_owned()),
                // A new process can be named like the application, whose name another process has.
                None if names.contains(&Some(process.role())) => {
                    process.name = Some(format!("{}-2", process.role()))
                }
                None => {}
            }
        }
    }

    /// Returns the position of the process that was the application's only one, and ran as `single`.
    fn successor_of(&self, single: &WorkloadSpec, names: &[Option<&str>]) -> Option<usize> {
        let is_same_kind =
            |process: &Process| (process.role() == WEB_PROCESS) != single.ports.is_empty();
        if let [only] = self.processes.as_slice() {
            return (is_same_kind(only) && only.role() == WEB_PROCESS).then_some(0);
        }
        let unnamed = || {
            self.processes
                .iter()
                .enumerate()
                .filter(|(position, _)| names[*position].is_none())
        };
        let has_same_command = |process: &Process| {
            process
                .run
                .as_deref()
                .is_some_and(|run| parse_line(run).is_ok_and(|run| run == single.run))
        };
        unnamed()
            .find(|(_, process)| has_same_command(process) && single.ports.is_empty())
            .or_else(|| unnamed().find(|(_, process)| is_same_kind(process)))
            .or_else(|| unnamed().find(|(_, process)| has_same_command(process)))
            .map(|(position, _)| position)
    }

    /// Marks the memory ranges that detection chose, so that an environment's maximum lowers them.
    pub(crate) fn mark_defaults(
        &self,
        application: &Name,
        inherited: &mut BTreeMap<Name, InheritedFields>,
    ) {
        for process in self.processes.iter().filter(|_| self.memory.is_some()) {
            let name = process.name.as_deref().unwrap_or(application.as_str());
            let formation = self.app.formation.get(process.role());
            if let Some(fields) = Name::new(name)
                .ok()
                .and_then(|name| inherited.get_mut(&name))
            {
                fields.detected_memory = formation.is_none_or(|size| size.memory.is_none());
            }
        }
    }

    /// Records in each service which process it runs.
    pub(crate) fn label_services(&self, application: &Name, project: &mut ProjectSpec) {
        for (name, spec) in &mut project.workloads {
            let process = self
                .processes
                .iter()
                .find(|process| process.name.as_deref() == Some(name.as_str()));
            if let Some(process) =
                process.filter(|_| self.processes.len() > 1 || name != application)
            {
                spec.labels.insert(
                    PROCESS_LABEL.to_owned(),
                    format!("{application}/{}", process.role()),
                );
            }
        }
    }
}

fn deployed_name<'d>(process: &Process, services: &[Service<'d>]) -> Option<&'d str> {
    let is_recorded = |service: &&Service<'_>| {
        service
            .spec
            .detected_process()
            .is_some_and(|(_, role)| role == process.role())
    };
    let is_namesake = |service: &&Service<'_>| {
        service.spec.is_unlabelled_process()
            && service.name == process.role()
            && (service.name == WEB_PROCESS || service.spec.ports.is_empty())
    };
    let found = services
        .iter()
        .find(is_recorded)
        .or_else(|| services.iter().find(is_namesake));
    found.map(|service| service.name)
}

/// Returns the application's services in one environment. Other directories can deploy to the same project.
fn services_of<'d>(
    application: &Name,
    environment: &Name,
    deployed: &'d DeployedWorkloads,
) -> Vec<Service<'d>> {
    let all = || {
        deployed
            .iter()
            .filter(|(key, _)| key.environment == *environment)
    };
    // The processes of a Procfile that was deployed without labels have one source.
    let shares_source = |key: &WorkloadKey, spec: &WorkloadSpec| {
        all().any(|(other, theirs)| {
            other != key
                && theirs.is_unlabelled_process()
                && theirs.source_artifact() == spec.source_artifact()
        })
    };
    all()
        .filter(|(key, spec)| match spec.detected_process() {
            Some((owner, _)) => owner == application.as_str(),
            None => {
                spec.is_unlabelled_process()
                    && (key.workload == *application
                        || key.project == *application && shares_source(key, spec))
            }
        })
        .map(|(key, spec)| Service {
            name: key.workload.as_str(),
            spec,
        })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::artifact::Digest;
    use optimus_common::spec::{ParseContext, parse_toml};

    use super::*;
    use crate::{Directory, Options, detect, project_file};

    /// Deploys a Procfile with these processes to project `shop`, and returns their services, the web process first.
    fn deploy(
        deployed: &mut DeployedWorkloads,
        application: &str,
        environment: &str,
        processes: &str,
    ) -> String {
        let dir = tempfile::tempdir().unwrap();
        let lines: Vec<String> = processes
            .split(' ')
            .map(|name| format!("{name}: run-{name}"))
            .collect();
        std::fs::write(dir.path().join("Procfile"), lines.join("\n")).unwrap();
        let mut found = detect(&Directory(dir.path().into()), &Options::default()).unwrap();
        let name = Name::new(application).unwrap();
        let environment = Name::new(environment).unwrap();
        found.keep_service_names(&name, &environment, deployed);
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: dir.path().into(),
            environment: Some(environment.clone()),
        };
        let mut project = parse_toml("optimus.toml", &project_file(&name, &found), &context)
            .unwrap()
            .spec;
        found.label_services(&name, &mut project);
        for (workload, mut spec) in project.workloads {
            spec.artifact = Some(Digest([1; 32]));
            let key = WorkloadKey {
                project: project.project.clone(),
                environment: environment.clone(),
                workload,
            };
            deployed.insert(key, Arc::new(spec));
        }
        let names: Vec<&str> = found
            .processes
            .iter()
            .map(|process| process.name.as_deref().unwrap_or(application))
            .collect();
        names.join(" ")
    }

    #[test]
    fn process_keeps_its_service_when_others_come_and_go() {
        for history in [
            [
                ("web", "shop"),
                ("web worker", "shop worker"),
                ("web", "shop"),
            ],
            [
                ("web", "shop"),
                ("web worker", "shop worker"),
                ("worker", "worker"),
            ],
            [
                ("web worker", "web worker"),
                ("web", "web"),
                ("web worker", "web worker"),
            ],
            [
                ("worker", "shop"),
                ("clock worker", "clock shop"),
                ("web worker", "web shop"),
            ],
            [
                ("web", "shop"),
                ("web shop", "shop shop-2"),
                ("web shop", "shop shop-2"),
            ],
        ] {
            let mut deployed = DeployedWorkloads::new();
            for (processes, services) in history {
                assert_eq!(
                    deploy(&mut deployed, "shop", "dev", processes),
                    services,
                    "{history:?}"
                );
            }
        }
    }

    #[test]
    fn unlabelled_services_keep_their_names_in_every_environment_but_not_for_other_applications() {
        let mut deployed = DeployedWorkloads::new();
        deploy(&mut deployed, "shop", "dev", "web worker");
        for spec in deployed.values_mut() {
            Arc::make_mut(spec).labels.clear();
        }
        assert_eq!(deploy(&mut deployed.clone(), "blog", "dev", "web"), "blog");
        assert_eq!(deploy(&mut deployed, "shop", "dev", "web"), "web");
        assert_eq!(deploy(&mut deployed, "shop", "prod", "web"), "web");
    }
}
