//! In-place updates of a running allocation: config files, resource limits, release and lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::reason::Reason;
use optimus_common::spec::{Kind, OnChange};

use super::{Worker, run_blocking};
use crate::alloc::machine::Event;
use crate::config_files;

/// Allocations whose config files changed restart at a random time within this window. They all depend on the service
/// that moved, and must not be down at the same time.
const RESTART_WINDOW: Duration = Duration::from_secs(20);
/// Minimum uptime before the config files of a run are refreshed.
const REFRESH_UPTIME_MIN: Duration = Duration::from_secs(3);

impl Worker {
    /// Re-renders the config files of the running allocation and applies the `on_change` action of each changed file.
    pub(super) async fn refresh_files(&mut self) {
        let Some(run) = self.run.clone().filter(|_| config_files::has_any(&self.spec)) else { return };
        // A process that has just started may not have installed its signal handler, so the signal would kill it.
        self.refresh_deferred = run.uptime() < REFRESH_UPTIME_MIN;
        if self.refresh_deferred {
            return;
        }
        self.services.borrow_and_update();
        let (rendered, render_error) = self.ctx.files.render(&self.alloc, &self.spec, run.attempt());
        if let Some(reason) = &render_error {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "it keeps the file it has");
        }
        self.render_error = render_error;
        let Some(rendered) = rendered else { return };
        let changed = match run_blocking(move || rendered.refresh()).await {
            Some(Ok(changed)) => changed,
            Some(Err(error)) => {
                self.render_error = Some(Reason::StartFailed { step: "write its files".to_owned(), error: error.to_string() });
                return tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, %error, "failed to write its files");
            }
            None => return,
        };
        let mut signals = BTreeSet::new();
        let mut restart_files = Vec::new();
        for (name, on_change) in changed {
            tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, file = name, ?on_change, "one of its files is another now");
            match on_change {
                OnChange::Restart if self.spec.kind == Kind::Job => {} // the job's next run gets the new file
                OnChange::Restart => restart_files.push(name),
                OnChange::Nothing => {}
                OnChange::Hup => drop(signals.insert(libc::SIGHUP)),
                OnChange::Usr1 => drop(signals.insert(libc::SIGUSR1)),
                OnChange::Usr2 => drop(signals.insert(libc::SIGUSR2)),
            }
        }
        for signal in signals {
            if let Err(error) = run.signal(signal).await {
                tracing::warn!(alloc = %self.alloc.id, signal, error = %crate::ledger::error_chain(&error), "failed to signal it");
            }
        }
        let at = || self.ctx.env.clock.monotonic() + RESTART_WINDOW.mul_f64(self.ctx.env.random_fraction());
        self.pending_restart = match (restart_files.is_empty(), self.pending_restart.take()) {
            (true, _) => None,
            (false, Some((at, _))) => Some((at, restart_files.join(", "))),
            (false, None) => Some((at(), restart_files.join(", "))),
        };
    }

    /// Restarts the run because its config files changed.
    pub(super) async fn restart_for_changed_files(&mut self) {
        let Some((_, files)) = self.pending_restart.take() else { return };
        let reason = Reason::FilesChanged { files };
        tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting it");
        self.feed(Event::LivenessFailed { attempt: self.attempt, reason }).await;
    }

    /// Moves the allocation to another release, applying the changes that need no restart.
    pub(super) async fn update(&mut self) {
        let next = self.updates.borrow_and_update().clone();
        if self.final_state.is_some() {
            return; // the allocation has already ended
        }
        match next.spec() {
            Ok(spec) if self.spec.must_restart_for(&spec) => {
                tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, "its spec changed under the same id: what runs is kept as it was started");
            }
            Ok(spec) => {
                (self.alloc, self.spec) = (next, Arc::new(spec));
                self.apply_limits().await;
                self.refresh_files().await;
            }
            Err(error) => tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, %error, "cannot read its new spec"),
        }
    }

    /// Applies the desired resource limits to the run, if they differ from the current ones.
    pub(super) async fn apply_limits(&mut self) {
        let wanted = self.spec.resources;
        if self.status.limits.is_none_or(|limits| limits == wanted) {
            (self.status.limits, self.resize_error) = (Some(wanted), None);
            return;
        }
        let Some(run) = self.run.clone() else { return }; // the next start applies them
        match self.driver.resize(self.alloc.id, run.attempt(), wanted).await {
            Ok(()) => {
                tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, limits = ?wanted, "resized as it runs");
                (self.status.limits, self.resize_error) = (Some(wanted), None);
            }
            Err(reason) => {
                tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "keeps the limits it has");
                self.resize_error = Some(reason);
            }
        }
    }

    /// Forwards a lease renewal to the runner. The runner enforces the lease, so if this fails it stops the run at
    /// expiry.
    pub(super) async fn renew_lease(&mut self) {
        let Some(((renewals, _), run)) = self.lease.as_mut().zip(self.run.clone()) else { return };
        let until = *renewals.borrow_and_update();
        if let Err(error) = run.extend_lease(until).await {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, error = %crate::ledger::error_chain(&error), "failed to pass its lease on");
        }
    }
}
