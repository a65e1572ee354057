//! Keeps the names and the data of an application that is already deployed.

use optimus_common::Name;
use optimus_common::spec::WorkloadSpec;

use super::{DeployedWorkloads, DetectError, Detected, SetVariables};

/// Returns the deployed workloads with these `names`. An environment that has none follows the others, because they
/// share builds and promotions.
pub(super) fn namesakes<'d>(
    deployed: &'d DeployedWorkloads,
    environment: &Name,
    names: &[&str],
) -> Vec<&'d WorkloadSpec> {
    let named = || {
        let all = deployed.iter();
        all.filter(|(key, _)| names.contains(&key.workload.as_str()))
    };
    let is_here = named().any(|(key, _)| key.environment == *environment);
    named()
        .filter(|(key, _)| !is_here || key.environment == *environment)
        .map(|(_, spec)| &**spec)
        .collect()
}

impl Detected {
    /// Adapts the result to an environment, whose service names, volumes, databases and variables it keeps.
    ///
    /// # Errors
    /// If `app.json` applies and is not valid.
    pub fn adapt(
        &mut self,
        application: &Name,
        environment: &Name,
        deployed: &DeployedWorkloads,
        set: &SetVariables,
    ) -> Result<(), DetectError> {
        self.keep_deployed(application, environment, deployed);
        self.app.fit(environment, deployed, &set.secrets)?;
        self.plan_first_deploy(application, environment, deployed, set);
        Ok(())
    }

    /// Adapts the result to the project's workloads. Its services keep their names, and the server decides
    /// whether they gain a volume.
    pub(crate) fn keep_deployed(
        &mut self,
        application: &Name,
        environment: &Name,
        deployed: &DeployedWorkloads,
    ) {
        self.keep_service_names(application, environment, deployed);
        let names: Vec<&str> = (self.processes.iter())
            .map(|process| process.name.as_deref().unwrap_or(application.as_str()))
            .collect();
        let services = namesakes(deployed, environment, &names);
        for volume in &mut self.volumes {
            let is_taken = deployed.iter().any(|(key, spec)| {
                let mut volumes = spec.placement.volumes.iter();
                key.environment == *environment && volumes.any(|name| name.as_str() == volume.name)
            });
            volume.is_enabled &= services.is_empty() && !is_taken;
        }
        if services.is_empty() {
            return;
        }
        self.keep_volumes(&services);
        crate::declared::keep_disks(self, |process| {
            let name = process.name.as_deref().unwrap_or(application.as_str());
            namesakes(deployed, environment, &[name]).first().copied()
        });
    }
}
