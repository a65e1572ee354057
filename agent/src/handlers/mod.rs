//! The agent's implementations of the traits in [`crate::link::handler`], one file per feature.
//!
//! Handlers may query the allocation manager, which does not know them. The manager itself handles desired sets.

mod attach;
pub mod backup;
mod build;
mod database_trial;
pub mod disk;
pub mod facts;
mod host_security;
mod lease;
pub mod logs;
mod metrics;
pub mod otlp;
mod prefetch;
mod routing;
mod services;
mod volumes;

use std::sync::Arc;

use self::attach::AttachRequests;
use self::backup::BackupRequests;
use self::build::BuildRequests;
use self::disk::DiskRequests;
use self::facts::NodeFacts;
use self::host_security::HostSecurityRequests;
use self::logs::LogRequests;
use self::metrics::MetricsRequests;
use self::prefetch::PrefetchRequests;
use self::routing::RoutingUpdates;
use self::services::ServiceUpdates;
use self::volumes::VolumeRequests;
use crate::alloc::context::AllocContext;
use crate::builds::Builds;
use crate::data_dir::VOLUMES;
use crate::link::handler::{ConnectionListener, Handlers};
use crate::manager::Manager;
use crate::otlp::Exporter;

/// Creates the handlers of a running agent.
pub fn create(
    manager: &Arc<Manager>,
    ctx: &Arc<AllocContext>,
    facts: Arc<NodeFacts>,
    builds: Arc<Builds>,
    otlp: Arc<Exporter>,
    disk: DiskRequests,
) -> Handlers {
    let mut connection_listeners: Vec<Arc<dyn ConnectionListener>> = vec![ctx.backups.clone()];
    if let Some(artifacts) = &ctx.artifacts {
        connection_listeners.push(artifacts.clone());
    }
    Handlers {
        allocs: manager.clone(),
        facts,
        lease: ctx.leases.clone(),
        services: Arc::new(ServiceUpdates {
            files: ctx.files.clone(),
            runtime: ctx.runtime.clone(),
        }),
        routing: Arc::new(RoutingUpdates {
            proxy: ctx.networks.0.clone(),
        }),
        metrics: Arc::new(MetricsRequests { ctx: ctx.clone() }),
        logs: Arc::new(LogRequests {
            manager: manager.clone(),
            ctx: ctx.clone(),
        }),
        otlp,
        attach: Arc::new(AttachRequests::new(ctx.clone())),
        prefetch: Arc::new(PrefetchRequests::new(manager.clone(), ctx.clone())),
        volumes: Arc::new(VolumeRequests {
            volumes_dir: ctx.allocs_dir.with_file_name(VOLUMES),
        }),
        host_security: Arc::new(HostSecurityRequests::new(
            ctx.clone(),
            disk.container.clone(),
            disk.data_dir.clone(),
        )),
        disk: Arc::new(disk),
        backups: Arc::new(BackupRequests {
            manager: manager.clone(),
            ctx: ctx.clone(),
        }),
        builds: Arc::new(BuildRequests {
            builds,
            runtime: ctx.runtime.clone(),
        }),
        connection_listeners,
    }
}
