//! The invariants of the simulation, one per file.
//!
//! ```text
//! hooks, observer, clients, hosts --Event--> Checks --> each invariant checks it (against the Model before the event)
//!                                              '------> the Model applies the event
//! ```
//! The first eleven in [`Checks`] and `leader_append_only` come from openraft's own fuzzer; `durable` to `linearizable`
//! are ours.

mod acked_survives;
mod applied_monotonic;
mod audited;
mod bounded;
mod capacity;
mod commit_monotonic;
mod committed_immutable;
mod committed_on_quorum;
mod converged;
mod desired_is_actual;
mod digest;
mod durable;
mod election_safety;
mod events_contiguous;
mod everyone_votes;
mod healthy_minimum;
mod leader_append_only;
mod leader_completeness;
mod linearizable;
mod log_matching;
mod no_false_node_down;
mod no_spurious_stops;
mod own_reports;
mod own_secrets;
mod placed_once;
mod request_once;
mod restarts;
mod single_instance;
mod state_machine_safety;
mod state_ordering;
mod term_monotonic;
mod vote_monotonic;

use std::collections::BTreeMap;

use optimus_common::ids::RequestId;
use optimus_common::{AllocId, NodeId};
use optimus_core::state::{ApplyResult, Proposal, State};
use optimus_raft::runtime::StoreEvent;

use crate::history::Op;
use crate::model::{CanonicalEntry, Model};

/// An event observed during the simulation.
pub enum Event<'a> {
    /// A server's Raft store performed an operation.
    Stored { server: u64, what: &'a StoreEvent },
    /// A server became leader in a term.
    BecameLeader { server: u64, term: u64 },
    /// A server stopped being leader.
    SteppedDown { server: u64 },
    /// A server process started.
    Started { server: u64 },
    /// A server process ended, for whatever reason.
    Ended { server: u64 },
    /// A server's disk was corrupted deliberately.
    Damaged { server: u64 },
    /// A server refused to start.
    Refused {
        server: u64,
        reason: &'a str,
        expected: bool,
    },
    /// A server applied a proposal; `before` and `after` are its states.
    Applied {
        server: u64,
        index: u64,
        n: usize,
        proposal: &'a Proposal,
        before: &'a State,
        after: &'a State,
    },
    /// A server's state was replaced from a snapshot.
    Restored { server: u64, state: &'a State },
    /// A client received the response to its request.
    Acked {
        request: RequestId,
        answer: &'a ApplyResult,
    },
    /// An allocation's process started or ended on a simulated host.
    Process {
        node: NodeId,
        alloc: AllocId,
        ports: &'a [u16],
        runs: bool,
    },
    /// The leader declared a node down. `heard_by` is a server that receives the node's heartbeats and has been in
    /// contact with the leader.
    NodeDown { node: NodeId, heard_by: Option<u64> },
    /// An agent stopped an allocation because of the desired set of this generation.
    Stopped {
        node: NodeId,
        alloc: AllocId,
        generation: u64,
    },
    /// A node received the value of a secret in the desired set of this generation.
    Secret {
        node: NodeId,
        generation: u64,
        name: &'a str,
        value: &'a str,
    },
    /// A reader of the event stream received these positions, having seen everything up to `after`.
    Streamed {
        reader: u64,
        after: (u64, u32),
        places: &'a [(u64, u32)],
        upto: u64,
    },
    /// A measurement of a resource that must stay within `bound`.
    Size {
        what: &'static str,
        server: u64,
        size: u64,
        bound: u64,
    },
    /// The run ended with this final state.
    End(&'a FinalState),
}

/// The final state of a run, after all faults were healed and the cluster had time to converge.
#[derive(Debug, Default)]
pub struct FinalState {
    /// State of each running server.
    pub states: BTreeMap<u64, State>,
    /// Running processes, by node and allocation.
    pub processes: Vec<(NodeId, AllocId)>,
    /// Description of anything that did not converge in time.
    pub unsettled: Option<String>,
    /// Whether a write was accepted in time.
    pub writable: bool,
    pub history: Vec<Op>,
}

/// A property that must hold throughout a run.
pub trait Invariant: Send {
    /// Returns the name used in violation messages.
    fn name(&self) -> &'static str;
    /// Checks an event. `model` is the state before the event.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn on(&mut self, event: &Event<'_>, model: &Model) -> Result<(), String>;
    /// Returns how often the invariant was exercised, if that depends on chance. Over many runs, the total must not be
    /// zero.
    fn times_exercised(&self) -> Option<u64> {
        None
    }
}

/// All invariants, the model they share, and the violations found.
pub struct Checks {
    pub model: Model,
    invariants: Vec<Box<dyn Invariant>>,
    violations: Vec<String>,
}

/// Maximum number of violations kept. One fails the run, and a few help with debugging.
const VIOLATIONS_MAX: usize = 5;

impl Default for Checks {
    fn default() -> Self {
        let invariants: Vec<Box<dyn Invariant>> = vec![
            Box::<election_safety::ElectionSafety>::default(),
            Box::<log_matching::LogMatching>::default(),
            Box::<leader_completeness::LeaderCompleteness>::default(),
            Box::<state_machine_safety::StateMachineSafety>::default(),
            Box::<committed_on_quorum::CommittedOnQuorum>::default(),
            Box::<committed_immutable::CommittedImmutable>::default(),
            Box::<state_ordering::StateOrdering>::default(),
            Box::<term_monotonic::TermMonotonic>::default(),
            Box::<commit_monotonic::CommitMonotonic>::default(),
            Box::<applied_monotonic::AppliedMonotonic>::default(),
            Box::<vote_monotonic::VoteMonotonic>::default(),
            Box::<leader_append_only::LeaderAppendOnly>::default(),
            Box::<durable::Durable>::default(),
            Box::<restarts::Restarts>::default(),
            Box::<digest::Digest>::default(),
            Box::<acked_survives::AckedSurvives>::default(),
            Box::<request_once::RequestOnce>::default(),
            Box::<everyone_votes::EveryoneVotes>::default(),
            Box::<desired_is_actual::DesiredIsActual>::default(),
            Box::<single_instance::SingleInstance>::default(),
            Box::<no_spurious_stops::NoSpuriousStops>::default(),
            Box::<placed_once::PlacedOnce>::default(),
            Box::<own_reports::OwnReports>::default(),
            Box::<capacity::Capacity>::default(),
            Box::<no_false_node_down::NoFalseNodeDown>::default(),
            Box::<events_contiguous::EventsContiguous>::default(),
            Box::<own_secrets::OwnSecrets>::default(),
            Box::<healthy_minimum::HealthyMinimum>::default(),
            Box::<audited::Audited>::default(),
            Box::<bounded::Bounded>::default(),
            Box::<converged::Converged>::default(),
            Box::<linearizable::Linearizable>::default(),
        ];
        Self {
            model: Model::default(),
            invariants,
            violations: Vec::new(),
        }
    }
}

impl Checks {
    /// Checks an event against every invariant, then applies it to the model. Returns the new violations.
    pub fn observe(&mut self, event: &Event<'_>) -> Vec<String> {
        let mut found = Vec::new();
        for invariant in &mut self.invariants {
            if let Err(message) = invariant.on(event, &self.model) {
                found.push(format!("{}: {message}", invariant.name()));
            }
        }
        self.update_model(event);
        for violation in &found {
            if self.violations.len() < VIOLATIONS_MAX && !self.violations.contains(violation) {
                self.violations.push(violation.clone());
            }
        }
        found
    }

    /// Records a violation that does not come from an invariant, such as a panic.
    pub fn add(&mut self, violation: String) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(violation);
        }
    }

    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    /// Names of all invariants.
    pub fn names(&self) -> Vec<&'static str> {
        self.invariants.iter().map(|i| i.name()).collect()
    }

    /// See [`Invariant::times_exercised`].
    pub fn exercise_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.invariants
            .iter()
            .filter_map(|i| Some((i.name(), i.times_exercised()?)))
    }

    fn update_model(&mut self, event: &Event<'_>) {
        let model = &mut self.model;
        match *event {
            Event::Stored { server, what } => {
                let server_model = model.servers.entry(server).or_default();
                if let StoreEvent::Committed(upto) = what {
                    for index in server_model.committed + 1..=upto.index {
                        if let Some(leader) = server_model.log.get(&index) {
                            model.committed.entry(index).or_insert(*leader);
                        }
                    }
                }
                server_model.apply(what);
                if let StoreEvent::Appended(entries) = what {
                    let log = &server_model.log;
                    for entry in entries {
                        if let Some(before) = entry.index.checked_sub(1).and_then(|i| log.get(&i)) {
                            model
                                .predecessor
                                .entry((entry.index, entry.leader))
                                .or_insert(*before);
                        }
                    }
                }
            }
            Event::BecameLeader { server, .. } => {
                model.servers.entry(server).or_default().is_leader = true
            }
            Event::SteppedDown { server } => {
                model.servers.entry(server).or_default().is_leader = false
            }
            Event::Started { server } => {
                let server_model = model.servers.entry(server).or_default();
                server_model.incarnation += 1;
                server_model.up = true;
            }
            Event::Ended { server } => {
                let server_model = model.servers.entry(server).or_default();
                server_model.up = false;
                server_model.is_leader = false;
            }
            Event::Damaged { server } => model.servers.entry(server).or_default().damaged = true,
            Event::Applied {
                server,
                index,
                n,
                proposal,
                after,
                ..
            } => {
                model.servers.entry(server).or_default().applied = index;
                let canon = model.canon.entry(index).or_insert_with(|| CanonicalEntry {
                    proposals: Vec::new(),
                    states: Vec::new(),
                });
                if canon.proposals.len() == n {
                    canon.proposals.push(proposal.clone());
                    canon.states.push(after.clone());
                }
            }
            Event::Restored { server, state } => {
                model.servers.entry(server).or_default().applied = state.index
            }
            _ => {}
        }
    }
}
