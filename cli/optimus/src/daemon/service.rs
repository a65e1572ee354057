//! Stop signals and notifications to the service manager. Without systemd, notifications do nothing.

use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Interval at which a long start or stop asks systemd for more time, and the time that it asks for.
const EXTEND_INTERVAL: Duration = Duration::from_secs(10);
const EXTENSION_USEC: u32 = 60_000_000;

/// Receives Ctrl-C and SIGTERM. A signal that arrives while nobody waits is kept.
pub(super) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(StopSignals {
            terminate: signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("failed to listen for SIGINT")?,
        })
    }

    pub(super) async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Runs a step of the startup that may wait indefinitely. A stop signal ends the process at once, which is as safe as
    /// a crash and does not wait for a DNS lookup.
    pub(super) async fn exit_during<T>(
        &mut self,
        status: &str,
        step: impl Future<Output = T>,
    ) -> T {
        let mut step = pin!(with_status(status, step));
        tokio::select! {
            output = &mut step => output,
            () = self.received() => std::process::exit(0),
        }
    }
}

/// Whether replicas cannot outlive this process and must stop with it, as in a container.
pub(super) fn stops_workloads_on_exit() -> bool {
    std::env::var_os("OPTIMUS_STOP_WORKLOADS_ON_EXIT").is_some_and(|value| !value.is_empty())
}

/// Shows `status` in `systemctl status`, and extends the unit's start or stop timeout until `step` completes.
pub(super) async fn with_status<T>(status: &str, step: impl Future<Output = T>) -> T {
    let mut step = pin!(step);
    loop {
        notify(&[
            NotifyState::Status(status),
            NotifyState::ExtendTimeoutUsec(EXTENSION_USEC),
        ]);
        if let Ok(output) = tokio::time::timeout(EXTEND_INTERVAL, &mut step).await {
            return output;
        }
    }
}

pub(super) fn report_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

pub(super) fn report_stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(state: &[NotifyState<'_>]) {
    // The variable stays set for later notifications. The agent removes it from the environment of its children.
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}
