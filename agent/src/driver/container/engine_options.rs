//! Applies a container's [`EngineOptions`] to the engine's create request. Pure.

use bollard::models::{ContainerCreateBody, DeviceMapping, HostConfig};
use optimus_common::spec::{EngineOptions, SandboxProfile, WorkloadSpec};

use crate::driver::{HOSTS_PATH, NetworkSetup, non_root};

pub fn apply(
    body: &mut ContainerCreateBody,
    spec: &WorkloadSpec,
    options: &EngineOptions,
    network: &NetworkSetup,
) {
    body.hostname.clone_from(&options.hostname);
    body.working_dir = options.workdir.clone().or(body.working_dir.take());
    body.tty = options.tty.then_some(true);
    body.open_stdin = options.stdin_open.then_some(true);
    let host = body.host_config.get_or_insert_default();
    host.shm_size = options.shm_size.map(|size| size.0.cast_signed());
    host.init = options.init.then_some(true);
    host.readonly_rootfs = host.readonly_rootfs.or(options.read_only.then_some(true));
    extend(&mut host.tmpfs, options.tmpfs.clone());
    extend(&mut host.sysctls, options.sysctls.clone());
    extend(&mut host.group_add, options.groups.clone());
    // The agent adds these entries itself if it provides the hosts file. The engine refuses them in a shared network.
    if network.owner.is_none() && network.mounts.iter().all(|(_, path)| *path != HOSTS_PATH) {
        extend(&mut host.extra_hosts, options.extra_hosts.clone());
    }
    apply_privileges(host, spec, options);
}

fn apply_privileges(host: &mut HostConfig, spec: &WorkloadSpec, options: &EngineOptions) {
    host.privileged = options.privileged.then_some(true);
    host.pid_mode = options.host_pid.then(|| "host".to_owned());
    extend(&mut host.cap_drop, options.drop_capabilities.clone());
    extend(
        &mut host.devices,
        options.host_devices.iter().map(|entry| device(entry)),
    );
    let is_confined =
        spec.runtime.sandbox == Some(SandboxProfile::Strict) || non_root::is_required(spec);
    if let Some(security) = &mut host.security_opt
        && options.new_privileges
        && !is_confined
    {
        security.retain(|option| option != "no-new-privileges");
    }
}

/// Adds entries to an optional collection, which stays unset if there are none.
fn extend<T, C: Default + Extend<T>>(to: &mut Option<C>, entries: impl IntoIterator<Item = T>) {
    for entry in entries {
        to.get_or_insert_default().extend([entry]);
    }
}

/// Converts `SOURCE[:TARGET[:PERMISSIONS]]`.
fn device(entry: &str) -> DeviceMapping {
    let mut parts = entry.split(':');
    let source = parts.next().unwrap_or(entry);
    DeviceMapping {
        path_on_host: Some(source.to_owned()),
        path_in_container: Some(parts.next().unwrap_or(source).to_owned()),
        cgroup_permissions: Some(parts.next().unwrap_or("rwm").to_owned()),
    }
}
