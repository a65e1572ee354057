//! In-place updates of a running allocation: release, secrets and resource limits.

use std::sync::Arc;

use super::Worker;
use crate::driver::masks;

impl Worker {
    /// Moves the allocation to another release, applying the changes that need no restart.
    pub(super) async fn update(&mut self) {
        let next = self.updates.borrow_and_update().clone();
        if self.final_state.is_some() {
            return; // the allocation has already ended
        }
        match next.spec() {
            Ok(spec) if self.spec.must_restart_for(&spec) => {
                tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, "the spec changed for the same allocation ID; the replica keeps running with its original spec");
            }
            Ok(spec) => {
                self.alloc = next;
                self.spec = Arc::new(spec);
                self.update_ports().await;
                self.update_masks().await;
                self.update_scraper();
                self.apply_limits().await;
                self.refresh_files().await;
            }
            Err(error) => {
                tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, %error, "failed to read the new spec")
            }
        }
    }

    /// Opens or closes the run's host ports, as the current spec says.
    pub(super) async fn update_ports(&mut self) {
        let Some(run) = self.run.clone() else { return };
        let networks = &self.ctx.networks;
        networks.update_ports(&self.alloc, &self.spec, &run).await;
    }

    /// Makes the run mask the spec's secrets. It must precede a refresh of the config files, which may hand over new ones.
    pub(super) async fn update_masks(&mut self) {
        let Some(run) = self.run.clone() else { return };
        if let Err(error) = run.add_masks(masks::secrets(&self.spec)).await {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, error = %crate::ledger::error_chain(&error), "secrets may appear in the replica's logs until it restarts");
        }
    }

    /// Applies the desired resource limits to the run, if they differ from the current ones.
    pub(super) async fn apply_limits(&mut self) {
        let wanted = self.spec.resources;
        if self.status.limits.is_none_or(|limits| limits == wanted) {
            self.status.limits = Some(wanted);
            self.resize_error = None;
            return;
        }
        let Some(run) = self.run.clone() else { return }; // the next start applies them
        match self
            .driver
            .resize(
                self.alloc.id,
                run.attempt(),
                self.priority().weighted(wanted),
            )
            .await
        {
            Ok(()) => {
                tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, limits = ?wanted, "updated resource limits in place");
                self.status.limits = Some(wanted);
                self.resize_error = None;
            }
            Err(reason) => {
                tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "failed to update resource limits; keeping the current ones");
                self.resize_error = Some(reason);
            }
        }
    }
}
