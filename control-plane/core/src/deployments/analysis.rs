//! Canary analysis: two statistical tests compare the errors and latency of new replicas with those of the previous
//! release.
//!
//! The counts that routers report during bake time are stored in the deployment's row. Without router counts, only
//! health checks and restarts decide.

use std::cmp::Ordering;

use crate::state::{Sample, Traffic};

/// Minimum number of requests on each side for a result.
pub const REQUESTS_MIN: u64 = 100;
/// Required distance between the sides in standard deviations: p = 0.001, one-sided, because the test is repeated
/// often.
pub const Z_THRESHOLD: f64 = 3.09;
/// Minimum difference in error rate, as a fraction of all requests. A smaller one is ignored even if it is significant.
pub const MIN_ERROR_RATE_EFFECT: f64 = 0.005;
/// Like [`MIN_ERROR_RATE_EFFECT`] for latency: the margin above 0.5 for the probability that a request to a new replica
/// is the slower of a pair.
pub const MIN_LATENCY_EFFECT: f64 = 0.1;

/// Returns a description of the regression if the new replicas perform worse.
pub fn find_regression(traffic: &Traffic) -> Option<String> {
    let Traffic { new, old } = traffic;
    if new.requests.min(old.requests) < REQUESTS_MIN {
        return None;
    }
    let share = |s: &Sample| s.errors.min(s.requests) as f64 / s.requests as f64;
    if share(new) - share(old) > MIN_ERROR_RATE_EFFECT && error_rate_z_score(new, old) > Z_THRESHOLD {
        let percent = |s: &Sample| share(s) * 100.0;
        return Some(format!(
            "{:.1}% of {} requests to the new replicas failed, compared with {:.1}% of {} to the old replicas",
            percent(new),
            new.requests,
            percent(old),
            old.requests
        ));
    }
    let (slower, deviations) = mann_whitney(&new.latency, &old.latency)?;
    if slower - 0.5 > MIN_LATENCY_EFFECT && deviations > Z_THRESHOLD {
        return Some(format!(
            "the new replicas are slower: a request to them takes longer than one to the old replicas in {:.0}% of cases",
            slower * 100.0
        ));
    }
    None
}

/// Summarizes the analysis so far in one sentence.
pub fn summarize(traffic: &Traffic) -> String {
    let Traffic { new, old } = traffic;
    let (fewest, side) = if new.requests <= old.requests { (new.requests, "new") } else { (old.requests, "old") };
    match find_regression(traffic) {
        Some(regression) => regression,
        None if fewest < REQUESTS_MIN => format!("not enough data: {fewest} of {REQUESTS_MIN} required requests to the {side} replicas"),
        None => "no regression detected in the new replicas".into(),
    }
}

/// Returns the upper bound, in milliseconds, of the given latency percentile. Returns `None` if no request was
/// answered.
pub fn percentile_ms(sample: &Sample, percent: u64) -> Option<u32> {
    let total: u64 = sample.latency.iter().fold(0, |sum, count| sum.saturating_add(*count));
    let mut cumulative = 0_u64;
    let bucket = sample.latency.iter().position(|count| {
        cumulative = cumulative.saturating_add(*count);
        total > 0 && u128::from(cumulative) * 100 >= u128::from(total) * u128::from(percent)
    })?;
    Some(1_u32.checked_shl(bucket as u32).unwrap_or(u32::MAX))
}

/// Two-proportion z-test with pooled variance. Returns how many standard deviations the new error rate is above the old
/// one.
pub fn error_rate_z_score(new: &Sample, old: &Sample) -> f64 {
    let (n, m) = (new.requests as f64, old.requests as f64);
    if n == 0.0 || m == 0.0 {
        return 0.0;
    }
    let (a, b) = (new.errors.min(new.requests) as f64, old.errors.min(old.requests) as f64);
    let pooled = (a + b) / (n + m);
    let deviation = (pooled * (1.0 - pooled) * (1.0 / n + 1.0 / m)).sqrt();
    if deviation == 0.0 { 0.0 } else { (a / n - b / m) / deviation }
}

/// Mann-Whitney U test on bucketed values, with tie correction. Returns the probability that a `new` value exceeds an
/// `old` one (ties count half), and how many standard deviations that is above 0.5. Returns `None` if a side is empty.
pub fn mann_whitney(new: &[u64], old: &[u64]) -> Option<(f64, f64)> {
    let total = |counts: &[u64]| counts.iter().map(|c| *c as f64).sum::<f64>();
    let (n, m) = (total(new), total(old));
    if n.partial_cmp(&0.0) != Some(Ordering::Greater) || m.partial_cmp(&0.0) != Some(Ordering::Greater) {
        return None;
    }
    let at = |counts: &[u64], bucket: usize| counts.get(bucket).copied().unwrap_or(0) as f64;
    let (mut below, mut exceeds, mut ties) = (0.0, 0.0, 0.0);
    for bucket in 0..new.len().max(old.len()) {
        let (a, b) = (at(new, bucket), at(old, bucket));
        exceeds += a * (below + b / 2.0);
        below += b;
        let tied = a + b;
        ties += tied * tied * tied - tied;
    }
    let all = n + m;
    let variance = n * m / 12.0 * ((all + 1.0) - ties / (all * (all - 1.0)).max(1.0));
    let deviations = if variance <= 0.0 { 0.0 } else { (exceeds - n * m / 2.0) / variance.sqrt() };
    Some((exceeds / (n * m), deviations))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn sample(requests: u64, errors: u64) -> Sample {
        Sample { requests, errors, latency: vec![] }
    }

    #[test]
    fn small_samples_are_inconclusive() {
        let traffic = Traffic { new: sample(99, 99), old: sample(10_000, 0) };
        assert_eq!(find_regression(&traffic), None);
    }

    #[test]
    fn summary_reports_sample_size_or_regression() {
        let summary = |new, old| summarize(&Traffic { new, old });
        assert_eq!(summary(sample(57, 0), sample(900, 0)), "not enough data: 57 of 100 required requests to the new replicas");
        assert_eq!(summary(sample(570, 0), sample(9, 0)), "not enough data: 9 of 100 required requests to the old replicas");
        assert_eq!(summary(sample(570, 1), sample(900, 1)), "no regression detected in the new replicas");
        assert!(summary(sample(1000, 50), sample(9000, 45)).starts_with("5.0% of 1000 requests"));
    }

    #[test]
    fn percentile_is_bucket_upper_bound() {
        let of = |latency: &[u64]| Sample { latency: latency.into(), ..sample(10, 0) };
        assert_eq!((percentile_ms(&of(&[0, 6, 3, 1]), 50), percentile_ms(&of(&[0, 6, 3, 1]), 95)), (Some(2), Some(8)));
        assert_eq!((percentile_ms(&of(&[]), 50), percentile_ms(&of(&[0, 0]), 50)), (None, None));
    }

    #[test]
    fn significant_error_increase_is_a_regression() {
        let traffic = Traffic { new: sample(1000, 50), old: sample(9000, 45) };
        assert_eq!(
            find_regression(&traffic).unwrap(),
            "5.0% of 1000 requests to the new replicas failed, compared with 0.5% of 9000 to the old replicas"
        );
        // A doubled rate in a small sample may be chance, and a significant but tiny difference is ignored.
        assert_eq!(find_regression(&Traffic { new: sample(100, 2), old: sample(900, 9) }), None);
        assert_eq!(find_regression(&Traffic { new: sample(10_000_000, 20_000), old: sample(10_000_000, 10_000) }), None);
        // A lower error rate is an improvement.
        assert_eq!(find_regression(&Traffic { new: sample(9000, 45), old: sample(1000, 50) }), None);
    }

    /// By hand: 60 of 200 against 30 of 200 is z = 3.592.
    #[test]
    fn z_test_matches_known_value() {
        let z = error_rate_z_score(&sample(200, 60), &sample(200, 30));
        assert!((z - 3.592).abs() < 0.001, "{z}");
        assert_eq!(error_rate_z_score(&sample(0, 0), &sample(5, 1)), 0.0);
    }

    /// By hand: {1, 3} against {0, 2} wins 3 of 4 pairs; the variance is 2 * 2 * 5 / 12.
    #[test]
    fn mann_whitney_matches_pair_count() {
        let (share, deviations) = mann_whitney(&[0, 1, 0, 1], &[1, 0, 1, 0]).unwrap();
        assert_eq!(share, 0.75);
        assert!((deviations - 1.0 / (20.0f64 / 12.0).sqrt()).abs() < 1e-9, "{deviations}");
        // All in one bucket: no difference can be seen.
        assert_eq!(mann_whitney(&[5], &[7]), Some((0.5, 0.0)));
        assert_eq!(mann_whitney(&[], &[7]), None);
    }

    #[test]
    fn slower_replicas_are_a_regression() {
        let with = |latency: Vec<u64>| Sample { requests: latency.iter().sum(), errors: 0, latency };
        let traffic = Traffic { new: with(vec![100, 300, 400]), old: with(vec![6000, 2000, 100]) };
        assert!(find_regression(&traffic).unwrap().contains("slower"));
        assert_eq!(find_regression(&Traffic { new: traffic.old.clone(), old: traffic.new }), None);
        assert_eq!(find_regression(&Traffic { new: traffic.old.clone(), old: traffic.old }), None);
    }
}
