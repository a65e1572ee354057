//! The leader task that advances a CA rotation. Its proposals are validated again when they are applied.
//!
//! The task also times each phase on its monotonic clock and records the elapsed time in the replicated state. A leader
//! change loses the unrecorded part, which is at most [`RECORD_INTERVAL`].

use std::time::Duration;

use optimus_common::Span;
use optimus_core::ca_rotation::{RotationDecision, evaluate_rotation, explain_rotation};
use optimus_core::state::{Command, Rotation, RotationPhase};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::store::Store;

/// Maximum time between passes.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between passes, because a thousand nodes may report in quick succession.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the elapsed time is recorded.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);

/// Advances a rotation, and holds this leader's view of it.
#[derive(Default)]
pub struct CaRotationTask {
    /// The status message that was last logged.
    last_logged: Option<String>,
    timer: Option<PhaseTimer>,
}

/// Measures the duration of the current phase.
struct PhaseTimer {
    rotation_phase: (u32, RotationPhase),
    /// The monotonic time at which the state's value was `waited`.
    since: Duration,
    waited: Span,
}

impl LeaderTask for CaRotationTask {
    const NAME: &'static str = "CA rotation";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::ZERO,
    };
    const PERIOD: Duration = MAX_POLL_INTERVAL;
    type Job = ();

    async fn pass(&mut self, store: &Store) -> NextPass {
        // Without a rotation, the state change that starts one triggers the next pass immediately.
        let pause = if step(store, self).await {
            MIN_POLL_INTERVAL
        } else {
            Duration::ZERO
        };
        NextPass {
            pause,
            timeout: MAX_POLL_INTERVAL,
        }
    }

    fn reset(&mut self) {
        *self = CaRotationTask::default();
    }
}

/// Runs one pass. Returns whether a rotation is in progress.
async fn step(store: &Store, progress: &mut CaRotationTask) -> bool {
    let state = store.state();
    let Some(rotation) = state
        .cluster
        .as_ref()
        .and_then(|c| c.authorities.rotation.as_ref())
    else {
        *progress = CaRotationTask::default();
        return false;
    };
    if let RotationDecision::Advance(_) | RotationDecision::Abort(_) = evaluate_rotation(&state) {
        propose(
            store,
            Command::StepRotation {
                number: rotation.number,
                from: rotation.phase,
            },
        )
        .await;
        return true;
    }
    let why = explain_rotation(&state);
    if progress.last_logged != why {
        if let Some(why) = &why {
            tracing::info!("{why}");
        }
        progress.last_logged = why;
    }
    if let Some(waited) =
        elapsed_to_record(store.env.clock.monotonic(), rotation, &mut progress.timer)
    {
        propose(
            store,
            Command::RotationWaited {
                number: rotation.number,
                phase: rotation.phase,
                waited,
            },
        )
        .await;
    }
    true
}

async fn propose(store: &Store, command: Command) {
    let step = matches!(command, Command::StepRotation { .. });
    match store.propose(command).await {
        Ok(applied) if step => tracing::info!(?applied, "CA rotation advanced"),
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "failed to commit a CA rotation step; retrying"),
    }
}

/// Returns the phase's elapsed time if it is due to be recorded.
fn elapsed_to_record(
    now: Duration,
    rotation: &Rotation,
    timer: &mut Option<PhaseTimer>,
) -> Option<Span> {
    let current_phase = (rotation.number, rotation.phase);
    let running = match timer {
        Some(running)
            if running.rotation_phase == current_phase && running.waited == rotation.waited =>
        {
            running
        }
        _ => {
            *timer = Some(PhaseTimer {
                rotation_phase: current_phase,
                since: now,
                waited: rotation.waited,
            });
            return None;
        }
    };
    let unrecorded = now.saturating_sub(running.since);
    let due = unrecorded >= RECORD_INTERVAL || Span::from(unrecorded) >= rotation.remaining();
    (due && rotation.remaining() > Span(0))
        .then(|| Span(running.waited.0.saturating_add(Span::from(unrecorded).0)))
}

#[cfg(test)]
mod tests {
    use optimus_common::Timestamp;

    use super::*;

    #[test]
    fn phase_time_is_recorded_every_minute_and_at_its_end() {
        let at = |s: u64| Duration::from_secs(1_000_000 + s);
        let mut rotation = Rotation {
            number: 3,
            from: 1,
            phase: RotationPhase::Sign,
            certificate: vec![],
            key_sealed: vec![],
            cross: vec![],
            overlap: Span::secs(150),
            started_at: Timestamp(0),
            phase_at: Timestamp(0),
            waited: Span::secs(20), // recorded by the previous leader
            force: false,
        };
        let mut timer = None;
        assert_eq!(elapsed_to_record(at(0), &rotation, &mut timer), None);
        assert_eq!(elapsed_to_record(at(59), &rotation, &mut timer), None);
        assert_eq!(
            elapsed_to_record(at(61), &rotation, &mut timer),
            Some(Span::secs(81))
        );
        assert_eq!(
            elapsed_to_record(at(62), &rotation, &mut timer),
            Some(Span::secs(82)),
            "the time must be proposed again if the first proposal was lost"
        );
        rotation.waited = Span::secs(82);
        assert_eq!(elapsed_to_record(at(62), &rotation, &mut timer), None);
        assert_eq!(elapsed_to_record(at(121), &rotation, &mut timer), None);
        rotation.waited = Span::secs(82 + 60);
        assert_eq!(elapsed_to_record(at(122), &rotation, &mut timer), None);
        assert_eq!(
            elapsed_to_record(at(130), &rotation, &mut timer),
            Some(Span::secs(150)),
            "the end of the phase must be recorded immediately"
        );
        rotation.phase = RotationPhase::Announce;
        rotation.waited = Span(0);
        assert_eq!(
            elapsed_to_record(at(500), &rotation, &mut timer),
            None,
            "a new phase must restart the timer"
        );
    }
}
