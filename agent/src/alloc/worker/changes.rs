//! In-place updates of a running allocation: config files, resource limits, release and lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::reason::Reason;
use optimus_common::spec::{Kind, OnChange};

use super::{Worker, off_thread};
use crate::alloc::machine::Event;
use crate::files;

/// Allocations whose config files changed restart at a random time within this window. They all depend on the service
/// that moved, and must not be down at the same time.
const ANEW_WITHIN: Duration = Duration::from_secs(20);
/// Minimum uptime before the config files of a run are refreshed.
const SETTLED: Duration = Duration::from_secs(3);

impl Worker {
    /// Re-renders the config files of the running allocation and applies the `on_change` action of each changed file.
    pub(super) async fn refresh(&mut self) {
        let Some(run) = self.run.clone().filter(|_| files::has_any(&self.spec)) else { return };
        // A process that has just started may not have installed its signal handler, so the signal would kill it.
        self.young = run.up() < SETTLED;
        if self.young {
            return;
        }
        self.services.borrow_and_update();
        let (made, unmade) = self.ctx.files.make(&self.alloc, &self.spec, run.attempt());
        if let Some(reason) = &unmade {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "it keeps the file it has");
        }
        self.unmade = unmade;
        let Some(made) = made else { return };
        let changed = match off_thread(move || made.refresh()).await {
            Some(Ok(changed)) => changed,
            Some(Err(error)) => {
                self.unmade = Some(Reason::StartFailed { step: "write its files".to_owned(), error: error.to_string() });
                return tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, %error, "failed to write its files");
            }
            None => return,
        };
        let mut signals = BTreeSet::new();
        let mut anew = Vec::new();
        for (name, on_change) in changed {
            tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, file = name, ?on_change, "one of its files is another now");
            match on_change {
                OnChange::Restart if self.spec.kind == Kind::Job => {} // the job's next run gets the new file
                OnChange::Restart => anew.push(name),
                OnChange::Nothing => {}
                OnChange::Hup => drop(signals.insert(libc::SIGHUP)),
                OnChange::Usr1 => drop(signals.insert(libc::SIGUSR1)),
                OnChange::Usr2 => drop(signals.insert(libc::SIGUSR2)),
            }
        }
        for signal in signals {
            if let Err(error) = run.signal(signal).await {
                tracing::warn!(alloc = %self.alloc.id, signal, error = %crate::ledger::chain(&error), "failed to signal it");
            }
        }
        let at = || self.ctx.env.clock.monotonic() + ANEW_WITHIN.mul_f64(self.ctx.env.fraction());
        self.outdated = match (anew.is_empty(), self.outdated.take()) {
            (true, _) => None,
            (false, Some((at, _))) => Some((at, anew.join(", "))),
            (false, None) => Some((at(), anew.join(", "))),
        };
    }

    /// Restarts the run because its config files changed.
    pub(super) async fn start_anew(&mut self) {
        let Some((_, files)) = self.outdated.take() else { return };
        let reason = Reason::FilesChanged { files };
        tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting it");
        self.feed(Event::LivenessFailed { attempt: self.attempt, reason }).await;
    }

    /// Moves the allocation to another release, applying the changes that need no restart.
    pub(super) async fn update(&mut self) {
        let next = self.updates.borrow_and_update().clone();
        if self.over.is_some() {
            return; // the allocation has already ended
        }
        match next.spec() {
            Ok(spec) if self.spec.must_restart_for(&spec) => {
                tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, "its spec changed under the same id: what runs is kept as it was started");
            }
            Ok(spec) => {
                (self.alloc, self.spec) = (next, Arc::new(spec));
                self.fit().await;
                self.refresh().await;
            }
            Err(error) => tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, %error, "cannot read its new spec"),
        }
    }

    /// Applies the desired resource limits to the run, if they differ from the current ones.
    pub(super) async fn fit(&mut self) {
        let wanted = self.spec.resources;
        if self.status.limits.is_none_or(|limits| limits == wanted) {
            (self.status.limits, self.unfit) = (Some(wanted), None);
            return;
        }
        let Some(run) = self.run.clone() else { return }; // the next start applies them
        match self.driver.resize(self.alloc.id, run.attempt(), wanted).await {
            Ok(()) => {
                tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, limits = ?wanted, "resized as it runs");
                (self.status.limits, self.unfit) = (Some(wanted), None);
            }
            Err(reason) => {
                tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "keeps the limits it has");
                self.unfit = Some(reason);
            }
        }
    }

    /// Forwards a lease renewal to the runner. The runner enforces the lease, so if this fails it stops the run at
    /// expiry.
    pub(super) async fn renew_lease(&mut self) {
        let Some(((renewals, _), run)) = self.lease.as_mut().zip(self.run.clone()) else { return };
        let until = *renewals.borrow_and_update();
        if let Err(error) = run.lease(until).await {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, error = %crate::ledger::chain(&error), "failed to pass its lease on");
        }
    }
}
