//! The `[container]` section of `node.toml`: the operator's defaults and permissions for containers on this node.
//!
//! ```toml
//! [container]
//! bind = "node"
//! capabilities = ["NET_ADMIN"]
//! allow = ["devices"]
//! registries = { "ghcr.io" = { login = "company" }, "gcr.io" = { helper = "gcloud" } }
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;

use optimus_common::spec::HostAccess;
use serde::Deserialize;

/// Capabilities that any workload may add: those that Docker grants by default, and `IPC_LOCK`, whose effect is bounded
/// by the memory limit.
const ALWAYS_ALLOWED: [&str; 15] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The `[container]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ContainerSection {
    /// The address on which ports are published if the workload does not set `container.bind`.
    pub bind: Option<BindAddress>,
    /// Further capabilities that workloads may add. `ALL` allows every capability.
    pub capabilities: Vec<String>,
    /// The access to the host that workloads may request.
    pub allow: Vec<HostAccess>,
    /// The credentials for each registry host, used for pulls that name none.
    pub registries: BTreeMap<String, RegistryAuth>,
}

impl ContainerSection {
    /// Whether workloads may add a capability, given in upper case and without `CAP_`.
    pub fn allows_capability(&self, name: &str) -> bool {
        let is_match = |allowed: &String| {
            ["ALL", name].contains(&allowed.to_ascii_uppercase().trim_start_matches("CAP_"))
        };
        ALWAYS_ALLOWED.contains(&name) || self.capabilities.iter().any(is_match)
    }
}

/// The host address on which a container's ports are published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum BindAddress {
    /// The address that the node advertises.
    Node,
    Ip(IpAddr),
}

impl TryFrom<String> for BindAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.as_str() {
            "node" => Ok(BindAddress::Node),
            _ => text.parse().map(BindAddress::Ip).map_err(|_| {
                format!("`container.bind` must be an IP address or \"node\", not {text:?}")
            }),
        }
    }
}

/// The source of a node's credentials for one registry.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegistryAuth {
    /// The name of a file in `registry-auth`.
    Login(String),
    /// A Docker credential helper: the part of its name after `docker-credential-`, or its absolute path.
    Helper(String),
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn section_is_parsed_and_bad_values_are_named() {
        let parse = |text: &str| toml::from_str::<ContainerSection>(text);
        let section =
            parse("bind = \"node\"\ncapabilities = [\"cap_net_admin\"]\nregistries.\"gcr.io\" = { helper = \"gcloud\" }").unwrap();
        assert_eq!(
            (section.bind, &section.registries["gcr.io"]),
            (
                Some(BindAddress::Node),
                &RegistryAuth::Helper("gcloud".into())
            )
        );
        assert_eq!(
            ["NET_ADMIN", "CHOWN", "SYS_ADMIN", "ALL"].map(|name| section.allows_capability(name)),
            [true, true, false, false]
        );
        assert!(
            parse("capabilities = [\"ALL\"]")
                .unwrap()
                .allows_capability("SYS_ADMIN")
        );
        assert!(
            parse("bind = \"eth0\"")
                .unwrap_err()
                .to_string()
                .contains("must be an IP address")
        );
    }
}
