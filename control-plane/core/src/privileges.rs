//! Decides which privileges a spec uses, and which ones a workload has been granted.
//!
//! A workload's grant is what its admitted releases use, plus what an administrator has granted ahead of a deploy. So an
//! administrator's deploy needs no record, and neither does a workload that ran before grants existed.

use std::collections::BTreeSet;

use optimus_common::model::pipelines::{CI_ENVIRONMENT, ISOLATED_ENVIRONMENT, JOB_LABEL};
use optimus_common::privilege::Privilege;
use optimus_common::spec::{ContainerNetwork, Driver, MountSource, SandboxProfile, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};

use crate::state::{State, is_confined_capability};

/// The host files that any container may read. Compose files often mount them for the time zone.
const PUBLIC_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// Returns the privileges that `spec` uses. Root inside an ordinary container is none.
pub fn used_by(spec: &WorkloadSpec) -> BTreeSet<Privilege> {
    remove_ungranted(&mut spec.clone(), &BTreeSet::new())
}

/// Removes the settings that need a privilege outside `granted`, and returns those privileges.
pub fn remove_ungranted(
    spec: &mut WorkloadSpec,
    granted: &BTreeSet<Privilege>,
) -> BTreeSet<Privilege> {
    let mut removed = BTreeSet::new();
    let mut keeps = |privilege: Privilege| {
        let is_granted = privilege.is_covered_by(granted);
        if !is_granted {
            removed.insert(privilege);
        }
        is_granted
    };
    if spec.runtime.sandbox == Some(SandboxProfile::None) && !keeps(Privilege::SandboxNone) {
        spec.runtime.sandbox = None;
    }
    if let Some(backup) = &mut spec.backup {
        let mut may_use = |to: &str| !to.starts_with('/') || keeps(Privilege::backup_directory(to));
        backup.to.take_if(|to| !may_use(to.as_str()));
        backup
            .secondary_destinations
            .retain(|to| may_use(to.as_str()));
    }
    let container = match &mut spec.driver {
        Driver::Container(container) => container,
        Driver::Process => {
            spec.user
                .take_if(|name| !keeps(Privilege::User(name.clone())));
            return removed;
        }
    };
    let network = match &container.network {
        ContainerNetwork::Host => Some("host".to_owned()),
        ContainerNetwork::Named(name) => Some(name.clone()),
        ContainerNetwork::Bridge | ContainerNetwork::None | ContainerNetwork::Service(_) => None,
    };
    if network.is_some_and(|name| !keeps(Privilege::Network(name))) {
        container.network = ContainerNetwork::Bridge;
    }
    container.mounts.retain(|mount| match &mount.source {
        MountSource::Path(path) if mount.read_only && PUBLIC_FILES.contains(&path.as_str()) => true,
        MountSource::Path(path) => keeps(Privilege::mount(path, mount.read_only)),
        MountSource::Volume(_) | MountSource::Upload(_) => true,
    });
    container
        .capabilities
        .retain(|name| is_confined_capability(name) || keeps(Privilege::Capability(name.clone())));
    let options = &mut container.options;
    options
        .host_devices
        .retain(|device| keeps(device_privilege(device)));
    for (flag, privilege) in [
        (&mut options.privileged, Privilege::Privileged),
        (&mut options.host_pid, Privilege::HostPid),
        (&mut options.host_root, Privilege::HostRoot),
    ] {
        *flag = *flag && keeps(privilege);
    }
    removed
}

/// Reads `SOURCE[:TARGET[:PERMISSIONS]]`.
fn device_privilege(device: &str) -> Privilege {
    let mut parts = device.split(':');
    let source = parts.next().unwrap_or_default();
    Privilege::device(source, parts.nth(1) == Some("r"))
}

/// Returns whether the workload's environment runs unreviewed code, and so gets no privilege from anyone.
pub fn is_confined(state: &State, key: &WorkloadKey) -> bool {
    key.environment.as_str() == ISOLATED_ENVIRONMENT
        || state.is_preview(&key.project, &key.environment)
}

/// Returns the privileges of the releases that a workload runs, waits to run, or would return to if its rollout failed.
pub fn in_use(state: &State, key: &WorkloadKey) -> BTreeSet<Privilege> {
    let Some(row) = state.workload(key) else {
        return BTreeSet::new();
    };
    let numbers: BTreeSet<u64> = [
        Some(row.release),
        row.stable,
        state.held_deployment(row).map(|held| held.release),
        state.configured_release(key).map(|release| release.number),
        state.pending_rollbacks.get(key).map(|pending| pending.to),
    ]
    .into_iter()
    .flatten()
    .collect();
    let releases = numbers
        .iter()
        .filter_map(|number| state.release(key, *number));
    let mut used: BTreeSet<Privilege> = releases
        .flat_map(|release| used_by(&release.spec))
        .collect();
    // Two harmless changes can combine, such as a held switch to a process and a container's `user = "root"`.
    if let Some(rebased) = state.rebased_release(key) {
        used.extend(used_by(&rebased.spec));
    }
    used
}

/// Returns the privileges that any user who may deploy the workload can give it.
pub fn granted(state: &State, key: &WorkloadKey) -> BTreeSet<Privilege> {
    if is_confined(state, key) {
        return BTreeSet::new();
    }
    let mut granted = in_use(state, key);
    granted.extend(
        state
            .privilege_grants
            .get(key)
            .into_iter()
            .flatten()
            .cloned(),
    );
    granted
}

/// Returns the name under which a spec gets its grant. A pipeline's job has a new name in each run, so it uses that of the
/// workload that it tests, in the environment `ci`.
pub fn grantee(key: &WorkloadKey, spec: &WorkloadSpec) -> WorkloadKey {
    let tested = (spec.labels.get(JOB_LABEL))
        .filter(|_| key.environment.as_str() == CI_ENVIRONMENT)
        .and_then(|name| Name::new(name.as_str()).ok());
    WorkloadKey {
        workload: tested.unwrap_or_else(|| key.workload.clone()),
        ..key.clone()
    }
}

/// Returns those of `wanted` that the workload may not get with `spec`, unless an administrator deploys it.
pub fn missing(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    mut wanted: BTreeSet<Privilege>,
) -> BTreeSet<Privilege> {
    if !wanted.is_empty() {
        let mut allowed = granted(state, key);
        allowed.extend(granted(state, &grantee(key, spec)));
        wanted.retain(|privilege| !privilege.is_covered_by(&allowed));
    }
    wanted
}
