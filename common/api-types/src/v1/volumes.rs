//! API types for volumes.

use optimus_common::ids::{Name, NodeId, RunId, WorkloadKey};
pub use optimus_common::model::volumes::*;
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of `PUT /v1/projects/{project}/envs/{env}/volumes/{volume}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeRequest {
    /// The name or ID of the node that stores the volume.
    pub node: String,
}

/// A named directory on one node. It outlives replicas and releases, and is deleted only on request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    pub project: Name,
    pub environment: Name,
    pub name: Name,
    pub node: NodeId,
    pub node_name: String,
    /// Whether the node is reachable.
    pub node_up: bool,
    /// The names of the replicas that use the volume. At most 100 are listed.
    pub holders: Vec<String>,
    /// The workloads whose current release requests the volume. At most 100 are listed.
    pub workloads: Vec<WorkloadKey>,
    /// Whether no replica uses the volume and no workload requests it.
    pub orphan: bool,
    /// Whether an earlier move left files on this node, with which the volume may have been created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outdated_files: bool,
    /// Whether only previews, or workloads with `backup = false`, use the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups_turned_off: bool,
    /// The approximate space used. Unset if no replica uses the volume or its usage has not been reported yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<Bytes>,
    /// The size limit. If unset, the volume can use all free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// Whether the file system enforces the size limit. Otherwise, exceeding it is only reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforced: bool,
    /// The volume's current or last move to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_move: Option<VolumeMove>,
}

/// The body of `POST /v1/projects/{project}/envs/{env}/volumes/{volume}:move`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeMoveRequest {
    /// The name or ID of the new node.
    pub to: String,
    #[serde(default)]
    pub source: VolumeSource,
    /// With the source `target`, start a volume empty if the new node has none of its files. Otherwise that is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_empty: bool,
    /// The move fails if the volume is not on the new node after this time. Defaults to `6h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Span>,
}

/// The move of a volume to another node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeMove {
    pub id: RunId,
    /// The volumes that move together, because workloads use them together.
    pub volumes: Vec<Name>,
    /// The workloads that use these volumes. At most 100 are listed.
    pub workloads: Vec<WorkloadKey>,
    pub from: NodeId,
    pub from_name: String,
    pub to: NodeId,
    pub to_name: String,
    pub source: VolumeSource,
    pub phase: VolumeMovePhase,
    /// What the move is doing or waiting for, or its result.
    pub message: String,
    /// Describes the data that the move leaves behind. Unset if it copies from the old node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_loss: Option<String>,
    pub started_at: Timestamp,
    pub deadline: Timestamp,
}
