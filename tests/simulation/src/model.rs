//! An external model of the cluster: what each server has reported as durable, and the canonical log.

use std::collections::{BTreeMap, BTreeSet};

use optimus_control_plane::cluster::membership::VOTERS_MAX;
use optimus_core::state::{Proposal, State};
use optimus_raft::runtime::{EntrySummary, StoreEvent};

/// Term and server of a leader.
pub type Leader = (u64, u64);
/// Sets of voters; there are two during a membership change.
pub type Voters = Vec<BTreeSet<u64>>;

/// The state that one server has reported as durable.
#[derive(Clone, Debug, Default)]
pub struct ServerModel {
    /// Number of times the server has started.
    pub incarnation: u64,
    pub up: bool,
    /// The disk was corrupted deliberately, so the server need not keep its data and only has to refuse to start.
    pub damaged: bool,
    pub vote: Option<(u64, u64, bool)>,
    pub log: BTreeMap<u64, Leader>,
    pub purged: Option<(u64, Leader)>,
    pub snapshot: Option<u64>,
    /// Every membership that its log or snapshot has contained, by index.
    pub memberships: BTreeMap<u64, Voters>,
    /// Commit index in the current incarnation.
    pub committed: u64,
    /// Applied index in the current incarnation.
    pub applied: u64,
    pub is_leader: bool,
}

impl ServerModel {
    /// Returns the index of the last entry in the log or snapshot.
    pub fn last(&self) -> u64 {
        let log = self.log.keys().next_back().copied().unwrap_or(0);
        log.max(self.snapshot.unwrap_or(0))
            .max(self.purged.map_or(0, |p| p.0))
    }

    /// Returns whether the server durably holds the entry, or a snapshot that covers it.
    pub fn holds(&self, index: u64, leader: Leader) -> bool {
        self.log.get(&index) == Some(&leader)
            || self.snapshot.is_some_and(|s| s >= index)
            || self.purged.is_some_and(|p| p.0 >= index)
    }

    fn append(&mut self, entry: &EntrySummary) {
        self.log.insert(entry.index, entry.leader);
        if let Some(voters) = &entry.voters {
            self.memberships.insert(entry.index, voters.clone());
        }
    }

    /// Applies an operation that the store reported.
    pub fn apply(&mut self, event: &StoreEvent) {
        match event {
            StoreEvent::Opened {
                vote,
                purged,
                entries,
                committed,
                snapshot,
            } => {
                self.vote = *vote;
                self.purged = purged.as_ref().map(|p| (p.index, p.leader));
                self.log.clear();
                entries.iter().for_each(|e| self.append(e));
                self.snapshot = snapshot.as_ref().map(|s| s.index);
                let last = self.last();
                self.memberships.retain(|index, _| *index <= last);
                if let Some(EntrySummary {
                    index,
                    voters: Some(voters),
                    ..
                }) = snapshot
                {
                    self.memberships.insert(*index, voters.clone());
                }
                self.committed = committed.as_ref().map_or(0, |c| c.index);
                self.applied = 0;
            }
            StoreEvent::Vote(term, server, committed) => {
                self.vote = Some((*term, *server, *committed))
            }
            StoreEvent::Appended(entries) => entries.iter().for_each(|e| self.append(e)),
            StoreEvent::Truncating(from) => {
                self.log.split_off(from);
                self.memberships.split_off(from);
            }
            StoreEvent::Purging(upto) => {
                self.purged = Some((upto.index, upto.leader));
                self.log = self.log.split_off(&(upto.index + 1));
            }
            StoreEvent::Committed(upto) => self.committed = upto.index,
            StoreEvent::Snapshot { last, .. } => {
                self.snapshot = self.snapshot.max(Some(last.index));
                if let Some(voters) = &last.voters {
                    self.memberships.insert(last.index, voters.clone());
                }
            }
        }
    }
}

/// A committed log entry, as applied by the first server.
#[derive(Clone, Debug)]
pub struct CanonicalEntry {
    /// The commands of the entry, in order.
    pub proposals: Vec<Proposal>,
    /// The state after each command.
    pub states: Vec<State>,
}

/// The model of all servers and of the canonical log.
#[derive(Default)]
pub struct Model {
    pub servers: BTreeMap<u64, ServerModel>,
    /// Leader of each committed entry, as first reported by any server.
    pub committed: BTreeMap<u64, Leader>,
    /// The entry applied at each index, as first reported by any server.
    pub canon: BTreeMap<u64, CanonicalEntry>,
    /// For each entry, the leader of the preceding entry.
    pub predecessor: BTreeMap<(u64, Leader), Leader>,
    /// Default model for a server that has reported nothing yet.
    unknown: ServerModel,
}

impl Model {
    pub fn server(&self, id: u64) -> &ServerModel {
        self.servers.get(&id).unwrap_or(&self.unknown)
    }

    /// Returns the voters as `server` knows them, or `None` during a membership change.
    pub fn voters(&self, server: u64) -> Option<&BTreeSet<u64>> {
        let (index, sets) = self.servers.get(&server)?.memberships.last_key_value()?;
        let is_committed = self
            .committed
            .last_key_value()
            .is_some_and(|(last, _)| last >= index);
        sets.first().filter(|_| sets.len() == 1 && is_committed)
    }

    /// Describes any incomplete membership change that `server` knows of. Every server in the state should be a voter,
    /// up to `VOTERS_MAX`.
    pub fn pending_membership_change(&self, server: u64, state: &State) -> Option<String> {
        let servers: BTreeSet<u64> = state.servers.keys().copied().collect();
        let voters = self.voters(server);
        let is_done = voters.is_some_and(|voters| {
            voters.is_subset(&servers) && voters.len() == servers.len().min(VOTERS_MAX)
        });
        (!is_done).then(|| {
            let sets = self
                .servers
                .get(&server)
                .and_then(|server_model| server_model.memberships.values().next_back());
            format!("the servers are {servers:?}, and server {server} knows the voters {sets:?}")
        })
    }

    /// Returns the newest state that any server has applied.
    pub fn newest(&self) -> Option<&State> {
        self.canon.values().next_back()?.states.last()
    }
}
