//! Container settings that correspond to flags of `docker run`, and the host access that needs a node's consent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::Validator;
use super::container::{Container, ContainerNetwork};
use super::error::printable;
use super::mounts::MountSource;
use super::network::is_host_name;
use super::read::{Fields, SpecReader};
use super::types::{RestartCondition, WorkloadSpec};
use crate::units::Bytes;

/// The node attribute of agents that support the settings of [`WorkloadSpec::uses_compose_features`].
pub const COMPOSE_ATTRIBUTE: &str = "agent.compose";
/// The node attribute of agents that support [`ContainerNetwork::Service`] and `container.engine_dns`.
pub const SHARED_NETWORK_ATTRIBUTE: &str = "agent.shared_networks";
/// The address in `container.extra_hosts` that stands for the node.
pub const HOST_GATEWAY: &str = "host-gateway";
/// Maximum number of entries in each list or table.
pub(super) const ENTRIES_MAX: usize = 100;
/// The kernel's limit.
const HOSTNAME_MAX: usize = 64;
/// The kernel parameters that belong to a container's IPC namespace.
const IPC_SYSCTLS: [&str; 4] = ["kernel.msg", "kernel.sem", "kernel.shm", "fs.mqueue."];

/// Settings that are passed to the container engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EngineOptions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The working directory, which takes precedence over `dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workdir: Option<String>,
    /// The size of `/dev/shm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<Bytes>,
    /// The mount options of each in-memory file system, by path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tmpfs: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Further entries of `/etc/hosts`, as `NAME:ADDRESS`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub extra_hosts: Vec<String>,
    /// Whether the root file system is read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The names of the workload's volumes that are mounted read-only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub read_only_volumes: Vec<String>,
    /// The directories of the workload's volumes that are mounted, as `VOLUME[/PATH]:TARGET[:ro]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subpaths: Vec<String>,
    /// Whether the engine's init process runs as process 1.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drop_capabilities: Vec<String>,
    /// Supplementary groups, by name or number.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Whether setuid programs can gain privileges.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub new_privileges: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Device files of the node, as `SOURCE[:TARGET[:PERMISSIONS]]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub host_devices: Vec<String>,
    /// Whether the container shares the node's process namespace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_pid: bool,
    /// Whether read-only mounts may contain the node's data directories, which are then hidden.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_root: bool,
    /// Host paths that have the same content on every node, so that they tie the workload to none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_paths: Vec<String>,
    /// Whether the container has the engine's DNS settings instead of the proxy's resolver.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub engine_dns: bool,
    /// Whether each `VOLUME` of the image persists.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub image_volumes: bool,
    /// Whether the image's `HEALTHCHECK` is the readiness check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub image_health: bool,
    /// Whether each deploy pulls the image's tag.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pull_on_deploy: bool,
    /// Whether the daily check for a newer image leaves this container out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_update_check: bool,
}

impl EngineOptions {
    pub fn is_default(&self) -> bool {
        *self == EngineOptions::default()
    }
}

/// Access that gives a container control of its node, and that the node's operator must therefore allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HostAccess {
    Privileged,
    Devices,
    HostPid,
    EngineSocket,
    HostRoot,
}

impl HostAccess {
    /// Returns the name in `container.allow` of `node.toml`.
    pub fn as_str(self) -> &'static str {
        match self {
            HostAccess::Privileged => "privileged",
            HostAccess::Devices => "devices",
            HostAccess::HostPid => "host-pid",
            HostAccess::EngineSocket => "engine-socket",
            HostAccess::HostRoot => "host-root",
        }
    }

    /// Returns the attribute of the nodes that allow this access.
    pub fn attribute(self) -> String {
        format!("container.allow.{}", self.as_str())
    }

    /// Describes how a node's operator allows this access.
    pub fn remedy(self) -> String {
        format!(
            "add \"{}\" to `container.allow` in the node's node.toml and restart its agent",
            self.as_str()
        )
    }
}

/// Returns whether a host path is the usual one of Docker's or Podman's socket.
pub fn is_engine_socket(path: &str) -> bool {
    let path = path.strip_prefix("/var").unwrap_or(path);
    matches!(path, "/run/docker.sock" | "/run/podman/podman.sock")
}

impl Container {
    /// Returns the access that the container's node must allow.
    pub fn host_access(&self) -> Vec<HostAccess> {
        let mounts_socket = self.mounts.iter().any(
            |mount| matches!(&mount.source, MountSource::Path(path) if is_engine_socket(path)),
        );
        let needs = [
            (self.options.privileged, HostAccess::Privileged),
            (!self.options.host_devices.is_empty(), HostAccess::Devices),
            (self.options.host_pid, HostAccess::HostPid),
            (mounts_socket, HostAccess::EngineSocket),
            (self.options.host_root, HostAccess::HostRoot),
        ];
        needs
            .into_iter()
            .filter_map(|(is_needed, access)| is_needed.then_some(access))
            .collect()
    }
}

impl WorkloadSpec {
    /// Returns whether the spec has a setting that needs cluster version 7 and an agent with [`COMPOSE_ATTRIBUTE`].
    pub fn uses_compose_features(&self) -> bool {
        self.network.all_ports
            || !self.network.aliases.is_empty()
            || self.restart.when != RestartCondition::Always
            || self
                .container()
                .is_some_and(|found| !found.options.is_default() || found.declared.is_some())
    }
}

impl SpecReader<'_> {
    /// Parses the engine's options from the `container` table.
    pub(super) fn engine_options(&mut self, f: &Fields<'_>) -> EngineOptions {
        let text = |r: &mut Self, key: &str| f.get(key).and_then(|n| r.text(key, n));
        let flag = |r: &mut Self, key: &str| f.get(key).and_then(|n| r.flag(key, n)) == Some(true);
        let list = |r: &mut Self, key: &str| f.get(key).map(|n| r.list(key, n)).unwrap_or_default();
        let table = |r: &mut Self, key: &str| {
            f.get(key)
                .map(|n| r.string_table(key, n))
                .unwrap_or_default()
        };
        let image_volumes = f.get("image_volumes");
        let keeps = image_volumes.and_then(|node| self.flag("image_volumes", node));
        if let Some(node) = image_volumes.filter(|_| keeps == Some(false)) {
            let message = "the volumes of an image are always kept; to discard one, list its path in `container.tmpfs`";
            self.error(&node.span, Some("image_volumes"), message);
        }
        EngineOptions {
            hostname: text(self, "hostname"),
            workdir: text(self, "workdir"),
            shm_size: f.get("shm_size").and_then(|n| self.size("shm_size", n)),
            tmpfs: table(self, "tmpfs"),
            sysctls: table(self, "sysctls"),
            extra_hosts: list(self, "extra_hosts"),
            read_only: flag(self, "read_only"),
            read_only_volumes: list(self, "read_only_volumes"),
            subpaths: list(self, "subpaths"),
            init: flag(self, "init"),
            tty: flag(self, "tty"),
            stdin_open: flag(self, "stdin_open"),
            drop_capabilities: f
                .get("drop_capabilities")
                .map(|n| self.capabilities("drop_capabilities", n))
                .unwrap_or_default(),
            groups: list(self, "groups"),
            new_privileges: flag(self, "new_privileges"),
            privileged: flag(self, "privileged"),
            host_devices: list(self, "host_devices"),
            host_pid: flag(self, "host_pid"),
            host_root: flag(self, "host_root"),
            shared_paths: list(self, "shared_paths"),
            engine_dns: flag(self, "engine_dns"),
            image_volumes: keeps == Some(true),
            image_health: flag(self, "image_health"),
            pull_on_deploy: flag(self, "pull_on_deploy"),
            skip_update_check: flag(self, "skip_update_check"),
        }
    }
}

impl Validator {
    pub(super) fn engine_options(&mut self, spec: &WorkloadSpec, container: &Container) {
        let options = &container.options;
        self.each(
            "container.hostname",
            &options.hostname,
            "a host name of at most 64 characters",
            |name| name.len() <= HOSTNAME_MAX && is_host_name(name),
        );
        self.each(
            "container.workdir",
            &options.workdir,
            "an absolute path",
            |path| path.starts_with('/'),
        );
        self.each(
            "container.tmpfs",
            options.tmpfs.keys(),
            "an absolute path other than /",
            is_target,
        );
        self.each(
            "container.tmpfs",
            options.tmpfs.values(),
            "a list of mount options, such as size=64m,mode=1777",
            |text| {
                text.chars()
                    .all(|c| c.is_ascii_alphanumeric() || "=,%_".contains(c))
            },
        );
        let has_own_network = container.network != ContainerNetwork::Host;
        self.each(
            "container.sysctls",
            options.sysctls.keys(),
            "a parameter of the container's own network or IPC namespace; set it on the node instead",
            |name| {
                (has_own_network && name.starts_with("net."))
                    || IPC_SYSCTLS.iter().any(|start| name.starts_with(start))
            },
        );
        self.each(
            "container.sysctls",
            options.sysctls.values(),
            "a value",
            |value| !value.is_empty(),
        );
        self.each(
            "container.extra_hosts",
            &options.extra_hosts,
            "NAME:ADDRESS or NAME:host-gateway",
            |entry| {
                entry.split_once(':').is_some_and(|(name, address)| {
                    is_host_name(name)
                        && (address == HOST_GATEWAY || address.parse::<IpAddr>().is_ok())
                })
            },
        );
        self.each(
            "container.read_only_volumes",
            &options.read_only_volumes,
            "one of the workload's `volumes`",
            |name| {
                spec.placement
                    .volumes
                    .iter()
                    .any(|volume| volume.as_str() == name)
            },
        );
        self.subpaths(spec, &options.subpaths);
        self.each(
            "container.drop_capabilities",
            &options.drop_capabilities,
            "a Linux capability or ALL",
            |name| name == "ALL" || super::container_options::is_capability(name),
        );
        self.each(
            "container.shared_paths",
            &options.shared_paths,
            "an absolute path",
            |path| path.starts_with('/'),
        );
        self.require(
            !options.engine_dns || spec.network.expose.is_empty(),
            "container.engine_dns",
            || "`container.engine_dns` cannot be combined with `expose`, because a private network has no other resolver".into(),
        );
        self.require(
            options.hostname.is_none() || spec.network_owner().is_none(),
            "container.hostname",
            || "a container in the network of another service has that service's host name; remove `container.hostname`".into(),
        );
        self.each(
            "container.groups",
            &options.groups,
            "a group's name or number",
            is_host_name,
        );
        self.each(
            "container.host_devices",
            &options.host_devices,
            "/dev/SOURCE[:TARGET[:PERMISSIONS]]",
            is_device,
        );
        self.require(
            options
                .shm_size
                .is_none_or(|size| (1..=1 << 40).contains(&size.0)),
            "container.shm_size",
            || "`container.shm_size` must be from 1 byte to 1T".into(),
        );
    }

    /// Requires that a field has a bounded number of entries, and that each is printable and valid.
    pub(super) fn each<'e>(
        &mut self,
        field: &'static str,
        entries: impl IntoIterator<Item = &'e String>,
        expected: &str,
        is_valid: impl Fn(&str) -> bool,
    ) {
        for (index, entry) in entries.into_iter().enumerate() {
            if index == ENTRIES_MAX {
                return self.require(false, field, || {
                    format!("`{field}` has more than {ENTRIES_MAX} entries")
                });
            }
            let is_printable = entry.len() <= 4096 && !entry.contains(char::is_control);
            self.require(is_printable && is_valid(entry), field, || {
                format!("`{field}`: `{}` is not {expected}", printable(entry))
            });
        }
    }
}

fn is_target(path: &str) -> bool {
    path.starts_with('/')
        && !path.trim_matches('/').is_empty()
        && path.split('/').all(|part| part != "..")
}

fn is_device(entry: &str) -> bool {
    let mut parts = entry.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    source.starts_with("/dev/")
        && is_target(source)
        && parts.next().is_none_or(is_target)
        && parts
            .next()
            .is_none_or(|rights| !rights.is_empty() && rights.chars().all(|c| "rwm".contains(c)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec::container_options::tests::parse;

    #[test]
    fn options_are_parsed_and_name_their_host_access() {
        let spec = parse(
            "[container]\nhostname = \"db.local\"\nshm_size = \"256M\"\ntmpfs = { \"/run\" = \"size=1m\" }\nhost_pid = true\n\
             drop_capabilities = [\"all\"]\nmounts = [\"/var/run/docker.sock:/var/run/docker.sock\"]",
        )
        .unwrap();
        let container = spec.container().unwrap();
        assert_eq!(container.options.shm_size, Some(Bytes::mib(256)));
        assert_eq!(container.options.drop_capabilities, ["ALL"]);
        assert_eq!(
            container.host_access(),
            [HostAccess::HostPid, HostAccess::EngineSocket]
        );
        assert!(spec.uses_compose_features() && !parse("").unwrap().uses_compose_features());
    }

    #[test]
    fn invalid_options_are_named() {
        for (fields, expected) in [
            ("container.hostname = \"a b\"", "is not a host name"),
            (
                "container.sysctls = { \"vm.max_map_count\" = \"1\" }",
                "set it on the node",
            ),
            (
                "container = { network = \"host\", sysctls = { \"net.ipv4.ip_forward\" = \"1\" } }",
                "set it on the node",
            ),
            ("container.extra_hosts = [\"db\"]", "NAME:ADDRESS"),
            ("container.tmpfs = { \"run\" = \"\" }", "absolute path"),
            (
                "container.read_only_volumes = [\"data\"]",
                "one of the workload's",
            ),
            (
                "container.host_devices = [\"/dev/../etc/shadow\"]",
                "/dev/SOURCE",
            ),
            ("container.shared_paths = ['nfs']", "absolute path"),
            ("container.network = 'service:A b'", "name of a service"),
            (
                "container.network = 'service:vpn'\nport = 81",
                "publish them in vpn",
            ),
            ("aliases = [\"my_db\"]", "needs a port"),
            (
                "all_ports = true\naliases = [\"a b\"]",
                "is not a host name",
            ),
            (
                "all_ports = true\ncontainer.network = \"host\"",
                "own network",
            ),
            ("restart.when = \"never\"", "always or on-failure"),
            ("env.PORT = \"80\"", "set by Optimus"),
        ] {
            let error = parse(fields).unwrap_err();
            assert!(error.contains(expected), "{fields}: {error}");
        }
        assert!(parse("all_ports = true\nenv.PORT = \"80\"").is_ok());
    }
}
