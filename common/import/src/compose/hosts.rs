//! Converts the names by which services reach each other, and the networks that they are in.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::spec::network::is_host_name;

use super::project::{FALSE, Project, Service};
use crate::model::Severity;
use crate::source::Node;

/// Gives each service, as `aliases`, every other name under which Compose resolves it.
pub(super) fn convert(project: &mut Project<'_>, services: &mut [Service<'_>]) {
    let mut names: Vec<(Node<'_>, String, usize)> = Vec::new();
    for (index, Service { node, .. }) in services.iter().enumerate() {
        names.insert(index, (node.clone(), node.key().to_owned(), index));
        let networks = node.get("networks").entries();
        let in_networks = networks
            .iter()
            .flat_map(|network| network.get("aliases").items());
        for alias in [node.get("container_name"), node.get("hostname")]
            .into_iter()
            .chain(in_networks)
        {
            names.extend(alias.text().map(|name| (alias.clone(), name, index)));
        }
        for link in node.get("links").items() {
            let target = link.read(|text| {
                let (target, alias) = text.split_once(':').unwrap_or((text, text));
                Some((
                    alias.to_owned(),
                    services
                        .iter()
                        .position(|other| other.node.key() == target)?,
                ))
            });
            names.extend(target.map(|(alias, index)| (link.clone(), alias, index)));
        }
    }
    let mut owners: BTreeMap<String, usize> = services
        .iter()
        .map(|service| service.name.clone())
        .zip(0..)
        .collect();
    for (node, name, index) in names {
        let name = name.to_lowercase();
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
    for network in project.root.get("networks").entries() {
        network.get("driver").accept(&["bridge", "overlay"]);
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
            let why = "the engine's networks are not joined, so only the workloads of this environment can be reached by name";
            project.report_as(Severity::Differs, &network.get("external"), why);
        }
    }
}
