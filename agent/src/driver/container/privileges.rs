//! A container's added capabilities and its ulimits.

use std::collections::BTreeMap;

use bollard::models::ResourcesUlimits;
use optimus_common::spec::{Container, Ulimit};
use rustix::process::{Resource, getrlimit};

use crate::driver::StartError;
use crate::node::container_config::ContainerSection;

/// The kernel's default ceiling for the number of open files.
const OPEN_FILES_MAX: u64 = 1 << 20;
/// The first version of Docker whose containers may open only 1,024 files by default.
const LOW_OPEN_FILES_SINCE_DOCKER: u32 = 29;
/// Ulimits that let a process raise its scheduling priority, as `SYS_NICE` does.
const PRIORITY_ULIMITS: [&str; 2] = ["nice", "rtprio"];

/// Refuses privileges that the node's operator has not allowed.
pub fn check(container: &Container, settings: &ContainerSection) -> Result<(), StartError> {
    let mut access = container.host_access().into_iter();
    if let Some(access) = access.find(|access| !settings.allow.contains(access)) {
        let why = format!("the node does not allow it; {}", access.remedy());
        return Err(StartError::step(
            &format!("grant {} access", access.as_str()),
            why,
        ));
    }
    let added = container
        .capabilities
        .iter()
        .map(|name| (format!("add capability {name}"), name.as_str()));
    let raised = PRIORITY_ULIMITS.iter().filter(|name| {
        container
            .ulimits
            .get(**name)
            .is_some_and(|limit| limit.hard != 0)
    });
    let mut needed = added.chain(raised.map(|name| (format!("raise ulimit {name}"), "SYS_NICE")));
    let Some((step, name)) = needed.find(|(_, name)| !settings.allows_capability(name)) else {
        return Ok(());
    };
    let why = format!(
        "the node does not allow {name}; add it to `container.capabilities` in the node's node.toml and restart the agent"
    );
    Err(StartError::step(&step, why))
}

/// Returns the container's ulimits. If the engine's default for `nofile` is low, the agent's hard limit replaces it.
/// Other engines keep their defaults: Podman discards all its configured ulimits as soon as one is given.
pub fn ulimits(container: &Container, engine_version: &str) -> Vec<ResourcesUlimits> {
    let major = engine_version
        .split('.')
        .next()
        .and_then(|major| major.parse::<u32>().ok());
    let open_files = getrlimit(Resource::Nofile)
        .maximum
        .unwrap_or(OPEN_FILES_MAX)
        .min(OPEN_FILES_MAX)
        .cast_signed();
    let mut limits = BTreeMap::new();
    if major.is_some_and(|major| major >= LOW_OPEN_FILES_SINCE_DOCKER) {
        limits.insert(
            "nofile".to_owned(),
            Ulimit {
                soft: open_files,
                hard: open_files,
            },
        );
    }
    limits.extend(container.ulimits.clone());
    limits
        .into_iter()
        .map(|(name, Ulimit { soft, hard })| ResourcesUlimits {
            name: Some(name),
            soft: Some(soft),
            hard: Some(hard),
        })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_raised_only_where_the_default_is_low() {
        let container = Container::from_image("app:1");
        assert_eq!(
            ["4.3.1", "28.2.2", "29.0.1"].map(|version| ulimits(&container, version).len()),
            [0, 0, 1]
        );
    }

    #[test]
    fn privileges_need_the_permission_of_the_node() {
        let mut container = Container {
            capabilities: vec!["CHOWN".into(), "NET_ADMIN".into()],
            ..Container::from_image("app:1")
        };
        let refusal = check(&container, &ContainerSection::default())
            .unwrap_err()
            .reason
            .to_string();
        assert!(
            refusal.contains("NET_ADMIN") && refusal.contains("node.toml"),
            "{refusal}"
        );
        let settings = ContainerSection {
            capabilities: vec!["NET_ADMIN".into()],
            ..ContainerSection::default()
        };
        check(&container, &settings).unwrap();
        container
            .ulimits
            .insert("rtprio".into(), Ulimit { soft: 99, hard: 99 });
        assert!(
            check(&container, &settings)
                .unwrap_err()
                .reason
                .to_string()
                .contains("SYS_NICE")
        );
    }
}
