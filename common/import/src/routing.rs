//! Converts the routing labels of Traefik and caddy-docker-proxy to domains.

use std::collections::BTreeSet;

/// The routes that the labels of one service define.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Routing {
    /// Entries for `domain`: a host name with an optional path prefix.
    pub domains: Vec<String>,
    /// The port that receives the requests, if a label names it.
    pub port: Option<u16>,
    /// The value for `ingress.strip_prefix`.
    pub strip_prefix: bool,
    /// The routing labels that were not converted, each with the reason.
    pub lost: Vec<(String, &'static str)>,
}

/// Returns whether [`convert`] handles this label.
pub(crate) fn is_routing_label(key: &str) -> bool {
    let first = key.split('.').next().unwrap_or(key);
    first == "traefik"
        || first == "caddy"
        || first
            .strip_prefix("caddy_")
            .is_some_and(|index| index.parse::<u32>().is_ok())
}

/// Converts the routing labels among `labels`, and skips all others.
pub(crate) fn convert(labels: &[(String, String)]) -> Routing {
    let mut routing = Routing::default();
    let mut labels: Vec<_> = labels
        .iter()
        .filter(|(key, _)| is_routing_label(key))
        .collect();
    if labels
        .iter()
        .any(|(key, value)| key == "traefik.enable" && value == "false")
    {
        labels.retain(|(key, _)| !key.starts_with("traefik"));
    }
    let is_middleware = |name: &str, kind: &str| {
        let prefix = format!(
            "traefik.http.middlewares.{}.{kind}.",
            name.trim().split('@').next().unwrap_or(name)
        )
        .to_lowercase();
        labels
            .iter()
            .any(|(key, _)| key.to_lowercase().starts_with(&prefix))
    };
    for (key, value) in labels.iter().copied() {
        let lower = key.to_lowercase();
        let parts: Vec<&str> = lower.split('.').collect();
        let outcome = match parts[..] {
            ["traefik", "http", "routers", _, "rule"] => routing.add_domains(traefik_rule(value)),
            ["traefik", .., "frontend", "rule"] => {
                routing.add_domains(value.strip_prefix("Host:").and_then(hosts))
            }
            [
                "traefik",
                "http",
                "services",
                _,
                "loadbalancer",
                "server",
                "port",
            ]
            | ["traefik", "port"] => routing.set_port(value),
            ["traefik", "http", "routers", _, "middlewares"] => {
                routing.strip_prefix |= value
                    .split(',')
                    .any(|name| is_middleware(name, "stripprefix"));
                let is_built_in = |name: &str| {
                    is_middleware(name, "stripprefix") || is_middleware(name, "redirectscheme")
                };
                if value.split(',').all(is_built_in) {
                    Ok(())
                } else {
                    Err("middlewares, including any authentication, are not applied")
                }
            }
            // The ingress has fixed entry points, obtains certificates and redirects to HTTPS.
            ["traefik", "enable"]
            | ["traefik", "docker" | "swarm", "network"]
            | [
                "traefik",
                "http",
                "routers",
                _,
                "entrypoints" | "service" | "tls",
            ]
            | ["traefik", "http", "routers", _, "tls", "certresolver"]
            | [
                "traefik",
                "http",
                "middlewares",
                _,
                "stripprefix" | "redirectscheme",
                _,
            ] => Ok(()),
            ["traefik", "tcp" | "udp", ..] => {
                Err("only HTTP routes are converted; use `publish` for a TCP port")
            }
            [site] if site.starts_with("caddy") => routing.add_domains(hosts(value)),
            [site, "reverse_proxy"] if site.starts_with("caddy") => {
                match value
                    .trim()
                    .strip_prefix("{{")
                    .and_then(|rest| rest.strip_suffix("}}")?.trim().strip_prefix("upstreams"))
                {
                    Some(port) if port.trim().is_empty() => routing.set_port("80"),
                    Some(port) => routing.set_port(port.trim().trim_start_matches("http ")),
                    None => Err("only `{{upstreams PORT}}` is converted"),
                }
            }
            _ => Err("the ingress has no such setting; see `optimus explain ingress`"),
        };
        routing
            .lost
            .extend(outcome.err().map(|why| (key.clone(), why)));
    }
    let mut seen = BTreeSet::new();
    routing.domains.retain(|domain| seen.insert(domain.clone()));
    routing
}

impl Routing {
    fn add_domains(&mut self, domains: Option<Vec<String>>) -> Result<(), &'static str> {
        self.domains.extend(
            domains.ok_or(
                "only host names with an optional path prefix are converted; set `domain`",
            )?,
        );
        Ok(())
    }

    fn set_port(&mut self, text: &str) -> Result<(), &'static str> {
        let port = text
            .trim()
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .ok_or("the value is not a port number")?;
        if *self.port.get_or_insert(port) == port {
            Ok(())
        } else {
            Err("all domains of a workload lead to one port, `ingress.port`")
        }
    }
}

/// Parses host names that are separated by commas or spaces, and may be quoted.
fn hosts(text: &str) -> Option<Vec<String>> {
    let host = |word: &str| {
        let host = word
            .trim_start_matches("https://")
            .trim_start_matches("http://")
            .to_lowercase();
        let is_label = |label: &str| {
            !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        };
        let is_address = host.chars().all(|c| c.is_ascii_digit() || c == '.');
        (host.contains('.')
            && !is_address
            && host.trim_start_matches("*.").split('.').all(is_label))
        .then_some(host)
    };
    let hosts: Vec<String> = text
        .split([',', ' ', '`', '"'])
        .filter(|word| !word.is_empty())
        .map(host)
        .collect::<Option<_>>()?;
    (!hosts.is_empty()).then_some(hosts)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn routing(labels: &[(&str, &str)]) -> Routing {
        convert(
            &labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect::<Vec<_>>(),
        )
    }

    #[test]
    fn traefik_rules_become_domains_or_are_reported() {
        for (rule, expected) in [
            ("Host(`a.example`)", "a.example"),
            (
                "Host(`a.example`, `B.example`) && PathPrefix(`/api/`)",
                "a.example/api b.example/api",
            ),
            (
                "Host(`a.example`) || (Host(`b.example`) && PathPrefix(`/x`))",
                "a.example b.example/x",
            ),
            (
                "(Host(`a.example`) || Host(`b.example`)) && PathPrefix(`/x`)",
                "",
            ),
            ("Host(`a.example`) && !PathPrefix(`/admin`)", ""),
            ("PathPrefix(`/`)", ""),
            ("Host(`.`)", ""),
        ] {
            let found = routing(&[("traefik.http.routers.web.rule", rule)]);
            assert_eq!(
                (found.domains.join(" ").as_str(), found.lost.len()),
                (expected, usize::from(expected.is_empty())),
                "{rule}"
            );
        }
    }

    #[test]
    fn caddy_labels_give_domains_and_a_port() {
        let found = routing(&[
            ("caddy", "a.example, https://b.example"),
            ("caddy.reverse_proxy", "{{upstreams 8080}}"),
            ("team", "x"),
        ]);
        assert_eq!(
            found,
            Routing {
                domains: vec!["a.example".into(), "b.example".into()],
                port: Some(8080),
                ..Routing::default()
            }
        );
    }

    #[test]
    fn unconverted_middlewares_are_reported() {
        let found = routing(&[
            ("traefik.http.routers.web.middlewares", "strip,login@file"),
            (
                "traefik.http.middlewares.strip.stripprefix.prefixes",
                "/api",
            ),
        ]);
        assert!(
            found.strip_prefix && found.lost[0].1.contains("authentication"),
            "{found:?}"
        );
    }
}
