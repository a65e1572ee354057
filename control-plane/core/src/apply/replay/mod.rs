//! Code that exists only so that stored logs replay to the states that their releases reached.
//!
//! A store can hold log entries of any release, and `apply` must decide each as its release did. So nothing here may change,
//! and only `apply` and the functions that it reaches may call it. `tests/compat/logs` holds the logs that check this.
//!
//! To change a behaviour without adding to this folder, let the proposer decide, or add a command.

pub(super) mod backups;
mod builds;
mod changes;
mod compose;
mod migrations;
mod restore;
mod rollbacks;
pub(super) mod units;

use crate::state::{Feature, State};

impl State {
    /// Returns whether the cluster had `feature` when the current log entry was written.
    pub(crate) fn had(&self, feature: Feature) -> bool {
        self.cluster_version() >= feature.level()
    }
}
