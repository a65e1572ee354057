//! The leader's reconcile task: reads the whole state, makes decisions and proposes them as one batch.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::injected_bugs::is_injected;
use optimus_common::lease::FENCED_AFTER;
use optimus_common::{AllocId, NodeId, Span, Timestamp};
use optimus_core::deployments::LeaderObservations;
use optimus_core::observation::Observation;
use optimus_core::reconciler::{self, WorkloadTracker};
use optimus_core::state::{ApplyResult, Command, Plan, State, VolumeMoveStep};
use optimus_host::speedup::startup_check_factor;
use tokio::task::{JoinError, JoinSet};

use super::driver::{LeaderTask, NextPass, Wake};
use super::prefetch::{PrefetchOutput, Prefetcher};
use crate::agent_calls::AgentCalls;
use crate::recovery::volumes::can_resume_automatically;
use crate::store::{ConsensusStatus, ProposeError, Store};
use crate::telemetry::Telemetry;

/// Minimum wait for a deadline.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum time between passes. A lost wake-up delays a pass by this much, but never affects correctness.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed proposal, so that a stuck disk is not retried in a tight loop.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);

/// A pass that takes longer than this is followed by an equally long pause, which limits the loop to half a core.
const SLOW_PASS_THRESHOLD: Duration = Duration::from_millis(5);

/// Number of consecutive ineffective plans before the loop pauses. Planning and applying use the same checks, so more
/// than one or two indicate a bug, which must not fill the log.
const MAX_INEFFECTIVE_PLANS: u32 = 3;

/// Converges the allocations towards the desired state.
pub struct ReconcileTask {
    prefetcher: Prefetcher,
    telemetry: Option<Telemetry>,
    progress: LoopState,
    /// The number of consecutive plans that had no effect.
    ineffective_plans: u32,
}

impl ReconcileTask {
    /// `agents` is used to prefetch the images and artifacts of new releases.
    pub fn new(store: Store, agents: Option<Arc<dyn AgentCalls>>) -> Self {
        ReconcileTask {
            prefetcher: Prefetcher::new(store, agents),
            telemetry: None,
            progress: LoopState::default(),
            ineffective_plans: 0,
        }
    }

    /// Lets updates use memory that is reserved, but measured to be free.
    pub fn with_telemetry(mut self, telemetry: Telemetry) -> Self {
        self.telemetry = Some(telemetry);
        self
    }
}

impl LeaderTask for ReconcileTask {
    const NAME: &'static str = "leader";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::ZERO,
    };
    const PERIOD: Duration = MAX_POLL_INTERVAL;
    const RUNS_DURING_RESTORE: bool = true;
    type Job = PrefetchOutput;

    async fn pass(&mut self, store: &Store) -> NextPass {
        let now = store.env.clock.now();
        let usage = self
            .telemetry
            .as_ref()
            .and_then(|telemetry| telemetry.latest(now));
        match reconcile_pass(store, &mut self.prefetcher, &mut self.progress, usage).await {
            Ok(PassOutcome::WakeAt(wake_at)) => {
                self.ineffective_plans = 0;
                NextPass::by_deadline(
                    wake_at,
                    store.env.clock.now(),
                    MIN_POLL_INTERVAL,
                    MAX_POLL_INTERVAL,
                )
            }
            Ok(PassOutcome::Ineffective) => {
                self.ineffective_plans += 1;
                if self.ineffective_plans < MAX_INEFFECTIVE_PLANS {
                    return NextPass::NOW; // the state changed meanwhile
                }
                tracing::error!(
                    plans = self.ineffective_plans,
                    "committed plans have no effect; pausing the reconcile loop"
                );
                NextPass::after(MAX_POLL_INTERVAL)
            }
            Err(error) => {
                tracing::warn!(%error, "plan not committed");
                self.progress.barrier = None;
                self.progress.has_unresolved_proposal = true;
                NextPass::within(PAUSE_AFTER_FAILURE)
            }
        }
    }

    fn reset(&mut self) {
        self.progress = LoopState::default();
        self.ineffective_plans = 0;
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<PrefetchOutput>> {
        Some(self.prefetcher.jobs())
    }

    async fn on_job_end(&mut self, _: &Store, ended: Result<PrefetchOutput, JoinError>) {
        if let Ok(output) = ended {
            self.prefetcher.record(output);
        }
    }
}

/// The result of a pass whose proposals were all committed.
enum PassOutcome {
    /// The next pass is due on the next state change, or at this time.
    WakeAt(Option<Timestamp>),
    /// No part of the plan took effect.
    Ineffective,
}

/// State that the leader keeps between passes.
#[derive(Debug, Default)]
struct LoopState {
    down_nodes: DownNodes,
    first_pass_at: Option<Timestamp>,
    /// The monotonic time at which this leader first saw a recovery hold.
    hold_seen_at: Option<Duration>,
    workloads: WorkloadTracker,
    /// The term, and the last log index at the first pass of that term or the first pass after a failed proposal.
    barrier: Option<(u64, u64)>,
    /// A proposal failed with an unknown outcome, and may not even be in the log yet.
    has_unresolved_proposal: bool,
}

impl LoopState {
    /// Whether every plan that may be in flight has been applied: those of the previous leader, and an unacknowledged
    /// one of this leader. A concurrent plan could stop the replica that those plans left running.
    fn all_plans_applied(&mut self, status: &ConsensusStatus, applied: u64) -> bool {
        let existing = self.barrier.filter(|(term, _)| *term == status.term);
        let (_, end) = *self
            .barrier
            .insert(existing.unwrap_or((status.term, status.last_log)));
        applied >= end
    }
}

/// Tracks since when this leader has seen each node as down, on its own clock. A new leader starts from zero, because
/// it cannot know its clock's offset from the previous leader's. Delaying an exclusive replica is better than running
/// it twice.
#[derive(Debug, Default)]
struct DownNodes(BTreeMap<NodeId, (Timestamp, Duration)>);

impl DownNodes {
    /// Updates the tracking and returns the fenced nodes, on which no exclusive replica can still be running.
    fn fenced_nodes(&mut self, state: &State, now: Duration) -> BTreeSet<NodeId> {
        let mut down = BTreeMap::new();
        for node in state.nodes.values().filter(|node| !node.up) {
            // A node that was up in between has a different `changed_at`, which restarts its timer.
            let since = self
                .0
                .get(&node.id)
                .filter(|(changed_at, _)| *changed_at == node.changed_at)
                .map_or(now, |(_, since)| *since);
            down.insert(node.id, (node.changed_at, since));
        }
        self.0 = down;
        self.0
            .iter()
            .filter(|(_, (_, since))| now.saturating_sub(*since) >= FENCED_AFTER)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns how long each node has been down, as of the last call of [`Self::fenced_nodes`].
    fn down_for(&self, now: Duration) -> BTreeMap<NodeId, Span> {
        self.0
            .iter()
            .map(|(id, (_, since))| (*id, now.saturating_sub(*since).into()))
            .collect()
    }
}

async fn reconcile_pass(
    store: &Store,
    prefetcher: &mut Prefetcher,
    progress: &mut LoopState,
    usage: Option<Arc<Observation>>,
) -> Result<PassOutcome, ProposeError> {
    let status = store.status();
    if !progress.all_plans_applied(&status, *store.applied().borrow()) {
        return Ok(PassOutcome::WakeAt(None)); // the next applied entry wakes the loop
    }
    if progress.has_unresolved_proposal {
        // Propose an empty plan as a barrier: once it is applied, so is any earlier proposal that a slow disk delayed.
        store
            .propose_as_leader(Command::Plan(Plan::default()))
            .await?;
        progress.has_unresolved_proposal = false;
    }
    let state = store.state();
    if state.is_in_recovery_hold() {
        let now = store.env.clock.monotonic();
        let waited = now.saturating_sub(*progress.hold_seen_at.get_or_insert(now));
        if can_resume_automatically(&state, waited) {
            store.propose_as_leader(Command::ResumeCluster).await?;
        }
        return Ok(PassOutcome::WakeAt(None));
    }
    let env = &store.env;
    if state.is_restoring_from_bucket() {
        restore_pass(store, &state).await?;
        // The pause also bounds the retries of a placement that is refused.
        env.clock.sleep(PAUSE_AFTER_FAILURE).await;
        return Ok(PassOutcome::WakeAt(None));
    }
    let started_at = env.clock.monotonic();
    let first_pass_at = *progress.first_pass_at.get_or_insert(env.clock.now());
    let observations = LeaderObservations {
        checks_startup_since: Some(first_pass_at),
        startup_check_speedup: startup_check_factor(),
        fenced: progress.down_nodes.fenced_nodes(&state, started_at),
        down_for: progress.down_nodes.down_for(started_at),
        usage,
        ..prefetcher.observations()
    };
    let decide = || {
        reconciler::reconcile_incremental(
            &mut progress.workloads,
            &state,
            &observations,
            env.clock.now(),
            &mut || AllocId(env.new_id()),
        )
    };
    let outcome = match catch_unwind(AssertUnwindSafe(decide)) {
        Ok(outcome) => outcome,
        // In debug builds, surface the bug immediately.
        Err(panic) if cfg!(debug_assertions) => resume_unwind(panic),
        Err(_) => {
            let about = progress
                .workloads
                .quarantine_current()
                .map_or_else(|| "the nodes".to_owned(), |key| key.to_string());
            tracing::error!(
                about,
                "a reconcile decision panicked (this is a bug); continuing with the others"
            );
            return Ok(PassOutcome::Ineffective);
        }
    };
    prefetcher.request(&state, outcome.fetch);
    let mut acted = false;
    let took = env.clock.monotonic().saturating_sub(started_at);
    for command in outcome.commands {
        acted |= matches!(
            store.propose_as_leader(command).await?,
            ApplyResult::Done { .. }
        );
    }
    if is_injected("plan-unchecked") {
        // Injected bug: plan again as if the last plan were unknown. The slot check that would catch this is disabled
        // too.
        let duplicate =
            reconciler::reconcile_with(&state, &observations, env.clock.now(), &mut || {
                AllocId(env.new_id())
            });
        store
            .propose_as_leader(Command::Plan(duplicate.plan))
            .await?;
    }
    if !outcome.plan.is_empty() {
        // Applying the plan advances the applied index, which triggers the next pass.
        if let ApplyResult::Unchanged { .. } =
            store.propose_as_leader(Command::Plan(outcome.plan)).await?
            && !acted
        {
            return Ok(PassOutcome::Ineffective);
        }
    } else if took > SLOW_PASS_THRESHOLD {
        // Coalesce many changes into one pass. A small cluster never waits here.
        env.clock.sleep(took).await;
    }
    Ok(PassOutcome::WakeAt(outcome.wake_at))
}

/// During a restore from the bucket, only advances volume moves and starts managed databases, which replay their WAL.
async fn restore_pass(store: &Store, state: &State) -> Result<(), ProposeError> {
    let env = &store.env;
    let observations = LeaderObservations::default();
    let mut new_id = || AllocId(env.new_id());
    let outcome = reconciler::reconcile_with(state, &observations, env.clock.now(), &mut new_id);
    for command in outcome.commands {
        // A move ends once its workloads run, which most do only after the whole restore.
        if matches!(&command, Command::MoveVolume { step, .. } if !matches!(step, VolumeMoveStep::Succeed { .. }))
        {
            store.propose_as_leader(command).await?;
        }
    }
    let mut place = outcome.plan.place;
    place.retain(|placement| {
        let release = state.release(&placement.key, placement.release);
        release.is_some_and(|release| release.spec.database.is_some())
    });
    if !place.is_empty() {
        let plan = Plan {
            place,
            ..Plan::default()
        };
        store.propose_as_leader(Command::Plan(plan)).await?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::pin::Pin;

    use optimus_common::Span;
    use optimus_core::state::Proposal;
    use optimus_host::env::HostEnv;
    use parking_lot::Mutex;
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::leader::driver;
    use crate::memory_store::memory_store;
    use crate::store::Consensus;

    /// Wraps a consensus to reproduce states that are hard to hit by chance.
    struct LaggingConsensus {
        inner: Arc<dyn Consensus>,
        /// The log is ahead of the state up to this index, as on a new leader.
        last_log: u64,
        /// Simulates a slow disk: the leader's first proposal times out, then takes effect just before its next one.
        late: Option<Arc<Mutex<Vec<Proposal>>>>,
    }

    const LAST_LOG: u64 = 3;

    impl Consensus for LaggingConsensus {
        fn propose(
            &self,
            proposal: Proposal,
        ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
            self.inner.propose(proposal)
        }

        fn propose_as_leader(
            &self,
            proposal: Proposal,
        ) -> Pin<Box<dyn Future<Output = Result<ApplyResult, ProposeError>> + Send + '_>> {
            let Some(late) = &self.late else {
                return self.inner.propose_as_leader(proposal);
            };
            let mut all = late.lock();
            all.push(proposal.clone());
            let first = all.first().filter(|_| all.len() == 2).cloned();
            let is_first = all.len() == 1;
            Box::pin(async move {
                if is_first {
                    return Err(ProposeError::Unknown {
                        retry_after: Span::secs(1),
                    });
                }
                if let Some(first) = first {
                    self.inner.propose(first).await?;
                }
                self.inner.propose(proposal).await
            })
        }

        fn state(&self) -> Arc<State> {
            self.inner.state()
        }

        fn applied(&self) -> watch::Receiver<u64> {
            self.inner.applied()
        }

        fn linearizable(
            &self,
        ) -> Pin<Box<dyn Future<Output = Result<(), ProposeError>> + Send + '_>> {
            self.inner.linearizable()
        }

        fn status(&self) -> ConsensusStatus {
            let status = self.inner.status();
            ConsensusStatus {
                last_log: self.last_log.max(status.last_log),
                ..status
            }
        }
    }

    #[tokio::test]
    async fn new_leader_waits_until_the_previous_leaders_entries_are_applied() {
        let store = memory_store(HostEnv::new()).wrapped(|inner| {
            Arc::new(LaggingConsensus {
                inner,
                last_log: LAST_LOG,
                late: None,
            })
        });
        let mut prefetcher = Prefetcher::new(store.clone(), None);
        let mut progress = LoopState::default();
        // Creates immediate work: a rebalance is due as soon as this is set.
        store
            .propose(Command::SetRebalance {
                automatic: true,
                moves: 1,
                every: Span::secs(1),
            })
            .await
            .unwrap();
        for index in 1..LAST_LOG {
            reconcile_pass(&store, &mut prefetcher, &mut progress, None)
                .await
                .unwrap();
            assert_eq!(
                store.state().index,
                index,
                "nothing must be proposed before earlier entries are applied"
            );
            store
                .propose(Command::AckEvents {
                    subscriber: "root/test".to_owned(),
                    seq: 0,
                })
                .await
                .unwrap();
        }
        reconcile_pass(&store, &mut prefetcher, &mut progress, None)
            .await
            .unwrap();
        assert_eq!(
            store.state().index,
            LAST_LOG + 1,
            "the due rebalance must be proposed"
        );
    }

    #[tokio::test]
    async fn timed_out_proposal_is_not_repeated_while_it_may_be_in_flight() {
        let proposed: Arc<Mutex<Vec<Proposal>>> = Arc::default();
        let late = Some(proposed.clone());
        let store = memory_store(HostEnv::new()).wrapped(|inner| {
            Arc::new(LaggingConsensus {
                inner,
                last_log: 0,
                late,
            })
        });
        store
            .propose(Command::SetRebalance {
                automatic: true,
                moves: 1,
                every: Span::secs(3600),
            })
            .await
            .unwrap();
        let end = CancellationToken::new();
        let mut applied = store.applied();
        tokio::select! {
            () = driver::run(store.clone(), ReconcileTask::new(store.clone(), None), end) => unreachable!("the driver must run until shutdown"),
            // Wait for the delayed proposal and the one after it.
            progress = applied.wait_for(|index| *index >= 3) => drop(progress.unwrap()),
        }
        let decided = proposed
            .lock()
            .iter()
            .filter(|p| matches!(p.command, Command::Rebalance { .. }))
            .count();
        assert_eq!(decided, 1);
    }
}
