//! Delivers alert notifications and heartbeats.
//!
//! Each receiver's cursor is in the replicated state, so a new leader resumes from it.

mod alertmanager;
mod mail;
pub mod send;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::Name;
use optimus_common::model::notifications::{HEARTBEAT_INTERVAL_DEFAULT, ReceiverKind};
use optimus_core::state::announced_alerts;
use optimus_core::state::{
    Command, DeliveryResult, Receiver, ReceiverChange, ReceiverProgress, State, WEBHOOK_ERROR_MAX,
};
use optimus_insight::notifications::queue::{Next, Notification, Queue};

use self::send::Delivery;
use super::delivery::outcome::{BACKOFF_MIN, DeliveryError};
use super::delivery::{Channel, DeliveryState, DeliveryTask, MAX_POLL_INTERVAL, Step};
use super::webhooks::WebhookSender;
use crate::store::Store;

/// After this many transitions on other routes, the cursor is committed anyway, so that it stays within the log.
const CHECKPOINT_EVERY: u64 = 100;

/// This leader's record of what one receiver has received.
#[derive(Default)]
pub struct NotificationProgress {
    queue: Queue,
    /// Time of the next heartbeat, or of the next repeat to Alertmanager, on the monotonic clock.
    periodic_at: Duration,
}

enum Work {
    Notify(Notification),
    Heartbeat,
    /// Repeats the active alerts, so that Alertmanager does not expire them.
    Refresh,
}

/// The result of a delivery attempt.
pub struct Attempt {
    work: Work,
    /// `None` if nothing was sent, because this server could not confirm that it leads.
    outcome: Option<Result<(), DeliveryError>>,
}

/// The rules for delivering notifications and heartbeats to receivers.
pub struct NotificationChannel {
    sender: WebhookSender,
}

/// The leader task that delivers notifications and heartbeats.
pub type NotificationTask = DeliveryTask<NotificationChannel>;

impl NotificationTask {
    pub fn new(sender: WebhookSender) -> Self {
        Self::with_channel(NotificationChannel { sender })
    }
}

impl Channel for NotificationChannel {
    const NAME: &'static str = "notifications";
    const COALESCE: Duration = Duration::from_millis(200);
    const BATCH: usize = 1000;
    type Row = Receiver;
    type Progress = NotificationProgress;
    type Attempt = Attempt;

    fn targets(state: &State) -> BTreeMap<Name, Arc<Receiver>> {
        state
            .receivers
            .iter()
            .map(|(name, row)| (name.clone(), row.clone()))
            .collect()
    }

    fn revision(row: &Receiver) -> u64 {
        row.revision
    }

    fn resume(_row: &Receiver) -> NotificationProgress {
        NotificationProgress::default()
    }

    async fn next_step(
        &self,
        store: &Store,
        state: &Arc<State>,
        name: &Name,
        row: &Arc<Receiver>,
        delivery: &mut DeliveryState<NotificationProgress>,
    ) -> Step<Attempt> {
        match next_work(store, state, name, row, delivery).await {
            Ok(work) => {
                let request = Delivery::new(
                    &self.sender,
                    store,
                    state.clone(),
                    name.clone(),
                    row.clone(),
                );
                Step::Send(Box::pin(attempt(store.clone(), request, work)))
            }
            Err(pause) => Step::Wait(pause),
        }
    }

    async fn finish(
        &self,
        store: &Store,
        name: &Name,
        delivery: &mut DeliveryState<NotificationProgress>,
        attempt: Attempt,
    ) {
        let Attempt { work, outcome } = attempt;
        let state = store.state();
        let monotonic = store.env.clock.monotonic();
        let Some(row) = state
            .receivers
            .get(name)
            .filter(|row| row.revision == delivery.revision)
        else {
            return;
        };
        let Some(outcome) = outcome else {
            delivery.not_before = monotonic + BACKOFF_MIN;
            return;
        };
        let result = match (work, outcome) {
            (Work::Notify(notification), Ok(())) => {
                delivery.limit.grow();
                delivery.progress.queue.finish(&notification);
                DeliveryResult::Delivered
            }
            (
                Work::Notify(notification),
                Err(error @ (DeliveryError::Rejected(_) | DeliveryError::Partial(_))),
            ) => {
                if matches!(error, DeliveryError::Rejected(_))
                    && delivery.limit.split(notification.alerts.len())
                {
                    return;
                }
                tracing::warn!(receiver = %name, %error, "receiver rejected a notification; dropping it");
                delivery.progress.queue.finish(&notification);
                DeliveryResult::Dropped(error.to_string())
            }
            (Work::Heartbeat | Work::Refresh, Ok(())) => {
                delivery.progress.periodic_at = monotonic + period(row);
                DeliveryResult::Recovered
            }
            (_, Err(error)) => return back_off(store, name, row, delivery, &error).await,
        };
        delivery.backoff = Duration::ZERO;
        // Periodic requests write to the Raft log only when their status changes.
        if result != DeliveryResult::Recovered {
            commit(
                store,
                name,
                row,
                delivery
                    .progress
                    .queue
                    .progress(&state, row, store.env.clock.now()),
                Some(result),
            )
            .await;
        } else if row.failing.is_some() {
            commit(store, name, row, row.progress, Some(result)).await;
        }
    }
}

/// Returns the request that is due, or else how long to wait before checking again.
async fn next_work(
    store: &Store,
    state: &State,
    name: &Name,
    row: &Receiver,
    delivery: &mut DeliveryState<NotificationProgress>,
) -> Result<Work, Duration> {
    let now = store.env.clock.now();
    let monotonic = store.env.clock.monotonic();
    let until_periodic = delivery.progress.periodic_at.saturating_sub(monotonic);
    if row.settings.kind == ReceiverKind::Heartbeat {
        return if until_periodic.is_zero() {
            Ok(Work::Heartbeat)
        } else {
            Err(until_periodic)
        };
    }
    match delivery
        .progress
        .queue
        .next(state, row, now, delivery.limit.get())
    {
        Next::Send(notification) => return Ok(Work::Notify(notification)),
        Next::Wait(wait) => return Err(wait.as_duration()),
        Next::Idle => delivery.limit.reset(),
    }
    let progress = delivery.progress.queue.progress(state, row, now);
    if !row.progress.is_synced || progress.cursor >= row.progress.cursor + CHECKPOINT_EVERY {
        commit(store, name, row, progress, None).await;
    }
    if row.settings.kind == ReceiverKind::Alertmanager && until_periodic.is_zero() {
        if announced_alerts(state, row).next().is_some() {
            return Ok(Work::Refresh);
        }
        delivery.progress.periodic_at = monotonic + period(row);
    }
    Err(MAX_POLL_INTERVAL)
}

async fn attempt(store: Store, request: Delivery, work: Work) -> Attempt {
    let outcome = match &work {
        Work::Notify(notification) => Some(request.send(notification).await),
        Work::Refresh => Some(request.refresh(NotificationChannel::BATCH).await),
        // A leader that has lost its quorum must stay silent: the missing heartbeat is the alarm.
        Work::Heartbeat if store.read_barrier().await.is_err() => None,
        Work::Heartbeat => Some(request.heartbeat().await),
    };
    Attempt { work, outcome }
}

fn period(row: &Receiver) -> Duration {
    match row.settings.kind {
        ReceiverKind::Heartbeat => row
            .settings
            .interval
            .unwrap_or(HEARTBEAT_INTERVAL_DEFAULT)
            .as_duration(),
        _ => alertmanager::REFRESH_INTERVAL,
    }
}

async fn back_off(
    store: &Store,
    name: &Name,
    row: &Receiver,
    delivery: &mut DeliveryState<NotificationProgress>,
    error: &DeliveryError,
) {
    delivery.backoff = error.backoff(delivery.backoff);
    delivery.not_before = store.env.clock.monotonic() + delivery.backoff;
    // Shorten the reason as it will be stored, so that an unchanged one is recognised.
    let reason =
        optimus_insight::notifications::text::one_line(&error.to_string(), WEBHOOK_ERROR_MAX);
    if row
        .failing
        .as_ref()
        .is_none_or(|(_, known)| *known != reason)
    {
        tracing::warn!(receiver = %name, reason, "notification delivery failed");
        commit(
            store,
            name,
            row,
            row.progress,
            Some(DeliveryResult::Failed(reason)),
        )
        .await;
    }
}

async fn commit(
    store: &Store,
    name: &Name,
    row: &Receiver,
    progress: ReceiverProgress,
    result: Option<DeliveryResult>,
) {
    let change = ReceiverChange::Progress {
        name: name.clone(),
        revision: row.revision,
        progress,
        result,
    };
    if let Err(error) = store.propose_as_leader(Command::Receiver(change)).await {
        // The next leader may deliver some notifications again.
        tracing::debug!(receiver = %name, %error, "failed to record notification progress");
    }
}
