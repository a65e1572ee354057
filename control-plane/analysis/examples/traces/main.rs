//! Replays public traces through the sizing, scaling and anomaly functions, beside the Kubernetes default policies.
//!
//! `traces DIR` reads `DIR/google-2011/*.csv` (`minute,cpu,memory`, every 5 minutes) and `DIR/nab/*.csv`
//! (`timestamp,value`, with the labels in `windows.csv`). In name order, the first, third and so on form the tuning half.

mod anomalies;
mod files;
mod memory;
mod replicas;

use std::path::Path;

use files::Result;

fn main() -> Result<()> {
    let dir = std::env::args()
        .nth(1)
        .ok_or("usage: traces DIR [tuning]")?;
    let halves = if std::env::args().nth(2).is_some() {
        1
    } else {
        2
    };
    let jobs = files::jobs(&Path::new(&dir).join("google-2011"))?;
    let labelled = files::labelled(&Path::new(&dir).join("nab"))?;
    for (skip, name) in ["tuning half", "held-out half"]
        .into_iter()
        .enumerate()
        .take(halves)
    {
        let jobs: Vec<_> = jobs.iter().skip(skip).step_by(2).collect();
        let labelled: Vec<_> = labelled.iter().skip(skip).step_by(2).collect();
        println!(
            "{name}: {} jobs, {} labelled series",
            jobs.len(),
            labelled.len()
        );
        memory::report(&jobs);
        replicas::report(&jobs);
        anomalies::report(&labelled);
    }
    Ok(())
}
