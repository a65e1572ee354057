//! Converts the routing labels of Traefik and caddy-docker-proxy to domains.
//!
//! A label that is neither converted nor known to be harmless may protect its route, so that route is closed.

mod caddy;
mod traefik;

use std::collections::{BTreeMap, BTreeSet};

type Label = (String, String);

const NO_SETTING: &str = "the ingress has no such setting; see `optimus explain ingress`";
const NOT_A_HOST: &str = "only host names with an optional path prefix are converted; set `domain`";

/// The routes that the labels of one service define.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Routing {
    /// Entries for `domain`, including the closed ones: a host name with an optional path prefix.
    pub domains: Vec<String>,
    /// The port that receives the requests, if a label names it.
    pub port: Option<u16>,
    /// The domains that lead to another port than `port`.
    pub other_ports: BTreeMap<String, u16>,
    /// The value for `ingress.strip_prefix`.
    pub strip_prefix: bool,
    /// The value for `ingress.allow`.
    pub allow: Vec<String>,
    /// The first protection that could not be converted.
    pub guard: Option<Guard>,
    /// The domains that may be served despite `guard`. No other route of the service may.
    pub unguarded: BTreeSet<String>,
    /// The routing labels that were not converted, each with the reason.
    pub lost: Vec<(String, &'static str)>,
}

/// A label that may keep visitors out, and that has no equivalent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Guard {
    pub label: String,
    pub kind: GuardKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuardKind {
    /// The labels have only hashes of the passwords.
    Password,
    /// The routes of one service cannot have different allow-lists.
    AllowList,
    Other,
}

impl Guard {
    fn new(label: &str, kind: GuardKind) -> Self {
        Guard {
            label: label.to_owned(),
            kind,
        }
    }
}

/// One router of Traefik, or one site of Caddy.
#[derive(Debug, Default)]
struct Router {
    domains: Vec<String>,
    /// The hosts that it may match, or `None` if its rule does not say.
    hosts: Option<Vec<String>>,
    port: Option<u16>,
    /// The label of its allow-list, and the networks.
    allow: Option<(String, BTreeSet<String>)>,
    guard: Option<Guard>,
    /// A rule that admits only some requests. It says nothing about the requests that other routers admit.
    condition: Option<Guard>,
}

impl Router {
    fn may_match(&self, domain: &str) -> bool {
        let host = domain.split('/').next().unwrap_or(domain);
        let parent = |host: &str| host.split_once('.').map(|(_, parent)| parent.to_owned());
        let is_same = |own: &String| {
            own == host
                || ((own.starts_with('*') || host.starts_with('*')) && parent(own) == parent(host))
        };
        self.hosts
            .as_ref()
            .is_none_or(|hosts| hosts.iter().any(is_same))
    }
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

/// Converts the routing labels among `labels`, and skips all others. `shared` has the labels of the whole stack, whose
/// middlewares every service can use, and the proxy's own flags.
pub(crate) fn convert(labels: &[Label], shared: &[Label]) -> Routing {
    let mut routing = Routing::default();
    let mut routers = caddy::routers(labels, &mut routing);
    routers.extend(traefik::routers(labels, shared, &mut routing));
    routing.merge_allow_lists(&mut routers);
    for router in &routers {
        for domain in &router.domains {
            if routing.domains.contains(domain) {
                continue;
            }
            routing.domains.push(domain.clone());
            let port = router.port.filter(|port| Some(*port) != routing.port);
            routing
                .other_ports
                .extend(port.map(|port| (domain.clone(), port)));
        }
    }
    let guarded = || routers.iter().filter(|router| router.guard.is_some());
    let conditions = routers
        .iter()
        .filter(|_| routing.domains.is_empty())
        .filter_map(|router| router.condition.clone());
    routing.guard = guarded()
        .filter_map(|router| router.guard.clone())
        .chain(conditions)
        .next();
    if routing.guard.is_some() {
        // Another route of the same host would serve the paths of a closed one.
        let is_open = |domain: &&String| !guarded().any(|router| router.may_match(domain));
        routing.unguarded = routing.domains.iter().filter(is_open).cloned().collect();
    }
    routing
}

impl Routing {
    /// Returns whether the labels forbid serving a domain.
    pub fn is_closed(&self, domain: &str) -> bool {
        self.guard.is_some() && !self.unguarded.contains(domain)
    }

    /// Parses a label's port. The first one becomes the service's own.
    fn read_port(&mut self, label: &str, text: &str) -> Option<u16> {
        let port = text.trim().parse().ok().filter(|port| *port != 0);
        match port {
            Some(port) => _ = self.port.get_or_insert(port),
            None => self
                .lost
                .push((label.to_owned(), "the value is not a port number")),
        }
        port
    }

    /// Gives the service its routers' allow-list if that fits all of its hosts, and otherwise closes those routers.
    fn merge_allow_lists(&mut self, routers: &mut [Router]) {
        let listed = || routers.iter().filter(|router| router.allow.is_some());
        let Some((label, networks)) = listed().find_map(|router| router.allow.clone()) else {
            return;
        };
        let is_uniform = listed()
            .flat_map(|router| &router.allow)
            .all(|(_, other)| *other == networks);
        let domains = || {
            routers
                .iter()
                .filter(|router| router.guard.is_none())
                .flat_map(|router| &router.domains)
        };
        if is_uniform && domains().all(|domain| listed().any(|router| router.may_match(domain))) {
            if domains().any(|domain| !listed().any(|router| router.domains.contains(domain))) {
                self.lost
                    .push((label, "the allow-list applies to every path of the service"));
            }
            self.allow = networks.into_iter().collect();
            return;
        }
        for router in routers {
            if let Some((label, _)) = &router.allow {
                router
                    .guard
                    .get_or_insert(Guard::new(label, GuardKind::AllowList));
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn routing(labels: &[(&str, &str)]) -> Routing {
        convert(
            &labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect::<Vec<_>>(),
            &[],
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
}
