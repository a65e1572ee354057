//! Replica counts. Each value of a trace is the load for 5 minutes, scaled so that the job's mean load fills a given
//! number of replicas. A replica takes a minute to start, and cannot use more than its CPU limit.

use std::collections::VecDeque;

use optimus_analysis::MINUTE;
use optimus_analysis::scaling::{Input, Scaler};

use crate::files::{JOB_STEP, Job};

const TICK: u64 = 5000;
const START_TIME: u64 = MINUTE;
const TARGET: f64 = 0.7;
const DOWN_AFTER: u64 = 5 * MINUTE;
const RANGE: (u32, u32) = (2, 200);

trait Policy: Default {
    const PERIOD: u64;
    fn replicas(&mut self, now: u64, current: u32, demand: f64) -> u32;
}

impl Policy for Scaler {
    const PERIOD: u64 = 10_000;
    fn replicas(&mut self, now: u64, current: u32, demand: f64) -> u32 {
        self.decide(
            now,
            &Input {
                current,
                demand: Some(demand),
                min: RANGE.0,
                max: RANGE.1,
                down_after: DOWN_AFTER,
            },
        )
    }
}

/// The Horizontal Pod Autoscaler: a tolerance of 10%, at most double or 4 more in one step, and on the way down the
/// highest recommendation of the last 5 minutes.
#[derive(Default)]
struct Hpa(VecDeque<(u64, u32)>);

impl Policy for Hpa {
    const PERIOD: u64 = 15_000;
    fn replicas(&mut self, now: u64, current: u32, demand: f64) -> u32 {
        let wanted = if (demand / f64::from(current) - 1.0).abs() <= 0.1 {
            current
        } else {
            demand.ceil() as u32
        };
        self.0.retain(|(at, _)| at + DOWN_AFTER > now);
        self.0.push_back((now, wanted));
        let stable = self
            .0
            .iter()
            .map(|(_, count)| *count)
            .fold(wanted, u32::max)
            .min(current);
        if wanted > current {
            wanted.min((2 * current).max(current + 4))
        } else {
            stable
        }
        .clamp(RANGE.0, RANGE.1)
    }
}

#[derive(Default)]
struct Totals {
    overloaded_minutes: f64,
    replica_hours: f64,
    changes: u32,
}

fn replay<P: Policy>(jobs: &[&Job], size: f64) -> Totals {
    let mut totals = Totals::default();
    for job in jobs {
        let scale = size * job.cpu.len() as f64 / job.cpu.iter().sum::<f64>();
        let mut policy = P::default();
        // The time at which each replica is ready, in the order of their starts.
        let mut replicas =
            vec![0; ((job.cpu[0] * scale / TARGET).ceil() as usize).max(RANGE.0 as usize)];
        for now in (0..job.cpu.len() as u64 * JOB_STEP).step_by(TICK as usize) {
            let load = job.cpu[(now / JOB_STEP) as usize] * scale;
            let ready = replicas.partition_point(|at| *at <= now) as f64;
            let minutes = TICK as f64 / MINUTE as f64;
            totals.overloaded_minutes += if load > ready { minutes } else { 0.0 };
            totals.replica_hours += replicas.len() as f64 * minutes / 60.0;
            // Both policies first see a new load one tick after it began.
            if now % P::PERIOD == TICK {
                let count =
                    policy.replicas(now, replicas.len() as u32, load.min(ready) / TARGET) as usize;
                totals.changes += u32::from(count != replicas.len());
                replicas.resize(count, now + START_TIME);
            }
        }
    }
    totals
}

pub fn report(jobs: &[&Job]) {
    for size in [3.0, 10.0, 30.0] {
        let ours = replay::<Scaler>(jobs, size);
        let hpa = replay::<Hpa>(jobs, size);
        println!(
            "  load of {size:2} replicas   overloaded {:.0} min, HPA {:.0}; replica-hours {:.3} x HPA; changes {}, HPA {}",
            ours.overloaded_minutes,
            hpa.overloaded_minutes,
            ours.replica_hours / hpa.replica_hours,
            ours.changes,
            hpa.changes
        );
    }
}
