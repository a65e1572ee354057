//! Incremental comparison of two servers' states, for callers that compare at every step.
//!
//! Each server builds its own tables, so equal tables share no rows and `==` must read them all. However, a state
//! shares unchanged rows with its predecessor. Two states that were equal are therefore still equal if their tables
//! have changed in the same way.

use std::sync::Arc;

use crate::state::State;

/// Remembers the last pair of equal states of two servers.
#[derive(Debug, Clone, Default)]
pub struct StateComparator {
    one: State,
    other: State,
}

impl StateComparator {
    /// Starts from two servers that both hold `state`.
    pub fn new(state: &State) -> Self {
        Self {
            one: state.clone(),
            other: state.clone(),
        }
    }

    /// Equivalent to `==`, but costs time in proportion to the changes since the states were last equal.
    pub fn are_equal(&mut self, one: &State, other: &State) -> bool {
        if one.index != other.index {
            return false;
        }
        // A table with identical changes is shared between both sides, so that `==` skips it. All other tables are
        // compared in full.
        let mut rest = one.clone();
        macro_rules! share {
            ($($($table:ident).+),+ $(,)?) => {$(
                if self.one.$($table).+.diff(&one.$($table).+).eq(self.other.$($table).+.diff(&other.$($table).+)) {
                    rest.$($table).+ = other.$($table).+.clone();
                }
            )+};
        }
        share!(
            nodes,
            workloads,
            releases,
            allocs,
            deployments,
            changes,
            change_members,
            events,
            requests,
            runs,
            secrets,
            pipelines.runs
        );
        share!(
            indexes.copies,
            indexes.on_node,
            indexes.deployments,
            indexes.requests,
            indexes.taken
        );
        if self.one.audit.rows.diff(&one.audit.rows).eq(self
            .other
            .audit
            .rows
            .diff(&other.audit.rows))
        {
            Arc::make_mut(&mut rest.audit).rows = other.audit.rows.clone();
        }
        let are_equal = rest == *other;
        if are_equal {
            self.one = one.clone();
            self.other = other.clone();
        }
        are_equal
    }
}
