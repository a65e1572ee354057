//! The replicated state. Its tables are persistent maps, so a reader takes a snapshot with one cheap clone.

pub mod access;
mod alloc;
mod answered;
pub mod apply;
mod artifacts;
pub mod audit;
pub mod authority;
mod backups;
mod builds;
pub mod command;
mod environments;
mod happened;
mod indexes;
mod operations;
mod placing;
mod secrets;
pub mod snapshot;
mod stamp;
mod subscribers;
pub mod tables;
pub mod told;
mod webhooks;

pub use access::{Access, AccessChange, AccessRefusal, Binding, Subject};
pub use answered::*;
pub use apply::entered;
pub use artifacts::*;
pub use audit::{Actor, Audit, AuditEntry, AuditResult, AuditRow};
pub use authority::{
    Authorities, Left, Member, OVERLAP, OVERLAP_DEFAULT, Rewrap, Rotation, RotationPhase, RotationVerdict, explain_rotation,
    judge_rotation, rotation_waits_for,
};
pub use backups::*;
pub use builds::*;
pub use command::{
    Applied, Command, DeployItem, DeploymentStep, LEVEL, NewLimits, NodeChange, Placement, Plan, Proposal, Refusal, RunOrder, RunStep,
    ServerFacts, Steering,
};
pub use environments::*;
pub use happened::Happened;
pub use placing::*;
pub use secrets::*;
pub use stamp::Row;
pub use subscribers::*;
pub use tables::*;
pub use told::Told;
pub use webhooks::*;
