//! Types that the replicated state stores or that agents send, and that the REST API also shows.
//!
//! Changing one changes a stored or wire format. Types that only the API uses belong in `optimus-api-types`.

pub mod acme;
pub mod alerts;
pub mod autoscaling;
pub mod backups;
pub mod builds;
pub mod changes;
pub mod checks;
pub mod council;
mod council_snapshot;
pub mod deployments;
pub mod diagnosis;
pub mod disk;
pub mod hazard;
pub mod host_security;
pub mod kept_files;
pub mod log_purge;
pub mod notifications;
pub mod otlp;
pub mod pipelines;
pub mod quotas;
pub mod rehearsal;
pub mod unsaved_files;
pub mod volumes;
pub mod webhooks;
