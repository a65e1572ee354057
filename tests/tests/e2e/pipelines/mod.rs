//! Pipelines and preview environments, with real servers and a real Gitea.

mod deliveries;
mod failover;
mod gitea;
mod previews;
mod runs;
mod support;
