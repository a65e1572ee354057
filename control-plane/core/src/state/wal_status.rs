//! The stored status of a database's WAL at each backup destination. It changes when a destination falls behind, catches
//! up or has received new files, so an idle database causes no writes.

use optimus_common::Timestamp;
use optimus_common::backup::ArchivedWal;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalStatus {
    /// The destination, as written in the policy. `None` is the agent's default directory.
    pub to: Option<String>,
    /// `None` while changes arrive as they are made.
    pub lag: Option<WalLag>,
    /// The newest file that is known to have arrived. The destination alone cannot show that its newest files are lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shipped: Option<ArchivedWal>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalLag {
    /// The destination is known to have the changes up to this time. Zero if nothing is known.
    pub complete_until: Timestamp,
    pub why: String,
    /// Time at which a new leader found the node silent, while the destination was recorded as up to date. Set only for
    /// a service with a failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Timestamp>,
}

impl super::BackupRow {
    pub fn wal_status(&self, to: Option<&str>) -> Option<&WalStatus> {
        self.wal.iter().find(|status| status.to.as_deref() == to)
    }
}
