//! Pure logic that turns individual check results into a verdict.

use std::time::Duration;

use optimus_common::spec::Probe;

/// Initial interval between checks of a run that has not yet been healthy.
///
/// It grows by 25% per check, up to the probe's interval. A fast start is thus detected at once, and the detection
/// delay stays a fraction of any start time.
const INITIAL_INTERVAL: Duration = Duration::from_millis(20);
const GROWTH: f64 = 1.25;

/// Health verdict from the results so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Neither threshold has been reached since the start.
    Unknown,
    Good,
    Bad,
}

/// Counts consecutive results of one check of one run.
#[derive(Debug, Clone)]
pub struct ProbeState {
    interval: Duration,
    grace: Duration,
    healthy_after: u32,
    unhealthy_after: u32,
    /// Check at short intervals until the run is first healthy.
    eager: bool,
    eager_delay: Duration,
    verdict: Verdict,
    consecutive_successes: u32,
    consecutive_failures: u32,
}

impl ProbeState {
    /// Creates the state. With `eager` (readiness), checks come at short intervals until the run is first healthy.
    pub fn new(probe: &Probe, eager: bool) -> Self {
        let interval = probe.interval.as_duration().max(INITIAL_INTERVAL);
        ProbeState {
            interval,
            grace: probe.grace.as_duration(),
            healthy_after: probe.healthy_after.max(1),
            unhealthy_after: probe.unhealthy_after.max(1),
            eager,
            eager_delay: INITIAL_INTERVAL,
            verdict: Verdict::Unknown,
            consecutive_successes: 0,
            consecutive_failures: 0,
        }
    }

    /// Creates the state for a run that the previous agent last saw healthy.
    pub fn resumed_good(probe: &Probe) -> Self {
        ProbeState {
            verdict: Verdict::Good,
            eager: false,
            ..ProbeState::new(probe, false)
        }
    }

    pub fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// Records one result, obtained at uptime `up`, and returns the verdict.
    pub fn record(&mut self, passed: bool, up: Duration) -> Verdict {
        if passed {
            self.consecutive_successes = self.consecutive_successes.saturating_add(1);
            self.consecutive_failures = 0;
            if self.consecutive_successes >= self.healthy_after {
                self.verdict = Verdict::Good;
                self.eager = false;
            }
        } else {
            self.consecutive_successes = 0;
            // Failures in the grace period are expected and not counted, unless the run has already been healthy.
            if up >= self.grace || self.verdict == Verdict::Good {
                self.consecutive_failures = self.consecutive_failures.saturating_add(1);
            }
            if self.consecutive_failures >= self.unhealthy_after {
                self.verdict = Verdict::Bad;
            }
        }
        self.verdict
    }

    /// Returns the delay before the next check.
    pub fn next_delay(&mut self) -> Duration {
        if !self.eager {
            return self.interval;
        }
        let delay = self.eager_delay.min(self.interval);
        self.eager_delay = self.eager_delay.mul_f64(GROWTH).min(self.interval);
        delay
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::spec::Check;
    use optimus_common::time::Span;

    use super::*;

    fn probe() -> Probe {
        let interval = Span::secs(5);
        let timeout = Span::secs(1);
        let grace = Span::secs(10);
        Probe {
            check: Check::Tcp,
            port: None,
            host: None,
            interval,
            timeout,
            grace,
            connect_only: false,
            first_request: None,
            healthy_after: 2,
            unhealthy_after: 3,
        }
    }

    const LATE: Duration = Duration::from_secs(60);

    #[test]
    fn verdict_changes_only_at_thresholds() {
        let mut s = ProbeState::new(&probe(), true);
        assert_eq!(s.record(true, LATE), Verdict::Unknown);
        assert_eq!(s.record(false, LATE), Verdict::Unknown);
        assert_eq!(s.record(true, LATE), Verdict::Unknown);
        assert_eq!(s.record(true, LATE), Verdict::Good);
        for verdict in [Verdict::Good, Verdict::Good, Verdict::Bad] {
            assert_eq!(s.record(false, LATE), verdict);
        }
        assert_eq!(s.record(true, LATE), Verdict::Bad);
        assert_eq!(s.record(true, LATE), Verdict::Good);
    }

    #[test]
    fn failures_in_grace_period_do_not_count() {
        let mut s = ProbeState::new(&probe(), true);
        for _ in 0..100 {
            assert_eq!(s.record(false, Duration::from_secs(9)), Verdict::Unknown);
        }
        for verdict in [Verdict::Unknown, Verdict::Unknown, Verdict::Bad] {
            assert_eq!(s.record(false, Duration::from_secs(10)), verdict);
        }
    }

    #[test]
    fn check_interval_starts_short_and_grows_to_probe_interval() {
        let mut s = ProbeState::new(&probe(), true);
        let mut total = Duration::ZERO;
        let mut checks = 0;
        while total < Duration::from_millis(500) {
            total += s.next_delay();
            checks += 1;
        }
        assert!((5..15).contains(&checks), "{checks}");
        for _ in 0..100 {
            assert!(s.next_delay() <= Duration::from_secs(5));
        }
        s.record(true, LATE);
        s.record(true, LATE);
        assert_eq!(s.next_delay(), Duration::from_secs(5));
    }
}
