//! Measures one evaluation of the default alert rules on one core: `alert_pass [NODES] [WORKLOADS] [REPLICAS]`.
//!
//! Prints the median of 20 evaluations of a healthy cluster (by default 1,000 nodes and 10,000 workloads of 3 replicas).
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // The benchmark reads the clock.

mod steady_cluster;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_core::observation::{OBSERVATION_INTERVAL, Observation};
use optimus_insight::alerts::AlertEvaluator;
use optimus_insight::impact;
use optimus_insight::problems::Health;
use optimus_insight::view::{self, SummaryCache};

fn main() {
    let mut args = std::env::args().skip(1).map(|a| a.parse::<u32>().unwrap());
    let nodes = args.next().unwrap_or(1000);
    let workloads = args.next().unwrap_or(10_000);
    let replicas = args.next().unwrap_or(3);
    let (state, mut now) = steady_cluster::build(nodes.into(), workloads, replicas);
    let gauges = Gauge::ALL
        .iter()
        .fold(Gauges::default(), |gauges, gauge| gauges.with(*gauge, 1.0));
    let observation = Observation {
        at: now,
        nodes: state.nodes.keys().map(|node| (*node, gauges)).collect(),
        workloads: state
            .workloads
            .keys()
            .map(|key| (key.clone(), gauges))
            .collect(),
        servers: state.servers.keys().copied().collect(),
        ..Observation::default()
    };
    let mut evaluator = AlertEvaluator::default();
    let pass = steady_cluster::median(|| {
        now = now + OBSERVATION_INTERVAL;
        assert_eq!(
            evaluator.evaluate(&state, Some(&observation), now),
            None,
            "a quiet cluster must write nothing"
        );
    });
    let summaries = SummaryCache::new(&state);
    let listing = steady_cluster::median(|| {
        let health = Health::new(&state, Some(&observation), now);
        assert_eq!(
            view::problems(&health, &summaries, 100, |_| true).problems,
            []
        );
    });
    println!(
        "{:.1} ms to list the problems",
        listing.as_secs_f64() * 1000.0
    );
    let node = state.nodes.keys().next().copied();
    let simulation = steady_cluster::median(|| {
        let report = impact::report(&state, Some(&observation), node, now, &|_, _| true);
        assert_eq!(report.hosts.len(), 1);
    });
    println!(
        "{:.1} ms to predict the loss of one host",
        simulation.as_secs_f64() * 1000.0
    );
    let share = 100.0 * pass.as_secs_f64() / OBSERVATION_INTERVAL.as_duration().as_secs_f64();
    println!(
        "{nodes} nodes, {workloads} workloads of {replicas} replicas: {:.1} ms an evaluation, {share:.2}% of a core, no Raft entry",
        pass.as_secs_f64() * 1000.0
    );
}
