//! The transactions of a managed PostgreSQL that removed or overwrote data.

use optimus_common::backup::{TableChange, TransactionId};
use optimus_common::{Name, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The transactions of a time range that deleted or updated the most rows, and those with a `TRUNCATE` or a `DROP`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseHistory {
    pub since: Timestamp,
    pub until: Timestamp,
    /// Oldest first. Transactions that a restore has undone are not listed.
    pub items: Vec<DatabaseTransaction>,
    /// The parts of the range whose transactions are unknown.
    pub unread: Vec<UnreadRange>,
    /// The number of older transactions with a `TRUNCATE` or a `DROP` that are not listed.
    pub omitted: u64,
    /// Whether some changes could not be interpreted, so that names, counts or transactions may be missing.
    pub incomplete: bool,
}

/// A committed transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseTransaction {
    /// The value for `before` in a restore. It stays unique across restores.
    #[schema(value_type = String)]
    pub id: TransactionId,
    /// The time of the commit.
    pub at: Timestamp,
    /// The number of deleted and updated rows in all tables.
    pub rows: u64,
    pub tables: Vec<TableChange>,
    /// The number of further tables.
    pub more_tables: usize,
    /// What was running at that time, and so may have been the cause.
    pub during: Vec<DatabaseActivity>,
}

/// A command that had access to a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DatabaseActivity {
    pub kind: DatabaseActivityKind,
    pub workload: Name,
    /// The release of a release command, or the run of a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    pub started_at: Timestamp,
    /// A description for users, such as `release command of web, release 42`.
    pub summary: String,
}

/// A `shell` is a user's command in the database's replica, and a `one_off` one in a client. Their ends are not recorded,
/// so they may have ended before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DatabaseActivityKind {
    ReleaseCommand,
    Job,
    OneOff,
    Shell,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnreadRange {
    pub from: Timestamp,
    pub until: Timestamp,
    pub cause: UnreadCause,
    /// The cause as a phrase for users.
    pub message: String,
}

/// Why a part of the WAL was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UnreadCause {
    NoBackup,
    Gap,
    NotArchived,
    TimeLimit,
    Failed,
}

impl UnreadCause {
    pub fn message(self) -> &'static str {
        match self {
            UnreadCause::NoBackup => "no reachable backup of the current data is that old",
            UnreadCause::Gap => "the WAL is missing, damaged or has expired",
            UnreadCause::NotArchived => "the WAL may not be archived yet",
            UnreadCause::TimeLimit => "the scan took too long; a later start reads less WAL",
            UnreadCause::Failed => "the backup or its WAL could not be read",
        }
    }
}
