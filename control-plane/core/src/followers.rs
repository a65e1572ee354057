//! Derives followers: workers and cron jobs that have the code and the variables of another workload, their base.
//!
//! A follower is an ordinary workload with the label [`EXTENDS_LABEL`]. Its base takes the place of a project file, so a
//! setting that is made on the follower itself is an override.

use std::sync::Arc;

use optimus_common::spec::build::toolchains::required_tool;
use optimus_common::spec::processes::EXTENDS_LABEL;
use optimus_common::spec::{
    CommandLine, Driver, Health, Kind, MIN_READY_UNCHECKED, Schedule, UpdatePolicy, WorkloadSpec,
};
use optimus_common::{DeploymentId, Name, WorkloadKey};

use crate::state::{DeployItem, State, Workload};

/// Returns a new follower of `base`: a cron job if it has a schedule, and otherwise a worker.
pub fn create(
    name: &Name,
    base: &WorkloadSpec,
    run: CommandLine,
    schedule: Option<Schedule>,
) -> WorkloadSpec {
    let mut update = UpdatePolicy::default();
    if schedule.is_none() {
        update.min_ready = MIN_READY_UNCHECKED;
    }
    let own = WorkloadSpec {
        kind: if schedule.is_some() {
            Kind::Job
        } else {
            Kind::Service
        },
        run,
        schedule,
        update,
        labels: [(EXTENDS_LABEL.to_owned(), name.to_string())].into(),
        health: Health {
            readiness: None,
            liveness: None,
        },
        replicas: None,
        ports: vec![],
        network: Default::default(),
        runtime: Default::default(),
        placement: Default::default(),
        timeout: None,
        disconnect: None,
        runs: None,
        backup: None,
        monitoring: Default::default(),
        autoscale: None,
        database: None,
        ..base.clone()
    };
    follow(&own, base)
}

/// Returns a follower's spec with the code and the variables of `base`.
pub fn follow(own: &WorkloadSpec, base: &WorkloadSpec) -> WorkloadSpec {
    let mut spec = WorkloadSpec {
        driver: base.driver.clone(),
        artifact: base.artifact,
        dir: base.dir.clone(),
        build: base.build.clone(),
        user: base.user.clone(),
        ..own.clone()
    };
    // Ports, mounts and the image's health check belong to the base alone.
    if let Driver::Container(container) = &mut spec.driver {
        container.bind = None;
        container.ports.clear();
        container.protocols.clear();
        container
            .mounts
            .retain(|mount| matches!(mount.source, optimus_common::spec::MountSource::Upload(_)));
        container.options.image_volumes = false;
        container.options.image_health = false;
        container.options.read_only_volumes.clear();
        container.options.subpaths.clear();
        container.declared = None;
    }
    let constraints = &mut spec.placement.constraints;
    constraints.retain(|rule| required_tool(rule).is_none());
    let toolchains = base.placement.constraints.iter();
    constraints.extend(
        toolchains
            .filter(|rule| required_tool(rule).is_some())
            .cloned(),
    );
    spec.placement.arch.clone_from(&base.placement.arch);
    spec.placement.pool.clone_from(&base.placement.pool);
    spec.runtime.sandbox.clone_from(&base.runtime.sandbox);
    // New code must not run before the base's migration.
    spec.update.after = Vec::from_iter(own.extends().filter(|_| base.update.release.is_some()));
    inherit_variables(&mut spec, base);
    spec
}

/// Replaces a follower's variables and secrets with those of `base`.
pub fn inherit_variables(spec: &mut WorkloadSpec, base: &WorkloadSpec) {
    spec.env.clone_from(&base.env);
    spec.secrets.clone_from(&base.secrets);
    spec.generated_secrets.clone_from(&base.generated_secrets);
    spec.runtime
        .env_references
        .clone_from(&base.runtime.env_references);
    spec.runtime
        .build_variables
        .clone_from(&base.runtime.build_variables);
    (spec.runtime.env_defaults).clone_from(&base.runtime.env_defaults);
    spec.runtime.all_secrets = base.runtime.all_secrets;
}

/// Returns the deploys with which followers accompany `items`, which belong to one environment.
pub fn of_deploy(
    state: &State,
    items: &[DeployItem],
    new_id: impl FnMut() -> DeploymentId,
) -> Vec<DeployItem> {
    let Some(first) = items.first() else {
        return vec![];
    };
    let item_of = |name: &Name| items.iter().find(|item| item.key.workload == *name);
    let base_of = |row: &Workload, base: &WorkloadKey| {
        let base = item_of(&base.workload).filter(|_| item_of(&row.key.workload).is_none())?;
        Some(state.merged_spec(&base.key, &base.spec))
    };
    derive(state, &first.key, base_of, new_id)
}

/// Returns the deploys that give the running followers of `bases` their current settings.
pub fn of_edit(
    state: &State,
    bases: &[WorkloadKey],
    new_id: impl FnMut() -> DeploymentId,
) -> Vec<DeployItem> {
    let Some(first) = bases.first() else {
        return vec![];
    };
    let base_of = |row: &Workload, base: &WorkloadKey| {
        // A held deployment of new code must not be replaced by one of the running code.
        let awaits_code = state
            .pending_release(base)
            .is_some_and(|held| state.edit_base(base) != Some(held));
        let is_due = bases.contains(base) && row.is_meant_to_run() && !awaits_code;
        let release = state.edit_base(base).filter(|_| is_due)?;
        Some(WorkloadSpec::clone(&release.spec))
    };
    derive(state, first, base_of, new_id)
}

fn derive(
    state: &State,
    within: &WorkloadKey,
    base_of: impl Fn(&Workload, &WorkloadKey) -> Option<WorkloadSpec>,
    mut new_id: impl FnMut() -> DeploymentId,
) -> Vec<DeployItem> {
    state
        .workloads_in(&within.project, &within.environment)
        .filter(|row| !row.removing)
        .filter_map(|row| {
            let own = state.configured_release(&row.key)?.file_spec();
            let base = WorkloadKey {
                workload: own.extends()?,
                ..row.key.clone()
            };
            let spec = follow(own, &base_of(row, &base)?);
            Some(DeployItem {
                key: row.key.clone(),
                spec: Arc::new(spec),
                source: None,
                file: None,
                deployment: new_id(),
                provenance: Default::default(),
            })
        })
        .collect()
}
