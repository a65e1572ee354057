//! Detects a Raft core that hangs or has died silently. Nothing else would notice, and a server that neither leads,
//! follows nor exits is worse than a dead one.
//!
//! Once per second, the watchdog sends a probe that a live core answers immediately. A core that is waiting for the
//! disk is not stuck: openraft 0.9 waits for each flush, and disks can be slow.

use std::future::Future;
use std::time::Duration;

use openraft::AsyncRuntime;
use tokio::sync::watch;

use crate::fatal::FatalSignal;
use crate::runtime::Runtime;

/// Interval between probes, and the unit of the limits below. A pause of the whole process counts as one tick.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The core is stuck after this many ticks without a response while the log store is idle.
const STUCK_CORE_TICKS: u32 = 5;
/// The disk is considered dead after this many ticks without a response.
const DEAD_DISK_TICKS: u32 = 60;
/// Limit on ticks in which no committed entry is applied. It is much longer, because restoring a large snapshot takes
/// time.
const STALLED_APPLY_TICKS: u32 = 300;

/// Runs until `stop`, or until the fatal signal is raised.
///
/// `probe` returns the committed index, `busy` returns whether the core is waiting for the log store, and `on_tick`
/// runs once per tick.
pub(crate) async fn watch<A, E>(
    probe: impl Fn() -> A,
    busy: impl Fn() -> bool,
    applied: watch::Receiver<u64>,
    on_tick: impl Fn() -> E,
    mut stop: watch::Receiver<bool>,
    fatal: FatalSignal,
) where
    A: Future<Output = Result<u64, String>>,
    E: Future<Output = ()>,
{
    let mut last_applied = 0;
    let mut stalled_ticks = 0;
    while fatal.get().is_none() {
        tokio::select! {
            biased;
            _ = stop.wait_for(|s| *s) => return,
            () = Runtime::sleep(PROBE_INTERVAL) => {}
        }
        on_tick().await;
        let mut response = std::pin::pin!(probe());
        let mut silent = 0;
        let mut waited = 0;
        let committed = loop {
            tokio::select! {
                biased;
                _ = stop.wait_for(|s| *s) => return,
                committed = &mut response => break committed,
                () = Runtime::sleep(PROBE_INTERVAL) => {}
            }
            waited += 1;
            silent = if busy() { 0 } else { silent + 1 };
            if silent == STUCK_CORE_TICKS {
                return fatal.raise(format!("the raft core has not responded for {STUCK_CORE_TICKS} s and is not waiting for the disk"));
            }
            if waited == DEAD_DISK_TICKS {
                return fatal.raise(format!("the raft core has not responded for {DEAD_DISK_TICKS} s: a disk write or flush is stuck"));
            }
        };
        let applied_index = *applied.borrow();
        match committed {
            Err(reason) => return fatal.raise(format!("the raft core has stopped: {reason}")),
            Ok(committed) if committed > applied_index && applied_index == last_applied => {
                stalled_ticks += 1
            }
            Ok(_) => stalled_ticks = 0,
        }
        last_applied = applied_index;
        if stalled_ticks == STALLED_APPLY_TICKS {
            return fatal.raise(format!("the state machine has been stuck at log entry {applied_index} for {STALLED_APPLY_TICKS} s"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs the watchdog against a core whose behaviour is a function of the elapsed seconds. Returns the end time and
    /// the fatal reason.
    async fn run_watchdog(
        core: impl Fn(u64) -> Option<Result<u64, String>>,
        busy: impl Fn(u64) -> bool,
        applied: u64,
    ) -> (u64, Option<String>) {
        let fatal = FatalSignal::new();
        let began = tokio::time::Instant::now();
        let second = || began.elapsed().as_secs();
        let (_stop, stopping) = watch::channel(false);
        let (_applied, applied) = watch::channel(applied);
        let ticks = Cell::new(0u64);
        let probe = || async {
            loop {
                match core(second()) {
                    Some(response) => return response,
                    None => Runtime::sleep(Duration::from_millis(100)).await,
                }
            }
        };
        let on_tick = || async { ticks.set(ticks.get() + 1) };
        let watching = watch(
            probe,
            || busy(second()),
            applied,
            on_tick,
            stopping,
            fatal.clone(),
        );
        let _ = tokio::time::timeout(Duration::from_secs(1000), watching).await;
        assert!(ticks.get() > 0);
        (second(), fatal.get())
    }

    #[tokio::test(start_paused = true)]
    async fn live_core_and_slow_flush_are_not_fatal() {
        assert_eq!(
            run_watchdog(|_| Some(Ok(7)), |_| false, 7).await,
            (1000, None)
        );
        // One flush takes 30 seconds.
        assert_eq!(
            run_watchdog(
                |s| (!(10..40).contains(&s)).then_some(Ok(7)),
                |s| (10..40).contains(&s),
                7
            )
            .await,
            (1000, None)
        );
        // Unexplained pauses of four seconds.
        assert_eq!(
            run_watchdog(|s| (s % 10 > 4).then_some(Ok(7)), |_| false, 7).await,
            (1000, None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_or_dead_core_disk_or_state_machine_is_fatal() {
        let (at, reason) = run_watchdog(|s| (s < 10).then_some(Ok(7)), |_| false, 7).await;
        assert!(
            (15..=16).contains(&at)
                && reason
                    .as_ref()
                    .is_some_and(|r| r.contains("is not waiting for the disk")),
            "{at} {reason:?}"
        );
        let (at, reason) = run_watchdog(|s| (s < 10).then_some(Ok(7)), |_| true, 7).await;
        assert!(
            (70..=71).contains(&at) && reason.as_ref().is_some_and(|r| r.contains("flush")),
            "{at} {reason:?}"
        );
        let (at, reason) = run_watchdog(
            |s| {
                Some(if s < 10 {
                    Ok(7)
                } else {
                    Err("panicked".to_owned())
                })
            },
            |_| true,
            7,
        )
        .await;
        assert!(
            at == 10 && reason.as_ref().is_some_and(|r| r.contains("panicked")),
            "{at} {reason:?}"
        );
        let (at, reason) = run_watchdog(|_| Some(Ok(8)), |_| false, 7).await;
        assert!(
            (300..=302).contains(&at) && reason.as_ref().is_some_and(|r| r.contains("log entry 7")),
            "{at} {reason:?}"
        );
    }
}
