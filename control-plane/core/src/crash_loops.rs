//! Detects crash loops.

use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_common::{Reason, Span, Timestamp};

use crate::deployments::watch::{self, CRASH_LOOP_CRASHES};
use crate::state::{Alloc, State};

/// A crash after a longer run is not part of a loop.
const LOOP_RUN_MAX: Span = Span::secs(25 * 3600);

/// Reports a replica that keeps crashing, even if it is ready now. It has recovered once it has run for
/// `restart.reset_after`, and for twice as long as before its last crash.
pub fn crash_loop(state: &State, alloc: &Alloc, now: Timestamp) -> Option<Reason> {
    let status = alloc
        .status
        .as_ref()
        .filter(|status| alloc.run && status.restarts >= CRASH_LOOP_CRASHES)?;
    let spec = &state.release(&alloc.key, alloc.release)?.spec;
    let reason = status.reason.as_ref().map(Reason::root_cause);
    if spec.kind == Kind::Job
        || matches!(
            reason,
            Some(Reason::LeaseEnded { .. } | Reason::ExitUnknown { .. })
        )
    {
        return None;
    }
    let backoff = reason.filter(|_| status.phase == Phase::Backoff).cloned();
    let Some(exit) = status.last_exit.clone() else {
        return backoff.map(|last| watch::crash_loop(status.restarts, last));
    };
    // A worker may exit cleanly now and then to be restarted.
    let has_failed = exit.signal.is_some() || exit.code.is_some_and(|code| code != 0);
    let run_max = if has_failed {
        LOOP_RUN_MAX
    } else {
        spec.restart.reset_after
    };
    let stable_after = spec
        .restart
        .reset_after
        .max(Span(exit.ran_for.0.saturating_mul(2)));
    let started_at = status
        .ready_since
        .or(status.started_at.map(|at| server_time(state, alloc, at)));
    let has_recovered = status.phase == Phase::Running
        && started_at.is_some_and(|at| now.since(at) >= stable_after);
    if exit.ran_for >= run_max || has_recovered {
        return None;
    }
    let last = backoff.unwrap_or(match exit.oom {
        Some(oom) => Reason::OutOfMemory { exit, oom },
        None => Reason::Exited { exit },
    });
    Some(watch::crash_loop(status.restarts, last))
}

/// Converts a time from the clock of an allocation's node.
pub fn server_time(state: &State, alloc: &Alloc, at: Timestamp) -> Timestamp {
    let skew = state
        .nodes
        .get(&alloc.node)
        .and_then(|node| node.clock_skew_ms)
        .unwrap_or(0);
    Timestamp(at.0.saturating_add_signed(skew.saturating_neg()))
}
