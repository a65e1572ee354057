//! Converts the remaining container settings, and networks.

use std::collections::BTreeSet;

use serde_json::json;

use super::project::{FALSE, Project, Service};
use crate::model::field_mut;
use crate::source::Node;

/// Switches that need no equivalent while they are off.
const SWITCHES: [&str; 7] = [
    "privileged",
    "read_only",
    "tty",
    "stdin_open",
    "init",
    "oom_kill_disable",
    "use_api_socket",
];

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    SWITCHES
        .into_iter()
        .for_each(|key| _ = node.get(key).accept(&FALSE));
    node.get("attach").mark_used(); // It only affects the output of `docker compose up`.
    service.set_some(
        "user",
        node.get("user").read(|user| {
            user.split(':')
                .all(|part| !part.is_empty())
                .then(|| user.to_owned())
        }),
    );
    // With `build`, `dir` is the build context.
    if !service.fields.contains_key("build") {
        service.set_some(
            "dir",
            node.get("working_dir")
                .read(|dir| dir.starts_with('/').then(|| dir.to_owned())),
        );
    }
    let mode = node.get("network_mode");
    mode.accept(&["bridge"]);
    service.set_some(
        "container.network",
        mode.read(|mode| matches!(mode, "host" | "none").then(|| mode.to_owned())),
    );
    for capability in node.get("cap_add").items() {
        let Some(name) = capability.read(|name| {
            Some(name.to_uppercase().replace("CAP_", "")).filter(|name| name != "ALL")
        }) else {
            continue;
        };
        service.push("container.capabilities", name);
        project.warn(
            &node.get("cap_add"),
            "the node's configuration must allow these capabilities",
        );
    }
    for ulimit in node.get("ulimits").entries() {
        let pair = || {
            Some(json!([
                ulimit.get("soft").parse::<i64>()?,
                ulimit.get("hard").parse::<i64>()?
            ]))
        };
        match ulimit.parse::<i64>().map(|both| json!(both)).or_else(pair) {
            Some(value) => {
                field_mut(&mut service.fields, "container.ulimits")[ulimit.key()] = value
            }
            None => project.report(
                &ulimit,
                "skipped, because it needs one number, or both `soft` and `hard`",
            ),
        }
    }
}

/// Accounts for networks, which need no equivalent unless they separate services.
pub(super) fn networks(project: &mut Project<'_>, services: &[Service<'_>]) {
    let names = |service: &Service<'_>| {
        let names: BTreeSet<String> = service
            .node
            .get("networks")
            .entries()
            .iter()
            .map(|network| network.key().to_owned())
            .collect();
        if names.is_empty() {
            BTreeSet::from(["default".to_owned()])
        } else {
            names
        }
    };
    let memberships: Vec<_> = services
        .iter()
        .filter(|service| !service.node.get("network_mode").exists())
        .map(names)
        .collect();
    if memberships
        .iter()
        .any(|one| memberships.iter().any(|other| one.is_disjoint(other)))
    {
        project.imported.warn("networks", "networks do not separate services; all workloads of an environment can reach each other");
    }
    for network in project.root.get("networks").entries() {
        network.get("driver").accept(&["bridge", "overlay"]);
        ["name", "attachable"]
            .map(|key| network.get(key))
            .iter()
            .for_each(Node::mark_used);
        ["internal", "external", "enable_ipv6"]
            .into_iter()
            .for_each(|key| _ = network.get(key).accept(&FALSE));
    }
}
