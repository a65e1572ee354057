//! The delivery loop that event webhooks and alert notifications share.
//!
//! A target is one webhook or one receiver. Each target has at most one request in flight and its own backoff, so one
//! that is down delays no other. A [`Channel`] decides what to send to its targets, and records the results.
//!
//! A receiver that falls more than 5,000 alert changes behind gets all active alerts again, with a notice that some
//! notifications were lost.

pub mod outcome;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_common::Name;
use optimus_core::state::State;
use tokio::task::{JoinError, JoinSet};

use self::outcome::{BACKOFF_MIN, BatchLimit};
use super::driver::{LeaderTask, NextPass, Wake};
use crate::store::Store;

/// Maximum time between passes.
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// One kind of target, with its rules for delivery.
pub trait Channel: Send + Sync + 'static {
    /// Identifies the task in logs.
    const NAME: &'static str;
    /// State changes within this time are handled by one pass.
    const COALESCE: Duration;
    /// Maximum number of items in one request.
    const BATCH: usize;
    /// A target's row in the replicated state.
    type Row: Send + Sync + 'static;
    /// This leader's record of what a target has received.
    type Progress: Send + 'static;
    /// The content of a request, and its outcome.
    type Attempt: Send + 'static;

    fn targets(state: &State) -> BTreeMap<Name, Arc<Self::Row>>;

    /// Returns the revision of a target's settings. A new revision discards the target's in-memory state.
    fn revision(row: &Self::Row) -> u64;

    /// Returns the progress with which this leader starts to deliver to a target.
    fn resume(row: &Self::Row) -> Self::Progress;

    /// Returns the next step for a target that has no request in flight and is not in backoff.
    fn next_step(
        &self,
        store: &Store,
        state: &Arc<State>,
        name: &Name,
        row: &Arc<Self::Row>,
        delivery: &mut DeliveryState<Self::Progress>,
    ) -> impl Future<Output = Step<Self::Attempt>> + Send;

    /// Advances the target's progress or starts its backoff, and commits the result.
    fn finish(
        &self,
        store: &Store,
        name: &Name,
        delivery: &mut DeliveryState<Self::Progress>,
        attempt: Self::Attempt,
    ) -> impl Future<Output = ()> + Send;

    /// Drops any other state of a target, after the target has changed or this server has stopped leading.
    fn forget(&self, _name: &Name) {}
}

/// The next action of the loop for one target.
pub enum Step<A> {
    /// Runs this request as a job.
    Send(BoxFuture<'static, A>),
    /// Checks the target again after this time at the latest.
    Wait(Duration),
}

/// This leader's in-memory delivery state for one target.
pub struct DeliveryState<P> {
    pub(super) revision: u64,
    pub(super) progress: P,
    pub(super) limit: BatchLimit,
    /// The pause after the latest failure, from which the next pause grows.
    pub(super) backoff: Duration,
    /// Earliest time of the next attempt, on the monotonic clock.
    pub(super) not_before: Duration,
    is_busy: bool,
}

/// An attempt that has ended, with the target and revision for which it was started.
pub struct EndedAttempt<A> {
    name: Name,
    revision: u64,
    attempt: A,
}

/// Runs one job for each delivery in progress.
pub struct DeliveryTask<C: Channel> {
    channel: C,
    deliveries: BTreeMap<Name, DeliveryState<C::Progress>>,
    attempts: JoinSet<EndedAttempt<C::Attempt>>,
}

impl<C: Channel> DeliveryTask<C> {
    pub(super) fn with_channel(channel: C) -> Self {
        DeliveryTask {
            channel,
            deliveries: BTreeMap::new(),
            attempts: JoinSet::new(),
        }
    }

    /// Drops the state of every target that is not in `targets` with the same revision.
    fn retain(&mut self, targets: &BTreeMap<Name, Arc<C::Row>>) {
        let outdated = self.deliveries.extract_if(.., |name, delivery| {
            targets
                .get(name)
                .is_none_or(|row| C::revision(row) != delivery.revision)
        });
        for (name, _) in outdated {
            self.channel.forget(&name);
        }
    }

    /// Starts a target's next request if one is due. Returns how long to wait before checking the target again.
    async fn poll_target(
        &mut self,
        store: &Store,
        state: &Arc<State>,
        name: Name,
        row: Arc<C::Row>,
    ) -> Duration {
        let revision = C::revision(&row);
        let delivery = self
            .deliveries
            .entry(name.clone())
            .or_insert_with(|| DeliveryState {
                revision,
                progress: C::resume(&row),
                limit: BatchLimit::new(C::BATCH),
                backoff: Duration::ZERO,
                not_before: Duration::ZERO,
                is_busy: false,
            });
        if delivery.is_busy {
            return MAX_POLL_INTERVAL;
        }
        let now = store.env.clock.monotonic();
        if now < delivery.not_before {
            return delivery.not_before - now;
        }
        let step = self
            .channel
            .next_step(store, state, &name, &row, delivery)
            .await;
        match step {
            Step::Wait(pause) => pause,
            Step::Send(request) => {
                delivery.is_busy = true;
                self.attempts.spawn(async move {
                    let attempt = request.await;
                    EndedAttempt {
                        name,
                        revision,
                        attempt,
                    }
                });
                MAX_POLL_INTERVAL
            }
        }
    }
}

impl<C: Channel> LeaderTask for DeliveryTask<C> {
    const NAME: &'static str = C::NAME;
    const WAKE: Wake = Wake::StateChange {
        coalesce: C::COALESCE,
    };
    const PERIOD: Duration = MAX_POLL_INTERVAL;
    type Job = EndedAttempt<C::Attempt>;

    async fn pass(&mut self, store: &Store) -> NextPass {
        let state = store.state();
        let targets = C::targets(&state);
        self.retain(&targets);
        let mut timeout = MAX_POLL_INTERVAL;
        for (name, row) in targets {
            let pause = self.poll_target(store, &state, name, row).await;
            timeout = timeout.min(pause);
        }
        NextPass::within(timeout)
    }

    fn reset(&mut self) {
        // Replacing the set aborts its jobs, and discards the results of those that have ended.
        self.attempts = JoinSet::new();
        self.retain(&BTreeMap::new());
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.attempts)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        match ended {
            Ok(ended) => {
                if let Some(delivery) = self.deliveries.get_mut(&ended.name)
                    && delivery.revision == ended.revision
                {
                    delivery.is_busy = false;
                    self.channel
                        .finish(store, &ended.name, delivery, ended.attempt)
                        .await;
                }
            }
            Err(error) if error.is_panic() => {
                tracing::error!(task = C::NAME, %error, "delivery job panicked");
                // The failed job is unknown, so all deliveries in flight are retried.
                self.reset();
                store.env.clock.sleep(BACKOFF_MIN).await;
            }
            // A job is cancelled only when the runtime shuts down.
            Err(_) => {}
        }
    }
}
