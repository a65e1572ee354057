//! Types of the REST API, shared by the server and its clients.

pub mod access;
pub mod alerts;
pub mod aliases;
pub mod analytics;
pub mod batch;
pub mod council;
mod council_snapshot;
pub mod diagnosis;
pub mod environments;
pub mod history;
pub mod notifications;
pub mod otlp;
pub mod pipelines;
pub mod prometheus;
pub mod providers;
pub mod releases;
pub mod stream;
pub mod usage;
pub mod v1;
pub mod webhooks;
