//! Measures an idle reconcile pass on one core: `idle_pass [WORKLOADS] [COPIES]`.
//!
//! Prints the median of 20 full passes over workloads in steady state (by default 10,000 workloads of 3 replicas).
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // The benchmark reads the clock.

mod steady_cluster;

use optimus_common::AllocId;
use optimus_core::reconciler::reconcile;
use uuid::Uuid;

const NODES: u128 = 500;

fn main() {
    let mut args = std::env::args().skip(1).map(|a| a.parse::<u32>().unwrap());
    let workloads = args.next().unwrap_or(10_000);
    let replicas = args.next().unwrap_or(3);
    let (state, now) = steady_cluster::build(NODES, workloads, replicas);
    let pass = steady_cluster::median(|| {
        assert!(
            reconcile(&state, now, &mut || AllocId(Uuid::nil()))
                .plan
                .is_empty()
        )
    });
    println!(
        "{workloads} workloads of {replicas} copies at rest: {:.2} ms a pass",
        pass.as_secs_f64() * 1000.0
    );
}
