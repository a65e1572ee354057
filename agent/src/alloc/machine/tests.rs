//! Scenario and property tests of the allocation state machine.
#![allow(clippy::unwrap_used)]

use optimus_common::reason::Exit;
use optimus_common::spec::Restart;
use proptest::prelude::*;

use super::*;

fn policy() -> Policy {
    Policy {
        restart: Restart {
            delay: Span::secs(1),
            delay_max: Span::secs(60),
            reset_after: Span::secs(60),
            when: Default::default(),
        },
        stop_grace: Span::secs(10),
        run_once: false,
        timeout: None,
        start_max: START_DEADLINE,
    }
}

fn at(ms: u64) -> Now {
    Now {
        wall: Timestamp(1_000_000 + ms),
        mono: Duration::from_millis(ms),
    }
}

fn exited(code: i32, ran_for: Span) -> Reason {
    Reason::Exited {
        exit: Exit {
            code: Some(code),
            signal: None,
            oom: None,
            at: Timestamp(1),
            ran_for,
        },
    }
}

fn ended(attempt: u32, code: i32) -> Event {
    Event::Ended {
        attempt,
        reason: exited(code, Span::millis(5)),
        jitter: 0.0,
    }
}

#[test]
fn pull_renews_the_start_deadline_until_a_stop_is_requested() {
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    m.renew_start_deadline(at(20_000));
    let renewed = Some(at(20_000).mono + START_DEADLINE);
    assert_eq!(m.deadline(), renewed);
    m.handle(Event::StopRequested, at(21_000)).unwrap();
    m.renew_start_deadline(at(40_000));
    assert_eq!(m.deadline(), renewed);
}

#[test]
fn first_liveness_failure_is_reported_with_its_exit() {
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    m.handle(Event::Started { attempt: 1 }, at(1)).unwrap();
    let reason = Reason::LivenessFailed {
        probe: "GET /".into(),
        last: "timed out".into(),
    };
    m.handle(
        Event::LivenessFailed {
            attempt: 1,
            reason: reason.clone(),
        },
        at(70_000),
    )
    .unwrap();
    m.handle(ended(1, 143), at(70_001)).unwrap();
    assert_eq!(
        *m.state(),
        State::Backoff {
            attempt: 2,
            until: at(71_001).mono,
            reason
        }
    );
}

#[test]
fn first_restart_is_immediate_and_later_ones_back_off() {
    let mut m = Machine::new(policy(), 0);
    assert_eq!(
        m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap(),
        [Action::Start { attempt: 1 }]
    );
    m.handle(Event::Started { attempt: 1 }, at(1)).unwrap();
    assert_eq!(
        m.handle(ended(1, 1), at(2)).unwrap(),
        [Action::Start { attempt: 2 }],
        "the first restart must be immediate"
    );
    m.handle(Event::Started { attempt: 2 }, at(3)).unwrap();
    assert_eq!(m.handle(ended(2, 1), at(4)).unwrap(), []);
    assert_eq!(m.deadline(), Some(Duration::from_millis(1004)));
    assert_eq!(
        m.handle(Event::Tick, at(1003)).unwrap(),
        [],
        "a tick before the deadline must do nothing"
    );
    assert_eq!(
        m.handle(Event::Tick, at(1004)).unwrap(),
        [Action::Start { attempt: 3 }]
    );
    m.handle(Event::Started { attempt: 3 }, at(1005)).unwrap();
    m.handle(ended(3, 1), at(1006)).unwrap();
    assert_eq!(m.deadline(), Some(Duration::from_millis(3006)));
}

#[test]
fn a_crash_loop_shows_after_three_restarts_and_names_the_last_cause() {
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    let mut now = 0;
    for attempt in 1..=4 {
        m.handle(Event::Started { attempt }, at(now)).unwrap();
        m.handle(ended(attempt, 7), at(now)).unwrap();
        if attempt < 4 {
            now = m.deadline().unwrap().as_millis() as u64;
            m.handle(Event::Tick, at(now)).unwrap();
        }
    }
    let State::Backoff {
        reason:
            Reason::CrashLoop {
                restarts,
                next_start,
                last,
            },
        ..
    } = m.state()
    else {
        panic!("{:?}", m.state())
    };
    assert_eq!(*restarts, 3);
    assert_eq!(*next_start, at(now + 4000).wall);
    assert_eq!(**last, exited(7, Span::millis(5)));
}

#[test]
fn waiting_for_a_lease_is_no_crash_loop_and_does_not_back_off() {
    let no_lease = Reason::StartFailed {
        step: "acquire a lease".into(),
        error: "no server".into(),
    };
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    for attempt in 1..=10 {
        let now = u64::from(attempt) * 11_000;
        let failed = Event::StartFailed {
            attempt,
            reason: no_lease.clone(),
            elsewhere: false,
            jitter: 0.0,
        };
        m.handle(failed, at(now)).unwrap();
        assert!(matches!(m.state(), State::Backoff { reason, .. } if *reason == no_lease));
        assert_eq!(
            m.handle(Event::Tick, at(now + 500)).unwrap(),
            [Action::Start {
                attempt: attempt + 1
            }]
        );
    }
    assert_eq!(m.restart_streak(), 0);
}

#[test]
fn long_uptime_resets_backoff() {
    let mut m = Machine::new(policy(), 5);
    m.handle(
        Event::Recovered {
            attempt: 6,
            up: Duration::from_secs(3),
        },
        at(0),
    )
    .unwrap();
    let after_an_hour = Event::Ended {
        attempt: 6,
        reason: exited(1, Span::secs(3600)),
        jitter: 0.9,
    };
    assert_eq!(
        m.handle(after_an_hour, at(3_600_000)).unwrap(),
        [Action::Start { attempt: 7 }]
    );
    assert_eq!(m.restart_streak(), 1);
}

/// The bound holds for any restart policy and any uptime.
#[test]
fn crash_loop_restarts_at_most_twelve_times_a_minute() {
    let no_delay = Restart {
        delay: Span(0),
        delay_max: Span(0),
        reset_after: Span(0),
        when: Default::default(),
    };
    for uptime_ms in [0, 10, 4_999, 5_000] {
        let mut m = Machine::new(
            Policy {
                restart: no_delay,
                ..policy()
            },
            0,
        );
        m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
        let mut now = 0;
        let mut attempt = 1;
        while now < 3_600_000 {
            m.handle(Event::Started { attempt }, at(now)).unwrap();
            now += uptime_ms;
            let ended = Event::Ended {
                attempt,
                reason: exited(1, Span(uptime_ms)),
                jitter: 0.0,
            };
            if m.handle(ended, at(now)).unwrap().is_empty() {
                now = m.deadline().unwrap().as_millis() as u64;
                m.handle(Event::Tick, at(now)).unwrap();
            }
            attempt += 1;
        }
        assert!(
            attempt <= 720 + 22,
            "{attempt} starts in an hour, with an uptime of {uptime_ms} ms"
        );
    }
}

#[test]
fn a_stop_while_starting_waits_for_the_start_and_ends_it() {
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    assert_eq!(m.handle(Event::StopRequested, at(1)).unwrap(), []);
    assert_eq!(
        m.handle(Event::Started { attempt: 1 }, at(2)).unwrap(),
        [Action::Stop { attempt: 1 }]
    );
    assert_eq!(
        m.handle(Event::Tick, at(15_002)).unwrap(),
        [Action::Kill { attempt: 1 }],
        "grace and margin have passed"
    );
    assert_eq!(
        m.handle(Event::Tick, at(20_002)).unwrap(),
        [Action::Kill { attempt: 1 }],
        "the kill must be retried"
    );
    m.handle(ended(1, 0), at(20_003)).unwrap();
    assert_eq!(
        *m.state(),
        State::Stopped {
            reason: Reason::StopRequested
        }
    );
}

#[test]
fn stuck_start_is_killed_and_retried() {
    let mut m = Machine::new(policy(), 1);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    assert_eq!(
        m.handle(Event::Tick, at(30_000)).unwrap(),
        [Action::Kill { attempt: 1 }]
    );
    let gone = Event::Ended {
        attempt: 1,
        reason: Reason::ExitUnknown {
            what: "killed".into(),
        },
        jitter: 0.0,
    };
    m.handle(gone, at(30_001)).unwrap();
    assert!(
        matches!(
            m.state(),
            State::Backoff {
                attempt: 2,
                reason: Reason::StartFailed { .. },
                ..
            }
        ),
        "{:?}",
        m.state()
    );
}

#[test]
fn taken_dynamic_port_fails_the_allocation() {
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    let reason = Reason::PortTaken {
        port: 20_001,
        holder: None,
    };
    m.handle(
        Event::StartFailed {
            attempt: 1,
            reason: reason.clone(),
            elsewhere: true,
            jitter: 0.0,
        },
        at(1),
    )
    .unwrap();
    assert_eq!(*m.state(), State::Failed { reason });
    assert_eq!(m.handle(Event::StopRequested, at(2)).unwrap(), []);
}

#[test]
fn a_job_that_exits_zero_is_done() {
    let mut m = Machine::new(
        Policy {
            run_once: true,
            ..policy()
        },
        0,
    );
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    m.handle(Event::Started { attempt: 1 }, at(1)).unwrap();
    assert_eq!(m.handle(ended(1, 0), at(2)).unwrap(), []);
    assert!(m.is_final());
}

fn job(timeout: Option<Span>) -> Machine {
    let mut m = Machine::new(
        Policy {
            run_once: true,
            timeout,
            ..policy()
        },
        0,
    );
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    m.handle(Event::Started { attempt: 1 }, at(1)).unwrap();
    m
}

#[test]
fn failed_job_is_not_restarted_locally() {
    let mut m = job(None);
    assert_eq!(
        (m.deadline(), m.handle(ended(1, 3), at(2)).unwrap()),
        (None, vec![])
    );
    assert_eq!(
        *m.state(),
        State::Failed {
            reason: exited(3, Span::millis(5))
        }
    );
    let mut m = Machine::new(
        Policy {
            run_once: true,
            ..policy()
        },
        0,
    );
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    let reason = Reason::CommandNotFound {
        command: "x".into(),
    };
    m.handle(
        Event::StartFailed {
            attempt: 1,
            reason: reason.clone(),
            elsewhere: false,
            jitter: 0.0,
        },
        at(1),
    )
    .unwrap();
    assert_eq!(*m.state(), State::Failed { reason });
}

#[test]
fn a_job_that_takes_too_long_is_stopped_and_has_failed() {
    let mut m = job(Some(Span::secs(60)));
    assert_eq!(m.deadline(), Some(Duration::from_millis(60_001)));
    assert_eq!(m.handle(Event::Tick, at(60_000)).unwrap(), []);
    assert_eq!(
        m.handle(Event::Tick, at(60_001)).unwrap(),
        [Action::Stop { attempt: 1 }]
    );
    assert_eq!(
        m.handle(Event::Tick, at(75_001)).unwrap(),
        [Action::Kill { attempt: 1 }],
        "grace and margin have passed"
    );
    m.handle(ended(1, 0), at(75_002)).unwrap(); // too late to count as success
    assert_eq!(
        *m.state(),
        State::Failed {
            reason: Reason::TimedOut {
                after: Span::secs(60)
            }
        }
    );
    // Uptime from before the agent restarted counts towards the timeout.
    let mut m = Machine::new(
        Policy {
            run_once: true,
            timeout: Some(Span::secs(60)),
            ..policy()
        },
        0,
    );
    m.handle(
        Event::Recovered {
            attempt: 1,
            up: Duration::from_secs(50),
        },
        at(100_000),
    )
    .unwrap();
    assert_eq!(
        m.handle(Event::Tick, at(110_000)).unwrap(),
        [Action::Stop { attempt: 1 }]
    );
}

#[test]
fn an_event_of_an_older_run_is_refused_and_changes_nothing() {
    let mut m = Machine::new(policy(), 0);
    m.handle(Event::Launch { attempt: 1 }, at(0)).unwrap();
    m.handle(Event::Started { attempt: 1 }, at(1)).unwrap();
    let before = m.clone();
    assert!(m.handle(ended(9, 0), at(2)).is_err());
    assert!(m.handle(Event::Launch { attempt: 1 }, at(2)).is_err());
    assert_eq!(m, before);
}

fn any_event() -> impl Strategy<Value = Event> {
    let attempt = 0u32..6;
    let reason = Just(exited(1, Span::millis(5)));
    prop_oneof![
        Just(Event::Launch { attempt: 1 }),
        (attempt.clone(), 0u64..100).prop_map(|(attempt, up)| Event::Recovered {
            attempt,
            up: Duration::from_secs(up)
        }),
        attempt
            .clone()
            .prop_map(|attempt| Event::Started { attempt }),
        (attempt.clone(), reason.clone(), any::<bool>(), 0.0f64..1.0).prop_map(
            |(attempt, reason, elsewhere, jitter)| Event::StartFailed {
                attempt,
                reason,
                elsewhere,
                jitter
            }
        ),
        (attempt.clone(), reason.clone(), 0.0f64..1.0).prop_map(|(attempt, reason, jitter)| {
            Event::Ended {
                attempt,
                reason,
                jitter,
            }
        }),
        (attempt, reason).prop_map(|(attempt, reason)| Event::LivenessFailed { attempt, reason }),
        Just(Event::StopRequested),
        Just(Event::Tick),
    ]
}

/// A model of a slow and unreliable host, which tracks the runs that are actually alive.
#[derive(Default)]
struct Host {
    starting: Option<u32>,
    running: Option<u32>,
}

impl Host {
    fn perform(&mut self, actions: &[Action]) {
        for action in actions {
            if let Action::Start { attempt } = action {
                assert!(
                    self.starting.is_none() && self.running.is_none(),
                    "two live runs"
                );
                self.starting = Some(*attempt);
            }
        }
    }
    /// Returns the next event, chosen by `dice`. It is always valid for the runs that are alive.
    fn event(&mut self, dice: u8, jitter: f64) -> Event {
        if let Some(attempt) = self.starting {
            return match dice % 4 {
                0 => Event::Tick,
                1 => {
                    self.starting = None;
                    Event::StartFailed {
                        attempt,
                        reason: exited(1, Span(1)),
                        elsewhere: dice > 250,
                        jitter,
                    }
                }
                _ => {
                    self.running = self.starting.take();
                    Event::Started { attempt }
                }
            };
        }
        match self.running {
            Some(attempt) => match dice % 4 {
                0 => Event::LivenessFailed {
                    attempt,
                    reason: exited(2, Span(1)),
                },
                1 => Event::Tick,
                _ => {
                    self.running = None;
                    Event::Ended {
                        attempt,
                        reason: exited(1, Span(u64::from(dice))),
                        jitter,
                    }
                }
            },
            None => Event::Tick,
        }
    }
}

proptest! {
    #[test]
    fn no_event_panics_and_refused_ones_change_nothing(events in prop::collection::vec((any_event(), 0u64..100_000), 0..40)) {
        let mut m = Machine::new(policy(), 0);
        let mut now = 0;
        for (event, pause) in events {
            now += pause;
            let before = m.clone();
            if m.handle(event, at(now)).is_err() {
                prop_assert_eq!(&m, &before);
            }
            // A final state is never left, and every transient state has a deadline.
            if before.is_final() {
                prop_assert_eq!(m.state(), before.state());
            }
            let passing = matches!(m.state(), State::Starting { .. } | State::Ending { .. } | State::Backoff { .. });
            prop_assert_eq!(passing, m.deadline().is_some());
        }
    }

    #[test]
    fn there_are_never_two_live_runs_and_a_stop_always_ends(
        steps in prop::collection::vec((any::<u8>(), 0.0f64..1.0, 0u64..20_000), 0..60),
        ending in prop::collection::vec((any::<u8>(), 0.0f64..1.0), 1..20),
    ) {
        let mut m = Machine::new(policy(), 0);
        let mut host = Host::default();
        let mut now = 0;
        host.perform(&m.handle(Event::Launch { attempt: 1 }, at(now)).unwrap());
        for (dice, jitter, pause) in steps {
            if m.is_final() { break }
            now += pause;
            let actions = m.handle(host.event(dice, jitter), at(now)).unwrap();
            host.perform(&actions);
        }
        host.perform(&m.handle(Event::StopRequested, at(now)).unwrap());
        // The host may be slow, but eventually obeys.
        let dice = ending.into_iter().chain(std::iter::repeat_n((2, 0.0), 4));
        for (dice, jitter) in dice {
            if m.is_final() { break }
            now = m.deadline().map_or(now, |d| d.as_millis() as u64);
            let actions = m.handle(host.event(dice, jitter), at(now)).unwrap();
            prop_assert!(!actions.iter().any(|a| matches!(a, Action::Start { .. })), "started after a stop");
        }
        prop_assert!(m.is_final(), "{:?}", m.state());
        prop_assert!(host.running.is_none() && host.starting.is_none());
    }
}
