//! Converts the names by which services reach each other, and the networks that they are in.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::spec::network::is_host_name;

use super::project::{FALSE, Project, Service};
use super::shared_network;
use crate::model::Severity;
use crate::source::Node;

/// Gives each service, as `aliases`, every other name under which Compose resolves it.
pub(super) fn convert(project: &mut Project<'_>, services: &mut [Service<'_>]) {
    let mut names: Vec<(Node<'_>, String, usize)> = Vec::new();
    let mut keys = Vec::new();
    let position = |key: &str| services.iter().position(|other| other.node.key() == key);
    for node in project.all_services() {
        // A skipped service may still be running, so the owner of its network and the targets of its links keep their names.
        let index = position(node.key())
            .or_else(|| position(shared_network::owner(&project.root, node.peek())?));
        keys.extend(index.map(|index| (node.clone(), node.key().to_owned(), index)));
        let networks = node.get("networks").entries();
        let in_networks = networks
            .iter()
            .flat_map(|network| network.get("aliases").items());
        for alias in [node.get("container_name"), node.get("hostname")]
            .into_iter()
            .chain(in_networks)
        {
            names.extend(
                alias
                    .text()
                    .zip(index)
                    .map(|(name, index)| (alias.clone(), name, index)),
            );
        }
        for link in node.get("links").items() {
            let target = link.read(|text| {
                let (target, alias) = text.split_once(':').unwrap_or((text, text));
                Some((alias.to_owned(), position(target)?))
            });
            names.extend(target.map(|(alias, index)| (link.clone(), alias, index)));
        }
    }
    names.splice(..0, keys);
    // Services in alternative profiles can have the same name, which then belongs to the enabled one.
    let claimed: Vec<(String, usize)> = names
        .iter()
        .filter(|(node, ..)| !project.is_skipped(node))
        .map(|(_, name, index)| (name.clone(), *index))
        .collect();
    names.retain(|(node, name, index)| {
        !project.is_skipped(node)
            || !claimed
                .iter()
                .any(|(other, at)| at != index && other.eq_ignore_ascii_case(name))
    });
    // The names of a service that joins another one's network lead to that service.
    let holders: Vec<usize> = (0..services.len())
        .map(|index| {
            let owner = shared_network::owner(&project.root, services[index].node.peek());
            let found = services
                .iter()
                .position(|other| Some(other.node.key()) == owner);
            found.unwrap_or(index)
        })
        .collect();
    let mut owners: BTreeMap<String, usize> = (0..services.len())
        .filter(|index| holders[*index] == *index)
        .map(|index| (services[index].name.clone(), index))
        .collect();
    for (node, name, index) in names {
        let name = name.to_lowercase();
        let index = holders[index];
        match owners.get(&name) {
            Some(owner) if *owner != index => {
                let why = format!(
                    "`{name}` resolves only to {}, because a name has one service",
                    services[*owner].name
                );
                project.warn(&node, why);
            }
            None if !name.is_empty() && services[index].has_name() => {
                if is_host_name(&name) && name != "localhost" {
                    services[index].push("aliases", name.as_str());
                    owners.insert(name, index);
                } else if name != "localhost" {
                    project.warn(
                        &node,
                        format!("`{name}` does not resolve, because it is not a valid host name"),
                    );
                }
            }
            _ => {}
        }
    }
    networks(project, services);
}

/// Accounts for networks, which need no equivalent unless they separate services.
fn networks(project: &mut Project<'_>, services: &[Service<'_>]) {
    let names = |service: &Service<'_>| {
        let networks = service.node.get("networks").entries();
        let default = networks.is_empty().then(|| "default".to_owned());
        networks
            .iter()
            .map(|network| network.key().to_owned())
            .chain(default)
            .collect::<BTreeSet<_>>()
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
    fixed_addresses(project, services);
    for network in project.root.get("networks").entries() {
        let driver = network.get("driver");
        if !driver.exists() || driver.accept(&["bridge", "overlay"]) {
            for setting in ["ipam", "driver_opts"].map(|key| network.get(key)) {
                if setting.exists() {
                    let why = "subnets and driver options have no effect, because services connect by name";
                    project.report_as(Severity::Detail, &setting, why);
                }
            }
        }
        ["name", "attachable"]
            .map(|key| network.get(key))
            .iter()
            .for_each(Node::mark_used);
        ["internal", "external", "enable_ipv6"]
            .into_iter()
            .for_each(|key| _ = network.get(key).accept(&FALSE));
        if network
            .get("external")
            .peek()
            .as_str()
            .is_some_and(|value| !FALSE.contains(&value))
        {
            let why = "the engine's networks are not joined, so only the workloads of this environment can be reached by name; to reach another stack's service at NAME.ENV.PROJECT.internal, add `x-optimus: {allow_from: PROJECT}` to that service";
            project.report_as(Severity::Differs, &network.get("external"), why);
        }
    }
}

/// Reports the fixed addresses of services. Only one that the file uses elsewhere is known to break the stack.
fn fixed_addresses(project: &mut Project<'_>, services: &[Service<'_>]) {
    let text = project.root.peek()["services"].to_string();
    let networks = services
        .iter()
        .flat_map(|service| service.node.get("networks").entries());
    for node in
        networks.flat_map(|network| ["ipv4_address", "ipv6_address"].map(|key| network.get(key)))
    {
        let Some(address) = node.text() else { continue };
        let is_whole = |(at, _): &(usize, &str)| {
            !text[at + address.len()..].starts_with(|c: char| c.is_ascii_hexdigit())
        };
        let severity = match text
            .match_indices(address.as_str())
            .filter(is_whole)
            .count()
        {
            0 | 1 => Severity::Differs,
            _ => Severity::Breaks,
        };
        project.note(
            severity,
            &node,
            "replicas have no fixed addresses; use service names",
        );
    }
}
