//! Follows the state on behalf of all streams. The changes of each log entry are computed once and published once per
//! channel.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use optimus_api_types::stream::{GapReason, Mode, Since, epoch_of};
use optimus_control_plane::agent_calls::AgentCalls;
use optimus_control_plane::metric_registry::Registry;
use optimus_control_plane::store::Store;
use optimus_control_plane::telemetry::Telemetry;
use optimus_core::state::State;
use optimus_core::state_diff::{self, ChangedObject};
use optimus_insight::view::SummaryCache;
use parking_lot::{Mutex, MutexGuard};
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts};
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::channel::Channel;
use super::feed::{Feed, Frames};
use super::metrics;
use super::render::{self, RenderContext};
use crate::problem::ApiError;
use crate::stream::is_before_window;

/// Changes closer together than this are published together.
const COALESCE_WINDOW: Duration = Duration::from_millis(20);
/// Interval for sampling metrics and recomputing the fleet summary.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of changes kept for clients that reconnect: a few minutes of a busy cluster, and a few MiB.
const CHANGES_KEPT: usize = 50_000;

pub(crate) struct Hub {
    store: Store,
    agents: Arc<dyn AgentCalls>,
    telemetry: Telemetry,
    inner: Mutex<Inner>,
    /// The index up to which all changes have been published.
    published: watch::Sender<u64>,
    pub metrics: StreamMetrics,
}

struct Inner {
    state: Arc<State>,
    /// Cached summaries of the workloads in `state`.
    summaries: SummaryCache,
    /// The changes of each log entry, oldest first.
    /// Slices, because a set allocates space for eleven objects and most entries change about three.
    log: VecDeque<(u64, Box<[ChangedObject]>)>,
    /// Total number of changed objects in `log`.
    logged: usize,
    /// Every change after this index is in `log`.
    since: u64,
    feeds: BTreeMap<Channel, Arc<Feed>>,
    /// Whether something has changed since the fleet summary was computed.
    fleet_is_stale: bool,
}

/// Prometheus metrics for streams.
pub(crate) struct StreamMetrics {
    pub open: IntGauge,
    pub frames: IntCounter,
    /// Closed streams, by reason.
    pub ended: IntCounterVec,
}

impl StreamMetrics {
    fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let open = IntGauge::new("optimus_streams", "Open WebSocket connections.")?;
        let frames = IntCounter::new("optimus_stream_frames_total", "Frames sent to WebSockets.")?;
        let ended = IntCounterVec::new(
            Opts::new(
                "optimus_streams_ended_total",
                "Closed WebSocket connections, by reason.",
            ),
            &["why"],
        )?;
        registry.register(Box::new(open.clone()))?;
        registry.register(Box::new(frames.clone()))?;
        registry.register(Box::new(ended.clone()))?;
        Ok(StreamMetrics {
            open,
            frames,
            ended,
        })
    }
}

/// The initial state of a subscription.
pub(crate) struct SubscriptionStart {
    pub feed: Arc<Feed>,
    pub seq: u64,
    pub mode: Mode,
    /// The range of indexes that the client missed, and the reason.
    pub gap: Option<(u64, u64, GapReason)>,
    pub frames: Frames,
}

impl Hub {
    pub fn new(
        store: Store,
        agents: Arc<dyn AgentCalls>,
        telemetry: Telemetry,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        let state = store.state();
        let published_tx = watch::Sender::new(state.index);
        let since = state.index;
        let summary_cache = SummaryCache::new(&state);
        let inner = Inner {
            state,
            summaries: summary_cache,
            log: VecDeque::new(),
            logged: 0,
            since,
            feeds: BTreeMap::new(),
            fleet_is_stale: false,
        };
        Ok(Hub {
            store,
            agents,
            telemetry,
            inner: Mutex::new(inner),
            published: published_tx,
            metrics: StreamMetrics::register(registry)?,
        })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub async fn run(&self, shutdown: CancellationToken) {
        let mut applied = self.store.applied();
        self.recover_from_panic();
        // Changes applied since the hub was created will not trigger a wakeup.
        self.step();
        let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = applied.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.step();
                    tokio::time::sleep(COALESCE_WINDOW).await;
                }
                _ = tick.tick() => self.tick(),
            }
        }
    }

    /// Recovers from a previous run that panicked after adopting a state but before publishing it. Subscribers are made
    /// to catch up on their own.
    fn recover_from_panic(&self) {
        let mut inner = self.inner();
        let index = inner.state.index;
        if self.published_index() == index {
            return;
        }
        // Missing summaries are computed on demand.
        inner.summaries = SummaryCache::default();
        inner.fleet_is_stale = true;
        inner.feeds.values().for_each(|feed| feed.invalidate(index));
        drop(inner);
        self.published.send_replace(index);
    }

    /// Publishes the changes since the last step.
    fn step(&self) {
        let now = self.store.env.clock.now();
        let (state, summary_cache, from, changed, feeds) = {
            let mut inner = self.inner();
            let from = inner.state.index;
            let mut changed = BTreeSet::new();
            for next in self.store.states_after(from) {
                let entry_changes = state_diff::between(&inner.state, &next);
                changed.extend(entry_changes.iter().cloned());
                inner.record_changes(next.index, entry_changes);
                inner.state = next;
            }
            if inner.state.index == from {
                return;
            }
            inner.fleet_is_stale = true;
            let state = inner.state.clone();
            inner.summaries.update(&state, &changed);
            let feeds = inner.affected_feeds(from, &changed);
            (state, inner.summaries.clone(), from, changed, feeds)
        };
        if !feeds.is_empty() {
            let consensus = self.store.status();
            let view = RenderContext {
                state: &state,
                summaries: &summary_cache,
                telemetry: &self.telemetry,
                now,
                consensus: &consensus,
            };
            for feed in feeds {
                let items = view.changed_items(&feed.channel, from, &changed);
                feed.publish(
                    state.index,
                    render::changes(&feed.channel, from, state.index, &items),
                );
            }
        }
        self.published.send_replace(state.index);
    }

    /// Publishes the channels that update on a timer: the fleet summary and metrics.
    fn tick(&self) {
        let now = self.store.env.clock.now();
        let (state, summary_cache, fleet, metrics_feeds) = {
            let mut inner = self.inner();
            let fleet = std::mem::take(&mut inner.fleet_is_stale)
                .then(|| inner.feeds.get(&Channel::Fleet).cloned())
                .flatten();
            let metrics_feeds: Vec<_> = inner
                .feeds
                .values()
                .filter(|feed| feed.channel.is_metrics())
                .cloned()
                .collect();
            (
                inner.state.clone(),
                inner.summaries.clone(),
                fleet,
                metrics_feeds,
            )
        };
        if let Some(feed) = fleet {
            let consensus = self.store.status();
            let view = RenderContext {
                state: &state,
                summaries: &summary_cache,
                telemetry: &self.telemetry,
                now,
                consensus: &consensus,
            };
            let items = view.changed_items(&Channel::Fleet, 0, &BTreeSet::new());
            feed.publish(
                state.index,
                render::changes(&Channel::Fleet, 0, state.index, &items),
            );
        }
        if !metrics_feeds.is_empty() {
            metrics::publish(
                &metrics_feeds,
                &state,
                &self.agents.local_usages(true),
                self.store.env.clock.monotonic(),
                now,
            );
        }
    }

    /// Returns the workload summaries for `state`. The cost is proportional to its difference from the hub's latest
    /// state.
    pub fn workload_summaries(&self, state: &State) -> SummaryCache {
        let (hub_state, mut summaries) = {
            let inner = self.inner();
            (inner.state.clone(), inner.summaries.clone())
        };
        summaries.update(state, &state_diff::between(&hub_state, state));
        summaries
    }

    /// Waits until this server has published up to `seq`, a position that may come from another server.
    pub async fn wait_for_index(&self, seq: u64) {
        // Cannot fail: the sender lives as long as the hub.
        let _ = self
            .published
            .subscribe()
            .wait_for(|index| *index >= seq)
            .await;
    }

    /// Returns the published index. A subscriber that has read all its feeds is complete up to here.
    pub fn published_index(&self) -> u64 {
        *self.published.borrow()
    }

    /// Subscribes a client to a channel. The client is woken for changes after [`SubscriptionStart::seq`].
    pub(crate) fn subscribe(
        &self,
        channel: &Channel,
        since: Since,
        reader: u64,
        wake: &Arc<Notify>,
    ) -> Result<SubscriptionStart, ApiError> {
        let now = self.store.env.clock.now();
        let consensus = self.store.status();
        let (state, summary_cache, feed, changed) = {
            let mut inner = self.inner();
            let base = inner.state.index;
            let feed = inner
                .feeds
                .entry(channel.clone())
                .or_insert_with(|| Arc::new(Feed::new(channel.clone(), base)))
                .clone();
            feed.add_reader(reader, wake.clone());
            let changed = match since {
                Since::After { epoch, seq } if epoch == epoch_of(base) => {
                    inner.changed_after(channel, seq)
                }
                _ => None,
            };
            (inner.state.clone(), inner.summaries.clone(), feed, changed)
        };
        let view = RenderContext {
            state: &state,
            summaries: &summary_cache,
            telemetry: &self.telemetry,
            now,
            consensus: &consensus,
        };
        let index = state.index;
        let epoch = epoch_of(state.index);
        let start = |seq, mode, gap, encoded| SubscriptionStart {
            feed: feed.clone(),
            seq,
            mode,
            gap,
            frames: encoded,
        };
        let from_snapshot = |gap| {
            // Existence is only checked when the snapshot is rendered; a cached one may have been made for another
            // client.
            let mut exists = true;
            let (seq, encoded) = feed.snapshot(|| {
                let items = view.all_items(channel);
                exists = items.is_some();
                (
                    index,
                    render::snapshot(channel, index, &items.unwrap_or_default()),
                )
            });
            exists.then(|| start(seq, Mode::Snapshot, gap, encoded))
        };
        let started = match since {
            _ if channel.is_metrics() => view
                .all_items(channel)
                .map(|_| start(0, Mode::Live, None, Arc::new([]))),
            Since::Now => view
                .all_items(channel)
                .map(|_| start(index, Mode::Live, None, Arc::new([]))),
            // The caller has already resolved `Acked` to an index, unless nothing was acknowledged.
            Since::Snapshot | Since::Acked => from_snapshot(None),
            Since::After { seq, .. } => match changed {
                Some(changed) => {
                    let items = view.changed_items(channel, seq, &changed);
                    Some(start(
                        index,
                        Mode::Replayed,
                        None,
                        render::changes(channel, seq, index, &items),
                    ))
                }
                None => {
                    let reason = if epoch_of(seq) == epoch {
                        GapReason::Expired
                    } else {
                        GapReason::EpochChanged
                    };
                    if *channel == Channel::Events {
                        // Replay from the oldest retained event, which loses less than a snapshot of the latest few.
                        let items = view.changed_items(channel, 0, &BTreeSet::new());
                        let first = state
                            .events
                            .get_min()
                            .map_or(index, |((first, _), _)| *first);
                        Some(start(
                            index,
                            Mode::Replayed,
                            Some((seq, first, reason)),
                            render::changes(channel, seq, index, &items),
                        ))
                    } else {
                        from_snapshot(Some((seq, index, reason)))
                    }
                }
            },
        };
        started.ok_or_else(|| {
            self.unsubscribe(&feed, reader);
            ApiError::not_found(format!(
                "the resource for channel `{channel}` was not found"
            ))
        })
    }

    pub(crate) fn unsubscribe(&self, feed: &Feed, reader: u64) {
        // Hold the lock, so that no client joins the feed between its last subscriber leaving and its removal.
        let mut inner = self.inner();
        if feed.remove_reader(reader)
            && inner
                .feeds
                .get(&feed.channel)
                .is_some_and(|current| std::ptr::eq(&**current, feed))
        {
            inner.feeds.remove(&feed.channel);
        }
    }

    /// Returns any gap, the next frames for a subscriber at `seq`, and its new position. With `coalesce`, each object
    /// is sent only in its current state.
    pub(crate) fn next_frames(
        &self,
        feed: &Feed,
        seq: u64,
        coalesce: bool,
    ) -> (Option<(u64, u64, GapReason)>, Vec<Frames>, u64) {
        let buffered = feed.frames_after(seq).ok();
        if let Some((steps, seq)) = buffered
            .as_ref()
            .filter(|(steps, _)| !coalesce || steps.len() < 2)
        {
            return (None, steps.clone(), *seq);
        }
        let now = self.store.env.clock.now();
        let (state, summary_cache, changed) = {
            let inner = self.inner();
            (
                inner.state.clone(),
                inner.summaries.clone(),
                inner.changed_after(&feed.channel, seq),
            )
        };
        let consensus = self.store.status();
        let index = state.index;
        let view = RenderContext {
            state: &state,
            summaries: &summary_cache,
            telemetry: &self.telemetry,
            now,
            consensus: &consensus,
        };
        match changed {
            Some(changed) => {
                let items = view.changed_items(&feed.channel, seq, &changed);
                (
                    None,
                    vec![render::changes(&feed.channel, seq, index, &items)],
                    index,
                )
            }
            None => {
                if let Some((steps, seq)) = buffered {
                    return (None, steps, seq);
                }
                let items = view.all_items(&feed.channel).unwrap_or_default();
                (
                    Some((seq, index, GapReason::SlowConsumer)),
                    vec![render::snapshot(&feed.channel, index, &items)],
                    index,
                )
            }
        }
    }
}

impl Inner {
    fn record_changes(&mut self, index: u64, changed: BTreeSet<ChangedObject>) {
        self.logged += changed.len();
        if !changed.is_empty() {
            self.log.push_back((index, changed.into_iter().collect()));
        }
        while self.logged > CHANGES_KEPT {
            let Some((index, changed)) = self.log.pop_front() else {
                break;
            };
            self.logged -= changed.len();
            self.since = index;
        }
    }

    /// Returns the feeds affected by a step.
    fn affected_feeds(&self, from: u64, changed: &BTreeSet<ChangedObject>) -> Vec<Arc<Feed>> {
        if self.feeds.is_empty() {
            return vec![];
        }
        let mut channels: BTreeSet<Channel> =
            changed.iter().flat_map(Channel::affected_by).collect();
        if self
            .state
            .events
            .get_max()
            .is_some_and(|((index, _), _)| *index > from)
        {
            channels.insert(Channel::Events);
        }
        channels
            .iter()
            .filter_map(|channel| self.feeds.get(channel))
            .cloned()
            .collect()
    }

    /// Returns the channel's changes after `seq`, or `None` if they are older than the retained history.
    fn changed_after(&self, channel: &Channel, seq: u64) -> Option<BTreeSet<ChangedObject>> {
        if *channel == Channel::Events {
            // Events are retained in the state itself.
            return (!is_before_window(&self.state, seq)).then(BTreeSet::new);
        }
        if seq < self.since {
            return None;
        }
        let first = self.log.partition_point(|(index, _)| *index <= seq);
        let changed = self
            .log
            .range(first..)
            .flat_map(|(_, changed)| changed.iter());
        Some(
            changed
                .filter(|changed| channel.includes(changed))
                .cloned()
                .collect(),
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Span;
    use optimus_control_plane::agent_calls::NoAgents;
    use optimus_core::state::Command;
    use optimus_host::env::HostEnv;

    use super::*;
    use crate::memory_store::memory_store;

    /// A restarted server applies missed entries during startup. A client that resumes from another server waits for
    /// them to be published.
    #[tokio::test]
    async fn entries_applied_before_the_loop_starts_are_published() {
        let store = memory_store(HostEnv::new());
        let hub = Hub::new(
            store.clone(),
            Arc::new(NoAgents),
            Telemetry::default(),
            &Registry::new(),
        )
        .unwrap();
        store
            .propose(Command::AckEvents {
                subscriber: "root/test".to_owned(),
                seq: 0,
            })
            .await
            .unwrap();
        let index = store.state().index;
        tokio::select! {
            () = hub.run(CancellationToken::new()) => unreachable!("the hub runs until it is cancelled"),
            reached = tokio::time::timeout(Duration::from_secs(10), hub.wait_for_index(index)) => reached.unwrap(),
        }
    }

    #[tokio::test]
    async fn changes_are_not_lost_when_a_step_panics() {
        let store = memory_store(HostEnv::new());
        let hub = Hub::new(
            store.clone(),
            Arc::new(NoAgents),
            Telemetry::default(),
            &Registry::new(),
        )
        .unwrap();
        let wake = Arc::new(Notify::new());
        let start = hub
            .subscribe(&Channel::Events, Since::Now, 1, &wake)
            .unwrap();
        store
            .propose(Command::SetRebalance {
                automatic: true,
                moves: 1,
                every: Span::secs(1),
            })
            .await
            .unwrap();
        hub.inner().state = store.state(); // simulates a step that panicked at this point
        tokio::select! {
            () = hub.run(CancellationToken::new()) => unreachable!("the hub runs until it is cancelled"),
            woken = tokio::time::timeout(Duration::from_secs(10), wake.notified()) => woken.unwrap(),
        }
        let (_, steps, seq) = hub.next_frames(&start.feed, start.seq, false);
        assert_eq!(
            (steps.iter().map(|frames| frames.len()).sum::<usize>(), seq),
            (1, store.state().index)
        );
    }
}
