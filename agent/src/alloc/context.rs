//! The services that the manager and all allocation workers share.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::Notify;

use super::lease::Leases;
use super::machine::Now;
use super::reports::Reports;
use crate::backup::{BackupContext, Backups};
use crate::driver::Driver;
use crate::driver::registry::RunRegistry;
use crate::health::results::CheckHistory;
use crate::ledger::LedgerWriter;
use crate::metrics::collector::Collector;
use crate::metrics::node_memory::NodeMemory;
use crate::node::retention::RetentionSection;
use crate::proxy::RunNetworks;
use crate::runtime::Runtime;
use crate::scrape::Scrapes;
use crate::storage::artifacts::Artifacts;
use crate::storage::config_files::ConfigFileRenderer;

/// State shared by all workers of an agent. A feature belongs here only if workers call it.
pub struct AllocContext {
    pub runtime: Runtime,
    pub reports: Arc<Reports>,
    pub ledger: Arc<LedgerWriter>,
    /// Holds `<alloc>/<attempt>/`.
    pub allocs_dir: PathBuf,
    pub retention: RetentionSection,
    /// Notified when a worker exits.
    pub worker_ended: Notify,
    /// `None` if metrics collection is disabled.
    pub metrics: Option<Collector>,
    /// The lease that exclusive allocations need in order to run.
    pub leases: Arc<Leases>,
    pub run_registry: Arc<RunRegistry>,
    pub memory: Arc<NodeMemory>,
    /// Latest health check results.
    pub checks: Arc<CheckHistory>,
    /// Latest application metrics.
    pub scrapes: Arc<Scrapes>,
    /// `None` if this agent does not fetch artifacts.
    pub artifacts: Option<Arc<Artifacts>>,
    pub backups: Arc<Backups>,
    pub files: Arc<ConfigFileRenderer>,
    pub networks: RunNetworks,
}

impl AllocContext {
    /// Returns the handles that backup operations use.
    pub fn for_backups(&self, drivers: Vec<Arc<dyn Driver>>) -> Arc<BackupContext> {
        Arc::new(BackupContext {
            runtime: self.runtime.clone(),
            allocs_dir: self.allocs_dir.clone(),
            files: Arc::clone(&self.files),
            networks: self.networks.clone(),
            run_registry: Arc::clone(&self.run_registry),
            drivers,
        })
    }

    pub(super) fn now(&self) -> Now {
        Now {
            wall: self.runtime.env.clock.now(),
            mono: self.runtime.env.clock.monotonic(),
        }
    }
}
