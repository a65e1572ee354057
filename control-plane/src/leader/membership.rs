//! The leader task that changes Raft's membership, one step per pass. [`crate::cluster::membership`] decides the steps.

use std::time::Duration;

use optimus_core::state::{ApplyResult, Command, State};
use optimus_raft::{Machine, RaftNode};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::cluster::membership::{Step, Tenure, decide, view};
use crate::store::Store;

/// Keeps the members of `node`'s cluster in sync with the servers in the state.
pub struct MembershipTask<M: Machine> {
    node: RaftNode<M>,
    tenure: Option<Tenure>,
    /// The last error, so that it is logged only once although the step is retried on every pass.
    last_error: Option<String>,
}

impl<M: Machine> MembershipTask<M> {
    pub fn new(node: RaftNode<M>) -> Self {
        MembershipTask {
            node,
            tenure: None,
            last_error: None,
        }
    }
}

impl<M: Machine> LeaderTask for MembershipTask<M> {
    const NAME: &'static str = "membership";
    const WAKE: Wake = Wake::Timer;
    const PERIOD: Duration = Duration::from_millis(250);
    const INITIAL_DELAY: Duration = Self::PERIOD;
    // A membership change can wait for unreachable servers.
    const CANCEL_PASS_ON_SHUTDOWN: bool = true;
    const RUNS_DURING_RESTORE: bool = true;
    const RUNS_BEFORE_UPGRADE: bool = true;
    type Job = ();

    /// Stricter than the default: a leader that has lost contact with its quorum is inactive.
    fn is_active(&self, _: &Store) -> bool {
        *self.node.is_leader().borrow()
    }

    async fn pass(&mut self, store: &Store) -> NextPass {
        let now = store.env.clock.monotonic();
        let state = store.state();
        let status = self.node.status();
        let tenure = self.tenure.get_or_insert_with(|| Tenure::new(now));
        tenure.observe(now, state.servers.keys().copied());
        let Some(step) = decide(&view(&state, &status, tenure)) else {
            self.last_error = None;
            return NextPass::within(Self::PERIOD);
        };
        match execute_step(store, &self.node, &state, &step).await {
            Ok(()) => tracing::info!(?step, "cluster membership changed"),
            Err(error) if self.last_error.as_ref() != Some(&error) => {
                tracing::warn!(?step, error, "cluster membership not changed yet");
                self.last_error = Some(error);
            }
            Err(_) => {}
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {
        self.tenure = None;
    }
}

async fn execute_step<M: Machine>(
    store: &Store,
    node: &RaftNode<M>,
    state: &State,
    step: &Step,
) -> Result<(), String> {
    let text = |e: optimus_raft::AdminError| e.to_string();
    match step {
        Step::AddLearner(id) => {
            let row = state.servers.get(id).ok_or("the server was removed")?;
            node.start_learner(*id, &row.address)
                .await
                .map(drop)
                .map_err(text)
        }
        Step::RemoveLearner(id) => node.remove_learner(*id).await.map(drop).map_err(text),
        Step::SetVoters(voters) => node
            .change_voters(voters.clone())
            .await
            .map(drop)
            .map_err(text),
        Step::HandOver => node
            .transfer_leader(None)
            .await
            .map(drop)
            .map_err(|e| e.to_string()),
        Step::RaiseVersion(to) => propose(store, Command::RaiseVersion { to: *to }).await,
        Step::RemoveServer(id) => propose(store, Command::RemoveServer { id: *id }).await,
        Step::ForgetServer(id) => propose(store, Command::ForgetServer { id: *id }).await,
    }
}

async fn propose(store: &Store, command: Command) -> Result<(), String> {
    match store.propose(command).await {
        Ok(ApplyResult::Refused(refusal)) => Err(refusal.to_string()),
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
