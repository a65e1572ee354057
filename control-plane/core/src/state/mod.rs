//! The replicated state: tables, commands and events. [`crate::apply`] applies commands to it.
//!
//! The tables are persistent maps, so a reader takes a snapshot with one cheap clone.

pub mod access;
mod acme;
mod alerts;
mod allocs;
mod artifacts;
pub mod audit;
mod audit_export;
pub mod audit_snapshot;
mod autoscaling;
mod backups;
mod builds;
pub mod ca_rotation;
pub(crate) mod claims;
mod cluster;
pub mod command;
mod council;
mod databases;
mod decode;
mod deployments;
mod drains;
mod environments;
mod etag;
mod event;
mod event_repeats;
mod feature;
pub mod host_owners;
mod idempotency;
mod indexes;
mod ingress;
mod jobs;
mod nodes;
mod notifications;
mod one_offs;
mod otlp;
mod overrides;
mod pipeline_changes;
mod pipelines;
mod pools;
mod quotas;
mod recovery;
mod removed_volumes;
mod resources;
mod secrets;
mod security_policy;
pub mod snapshot;
mod spec_features;
mod standby;
mod subscribers;
mod tables;
mod template_sources;
mod traffic;
mod verdicts;
mod volume_moves;
mod volume_placement;
mod volumes;
mod wal_status;
mod webhooks;
mod workloads;

pub use access::{Access, AccessChange, AccessChangeError, Binding, Subject};
pub use acme::*;
pub use alerts::*;
pub use allocs::*;
pub use artifacts::*;
pub use audit::{Actor, Audit, AuditEntry, AuditResult, AuditRow};
pub use audit_snapshot::{AuditSnapshot, Wording};
pub use autoscaling::*;
pub use backups::*;
pub use builds::*;
pub use ca_rotation::{
    CaRotationState, ClusterMember, OVERLAP_BOUNDS, OVERLAP_DEFAULT, Rewrap, Rotation,
    RotationPhase,
};
pub use cluster::*;
pub use command::{
    ApplyResult, Command, CommandError, DeployItem, DeploymentAction, DeploymentStep,
    JobRunRequest, NewLimits, NodeChange, Placement, Plan, Proposal, RunStep, ServerFacts,
};
pub use council::*;
pub use databases::*;
pub use deployments::*;
pub use drains::*;
pub use environments::*;
pub use etag::ObjectRef;
pub use event::*;
pub use event_repeats::*;
pub use feature::{Feature, LEVEL};
pub use idempotency::*;
pub use ingress::*;
pub use jobs::*;
pub use nodes::*;
pub use notifications::*;
pub use one_offs::*;
pub use otlp::*;
pub(crate) use overrides::{NAMED_OVERRIDES_MAX, entries_of};
pub use pipeline_changes::*;
pub use pipelines::*;
pub use pools::*;
pub use quotas::*;
pub use resources::*;
pub use secrets::*;
pub use security_policy::*;
pub(crate) use spec_features::required_features;
pub use standby::*;
pub use subscribers::*;
pub use tables::*;
pub use template_sources::*;
pub use traffic::*;
pub use verdicts::*;
pub use volume_moves::*;
pub use volume_placement::*;
pub use volumes::*;
pub use wal_status::{WalLag, WalStatus};
pub use webhooks::*;
pub use workloads::*;
