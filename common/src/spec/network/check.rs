//! Validation of a workload's network settings.

use super::{ExposedPort, IngressPolicy, NetworkSpec};
use crate::ids::Name;
use crate::spec::check::{PORTS_MAX, Validator};
use crate::spec::container::ContainerNetwork;
use crate::spec::error::printable;
use crate::spec::types::{Driver, Kind, WorkloadSpec};
use crate::time::Span;

const PATH_LIMITS_MAX: usize = 20;
const PATH_LENGTH_MAX: usize = 200;
/// Every request is compared with each rule.
const DENY_RULES_MAX: usize = 200;
/// Maximum number of entries in `domain`, in `allow_from` and in `ingress.allow`.
const ENTRIES_MAX: usize = 100;
/// The ports on which the ingress serves HTTP and HTTPS.
const INGRESS_PORTS: [u16; 2] = [80, 443];
/// Maximum number of requests in one period of a rate limit.
const RATE_LIMIT_MAX: u32 = 1_000_000;

pub(in crate::spec) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    let NetworkSpec {
        expose,
        allow_from,
        domains,
        publish,
        open_ports,
        ingress,
        all_ports,
        aliases,
    } = &spec.network;
    let lists = [
        ("expose", expose.len(), PORTS_MAX),
        ("allow_from", allow_from.len(), ENTRIES_MAX),
        ("domain", domains.len(), ENTRIES_MAX),
        ("publish", publish.len(), PORTS_MAX),
    ];
    if spec.kind == Kind::Job {
        let used = lists
            .into_iter()
            .map(|(field, count, _)| (field, count > 0))
            .chain([
                ("ingress", !ingress.is_default()),
                ("open_ports", open_ports.is_some()),
                ("all_ports", *all_ports),
                ("aliases", !aliases.is_empty()),
            ]);
        for (field, is_used) in used {
            rules.require(!is_used, field, || {
                format!("`{field}` is only valid for a service or a daemon, not for a job")
            });
        }
        return;
    }
    for (field, count, max) in lists {
        rules.require(count <= max, field, || {
            format!("`{field}` has {count} entries; at most {max} are allowed")
        });
    }
    let has_own_network = spec.container().is_some_and(|container| {
        !matches!(
            container.network,
            ContainerNetwork::Host | ContainerNetwork::None | ContainerNetwork::Service(_)
        )
    });
    rules.require(!all_ports || has_own_network, "all_ports", || {
        "`all_ports` needs a container with its own network".into()
    });
    rules.each("aliases", aliases, "a host name", |name| {
        super::is_host_name(name) && !name.contains(|c: char| c.is_ascii_uppercase())
    });
    for (field, is_used) in [
        ("domain", !domains.is_empty()),
        ("allow_from", !allow_from.is_empty() && !all_ports),
        ("aliases", !aliases.is_empty() && !all_ports),
    ] {
        rules.require(!is_used || spec.has_ports(), field, || {
            format!("`{field}` needs a port, but the workload has none; add `port` or `expose`")
        });
    }
    for (at, route) in domains.iter().enumerate().take(ENTRIES_MAX) {
        if let Err(why) = route.validate() {
            rules.require_entry(false, "domain", &at.to_string(), || {
                format!("`domain`: {why}")
            });
        } else {
            rules.require_entry(
                !domains[..at].contains(route),
                "domain",
                &at.to_string(),
                || format!("domain `{route}` is listed twice"),
            );
        }
    }
    for (at, grant) in allow_from.iter().enumerate().take(ENTRIES_MAX) {
        rules.require_entry(
            grant.workload.is_none() || grant.environment.is_some(),
            "allow_from",
            &at.to_string(),
            || {
                "an entry of `allow_from` that names a workload must also name its environment"
                    .into()
            },
        );
    }
    super::auth::check(rules, ingress);
    super::site::check(rules, &spec.network);
    super::uploads::check(rules, spec);
    check_exposed(rules, spec);
    check_published(rules, spec);
    check_policy(rules, spec);
}

fn check_exposed(rules: &mut Validator, spec: &WorkloadSpec) {
    let expose = &spec.network.expose;
    if let Driver::Container(container) = &spec.driver {
        rules.require(expose.is_empty() || container.network == ContainerNetwork::Bridge, "container.network", || {
            "`container.network` cannot be combined with `expose`, which gives each replica a private network; remove one of them".into()
        });
    }
    for (at, ExposedPort { name, port }) in expose.iter().enumerate().take(PORTS_MAX) {
        let host = spec
            .ports
            .iter()
            .map(|host| (&host.name, spec.listen_port(host)));
        let mut earlier = host.chain(
            expose[..at]
                .iter()
                .map(|other| (&other.name, Some(other.port))),
        );
        let conflict = earlier.find(|(other, number)| *other == name || *number == Some(*port));
        rules.require_entry(*port != 0, "expose", name.as_str(), || {
            "a port must be from 1 to 65535".into()
        });
        rules.require_entry(
            conflict.is_none(),
            "expose",
            name.as_str(),
            || match conflict {
                Some((other, _)) if other != name => {
                    format!("port {port} is assigned to both `{other}` and `{name}`")
                }
                _ => format!("two ports are named `{name}`"),
            },
        );
    }
}

fn check_published(rules: &mut Validator, spec: &WorkloadSpec) {
    let publish = &spec.network.publish;
    for (at, (name, number)) in publish.iter().enumerate().take(PORTS_MAX) {
        let key = name.as_str();
        rules.require_key(
            spec.port_names().any(|port| port == name),
            "publish",
            key,
            || unknown_port("publish", name, spec),
        );
        rules.require_entry(*number != 0, "publish", key, || {
            "a port must be from 1 to 65535".into()
        });
        rules.require_entry(!INGRESS_PORTS.contains(number), "publish", key, || {
            format!("port {number} is reserved for the ingress; use `domain` to receive HTTP and HTTPS requests")
        });
        rules.require_entry(
            !publish.values().take(at).any(|other| other == number),
            "publish",
            key,
            || format!("port {number} is published twice"),
        );
        rules.require_entry(spec.ports.iter().all(|port| port.fixed != Some(*number)), "publish", key, || {
            format!("port {number} cannot be both a fixed host port and a published port; use `expose` instead of the fixed port")
        });
    }
}

fn check_policy(rules: &mut Validator, spec: &WorkloadSpec) {
    let IngressPolicy {
        port,
        ports,
        timeout,
        hold,
        max_body,
        rate_limit,
        path_limits,
        deny,
        allow,
        ..
    } = &spec.network.ingress;
    rules.require(ports.len() <= ENTRIES_MAX, "ingress.ports", || {
        format!("`ingress.ports` can have at most {ENTRIES_MAX} entries")
    });
    for (domain, name) in ports.iter().take(ENTRIES_MAX) {
        if let Err(why) = domain.parse::<super::Route>() {
            rules.require(false, "ingress.ports", || format!("`ingress.ports`: {why}"));
        }
        rules.require(
            spec.port_names().any(|port| port == name),
            "ingress.ports",
            || unknown_port("ingress.ports", name, spec),
        );
    }
    if let Some(name) = port {
        rules.require(
            spec.port_names().any(|port| port == name),
            "ingress.port",
            || unknown_port("ingress.port", name, spec),
        );
    }
    rules.require(
        (Span(100)..=Span::secs(24 * 3600)).contains(timeout),
        "ingress.timeout",
        || "`ingress.timeout` must be from 100ms to 24h".into(),
    );
    rules.require(*hold <= Span::secs(300), "ingress.hold", || {
        "`ingress.hold` must be at most 5m".into()
    });
    rules.require(
        max_body.is_none_or(|size| (1..=1 << 40).contains(&size.0)),
        "ingress.max_body",
        || "`ingress.max_body` must be from 1 byte to 1T; omit it for no limit".into(),
    );
    let limits = rate_limit.iter().map(|limit| ("ingress.rate_limit", limit));
    for (field, limit) in limits.chain(
        path_limits
            .values()
            .map(|limit| ("ingress.path_limits", limit)),
    ) {
        let valid = (1..=RATE_LIMIT_MAX).contains(&limit.requests)
            && (Span::secs(1)..=Span::secs(3600)).contains(&limit.per);
        rules.require(valid, field, || {
            format!("`{field}` must allow 1 to {RATE_LIMIT_MAX} requests in a period of 1s to 1h")
        });
    }
    for (field, count, most) in [
        ("ingress.path_limits", path_limits.len(), PATH_LIMITS_MAX),
        ("ingress.deny", deny.len(), DENY_RULES_MAX),
    ] {
        rules.require(count <= most, field, || {
            format!("`{field}` has {count} entries; at most {most} are allowed")
        });
    }
    for path in path_limits.keys().take(PATH_LIMITS_MAX) {
        rules.require(path.len() <= PATH_LENGTH_MAX && super::is_unambiguous(path), "ingress.path_limits", || {
            format!("`ingress.path_limits`: `{}` is not a path prefix such as /search; `ingress.rate_limit` covers the whole site", printable(path))
        });
    }
    rules.require(allow.len() <= ENTRIES_MAX, "ingress.allow", || {
        format!(
            "`ingress.allow` has {} entries; at most {ENTRIES_MAX} are allowed",
            allow.len()
        )
    });
}

fn unknown_port(field: &str, name: &Name, spec: &WorkloadSpec) -> String {
    let names: Vec<String> = spec.port_names().map(|name| format!("`{name}`")).collect();
    let known = if names.is_empty() {
        "the workload has no ports".to_owned()
    } else {
        format!("defined ports: {}", names.join(", "))
    };
    format!("`{field}`: unknown port `{name}`; {known}")
}
