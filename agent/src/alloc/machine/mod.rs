//! The lifecycle of one allocation as a pure state machine.
//!
//! ```text
//!            Launch             Started                Ended (restart wanted)
//!  Pending ----------> Starting --------> Running ------------------------------.
//!     | Recovered         |  ^             |   | LivenessFailed                  |
//!     '-------------------|--|-----------> |   '-----------> Ending(Restart) ----|
//!                         |  |                                                   v
//!             StartFailed |  '----------------------- due at once or by Tick: Backoff
//!                         '--> Backoff | Failed
//!
//!  StopRequested:  Pending, Backoff -> Stopped;  Starting, Running, Ending -> Ending(Stop) -> Ended -> Stopped
//! ```
//!
//! A service that is restarted only on failure can go from `Running` to `Completed`, where it stays until it is stopped.
//!
//! A job allocation runs once. It ends in `Stopped` (exit 0) or `Failed`, and `Running` ends at its timeout.
//!
//! `Starting`, `Ending` and `Backoff` always have a deadline: [`Machine::deadline`] returns when the next
//! [`Event::Tick`] is due. At most one run is live at a time, because [`Action::Start`] is only emitted after the
//! previous run has ended. An event that is invalid in the current state yields [`IllegalTransition`] and changes
//! nothing.

use std::time::Duration;

use optimus_common::reason::Reason;
use optimus_common::spec::{Driver, Kind, WorkloadSpec};
use optimus_common::time::{Span, Timestamp};

use super::backoff;
use super::lease::is_lease_failure;
use crate::storage::artifacts::FETCH_TIMEOUT;

/// Maximum time for the driver to complete a start. The driver's own timeouts are shorter, so this only fires when the
/// driver is stuck.
pub const START_DEADLINE: Duration = Duration::from_secs(30);
/// Extra time after the stop grace period before the agent itself kills the remaining processes.
pub const STOP_MARGIN: Duration = Duration::from_secs(5);
/// Interval between attempts to kill a run that does not exit.
pub const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a start after a lease failure. It does not grow, so that a replica returns soon after its servers do.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The least delay after a failed liveness check. The exit shows only a signal, so the backoff must report the cause.
const LIVENESS_DELAY_MIN: Duration = Duration::from_secs(1);

/// Number of consecutive restarts from which the reason is reported as a crash loop.
pub const CRASH_LOOP_THRESHOLD: u32 = 3;

/// Both clocks, read once by the caller. Deadlines use the monotonic one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    pub wall: Timestamp,
    pub mono: Duration,
}

/// The parts of a workload spec that the state machine uses.
#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    pub restart: optimus_common::spec::Restart,
    pub stop_grace: Span,
    /// True for jobs, which run once: exit 0 is success, anything else is failure, and the control plane decides about
    /// retries. Services are restarted locally.
    pub run_once: bool,
    /// Maximum duration of a run.
    pub timeout: Option<Span>,
    /// Maximum duration of a start: [`START_DEADLINE`] plus the time allowed to fetch an image or artifact.
    pub start_max: Duration,
}

impl Policy {
    pub fn from_spec(spec: &WorkloadSpec) -> Self {
        let fetching = match &spec.driver {
            Driver::Process if spec.artifact.is_some() => FETCH_TIMEOUT,
            Driver::Process => Duration::ZERO,
            Driver::Container(container) => container.pull_timeout.as_duration(),
        };
        Policy {
            restart: spec.restart,
            stop_grace: spec.stop.grace,
            run_once: spec.kind == Kind::Job,
            timeout: spec.timeout,
            start_max: START_DEADLINE + fetching,
        }
    }
}

/// The next step after a run that is being stopped has exited.
#[derive(Debug, Clone, PartialEq)]
pub enum Goal {
    Stop,
    /// Restart the allocation. The reason says why the run was stopped.
    Restart(Reason),
    /// Mark the allocation as failed and do not restart it on this node.
    Fail(Reason),
}

#[derive(Debug, Clone, PartialEq)]
pub enum State {
    /// Accepted, but not yet started or recovered.
    Pending,
    /// The driver is preparing and starting `attempt`.
    Starting {
        attempt: u32,
        deadline: Duration,
        stop: bool,
    },
    /// Running until the process exits or, for a job, until its timeout.
    Running { attempt: u32, since: Duration },
    /// `attempt` has been asked to stop.
    Ending {
        attempt: u32,
        since: Option<Duration>,
        deadline: Duration,
        goal: Goal,
    },
    /// The previous run has ended; `attempt` starts at `until`.
    Backoff {
        attempt: u32,
        until: Duration,
        reason: Reason,
    },
    /// A service's run has exited successfully, and is not restarted.
    Completed { reason: Reason },
    /// Stopped on request, or completed successfully. Final.
    Stopped { reason: Reason },
    /// Cannot run on this node. Final.
    Failed { reason: Reason },
}

#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// No run exists: start this attempt.
    Launch {
        attempt: u32,
    },
    /// A run started by a previous agent was found alive, with uptime `up`.
    Recovered {
        attempt: u32,
        up: Duration,
    },
    Started {
        attempt: u32,
    },
    /// The driver failed to start the run and has cleaned up. If `elsewhere` is set, retrying on this node is
    /// pointless.
    StartFailed {
        attempt: u32,
        reason: Reason,
        elsewhere: bool,
        jitter: f64,
    },
    /// The run and all its processes are gone.
    Ended {
        attempt: u32,
        reason: Reason,
        jitter: f64,
    },
    /// Like `Ended`, for a run that needs no restart.
    Completed {
        reason: Reason,
    },
    LivenessFailed {
        attempt: u32,
        reason: Reason,
    },
    StopRequested,
    /// The deadline may have passed.
    Tick,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Start {
        attempt: u32,
    },
    /// Stop the run gracefully: signal, grace period, then kill. The driver reports the exit.
    Stop {
        attempt: u32,
    },
    /// Kill every process of the run now.
    Kill {
        attempt: u32,
    },
}

/// An event that is invalid in the current state. The machine is unchanged.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("event {event:?} is invalid in state {state:?}")]
pub struct IllegalTransition {
    pub state: Box<State>,
    pub event: Box<Event>,
}

/// State machine of one allocation.
#[derive(Debug, Clone, PartialEq)]
pub struct Machine {
    policy: Policy,
    state: State,
    /// Restarts since the allocation last stayed up for `reset_after`.
    restart_streak: u32,
}

impl Machine {
    /// Creates a machine with no known run. `streak` is the number of consecutive restarts so far, from the ledger.
    pub fn new(policy: Policy, streak: u32) -> Self {
        Machine {
            policy,
            state: State::Pending,
            restart_streak: streak,
        }
    }

    /// Creates a machine for an allocation that has already ended, so that its final state is still reported.
    pub fn ended(policy: Policy, state: State, streak: u32) -> Self {
        Machine {
            policy,
            state,
            restart_streak: streak,
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }
    /// Number of consecutive restarts.
    pub fn restart_streak(&self) -> u32 {
        self.restart_streak
    }
    pub fn is_final(&self) -> bool {
        matches!(self.state, State::Stopped { .. } | State::Failed { .. })
    }
    /// Returns the attempt that may have live processes.
    pub fn live_attempt(&self) -> Option<u32> {
        match &self.state {
            State::Starting { attempt, .. }
            | State::Running { attempt, .. }
            | State::Ending { attempt, .. } => Some(*attempt),
            _ => None,
        }
    }
    /// Returns when the next [`Event::Tick`] is due.
    pub fn deadline(&self) -> Option<Duration> {
        match &self.state {
            State::Starting { deadline, .. } | State::Ending { deadline, .. } => Some(*deadline),
            State::Backoff { until, .. } => Some(*until),
            State::Running { since, .. } => self
                .policy
                .timeout
                .map(|timeout| *since + timeout.as_duration()),
            State::Pending
            | State::Completed { .. }
            | State::Stopped { .. }
            | State::Failed { .. } => None,
        }
    }

    /// Restarts the deadline of a start whose pull continues, unless a stop was requested.
    pub fn renew_start_deadline(&mut self, now: Now) {
        if let State::Starting {
            deadline,
            stop: false,
            ..
        } = &mut self.state
        {
            *deadline = now.mono + self.policy.start_max;
        }
    }

    /// Postpones the kill of a run that is being stopped, to make time for a step before its stop signal.
    pub fn extend_stop_deadline(&mut self, extra: Duration) {
        if let State::Ending { deadline, .. } = &mut self.state {
            *deadline += extra;
        }
    }

    /// Applies an event and returns the actions to perform. A new run starts only after the previous run's
    /// [`Event::Ended`].
    pub fn handle(&mut self, event: Event, now: Now) -> Result<Vec<Action>, IllegalTransition> {
        use State::*;
        let (state, actions) = match (self.state.clone(), event) {
            (Pending, Event::Launch { attempt }) => self.start(attempt, now),
            (Pending | Backoff { .. }, Event::Recovered { attempt, up }) => (
                Running {
                    attempt,
                    since: now.mono.saturating_sub(up),
                },
                vec![],
            ),
            // A previous agent's run ended while no agent was watching.
            (
                Pending,
                Event::Ended {
                    attempt,
                    reason,
                    jitter,
                },
            ) => self.on_run_ended(attempt, Duration::ZERO, reason, jitter, now),
            (Pending, Event::StopRequested) => (
                Stopped {
                    reason: Reason::StopRequested,
                },
                vec![],
            ),
            (Pending | Running { .. }, Event::Completed { reason }) => {
                (Completed { reason }, vec![])
            }
            (Backoff { .. } | Completed { .. }, Event::StopRequested) => (
                Stopped {
                    reason: Reason::StopRequested,
                },
                vec![],
            ),

            (
                Starting {
                    attempt,
                    stop: false,
                    ..
                },
                Event::Started { attempt: started },
            ) if attempt == started => (
                Running {
                    attempt,
                    since: now.mono,
                },
                vec![],
            ),
            (
                Starting {
                    attempt,
                    stop: true,
                    ..
                },
                Event::Started { attempt: started },
            ) if attempt == started => self.begin_stop(attempt, Some(now.mono), Goal::Stop, now),
            (
                Starting { attempt, stop, .. },
                Event::StartFailed {
                    attempt: failed,
                    reason,
                    elsewhere,
                    jitter,
                },
            ) if attempt == failed => match (stop, elsewhere || self.policy.run_once) {
                (true, _) => (
                    Stopped {
                        reason: Reason::StopRequested,
                    },
                    vec![],
                ),
                (false, true) => (Failed { reason }, vec![]),
                (false, false) => self.back_off(attempt, reason, jitter, now),
            },
            // Shorten the deadline of a potentially slow start (an image pull) once a stop is requested.
            (
                Starting {
                    attempt,
                    deadline,
                    stop: false,
                },
                Event::StopRequested,
            ) => (
                Starting {
                    attempt,
                    deadline: deadline.min(now.mono + START_DEADLINE),
                    stop: true,
                },
                vec![],
            ),
            (
                Starting {
                    attempt,
                    deadline,
                    stop,
                },
                Event::Tick,
            ) if now.mono >= deadline => {
                let stuck = Reason::StartFailed {
                    step: "start the process".into(),
                    error: format!("timed out after {:?}", self.policy.start_max),
                };
                let goal = if stop {
                    Goal::Stop
                } else {
                    self.goal_after_failure(stuck)
                };
                (
                    Ending {
                        attempt,
                        since: None,
                        deadline: now.mono + KILL_RETRY_INTERVAL,
                        goal,
                    },
                    vec![Action::Kill { attempt }],
                )
            }

            (
                Running { attempt, since },
                Event::Ended {
                    attempt: ended,
                    reason,
                    jitter,
                },
            ) if attempt == ended => {
                self.on_run_ended(attempt, now.mono.saturating_sub(since), reason, jitter, now)
            }
            (
                Running { attempt, since },
                Event::LivenessFailed {
                    attempt: failed,
                    reason,
                },
            ) if attempt == failed => {
                self.begin_stop(attempt, Some(since), self.goal_after_failure(reason), now)
            }
            (Running { attempt, since }, Event::Tick)
                if self
                    .policy
                    .timeout
                    .is_some_and(|timeout| now.mono >= since + timeout.as_duration()) =>
            {
                let after = self.policy.timeout.unwrap_or_default();
                self.begin_stop(
                    attempt,
                    Some(since),
                    Goal::Fail(Reason::TimedOut { after }),
                    now,
                )
            }
            (Running { attempt, since }, Event::StopRequested) => {
                self.begin_stop(attempt, Some(since), Goal::Stop, now)
            }

            (
                Ending {
                    attempt,
                    goal: Goal::Stop,
                    ..
                },
                Event::Ended { attempt: ended, .. },
            ) if attempt == ended => (
                Stopped {
                    reason: Reason::StopRequested,
                },
                vec![],
            ),
            (
                Ending {
                    attempt,
                    goal: Goal::Fail(reason),
                    ..
                },
                Event::Ended { attempt: ended, .. },
            ) if attempt == ended => (Failed { reason }, vec![]),
            (
                Ending {
                    attempt,
                    since,
                    goal: Goal::Restart(why),
                    ..
                },
                Event::Ended {
                    attempt: ended,
                    jitter,
                    ..
                },
            ) if attempt == ended => {
                self.reset_streak_if_stable(
                    since.map_or(Duration::ZERO, |s| now.mono.saturating_sub(s)),
                );
                self.back_off(attempt, why, jitter, now)
            }
            // An abandoned start may still complete before it is cancelled.
            (state @ Ending { attempt, .. }, Event::Started { attempt: started })
                if attempt == started =>
            {
                (state, vec![Action::Kill { attempt }])
            }
            (
                Ending { attempt, goal, .. },
                Event::StartFailed {
                    attempt: failed,
                    jitter,
                    ..
                },
            ) if attempt == failed => match goal {
                Goal::Stop => (
                    Stopped {
                        reason: Reason::StopRequested,
                    },
                    vec![],
                ),
                Goal::Restart(why) => self.back_off(attempt, why, jitter, now),
                Goal::Fail(reason) => (Failed { reason }, vec![]),
            },
            (
                Ending {
                    attempt,
                    since,
                    deadline,
                    goal: Goal::Restart(_) | Goal::Fail(_),
                },
                Event::StopRequested,
            ) => (
                Ending {
                    attempt,
                    since,
                    deadline,
                    goal: Goal::Stop,
                },
                vec![],
            ),
            (
                Ending {
                    attempt,
                    since,
                    deadline,
                    goal,
                },
                Event::Tick,
            ) if now.mono >= deadline => (
                Ending {
                    attempt,
                    since,
                    deadline: now.mono + KILL_RETRY_INTERVAL,
                    goal,
                },
                vec![Action::Kill { attempt }],
            ),
            // A probe result for a run that is already stopping.
            (
                state @ Ending { attempt, .. },
                Event::LivenessFailed {
                    attempt: failed, ..
                },
            ) if attempt == failed => (state, vec![]),

            (Backoff { attempt, until, .. }, Event::Tick) if now.mono >= until => {
                self.start(attempt, now)
            }

            // Repeated stop requests and early or late timers are harmless.
            (
                state @ (Starting { stop: true, .. }
                | Ending {
                    goal: Goal::Stop, ..
                }
                | Stopped { .. }
                | Failed { .. }),
                Event::StopRequested,
            ) => (state, vec![]),
            (state, Event::Tick) => (state, vec![]),
            (state, event) => {
                return Err(IllegalTransition {
                    state: Box::new(state),
                    event: Box::new(event),
                });
            }
        };
        self.state = state;
        Ok(actions)
    }

    fn start(&self, attempt: u32, now: Now) -> (State, Vec<Action>) {
        (
            State::Starting {
                attempt,
                deadline: now.mono + self.policy.start_max,
                stop: false,
            },
            vec![Action::Start { attempt }],
        )
    }

    fn begin_stop(
        &self,
        attempt: u32,
        since: Option<Duration>,
        goal: Goal,
        now: Now,
    ) -> (State, Vec<Action>) {
        let deadline = now.mono + self.policy.stop_grace.as_duration() + STOP_MARGIN;
        (
            State::Ending {
                attempt,
                since,
                deadline,
                goal,
            },
            vec![Action::Stop { attempt }],
        )
    }

    /// Returns the goal after a failed run: jobs fail, services restart.
    fn goal_after_failure(&self, why: Reason) -> Goal {
        if self.policy.run_once {
            Goal::Fail(why)
        } else {
            Goal::Restart(why)
        }
    }

    fn reset_streak_if_stable(&mut self, up: Duration) {
        if up
            >= self
                .policy
                .restart
                .reset_after
                .as_duration()
                .max(backoff::LOOP_DELAY_MIN)
        {
            self.restart_streak = 0;
        }
    }

    fn on_run_ended(
        &mut self,
        attempt: u32,
        up: Duration,
        reason: Reason,
        jitter: f64,
        now: Now,
    ) -> (State, Vec<Action>) {
        let (up, succeeded) = match &reason {
            // Prefer the uptime in the exit record: the run may have ended while the agent was down.
            Reason::Exited { exit }
            | Reason::OutOfMemory { exit, .. }
            | Reason::LeaseEnded { exit } => (exit.ran_for.as_duration(), exit.code == Some(0)),
            _ => (up, false),
        };
        if self.policy.run_once {
            return (
                if succeeded {
                    State::Stopped { reason }
                } else {
                    State::Failed { reason }
                },
                vec![],
            );
        }
        self.reset_streak_if_stable(up);
        self.back_off(attempt, reason, jitter, now)
    }

    /// Counts the restart and enters backoff, or starts immediately if the delay is zero.
    fn back_off(
        &mut self,
        attempt: u32,
        reason: Reason,
        jitter: f64,
        now: Now,
    ) -> (State, Vec<Action>) {
        let attempt = attempt.saturating_add(1);
        if is_lease_failure(&reason) {
            let until = now.mono + LEASE_RETRY_DELAY;
            return (
                State::Backoff {
                    attempt,
                    until,
                    reason,
                },
                vec![],
            );
        }
        let mut restart_delay = backoff::delay(&self.policy.restart, self.restart_streak, jitter);
        if matches!(reason, Reason::LivenessFailed { .. }) {
            restart_delay = restart_delay.max(LIVENESS_DELAY_MIN);
        }
        self.restart_streak = self.restart_streak.saturating_add(1);
        if restart_delay.is_zero() {
            return self.start(attempt, now);
        }
        let reason = if self.restart_streak > CRASH_LOOP_THRESHOLD {
            Reason::CrashLoop {
                restarts: self.restart_streak - 1,
                next_start: now.wall + Span::from(restart_delay),
                last: Box::new(reason),
            }
        } else {
            reason
        };
        (
            State::Backoff {
                attempt,
                until: now.mono + restart_delay,
                reason,
            },
            vec![],
        )
    }
}

#[cfg(test)]
mod tests;
