//! The backtracking search over the operations of one key.
//!
//! Call and end events form one list in time order. Any operation whose call precedes the first end event can be
//! linearized next: the search removes it, advances the state and restarts from the head. Reaching an end event means
//! that an operation which must have happened has not, so the search undoes its last choice. Each pair of linearized
//! set and resulting state is tried only once.

use std::collections::HashSet;

use super::{Op, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Linearizable,
    NotLinearizable,
    Undecided,
}

/// A bit set of the operations linearized so far.
#[derive(Clone, PartialEq, Eq, Hash)]
struct OpSet(Vec<u64>);

impl OpSet {
    fn flip(&mut self, op: usize) {
        self.0[op / 64] ^= 1 << (op % 64);
    }
}

/// Call and end events in a doubly linked list, so that removing and restoring an operation takes constant time.
struct Events {
    /// For each event, the operation's index and whether the event is its call.
    entries: Vec<(usize, bool)>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The list positions of each operation's call and end events.
    call_at: Vec<usize>,
    end_at: Vec<Option<usize>>,
}

/// The sentinel before the first event.
const HEAD: usize = 0;
/// The sentinel after the last event.
const NONE: usize = usize::MAX;

impl Events {
    fn new(ops: &[Op]) -> Self {
        // On equal timestamps calls sort first, so that such operations count as concurrent.
        let mut order: Vec<(u64, bool, usize)> = Vec::with_capacity(ops.len() * 2);
        for (n, op) in ops.iter().enumerate() {
            order.push((op.call, false, n));
            order.extend(op.end.map(|end| (end, true, n)));
        }
        order.sort_unstable();
        let len = order.len() + 1;
        let mut call_at = vec![NONE; ops.len()];
        let mut end_at = vec![None; ops.len()];
        let mut what = vec![(NONE, true)];
        for (at, (_, is_end, op)) in order.into_iter().enumerate() {
            match is_end {
                true => end_at[op] = Some(at + 1),
                false => call_at[op] = at + 1,
            }
            what.push((op, !is_end));
        }
        let next = (1..=len).map(|n| if n < len { n } else { NONE }).collect();
        let previous = (0..len).map(|n| n.wrapping_sub(1)).collect();
        Self {
            entries: what,
            next,
            previous,
            call_at,
            end_at,
        }
    }

    fn unlink(&mut self, at: usize) {
        let before = self.previous[at];
        let after = self.next[at];
        self.next[before] = after;
        if after != NONE {
            self.previous[after] = before;
        }
    }

    fn relink(&mut self, at: usize) {
        let before = self.previous[at];
        let after = self.next[at];
        self.next[before] = at;
        if after != NONE {
            self.previous[after] = at;
        }
    }

    fn take(&mut self, op: usize) {
        self.unlink(self.call_at[op]);
        if let Some(end) = self.end_at[op] {
            self.unlink(end);
        }
    }

    /// Undoes the latest `take`.
    fn put_back(&mut self, op: usize) {
        if let Some(end) = self.end_at[op] {
            self.relink(end);
        }
        self.relink(self.call_at[op]);
    }
}

/// Searches for an order of `ops` that explains every response, in at most `max_steps` steps.
pub(super) fn search(ops: &[Op], max_steps: u64) -> Outcome {
    let mut events = Events::new(ops);
    let mut missing = ops.iter().filter(|op| op.end.is_some()).count();
    let mut done = OpSet(vec![0; ops.len().div_ceil(64)]);
    let mut state: Value = None;
    let mut visited: HashSet<(OpSet, Value)> = HashSet::new();
    let mut chosen: Vec<(usize, Value)> = Vec::new();
    let mut at = events.next[HEAD];
    let mut steps = 0;
    while missing > 0 {
        steps += 1;
        if steps > max_steps {
            return Outcome::Undecided;
        }
        // `at` stays inside the list: while an operation with an end is missing, the walk stops at its end event.
        let (op, is_call) = events.entries[at];
        if is_call {
            if let Some(after) = ops[op].step(state) {
                done.flip(op);
                if visited.insert((done.clone(), after)) {
                    chosen.push((op, state));
                    state = after;
                    missing -= usize::from(ops[op].end.is_some());
                    events.take(op);
                    at = events.next[HEAD];
                    continue;
                }
                done.flip(op);
            }
            at = events.next[at];
        } else {
            let Some((last, before)) = chosen.pop() else {
                return Outcome::NotLinearizable;
            };
            events.put_back(last);
            done.flip(last);
            state = before;
            missing += usize::from(ops[last].end.is_some());
            at = events.next[events.call_at[last]];
        }
    }
    Outcome::Linearizable
}
