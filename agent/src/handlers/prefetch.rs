//! Prefetches images and artifacts, and gives the artifact cache its server connection.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::spec::WorkloadSpec;

use crate::link::handler::{ConnectionListener, PrefetchHandler};
use crate::manager::Manager;
use crate::network::ServerLink;
use crate::storage::artifacts::Artifacts;

pub struct PrefetchRequests {
    pub manager: Arc<Manager>,
}

impl PrefetchHandler for PrefetchRequests {
    fn prefetch(&self, spec: WorkloadSpec) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(driver) = self.manager.driver_for(&spec) else {
                return Ok(());
            };
            driver
                .fetch(Arc::new(spec))
                .await
                .map_err(|error| error.reason.to_string())
        })
    }
}

impl ConnectionListener for Artifacts {
    fn set_connection(&self, link: Option<ServerLink>) {
        self.set_link(link);
    }
}
