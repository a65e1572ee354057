//! Parses `domain`, `expose`, `allow_from`, `publish` and `ingress`.

use std::collections::BTreeMap;

use super::{AccessGrant, ExposedPort, IngressPolicy, NetworkSpec, RateLimit, Route};
use crate::ids::Name;
use crate::spec::error::{parse, printable};
use crate::spec::node::{Entry, Node, Value};
use crate::spec::read::{Fields, SpecReader};
use crate::spec::types::Port;
use crate::spec::values::name_hint;
use crate::time::Span;

/// The name of the first exposed port, unless a table names it.
const MAIN_PORT_NAME: &str = "main";

impl SpecReader<'_> {
    pub(in crate::spec) fn network(&mut self, f: &Fields<'_>, host_ports: &[Port]) -> NetworkSpec {
        let expose = f
            .get("expose")
            .map(|node| self.expose(node))
            .unwrap_or_default();
        let first_port = host_ports
            .first()
            .map(|port| &port.name)
            .or(expose.first().map(|port| &port.name));
        let network = NetworkSpec {
            publish: f
                .get("publish")
                .map(|node| self.publish(node, first_port))
                .unwrap_or_default(),
            allow_from: f
                .get("allow_from")
                .map(|node| self.one_or_many("allow_from", node, parse_grant))
                .unwrap_or_default(),
            domains: f
                .get("domain")
                .map(|node| self.one_or_many("domain", node, parse_route))
                .unwrap_or_default(),
            ingress: f
                .get("ingress")
                .map(|node| self.ingress(node))
                .unwrap_or_default(),
            open_ports: f
                .get("open_ports")
                .and_then(|node| self.flag("open_ports", node)),
            all_ports: f
                .get("all_ports")
                .and_then(|node| self.flag("all_ports", node))
                == Some(true),
            aliases: f
                .get("aliases")
                .map(|node| self.one_or_many("aliases", node, |name| Ok(name.to_ascii_lowercase())))
                .unwrap_or_default(),
            expose,
        };
        let is_domain = |text: &String| {
            network
                .domains
                .iter()
                .any(|route| route.to_string() == *text)
        };
        if let Some(node) = f.get("ingress")
            && let Some(unknown) = network.ingress.ports.keys().find(|text| !is_domain(text))
        {
            let message = format!(
                "`ingress.ports`: `{}` is not an entry of `domain`",
                printable(unknown)
            );
            self.error(&node.span, Some("ingress"), message);
        }
        network
    }

    /// Parses a table of port names by domain.
    fn domain_ports(&mut self, node: &Node) -> BTreeMap<String, Name> {
        let mut ports = BTreeMap::new();
        for (domain, port) in self.string_table("ports", node) {
            match parse::<Name>(&port) {
                Ok(name) => _ = ports.insert(domain.trim_end_matches('/').to_owned(), name),
                Err(error) => {
                    let message = format!("`ingress.ports`: invalid port name: {error}");
                    self.error(&node.span, Some("ports"), message).hint =
                        Some("name the ports, as in `expose = { api = 9000 }`".into());
                }
            }
        }
        ports
    }

    /// Parses a string or a list of strings.
    fn one_or_many<T>(
        &mut self,
        key: &str,
        node: &Node,
        parse_item: fn(&str) -> Result<T, Invalid>,
    ) -> Vec<T> {
        let label = self.label(key);
        let items = match &node.value {
            Value::List(items) => items.as_slice(),
            _ => std::slice::from_ref(node),
        };
        let mut found = Vec::new();
        for item in items {
            let Value::Text(text) = &item.value else {
                self.error(
                    &item.span,
                    Some(key),
                    format!(
                        "`{label}` must be a string or a list of strings, not {}",
                        item.value.kind()
                    ),
                );
                continue;
            };
            match parse_item(text) {
                Ok(value) => found.push(value),
                Err(Invalid { message, hint }) => {
                    self.error(&item.span, Some(key), format!("`{label}`: {message}"))
                        .hint = hint
                }
            }
        }
        found
    }

    fn port_number(&mut self, key: &str, node: &Node) -> Option<u16> {
        self.integer(key, node, 1, i64::from(u16::MAX))
            .map(|number| number as u16)
    }

    /// Parses a table of port numbers by port name.
    fn port_table(&mut self, key: &str, entries: &[Entry]) -> Vec<(Name, u16)> {
        let read = |r: &mut Self, entry: &Entry| match parse::<Name>(&entry.key) {
            Ok(name) => Some((name, r.port_number(&entry.key, &entry.node)?)),
            Err(error) => {
                r.error(
                    &entry.key_span,
                    Some(&entry.key),
                    format!("invalid port name: {error}"),
                )
                .hint = name_hint(&entry.key);
                None
            }
        };
        self.within(key, |r| {
            entries.iter().filter_map(|entry| read(r, entry)).collect()
        })
    }

    fn expose(&mut self, node: &Node) -> Vec<ExposedPort> {
        let items = match &node.value {
            Value::Table(entries) => {
                return self
                    .port_table("expose", entries)
                    .into_iter()
                    .map(|(name, port)| ExposedPort { name, port })
                    .collect();
            }
            Value::List(items) => items.as_slice(),
            _ => std::slice::from_ref(node),
        };
        let read = |(at, item): (usize, &Node)| {
            let port = self.port_number("expose", item)?;
            let name = if at == 0 {
                MAIN_PORT_NAME.to_owned()
            } else {
                format!("p{port}")
            };
            Some(ExposedPort {
                name: name.parse().ok()?,
                port,
            })
        };
        items.iter().enumerate().filter_map(read).collect()
    }

    fn publish(&mut self, node: &Node, first_port: Option<&Name>) -> BTreeMap<Name, u16> {
        if let Value::Table(entries) = &node.value {
            return self.port_table("publish", entries).into_iter().collect();
        }
        let Some(number) = self.port_number("publish", node) else {
            return BTreeMap::new();
        };
        if first_port.is_none() {
            self.error(
                &node.span,
                Some("publish"),
                "`publish` needs a port to forward to, but the workload has none",
            )
            .hint = Some("add `expose` with the port that the program listens on".into());
        }
        first_port
            .map(|name| (name.clone(), number))
            .into_iter()
            .collect()
    }

    fn ingress(&mut self, node: &Node) -> IngressPolicy {
        let default = IngressPolicy::default();
        if let Value::Bool(default_url) = node.value {
            return IngressPolicy {
                default_url,
                ..default
            };
        }
        let Some(f) = self.nested("ingress", Some(node)) else {
            return default;
        };
        self.within("ingress", |r| {
            let mut flag = |key: &str, default: bool| {
                f.get(key).and_then(|n| r.flag(key, n)).unwrap_or(default)
            };
            IngressPolicy {
                default_url: flag("default_url", default.default_url),
                sticky: flag("sticky", default.sticky),
                strip_prefix: flag("strip_prefix", default.strip_prefix),
                access_log: flag("access_log", default.access_log),
                compress: flag("compress", default.compress),
                redirect_from: f
                    .get("redirect_from")
                    .map(|n| r.one_or_many("redirect_from", n, parse_route))
                    .unwrap_or_default(),
                headers: f
                    .get("headers")
                    .map(|n| r.string_table("headers", n))
                    .unwrap_or_default(),
                uploads: f
                    .get("uploads")
                    .map(|n| r.string_table("uploads", n))
                    .unwrap_or_default(),
                error_page: f
                    .get("error_page")
                    .and_then(|n| r.html_page("error_page", n)),
                maintenance_page: f
                    .get("maintenance_page")
                    .and_then(|n| r.html_page("maintenance_page", n)),
                port: f.get("port").and_then(|n| r.name("port", n)),
                ports: f
                    .get("ports")
                    .map(|n| r.domain_ports(n))
                    .unwrap_or_default(),
                timeout: f
                    .get("timeout")
                    .and_then(|n| r.span("timeout", n))
                    .unwrap_or(default.timeout),
                hold: f
                    .get("hold")
                    .and_then(|n| r.span("hold", n))
                    .unwrap_or(default.hold),
                auth: f
                    .get("auth")
                    .and_then(|n| r.word("auth", n))
                    .unwrap_or_default(),
                basic_auth: f.get("basic_auth").and_then(|n| r.text("basic_auth", n)),
                auth_exempt: f
                    .get("auth_exempt")
                    .map(|n| r.one_or_many("auth_exempt", n, |text| Ok(text.to_owned())))
                    .unwrap_or_default(),
                max_body: f.get("max_body").and_then(|n| r.size("max_body", n)),
                rate_limit: f
                    .get("rate_limit")
                    .and_then(|n| r.rate_limit("rate_limit", n)),
                path_limits: f
                    .get("path_limits")
                    .map(|n| r.path_limits(n))
                    .unwrap_or_default(),
                deny: f
                    .get("deny")
                    .map(|n| r.one_or_many("deny", n, |text| parse(text).map_err(Invalid::new)))
                    .unwrap_or_default(),
                allow: f
                    .get("allow")
                    .map(|n| r.one_or_many("allow", n, |text| parse(text).map_err(Invalid::new)))
                    .unwrap_or_default(),
            }
        })
    }

    fn path_limits(&mut self, node: &Node) -> BTreeMap<String, RateLimit> {
        let entries = self.table("path_limits", node).unwrap_or_default();
        let limits = entries.iter().filter_map(|entry| {
            Some((
                entry.key.clone(),
                self.rate_limit("path_limits", &entry.node)?,
            ))
        });
        limits.collect()
    }

    fn rate_limit(&mut self, key: &str, node: &Node) -> Option<RateLimit> {
        let limit = if let Value::Text(text) = &node.value {
            parse_rate_limit(text)
        } else {
            None
        };
        if limit.is_none() {
            self.error(
                &node.span,
                Some(key),
                format!("`ingress.{key}` must be a number of requests per period"),
            )
            .hint = Some("for example \"100/s\", \"600/m\" or \"20/10s\"".into());
        }
        limit
    }
}

/// The reason why a string is invalid, and how to fix it.
struct Invalid {
    message: String,
    hint: Option<String>,
}

impl Invalid {
    fn new(message: String) -> Self {
        Invalid {
            message,
            hint: None,
        }
    }
}

fn parse_route(text: &str) -> Result<Route, Invalid> {
    text.parse().map_err(|message| Invalid {
        message,
        hint: Route::suggest(text).map(|route| format!("write \"{route}\"")),
    })
}

fn parse_grant(text: &str) -> Result<AccessGrant, Invalid> {
    let mut names = text.splitn(3, '/').map(str::parse::<Name>);
    match (
        names.next(),
        names.next().transpose(),
        names.next().transpose(),
    ) {
        (Some(Ok(project)), Ok(environment), Ok(workload)) => Ok(AccessGrant {
            project,
            environment,
            workload,
        }),
        _ => Err(Invalid {
            message: format!(
                "`{}` is not a project, an environment or a workload",
                printable(text)
            ),
            hint: Some("write PROJECT, PROJECT/ENVIRONMENT or PROJECT/ENVIRONMENT/WORKLOAD".into()),
        }),
    }
}

fn parse_rate_limit(text: &str) -> Option<RateLimit> {
    let (requests, period) = text.split_once('/')?;
    let per = match period.trim() {
        "s" | "second" => Span::secs(1),
        "m" | "min" | "minute" => Span::secs(60),
        "h" | "hour" => Span::secs(3600),
        duration => duration.parse().ok()?,
    };
    Some(RateLimit {
        requests: requests.trim().parse().ok()?,
        per,
    })
}
