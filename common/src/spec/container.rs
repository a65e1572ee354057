//! The container settings of a workload spec: types, parsing and validation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::build::PLACEHOLDER_IMAGE;
use super::check::Validator;
use super::container_options::{PortProtocol, Ulimit};
use super::engine_options::EngineOptions;
use super::error::{nearest, printable};
use super::image_declarations::ImageDeclarations;
use super::mounts::Mount;
use super::node::{Node, Value};
use super::read::{Fields, SpecReader};
use super::resolved_image::ResolvedImage;
use super::types::{CommandLine, Port, WorkloadSpec};
use crate::ids::Name;
use crate::time::Span;

/// Maximum length of an image reference. Registries allow 255 characters for the name and 128 for the tag.
pub(super) const IMAGE_MAX: usize = 512;
const PULL_TIMEOUT: Span = Span::secs(300);
const PULL_POLICIES: [(&str, PullPolicy); 3] = [
    ("missing", PullPolicy::Missing),
    ("always", PullPolicy::Always),
    ("never", PullPolicy::Never),
];

/// The settings for running a workload as a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Container {
    /// The image reference: `registry/name:tag`, `name@sha256:...`, or the ID of an image on the node.
    pub image: String,
    /// When to pull the image.
    #[serde(default)]
    pub pull: PullPolicy,
    /// The time after which a pull that makes no progress is aborted.
    #[serde(default = "pull_timeout")]
    pub pull_timeout: Span,
    /// The name of registry credentials stored on the node. If unset, none are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<String>,
    /// Overrides the image's entrypoint. A shell command line in `run` also overrides it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    #[serde(default)]
    pub network: ContainerNetwork,
    /// The container port for each named workload port. Defaults to the host port, which is passed as `PORT`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// The protocols of the named ports that are not TCP only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub protocols: BTreeMap<String, PortProtocol>,
    /// The host address on which ports are published, or `node` for the node's address. If unset, the node decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bind: Option<String>,
    /// Linux capabilities to add, in upper case and without `CAP_`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub capabilities: Vec<String>,
    /// Resource limits by name, such as `nofile`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// The name of a secret that holds `USER:PASSWORD` for the image's registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth_secret: Option<String>,
    /// Whether a `stop.signal` of TERM overrides the image's `STOPSIGNAL`. Any other signal always does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub explicit_stop_signal: bool,
    #[serde(default, skip_serializing_if = "EngineOptions::is_default")]
    pub options: EngineOptions,
    /// The image's declarations, if `options` asks for them. The server sets them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<ImageDeclarations>,
    /// The image that the release runs, even after its tag has moved. The server sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolved: Option<Box<ResolvedImage>>,
}

fn pull_timeout() -> Span {
    PULL_TIMEOUT
}

impl Container {
    /// Creates the default container settings for `image`.
    pub fn from_image(image: impl Into<String>) -> Self {
        Container {
            image: image.into(),
            pull: PullPolicy::default(),
            pull_timeout: PULL_TIMEOUT,
            auth: None,
            entrypoint: None,
            network: ContainerNetwork::default(),
            ports: BTreeMap::new(),
            mounts: Vec::new(),
            protocols: BTreeMap::new(),
            bind: None,
            capabilities: Vec::new(),
            ulimits: BTreeMap::new(),
            auth_secret: None,
            explicit_stop_signal: false,
            options: EngineOptions::default(),
            declared: None,
            resolved: None,
        }
    }

    /// Returns the container port that a host port maps to.
    pub fn inner_port(&self, name: &str, host: u16) -> u16 {
        self.ports.get(name).copied().unwrap_or(host)
    }
}

/// When to pull a container image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Pull)]
pub enum PullPolicy {
    /// Pull only if the node does not have the image.
    #[default]
    Missing,
    /// Pull before each start.
    Always,
    /// Never pull. The node must already have the image.
    Never,
}

/// The network that a container joins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = ContainerNetwork)]
pub enum ContainerNetwork {
    /// The engine's default network, with the workload's ports published on the host.
    #[default]
    Bridge,
    /// The host's network.
    Host,
    /// Loopback only.
    None,
    /// An existing network on the node with this name. Ports are published.
    Named(String),
    /// The network of another service of the environment. Both run on one node, and that service publishes the ports.
    Service(Name),
}

impl WorkloadSpec {
    /// Returns the service whose network the workload's containers join.
    pub fn network_owner(&self) -> Option<&Name> {
        match &self.container()?.network {
            ContainerNetwork::Service(owner) => Some(owner),
            _ => None,
        }
    }
}

impl SpecReader<'_> {
    /// Parses `image` and the `container` table. Returns `None` for a process or an invalid image. `is_built` means
    /// that a build will produce the image.
    pub(super) fn container(&mut self, f: &Fields<'_>, is_built: bool) -> Option<Container> {
        let image = match f.get("image") {
            Some(node) => self.text("image", node)?,
            None if is_built => PLACEHOLDER_IMAGE.to_owned(),
            None => return self.no_image(f),
        };
        let mut container = Container::from_image(image);
        let table = self.nested("container", f.get("container"));
        let get = |key: &str| table.as_ref().and_then(|f| f.get(key));
        self.within("container", |r| {
            container.pull = get("pull").and_then(|n| r.pull(n)).unwrap_or_default();
            container.pull_timeout = get("pull_timeout")
                .and_then(|n| r.span("pull_timeout", n))
                .unwrap_or(PULL_TIMEOUT);
            container.auth = get("auth").and_then(|n| r.text("auth", n));
            container.entrypoint = get("entrypoint").map(|n| r.list("entrypoint", n));
            container.network = match get("network").and_then(|n| r.text("network", n)).as_deref() {
                None | Some("bridge") => ContainerNetwork::Bridge,
                Some("host") => ContainerNetwork::Host,
                Some("none") => ContainerNetwork::None,
                Some(name) => name
                    .strip_prefix("service:")
                    .and_then(|owner| Name::new(owner).ok())
                    .map_or_else(
                        || ContainerNetwork::Named(name.to_owned()),
                        ContainerNetwork::Service,
                    ),
            };
            if let Some(node) = get("ports") {
                r.inner_ports(node, &mut container);
            }
            container.bind = get("bind").and_then(|n| r.text("bind", n));
            container.capabilities = get("capabilities")
                .map(|n| r.capabilities("capabilities", n))
                .unwrap_or_default();
            container.ulimits = get("ulimits").map(|n| r.ulimits(n)).unwrap_or_default();
            container.auth_secret = get("auth_secret").and_then(|n| r.text("auth_secret", n));
            container.mounts = get("mounts").map(|n| r.mounts(n)).unwrap_or_default();
            container.options = table
                .as_ref()
                .map(|f| r.engine_options(f))
                .unwrap_or_default();
        });
        container.explicit_stop_signal = f.get("stop").is_some_and(names_sigterm);
        Some(container)
    }

    /// Reports a `container` table in a workload that has no image.
    fn no_image(&mut self, f: &Fields<'_>) -> Option<Container> {
        let node = f.get("container")?;
        self.error(
            &node.span,
            Some("container"),
            "`container` requires `image`",
        )
        .hint = Some("add `image = \"registry/app:1.2\"`".into());
        None
    }

    fn pull(&mut self, node: &Node) -> Option<PullPolicy> {
        let text = self.text("pull", node)?;
        let found = PULL_POLICIES
            .iter()
            .find(|(word, _)| *word == text)
            .map(|(_, pull)| *pull);
        if found.is_none() {
            let suggestion = nearest(&text, &PULL_POLICIES.map(|(word, _)| word))
                .map(|word| format!("did you mean \"{word}\"?"));
            let message = format!(
                "`container.pull` must be missing, always or never, not `{}`",
                printable(&text)
            );
            self.error(&node.span, Some("pull"), message).hint = suggestion;
        }
        found
    }
}

impl Validator {
    /// Validates the container settings, including against the workload's command and ports.
    pub(super) fn container(&mut self, container: &Container, run: &CommandLine, ports: &[Port]) {
        let Container {
            image,
            pull: _,
            pull_timeout,
            auth,
            entrypoint,
            network,
            ports: inner,
            mounts,
            ..
        } = container;
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
        self.text("image", image);
        self.require(!image.is_empty(), "image", || "`image` is empty".into());
        self.require(
            image.is_empty() || (image.len() <= IMAGE_MAX && image.chars().all(plain)),
            "image",
            || {
                format!(
                    "`image` is not a valid image reference: `{}`",
                    printable(image)
                )
            },
        );
        let hour = Span::secs(3600);
        self.require(
            (Span::secs(1)..=hour).contains(pull_timeout),
            "container.pull_timeout",
            || "`container.pull_timeout` must be from 1s to 1h".into(),
        );
        if let Some(auth) = auth {
            self.require(is_file_name(auth), "container.auth", || {
                format!(
                    "`container.auth` must be the name of a registry login on the node, not `{}`",
                    printable(auth)
                )
            });
        }
        if let Some(entrypoint) = entrypoint {
            self.require(
                entrypoint.first().is_some_and(|p| !p.is_empty()),
                "container.entrypoint",
                || "`container.entrypoint` must specify a program".into(),
            );
            self.require(entrypoint.len() <= 1000, "container.entrypoint", || {
                "`container.entrypoint` has more than 1000 arguments".into()
            });
            entrypoint
                .iter()
                .for_each(|word| self.text("container.entrypoint", word));
            self.require(matches!(run, CommandLine::Argv(_)), "container.entrypoint", || {
                "`run` uses shell syntax, so it replaces the entrypoint; write it as a list of strings, or remove \
                 `container.entrypoint`"
                    .into()
            });
        }
        match network {
            ContainerNetwork::Named(name) => self.require(is_file_name(name), "container.network", || {
                format!("`container.network` must be bridge, host, none or the name of a network, or `service:` and the name of a service, not `{}`", printable(name))
            }),
            ContainerNetwork::None => self.require(ports.is_empty(), "container.network", || {
                "the workload has ports, but they are unreachable because `container.network` is \"none\"".into()
            }),
            ContainerNetwork::Host => self.require(inner.is_empty(), "container.ports", || {
                "`container.ports` cannot map ports when `container.network` is \"host\"".into()
            }),
            ContainerNetwork::Service(owner) => self.require(ports.is_empty(), "container.network", || {
                format!("a container in the network of another service has no ports of its own; publish them in {owner}")
            }),
            ContainerNetwork::Bridge => {}
        }
        for (name, port) in inner {
            let known: Vec<&str> = ports.iter().map(|p| p.name.as_str()).collect();
            self.require(*port != 0, "container.ports", || {
                "a port must be from 1 to 65535".into()
            });
            self.require(known.contains(&name.as_str()), "container.ports", || {
                let known = if known.is_empty() {
                    "the workload has no ports".to_owned()
                } else {
                    format!("defined ports: {}", known.join(", "))
                };
                format!(
                    "`container.ports`: unknown port `{}`; {known}",
                    printable(name)
                )
            });
        }
        let mut seen = std::collections::BTreeSet::new();
        let is_udp = |name: &String| container.protocols.get(name) == Some(&PortProtocol::Udp);
        let duplicate = inner
            .iter()
            .find(|(name, port)| !seen.insert((**port, is_udp(name))))
            .map(|(_, port)| port);
        self.require(duplicate.is_none(), "container.ports", || {
            format!(
                "`container.ports` maps container port {} twice",
                duplicate.copied().unwrap_or(0)
            )
        });
        self.mounts(mounts);
        self.container_options(container);
    }
}

/// Returns whether a `stop` table sets the signal to TERM.
fn names_sigterm(stop: &Node) -> bool {
    let Value::Table(entries) = &stop.value else {
        return false;
    };
    entries.iter().any(|e| {
        e.key == "signal"
            && matches!(&e.node.value, Value::Text(text) if text == "TERM" || text == "SIGTERM")
    })
}

/// Returns whether `name` is safe to use as a path component.
pub(super) fn is_file_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=63).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(plain)
}
