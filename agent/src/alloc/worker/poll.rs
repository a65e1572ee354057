//! Periodic checks of a running allocation for conditions that raise no event: dropped log lines, OOM kills, limit drift
//! and disk usage.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::protocol::VolumeUsage;
use optimus_common::reason::Reason;
use optimus_common::time::Span;
use optimus_common::units::Bytes;

use super::{POLL_INTERVAL, Worker, run_blocking};
use crate::alloc::machine::Event;
use crate::driver::Run;
use crate::logs;
use crate::network::ports;
use crate::storage::volumes;

/// Polls between checks for dropped log lines, each of which wakes the runner.
const POLLS_PER_LOG_LOSS_CHECK: u32 = 3;
/// Number of checks without newly dropped lines after which the log loss condition clears.
const CHECKS_TO_CLEAR_LOG_LOSS: u32 = 2;
/// Polls between disk usage checks, each of which walks the run's files.
const POLLS_PER_DISK_CHECK: u32 = 6;
/// Interval between volume measurements, once an allocation has run for two minutes. The interval is always at least
/// `VOLUME_CHECK_BACKOFF_FACTOR` times the duration of the last one.
const VOLUME_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const VOLUME_CHECK_BACKOFF_FACTOR: u32 = 100;
/// Polls between checks for externally changed limits.
const POLLS_PER_LIMIT_CHECK: u32 = 3;
/// Polls between log compression passes.
const POLLS_PER_LOG_COMPACTION: u32 = 12;

/// Schedule and counters of the periodic checks.
#[derive(Default)]
pub(super) struct PollState {
    /// Time of the next poll. Absolute, so that other wakeups do not postpone it.
    pub(super) next_at: Duration,
    /// Time of the next volume usage measurement.
    next_volume_check_at: Duration,
    count: u32,
    /// Log lines that the run had dropped at the last check.
    pub(super) dropped_lines: u64,
    checks_without_drops: u32,
    /// The file that counts the OOM kills in the run's cgroup. It is kept because finding it costs more than reading it.
    pub(super) oom_file: Option<PathBuf>,
}

impl PollState {
    /// Schedules the next poll. Its time is rounded down to a whole second, so that allocations share their wakeups:
    /// waking an idle thread costs more than a poll does.
    pub(super) fn schedule(&mut self, now: Duration) {
        self.next_at = Duration::from_secs((now + POLL_INTERVAL).as_secs());
    }
}

impl Worker {
    /// Checks for dropped log lines and driver-reported problems, and retries pending limit changes.
    pub(super) async fn poll_run(&mut self) {
        self.polling
            .schedule(self.ctx.runtime.env.clock.monotonic());
        if self.resize_error.is_some() {
            self.apply_limits().await;
        }
        if self.files.refresh_deferred {
            self.refresh_files().await;
        }
        let Some(run) = self.run.clone() else { return };
        if self.rejoin_network(&*run).await {
            return;
        }
        match run.degraded_reason() {
            Some(degraded) => self.health.running_reason = Some(degraded),
            // The next readiness result restores the readiness reason.
            None if matches!(self.health.running_reason, Some(Reason::EngineDown { .. })) => {
                self.health.running_reason = (!self.status.ready).then_some(Reason::Starting);
            }
            None => {}
        }
        self.check_listening_ports(Arc::clone(&run)).await;
        self.polling.count = self.polling.count.wrapping_add(1);
        let checks_limits = self.polling.count.is_multiple_of(POLLS_PER_LIMIT_CHECK);
        let checks_log_loss = self.polling.count.is_multiple_of(POLLS_PER_LOG_LOSS_CHECK);
        let polled = Arc::clone(&run);
        let oom_file = self.polling.oom_file.clone();
        // These checks share a blocking task, to wake only one thread.
        let inspect = move || {
            let kills = oom_file.and_then(|file| child_oom_kills(&*polled, &file));
            (
                kills,
                checks_limits && is_outside_cgroup(&*polled),
                checks_log_loss.then(|| polled.dropped_lines()),
            )
        };
        let Some((kills, has_left_cgroup, dropped_lines)) = run_blocking(inspect).await else {
            return;
        };
        if kills > self.status.child_oom_kills && self.final_state.is_none() {
            self.status.child_oom_kills = kills;
            let limits = self.status.limits.unwrap_or(self.spec.resources);
            self.explain_oom_kill(limits.memory_limit, None).await;
        }
        if self.polling.count.is_multiple_of(POLLS_PER_LOG_COMPACTION) {
            self.compact_logs(run.attempt()).await;
        }
        if has_left_cgroup {
            let why = "the process was moved out of its cgroup".to_owned();
            let reason = Reason::LimitNotEnforceable {
                what: "resource limits".to_owned(),
                why,
            };
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting the replica");
            return self
                .dispatch(Event::LivenessFailed {
                    attempt: run.attempt(),
                    reason,
                })
                .await;
        }
        if checks_limits
            && let Some(limits) = self.status.limits.filter(|_| self.resize_error.is_none())
            && let limits = self.priority().weighted(limits)
            && self
                .driver
                .has_drifted(self.alloc.id, run.attempt(), limits)
                .await
        {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, "resource limits were changed externally; reapplying them");
            self.resize_error = self
                .driver
                .resize(self.alloc.id, run.attempt(), limits)
                .await
                .err();
        }
        if self.spec.placement.disk.0 > 0 && self.polling.count.is_multiple_of(POLLS_PER_DISK_CHECK)
        {
            self.check_disk_usage(run).await;
        }
        if !self.spec.placement.volumes.is_empty()
            && self.ctx.runtime.env.clock.monotonic() >= self.polling.next_volume_check_at
        {
            self.check_volume_usage().await;
        }
        if let Some(dropped_lines) = dropped_lines {
            self.report_log_loss(dropped_lines);
        }
    }

    /// Reports that the run is dropping log lines, and clears that condition once the count has stopped growing.
    fn report_log_loss(&mut self, dropped_lines: u64) {
        if dropped_lines > self.polling.dropped_lines {
            self.polling.dropped_lines = dropped_lines;
            self.polling.checks_without_drops = 0;
            if self.health.running_reason.is_none()
                || matches!(self.health.running_reason, Some(Reason::LogDiskFull { .. }))
            {
                let path = self.ctx.allocs_dir.display().to_string();
                self.health.running_reason = Some(Reason::LogDiskFull {
                    path,
                    dropped_lines,
                });
            }
        } else if matches!(self.health.running_reason, Some(Reason::LogDiskFull { .. })) {
            self.polling.checks_without_drops += 1;
            if self.polling.checks_without_drops >= CHECKS_TO_CLEAR_LOG_LOSS {
                self.health.running_reason = None;
            }
        }
    }

    /// Updates the listening ports of an allocation that is not ready. A probe reports the same failure only once, but
    /// the program may start listening later.
    async fn check_listening_ports(&mut self, run: Arc<dyn Run>) {
        if !matches!(
            self.health.running_reason,
            Some(Reason::NotReady { port: Some(_), .. })
        ) {
            return;
        }
        let Some(found) = run_blocking(move || ports::listening(&run.pids())).await else {
            return;
        };
        if let Some(Reason::NotReady { listening, .. }) = &mut self.health.running_reason
            && *listening != found
        {
            *listening = found;
            self.refresh_last_lines().await;
        }
    }

    /// Compresses closed log segments.
    async fn compact_logs(&mut self, attempt: u32) {
        let alloc = self.alloc.id;
        let run_dir = self.alloc_dir().join(attempt.to_string());
        let logs = self.spec.logs;
        // Use half of the attempt's log budget. The runner's own segments take the other half.
        let budget = Bytes(logs::retention::attempt_budget(logs.size).0 / 2);
        let age = logs.age.map(Span::as_duration);
        if let Some(Err(error)) =
            run_blocking(move || logs::compress::compact(&run_dir, budget, age)).await
        {
            tracing::warn!(%alloc, %error, "failed to compress logs");
        }
    }

    /// Enforces the disk limit. Usage near the limit is reported; usage above it restarts the allocation, which frees
    /// the space.
    async fn check_disk_usage(&mut self, run: Arc<dyn Run>) {
        let limit = self.spec.placement.disk;
        let attempt = run.attempt();
        let Some(used) = run_blocking(move || run.disk_used()).await.flatten() else {
            return;
        };
        let reason = Reason::DiskNearlyFull { used, limit };
        let reported = matches!(
            self.health.running_reason,
            Some(Reason::DiskNearlyFull { .. })
        );
        if used > limit {
            tracing::warn!(alloc = %self.alloc.id, workload = %self.alloc.key, %reason, "restarting the replica");
            self.dispatch(Event::LivenessFailed { attempt, reason })
                .await;
        } else if used.0 / 9 >= limit.0 / 10 {
            if self.health.running_reason.is_none() || reported {
                self.health.running_reason = Some(reason);
            }
        } else if reported {
            self.health.running_reason = None;
        }
    }

    /// Measures volume usage. A full volume is only reported, because a restart would not help.
    async fn check_volume_usage(&mut self) {
        let dir = self.ctx.allocs_dir.clone();
        let alloc = Arc::clone(&self.alloc);
        let spec = Arc::clone(&self.spec);
        let started_at = self.ctx.runtime.env.clock.monotonic();
        let Some((usage, full)) = run_blocking(move || volumes::measure(&dir, &alloc, &spec)).await
        else {
            return;
        };
        let now = self.ctx.runtime.env.clock.monotonic();
        self.polling.next_volume_check_at =
            now + volume_check_interval(self.polling.count, now.saturating_sub(started_at));
        self.status.volumes = usage;
        let reported = matches!(self.health.running_reason, Some(Reason::VolumeFull { .. }));
        if self.health.running_reason.is_none() || reported {
            self.health.running_reason = full.and_then(
                |VolumeUsage {
                     name, used, size, ..
                 }| {
                    Some(Reason::VolumeFull {
                        volume: name.to_string(),
                        used,
                        size: size?,
                    })
                },
            );
        }
    }
}

/// Returns the time until the next volume measurement. It is shorter for a new allocation, because many programs write
/// most of their data while they start.
fn volume_check_interval(polls: u32, last_duration: Duration) -> Duration {
    (POLL_INTERVAL * (polls / 2))
        .min(VOLUME_CHECK_INTERVAL)
        .max(last_duration * VOLUME_CHECK_BACKOFF_FACTOR)
}

/// Whether the process is alive but outside its cgroup, which may even have been removed. Blocks briefly.
fn is_outside_cgroup(run: &dyn Run) -> bool {
    // Check liveness second: a process that has exited meanwhile is also in no cgroup.
    !run.pids().contains(&run.pid()) && is_alive(run)
}

/// Returns the number of OOM kills in the run's cgroup, if there were any and the main process survived. Blocks briefly.
fn child_oom_kills(run: &dyn Run, oom_file: &Path) -> Option<u64> {
    let kills = optimus_runner::oom_kills(&std::fs::read_to_string(oom_file).ok()?);
    // Check liveness second: a kill of the main process is reported with its exit.
    (kills > 0 && is_alive(run)).then_some(kills)
}

fn is_alive(run: &dyn Run) -> bool {
    optimus_runner::start_time(run.pid()).is_some_and(|(_, state)| !matches!(state, 'Z' | 'X'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_within_a_second_are_rescheduled_together_and_do_not_drift() {
        let next_poll = |millis: u64| {
            let mut state = PollState::default();
            state.schedule(Duration::from_millis(millis));
            state.next_at.as_millis()
        };
        assert_eq!(
            [7_000, 7_003, 7_999, 12_003].map(next_poll),
            [12_000, 12_000, 12_000, 17_000]
        );
    }

    #[test]
    fn volumes_are_measured_more_often_after_the_start_unless_that_is_slow() {
        let seconds = |polls: u32, millis: u64| {
            volume_check_interval(polls, Duration::from_millis(millis)).as_secs()
        };
        assert_eq!(
            [1, 2, 4, 24, u32::MAX].map(|polls| seconds(polls, 1)),
            [0, 5, 10, 60, 60]
        );
        assert_eq!([1, 24].map(|polls| seconds(polls, 2000)), [200, 200]);
    }
}
