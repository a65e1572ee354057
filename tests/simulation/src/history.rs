//! The history of client operations, and its linearizability checker.
//!
//! Runs a Wing-Gong-Lowe search per key, with a cache of visited states. Each key is a register. A write with an
//! unknown outcome may have taken effect at any time after its invocation, or never.

use std::collections::{BTreeMap, BTreeSet};

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// The register.
    pub key: String,
    /// Whether the operation wrote `value` or read it. A register holds 0 before its first write.
    pub write: bool,
    pub value: u64,
    /// Time of the invocation.
    pub called: u64,
    /// Time of the response, or `None` if the outcome is unknown.
    pub returned: Option<u64>,
}

/// A key whose history is not linearizable.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no order explains the {ops} operations on {key}; the first {explained} of them can be, the next is {next:?}"
)]
pub struct Violation {
    pub key: String,
    pub ops: usize,
    /// Length of the longest order that could be linearized.
    pub explained: usize,
    pub next: Option<Op>,
}

/// Checks each key independently.
///
/// # Errors
/// Returns the first key that is not linearizable.
pub fn check(history: &[Op]) -> Result<(), Violation> {
    let mut keys: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in history {
        keys.entry(&op.key).or_default().push(op);
    }
    for (key, mut ops) in keys {
        // A write with an unknown outcome whose value was never read cannot affect the result.
        let read: BTreeSet<u64> = ops.iter().filter(|o| !o.write).map(|o| o.value).collect();
        ops.retain(|o| {
            if o.write {
                o.returned.is_some() || read.contains(&o.value)
            } else {
                o.returned.is_some()
            }
        });
        ops.sort_by_key(|o| o.called);
        Search::new(&ops).run().map_err(|explained| Violation {
            key: key.to_owned(),
            ops: ops.len(),
            explained,
            next: ops.get(explained).map(|o| (*o).clone()),
        })?;
    }
    Ok(())
}

struct Search<'a> {
    ops: &'a [&'a Op],
    done: Vec<u64>,
    value: u64,
    visited: BTreeSet<(Vec<u64>, u64)>,
    /// Stack of linearized operations with the previous value, for backtracking.
    order: Vec<(usize, u64)>,
    furthest: usize,
}

impl<'a> Search<'a> {
    fn new(ops: &'a [&'a Op]) -> Self {
        Self {
            ops,
            done: vec![0; ops.len() / 64 + 1],
            value: 0,
            visited: BTreeSet::new(),
            order: Vec::new(),
            furthest: 0,
        }
    }

    fn is_done(&self, at: usize) -> bool {
        self.done[at / 64] >> (at % 64) & 1 == 1
    }

    fn linearize(&mut self, at: usize) {
        self.order.push((at, self.value));
        self.done[at / 64] |= 1 << (at % 64);
        if self.ops[at].write {
            self.value = self.ops[at].value;
        }
    }

    fn backtrack(&mut self) -> Option<usize> {
        let (at, value) = self.order.pop()?;
        self.done[at / 64] &= !(1 << (at % 64));
        self.value = value;
        Some(at)
    }

    /// Returns the remaining operations in invocation order.
    fn remaining(&self) -> impl Iterator<Item = usize> {
        let all_done = self
            .done
            .iter()
            .take_while(|word| **word == u64::MAX)
            .count()
            * 64;
        (all_done..self.ops.len()).filter(move |at| !self.is_done(*at))
    }

    /// Returns the operations that may come next: those invoked before any other remaining operation returned.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates = Vec::new();
        let mut first_return = u64::MAX;
        for at in self.remaining() {
            // All further operations were invoked, and so returned, later still.
            if self.ops[at].called > first_return {
                break;
            }
            first_return = first_return.min(self.ops[at].returned.unwrap_or(u64::MAX));
            candidates.push(at);
        }
        candidates
    }

    fn complete(&self) -> bool {
        self.remaining().all(|at| self.ops[at].returned.is_none())
    }

    /// Runs the search. `Err` holds the length of the longest order found.
    fn run(mut self) -> Result<(), usize> {
        // Each level holds the untried candidates and the length of the order when the level began.
        let mut levels: Vec<(Vec<usize>, usize)> = vec![(self.candidates(), 0)];
        loop {
            self.furthest = self.furthest.max(self.order.len());
            if self.complete() {
                return Ok(());
            }
            let Some((untried, base)) = levels.last_mut() else {
                return Err(self.furthest);
            };
            let base = *base;
            // A read of the current value changes nothing, so linearizing it first is always safe and needs no
            // alternatives.
            let matching_read = untried
                .iter()
                .position(|at| !self.ops[*at].write && self.ops[*at].value == self.value);
            let next = match matching_read {
                Some(found) => {
                    let at = untried[found];
                    untried.clear();
                    Some(at)
                }
                None => untried
                    .iter()
                    .position(|at| self.ops[*at].write)
                    .map(|found| untried.remove(found)),
            };
            match next {
                Some(at) => {
                    self.linearize(at);
                    if self.visited.insert((self.done.clone(), self.value)) {
                        let candidates = self.candidates();
                        levels.push((candidates, self.order.len()));
                    } else {
                        self.backtrack();
                    }
                }
                None => {
                    levels.pop();
                    while self.order.len() >= base
                        && self.order.len() > levels.last().map_or(0, |l| l.1)
                    {
                        self.backtrack();
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(write: bool, value: u64, called: u64, returned: u64) -> Op {
        Op {
            key: "k".into(),
            write,
            value,
            called,
            returned: (returned > 0).then_some(returned),
        }
    }

    #[test]
    fn good_histories_pass() {
        for history in [
            vec![op(true, 1, 1, 2), op(false, 1, 3, 4)],
            vec![
                op(false, 0, 1, 2),
                op(true, 1, 3, 9),
                op(false, 0, 4, 5),
                op(false, 1, 6, 7),
            ],
            // An unknown write may take effect late.
            vec![
                op(true, 1, 1, 2),
                op(true, 2, 3, 0),
                op(false, 1, 4, 5),
                op(false, 2, 6, 7),
            ],
            vec![
                op(true, 1, 1, 10),
                op(true, 2, 1, 10),
                op(false, 2, 2, 3),
                op(false, 1, 4, 5),
            ],
            vec![op(true, 1, 1, 0), op(false, 0, 4, 5)],
        ] {
            assert_eq!(check(&history), Ok(()), "{history:?}");
        }
    }

    #[test]
    fn bad_histories_are_found() {
        for history in [
            // A stale read.
            vec![op(true, 1, 1, 2), op(true, 2, 3, 4), op(false, 1, 5, 6)],
            // A lost write.
            vec![op(true, 1, 1, 2), op(false, 0, 3, 4)],
            // Two readers see two writes in different orders.
            vec![
                op(true, 1, 1, 20),
                op(true, 2, 1, 20),
                op(false, 1, 2, 3),
                op(false, 2, 4, 5),
                op(false, 1, 6, 7),
            ],
            // A value out of thin air.
            vec![op(false, 7, 1, 2)],
            // A value read before it was written.
            vec![op(false, 1, 1, 2), op(true, 1, 3, 4)],
            // An unknown write that took effect cannot be undone.
            vec![
                op(true, 1, 1, 2),
                op(true, 2, 3, 0),
                op(false, 2, 4, 5),
                op(false, 1, 6, 7),
            ],
        ] {
            assert!(check(&history).is_err(), "{history:?}");
        }
    }

    #[test]
    fn keys_are_independent() {
        let mut other = op(false, 0, 5, 6);
        other.key = "other".into();
        assert_eq!(check(&[op(true, 1, 1, 2), other]), Ok(()));
    }

    /// Compares the checker with a brute-force search on small random histories.
    #[test]
    fn agrees_with_brute_force() {
        let mut rng = crate::entropy::Rng::new(7, 7);
        let mut good = 0;
        let mut bad = 0;
        for _ in 0..3000 {
            let ops: Vec<Op> = (0..5)
                .map(|_| {
                    let called = rng.range(1..12);
                    let returned = called + rng.range(1..6);
                    let write = rng.chance(50.0);
                    op(
                        write,
                        rng.range(if write { 1 } else { 0 }..3),
                        called,
                        if write && rng.chance(20.0) {
                            0
                        } else {
                            returned
                        },
                    )
                })
                .collect();
            let brute = brute_force_check(&ops, &mut vec![false; ops.len()], 0);
            assert_eq!(check(&ops).is_ok(), brute, "{ops:?}");
            if brute { good += 1 } else { bad += 1 }
        }
        assert!(good > 200 && bad > 200, "{good} good, {bad} bad");
    }

    fn brute_force_check(ops: &[Op], done: &mut Vec<bool>, value: u64) -> bool {
        if ops
            .iter()
            .zip(done.iter())
            .all(|(o, d)| *d || o.returned.is_none())
        {
            return true;
        }
        for at in 0..ops.len() {
            let o = &ops[at];
            let too_late = ops
                .iter()
                .zip(done.iter())
                .any(|(p, d)| !d && p.returned.is_some_and(|r| r < o.called));
            if done[at] || too_late || (!o.write && o.value != value) {
                continue;
            }
            done[at] = true;
            if brute_force_check(ops, done, if o.write { o.value } else { value }) {
                done[at] = false;
                return true;
            }
            done[at] = false;
        }
        false
    }
}
