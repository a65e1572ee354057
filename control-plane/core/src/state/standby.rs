//! The stored roles of a PostgreSQL primary and its standby. [`crate::standby`] has the protocol.

use std::collections::BTreeSet;

use optimus_common::{NodeId, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Alloc, State};

/// Identifies one copy of a database's data. Rewound, restored or replaced data is a new copy.
pub type CopyId = u64;

/// The two instances of a database with a standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// Rises with every [`Transition`], and is never below the log index of that transition.
    pub version: u64,
    /// The version at which the primary was last confirmed.
    pub epoch: u64,
    pub phase: PairPhase,
    /// The time of the last transition.
    pub since: Timestamp,
    pub primary: Instance,
    pub standby: Option<Instance>,
    /// A WAL position that the in-sync standby has replayed. Data that ends earlier is an outdated copy.
    pub floor: u64,
    /// The highest PostgreSQL timeline that a confirmed primary has used.
    pub timeline: u32,
    /// The number of times that the standby was rebuilt without getting in sync.
    pub rebuilds: u32,
    pub request: Option<PairRequest>,
    /// The current or the last attempt to change the primary.
    pub handover: Option<Handover>,
    pub health: PairHealth,
    /// When the standby stopped receiving every commit. `None` if it is in sync, or its data never was.
    #[serde(default)]
    pub behind_since: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub slot: u32,
    pub node: NodeId,
    pub copy: CopyId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PairPhase {
    /// The primary opens the data in its volume, or creates it.
    Starting,
    /// The primary commits without the standby, which is behind.
    Alone,
    /// Commits wait for the standby again, but the primary has not proven it yet.
    Syncing,
    /// The standby has every acknowledged commit.
    InSync,
    /// Clients are disconnected for a switchover, and the last WAL is sent.
    Draining,
    /// The standby is being promoted. It cannot acknowledge a commit yet.
    Promoting,
    /// The cluster state was restored, so the recorded roles may be outdated.
    Recovering,
}

/// A planned change, which waits until fresh reports show that it is harmless.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PairRequest {
    Switchover,
    /// Commit alone, because the standby is about to be stopped.
    ReleaseStandby,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub cause: HandoverCause,
    pub from: NodeId,
    pub to: NodeId,
    pub at: Timestamp,
    /// `None` while it is in progress.
    pub succeeded: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverCause {
    Switchover,
    NodeLost,
    ServerDown,
    /// A user accepted the loss of commits.
    Forced,
}

/// The leader's observations that users must see. No transition depends on them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairHealth {
    pub primary_down: bool,
    pub primary_error: Option<String>,
    pub standby_error: Option<String>,
    /// A database or a role has a `synchronous_commit` that does not wait for the standby's disk.
    pub has_async_commits: bool,
    /// A promotion empties unlogged tables.
    pub has_unlogged_tables: bool,
    /// The standby lacks a logical replication slot, which a promotion would lose.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unsynced_slots: bool,
    /// The primary commits alone, and the standby cannot connect to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub primary_unreachable: bool,
}

/// A step of the protocol. It applies only to the version on which it was decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transition {
    /// The first primary accepts connections.
    Started {
        timeline: u32,
    },
    /// Lets the primary commit alone.
    Detach,
    /// Gives the standby a new copy of the data, on this node.
    Rebuild {
        node: NodeId,
    },
    Resync,
    Synced {
        floor: u64,
    },
    Drain,
    CancelSwitchover,
    Promote {
        cause: HandoverCause,
        floor: u64,
    },
    /// Makes the promoted standby the primary.
    Confirm {
        timeline: u32,
    },
    /// Confirms the recorded primary: after a promotion has failed, or at a user's request during a recovery.
    Reinstate,
    /// Takes the roles from the instances, after the cluster state was restored.
    Recovered {
        swap: bool,
        copy: CopyId,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PairChange {
    Transition(Transition),
    Request(Option<PairRequest>),
    Health(PairHealth),
    /// Stops both instances, and keeps the primary's data as that of a single database.
    Dissolve,
}

/// What outlives a [`Pair`], until the database's volume is deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairHistory {
    /// The nodes that have had an instance, and so may have files of the volume.
    pub nodes: BTreeSet<NodeId>,
    /// Copies that may have commits which the primary lacks. They are saved before a rebuild replaces them.
    pub diverged: Vec<CopyId>,
    /// The last value of [`Pair::timeline`].
    pub timeline: u32,
}

impl Pair {
    pub fn standby_slot(&self) -> u32 {
        u32::from(self.primary.slot == 0)
    }

    /// Returns whether the service name leads to the primary.
    pub fn is_routed(&self) -> bool {
        !matches!(
            self.phase,
            PairPhase::Starting | PairPhase::Draining | PairPhase::Promoting
        )
    }

    /// Returns whether the service name leads to this allocation, if it runs.
    pub fn serves_from(&self, alloc: &Alloc) -> bool {
        self.is_routed() && alloc.index == self.primary.slot && alloc.node == self.primary.node
    }
}

impl State {
    /// Returns a database's pair. That of a removed database does not apply to another workload of its name.
    pub fn pair(&self, key: &WorkloadKey) -> Option<&Pair> {
        let pair = self.databases.pairs.get(key)?;
        let release = self.release(key, self.workload(key)?.release)?;
        release.spec.database.as_ref().map(|_| pair)
    }
}
