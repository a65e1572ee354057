//! Shrinks a non-linearizable history to a readable counterexample: the shortest failing prefix, without the operations
//! it does not need.

use super::search::{Outcome, search};
use super::{ObservedValues, Op, drop_irrelevant};

/// Step limit of one attempt. An undecided attempt keeps its operations.
const STEPS: u64 = 200_000;
/// Maximum total number of attempts.
const ATTEMPTS: usize = 4_000;

fn is_violation(ops: &[Op]) -> bool {
    search(ops, STEPS) == Outcome::NotLinearizable
}

/// Shrinks `ops`, which must not be linearizable. The result is not linearizable either, and is sorted by call time.
pub(super) fn shrink(mut ops: Vec<Op>) -> Vec<Op> {
    ops.sort_by_key(|op| op.call);
    let mut ops = shortest_prefix(ops);
    let mut attempts = 0;
    let mut chunk = ops.len().div_ceil(2);
    while chunk > 0 {
        let mut from = 0;
        while from < ops.len() && attempts < ATTEMPTS {
            attempts += 1;
            let upto = (from + chunk).min(ops.len());
            match without(&ops, from, upto) {
                Some(fewer) => ops = fewer,
                None => from = upto,
            }
        }
        // A write becomes removable once its reads are gone, so the single-operation pass below repeats while it helps.
        chunk = if chunk > 1 { chunk / 2 } else { 0 };
    }
    while attempts < ATTEMPTS {
        let fewer = (0..ops.len()).find_map(|n| {
            attempts += 1;
            without(&ops, n, n + 1)
        });
        match fewer {
            Some(fewer) => ops = fewer,
            None => break,
        }
    }
    ops
}

/// Cuts the history at the earliest time at which it is no longer linearizable. Later responses become unknown.
fn shortest_prefix(ops: Vec<Op>) -> Vec<Op> {
    let cut = |at: u64| -> Vec<Op> {
        let called = ops.iter().filter(|op| op.call <= at).cloned();
        drop_irrelevant(
            called
                .map(|op| Op {
                    end: op.end.filter(|end| *end <= at),
                    ..op
                })
                .collect(),
        )
    };
    let mut ends: Vec<u64> = ops.iter().filter_map(|op| op.end).collect();
    ends.sort_unstable();
    let first = ends.partition_point(|at| !is_violation(&cut(*at)));
    match ends.get(first) {
        Some(at) => cut(*at),
        None => ops,
    }
}

/// Returns the history without `from..upto` if it still fails. Only unobserved operations may be removed: dropping a
/// write that was read would make any history fail, which proves nothing.
fn without(ops: &[Op], from: usize, upto: usize) -> Option<Vec<Op>> {
    let fewer: Vec<Op> = ops[..from].iter().chain(&ops[upto..]).cloned().collect();
    let observed = ObservedValues::from_ops(&fewer);
    let harmless = ops[from..upto].iter().all(|op| observed.unobserved(op));
    (harmless && is_violation(&fewer)).then_some(fewer)
}
