//! Memory limits. After the first day, each policy sets a limit every hour from the hours before.

use optimus_analysis::sizing::{self, Resource};
use optimus_analysis::{DAY, HOUR, Sample};

use crate::files::{JOB_STEP, Job};

/// A past hour, and the limit that its usage crossed, if any.
type Hour = (Sample, Option<f64>);

fn optimus(past: &[Hour]) -> f64 {
    let samples: Vec<Sample> = past.iter().map(|(sample, _)| *sample).collect();
    sizing::recommend(Resource::Memory, &samples, past.len() as u64 * HOUR)
        .map_or(f64::INFINITY, |sizing| sizing.limit)
}

/// The target of the Vertical Pod Autoscaler: the 90th percentile of the daily peaks of 8 days, with a half-life of one
/// day, rounded up to a histogram bucket (5% wide), plus 15%. An out-of-memory kill counts as a peak 20% above the limit.
fn vpa(past: &[Hour]) -> f64 {
    let peak = |(sample, crossed): &Hour| {
        crossed.map_or(sample.peak, |limit| sample.peak.max(1.2 * limit))
    };
    let days = past.chunks((DAY / HOUR) as usize).rev().take(8).zip(0..);
    let mut peaks: Vec<(f64, f64)> = days
        .map(|(day, age)| (day.iter().map(peak).fold(0.0, f64::max), 0.5_f64.powi(age)))
        .collect();
    peaks.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut remaining = 0.9 * peaks.iter().map(|(_, weight)| weight).sum::<f64>();
    let percentile = peaks.iter().find(|(_, weight)| {
        remaining -= weight;
        remaining <= 0.0
    });
    percentile.map_or(f64::INFINITY, |(peak, _)| {
        1.05_f64.powf(peak.log(1.05).ceil()) * 1.15
    })
}

/// Returns the mean unused share of the limit, and the number of hours in which usage crossed it.
fn replay(jobs: &[&Job], policy: fn(&[Hour]) -> f64) -> (f64, u32, u32) {
    let mut slack = 0.0;
    let mut crossings = 0;
    let mut hours = 0;
    for job in jobs {
        let mut past: Vec<Hour> = Vec::new();
        for (values, at) in job
            .memory
            .chunks((HOUR / JOB_STEP) as usize)
            .zip((0..).map(|n| n * HOUR))
        {
            let sample = Sample {
                at,
                mean: values.iter().sum::<f64>() / values.len() as f64,
                peak: values.iter().copied().fold(0.0, f64::max),
            };
            let limit = (at >= DAY).then(|| policy(&past));
            let crossed = limit.filter(|limit| sample.peak > *limit);
            slack += limit.map_or(0.0, |limit| (1.0 - sample.mean / limit).max(0.0));
            crossings += u32::from(crossed.is_some());
            hours += u32::from(limit.is_some());
            past.push((sample, crossed));
        }
    }
    (slack / f64::from(hours), crossings, hours)
}

pub fn report(jobs: &[&Job]) {
    let (slack, crossings, hours) = replay(jobs, optimus);
    let (vpa_slack, vpa_crossings, _) = replay(jobs, vpa);
    println!(
        "  memory slack          {slack:.3}, VPA {vpa_slack:.3}: {:.2} x",
        slack / vpa_slack
    );
    println!("  limit crossings       {crossings}, VPA {vpa_crossings}, in {hours} hours");
}
