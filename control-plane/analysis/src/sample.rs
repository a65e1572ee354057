//! One step of a time series.

pub const MINUTE: u64 = 60_000;
pub const HOUR: u64 = 60 * MINUTE;
pub const DAY: u64 = 24 * HOUR;

/// The mean and peak of one step. A series is ordered oldest first, and leaves out steps that were not measured.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Sample {
    /// The start of the step.
    pub at: u64,
    pub mean: f64,
    pub peak: f64,
}

/// Returns a series whose mean and peak are both `value(n)` in step `n`.
#[cfg(test)]
pub(crate) fn series(steps: u64, step: u64, value: impl Fn(u64) -> f64) -> Vec<Sample> {
    (0..steps)
        .map(|n| Sample {
            at: n * step,
            mean: value(n),
            peak: value(n),
        })
        .collect()
}
