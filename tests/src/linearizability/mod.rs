//! A linearizability checker: it searches for a total order of operations that respects real time and explains every
//! response.
//!
//! This is the Wing and Gong algorithm with Lowe's cache of visited configurations. Each key is one register, and since
//! linearizability is a local property, keys are checked separately. Clients record each request with its start and end
//! time. An operation without a response (lost connection, timeout) may take effect at any later time, or never.
//!
//! An undecided history never passes: a search that exceeds [`MAX_STEPS`] is a separate error.

mod search;
mod shrink;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Step limit of one search. A history of a few thousand operations by a dozen clients takes a few times its length.
/// Only a key with many operations of unknown outcome, each observed by a read, comes near the limit.
pub const MAX_STEPS: u64 = 5_000_000;

/// The value of a register. `None` before the first write.
pub type Value = Option<u64>;

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Sets the register.
    Write(u64),
    /// A read and the value it returned. Ignored if the operation has no end.
    Read(Value),
    /// Sets the register to `new` if it holds `expected`. `done` is the result, and is ignored if the operation has no
    /// end.
    CompareAndSet {
        expected: Value,
        new: u64,
        done: bool,
    },
}

/// One operation of one client. All clients share one clock, in any unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// The client. Each client has at most one operation in flight.
    pub client: u32,
    /// The register.
    pub key: String,
    /// When the request was sent.
    pub call: u64,
    /// When the response arrived. `None` if the outcome is unknown.
    pub end: Option<u64>,
    /// The request and its response.
    pub kind: OpKind,
}

impl Op {
    /// The value that this operation writes if it takes effect.
    fn written_value(&self) -> Option<u64> {
        match self.kind {
            OpKind::Write(value) | OpKind::CompareAndSet { new: value, .. } => Some(value),
            OpKind::Read(_) => None,
        }
    }

    fn failed_cas(&self) -> bool {
        self.end.is_some() && matches!(self.kind, OpKind::CompareAndSet { done: false, .. })
    }

    /// Applies this operation to `state`. Returns `None` if its response is inconsistent with that state.
    fn step(&self, state: Value) -> Option<Value> {
        match self.kind {
            OpKind::Write(value) => Some(Some(value)),
            OpKind::Read(observed) => (observed == state).then_some(state),
            OpKind::CompareAndSet {
                expected,
                new,
                done,
            } => match (expected == state, self.end.is_none() || done) {
                (true, true) => Some(Some(new)),
                (false, false) => Some(state),
                // An operation of unknown outcome that does not fit is treated as if it never arrived.
                (true, false) | (false, true) => None,
            },
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |v: Value| v.map_or("nothing".to_owned(), |v| v.to_string());
        match self.end {
            Some(end) => write!(
                f,
                "[{:>10} .. {:>10}] client {} {}: ",
                self.call, end, self.client, self.key
            )?,
            None => write!(
                f,
                "[{:>10} .. {:>10}] client {} {}: ",
                self.call, "?", self.client, self.key
            )?,
        }
        match self.kind {
            OpKind::Write(value) => write!(f, "write {value}"),
            OpKind::Read(observed) => write!(f, "read {}", show(observed)),
            OpKind::CompareAndSet {
                expected,
                new,
                done,
            } => {
                write!(
                    f,
                    "{} -> {new} {}",
                    show(expected),
                    if done { "done" } else { "refused" }
                )
            }
        }
    }
}

/// The reason a history is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// No order explains these operations. They are a minimized counterexample, sorted by call time.
    NotLinearizable { key: String, operations: Vec<Op> },
    /// The search hit its step limit, so nothing is proven.
    Undecided {
        key: String,
        operations: usize,
        steps: u64,
    },
    /// An operation ends before it starts, which is a bug in the recorder.
    Malformed { operation: Op },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::NotLinearizable { key, operations } => {
                writeln!(
                    f,
                    "no order explains these {} operations on {key}:",
                    operations.len()
                )?;
                operations.iter().try_for_each(|op| writeln!(f, "  {op}"))
            }
            Violation::Undecided {
                key,
                operations,
                steps,
            } => {
                write!(
                    f,
                    "{operations} operations on {key} not decided within {steps} steps"
                )
            }
            Violation::Malformed { operation } => write!(f, "ends before it starts: {operation}"),
        }
    }
}

impl std::error::Error for Violation {}

/// Checks a history for linearizability. Registers are empty before their first write.
///
/// # Errors
/// Returns the first [`Violation`] in key order, reduced to the operations needed to show it.
pub fn check(history: &[Op]) -> Result<(), Violation> {
    if let Some(operation) = history
        .iter()
        .find(|op| op.end.is_some_and(|end| end < op.call))
    {
        return Err(Violation::Malformed {
            operation: operation.clone(),
        });
    }
    let mut keys: BTreeMap<&str, Vec<Op>> = BTreeMap::new();
    for op in history {
        keys.entry(&op.key).or_default().push(op.clone());
    }
    for (key, ops) in keys {
        let ops = drop_irrelevant(ops);
        match search::search(&ops, MAX_STEPS) {
            search::Outcome::Linearizable => {}
            search::Outcome::Undecided => {
                return Err(Violation::Undecided {
                    key: key.to_owned(),
                    operations: ops.len(),
                    steps: MAX_STEPS,
                });
            }
            search::Outcome::NotLinearizable => {
                return Err(Violation::NotLinearizable {
                    key: key.to_owned(),
                    operations: shrink::shrink(ops),
                });
            }
        }
    }
    Ok(())
}

/// Drops operations that constrain nothing: unanswered reads, and writes of unknown outcome that no client can have
/// observed. Keeping the latter would double the search space with every timeout.
fn drop_irrelevant(mut ops: Vec<Op>) -> Vec<Op> {
    ops.retain(|op| op.end.is_some() || op.written_value().is_some());
    loop {
        let observed = ObservedValues::from_ops(&ops);
        let before = ops.len();
        ops.retain(|op| op.end.is_some() || !observed.unobserved(op));
        if ops.len() == before {
            return ops;
        }
    }
}

/// The values that some response depends on.
struct ObservedValues {
    values: BTreeSet<u64>,
    /// Whether a compare-and-set failed. Any write may then have been the cause.
    any_failed_cas: bool,
}

impl ObservedValues {
    fn from_ops(ops: &[Op]) -> Self {
        let values = ops.iter().filter_map(|op| match op.kind {
            OpKind::Read(observed) => observed,
            OpKind::CompareAndSet { expected, .. } => expected,
            OpKind::Write(_) => None,
        });
        Self {
            values: values.collect(),
            any_failed_cas: ops.iter().any(Op::failed_cas),
        }
    }

    /// Whether no response depends on `op` taking effect, so that removing it cannot make a valid history invalid.
    fn unobserved(&self, op: &Op) -> bool {
        match op.written_value() {
            None => true,
            Some(_) if op.failed_cas() => true,
            Some(value) => !self.any_failed_cas && !self.values.contains(&value),
        }
    }
}

#[cfg(test)]
mod tests;
