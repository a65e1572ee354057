//! Reads the routers of Traefik's labels, and the middlewares that they use.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::cidr::Cidr;

use super::{Guard, GuardKind, Label, NO_SETTING, NOT_A_HOST, Router, Routing, hosts};

/// The middlewares that decide neither who is admitted nor which paths are reached.
const HARMLESS: [&str; 10] = [
    "buffering",
    "circuitbreaker",
    "compress",
    "contenttype",
    "errors",
    "grpcweb",
    "headers",
    "inflightreq",
    "ratelimit",
    "retry",
];
/// The usual names of the entry points on ports 80 and 443. Any other may listen on a private address.
const PUBLIC_ENTRY_POINTS: [&str; 9] = [
    "http",
    "https",
    "web",
    "websecure",
    "web-secure",
    "web_secure",
    "web-secured",
    "insecure",
    "secure",
];
/// Maximum number of middlewares of one router, including those of its chains.
const MIDDLEWARES_MAX: usize = 100;
const MIDDLEWARE_PREFIX: &str = "traefik.http.middlewares.";

fn names(list: &str) -> impl Iterator<Item = String> {
    list.split(',')
        .map(|name| name.trim().to_lowercase())
        .filter(|name| !name.is_empty())
}

/// Removes the provider from the name of an object that labels define.
fn local_name(name: &str) -> &str {
    name.trim_end_matches("@docker").trim_end_matches("@swarm")
}

/// Returns a service's routers. Ports and the labels that have no effect are recorded in `routing`.
pub(super) fn routers(labels: &[Label], shared: &[Label], routing: &mut Routing) -> Vec<Router> {
    let is_disabled = |(key, value): &Label| {
        key.eq_ignore_ascii_case("traefik.enable") && value.eq_ignore_ascii_case("false")
    };
    if labels.iter().any(is_disabled) {
        return Vec::new();
    }
    let known: BTreeMap<String, &str> = (shared.iter().chain(labels))
        .map(|(key, value)| (key.to_lowercase(), value.as_str()))
        .collect();
    let mut routers: BTreeMap<String, Router> = BTreeMap::new();
    let mut ports = BTreeMap::new();
    // These apply to every router of the service.
    let mut common_guard = None;
    let mut common_middlewares = Vec::new();
    for (key, value) in labels {
        let lower = key.to_lowercase();
        match lower.split('.').collect::<Vec<_>>()[..] {
            ["traefik", "http", "routers", name, ref setting @ ..] => {
                read_setting(
                    routers.entry(name.to_owned()).or_default(),
                    key,
                    setting,
                    value,
                    &known,
                    routing,
                );
            }
            ["traefik", .., "frontend", "rule"] => {
                let domains = value.strip_prefix("Host:").and_then(hosts);
                routing
                    .lost
                    .extend(domains.is_none().then(|| (key.clone(), NOT_A_HOST)));
                let router = routers.entry(lower.clone()).or_default();
                router.domains = domains.clone().unwrap_or_default();
                router.hosts = domains;
            }
            [
                "traefik",
                "http",
                "services",
                name,
                "loadbalancer",
                "server",
                "port",
            ]
            | ["traefik", name @ "port"] => {
                ports.extend(
                    routing
                        .read_port(key, value)
                        .map(|port| (name.to_owned(), port)),
                );
            }
            // Coolify attaches the middlewares that a service defines, without any label of a router.
            ["traefik", "http", "middlewares", name, ..] if !is_referenced(name, &known) => {
                common_middlewares.push((key, name.to_owned()))
            }
            ["coolify", "traefik", "middlewares"] => {
                common_middlewares.extend(names(value).map(|name| (key, name)))
            }
            ["traefik", "enable"]
            | ["traefik", "docker" | "swarm", "network"]
            | ["traefik", "http", "middlewares", ..] => {}
            ["traefik", "tcp" | "udp", ..] => routing.lost.push((
                key.clone(),
                "only HTTP routes are converted; use `publish` for a TCP port",
            )),
            ["traefik", "http", "services", _, "loadbalancer", ..]
            | [
                "traefik",
                "backend" | "protocol" | "weight" | "docker" | "swarm",
                ..,
            ]
            | ["traefik", "frontend", "passhostheader" | "priority"] => {
                routing.lost.push((key.clone(), NO_SETTING))
            }
            ["traefik", ..] => _ = common_guard.get_or_insert(Guard::new(key, GuardKind::Other)),
            _ => {}
        }
    }
    if routers.is_empty() && (common_guard.is_some() || !common_middlewares.is_empty()) {
        // The service's domain comes from a template or from `x-optimus`.
        routers.insert(String::new(), Router::default());
    }
    for (name, router) in &mut routers {
        let setting = |key: &str| known.get(&format!("traefik.http.routers.{name}.{key}"));
        for (label, middleware) in &common_middlewares {
            add_middlewares(router, label, middleware, &known, &mut Routing::default());
        }
        add_entry_points(router, setting("entrypoints").copied(), &known);
        router.guard = router.guard.take().or(common_guard.clone());
        let service = setting("service").map(|service| service.to_lowercase());
        router.port = ports
            .get(service.as_deref().map_or(name.as_str(), local_name))
            .copied();
        // A service of another provider, such as `api@internal`, is not this container.
        let is_foreign = service.is_some_and(|service| local_name(&service).contains('@'));
        if is_foreign
            || (router.port.is_none() && ports.values().collect::<BTreeSet<_>>().len() > 1)
        {
            let label = format!("traefik.http.routers.{name}.service");
            routing.lost.push((
                label.clone(),
                "the router names none of this container's ports, so its domain is not routed",
            ));
            router.domains.clear();
            router
                .condition
                .get_or_insert(Guard::new(&label, GuardKind::Other));
        }
    }
    routers.into_values().collect()
}

fn read_setting(
    router: &mut Router,
    label: &str,
    setting: &[&str],
    value: &str,
    known: &BTreeMap<String, &str>,
    routing: &mut Routing,
) {
    match setting {
        ["rule"] => {
            let domains = traefik_rule(value);
            if domains.is_none() {
                routing.lost.push((label.to_owned(), NOT_A_HOST));
                router.condition =
                    has_condition(value).then(|| Guard::new(label, GuardKind::Other));
            }
            router.hosts = rule_hosts(value);
            router.domains = domains.unwrap_or_default();
        }
        ["middlewares"] => add_middlewares(router, label, value, known, routing),
        // The ingress obtains certificates and redirects to HTTPS.
        ["service" | "tls"] | ["tls", "certresolver"] => {}
        ["entrypoints"]
            if names(value).any(|name| PUBLIC_ENTRY_POINTS.contains(&name.as_str())) => {}
        ["tls", "options"] if value == "default" => {}
        ["priority" | "rulesyntax"] | ["observability", ..] => {
            routing.lost.push((label.to_owned(), NO_SETTING))
        }
        ["tls", domains, ..] if domains.starts_with("domains") => {
            routing.lost.push((label.to_owned(), NO_SETTING))
        }
        _ => {
            _ = router
                .guard
                .get_or_insert(Guard::new(label, GuardKind::Other))
        }
    }
}

/// Applies the flags with which Traefik protects the router's entry points. A router that names none uses all.
fn add_entry_points(router: &mut Router, used: Option<&str>, known: &BTreeMap<String, &str>) {
    let is_used = |name: &str| used.is_none_or(|list| names(list).any(|own| own == name));
    for (flag, value) in known {
        match flag.split('.').collect::<Vec<_>>()[..] {
            ["--entrypoints", name, "http", "middlewares"] if is_used(name) => {
                add_middlewares(router, flag, value, known, &mut Routing::default())
            }
            ["--entrypoints", name, "http", "tls", "options"]
                if is_used(name) && *value != "default" =>
            {
                router
                    .guard
                    .get_or_insert(Guard::new(flag, GuardKind::Other));
            }
            _ => {}
        }
    }
}

fn is_referenced(middleware: &str, known: &BTreeMap<String, &str>) -> bool {
    let lists = known
        .iter()
        .filter(|(key, _)| key.ends_with(".middlewares"));
    lists
        .flat_map(|(_, list)| names(list))
        .any(|name| local_name(&name) == middleware)
}

/// Applies the middlewares in `list`, which is the value of `label`.
fn add_middlewares(
    router: &mut Router,
    label: &str,
    list: &str,
    known: &BTreeMap<String, &str>,
    routing: &mut Routing,
) {
    let mut pending: Vec<String> = names(list).collect();
    let mut guard = None;
    for _ in 0..MIDDLEWARES_MAX {
        let Some(name) = pending.pop() else { break };
        let prefix = format!("{MIDDLEWARE_PREFIX}{}.", local_name(&name));
        let settings = known
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(&prefix)?, *value)));
        let mut settings = settings.peekable();
        if settings.peek().is_none() {
            guard.get_or_insert(GuardKind::Other);
        }
        for (setting, value) in settings {
            match setting.split('.').collect::<Vec<_>>()[..] {
                ["stripprefix", ..] => routing.strip_prefix = true,
                ["redirectscheme", ..] | ["ipallowlist" | "ipwhitelist", "rejectstatuscode"] => {}
                ["chain", "middlewares"] => pending.extend(names(value)),
                ["ipallowlist" | "ipwhitelist", "sourcerange"] => {
                    let networks: BTreeSet<String> = names(value).collect();
                    let is_valid = !networks.is_empty()
                        && networks.iter().all(|text| text.parse::<Cidr>().is_ok());
                    match is_valid
                        && router
                            .allow
                            .as_ref()
                            .is_none_or(|(_, other)| *other == networks)
                    {
                        true => router.allow = Some((label.to_owned(), networks)),
                        false => _ = guard.get_or_insert(GuardKind::Other),
                    }
                }
                ["basicauth" | "digestauth", ..] => guard = Some(GuardKind::Password),
                // An empty value removes a header, which the application may otherwise trust.
                ["headers", "customrequestheaders", ..] if value.is_empty() => {
                    _ = guard.get_or_insert(GuardKind::Other)
                }
                [kind, ..] if HARMLESS.contains(&kind) => routing
                    .lost
                    .push((format!("{prefix}{setting}"), NO_SETTING)),
                _ => _ = guard.get_or_insert(GuardKind::Other),
            }
        }
    }
    let guard = guard.or((!pending.is_empty()).then_some(GuardKind::Other));
    router.guard = router
        .guard
        .take()
        .or(guard.map(|kind| Guard::new(label, kind)));
}

/// Returns whether a rule looks at more than the host and the path, or excludes something.
fn has_condition(rule: &str) -> bool {
    ["!", "ClientIP", "Header", "Method", "Query"]
        .iter()
        .any(|word| rule.contains(word))
}

/// Returns every host that a rule can match, or `None` if an alternative names none.
fn rule_hosts(rule: &str) -> Option<Vec<String>> {
    let mut found = Vec::new();
    for alternative in rule.split("||") {
        let (before, rest) = alternative.split_once("Host(")?;
        if before.contains('!') {
            return None;
        }
        found.extend(hosts(rest.split_once(')')?.0)?);
    }
    Some(found)
}

/// Converts alternatives of `Host(...)`, each with an optional `&& PathPrefix(...)`.
fn traefik_rule(rule: &str) -> Option<Vec<String>> {
    let mut domains = Vec::new();
    for alternative in rule.split("||") {
        let alternative = alternative.trim();
        let alternative = alternative
            .strip_prefix('(')
            .and_then(|inner| inner.strip_suffix(')'))
            .unwrap_or(alternative);
        let mut names = None;
        let mut prefix = None;
        for matcher in alternative.split("&&") {
            match matcher.trim().strip_suffix(')')?.split_once('(')? {
                ("Host", arguments) if names.is_none() => names = Some(hosts(arguments)?),
                ("PathPrefix", argument) if prefix.is_none() => {
                    prefix = Some(argument.trim_matches(['`', '"', ' ']))
                }
                _ => return None,
            }
        }
        let prefix = prefix.unwrap_or("/");
        if !prefix.starts_with('/')
            || !prefix
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "/._-~".contains(c))
        {
            return None;
        }
        domains.extend(
            names?
                .into_iter()
                .map(|host| format!("{host}{}", prefix.trim_end_matches('/'))),
        );
    }
    Some(domains)
}
