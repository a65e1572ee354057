//! The timeline of a PostgreSQL database: the committed transactions that removed or overwrote data.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::as_text;
use crate::time::{Span, Timestamp};

/// Node attribute of an agent that reads a timeline, and restores to just before a transaction.
pub const TIMELINE_ATTRIBUTE: &str = "agent.wal_timeline";
/// Maximum number of transactions that are listed for their row counts, and of those that truncate or drop something.
pub const TRANSACTIONS_MAX: usize = 200;
/// Maximum number of tables that are listed for one transaction.
pub const TABLES_LISTED_MAX: usize = 10;

/// Identifies a committed transaction. After a restore, PostgreSQL uses its own IDs and WAL positions again, but not at
/// the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The time of the commit, rounded down.
    pub at: Timestamp,
    /// The WAL position of the commit record.
    pub position: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a transaction ID from `optimus db history`, such as 1a2d4f6c8e0-3000f28")]
pub struct InvalidTransactionId;

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:011x}-{:x}", self.at.0, self.position)
    }
}

impl FromStr for TransactionId {
    type Err = InvalidTransactionId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text| u64::from_str_radix(text, 16).map_err(|_| InvalidTransactionId);
        let parts = text.split_once('-').filter(|(time, _)| time.len() == 11);
        let (time, position) = parts.ok_or(InvalidTransactionId)?;
        Ok(TransactionId {
            at: Timestamp(number(time)?),
            position: number(position)?,
        })
    }
}

impl Serialize for TransactionId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        as_text::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for TransactionId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        as_text::deserialize(deserializer)
    }
}

/// Selects the transactions of a [`Timeline`]. The range ends where the replay would.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineQuery {
    pub since: Timestamp,
    /// A table's name, with or without its schema.
    pub table: Option<String>,
    /// How many transactions to list for their row counts.
    pub limit: usize,
    /// The scan ends early after this long.
    pub time_limit: Span,
}

/// What one transaction did to one table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TableChange {
    pub database: String,
    /// The name at the commit, with its schema unless that is `public`. Empty if the whole database was dropped.
    pub table: String,
    /// The number of deleted rows. A row that an update moves to another partition counts as deleted.
    pub deleted: u64,
    /// The number of updated rows.
    pub updated: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped_columns: Vec<String>,
}

impl TableChange {
    /// Returns whether data was removed without a count of its rows.
    pub fn is_removal(&self) -> bool {
        self.truncated || self.dropped || !self.dropped_columns.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    pub id: TransactionId,
    /// The deleted and updated rows of all its tables.
    pub rows: u64,
    /// Removals first, and then by the number of rows.
    pub tables: Vec<TableChange>,
    /// The number of tables beyond [`TABLES_LISTED_MAX`].
    pub more_tables: usize,
}

impl Transaction {
    pub fn has_removal(&self) -> bool {
        self.tables.iter().any(TableChange::is_removal)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    pub transactions: Vec<Transaction>,
    /// The number of transactions with a removal beyond [`TRANSACTIONS_MAX`]. The newest are listed.
    pub omitted_removals: u64,
    /// A change of a catalog could not be followed, so names, removals or counts may be missing.
    pub is_incomplete: bool,
    /// The scan reached its time limit.
    pub timed_out: bool,
}

impl Timeline {
    /// Keeps the removals and the `limit` largest other transactions, in the order of their commits. Returns the number
    /// of rows that a further transaction needs to be kept.
    pub fn trim(&mut self, limit: usize) -> u64 {
        self.transactions.sort_by_key(|found| Reverse(found.id));
        self.transactions.dedup_by_key(|found| found.id);
        let (mut removals, mut others): (Vec<_>, Vec<_>) = self
            .transactions
            .drain(..)
            .partition(Transaction::has_removal);
        self.omitted_removals += removals.len().saturating_sub(TRANSACTIONS_MAX) as u64;
        removals.truncate(TRANSACTIONS_MAX);
        others.sort_by_key(|found| Reverse(found.rows));
        others.truncate(limit);
        let smallest = others.last().filter(|_| others.len() == limit);
        let needed = smallest.map_or(1, |found| found.rows);
        self.transactions.extend(removals.into_iter().chain(others));
        self.transactions.sort_by_key(|found| found.id);
        needed
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn transaction_id_rejects_a_partial_copy() {
        let id: TransactionId = "1a2d4f6c8e0-3000f28".parse().unwrap();
        assert_eq!(
            (id.position, id.to_string().parse().ok()),
            (0x300_0f28, Some(id))
        );
        for text in ["", "742", "a2d4f6c8e0-3000f28", "1a2d4f6c8e0-", "0/3000F28"] {
            assert!(text.parse::<TransactionId>().is_err(), "{text}");
        }
    }

    #[test]
    fn small_removals_outlast_larger_deletions() {
        let transaction = |(position, rows): (u64, u64)| Transaction {
            id: TransactionId {
                at: Timestamp(1),
                position,
            },
            rows,
            tables: vec![TableChange {
                truncated: rows == 0,
                ..TableChange::default()
            }],
            more_tables: 0,
        };
        let transactions = [(1, 5), (2, 0), (3, 9), (3, 9), (4, 5), (5, 2)]
            .map(transaction)
            .to_vec();
        let mut timeline = Timeline {
            transactions,
            ..Timeline::default()
        };
        assert_eq!(timeline.trim(2), 5);
        assert_eq!(
            timeline.transactions,
            [(2, 0), (3, 9), (4, 5)].map(transaction)
        );
    }
}
