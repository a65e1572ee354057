//! Keeps the scraping of a run's metrics in line with its spec.

use optimus_common::reason::Reason;

use super::Worker;
use crate::network::ports;
use crate::scrape::{Endpoint, Scraper, Target};

impl Worker {
    /// Starts, replaces or stops the run's scraper.
    pub(super) fn update_scraper(&mut self) {
        let target = self.scrape_target();
        let Some(probes) = &mut self.health.probes else {
            return;
        };
        if probes.scraper.as_ref().map(Scraper::target) != target.as_ref() {
            probes.scraper = target.map(|target| self.ctx.scrapes.start(target, &self.ctx.runtime));
        }
    }

    fn scrape_target(&self) -> Option<Target> {
        let metrics = self.spec.monitoring.metrics.as_ref()?;
        let run = self.run.as_ref().filter(|_| self.final_state.is_none())?;
        let mut ports = ports::run_ports(&self.alloc, &self.spec).into_iter();
        let port = ports.find(|port| {
            metrics
                .port
                .as_ref()
                .is_none_or(|name| name == port.name.as_str())
        })?;
        let is_private = self.ctx.networks.is_private(self.alloc.id);
        let endpoint = Endpoint {
            port: port.host.filter(|_| !is_private).unwrap_or(port.inner),
            private_pid: is_private.then(|| run.pid()),
            path: metrics.path.clone(),
            interval: metrics.interval,
            max_series: metrics.max_series,
        };
        Some(Target {
            alloc: self.alloc.id,
            key: self.alloc.key.clone(),
            index: self.alloc.index,
            started_at: run.started_at(),
            endpoint,
        })
    }

    pub(super) fn scraper(&self) -> Option<&Scraper> {
        self.health.probes.as_ref()?.scraper.as_ref()
    }

    /// Returns why the scrapes of a ready replica fail.
    pub(super) fn scrape_failure(&self) -> Option<Reason> {
        self.scraper()
            .filter(|_| self.status.ready)?
            .error()
            .map(|why| Reason::ScrapeFailed { why })
    }
}
