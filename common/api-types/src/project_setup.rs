//! API types for setting a project up without a project file.

use std::collections::BTreeMap;

use optimus_common::ids::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The request for a worker or a cron job that has another workload's code and variables, and follows its deploys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExtendRequest {
    /// The name of the new workload.
    pub name: Name,
    /// The command line.
    pub run: String,
    /// A cron expression. With it, the new workload is a job, and otherwise a service without ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The IANA time zone of `schedule`. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
}

/// A change to the variables that the workloads of an environment share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SharedVariablesRequest {
    /// The new values, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, String>,
    /// The names in `set` that builds receive. The others in `set` lose that mark.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub build_variables: Vec<String>,
    /// The names to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unset: Vec<String>,
    /// Stored secrets whose newest versions the existing workloads will get.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SharedVariablesResponse {
    /// The workloads whose settings changed.
    pub workloads: Vec<Name>,
    /// A sentence for each workload that keeps a value of its own, or was not updated.
    pub warnings: Vec<String>,
    pub index: u64,
    /// In a dry run, the hazards that would hold the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<crate::v1::Hazard>,
}

/// The request to copy a secret's newest value from another environment of the project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CopySecretRequest {
    pub from: Name,
}

/// Where a host name points, according to the server's resolver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DnsCheck {
    pub status: DnsStatus,
    /// The addresses that the name resolves to.
    pub addresses: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DnsStatus {
    /// Every address is that of an ingress node.
    Matches,
    /// An address is not known as that of an ingress node. A proxy or NAT may still lead there.
    Elsewhere,
    /// The name does not resolve.
    Missing,
    /// The resolver did not answer in time.
    Unknown,
}
