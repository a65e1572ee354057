//! Right-sizing: a CPU or memory limit from the history of the largest replica.

use crate::sample::{DAY, HOUR, Sample};

/// The least history from which a limit is recommended. It covers a daily cycle.
pub const HISTORY_MIN: u64 = DAY;
/// The limit covers the highest usage of this period, so that a weekly peak fits.
const WINDOW: u64 = 7 * DAY;
/// The margin grows by this share of the largest rise from one hour to the next, because such a rise can recur.
const RISE_SHARE: f64 = 0.25;
/// The most that the rise adds to the margin.
const RISE_MARGIN_MAX: f64 = 0.1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Cpu,
    Memory,
}

/// A recommended limit, in the unit of the samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sizing {
    pub limit: f64,
    /// The highest usage of the last week.
    pub peak: f64,
    /// The share of past hours in which usage would have crossed a limit chosen in this way. It counts one crossing more
    /// than there were, so it is never 0.
    pub risk: f64,
    /// The length of the history.
    pub span: u64,
}

/// The lengths of the history that exists and that is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooLittleData {
    pub have: u64,
    pub need: u64,
}

/// Recommends a limit from hourly samples: the peak of the last week, plus a margin that grows with the usage's volatility.
pub fn recommend(
    resource: Resource,
    samples: &[Sample],
    now: u64,
) -> Result<Sizing, TooLittleData> {
    let recent = &samples[samples.partition_point(|sample| sample.at + WINDOW < now)..];
    let span = recent.len() as u64 * HOUR;
    if span < HISTORY_MIN {
        return Err(TooLittleData {
            have: span,
            need: HISTORY_MIN,
        });
    }
    // Short bursts of CPU are common and invisible in the samples.
    let margin = if resource == Resource::Cpu { 0.2 } else { 0.05 };
    let mut peak = 0.0_f64;
    let mut rise = 0.0_f64;
    let mut limit = f64::INFINITY;
    let mut crossings = 0_u32;
    for (n, sample) in recent.iter().enumerate() {
        crossings += u32::from(sample.peak > limit && sample.at >= recent[0].at + HISTORY_MIN);
        if let Some(previous) = n
            .checked_sub(1)
            .map(|n| recent[n].peak)
            .filter(|previous| *previous > 0.0)
        {
            rise = rise.max(sample.peak / previous - 1.0);
        }
        peak = peak.max(sample.peak);
        limit = peak * (1.0 + margin + (RISE_SHARE * rise).min(RISE_MARGIN_MAX));
    }
    Ok(Sizing {
        limit,
        peak,
        risk: f64::from(crossings + 1) / (recent.len() + 1) as f64,
        span,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::sample::series;

    fn memory(hours: u64, usage: impl Fn(u64) -> f64) -> Result<Sizing, TooLittleData> {
        recommend(Resource::Memory, &series(hours, HOUR, usage), hours * HOUR)
    }

    #[test]
    fn less_than_a_day_is_too_little() {
        assert_eq!(
            memory(23, |_| 100.0),
            Err(TooLittleData {
                have: 23 * HOUR,
                need: DAY
            })
        );
        let stopped_long_ago = recommend(Resource::Cpu, &series(48, HOUR, |_| 1.0), 30 * DAY);
        assert_eq!(stopped_long_ago, Err(TooLittleData { have: 0, need: DAY }));
    }

    #[test]
    fn spike_raises_the_limit_and_the_risk_for_a_week() {
        let with_spike = |hours| memory(hours, |n| if n == 30 { 200.0 } else { 100.0 }).unwrap();
        let steady = memory(100, |_| 100.0).unwrap();
        let recent = with_spike(100);
        assert_eq!(
            [steady, recent, with_spike(200)].map(|sizing| sizing.limit.round()),
            [105.0, 230.0, 105.0]
        );
        assert!(steady.risk > 0.0 && recent.risk > steady.risk);
    }
}
