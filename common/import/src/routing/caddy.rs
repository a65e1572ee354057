//! Reads the sites of caddy-docker-proxy's labels.

use std::collections::BTreeMap;

use super::{
    Guard, GuardKind, Label, NO_SETTING, NOT_A_HOST, Router, Routing, hosts, is_routing_label,
};

/// Removes the prefix that orders a directive and the suffix that isolates it, as in `0_header_1`.
fn directive(part: &str) -> &str {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let part = part
        .split_once('_')
        .filter(|(order, _)| is_number(order))
        .map_or(part, |(_, rest)| rest);
    part.rsplit_once('_')
        .filter(|(_, index)| is_number(index))
        .map_or(part, |(rest, _)| rest)
}

/// Returns the port of `{{upstreams PORT}}`.
fn upstream_port(value: &str) -> Option<&str> {
    let call = value.trim().strip_prefix("{{")?.strip_suffix("}}")?;
    match call.trim().strip_prefix("upstreams")?.trim() {
        "" | "http" => Some("80"),
        port => Some(port.trim_start_matches("http ")),
    }
}

/// Returns a service's sites. Ports and the labels that have no effect are recorded in `routing`.
pub(super) fn routers(labels: &[Label], routing: &mut Routing) -> Vec<Router> {
    let mut sites: BTreeMap<&str, Router> = BTreeMap::new();
    for (key, value) in labels
        .iter()
        .filter(|(key, _)| key.starts_with("caddy") && is_routing_label(key))
    {
        let mut parts = key.split('.');
        let site = sites.entry(parts.next().unwrap_or(key)).or_default();
        let path: Vec<&str> = parts.map(directive).collect();
        let path = match path[..] {
            // A block for all paths changes nothing.
            ["handle" | "handle_path" | "route"] if matches!(value.trim(), "" | "/*" | "*") => {
                continue;
            }
            ["handle" | "handle_path" | "route", _, ..] => &path[1..],
            _ => &path[..],
        };
        match path {
            [] => {
                let domains = hosts(value);
                routing
                    .lost
                    .extend(domains.is_none().then(|| (key.clone(), NOT_A_HOST)));
                site.domains = domains.clone().unwrap_or_default();
                // A snippet or the global options match no request themselves.
                let is_site = !value.trim().is_empty() && !value.starts_with('(');
                site.hosts = domains.or((!is_site).then(Vec::new));
            }
            ["reverse_proxy"] if upstream_port(value).is_some() => {
                site.port = upstream_port(value).and_then(|port| routing.read_port(key, port));
            }
            [
                "encode" | "log" | "header" | "try_files" | "request_body" | "email",
                ..,
            ]
            | ["tls"]
            | ["tls", "dns" | "resolvers" | "issuer" | "protocols", ..]
            | [
                "reverse_proxy",
                "transport" | "flush_interval" | "header_down",
                ..,
            ] => routing.lost.push((key.clone(), NO_SETTING)),
            ["reverse_proxy", "header_up"] if !value.starts_with('-') => {
                routing.lost.push((key.clone(), NO_SETTING))
            }
            ["basicauth" | "basic_auth", ..] => {
                site.guard = Some(Guard::new(key, GuardKind::Password))
            }
            _ => _ = site.guard.get_or_insert(Guard::new(key, GuardKind::Other)),
        }
    }
    sites.into_values().collect()
}
