//! A node's fingerprint: the resources, devices and conditions that its agent reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::units::{Bytes, Millicores};

/// Reports that the node's fingerprint has changed since [`Hello`](super::Hello).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FingerprintUpdate {
    /// An encoded [`NodeFingerprint`].
    pub facts: Blob,
}

/// A node's fingerprint: the facts that its agent reports about the host. Stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default, utoipa::ToSchema)]
#[schema(as = NodeFacts)]
pub struct NodeFingerprint {
    /// Host name.
    pub name: String,
    pub version: String,
    pub cpu: Millicores,
    pub memory: Bytes,
    pub arch: String,
    pub kernel: String,
    /// The cgroup version: `v1`, `v2`, `hybrid` or `none`.
    pub cgroup: String,
    /// The limits that this node cannot enforce, with the reasons.
    #[serde(default)]
    pub unenforced: Vec<String>,
    /// Names of usable drivers.
    #[serde(default)]
    pub drivers: Vec<String>,
    /// First and last port of the dynamic range.
    pub ports: (u16, u16),
    /// The address at which other hosts and users reach the node's workloads.
    pub address: String,
    /// Changes at each boot of the host.
    pub boot_id: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Other detected attributes, such as `kernel.version`, `os.name` and `driver.nvidia`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// The node's pool. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<crate::Name>,
    /// Size of the disk that workloads use.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: Bytes,
    /// Free disk space when the agent connected. For display only: scheduling uses reservations.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk_free: Bytes,
    /// Resources reserved for the host itself.
    #[serde(default, skip_serializing_if = "HostReserve::is_none")]
    pub reserved: HostReserve,
    /// Devices that can be assigned to replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceGroup>,
    /// CPU utilization when the agent connected, in thousandths, rounded to steps of 250 (`LOAD_STEP`).
    #[serde(default, skip_serializing_if = "is_idle")]
    pub load: u16,
    /// The node's current problems.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<NodeCondition>,
    /// The node's proxy. Unset if the agent runs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyFacts>,
}

/// The ports and abilities of a node's proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default)]
pub struct ProxyFacts {
    /// The TCP port that other nodes' proxies connect to.
    pub tunnel_port: Option<u16>,
    /// The ingress port for HTTP, while it is open.
    pub http_port: Option<u16>,
    /// The ingress port for HTTPS, while it is open.
    pub https_port: Option<u16>,
    /// Whether workloads can use service names and private ports. This needs root and Linux 5.9.
    pub service_names: bool,
    /// Ports that the proxy could not open and features that it cannot offer, with the reasons.
    pub problems: Vec<String>,
    /// Nodes whose tunnel port this proxy has repeatedly failed to reach. At most 16 are listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_nodes: Vec<crate::NodeId>,
    /// The ports that the proxy is configured to use for HTTP, HTTPS and tunnels, even while they are closed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub configured_ports: Vec<u16>,
    /// Whether the proxy applies redirects, response headers, compression and custom pages.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub site_settings: bool,
    /// Whether the proxy refuses the site tokens of revoked sessions, keys and roles.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub site_revocation: bool,
}

impl ProxyFacts {
    /// Maximum length of [`ProxyFacts::unreachable_nodes`].
    pub const UNREACHABLE_NODES_MAX: usize = 16;
}

/// A problem with a host. Its text does not change while the problem lasts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeCondition {
    /// One of `disk_full`, `disk_low`, `memory_pressure`, `clock_jump`, `engine_down`, `ports_open` or `reboot_required`.
    pub kind: String,
    #[serde(rename = "what")]
    pub message: String,
}

/// The granularity of the reported load. It is coarse so that the fingerprint does not change on every connection.
pub const LOAD_STEP: u16 = 250;

fn is_zero(bytes: &Bytes) -> bool {
    bytes.0 == 0
}

fn is_idle(load: &u16) -> bool {
    *load == 0
}

/// The resources that a node reserves for the host itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostReserve {
    pub cpu: Millicores,
    pub memory: Bytes,
    #[serde(default)]
    pub disk: Bytes,
}

impl HostReserve {
    pub fn is_none(&self) -> bool {
        *self == HostReserve::default()
    }
}

/// Devices of one kind with the same attributes.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
pub struct DeviceGroup {
    /// The vendor, for example `nvidia`.
    pub vendor: String,
    /// The device type, for example `gpu`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The model, for example `a100`.
    pub name: String,
    /// The ID of each device, unique on the node.
    pub ids: Vec<String>,
    /// The character device paths for each ID, if any.
    #[serde(default)]
    pub paths: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    pub attributes: BTreeMap<String, String>,
}
