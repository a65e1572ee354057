//! The tables of the replicated state.
//!
//! Everything is stored as MessagePack with field names, so a new field needs `#[serde(default)]`.

use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::{AllocId, DeploymentId, Name, NodeId, TokenId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{
    Access, Alloc, Artifact, Audit, BackupKey, BackupRow, Build, Cluster, Deployment, Environment,
    EnvironmentKey, Event, IdempotencyRecord, Ingress, JobRow, JobRun, JoinToken, Node, Pool,
    Quota, QuotaKey, RebalanceRow, Release, RouterRow, Secret, SecretKey, SecretScope, ServerRow,
    SlotFailures, Subscriber, Volume, VolumeKey, VolumeMove, Webhook, Workload, WrappedDataKey,
};

/// The whole replicated state. A clone copies only a few pointers.
///
/// Rows that change often implement `Eq`, so that an [`Arc`] shared by two states compares equal by pointer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// Raft index of the last command applied.
    pub index: u64,
    pub cluster: Option<Cluster>,
    /// The control plane's servers, by Raft ID.
    #[serde(default)]
    pub servers: OrdMap<u64, Arc<ServerRow>>,
    /// Lower IDs have been used and are never reused, because two servers with one ID could split the cluster.
    #[serde(default)]
    pub next_server: u64,
    pub nodes: OrdMap<NodeId, Arc<Node>>,
    pub tokens: OrdMap<TokenId, Arc<JoinToken>>,
    pub workloads: OrdMap<WorkloadKey, Arc<Workload>>,
    /// The newest [`RELEASES_KEPT`](super::RELEASES_KEPT) releases of each workload.
    pub releases: OrdMap<(WorkloadKey, u64), Arc<Release>>,
    pub allocs: OrdMap<AllocId, Arc<Alloc>>,
    pub deployments: OrdMap<DeploymentId, Arc<Deployment>>,
    /// The newest [`EVENTS_KEPT`](super::EVENTS_KEPT) events.
    pub events: OrdMap<(u64, u32), Arc<Event>>,
    /// The counted repeats of the events of allocations that have failed.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub event_series: OrdMap<AllocId, Arc<super::EventSeries>>,
    /// Results of recent requests, so that a retry takes effect only once.
    pub requests: OrdMap<optimus_common::ids::RequestId, Arc<IdempotencyRecord>>,
    /// Slots whose allocations have failed on their nodes. An entry is cleared when a replica becomes ready.
    #[serde(default)]
    pub failures: OrdMap<(WorkloadKey, u32), SlotFailures>,
    /// Each workload's endpoint generation: the index at which its endpoints last changed.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub routes: OrdMap<WorkloadKey, u64>,
    /// Routers, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub routers: OrdMap<String, RouterRow>,
    /// The scheduling state of each job.
    #[serde(default)]
    pub jobs: OrdMap<WorkloadKey, Arc<JobRow>>,
    /// Each job's stored runs, by number.
    #[serde(default)]
    pub runs: OrdMap<(WorkloadKey, u64), Arc<JobRun>>,
    /// Rebalancing settings. `None` means no automatic rebalancing.
    #[serde(default)]
    pub rebalance: Option<RebalanceRow>,
    /// Resource quotas of projects and environments.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub quotas: OrdMap<QuotaKey, Arc<Quota>>,
    /// The security policies of the projects that forbid anything.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub security_policies: OrdMap<Name, optimus_common::security_policy::SecurityPolicy>,
    /// The privileges that administrators have granted ahead of a deploy. A grant ends with its workload or environment.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub privilege_grants:
        OrdMap<WorkloadKey, std::collections::BTreeSet<optimus_common::privilege::Privilege>>,
    /// Settings of the pools that have any.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub pools: OrdMap<optimus_common::Name, Arc<Pool>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub secrets: OrdMap<SecretKey, Arc<Secret>>,
    /// The data key of each environment that has secrets.
    #[serde(rename = "vaults", default, skip_serializing_if = "OrdMap::is_empty")]
    pub data_keys: OrdMap<SecretScope, Arc<WrappedDataKey>>,
    /// Environments and their rules.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub environments: OrdMap<EnvironmentKey, Arc<Environment>>,
    /// Volumes and their nodes.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub volumes: OrdMap<VolumeKey, Arc<Volume>>,
    /// The current or last move of each volume.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub volume_moves: OrdMap<VolumeKey, Arc<VolumeMove>>,
    /// Positions of named event subscribers.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub subscribers: OrdMap<String, Subscriber>,
    /// Metadata of the files that releases run from, or may run from.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub artifacts: OrdMap<optimus_common::artifact::Digest, Arc<Artifact>>,
    /// Builds, by ID.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub builds: OrdMap<optimus_common::BuildId, Arc<Build>>,
    /// The backup state of each workload, including removed workloads.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub backups: OrdMap<WorkloadKey, Arc<BackupRow>>,
    /// The repository password of each environment.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub backup_keys: OrdMap<SecretScope, Arc<BackupKey>>,
    /// The key that gives the holder of the recovery key access to all repositories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<Arc<BackupKey>>,
    /// The bucket from which the whole cluster can be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<Arc<super::ClusterBucket>>,
    /// Webhooks, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub webhooks: OrdMap<Name, Arc<Webhook>>,
    /// Notification receivers, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub receivers: OrdMap<Name, Arc<super::Receiver>>,
    /// The OTLP export, if it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub otlp: Option<Arc<super::OtlpRow>>,
    /// Users, roles and credentials.
    #[serde(default, skip_serializing_if = "Access::is_default")]
    pub access: Arc<Access>,
    /// The audit log.
    #[serde(default, skip_serializing_if = "Audit::is_default")]
    pub audit: Arc<Audit>,
    /// Ingress settings and certificates.
    #[serde(default, skip_serializing_if = "Ingress::is_default")]
    pub ingress: Arc<Ingress>,
    /// Alerts, their rules and silences.
    #[serde(default, skip_serializing_if = "super::Alerts::is_default")]
    pub alerts: Arc<super::Alerts>,
    /// Recommendations and self-healing policies.
    #[serde(default, skip_serializing_if = "super::Council::is_default")]
    pub council: Arc<super::Council>,
    /// Connected repositories, pipeline runs and previews.
    #[serde(default, skip_serializing_if = "super::Pipelines::is_empty")]
    pub pipelines: super::Pipelines,
    /// Derived from the tables, and rebuilt when a snapshot is loaded.
    /// Retained data and password rotations of databases.
    #[serde(default, skip_serializing_if = "super::Databases::is_empty")]
    pub databases: super::Databases,
    /// The git repositories of one-click templates, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub template_sources: OrdMap<Name, Arc<super::TemplateSource>>,
    /// How the releases of each workload ran.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub verdicts: OrdMap<WorkloadKey, Arc<super::Verdicts>>,
    /// The workloads that have yet to follow the rollback of another one of their deploy.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub pending_rollbacks: OrdMap<WorkloadKey, Arc<super::PendingRollback>>,
    /// The changes of each environment, by number. A change is removed with its last member.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub changes: OrdMap<(EnvironmentKey, u64), Arc<super::Change>>,
    /// The part that each workload had in a change, by the number of that change.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub change_members: OrdMap<(WorkloadKey, u64), Arc<super::Member>>,
    /// The volume that each mount source of an environment's Compose files got.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub volume_sources: OrdMap<super::EnvironmentKey, Arc<Vec<optimus_common::spec::VolumeSource>>>,
    /// The Compose files of each environment, and the last checks of its images.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub stack_records: OrdMap<super::EnvironmentKey, Arc<super::StackRecord>>,
    /// The workloads that have left their project file, until it declares them again.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub dropped: OrdMap<WorkloadKey, Arc<super::Dropped>>,
    /// The nodes of each workload's host paths and engine volumes, including those of removed workloads.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub local_data: OrdMap<WorkloadKey, Arc<super::LocalData>>,
    /// The nodes on which moves have left outdated files of a volume.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub volume_leftovers: OrdMap<VolumeKey, Arc<std::collections::BTreeSet<NodeId>>>,
    /// The nodes that a volume has left by any move, including an adoption. Like the files, an entry outlives its volume.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub former_volume_nodes: OrdMap<VolumeKey, Arc<std::collections::BTreeSet<NodeId>>>,
    /// The git hosts that have a stored token, by name.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub git_hosts: OrdMap<Name, Arc<super::GitHost>>,
    /// The protection that private sites had outside their project files when they were last removed.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub removed_sites: OrdMap<WorkloadKey, Arc<super::RemovedSite>>,
    #[serde(skip)]
    pub(crate) indexes: super::indexes::Indexes,
}

pub(super) fn is_false(value: &bool) -> bool {
    !value
}
