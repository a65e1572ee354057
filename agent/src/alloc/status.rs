//! Pure conversions between state machine states and the status reported to the control plane.

use optimus_common::protocol::Phase;
use optimus_common::reason::Reason;

use super::machine::{Goal, State};

/// Returns the phase and reason for a state. `running` is the reason to report for a running allocation.
pub fn describe(state: &State, running: Option<Reason>) -> (Phase, Option<Reason>) {
    match state {
        State::Pending => (Phase::Pending, Some(Reason::Starting)),
        State::Starting { stop: false, .. } => (Phase::Starting, Some(Reason::Starting)),
        State::Starting { stop: true, .. }
        | State::Ending {
            goal: Goal::Stop, ..
        } => (Phase::Stopping, Some(Reason::StopRequested)),
        State::Running { .. } => (Phase::Running, running),
        State::Completed { reason } => (Phase::Running, Some(reason.clone())),
        State::Ending {
            goal: Goal::Restart(why) | Goal::Fail(why),
            ..
        } => (Phase::Stopping, Some(why.clone())),
        State::Backoff { reason, .. } => (Phase::Backoff, Some(reason.clone())),
        State::Stopped { reason } => (Phase::Stopped, Some(reason.clone())),
        State::Failed { reason } => (Phase::Failed, Some(reason.clone())),
    }
}

/// Reconstructs the final state from a reported phase and reason, including one reported while `after_stop` was
/// running.
pub fn final_state(phase: Phase, reason: Option<Reason>) -> State {
    let reason = match reason {
        Some(Reason::AfterStopRunning { last }) => *last,
        other => other.unwrap_or(Reason::StopRequested),
    };
    if phase == Phase::Failed {
        State::Failed { reason }
    } else {
        State::Stopped { reason }
    }
}
