//! Steady growth, and the time until it reaches a limit.

use crate::robust::median;
use crate::sample::{HOUR, Sample};

/// The fewest samples in which a trend is looked for.
const SAMPLES_MIN: usize = 6;
/// Longer series are reduced to this many points, because every pair is compared.
const POINTS_MAX: usize = 32;
/// The least share of pairs in which the later point must be higher.
const RISING_SHARE_MIN: f64 = 0.8;
/// The last third of the series must grow at least at this share of the overall rate. A cache that has filled does not.
const RECENT_RATE_MIN: f64 = 0.4;

/// A steady growth.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Forecast {
    pub per_hour: f64,
    pub current: f64,
    /// The time from the last sample until the limit is reached. It is 0 at or above the limit.
    pub reaches_in: u64,
}

/// Extrapolates the means with the Theil-Sen estimator. Returns `None` unless they grow steadily and still do.
pub fn forecast(samples: &[Sample], limit: f64) -> Option<Forecast> {
    let current = samples
        .last()
        .filter(|_| samples.len() >= SAMPLES_MIN)?
        .mean;
    let chunks = samples.rchunks(samples.len().div_ceil(POINTS_MAX)).rev();
    // The lowest value of each chunk ignores short peaks, such as garbage that is about to be collected.
    let points: Vec<Sample> = chunks
        .filter_map(|chunk| {
            chunk
                .iter()
                .min_by(|a, b| a.mean.total_cmp(&b.mean))
                .copied()
        })
        .collect();
    let mut all = slopes(&points);
    let rising = all.iter().filter(|slope| **slope > 0.0).count();
    let rate = median(&mut all);
    let recent_rate = median(&mut slopes(
        &points[points.len() - (points.len() / 3).max(3)..],
    ));
    let is_steady = rate > 0.0
        && rising as f64 >= RISING_SHARE_MIN * all.len() as f64
        && recent_rate >= RECENT_RATE_MIN * rate;
    // The cast saturates, so a negative time becomes 0.
    is_steady.then(|| Forecast {
        per_hour: rate * HOUR as f64,
        current,
        reaches_in: ((limit - current) / rate) as u64,
    })
}

/// Returns the growth per millisecond between every two points.
fn slopes(points: &[Sample]) -> Vec<f64> {
    let pairs = points
        .iter()
        .enumerate()
        .flat_map(|(n, a)| points[n + 1..].iter().map(move |b| (a, b)));
    pairs
        .filter(|(a, b)| b.at > a.at)
        .map(|(a, b)| (b.mean - a.mean) / (b.at - a.at) as f64)
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::sample::series;

    #[test]
    fn steady_growth_is_extrapolated_despite_spikes() {
        let samples = series(101, HOUR, |n| {
            100.0 + 2.0 * n as f64 + if n % 7 == 3 { 500.0 } else { 0.0 }
        });
        let Forecast {
            per_hour,
            current,
            reaches_in,
        } = forecast(&samples, 400.0).unwrap();
        assert!(
            (per_hour - 2.0).abs() < 1e-9
                && current == 300.0
                && reaches_in.abs_diff(50 * HOUR) <= 1
        );
        assert_eq!(forecast(&samples, 200.0).unwrap().reaches_in, 0);
    }

    #[test]
    fn other_shapes_have_no_forecast() {
        type Shape = fn(u64) -> f64;
        let shapes: [(&str, Shape); 5] = [
            ("flat", |_| 5.0),
            ("falling", |n| 200.0 - n as f64),
            ("one step", |n| if n < 50 { 1.0 } else { 9.0 }),
            ("sawtooth", |n| (n % 10) as f64),
            ("filled cache", |n| 1.0 - (-(n as f64) / 15.0).exp()),
        ];
        for (name, shape) in shapes {
            assert_eq!(forecast(&series(100, HOUR, shape), 1000.0), None, "{name}");
        }
        assert_eq!(
            forecast(&series(5, HOUR, |n| n as f64), 10.0),
            None,
            "too few samples"
        );
    }
}
