//! Container settings for the engine: port protocols, the bind address, capabilities and ulimits.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::{Validator, secret_name_error};
use super::container::Container;
use super::error::{nearest, printable};
use super::node::{Node, Value};
use super::read::SpecReader;
use super::types::{Driver, WorkloadSpec};

/// The value of `container.bind` that stands for the address of the replica's node.
pub const BIND_NODE: &str = "node";

/// The capabilities of Linux, without the `CAP_` prefix.
const CAPABILITIES: &str = "AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE DAC_READ_SEARCH \
    FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN NET_BIND_SERVICE NET_BROADCAST \
    NET_RAW PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE \
    SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM";
/// The resource limits that container engines accept.
const ULIMITS: &str = "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";

/// The protocols of a port that is not TCP only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PortProtocol {
    Udp,
    TcpAndUdp,
}

/// A resource limit of a container's processes. -1 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

pub(super) fn is_capability(name: &str) -> bool {
    CAPABILITIES.split_whitespace().any(|known| known == name)
}

impl WorkloadSpec {
    /// Returns the container settings, or `None` for a process.
    pub fn container(&self) -> Option<&Container> {
        match &self.driver {
            Driver::Container(container) => Some(container),
            Driver::Process => None,
        }
    }

    /// Returns whether the image's `STOPSIGNAL` takes precedence over `stop.signal`, which then has its default value.
    pub fn uses_image_stop_signal(&self) -> bool {
        self.stop.signal == "TERM"
            && self
                .container()
                .is_some_and(|container| !container.explicit_stop_signal)
    }

    /// Returns the first setting that agents older than protocol 8 would ignore or fail to decode.
    pub fn container_extension(&self) -> Option<&'static str> {
        let container = self.container()?;
        let used = [
            (!container.protocols.is_empty(), "UDP ports"),
            (container.bind.is_some(), "`container.bind`"),
            (
                !container.capabilities.is_empty(),
                "`container.capabilities`",
            ),
            (!container.ulimits.is_empty(), "`container.ulimits`"),
            (container.auth_secret.is_some(), "`container.auth_secret`"),
            (
                container.uploads().next().is_some(),
                "mounts of project files",
            ),
        ];
        used.into_iter()
            .find_map(|(is_used, name)| is_used.then_some(name))
    }

    /// Returns whether the spec has a container or build setting that servers below cluster version 6 would drop.
    pub fn uses_container_extensions(&self) -> bool {
        self.container_extension().is_some()
            || self
                .container()
                .is_some_and(|container| container.explicit_stop_signal)
            || self
                .build
                .as_ref()
                .is_some_and(|plan| plan.target.is_some())
    }
}

impl SpecReader<'_> {
    /// Parses `container.ports`, where each value is a number or a string such as `"53/udp"`.
    pub(super) fn inner_ports(&mut self, node: &Node, container: &mut Container) {
        let Some(entries) = self.table("ports", node) else {
            return;
        };
        self.within("ports", |r| {
            for entry in entries {
                let port = match &entry.node.value {
                    Value::Text(text) if text.contains('/') => {
                        r.port_with_protocol(&entry.key, text, &entry.node)
                    }
                    _ => r
                        .integer(&entry.key, &entry.node, 1, 65_535)
                        .map(|number| (number as u16, None)),
                };
                let Some((number, protocol)) = port else {
                    continue;
                };
                container.ports.insert(entry.key.clone(), number);
                container
                    .protocols
                    .extend(protocol.map(|protocol| (entry.key.clone(), protocol)));
            }
        });
    }

    fn port_with_protocol(
        &mut self,
        key: &str,
        text: &str,
        node: &Node,
    ) -> Option<(u16, Option<PortProtocol>)> {
        let parsed = text.split_once('/').and_then(|(number, protocol)| {
            let protocol = match protocol {
                "tcp" => None,
                "udp" => Some(PortProtocol::Udp),
                "tcp+udp" => Some(PortProtocol::TcpAndUdp),
                _ => return None,
            };
            Some((number.parse().ok().filter(|number| *number != 0)?, protocol))
        });
        if parsed.is_none() {
            let message = format!(
                "`{}` is not a port from 1 to 65535 with the protocol tcp, udp or tcp+udp",
                printable(text)
            );
            self.error(&node.span, Some(key), message).hint = Some("for example \"53/udp\"".into());
        }
        parsed
    }

    pub(super) fn capabilities(&mut self, key: &str, node: &Node) -> Vec<String> {
        let names = self
            .list(key, node)
            .into_iter()
            .map(|name| name.to_uppercase());
        names
            .map(|name| name.strip_prefix("CAP_").unwrap_or(&name).to_owned())
            .collect()
    }

    /// Parses `container.ulimits`, where each value is one limit or `[SOFT, HARD]`.
    pub(super) fn ulimits(&mut self, node: &Node) -> BTreeMap<String, Ulimit> {
        let Some(entries) = self.table("ulimits", node) else {
            return BTreeMap::new();
        };
        self.within("ulimits", |r| {
            entries
                .iter()
                .filter_map(|e| Some((e.key.clone(), r.ulimit(&e.key, &e.node)?)))
                .collect()
        })
    }

    fn ulimit(&mut self, key: &str, node: &Node) -> Option<Ulimit> {
        let mut limit = |node: &Node| self.integer(key, node, -1, i64::MAX);
        match &node.value {
            Value::List(pair) if pair.len() == 2 => Some(Ulimit {
                soft: limit(&pair[0])?,
                hard: limit(&pair[1])?,
            }),
            _ => limit(node).map(|both| Ulimit {
                soft: both,
                hard: both,
            }),
        }
    }
}

impl Validator {
    pub(super) fn container_options(&mut self, container: &Container) {
        for name in container.protocols.keys() {
            self.require(
                container.ports.contains_key(name),
                "container.ports",
                || {
                    format!(
                        "port `{}` has a protocol but no container port",
                        printable(name)
                    )
                },
            );
        }
        if let Some(bind) = &container.bind {
            self.require(
                bind == BIND_NODE || bind.parse::<IpAddr>().is_ok(),
                "container.bind",
                || {
                    format!(
                        "`container.bind` must be an IP address or \"{BIND_NODE}\", not `{}`",
                        printable(bind)
                    )
                },
            );
        }
        if let Some(secret) = &container.auth_secret {
            let error = secret_name_error(secret);
            self.require(error.is_none(), "container.auth_secret", || {
                error.clone().unwrap_or_default()
            });
            self.require(container.auth.is_none(), "container.auth_secret", || {
                "`container.auth` and `container.auth_secret` cannot be used together".into()
            });
        }
        for (n, name) in container.capabilities.iter().enumerate() {
            self.one_of(
                "container.capabilities",
                "a Linux capability",
                name,
                CAPABILITIES,
            );
            self.require(
                !container.capabilities[..n].contains(name),
                "container.capabilities",
                || format!("`container.capabilities` lists {} twice", printable(name)),
            );
        }
        for (name, Ulimit { soft, hard }) in &container.ulimits {
            self.one_of("container.ulimits", "a ulimit", name, ULIMITS);
            self.require(
                *soft >= -1 && (*hard == -1 || (0..=*hard).contains(soft)),
                "container.ulimits",
                || {
                    format!(
                        "the soft limit of `{}` must be from 0 to its hard limit",
                        printable(name)
                    )
                },
            );
        }
    }

    fn one_of(&mut self, field: &'static str, kind: &str, name: &str, known: &'static str) {
        let known: Vec<&str> = known.split_whitespace().collect();
        self.require(known.contains(&name), field, || {
            let suggestion = nearest(name, &known)
                .map(|word| format!("; did you mean {word}?"))
                .unwrap_or_default();
            format!("`{}` is not {kind}{suggestion}", printable(name))
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;
    use crate::spec::{ParseContext, parse_toml};

    pub fn parse(fields: &str) -> Result<WorkloadSpec, String> {
        let context = ParseContext {
            default_project: "shop".parse().ok(),
            base_dir: "/srv".into(),
            environment: None,
        };
        let parsed = parse_toml(
            "f",
            &format!("name = \"dns\"\nimage = \"dns:1\"\n{fields}\n"),
            &context,
        );
        parsed
            .map(|parsed| parsed.spec.workloads.into_values().next().unwrap())
            .map_err(|errors| errors.to_string())
    }

    #[test]
    fn options_are_parsed() {
        let spec = parse(
            "ports = { dns = 53, stats = 8125 }\n[container]\nports = { dns = \"53/tcp+udp\", stats = \"8125/udp\" }\nbind = \"node\"\n\
             capabilities = [\"cap_net_admin\"]\nulimits = { nofile = [1024, 4096], memlock = -1 }\nauth_secret = \"LOGIN\"",
        )
        .unwrap();
        let container = spec.container().unwrap();
        assert_eq!(
            container.protocols.values().collect::<Vec<_>>(),
            [&PortProtocol::TcpAndUdp, &PortProtocol::Udp]
        );
        assert_eq!(container.capabilities, ["NET_ADMIN"]);
        assert_eq!(
            container.ulimits["nofile"],
            Ulimit {
                soft: 1024,
                hard: 4096
            }
        );
        assert_eq!(container.ulimits["memlock"], Ulimit { soft: -1, hard: -1 });
        assert!(
            spec.all_secrets().contains(&"LOGIN".to_owned()) && !spec.restarts_for_secret("LOGIN")
        );
        assert!(
            spec.uses_container_extensions() && !parse("").unwrap().uses_container_extensions()
        );
    }

    #[test]
    fn default_health_check_skips_udp_ports() {
        let probe = |ports: &str| {
            parse(&format!(
                "ports = {{ {ports} }}\ncontainer.ports.dns = \"53/udp\""
            ))
            .unwrap()
            .health
            .readiness
        };
        assert_eq!(probe("dns = 53"), None);
        assert_eq!(
            probe("dns = 53, admin = 80")
                .unwrap()
                .port
                .unwrap()
                .as_str(),
            "admin"
        );
    }

    #[test]
    fn image_stop_signal_applies_unless_the_file_names_one() {
        assert!(
            parse("stop.grace = \"1m\"")
                .unwrap()
                .uses_image_stop_signal()
        );
        for signal in ["TERM", "SIGTERM", "INT"] {
            assert!(
                !parse(&format!("stop.signal = \"{signal}\""))
                    .unwrap()
                    .uses_image_stop_signal(),
                "{signal}"
            );
        }
    }

    #[test]
    fn invalid_options_are_named() {
        for (fields, expected) in [
            (
                "port = 53\ncontainer.ports.http = \"53/sctp\"",
                "tcp, udp or tcp+udp",
            ),
            ("container.bind = \"eth0\"", "must be an IP address"),
            (
                "container.capabilities = [\"NET_ADMN\"]",
                "did you mean NET_ADMIN?",
            ),
            ("container.ulimits.nofiles = 1", "did you mean nofile?"),
            (
                "container.ulimits.nofile = [2, 1]",
                "from 0 to its hard limit",
            ),
            (
                "container = { auth = \"a\", auth_secret = \"B\" }",
                "cannot be used together",
            ),
            (
                "container.mounts = [\"../conf:/etc/shop\"]",
                "inside the directory of the project file",
            ),
        ] {
            let error = parse(fields).unwrap_err();
            assert!(error.contains(expected), "{fields}: {error}");
        }
    }
}
