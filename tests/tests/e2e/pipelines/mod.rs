//! Pipelines and preview environments, with real servers and a real git server or Gitea.

mod caches;
mod changes;
mod compose;
mod deliveries;
mod failover;
mod first_deploy;
mod git_host;
mod git_server;
mod gitea;
mod hazards;
mod port_scan;
mod previews;
mod private_sites;
mod refs;
mod runs;
mod source;
mod support;

pub(crate) use gitea::installed_gitea;
