//! Passes service endpoints to the config file renderer, and caches them on disk.

use std::sync::Arc;

use optimus_common::protocol::ServiceList;

use crate::link::handler::ServiceHandler;
use crate::runtime::Runtime;
use crate::storage::config_files::ConfigFileRenderer;

pub struct ServiceUpdates {
    pub files: Arc<ConfigFileRenderer>,
    pub runtime: Runtime,
}

impl ServiceHandler for ServiceUpdates {
    fn update_services(&self, services: ServiceList) {
        self.files.update_services(&services.services);
        let files = Arc::clone(&self.files);
        self.runtime.spawn("services", async move {
            let _ = tokio::task::spawn_blocking(move || files.persist_services()).await; // errors are logged by `persist_services`
        });
    }
}
