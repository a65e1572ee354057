//! Converts `ports` to host ports, and routes domains. Other services can reach every TCP port by name.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::project::{Project, Service};
use super::{Format, command, extension, known_images, shared_network};
use crate::model::{Severity, field_mut, set_ports, unused_name};
use crate::source::Node;

/// The most host ports, and the most private ports, that a workload can have.
const PORTS_MAX: usize = 32;
const INGRESS_PORTS: [u16; 2] = [80, 443];
/// Well-known ports of protocols other than plain HTTP.
const NOT_HTTP: [u16; 24] = [
    21, 22, 25, 53, 143, 389, 443, 465, 587, 993, 1025, 1433, 1883, 2181, 3306, 4222, 5432, 5672,
    6379, 8443, 9092, 9229, 11211, 27017,
];
/// The ports of databases and queues, in whichever image they run.
const DATABASE_PORTS: [u16; 12] = [
    1433, 1521, 3306, 5432, 5672, 6379, 6432, 9042, 9200, 11211, 26257, 27017,
];

struct Published {
    target: u16,
    /// `None` lets the node choose.
    host: Option<u16>,
    /// `None` stands for all addresses.
    address: Option<IpAddr>,
    /// Whether the file names an address, which may be `0.0.0.0`.
    has_address: bool,
    tcp: bool,
    udp: bool,
}

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    if !service.has_name() {
        return convert_without_network(project, service);
    }
    service.set("all_ports", true);
    let mut published = read_published(project, &node.get("ports"));
    keep_databases_local(project, service, &mut published);
    let port_variable = service
        .env
        .get("PORT")
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port != 0);
    if service.is_public {
        // Templates list a port without a host port for the platform's proxy, not for visitors.
        published.retain(|port| {
            port.udp || port.host.is_some() || Some(port.target) != service.routing.port
        });
    }
    let mut private = private_ports(project, service, port_variable, published.is_empty());
    private.retain(|port| {
        !published
            .iter()
            .any(|other| other.target == *port && other.tcp)
    });
    restrict_addresses(project, service, &mut published, &mut private);
    if published.iter().any(|port| port.udp) || shared_network::is_gateway(project, service) {
        // A private network carries no UDP, so the ingress needs a host port. Other services still connect by name.
        let routed = private.first().filter(|port| {
            service.is_routed() && service.routing.port.is_none_or(|routed| routed == **port)
        });
        let is_protected = service.routing.guard.is_some() || !service.routing.allow.is_empty();
        if is_protected && published.iter().any(|port| port.udp) {
            let why = "the host ports of a protected site are closed; to open those for UDP, add `x-optimus: {open_ports: true}`";
            project.warn(&node.get("ports"), why);
        }
        if let Some(&target) = routed {
            published.push(Published {
                target,
                host: None,
                address: None,
                has_address: false,
                tcp: true,
                udp: false,
            });
        }
        private.clear();
    }
    private.truncate(PORTS_MAX);
    // The port named `http` comes first, so Optimus passes it in PORT, and the ingress serves it at the default URL.
    let is_public =
        |port: &Published| port.tcp && !port.address.is_some_and(|address| address.is_loopback());
    let is_http = |port: &Published| is_public(port) && !NOT_HTTP.contains(&port.target);
    let preferred = published.iter().position(|port| {
        is_http(port) && Some(port.target) == service.routing.port.or(port_variable)
    });
    let http = preferred.or_else(|| published.iter().position(is_http));
    let mut named: Vec<(String, &Published)> = Vec::new();
    for (index, port) in published.iter().enumerate() {
        let name = if Some(index) == http {
            "http".into()
        } else {
            format!("{}{}", if port.tcp { "p" } else { "udp" }, port.target)
        };
        named.push((
            unused_name(&name, |name| named.iter().any(|(other, _)| other == name)),
            port,
        ));
    }
    named.sort_by(|a, b| a.0.cmp(&b.0));
    write(project, service, &named, &private);
    let first = named
        .first()
        .map(|(_, port)| port.target)
        .or(private.first().copied());
    if project.template.format != Format::Compose && !service.is_routed() && http.is_some() {
        service.set("ingress.default_url", false);
    }
    let tcp_ports = named
        .iter()
        .filter(|(_, port)| port.tcp)
        .map(|(name, port)| (name.clone(), port.target));
    let private_names = private.iter().enumerate().map(|(n, port)| {
        (
            if n == 0 {
                "main".into()
            } else {
                format!("p{port}")
            },
            *port,
        )
    });
    route(
        project,
        service,
        &tcp_ports.chain(private_names).collect::<Vec<_>>(),
    );
    // The default check connects to the first port, which would block the deploy if that port is a wrong guess.
    let is_image_default = known_images::lookup(service).0.first().copied() == first
        && !command::is_overridden(service);
    let has_check =
        service.fields.contains_key("health") || service.commands.contains_key("health.command");
    let routed = service.routing.port.filter(|_| service.is_public);
    let is_certain = match routed {
        Some(_) => first == routed,
        None if named.is_empty() => is_image_default,
        None => named.len() == 1 || http.is_some(),
    };
    if let Some(port) = routed.filter(|_| first != routed) {
        // Otherwise PORT would name a port that the URL does not lead to.
        service
            .env
            .entry("PORT".into())
            .or_insert_with(|| port.to_string());
    }
    if !private.is_empty() {
        let severity = if known_images::is_backend(service) {
            Severity::Detail
        } else {
            Severity::Differs
        };
        project.note(
            severity,
            &node,
            "it runs in a private network, so it can use TCP and DNS, but not other UDP or ping; the names of services always answer ping",
        );
    }
    if first.is_some() {
        // An application that reads PORT may then choose another of its ports than under Compose.
        let is_ambiguous = named.len() + private.len() > 1 && !service.env.contains_key("PORT");
        project.note(
            if is_ambiguous {
                Severity::Differs
            } else {
                Severity::Detail
            },
            &node,
            "it also gets PORT_NAME for each port, and PORT unless the file or the image sets that",
        );
    }
    // The port of a shared network may belong to a service that starts only after this one is ready.
    if first.is_some() && !has_check && (!is_certain || shared_network::is_owner(project, &node)) {
        service.set("health", "none");
    }
}

/// Handles a job, and a container on the host's network or without one.
fn convert_without_network(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    for ports in [node.get("ports"), node.get("expose")]
        .into_iter()
        .filter(Node::exists)
    {
        let severity = if service.is_job() {
            Severity::Differs
        } else {
            Severity::Detail
        };
        project.report_as(
            severity,
            &ports,
            "skipped, because a job or a container without its own network has no ports",
        );
    }
    match service
        .routing
        .port
        .filter(|_| !service.is_job() && node.get("network_mode").accept(&["host"]))
    {
        Some(port) if service.is_routed() => {
            service.set("port", port);
            route(project, service, &[("http".into(), port)]);
        }
        _ if service.is_routed() => project.note(
            Severity::Breaks,
            &node,
            "it has no ports, so no domain leads to it",
        ),
        _ => {}
    }
}

/// Returns the ports for `expose`, which moves the service to a private network. The routed port comes first.
fn private_ports(
    project: &mut Project<'_>,
    service: &Service<'_>,
    port_variable: Option<u16>,
    is_unpublished: bool,
) -> Vec<u16> {
    let needs_route = service.is_routed() && service.routing.port.is_none() && is_unpublished;
    let mut ports: Vec<u16> = service
        .routing
        .port
        .or(port_variable.filter(|_| needs_route))
        .into_iter()
        .chain(service.routing.other_ports.values().copied())
        .collect();
    for item in service.node.get("expose").items() {
        if item
            .peek()
            .as_str()
            .is_some_and(|text| text.ends_with("/udp"))
        {
            project.report_as(Severity::Breaks, &item, "services cannot reach each other over UDP; publish the port, and use the node's address");
        }
        ports.extend(
            item.read(|text| range(text.trim_end_matches("/tcp")))
                .into_iter()
                .flatten(),
        );
    }
    if needs_route || (is_unpublished && known_images::is_backend(service)) {
        ports.extend(known_images::lookup(service).0);
    }
    if needs_route && ports.is_empty() {
        ports.extend(
            service
                .image_ports
                .first()
                .copied()
                .or_else(|| checked_port(service)),
        );
    }
    if needs_route && ports.is_empty() && service.is_public {
        project.warn(&service.node, "the template names no port, so its URL leads to port 80; if that is wrong, list the port in `expose`");
        ports.push(80);
    }
    let mut seen = std::collections::BTreeSet::from([0]);
    ports.retain(|port| seen.insert(*port));
    ports
}

/// Returns the local port that the health check connects to.
fn checked_port(service: &Service<'_>) -> Option<u16> {
    let check = service.commands.get("health.command")?.join(" ");
    let rest = ["localhost:", "127.0.0.1:"]
        .into_iter()
        .find_map(|host| Some(check.split_once(host)?.1))?;
    rest.split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}

/// Parses `80` or `8000-8005`.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
        .filter(|range| *range.start() > 0 && (1..=PORTS_MAX).contains(&range.len()))
}

fn read_published(project: &mut Project<'_>, list: &Node<'_>) -> Vec<Published> {
    let mut ports: Vec<Published> = Vec::new();
    for item in list.items() {
        let parsed = if item.peek().is_object() {
            let text = |key: &str| item.get(key).text().unwrap_or_default();
            // These keys describe a port, or concern Swarm's routing mesh.
            ["name", "app_protocol", "mode"]
                .into_iter()
                .for_each(|key| item.get(key).mark_used());
            parse(&format!(
                "{}:{}:{}/{}",
                text("host_ip"),
                text("published"),
                text("target"),
                text("protocol")
            ))
        } else {
            item.read(parse)
        };
        let Some(parsed) = parsed.filter(|parsed| ports.len() + parsed.len() <= PORTS_MAX) else {
            project.report_as(Severity::Breaks, &item, format!("skipped, because it is not a valid port mapping or exceeds the limit of {PORTS_MAX} ports"));
            continue;
        };
        for port in parsed {
            let shares_host_port =
                |other: &Published| port.host.is_some() && other.host == port.host;
            match ports.iter_mut().find(|other| {
                shares_host_port(other) || (other.target == port.target && other.tcp == port.tcp)
            }) {
                Some(same)
                    if (same.target, same.host, same.address)
                        == (port.target, port.host, port.address) =>
                {
                    same.tcp = same.tcp || port.tcp;
                    same.udp = same.udp || port.udp;
                }
                Some(_) => project.report(
                    &item,
                    "skipped, because its host port or container port is already published",
                ),
                None => ports.push(port),
            }
        }
    }
    ports
}

/// Parses `[[ADDRESS:]HOST:]TARGET[/PROTOCOL]`, where the ports can be ranges.
fn parse(text: &str) -> Option<Vec<Published>> {
    let (mapping, protocol) = text.split_once('/').unwrap_or((text, ""));
    let udp = protocol.eq_ignore_ascii_case("udp");
    let mut parts = mapping.rsplitn(3, ':');
    let targets = range(parts.next()?)
        .filter(|_| udp || protocol.is_empty() || protocol.eq_ignore_ascii_case("tcp"))?;
    let mut hosts = match parts.next() {
        None | Some("" | "0") => None,
        Some(hosts) => {
            Some(range(hosts).filter(|hosts| targets.len() == 1 || hosts.len() == targets.len())?)
        }
    };
    let address = match parts.next().unwrap_or("").trim_matches(['[', ']']) {
        "" => None,
        address => Some(address.parse::<IpAddr>().ok()?),
    };
    Some(
        targets
            .map(|target| Published {
                target,
                host: hosts.as_mut().and_then(Iterator::next),
                address: address.filter(|address| !address.is_unspecified()),
                has_address: address.is_some(),
                tcp: !udp,
                udp,
            })
            .collect(),
    )
}

/// Moves the ports of a database to the loopback address, unless the file names an address. Files that were written for a
/// laptop publish them for local tools.
fn keep_databases_local(
    project: &mut Project<'_>,
    service: &Service<'_>,
    published: &mut [Published],
) {
    let is_database = known_images::is_database(service);
    for port in published {
        // A port without a host port is closed anyway, but could get the default URL. A routed one is meant to have a URL.
        let is_routed = port.host.is_none() && service.is_routed();
        if port.has_address || is_routed || !(is_database || DATABASE_PORTS.contains(&port.target))
        {
            continue;
        }
        port.address = Some(Ipv4Addr::LOCALHOST.into());
        let target = port.target;
        let host = port.host.unwrap_or(target);
        let protocol = if port.tcp { "" } else { "/udp" };
        let why = format!(
            "database port {host} is not open to other hosts; to open it, write \"0.0.0.0:{host}:{target}{protocol}\""
        );
        project.warn(&service.node.get("ports"), why);
    }
}

/// Sets `container.bind`. It applies to all host ports, so other ports with an address of their own become private.
fn restrict_addresses(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    published: &mut Vec<Published>,
    private: &mut Vec<u16>,
) {
    let address = published.first().and_then(|port| port.address);
    if published.iter().all(|port| port.address == address) {
        return service.set_some("container.bind", address.map(|address| address.to_string()));
    }
    for port in published.extract_if(.., |port| port.address.is_some()) {
        let why = format!(
            "{} is not published, because all host ports share one address; use `optimus port-forward`",
            port.target
        );
        project.warn(&service.node.get("ports"), why);
        private.extend(port.tcp.then_some(port.target));
    }
}

fn write(
    project: &mut Project<'_>,
    service: &mut Service<'_>,
    published: &[(String, &Published)],
    private: &[u16],
) {
    let mut host_ports = Vec::new();
    // A server with its own TLS needs the standard ports, unless the ingress takes over its routes.
    let replaces_ingress =
        !project.has_domains && published.iter().any(|(_, port)| port.host == Some(443));
    if replaces_ingress {
        service.set("ingress.default_url", false);
        project.warn(
            &service.node.get("ports"),
            "ports 80 and 443 are not free on a node whose ingress serves a domain; `optimus plan` shows whether a node is left",
        );
    }
    for (
        name,
        Published {
            target,
            host,
            tcp,
            udp,
            ..
        },
    ) in published
    {
        let inner = if *udp {
            json!(format!("{target}/{}", if *tcp { "tcp+udp" } else { "udp" }))
        } else {
            json!(target)
        };
        service.set(&format!("container.ports.{name}"), inner);
        let taken = host.filter(|host| *tcp && !replaces_ingress && INGRESS_PORTS.contains(host));
        if let Some(host) = taken {
            let why = format!(
                "host port {host} belongs to the ingress, so {target} gets a free host port; set `domain` in `x-optimus` to serve it"
            );
            project.warn(&service.node.get("ports"), why);
        }
        host_ports.push((
            name.clone(),
            host.filter(|_| taken.is_none())
                .map_or(json!("auto"), Value::from),
        ));
    }
    match host_ports.as_slice() {
        [(name, port)] if name != "http" => service.set(&format!("ports.{name}"), port.clone()),
        _ => set_ports(&mut service.fields, host_ports),
    }
    match private {
        [] => {}
        [one] => service.set("expose", *one),
        several => service.set("expose", several),
    }
}

/// Routes the service's domains or default URL to one of its TCP ports, given with their names.
fn route(project: &mut Project<'_>, service: &mut Service<'_>, ports: &[(String, u16)]) {
    if !service.is_routed() {
        return;
    }
    let is_wanted =
        |(_, port): &&(String, u16)| service.routing.port.is_none_or(|wanted| wanted == *port);
    let Some((name, port)) = ports.iter().find(is_wanted) else {
        let why =
            "its domain is not routed, because the port is unknown; list the port in `expose`";
        let stated = service.node.get(extension::KEY).get("domain");
        return if stated.exists() {
            project.refuse(&stated, why)
        } else {
            project.note(Severity::Breaks, &service.node, why)
        };
    };
    if service.routing.port.is_none() && ports.len() > 1 {
        project.warn(
            &service.node,
            format!("it has several ports, and its domains lead to port {port}"),
        );
    }
    service.set("ingress.port", name.as_str());
    if !service.routing.domains.is_empty() {
        service.set("domain", service.routing.domains.clone());
        for (domain, wanted) in std::mem::take(&mut service.routing.other_ports) {
            match ports.iter().find(|(_, port)| *port == wanted) {
                _ if !service.routing.domains.contains(&domain) => {}
                Some((name, _)) => field_mut(&mut service.fields, "ingress.ports")[&domain] = json!(name),
                None => project.refuse(&service.node.get("labels"), format!("{domain} leads to port {wanted}, which the ingress cannot reach; list it in `ports`")),
            }
        }
        service.set("ingress.default_url", false);
        service.set_some(
            "ingress.strip_prefix",
            service.routing.strip_prefix.then_some(true),
        );
    }
}
