//! Anomalies. The detector judges each hour's mean from the week before it, as the Council does.

use optimus_analysis::{DAY, HOUR, Sample, anomaly};

use crate::files::Labelled;

pub fn report(all: &[&Labelled]) {
    let mut hits = 0;
    let mut windows = 0;
    let mut false_alarms = 0;
    let mut days = 0.0;
    for Labelled {
        samples,
        windows: labels,
    } in all
    {
        let hourly = |hour: &[Sample]| Sample {
            mean: hour.iter().map(|sample| sample.mean).sum::<f64>() / hour.len() as f64,
            ..hour[hour.len() - 1]
        };
        let samples: Vec<Sample> = samples
            .chunk_by(|a, b| a.at / HOUR == b.at / HOUR)
            .map(hourly)
            .collect();
        let is_unusual = |n: &usize| {
            let from = samples.partition_point(|sample| sample.at + 7 * DAY < samples[*n].at);
            anomaly::check(&samples[from.min(*n)..=*n]).is_some()
        };
        let alarms: Vec<u64> = (0..samples.len())
            .filter(is_unusual)
            .map(|n| samples[n].at)
            .collect();
        hits += labels
            .iter()
            .filter(|(start, end)| alarms.iter().any(|at| (start..=end).contains(&at)))
            .count();
        windows += labels.len();
        // Alarms in consecutive hours count as one.
        let episodes = alarms.chunk_by(|a, b| b / HOUR == a / HOUR + 1);
        false_alarms += episodes
            .filter(|episode| {
                !episode.iter().any(|at| {
                    labels
                        .iter()
                        .any(|(start, end)| (start..=end).contains(&at))
                })
            })
            .count();
        days += samples
            .last()
            .map_or(0.0, |last| (last.at - samples[0].at) as f64 / DAY as f64);
    }
    println!(
        "  anomalies             {hits} of {windows} found, {false_alarms} false alarms in {days:.0} days"
    );
}
