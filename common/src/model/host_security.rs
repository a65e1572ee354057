//! The report of a host's open ports, pending security updates and SSH password login. It never enters the Raft log.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{AllocId, WorkloadKey};

/// Maximum number of ports in a report. A check says that there are more.
pub const OPEN_PORTS_MAX: usize = 500;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostSecurity {
    /// The ports that other machines can reach, unless a firewall other than that of Optimus blocks them.
    pub ports: Vec<OpenPort>,
    pub checks: Vec<HostCheck>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OpenPort {
    pub port: u16,
    pub protocol: IpProtocol,
    /// The local addresses. `0.0.0.0` stands for every IPv4 address, and `::` for every IPv6 address and usually IPv4.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    pub owner: PortOwner,
    /// The owner for display: a workload, a part of Optimus, a program or a container.
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<AllocId>,
    /// The workload as `PROJECT/ENVIRONMENT/NAME`, if you may see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    pub is_database: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IpProtocol {
    Tcp,
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PortOwner {
    Workload,
    Optimus,
    Program,
    /// A container that Optimus did not start.
    Container,
    /// The kernel, or a process that could not be inspected.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostCheck {
    pub topic: HostTopic,
    pub status: HostCheckStatus,
    pub summary: String,
    /// Set for a notice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostTopic {
    Ports,
    Updates,
    Ssh,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostCheckStatus {
    Ok,
    Notice,
    Unknown,
}

impl HostSecurity {
    /// Adds the notice of each public database port to the checks. The owners must have their final names.
    #[must_use]
    pub fn with_database_notices(mut self) -> Self {
        let notices = self.ports.iter().filter_map(OpenPort::database_notice);
        self.checks.extend(notices);
        self
    }
}

impl OpenPort {
    /// Returns the port and its protocol, such as `22/tcp`.
    pub fn label(&self) -> String {
        match self.protocol {
            IpProtocol::Tcp => format!("{}/tcp", self.port),
            IpProtocol::Udp => format!("{}/udp", self.port),
        }
    }

    /// Returns the owner and the addresses, such as `sshd on 0.0.0.0, ::`.
    pub fn describe(&self) -> String {
        let addresses = Vec::from_iter(self.addresses.iter().map(IpAddr::to_string));
        format!("{} on {}", self.name, addresses.join(", "))
    }

    pub fn assign_to(&mut self, key: &WorkloadKey) {
        self.owner = PortOwner::Workload;
        self.name = key.to_string();
        self.workload = Some(key.to_string());
    }

    /// Returns a notice if this is a database on all addresses or on a public one.
    pub fn database_notice(&self) -> Option<HostCheck> {
        if !self.is_database || self.addresses.iter().all(|ip| is_private(*ip)) {
            return None;
        }
        let name = &self.name;
        let next_step = match self.owner {
            PortOwner::Workload => {
                "remove the port from the project file or the Compose file, and connect with `optimus port-forward`".to_owned()
            }
            PortOwner::Container => format!("publish the port of {name} on 127.0.0.1 only"),
            PortOwner::Program | PortOwner::Optimus | PortOwner::Unknown => {
                format!("configure {name} to listen on 127.0.0.1 or on a private address")
            }
        };
        let summary = format!(
            "database port {} of {name} is open to the outside, unless a firewall blocks it",
            self.label()
        );
        Some(HostTopic::Ports.notice(summary, next_step))
    }
}

impl HostTopic {
    pub fn ok(self, summary: impl Into<String>) -> HostCheck {
        HostCheck {
            topic: self,
            status: HostCheckStatus::Ok,
            summary: summary.into(),
            next_step: None,
        }
    }

    pub fn notice(self, summary: impl Into<String>, next_step: impl Into<String>) -> HostCheck {
        HostCheck {
            status: HostCheckStatus::Notice,
            next_step: Some(next_step.into()),
            ..self.ok(summary)
        }
    }

    /// Reports that something could not be read.
    pub fn unknown(self, cause: impl std::fmt::Display) -> HostCheck {
        let subject = match self {
            HostTopic::Ports => "some open ports are",
            HostTopic::Updates => "security updates are",
            HostTopic::Ssh => "SSH password login is",
        };
        HostCheck {
            status: HostCheckStatus::Unknown,
            ..self.ok(format!("{subject} unknown: {cause}"))
        }
    }
}

/// Returns whether the internet cannot route to an address. VPNs such as Tailscale use 100.64.0.0/10.
fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}
