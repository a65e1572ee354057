//! A simulation of the history of a workload's data: backups, restores, moves, retention, damage and lost nodes.
//!
//! It runs the real state machine, reconciler, backup scheduler and planner, and the leader's conversion of runs to
//! requests and of events to results. The agents are a model in which a volume is a list of numbered rows. After each
//! action, the [`Invariant`]s compare what the planner would restore with the rows that the workload really has.

mod actions;
mod cluster;
mod invariants;
mod script;
mod storage;

use std::collections::BTreeSet;

pub use invariants::{Invariant, Violation};
pub use script::{Action, Destination, Goal, Script, Setup};

/// The number of actions that a seed generates.
pub const STEPS: usize = 40;

/// The bugs that can be planted in the planner, each with the invariant that it violates and the seed at which a search starts.
/// That seed finds the bug; replace it when the search gets slow.
pub const BUGS: &[(&str, Invariant, u64)] = &[
    ("each-restore-abandons", Invariant::Ancestor, 11),
    ("restore-abandons-all-volumes", Invariant::Ancestor, 7),
    ("corruption-ignored", Invariant::Ancestor, 11),
    ("gap-accepted", Invariant::AnnouncedLoss, 29),
    ("failed-check-passes", Invariant::Evidence, 96),
    ("retention-ignores-history", Invariant::Retention, 154),
    ("failed-reads-from-runs", Invariant::RunHistory, 20),
];

#[derive(Debug)]
pub struct Outcome {
    pub violation: Option<Violation>,
    /// The situations that occurred.
    pub reached: BTreeSet<&'static str>,
    /// The `Write` actions whose rows are in the first volume at the end. The first has the number 1.
    pub writes: Vec<u32>,
    /// The name of the node that has the volumes at the end.
    pub node: String,
}

/// Runs a script to its end or its first violation.
pub fn run(script: &Script) -> Outcome {
    let mut cluster = cluster::Cluster::new(script.setup);
    let mut written = vec![];
    for action in &script.actions {
        written.extend((*action == Action::Write).then(|| cluster.storage.counter + 1));
        cluster.perform(*action);
        cluster.check();
        if cluster.violation.is_some() {
            break;
        }
    }
    let head = cluster.head();
    let rows = storage::rows_of(&head, &cluster.storage.names[0]);
    let kept = (1..)
        .zip(written)
        .filter(|(_, number)| rows.iter().any(|row| row.number == *number));
    Outcome {
        writes: kept.map(|(write, _)| write).collect(),
        node: cluster
            .world
            .state
            .volume_node_name(cluster.node())
            .to_string(),
        violation: cluster.violation,
        reached: cluster.reached,
    }
}

/// Describes a violation together with a short script that violates the same invariant.
pub fn explain(script: Script, violation: Violation) -> String {
    let invariant = violation.invariant;
    let violate = |script: &Script| {
        run(script)
            .violation
            .filter(|found| found.invariant == invariant)
    };
    let short = script.shrink(|script| violate(script).is_some());
    let detail = violate(&short).unwrap_or(violation).detail;
    format!("{invariant:?}: {detail}\n{short}")
}
