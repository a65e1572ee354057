//! Periodic checks of a running allocation for conditions that raise no event: dropped log lines, limit drift and disk
//! usage.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::protocol::VolumeUse;
use optimus_common::reason::Reason;
use optimus_common::time::Span;
use optimus_common::units::Bytes;

use super::{LOOK_EVERY, Worker, off_thread};
use crate::alloc::machine::Event;
use crate::driver::Run;
use crate::logs;
use crate::ports;
use crate::volumes;

/// Number of polls without dropped lines after which the log loss condition clears.
const LOOKS_UNTIL_CALM: u32 = 6;
/// Polls between disk usage checks, each of which walks the run's files.
const LOOKS_FOR_DISK: u32 = 6;
/// Minimum interval between volume measurements. The interval is also at least `VOLUME_CHECK_BACKOFF_FACTOR` times the
/// duration of the last one.
const VOLUMES_EVERY: Duration = Duration::from_secs(60);
const VOLUMES_PAUSE: u32 = 100;
/// Polls between checks for externally changed limits.
const LOOKS_FOR_LIMITS: u32 = 3;
/// Polls between log compression passes.
const LOOKS_FOR_LOGS: u32 = 12;

impl Worker {
    /// Checks for dropped log lines and driver-reported problems, and retries pending limit changes.
    pub(super) async fn look(&mut self) {
        self.look_at = self.ctx.env.clock.monotonic() + LOOK_EVERY;
        if self.unfit.is_some() {
            self.fit().await;
        }
        if self.young {
            self.refresh().await;
        }
        let Some(run) = self.run.clone() else { return };
        match run.trouble() {
            Some(trouble) => self.running_reason = Some(trouble),
            // The next readiness result restores the readiness reason.
            None if matches!(self.running_reason, Some(Reason::EngineDown { .. })) => {
                self.running_reason = (!self.status.ready).then_some(Reason::Starting);
            }
            None => {}
        }
        self.look_at_ports(Arc::clone(&run)).await;
        self.looks = self.looks.wrapping_add(1);
        if self.looks.is_multiple_of(LOOKS_FOR_LOGS) {
            self.tidy_logs(run.attempt()).await;
        }
        let found = Arc::clone(&run);
        if self.looks.is_multiple_of(LOOKS_FOR_LIMITS) && off_thread(move || is_astray(&*found)).await == Some(true) {
            let why = "somebody moved it out of its control group".to_owned();
            let reason = Reason::LimitNotEnforceable { what: "its limits".to_owned(), why };
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting it");
            return self.feed(Event::LivenessFailed { attempt: run.attempt(), reason }).await;
        }
        if self.looks.is_multiple_of(LOOKS_FOR_LIMITS)
            && let Some(limits) = self.status.limits.filter(|_| self.unfit.is_none())
            && self.driver.has_drifted(self.alloc.id, run.attempt(), limits).await
        {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, "somebody changed its limits: setting them again");
            self.unfit = self.driver.resize(self.alloc.id, run.attempt(), limits).await.err();
        }
        if self.spec.placement.disk.0 > 0 && self.looks.is_multiple_of(LOOKS_FOR_DISK) {
            self.look_at_disk(Arc::clone(&run)).await;
        }
        if !self.spec.placement.volumes.is_empty() && self.ctx.env.clock.monotonic() >= self.volumes_at {
            self.look_at_volumes().await;
        }
        let Some(dropped_lines) = off_thread(move || run.dropped_lines()).await else { return };
        if dropped_lines > self.dropped_lines {
            self.dropped_lines = dropped_lines;
            self.calm_looks = 0;
            if self.running_reason.is_none() || matches!(self.running_reason, Some(Reason::LogDiskFull { .. })) {
                let path = self.ctx.allocs_dir.display().to_string();
                self.running_reason = Some(Reason::LogDiskFull { path, dropped_lines });
            }
        } else if matches!(self.running_reason, Some(Reason::LogDiskFull { .. })) {
            self.calm_looks += 1;
            if self.calm_looks >= LOOKS_UNTIL_CALM {
                self.running_reason = None;
            }
        }
    }

    /// Updates the listening ports of an allocation that is not ready. A probe reports the same failure only once, but
    /// the program may start listening later.
    async fn look_at_ports(&mut self, run: Arc<dyn Run>) {
        if !matches!(self.running_reason, Some(Reason::NotReady { port: Some(_), .. })) {
            return;
        }
        let Some(found) = off_thread(move || ports::listening(&run.pids())).await else { return };
        if let Some(Reason::NotReady { listening, .. }) = &mut self.running_reason
            && *listening != found
        {
            *listening = found;
            self.status.last_lines = self.last_lines(self.attempt).await;
        }
    }

    /// Compresses closed log segments.
    async fn tidy_logs(&mut self, attempt: u32) {
        let (alloc, run_dir, logs) = (self.alloc.id, self.alloc_dir().join(attempt.to_string()), self.spec.logs);
        // Use half of the attempt's log budget. The runner's own segments take the other half.
        let budget = Bytes(logs::retention::attempt_budget(logs.size).0 / 2);
        let age = logs.age.map(Span::as_duration);
        if let Some(Err(error)) = off_thread(move || logs::pack::tidy(&run_dir, budget, age)).await {
            tracing::warn!(%alloc, %error, "failed to pack its output");
        }
    }

    /// Enforces the disk limit. Usage near the limit is reported; usage above it restarts the allocation, which frees
    /// the space.
    async fn look_at_disk(&mut self, run: Arc<dyn Run>) {
        let (limit, attempt) = (self.spec.placement.disk, run.attempt());
        let Some(used) = off_thread(move || run.disk_used()).await.flatten() else { return };
        let reason = Reason::OverDisk { used, limit };
        let told = matches!(self.running_reason, Some(Reason::OverDisk { .. }));
        if used > limit {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting it");
            self.feed(Event::LivenessFailed { attempt, reason }).await;
        } else if used.0 / 9 >= limit.0 / 10 {
            if self.running_reason.is_none() || told {
                self.running_reason = Some(reason);
            }
        } else if told {
            self.running_reason = None;
        }
    }

    /// Measures volume usage. A full volume is only reported, because a restart would not help.
    async fn look_at_volumes(&mut self) {
        let (dir, alloc, spec) = (self.ctx.allocs_dir.clone(), Arc::clone(&self.alloc), Arc::clone(&self.spec));
        let began = self.ctx.env.clock.monotonic();
        let Some((all, full)) = off_thread(move || volumes::measure(&dir, &alloc, &spec)).await else { return };
        let now = self.ctx.env.clock.monotonic();
        self.volumes_at = now + VOLUMES_EVERY.max(now.saturating_sub(began) * VOLUMES_PAUSE);
        self.status.volumes = all;
        let told = matches!(self.running_reason, Some(Reason::VolumeFull { .. }));
        if self.running_reason.is_none() || told {
            self.running_reason = full
                .and_then(|VolumeUse { name, used, size, .. }| Some(Reason::VolumeFull { volume: name.to_string(), used, size: size? }));
        }
    }
}

/// Whether the process is alive but outside its cgroup, which may even have been removed. Blocks briefly.
fn is_astray(run: &dyn Run) -> bool {
    // Check liveness second: a process that has exited meanwhile is also in no cgroup.
    let is_out = !run.pids().contains(&run.pid());
    is_out && optimus_runner::start_time(run.pid()).is_some_and(|(_, state)| !matches!(state, 'Z' | 'X'))
}
