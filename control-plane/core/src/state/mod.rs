//! The replicated state. Its tables are persistent maps, so a reader takes a snapshot with one cheap clone.

pub mod access;
mod alloc;
pub mod apply;
mod artifacts;
pub mod audit;
pub mod audit_snapshot;
mod backups;
mod builds;
pub mod ca_rotation;
pub mod command;
mod environments;
mod etag;
mod event;
mod idempotency;
mod indexes;
mod operations;
mod placing;
mod secrets;
pub mod snapshot;
mod subscribers;
pub mod tables;
mod webhooks;

pub use access::{Access, AccessChange, AccessChangeError, Binding, Subject};
pub use apply::attach_message;
pub use artifacts::*;
pub use audit::{Actor, Audit, AuditEntry, AuditResult, AuditRow};
pub use audit_snapshot::AuditSnapshot;
pub use backups::*;
pub use builds::*;
pub use ca_rotation::{
    CaRotationState, ClusterMember, OVERLAP_BOUNDS, OVERLAP_DEFAULT, PendingMembers, Rewrap, Rotation, RotationDecision, RotationPhase,
    evaluate_rotation, explain_rotation, rotation_waits_for,
};
pub use command::{
    ApplyResult, Command, CommandError, DeployItem, DeploymentAction, DeploymentStep, JobRunRequest, LEVEL, NewLimits, NodeChange,
    Placement, Plan, Proposal, RunStep, ServerFacts,
};
pub use environments::*;
pub use etag::ObjectRef;
pub use event::EventDetail;
pub use idempotency::*;
pub use placing::*;
pub use secrets::*;
pub use subscribers::*;
pub use tables::*;
pub use webhooks::*;
