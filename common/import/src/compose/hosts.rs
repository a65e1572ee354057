//! Finds where settings use a service as a host, to learn which ports it needs and to replace names that do not resolve.

use std::collections::BTreeMap;
use std::ops::Range;

use super::project::{Project, Service};
use crate::source::Node;

/// A variable or flag with one of these in its name holds a host name.
const HOST_WORDS: [&str; 7] = [
    "HOST", "SERVER", "ADDR", "ENDPOINT", "URL", "BROKER", "UPSTREAM",
];
const SCHEME_PORTS: [(&str, u16); 10] = [
    ("http", 80),
    ("ws", 80),
    ("https", 443),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("mysql", 3306),
    ("redis", 6379),
    ("mongodb", 27017),
    ("amqp", 5672),
    ("smtp", 25),
];
/// A smaller number after `name:` is more likely an image tag than a port.
const PORT_MIN: u16 = 21;

/// The index of the service that each lower-case host name refers to.
type Hosts = BTreeMap<String, usize>;

struct Reference {
    range: Range<usize>,
    service: usize,
    port: Option<u16>,
}

pub(super) fn connect(project: &mut Project<'_>, services: &mut [Service<'_>]) {
    let hosts = collect_hosts(project, services);
    let names: Vec<String> = services
        .iter()
        .map(|service| service.name.clone())
        .collect();
    let mut connections = Vec::new();
    for service in services.iter_mut() {
        let client = service.node.key().to_owned();
        let env = service.env.clone();
        let mut visit = |key: &str, text: &mut String| {
            let port_key = key
                .to_uppercase()
                .replace("HOSTNAME", "PORT")
                .replace("HOST", "PORT");
            let paired_port = env
                .iter()
                .find(|(name, _)| name.to_uppercase() == port_key)
                .and_then(|(_, port)| port.parse().ok());
            for Reference { service, port, .. } in
                find(key, &project.interpolator.secrets.reveal(text), &hosts)
            {
                connections.push((client.clone(), service, port.or(paired_port)));
            }
            for Reference { range, service, .. } in find(key, text, &hosts).into_iter().rev() {
                text.replace_range(range, &names[service]);
            }
        };
        service
            .env
            .iter_mut()
            .for_each(|(key, value)| visit(key, value));
        for arguments in service.commands.values_mut() {
            let mut previous = String::new();
            for argument in arguments {
                visit(
                    if previous.starts_with('-') {
                        &previous
                    } else {
                        ""
                    },
                    argument,
                );
                previous.clone_from(argument);
            }
        }
        service
            .config_texts
            .iter_mut()
            .for_each(|text| visit("", text));
    }
    for (client, index, port) in connections {
        let service = &mut services[index];
        service
            .requested_ports
            .extend(port.filter(|port| *port != 0));
        if client != service.node.key() {
            service.clients.insert(client);
        }
    }
}

/// Returns every name under which Compose resolves a service, and reports those that Optimus does not resolve.
fn collect_hosts(project: &mut Project<'_>, services: &[Service<'_>]) -> Hosts {
    let mut hosts: Hosts = services
        .iter()
        .enumerate()
        .map(|(index, service)| (service.node.key().to_lowercase(), index))
        .collect();
    let mut aliases: Vec<(Node<'_>, String, usize)> = Vec::new();
    for (index, Service { node, .. }) in services.iter().enumerate() {
        aliases.push((node.clone(), node.key().to_owned(), index));
        let in_networks = node
            .get("networks")
            .entries()
            .into_iter()
            .flat_map(|network| network.get("aliases").items());
        for alias in [node.get("container_name"), node.get("hostname")]
            .into_iter()
            .chain(in_networks)
        {
            aliases.extend(alias.text().map(|name| (alias.clone(), name, index)));
        }
        for link in node.get("links").items() {
            let target = link.read(|text| {
                let (target, alias) = text.split_once(':').unwrap_or((text, text));
                Some((alias.to_owned(), *hosts.get(&target.to_lowercase())?))
            });
            aliases.extend(target.map(|(alias, index)| (link.clone(), alias, index)));
        }
    }
    for (node, alias, index) in aliases {
        let name = &services[index].name;
        hosts.entry(alias.to_lowercase()).or_insert(index);
        if node.key() == "hostname" {
            project.warn(
                &node,
                format!(
                    "the container's host name is not set, and other services reach it as `{name}`"
                ),
            );
        } else if !alias.eq_ignore_ascii_case(name) {
            let why = format!(
                "`{alias}` does not resolve; variables and commands now use `{name}`, but code, files and secrets are unchanged"
            );
            project.warn(&node, why);
        }
    }
    hosts
}

/// Finds the host names in `text`, which is the value of the variable or flag `key`.
fn find(key: &str, text: &str, hosts: &Hosts) -> Vec<Reference> {
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || "_.-\0".contains(c);
    let is_host_key = |key: &str| {
        key == "-h"
            || HOST_WORDS
                .iter()
                .any(|word| key.to_uppercase().contains(word))
    };
    let mut found = Vec::new();
    let mut end = 0;
    while let Some(start) = text[end..].find(is_host_char).map(|at| end + at) {
        end = text[start..]
            .find(|c| !is_host_char(c))
            .map_or(text.len(), |at| start + at);
        let Some(&service) = hosts.get(&text[start..end].to_lowercase()) else {
            continue;
        };
        let before = &text[..start];
        let after = &text[end..];
        let word_before = before.rsplit(char::is_whitespace).next().unwrap_or("");
        let is_user = after
            .split(|c: char| c.is_whitespace() || "/,;".contains(c))
            .next()
            .is_some_and(|rest| rest.contains('@'));
        let is_path = before.ends_with('/') && !before.ends_with("//");
        let port = after
            .strip_prefix(':')
            .and_then(|rest| rest.split(|c| !is_host_char(c)).next()?.parse().ok());
        let port = port.filter(|port| *port >= PORT_MIN);
        let scheme = word_before
            .rsplit_once("://")
            .filter(|(_, user)| user.is_empty() || user.ends_with('@'))
            .map(|(scheme, _)| scheme);
        let option = before
            .strip_suffix(['=', ' '])
            .and_then(|rest| rest.rsplit(|c| !is_host_char(c)).next());
        let follows_option = option.is_some_and(|option| {
            is_host_key(option) && (before.ends_with('=') || option.starts_with('-'))
        });
        let is_whole_value = end - start == text.len() && is_host_key(key);
        if !is_user
            && !is_path
            && (port.is_some() || scheme.is_some() || follows_option || is_whole_value)
        {
            let scheme =
                scheme.and_then(|scheme| scheme.rsplit(|c: char| !c.is_ascii_alphabetic()).next());
            let default = SCHEME_PORTS
                .iter()
                .find(|(name, _)| Some(*name) == scheme && !after.starts_with(':'))
                .map(|(_, port)| *port);
            found.push(Reference {
                range: start..end,
                service,
                port: port.or(default),
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_counts_only_where_it_is_a_host() {
        for (key, text, expected) in [
            ("URL", "postgres://db:db@db/db", vec![(17, Some(5432))]),
            (
                "X",
                "db:9000,DB:9001",
                vec![(0, Some(9000)), (8, Some(9001))],
            ),
            ("X", "Host=db;Database=db", vec![(5, None)]),
            ("", "psql -h db -U db", vec![(8, None)]),
            ("DB_HOST", "db", vec![(0, None)]),
            ("DB_NAME", "db", vec![]),
            (
                "X",
                "mydb:5432 http://db.example/db:80 db:16 mysql://db:1234@other",
                vec![],
            ),
        ] {
            let found: Vec<_> = find(key, text, &Hosts::from([("db".to_owned(), 0)]))
                .iter()
                .map(|r| (r.range.start, r.port))
                .collect();
            assert_eq!(found, expected, "{text}");
        }
    }
}
