//! Types of the REST API, shared by the server and its clients.

pub mod access;
pub mod aliases;
pub mod analytics;
pub mod batch;
pub mod environments;
pub mod providers;
pub mod releases;
pub mod stream;
pub mod usage;
pub mod v1;
pub mod webhooks;
