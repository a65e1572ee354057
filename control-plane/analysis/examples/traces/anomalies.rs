//! Anomalies. The detector judges each sample from the week before it.

use optimus_analysis::{DAY, HOUR, anomaly};

use crate::files::Labelled;

pub fn report(all: &[&Labelled]) {
    let (mut hits, mut windows, mut false_alarms, mut days) = (0, 0, 0, 0.0);
    for Labelled { samples, windows: labels } in all {
        let is_unusual = |n: &usize| {
            let from = samples.partition_point(|sample| sample.at + 7 * DAY < samples[*n].at);
            anomaly::check(&samples[from.min(*n)..=*n]).is_some()
        };
        let alarms: Vec<u64> = (0..samples.len()).filter(is_unusual).map(|n| samples[n].at).collect();
        hits += labels.iter().filter(|(start, end)| alarms.iter().any(|at| (start..=end).contains(&at))).count();
        windows += labels.len();
        // Alarms that are less than an hour apart count as one.
        let episodes = alarms.chunk_by(|a, b| b.abs_diff(*a) < HOUR);
        false_alarms +=
            episodes.filter(|episode| !episode.iter().any(|at| labels.iter().any(|(start, end)| (start..=end).contains(&at)))).count();
        days += samples.last().map_or(0.0, |last| (last.at - samples[0].at) as f64 / DAY as f64);
    }
    println!("  anomalies             {hits} of {windows} found, {false_alarms} false alarms in {days:.0} days");
}
