//! A workload's network settings: private ports, access grants, domains and ingress policy.

mod auth;
mod blocking;
mod check;
mod ports;
mod read;
mod route;
mod site;
#[cfg(test)]
mod tests;
mod uploads;

pub use auth::{IngressAuth, is_exempt_path, is_unambiguous, validate_exempt_paths};
pub use blocking::DenyRule;
pub(super) use check::check;
pub use route::validate_host;
pub use site::{HtmlPage, PAGE_MAX, validate_page};
pub use uploads::{UPLOADS_ATTRIBUTE, UploadedFile};

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::cidr::Cidr;
use crate::ids::{Name, WorkloadKey};
use crate::time::Span;
use crate::units::Bytes;

/// The node attribute of agents whose proxy supports `ingress.ports`.
pub const DOMAIN_PORTS_ATTRIBUTE: &str = "agent.domain_ports";
/// The label with which a server tells an agent that a release's dynamic ports are closed by default.
pub const CLOSES_PORTS_LABEL: &str = "optimus-closes-ports";

/// A workload's private ports, access grants and routes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NetworkSpec {
    /// Private ports, in file order. A workload that has any runs in a network namespace of its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expose: Vec<ExposedPort>,
    /// Workloads outside this environment that may connect by service name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow_from: Vec<AccessGrant>,
    /// The hosts and paths that the ingress routes to this workload.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<Route>,
    /// For each port name, the TCP port on which every ingress node accepts connections for it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub publish: BTreeMap<Name, u16>,
    /// Whether hosts outside the cluster can connect to the host ports. If unset, they can reach only the fixed ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_ports: Option<bool>,
    #[serde(skip_serializing_if = "IngressPolicy::is_default")]
    pub ingress: IngressPolicy,
    /// Whether the service's name leads to every TCP port of a replica, and not only to the listed ones.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub all_ports: bool,
    /// Further names of the service in its environment, in lowercase.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

impl NetworkSpec {
    pub fn is_default(&self) -> bool {
        *self == NetworkSpec::default()
    }

    /// Returns the settings that need a restart to change. The proxies apply all others in place.
    pub(super) fn restart_fields(&self) -> NetworkSpec {
        NetworkSpec {
            expose: self.expose.clone(),
            all_ports: self.all_ports,
            aliases: self.aliases.clone(),
            ..NetworkSpec::default()
        }
    }
}

/// Returns whether a name is valid in a hosts file and in DNS. Like Docker, this allows underscores.
pub fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// A port that only the proxy can reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExposedPort {
    pub name: Name,
    pub port: u16,
}

/// A port number that leads to a named port of a service's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    pub number: u16,
    pub name: Name,
}

/// Permission to connect for a project, one of its environments, or one workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessGrant {
    pub project: Name,
    /// If unset, every environment of the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    /// If unset, every workload of the environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
}

impl AccessGrant {
    pub fn admits(&self, caller: &WorkloadKey) -> bool {
        self.project == caller.project
            && self
                .environment
                .as_ref()
                .is_none_or(|name| *name == caller.environment)
            && self
                .workload
                .as_ref()
                .is_none_or(|name| *name == caller.workload)
    }
}

/// A host and path prefix that the ingress matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[schema(as = IngressRoute)]
pub struct Route {
    /// A lowercase host name. `*.example.com` matches one label in place of the `*`.
    pub host: String,
    /// A prefix of whole path segments without a trailing slash, such as `/api`. Empty matches every path.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
}

/// The ingress settings for a workload's requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct IngressPolicy {
    /// Whether the workload gets a URL under the cluster's base domain.
    pub default_url: bool,
    /// The port that receives requests. Defaults to the port named `http`, or else the first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<Name>,
    /// The ports of the domains that do not lead to `port`, by host and path prefix.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, Name>,
    /// The longest wait for the response headers, counted from the last byte of the request.
    pub timeout: Span,
    /// The longest wait for a ready replica.
    pub hold: Span,
    /// The largest request body. If unset, there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit: Option<RateLimit>,
    /// Further rate limits, by path prefix.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub path_limits: BTreeMap<String, RateLimit>,
    /// The clients that are refused, even if `allow` lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<DenyRule>,
    /// The client networks that are admitted. If empty, all are.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Cidr>,
    #[serde(skip_serializing_if = "IngressAuth::is_none")]
    pub auth: IngressAuth,
    /// The name of a secret with `USER:PASSWORD` lines for basic authentication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<String>,
    /// The path prefixes that need no authentication.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub auth_exempt: Vec<String>,
    /// Whether a cookie keeps each client on one release and replica.
    pub sticky: bool,
    /// Whether the route's path prefix is removed before the request is forwarded.
    pub strip_prefix: bool,
    /// Whether requests are recorded in the access log.
    pub access_log: bool,
    /// The hosts that redirect to the first domain. They have no path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub redirect_from: Vec<Route>,
    /// The headers to set on responses. An empty value removes the header.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Whether text responses are compressed with gzip.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compress: bool,
    /// The page that browsers get when no replica answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_page: Option<HtmlPage>,
    /// The page that browsers get in maintenance mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maintenance_page: Option<HtmlPage>,
    /// The volume, or `VOLUME/DIR`, whose files are served at each path prefix.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub uploads: BTreeMap<String, String>,
}

impl Default for IngressPolicy {
    fn default() -> Self {
        IngressPolicy {
            default_url: true,
            port: None,
            ports: BTreeMap::new(),
            timeout: Span::secs(60),
            hold: Span::secs(15),
            max_body: None,
            rate_limit: None,
            path_limits: BTreeMap::new(),
            deny: vec![],
            allow: vec![],
            auth: IngressAuth::None,
            basic_auth: None,
            auth_exempt: vec![],
            sticky: false,
            strip_prefix: false,
            access_log: true,
            redirect_from: vec![],
            headers: BTreeMap::new(),
            compress: false,
            error_page: None,
            maintenance_page: None,
            uploads: BTreeMap::new(),
        }
    }
}

impl IngressPolicy {
    pub fn is_default(&self) -> bool {
        *self == IngressPolicy::default()
    }

    /// Returns the entry of `ports` for a request to `host` that matched a route with this path prefix.
    pub fn port_for(&self, routes: &[Route], host: &str, prefix: &str) -> Option<&Name> {
        if self.ports.is_empty() {
            return None;
        }
        let find = |host: &str| {
            routes
                .iter()
                .find(|route| route.host == host && route.path == prefix)
        };
        let route = find(host).or_else(|| find(&format!("*.{}", host.split_once('.')?.1)))?;
        self.ports.get(&route.to_string())
    }
}

/// The number of requests that one client address may send to one ingress node in a period. They may come in a burst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = IngressRateLimit)]
pub struct RateLimit {
    pub requests: u32,
    pub per: Span,
}

impl std::fmt::Display for RateLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.requests, self.per)
    }
}
