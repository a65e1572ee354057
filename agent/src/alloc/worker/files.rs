//! Keeps the config files of a running allocation up to date, and signals or restarts it when they change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::reason::Reason;
use optimus_common::spec::{Kind, OnChange, WorkloadSpec};
use tokio::sync::watch;

use super::{Worker, run_blocking};
use crate::alloc::machine::Event;
use crate::storage::config_files::{self, Services};

/// Allocations whose config files changed restart at a random time within this window. They all depend on the service
/// that moved, and must not be down at the same time.
const RESTART_WINDOW: Duration = Duration::from_secs(20);
/// Minimum uptime before the config files of a run are refreshed.
const REFRESH_UPTIME_MIN: Duration = Duration::from_secs(3);

/// State of an allocation's config files.
pub(super) struct FileState {
    /// Service endpoints, which templates can refer to.
    pub(super) services: watch::Receiver<Arc<Services>>,
    /// Time of a pending restart for changed config files, and the names of those files.
    pub(super) pending_restart: Option<(Duration, String)>,
    /// The reason the config files could not be rendered or written.
    pub(super) render_error: Option<Reason>,
    /// Whether a config file refresh is deferred until the run has been up for a while.
    pub(super) refresh_deferred: bool,
}

impl FileState {
    pub(super) fn new(services: watch::Receiver<Arc<Services>>) -> Self {
        FileState {
            services,
            pending_restart: None,
            render_error: None,
            refresh_deferred: false,
        }
    }
}

impl Worker {
    /// Re-renders the config files of the running allocation and applies the `on_change` action of each changed file.
    pub(super) async fn refresh_files(&mut self) {
        let Some(run) = self
            .run
            .clone()
            .filter(|_| config_files::has_any(&self.spec))
        else {
            return;
        };
        // A process that has just started may not have installed its signal handler, so the signal would kill it.
        self.files.refresh_deferred = run.uptime() < REFRESH_UPTIME_MIN;
        if self.files.refresh_deferred {
            return;
        }
        self.files.services.borrow_and_update();
        // If a variable refers to a deleted service, only the files that use variables fail to render.
        let without_env = |_| {
            Arc::new(WorkloadSpec {
                env: Default::default(),
                ..WorkloadSpec::clone(&self.spec)
            })
        };
        let spec = self
            .ctx
            .networks
            .resolve_env(&self.alloc, &self.spec)
            .unwrap_or_else(without_env);
        let (rendered, render_error) = self.ctx.files.render(&self.alloc, &spec, run.attempt());
        if let Some(reason) = &render_error {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "failed to render a config file; keeping the current version");
        }
        self.files.render_error = render_error;
        let Some(rendered) = rendered else { return };
        let changed = match run_blocking(move || rendered.refresh()).await {
            Some(Ok(changed)) => changed,
            Some(Err(error)) => {
                self.files.render_error = Some(Reason::StartFailed {
                    step: "write the config files".to_owned(),
                    error: error.to_string(),
                });
                return tracing::error!(alloc = %self.alloc.id, workload = %self.alloc.key, %error, "failed to write the config files");
            }
            None => return,
        };
        let mut signals = BTreeSet::new();
        let mut restart_files = Vec::new();
        for (name, on_change) in changed {
            tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, file = name, ?on_change, "config file changed");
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
                tracing::warn!(alloc = %self.alloc.id, signal, error = %crate::ledger::error_chain(&error), "failed to signal the replica");
            }
        }
        let at = || {
            self.ctx.runtime.env.clock.monotonic()
                + RESTART_WINDOW.mul_f64(self.ctx.runtime.env.random_fraction())
        };
        self.files.pending_restart =
            match (restart_files.is_empty(), self.files.pending_restart.take()) {
                (true, _) => None,
                (false, Some((at, _))) => Some((at, restart_files.join(", "))),
                (false, None) => Some((at(), restart_files.join(", "))),
            };
    }

    /// Restarts the run because its config files changed.
    pub(super) async fn restart_for_changed_files(&mut self) {
        let Some((_, files)) = self.files.pending_restart.take() else {
            return;
        };
        let reason = Reason::FilesChanged { files };
        tracing::info!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting the replica");
        self.dispatch(Event::LivenessFailed {
            attempt: self.attempt,
            reason,
        })
        .await;
    }
}
