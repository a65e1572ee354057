//! Serves current readings, the metrics history and application metrics.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::protocol::Scrape;

use crate::alloc::context::AllocContext;
use crate::link::handler::MetricsHandler;
use crate::metrics::collector::{Collector, QueryResult, Unavailable};
use crate::metrics::history::{Query, Subject};
use crate::metrics::rates::Reading;

pub struct MetricsRequests {
    pub ctx: Arc<AllocContext>,
}

impl MetricsHandler for MetricsRequests {
    fn readings(&self) -> Vec<(Subject, Reading)> {
        self.ctx
            .metrics
            .as_ref()
            .map(Collector::latest)
            .unwrap_or_default()
    }
    fn history(&self, query: Query) -> BoxFuture<'_, Result<QueryResult, Unavailable>> {
        Box::pin(async move {
            self.ctx
                .metrics
                .as_ref()
                .ok_or(Unavailable)?
                .query(query)
                .await
        })
    }
    fn scrape(&self, alloc: AllocId) -> Option<Arc<Scrape>> {
        self.ctx.scrapes.latest_of(alloc)
    }
}
