//! Unusual load, judged against the same time of day.

use crate::robust::{median, quantile};
use crate::sample::{DAY, HOUR, Sample};

/// The fewest earlier days to compare with.
const DAYS_MIN: u64 = 2;
/// Samples this close to the same time of day are comparable.
const TIME_OF_DAY_TOLERANCE: u64 = 2 * HOUR;
/// The score above which a value is unusual.
const SCORE_MIN: f64 = 0.5;
/// The spread counts as at least this share of the typical value, so that a tiny change of a flat series is not unusual.
const SPREAD_MIN: f64 = 0.1;

/// A value outside the range of earlier days.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Anomaly {
    pub value: f64,
    /// The median at this time of day.
    pub expected: f64,
    /// The distance from the range of earlier values, in units of their usual spread.
    pub score: f64,
}

/// Compares the mean of the last sample with the same time of earlier days.
pub fn check(samples: &[Sample]) -> Option<Anomaly> {
    let last = samples
        .last()
        .filter(|last| last.at.saturating_sub(samples[0].at) >= DAYS_MIN * DAY)?;
    let is_comparable = |sample: &&Sample| {
        let age = last.at.saturating_sub(sample.at) + TIME_OF_DAY_TOLERANCE;
        age >= DAY && age % DAY <= 2 * TIME_OF_DAY_TOLERANCE
    };
    let mut usual: Vec<f64> = samples
        .iter()
        .filter(is_comparable)
        .map(|sample| sample.mean)
        .collect();
    if usual.len() < 6 {
        return None;
    }
    let expected = median(&mut usual);
    let mut all: Vec<f64> = samples.iter().map(|sample| sample.mean).collect();
    let low = quantile(&mut usual, 0.0);
    let high = quantile(&mut usual, 1.0);
    let spread = (quantile(&mut all, 0.95) - quantile(&mut all, 1.0 - 0.95))
        .max(SPREAD_MIN * expected.abs())
        .max(high - low);
    let score = (low - last.mean).max(last.mean - high) / spread.max(1e-9);
    (score > SCORE_MIN).then_some(Anomaly {
        value: last.mean,
        expected,
        score,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::sample::series;

    /// Checks the value `last` at hour `hours`, after days that are busy from 08:00 to 18:00.
    fn check_at(hours: u64, last: f64) -> Option<Anomaly> {
        let usual = |hour: u64| {
            if (8..18).contains(&(hour % 24)) {
                100.0
            } else {
                10.0
            }
        };
        check(&series(hours + 1, HOUR, |hour| {
            if hour == hours { last } else { usual(hour) }
        }))
    }

    #[test]
    fn same_value_is_usual_by_day_and_unusual_by_night() {
        let noon = 3 * 24 + 12;
        let night = 3 * 24 + 2;
        assert_eq!((check_at(noon, 100.0), check_at(night, 12.0)), (None, None));
        assert_eq!(check_at(night, 100.0).unwrap().expected, 10.0);
        assert_eq!(check_at(noon, 10.0).unwrap().expected, 100.0);
    }

    #[test]
    fn nothing_is_unusual_without_two_days() {
        assert_eq!((check_at(24 + 2, 1000.0), check(&[])), (None, None));
    }
}
