//! J3: every acknowledged row is still with its service, and its directory never has two writers.

use std::collections::BTreeSet;

use crate::driver::Stored;

/// The rows that one service has acknowledged.
#[derive(Debug, Default)]
pub struct Ledger {
    acknowledged: BTreeSet<u32>,
    backed_up: BTreeSet<u32>,
}

impl Ledger {
    /// Records that a backup has every row that was acknowledged so far.
    pub fn record_backup(&mut self) {
        self.backed_up.clone_from(&self.acknowledged);
    }

    /// Records a restore of that backup. Returns the later rows, whose loss it announces.
    pub fn record_restore(&mut self) -> BTreeSet<u32> {
        let later = &self.acknowledged - &self.backed_up;
        self.acknowledged.clone_from(&self.backed_up);
        later
    }

    /// Records an acknowledged row, and returns the kind and description of each violation in the service's response.
    pub fn check(&mut self, row: u32, stored: &Stored) -> Vec<(&'static str, String)> {
        self.acknowledged.insert(row);
        let mut violations = Vec::new();
        let lost: Vec<_> = self.acknowledged.difference(&stored.rows).collect();
        if !lost.is_empty() {
            violations.push(("j3-row-lost", format!("has lost the rows {lost:?}")));
        }
        if stored.has_had_two_writers {
            violations.push((
                "j3-two-writers",
                "had a second writer in its directory".to_owned(),
            ));
        }
        violations
    }
}
