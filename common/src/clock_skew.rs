//! Estimates another host's clock skew from round trips, and decides when to report it.
//!
//! The estimate is informational only. It helps users compare logs from several hosts.

/// Skew above this threshold is reported.
pub const REPORT_THRESHOLD_MS: i64 = 1_000;
/// A reported skew is cleared below this threshold. The hysteresis prevents flapping.
pub const CLEAR_THRESHOLD_MS: i64 = 500;
/// The number of samples to keep. Only the shortest round trip is used, since the others include queueing delay.
const WINDOW: usize = 8;

/// A skew estimator that holds the recent round trips to one host.
#[derive(Debug, Clone, Default)]
pub struct ClockSkew {
    /// Round-trip time and skew, in milliseconds.
    samples: std::collections::VecDeque<(u64, i64)>,
}

impl ClockSkew {
    /// Records a round trip of `rtt_ms` that ended at local wall time `local_ms` and returned the remote time
    /// `remote_ms`.
    pub fn sample(&mut self, rtt_ms: u64, local_ms: u64, remote_ms: u64) {
        let half = i64::try_from(rtt_ms / 2).unwrap_or(i64::MAX);
        let skew = signed(remote_ms).saturating_sub(signed(local_ms).saturating_sub(half));
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back((rtt_ms, skew));
    }

    /// Returns how many milliseconds the remote clock is ahead, using the shortest recent round trip. Ties go to the
    /// newest.
    pub fn estimate(&self) -> Option<i64> {
        self.best().map(|(_, skew)| skew)
    }

    fn best(&self) -> Option<(u64, i64)> {
        self.samples
            .iter()
            .rev()
            .min_by_key(|(rtt, _)| *rtt)
            .copied()
    }

    /// Returns `Some(new)` if the currently reported skew should be replaced with `new`.
    ///
    /// Only threshold crossings and changes of more than half are significant. Error of up to half a round trip is
    /// discounted.
    pub fn significant_change(&self, reported: Option<i64>) -> Option<Option<i64>> {
        let (rtt, skew) = self.best()?;
        let min_skew = skew
            .saturating_abs()
            .saturating_sub(i64::try_from(rtt / 2).unwrap_or(i64::MAX));
        match reported {
            None => (min_skew > REPORT_THRESHOLD_MS).then_some(Some(skew)),
            Some(_) if skew.saturating_abs() < CLEAR_THRESHOLD_MS => Some(None),
            Some(reported) => {
                let delta = skew.saturating_sub(reported).saturating_abs();
                (delta > REPORT_THRESHOLD_MS && delta > reported.saturating_abs() / 2)
                    .then_some(Some(skew))
            }
        }
    }
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

/// Formats a skew for display, for example `14 s ahead`.
pub fn format_skew(skew_ms: i64) -> String {
    let direction = if skew_ms < 0 { "behind" } else { "ahead" };
    let seconds = skew_ms.unsigned_abs().saturating_add(500) / 1000;
    match seconds {
        0..=119 => format!("{seconds} s {direction}"),
        120..=7199 => format!("{} min {direction}", seconds / 60),
        _ => format!("{} h {direction}", seconds / 3600),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn estimate_compensates_for_shortest_round_trip() {
        let mut clock = ClockSkew::default();
        assert_eq!(
            (clock.estimate(), clock.significant_change(None)),
            (None, None)
        );
        clock.sample(40, 100_000, 113_980); // the response was in transit for 20 ms
        assert_eq!(clock.estimate(), Some(14_000));
        clock.sample(4_000, 110_000, 125_500); // queueing delay on the outbound path
        assert_eq!(clock.estimate(), Some(14_000));
        for _ in 0..WINDOW {
            clock.sample(100, 200_000, 199_950);
        }
        assert_eq!(clock.estimate(), Some(0), "old round trips are forgotten");
        clock.sample(u64::MAX, u64::MAX, 0);
        clock.sample(0, 0, u64::MAX); // untrusted input must not cause a panic
    }

    #[test]
    fn only_threshold_crossings_and_large_changes_are_reported() {
        let at = |skew: i64| {
            let mut clock = ClockSkew::default();
            clock.sample(0, 1_000_000, u64::try_from(1_000_000 + skew).unwrap());
            clock
        };
        assert_eq!(at(999).significant_change(None), None);
        assert_eq!(at(1_001).significant_change(None), Some(Some(1_001)));
        let mut slow = ClockSkew::default();
        slow.sample(1_000, 1_000_000, 1_000_900); // 1.4 s ahead, or 0.9 s
        assert_eq!(
            (slow.estimate(), slow.significant_change(None)),
            (Some(1_400), None)
        );
        assert_eq!(at(-2_500).significant_change(None), Some(Some(-2_500)));
        assert_eq!(
            at(-700).significant_change(Some(-800)),
            None,
            "the skew is still above the clear threshold"
        );
        assert_eq!(at(-499).significant_change(Some(-2_500)), Some(None));
        assert_eq!(at(14_300).significant_change(Some(14_000)), None);
        assert_eq!(
            at(60_000).significant_change(Some(14_000)),
            Some(Some(60_000))
        );
        assert_eq!(
            at(-14_000).significant_change(Some(14_000)),
            Some(Some(-14_000))
        );
        let drift = (1_001..9_000).scan(None, |reported, ms| {
            let change = at(ms).significant_change(*reported);
            *reported = change.unwrap_or(*reported);
            Some(change)
        });
        assert!(
            drift.flatten().count() < 6,
            "a drifting clock should be reported only a few times"
        );
    }

    #[test]
    fn skew_is_formatted_for_display() {
        assert_eq!(
            [
                format_skew(14_200),
                format_skew(-2_400),
                format_skew(-200_000),
                format_skew(11_000_000)
            ],
            ["14 s ahead", "2 s behind", "3 min behind", "3 h ahead"]
        );
    }
}
