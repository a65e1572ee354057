//! The control plane's interface to the replicated state: propose, read and watch.
//!
//! The API, the gateway and the leader loops use a [`Store`] and know nothing about Raft.

pub mod consensus;
pub mod disk_guard;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::env::Env;
use optimus_common::ids::RequestId;
use optimus_common::{Bytes, Span};
use optimus_core::state::{Actor, ApplyResult, Command, Proposal, State};
use tokio::sync::watch;

pub use optimus_raft::Traffic;

tokio::task_local! {
    /// The actor on whose behalf the current task proposes. It applies to every proposal that a handler makes, at any
    /// call depth.
    static AUDIT_CONTEXT: Arc<AuditContext>;
}

/// The actor to which proposals are attributed in the audit log.
pub struct AuditContext {
    actor: Actor,
    proposed: AtomicBool,
}

impl AuditContext {
    pub fn new(actor: Actor) -> Self {
        AuditContext {
            actor,
            proposed: AtomicBool::new(false),
        }
    }

    pub fn actor(&self) -> &Actor {
        &self.actor
    }

    /// Whether a proposal has carried this actor to the audit log.
    pub fn has_proposed(&self) -> bool {
        self.proposed.load(Ordering::Relaxed)
    }

    /// Runs `work`, attributing all its proposals to the actor.
    pub async fn scope<F: Future>(self: &Arc<Self>, work: F) -> F::Output {
        AUDIT_CONTEXT.scope(self.clone(), work).await
    }
}

/// The reason that a command was not committed, or is not known to be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("the control plane has no leader")]
    NoLeader { retry_after: Span },
    #[error("too many commands are waiting")]
    Overloaded { retry_after: Span },
    #[error("the command was not committed within {0}; it may still take effect")]
    TimedOut(Span),
    /// The leader or its quorum was lost while the command was in flight.
    #[error(
        "the control plane lost its leader while the command was in flight; it may still take effect"
    )]
    Unknown { retry_after: Span },
    #[error("the change needs {} bytes in the Raft log, which exceeds the limit of {} bytes", size.0, most.0)]
    TooLarge { size: Bytes, most: Bytes },
    #[error("the disk of server {server} is nearly full, so the change was refused")]
    DiskFull { server: u64 },
    #[error("the server is stopping")]
    Stopping,
}

/// The consensus operations that a [`Store`] needs. Raft implements them, and tests may use an in-memory version.
pub trait Consensus: Send + Sync + 'static {
    /// Commits a command through the leader and returns its result, which is then visible in [`Consensus::state`].
    fn propose(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>>;
    /// Commits a command only if this server is the leader.
    fn propose_as_leader(
        &self,
        proposal: Proposal,
    ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
        self.propose(proposal)
    }
    /// The newest state applied on this server. Costs one pointer copy.
    fn state(&self) -> Arc<State>;
    /// Returns the state after each log entry beyond `after`, oldest first, for callers that need per-entry changes.
    /// Old states are not retained, so the first one may span many entries.
    fn states_after(&self, after: u64) -> Vec<Arc<State>> {
        let state = self.state();
        if state.index > after {
            vec![state]
        } else {
            vec![]
        }
    }
    /// Watches the last applied index. Its changes wake the loops.
    fn applied(&self) -> watch::Receiver<u64>;
    /// A cheap check of whether [`Consensus::linearizable`] would resolve immediately. False is inconclusive.
    fn is_up_to_date(&self) -> bool {
        false
    }
    /// Resolves when this server may answer a linearizable read from [`Consensus::state`].
    fn linearizable(&self) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>>;
    fn status(&self) -> ConsensusStatus;
    /// The current leader, as far as this server knows. Much cheaper than [`Consensus::status`].
    fn leader(&self) -> Option<u64> {
        self.status().leader
    }
}

/// The status of consensus on this server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsensusStatus {
    pub server: u64,
    pub leader: Option<u64>,
    pub term: u64,
    pub last_log: u64,
    pub applied: u64,
    pub voters: u32,
    pub is_leader: bool,
    /// This server's applied log shows that it is not a voter. False is inconclusive.
    pub is_voteless: bool,
    /// Address of every member of the Raft cluster, learners included.
    pub members: std::collections::BTreeMap<u64, String>,
    /// Time since this server last heard from the leader and had applied everything committed by then. On the leader,
    /// time since a quorum last confirmed it. `None` if that has never happened.
    pub leader_age: Option<Duration>,
    /// Counters for traffic between this server and the leader.
    pub traffic: Traffic,
}

/// A cheap handle to the replicated state.
#[derive(Clone)]
pub struct Store {
    consensus: Arc<dyn Consensus>,
    pub env: Env,
    /// Set once this process has tried to find out whether the cluster still owns its bucket.
    pub bucket_owner_checked: Arc<std::sync::atomic::AtomicBool>,
}

impl Store {
    pub fn new(consensus: Arc<dyn Consensus>, env: Env) -> Self {
        Store {
            consensus,
            env,
            bucket_owner_checked: Arc::default(),
        }
    }

    /// Returns the same store with its consensus wrapped by `wrap`.
    pub fn wrapped(&self, wrap: impl FnOnce(Arc<dyn Consensus>) -> Arc<dyn Consensus>) -> Store {
        Store {
            consensus: wrap(self.consensus.clone()),
            ..self.clone()
        }
    }

    /// Commits a command that has no idempotency key.
    pub async fn propose(&self, mut command: Command) -> Result<ApplyResult, ProposeError> {
        command.compact_sources();
        let command = with_actor(command);
        self.submit(command, None, Consensus::propose).await
    }

    /// Commits a leader's decision, unless this server is no longer the leader.
    pub async fn propose_as_leader(&self, command: Command) -> Result<ApplyResult, ProposeError> {
        self.submit(command, None, Consensus::propose_as_leader)
            .await
    }

    /// Commits a user's command. A retry with the same id takes effect only once and gets the same response.
    pub async fn propose_idempotent(
        &self,
        request: RequestId,
        digest: Vec<u8>,
        mut command: Command,
    ) -> Result<ApplyResult, ProposeError> {
        command.compact_sources();
        let command = with_actor(command);
        self.submit(command, Some((request, digest)), Consensus::propose)
            .await
    }

    /// The only way into the log. A command that some server may not understand is refused before it gets there.
    async fn submit(
        &self,
        command: Command,
        request: Option<(RequestId, Vec<u8>)>,
        propose: for<'a> fn(
            &'a (dyn Consensus + 'static),
            Proposal,
        ) -> BoxFuture<'a, Result<ApplyResult, ProposeError>>,
    ) -> Result<ApplyResult, ProposeError> {
        // The version only rises, so a stale state can cause only a wrong refusal.
        if self.state().check_level(&command).is_err()
            && let Err(refusal) = self.read().await?.check_level(&command)
        {
            return Ok(ApplyResult::Refused(refusal));
        }
        if let (Command::Audited { .. }, Ok(context)) =
            (&command, AUDIT_CONTEXT.try_with(Arc::clone))
        {
            context.proposed.store(true, Ordering::Relaxed);
        }
        let proposal = Proposal {
            at: self.env.clock.now(),
            request,
            command,
        };
        propose(&*self.consensus, proposal).await
    }

    pub fn state(&self) -> Arc<State> {
        self.consensus.state()
    }

    /// See [`Consensus::states_after`].
    pub fn states_after(&self, after: u64) -> Vec<Arc<State>> {
        self.consensus.states_after(after)
    }

    pub fn applied(&self) -> watch::Receiver<u64> {
        self.consensus.applied()
    }

    /// Linearizable read: returns a state that includes every write acknowledged before the call.
    pub async fn read(&self) -> Result<Arc<State>, ProposeError> {
        self.read_barrier().await?;
        Ok(self.consensus.state())
    }

    /// Waits until [`Store::state`] includes every write acknowledged before the call.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        if self.consensus.is_up_to_date() {
            return Ok(());
        }
        self.consensus.linearizable().await
    }

    pub fn status(&self) -> ConsensusStatus {
        self.consensus.status()
    }

    /// See [`Consensus::leader`].
    pub fn leader(&self) -> Option<u64> {
        self.consensus.leader()
    }
}

/// Wraps the command with the current task's actor, for the audit log.
fn with_actor(command: Command) -> Command {
    match AUDIT_CONTEXT.try_with(|context| context.actor.clone()) {
        Ok(actor) if command.is_auditable() => Command::Audited {
            actor: Box::new(actor),
            command: Box::new(command),
        },
        _ => command,
    }
}
