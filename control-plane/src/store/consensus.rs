//! Connects the pure state of `optimus-core` to Raft: the state machine that Raft drives, and the [`Consensus`]
//! implementation.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::codec::MsgpackReadError;
use optimus_common::{Bytes, Span};
use optimus_core::state::{ApplyResult, Command, Feature, Proposal, State};
use optimus_raft::{Machine, RaftNode};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::store::{Consensus, ConsensusStatus, ProposeError};

/// Timeout for a proposal.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for a linearizable read.
const READ_DEADLINE: Duration = Duration::from_secs(5);
/// Retry delay suggested to callers when there is no leader. An election takes one to two seconds.
const RETRY_AFTER: Span = Span::secs(1);

/// Time for the snapshot after an upgrade to finish, before it is requested again.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(5);

/// Number of recent states to keep, one per log entry. They share all unchanged data.
const HISTORY_LEN: usize = 128;

/// The state that readers see. It is replaced after each batch of entries is applied.
struct PublishedState {
    state: RwLock<Arc<State>>,
    /// The state after each recent log entry, including the newest.
    history: Mutex<VecDeque<Arc<State>>>,
    index: watch::Sender<u64>,
    /// The index of the last entry that upgraded the cluster, among those that this process has applied.
    upgraded_at: watch::Sender<u64>,
}

/// Observes every change to one server's state. Used by the simulator.
pub trait Observer: Send + Sync + 'static {
    /// A proposal was applied; `state` is the state after it.
    fn applied(&self, index: u64, proposal: &Proposal, answer: &ApplyResult, state: &State);
    /// The state was restored from a snapshot.
    fn restored(&self, state: &State);
}

/// Applies committed proposals to the state.
pub struct CoreMachine {
    state: State,
    /// Whether `state` has changes that are not yet published.
    unpublished: bool,
    /// The states after each log entry of the current batch, except the last.
    batch_states: VecDeque<Arc<State>>,
    published: Arc<PublishedState>,
    observer: Option<Arc<dyn Observer>>,
}

impl Machine for CoreMachine {
    type Command = Proposal;
    type Response = ApplyResult;

    fn decode_command(bytes: &[u8]) -> Result<Proposal, MsgpackReadError> {
        Proposal::from_bytes(bytes)
    }

    fn decode_response(bytes: &[u8]) -> Result<ApplyResult, MsgpackReadError> {
        ApplyResult::from_bytes(bytes)
    }

    fn apply(&mut self, index: u64, proposal: Proposal) -> ApplyResult {
        // Several commands share one entry, so the entry's final state is known only when the next entry begins.
        if self.unpublished && index > self.state.index {
            push_bounded(&mut self.batch_states, Arc::new(self.state.clone()));
        }
        self.unpublished = true;
        let version = self.state.cluster_version();
        let observed = (self.observer.as_ref()).map(|observer| (observer, proposal.clone()));
        let result = self.state.apply(index, proposal);
        if let Some((observer, proposal)) = observed {
            observer.applied(index, &proposal, &result, &self.state);
        }
        // A new cluster rises from the base version, and has no old entries.
        if version > Feature::Base.level() && self.state.cluster_version() > version {
            self.published.upgraded_at.send_replace(index);
        }
        result
    }

    fn retry_safe(proposal: &Proposal) -> bool {
        // A command is not safe to retry if it sets a value that another command may have changed since (a down node is
        // up again, a certificate was renewed). Its proposer must check the state before repeating it.
        let idempotent = match &proposal.command {
            // A status older than the stored one is ignored.
            Command::Report { .. } => true,
            // If the node is not actually up, its lease expires.
            Command::NodeUp { .. } => true,
            // Ids are never reused.
            Command::RevokeToken { .. } => true,
            _ => false,
        };
        idempotent || proposal.request.is_some()
    }

    fn snapshot(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send> {
        let state = self.state.clone();
        Box::new(move || state.to_bytes())
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        let state = State::from_bytes(bytes).map_err(|e| e.to_string())?;
        state.check_version().map_err(|e| e.to_string())?;
        self.state = state;
        if let Some(observer) = &self.observer {
            observer.restored(&self.state);
        }
        Ok(())
    }

    fn version_error(&self) -> Option<String> {
        self.state.check_version().err().map(|e| e.to_string())
    }

    fn published(&mut self, index: u64) {
        self.unpublished = false;
        let newest = Arc::new(self.state.clone());
        // A poisoned lock is harmless: its other holders only read.
        *self.published.state.write() = newest.clone();
        let mut states = self.published.history.lock();
        for state in self.batch_states.drain(..).chain([newest]) {
            if states.back().is_none_or(|last| last.index < state.index) {
                push_bounded(&mut states, state);
            }
        }
        drop(states);
        self.published.index.send_replace(index);
    }
}

fn push_bounded(states: &mut VecDeque<Arc<State>>, state: Arc<State>) {
    if states.len() >= HISTORY_LEN {
        states.pop_front();
    }
    states.push_back(state);
}

/// The Raft implementation of [`Consensus`].
pub struct RaftConsensus {
    node: RaftNode<CoreMachine>,
    published: Arc<PublishedState>,
}

impl RaftConsensus {
    /// Returns a state machine for [`optimus_raft::RaftConfig`], and a function that turns the started node into the consensus.
    pub fn machine() -> (
        CoreMachine,
        impl FnOnce(RaftNode<CoreMachine>) -> RaftConsensus,
    ) {
        Self::machine_with_observer(None)
    }

    /// Like [`Self::machine`], with an observer of every state change.
    pub fn machine_with_observer(
        observer: Option<Arc<dyn Observer>>,
    ) -> (
        CoreMachine,
        impl FnOnce(RaftNode<CoreMachine>) -> RaftConsensus,
    ) {
        let published = Arc::new(PublishedState {
            state: RwLock::default(),
            history: Mutex::default(),
            index: watch::Sender::new(0),
            upgraded_at: watch::Sender::new(0),
        });
        let machine = CoreMachine {
            state: State::default(),
            unpublished: false,
            batch_states: VecDeque::new(),
            published: published.clone(),
            observer,
        };
        (machine, move |node| RaftConsensus { node, published })
    }

    pub fn node(&self) -> &RaftNode<CoreMachine> {
        &self.node
    }

    /// Takes a snapshot after each rise of the cluster version, so that this server replays the older entries only once.
    /// Runs until it is dropped.
    pub async fn snapshot_upgrades(&self) {
        let mut upgraded_at = self.published.upgraded_at.subscribe();
        let is_covered = |index: &u64| self.node.status().snapshot.unwrap_or(0) >= *index;
        while upgraded_at
            .wait_for(|index| !is_covered(index))
            .await
            .is_ok()
        {
            // Raft ignores the request while it builds an earlier snapshot, so it is repeated.
            if let Err(error) = self.node.trigger_snapshot().await {
                tracing::debug!(%error, "failed to start a snapshot");
            }
            tokio::time::sleep(SNAPSHOT_RETRY).await;
        }
    }
}

impl Consensus for RaftConsensus {
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        Box::pin(async move {
            let proposed = tokio::time::timeout(WRITE_DEADLINE, self.node.propose(proposal)).await;
            map_propose_result(proposed.unwrap_or(Err(optimus_raft::ProposeError::Timeout)))
        })
    }

    fn propose_as_leader(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        Box::pin(async move {
            let proposed =
                tokio::time::timeout(WRITE_DEADLINE, self.node.propose_local(proposal)).await;
            map_propose_result(proposed.unwrap_or(Err(optimus_raft::ProposeError::Timeout)))
        })
    }

    fn state(&self) -> Arc<State> {
        self.published.state.read().clone()
    }

    fn states_after(&self, after: u64) -> Vec<Arc<State>> {
        let states = self.published.history.lock();
        let first = states.partition_point(|state| state.index <= after);
        states.range(first..).cloned().collect()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.published.index.subscribe()
    }

    fn is_up_to_date(&self) -> bool {
        self.node.is_up_to_date()
    }

    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
        Box::pin(async move {
            let read = tokio::time::timeout(READ_DEADLINE, self.node.linearizable()).await;
            match read.unwrap_or(Err(optimus_raft::ReadError::Timeout)) {
                Ok(_) => Ok(()),
                Err(optimus_raft::ReadError::Overloaded) => Err(ProposeError::Overloaded {
                    retry_after: RETRY_AFTER,
                }),
                Err(optimus_raft::ReadError::Stopped) => Err(ProposeError::Stopping),
                Err(error) => {
                    tracing::debug!(%error, "linearizable read failed");
                    Err(ProposeError::NoLeader {
                        retry_after: RETRY_AFTER,
                    })
                }
            }
        })
    }

    fn leader(&self) -> Option<u64> {
        self.node.leader()
    }

    fn status(&self) -> ConsensusStatus {
        let status = self.node.status();
        ConsensusStatus {
            server: status.node_id,
            leader: status.leader,
            term: status.term,
            last_log: status.last_log.unwrap_or(0),
            applied: status.applied.unwrap_or(0),
            voters: status.voters.len() as u32,
            is_leader: status.leader == Some(status.node_id),
            is_voteless: status.is_voteless(),
            members: status.members,
            leader_age: status.leader_age_ms.map(Duration::from_millis),
            traffic: self.node.traffic(),
        }
    }
}

/// Converts Raft's result into the result type of [`Consensus`].
fn map_propose_result(
    proposed: Result<(u64, ApplyResult), optimus_raft::ProposeError>,
) -> Result<ApplyResult, ProposeError> {
    let error = match proposed {
        Ok((_, applied)) => return Ok(applied),
        Err(error) => error,
    };
    Err(match error {
        optimus_raft::ProposeError::Overloaded => ProposeError::Overloaded {
            retry_after: RETRY_AFTER,
        },
        optimus_raft::ProposeError::NoLeader { .. } => ProposeError::NoLeader {
            retry_after: RETRY_AFTER,
        },
        optimus_raft::ProposeError::Timeout | optimus_raft::ProposeError::Unknown => {
            ProposeError::Unknown {
                retry_after: RETRY_AFTER,
            }
        }
        optimus_raft::ProposeError::TooLarge {
            bytes, max_bytes, ..
        } => ProposeError::TooLarge {
            size: Bytes(bytes as u64),
            most: Bytes(max_bytes as u64),
        },
        optimus_raft::ProposeError::DiskFull { server } => ProposeError::DiskFull { server },
        optimus_raft::ProposeError::Stopped => ProposeError::Stopping,
        other => {
            tracing::error!(error = %other, "proposal failed");
            ProposeError::Stopping
        }
    })
}

#[cfg(test)]
mod tests {
    use optimus_common::ids::RequestId;
    use optimus_common::{ClusterId, NodeId, Timestamp};
    use optimus_core::state::{LEVEL, ServerFacts};

    use super::*;

    #[test]
    fn oversized_proposal_is_reported_as_too_large() {
        let refused = optimus_raft::ProposeError::TooLarge {
            commands: 1,
            bytes: 3 << 20,
            max_commands: 512,
            max_bytes: 1 << 20,
        };
        assert_eq!(
            map_propose_result(Err(refused)),
            Err(ProposeError::TooLarge {
                size: Bytes(3 << 20),
                most: Bytes(1 << 20)
            })
        );
    }

    /// Simulates a downgrade after all servers have run the next version.
    #[test]
    fn state_newer_than_this_build_is_refused() {
        let (mut machine, _) = RaftConsensus::machine();
        let text = || "s:1".to_owned();
        let next = ServerFacts {
            name: text(),
            address: text(),
            api: text(),
            version: text(),
            level: LEVEL + 1,
        };
        let id = ClusterId(uuid::Uuid::from_u128(1));
        let commands = [
            Command::CreateCluster {
                id,
                ca_certificate: vec![],
                ca_key_sealed: vec![],
            },
            Command::AdmitServer {
                token: None,
                server: next,
                key_fingerprint: vec![1],
            },
            Command::RaiseVersion { to: LEVEL + 1 },
        ];
        for (index, command) in (1..).zip(commands) {
            assert_eq!(machine.version_error(), None, "before entry {index}");
            machine.apply(
                index,
                Proposal {
                    at: Timestamp(0),
                    request: None,
                    command,
                },
            );
        }
        let reason = machine.version_error().unwrap_or_default();
        assert!(
            reason.contains(&format!(
                "version {}, but this build supports only up to version {LEVEL}",
                LEVEL + 1
            )),
            "{reason}"
        );
        let (mut older, _) = RaftConsensus::machine();
        assert_eq!(older.restore(&machine.snapshot()()), Err(reason));
    }

    #[test]
    fn only_idempotent_proposals_are_retried() {
        let node = NodeId(uuid::Uuid::from_u128(1));
        let safe = |command: &Command, request| {
            CoreMachine::retry_safe(&Proposal {
                at: Timestamp(0),
                request,
                command: command.clone(),
            })
        };
        let report = Command::Report {
            node,
            statuses: vec![],
            gone: vec![],
        };
        assert!(safe(&report, None));
        // A delayed retry of these commands would undo later changes.
        let down = Command::NodeDown { node };
        let certificate = Command::NodeCertificate {
            node,
            key_fingerprint: vec![],
            expires_at: Timestamp(0),
        };
        for command in [down, certificate, Command::Plan(Default::default())] {
            assert!(!safe(&command, None), "{command:?}");
            assert!(safe(
                &command,
                Some((RequestId(uuid::Uuid::from_u128(2)), vec![]))
            ));
        }
    }
}
