//! One WebSocket connection: the client's subscriptions and its position in each.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::ws::{Message, Utf8Bytes, WebSocket};
use http::{HeaderMap, Method};
use optimus_api_types::stream::{
    ByeReason, Since, StreamClientMessage, StreamLimits, StreamServerMessage, epoch_of,
};
use optimus_common::{Name, WorkloadKey};
use optimus_core::state::{Command, State};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::auth::{AuthError, AuthRequest, Principal, PrincipalKind, Scope};
use crate::log_access::LogAccess;
use crate::problem::ApiError;
use crate::request::access::denial_error;
use crate::request::context::Ctx;
use crate::request::ndjson::NdjsonWriter;
use crate::request::state::ApiState;
use crate::stream::channel::Channel;
use crate::stream::feed::Feed;
use crate::stream::{MESSAGE_MAX, SUBSCRIPTIONS_MAX, render};
use crate::v1::logs;

/// Interval for rechecking the client's permissions and persisting its acknowledgements.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Number of checks between heartbeats.
const CHECKS_PER_HEARTBEAT: u32 = 5;
const HEARTBEAT: Duration =
    Duration::from_secs(CHECK_INTERVAL.as_secs() * CHECKS_PER_HEARTBEAT as u64);
/// A client that is silent for this long is disconnected.
const IDLE_TIMEOUT: Duration =
    Duration::from_secs(2 * HEARTBEAT.as_secs() + CHECK_INTERVAL.as_secs());
/// Time limit for the client's first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that reads nothing for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for sending the `bye` message.
const BYE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait when this server lags behind the client's previous server.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of log subscriptions per stream.
const LOGS_MAX: usize = 8;
/// Number of log chunks buffered for the client before the agents are blocked.
const LOG_QUEUE: usize = 4;
/// Allowed range of a subscription's `max_hz`.
const MAX_HZ_RANGE: std::ops::RangeInclusive<f64> = 0.01..=100.0;
/// Maximum length of a client name in the log.
const CLIENT_NAME_MAX: usize = 80;

/// The authenticated client of a stream.
pub(super) struct StreamClient {
    shared: Arc<ApiState>,
    /// The client's authentication headers. They are rechecked periodically, because permissions can change.
    credential: HeaderMap,
    address: IpAddr,
    /// The principal at the start of the stream.
    principal: Principal,
    user: String,
    request_id: String,
}

struct Subscription {
    feed: Arc<Feed>,
    /// The client has received everything up to this index.
    seq: u64,
    /// Rate limit from `max_hz`: the earliest time of the next delivery, and the interval between deliveries.
    throttle: Option<(Instant, Duration)>,
}

/// The reason a stream ended.
enum StreamEnd {
    /// The client closed the connection or is unreachable.
    Gone,
    Bye(ByeReason),
}

impl StreamClient {
    pub fn new(ctx: &Ctx, credential: HeaderMap) -> Self {
        StreamClient {
            shared: ctx.shared.clone(),
            credential,
            address: ctx.trace.client,
            principal: ctx.principal().clone(),
            user: ctx.principal().name().to_string(),
            request_id: ctx.trace.request_id.clone(),
        }
    }

    pub async fn run(self, socket: WebSocket) {
        static IDS: AtomicU64 = AtomicU64::new(0);
        let metrics = self.shared.clone();
        let metrics = &metrics.streams.hub.metrics;
        metrics.open.inc();
        let mut session = StreamSession {
            log_access: LogAccess::new(&self.principal, None),
            client: self,
            socket,
            id: IDS.fetch_add(1, Ordering::Relaxed),
            wake: Arc::new(Notify::new()),
            last_received: Instant::now(),
            subscriptions: Vec::new(),
            logs: Vec::new(),
            log_frames: None,
            subscriber: None,
            acked: None,
            due: None,
        };
        let StreamEnd::Bye(reason) = session.serve().await.unwrap_or_else(|end| end) else {
            metrics.open.dec();
            metrics.ended.with_label_values(&["gone"]).inc();
            session.end().await;
            return;
        };
        let label = serde_json::to_value(reason).ok();
        metrics
            .ended
            .with_label_values(&[label
                .as_ref()
                .and_then(|label| label.as_str())
                .unwrap_or("other")])
            .inc();
        let _ = timeout(BYE_TIMEOUT, session.bye(reason)).await;
        metrics.open.dec();
        session.end().await;
    }

    /// Authenticates the client again and returns its current principal.
    fn current_principal(&self, state: &State) -> Result<Principal, AuthError> {
        let clock = &self.shared.deps.store.env.clock;
        let auth = &self.shared.deps.auth;
        let now = clock.monotonic();
        let at = clock.now();
        match self.principal.kind() {
            // Check the session instead of the original access token, which expires earlier.
            PrincipalKind::User(..) => auth
                .revalidate(&self.principal, state, at)
                .ok_or(AuthError::Invalid),
            PrincipalKind::Root => Ok(self.principal.clone()),
            _ => auth.authenticate(
                AuthRequest {
                    method: &Method::GET,
                    headers: &self.credential,
                    address: self.address,
                    now,
                    at,
                },
                state,
            ),
        }
    }

    /// Checks that the client may currently read a channel.
    fn authorize(&self, channel: &Channel) -> Result<(), ApiError> {
        let state = self.shared.deps.store.state();
        let principal = self.current_principal(&state)?;
        // A missing object is detected later, on subscribing. Only principals with cluster-wide permission may learn
        // that it is missing.
        let required_scope = channel.scope(&state).unwrap_or(Scope::Everything);
        let permission = channel.permission();
        if principal.may(permission, &required_scope) {
            Ok(())
        } else if matches!(channel, Channel::Deployment(_)) {
            // The client sent only an ID, so the error must not name the environment.
            Err(AuthError::Forbidden(permission).into())
        } else {
            Err(denial_error(&principal, permission, &required_scope).into())
        }
    }
}

/// An open stream.
struct StreamSession {
    client: StreamClient,
    /// Follows the client's permissions at each periodic check.
    log_access: LogAccess,
    socket: WebSocket,
    /// Unique among the stream clients of this server.
    id: u64,
    wake: Arc<Notify>,
    last_received: Instant,
    subscriptions: Vec<Subscription>,
    /// Active log subscriptions. Dropping a guard ends its subscription.
    logs: Vec<(Channel, DropGuard)>,
    /// Channel for log frames. Created on the first log subscription, since most streams have none.
    log_frames: Option<(mpsc::Sender<Utf8Bytes>, mpsc::Receiver<Utf8Bytes>)>,
    /// Name under which the cluster stores the client's position.
    subscriber: Option<String>,
    /// Acknowledged position that has not been persisted yet.
    acked: Option<u64>,
    /// The earliest time at which a throttled subscription may deliver again.
    due: Option<Instant>,
}

impl StreamSession {
    async fn serve(&mut self) -> Result<StreamEnd, StreamEnd> {
        let shared = self.client.shared.clone();
        let hello = timeout(HELLO_TIMEOUT, self.hello())
            .await
            .map_err(|_| StreamEnd::Bye(ByeReason::Protocol))??;
        let StreamClientMessage::Hello { client, subscriber } = hello else {
            self.send_error(
                None,
                ApiError::bad_request("the first message must be `hello`"),
            )
            .await?;
            return Err(StreamEnd::Bye(ByeReason::Protocol));
        };
        if let Some(name) = subscriber {
            match Name::new(name) {
                // Subscriber names are scoped to the user.
                Ok(name) => self.subscriber = Some(format!("{}/{name}", self.client.user)),
                Err(error) => {
                    self.send_error(None, ApiError::bad_request(format!("subscriber: {error}")))
                        .await?;
                    return Err(StreamEnd::Bye(ByeReason::Protocol));
                }
            }
        }
        let client: String = client
            .unwrap_or_default()
            .chars()
            .filter(|c| !c.is_control())
            .take(CLIENT_NAME_MAX)
            .collect();
        tracing::debug!(
            client,
            user = self.client.user,
            request_id = self.client.request_id,
            "stream opened"
        );
        let index = shared.streams.hub.published_index();
        self.send_json(&StreamServerMessage::<()>::Welcome {
            session: self.client.request_id.clone(),
            epoch: epoch_of(index),
            index,
            heartbeat_s: HEARTBEAT.as_secs(),
            limits: StreamLimits {
                subscriptions: SUBSCRIPTIONS_MAX as u32,
                message: MESSAGE_MAX as u32,
            },
            server_time: shared.deps.store.env.clock.now(),
        })
        .await?;
        let wake = self.wake.clone();
        let mut checks = tokio::time::interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut check_count = 0;
        loop {
            let due = self.due;
            tokio::select! {
                () = shared.shutdown.cancelled() => return Err(StreamEnd::Bye(ByeReason::Stopping)),
                received = self.socket.recv() => if let Some(message) = self.parse_frame(received).await? {
                    self.handle_message(message).await?;
                },
                () = wake.notified() => self.deliver(false).await?,
                () = sleep_until_due(due) => self.deliver(false).await?,
                Some(text) = next_log_frame(&mut self.log_frames) => self.send_text(text).await?,
                _ = checks.tick() => {
                    check_count += 1;
                    self.periodic_check(check_count % CHECKS_PER_HEARTBEAT == 0).await?;
                }
            }
        }
    }

    /// Waits for the client's first message.
    async fn hello(&mut self) -> Result<StreamClientMessage, StreamEnd> {
        loop {
            let received = self.socket.recv().await;
            if let Some(message) = self.parse_frame(received).await? {
                return Ok(message);
            }
        }
    }

    /// Parses a received frame. Returns `None` for pings, pongs and malformed messages.
    async fn parse_frame(
        &mut self,
        received: Option<Result<Message, axum::Error>>,
    ) -> Result<Option<StreamClientMessage>, StreamEnd> {
        let message = received.and_then(Result::ok).ok_or(StreamEnd::Gone)?;
        self.last_received = Instant::now();
        match message {
            Message::Text(text) => match serde_json::from_str(&text) {
                Ok(message) => return Ok(Some(message)),
                Err(error) => {
                    self.send_error(
                        None,
                        ApiError::bad_request(format!("invalid message: {error}")),
                    )
                    .await?
                }
            },
            Message::Binary(_) => return Err(StreamEnd::Bye(ByeReason::Protocol)),
            Message::Close(_) => return Err(StreamEnd::Gone),
            Message::Ping(_) | Message::Pong(_) => {}
        }
        Ok(None)
    }

    async fn handle_message(&mut self, message: StreamClientMessage) -> Result<(), StreamEnd> {
        match message {
            StreamClientMessage::Hello { .. } => {
                self.send_error(
                    None,
                    ApiError::bad_request("`hello` is only allowed as the first message"),
                )
                .await
            }
            StreamClientMessage::Ping { t } => {
                self.send_json(&StreamServerMessage::<()>::Pong { t }).await
            }
            StreamClientMessage::Ack { seq } => {
                if self.subscriber.is_none() {
                    return self
                        .send_error(
                            None,
                            ApiError::bad_request("`ack` needs a `subscriber` in `hello`"),
                        )
                        .await;
                }
                // A client cannot acknowledge beyond the published index.
                let seq = seq.min(self.client.shared.streams.hub.published_index());
                self.acked = self.acked.max(Some(seq));
                Ok(())
            }
            StreamClientMessage::Unsub { channel } => {
                self.unsubscribe(&channel);
                Ok(())
            }
            StreamClientMessage::Sub {
                channel,
                since,
                tail,
                max_hz,
            } => match self.subscribe(&channel, since, tail, max_hz).await {
                Ok(()) => Ok(()),
                Err(SubscribeError::End(end)) => Err(end),
                Err(SubscribeError::Rejected(error)) => self.send_error(Some(channel), error).await,
            },
        }
    }

    async fn subscribe(
        &mut self,
        channel: &str,
        since: Since,
        tail: Option<u32>,
        max_hz: Option<f64>,
    ) -> Result<(), SubscribeError> {
        let channel: Channel = channel.parse()?;
        if max_hz.is_some_and(|hz| !MAX_HZ_RANGE.contains(&hz)) {
            return Err(ApiError::bad_request(format!(
                "`max_hz` must be between {} and {}",
                MAX_HZ_RANGE.start(),
                MAX_HZ_RANGE.end()
            ))
            .into());
        }
        if self
            .subscriptions
            .iter()
            .any(|existing| existing.feed.channel == channel)
            || self.logs.iter().any(|(existing, _)| *existing == channel)
        {
            return Err(ApiError::conflict(format!("already subscribed to `{channel}`")).into());
        }
        if self.subscriptions.len() + self.logs.len() >= SUBSCRIPTIONS_MAX {
            return Err(ApiError::conflict(format!(
                "a stream can have at most {SUBSCRIPTIONS_MAX} subscriptions"
            ))
            .into());
        }
        self.client.authorize(&channel)?;
        if let Channel::Logs(key) = &channel {
            if max_hz.is_some() {
                return Err(ApiError::bad_request(format!(
                    "`max_hz` is not supported for `{channel}`: log lines are never skipped"
                ))
                .into());
            }
            return self.follow_logs(&channel, key.clone(), tail).await;
        }
        if tail.is_some() {
            return Err(ApiError::bad_request(format!(
                "`tail` is only supported for log channels, not for `{channel}`"
            ))
            .into());
        }
        let hub = self.client.shared.streams.hub.clone();
        let (since, is_new) = self.resolve(&channel, since)?;
        if let Since::After { epoch, seq } = since
            && epoch == epoch_of(hub.published_index())
            && timeout(CATCH_UP_TIMEOUT, hub.wait_for_index(seq))
                .await
                .is_err()
        {
            return Err(ApiError::behind(format!(
                "this server is at index {}, behind the requested index {seq}",
                hub.published_index()
            ))
            .into());
        }
        let start = hub.subscribe(&channel, since, self.id, &self.wake)?;
        let rate_limit = max_hz.map(|hz| (Instant::now(), Duration::from_secs_f64(1.0 / hz)));
        self.subscriptions.push(Subscription {
            feed: start.feed,
            seq: start.seq,
            throttle: rate_limit,
        });
        if is_new {
            // Persist the start position, so that a new subscriber misses nothing even if it disconnects before its
            // first acknowledgement.
            self.acked = self.acked.max(Some(start.seq));
        }
        let seq = match since {
            Since::After { seq, .. } if start.gap.is_none() => seq,
            _ => start.seq,
        };
        let channel = channel.to_string();
        self.send_json(&StreamServerMessage::<()>::Subscribed {
            channel: channel.clone(),
            seq,
            mode: start.mode,
        })
        .await?;
        if let Some((from, to, reason)) = start.gap {
            self.send_json(&StreamServerMessage::<()>::Gap {
                channel,
                from,
                to,
                reason,
            })
            .await?;
        }
        for text in start.frames.iter() {
            self.send_feed_frame(text).await?;
        }
        Ok(())
    }

    /// Resolves `Since::Acked` to a log position. Also returns whether the subscriber has no stored position yet.
    fn resolve(&self, channel: &Channel, since: Since) -> Result<(Since, bool), ApiError> {
        if since != Since::Acked {
            return Ok((since, false));
        }
        let Some(name) = self
            .subscriber
            .as_ref()
            .filter(|_| *channel == Channel::Events)
        else {
            return Err(ApiError::bad_request(
                "`acked` requires the `events` channel and a `subscriber` in `hello`",
            ));
        };
        match self.client.shared.deps.store.state().subscribers.get(name) {
            Some(row) => Ok((
                Since::After {
                    epoch: epoch_of(row.seq),
                    seq: row.seq,
                },
                false,
            )),
            None => Ok((Since::Now, true)),
        }
    }

    async fn follow_logs(
        &mut self,
        channel: &Channel,
        key: WorkloadKey,
        tail: Option<u32>,
    ) -> Result<(), SubscribeError> {
        let shared = self.client.shared.clone();
        let store = shared.deps.store.clone();
        crate::v1::workloads::find_workload(&store.state(), &key)?;
        if self.logs.len() >= LOGS_MAX {
            return Err(ApiError::conflict(format!(
                "a stream can follow at most {LOGS_MAX} log channels"
            ))
            .into());
        }
        let permit = shared
            .waiters
            .try_acquire_for(self.client.principal.name())?;
        let out = self
            .log_frames
            .get_or_insert_with(|| mpsc::channel(LOG_QUEUE))
            .0
            .clone();
        let cancel = CancellationToken::new();
        let (chunk_tx, mut chunk_rx) = mpsc::channel(LOG_QUEUE);
        let lines = NdjsonWriter::new(chunk_tx, cancel.clone(), permit);
        self.logs.push((channel.clone(), cancel.drop_guard()));
        self.send_json(&StreamServerMessage::<()>::Subscribed {
            channel: channel.to_string(),
            seq: 0,
            mode: optimus_api_types::stream::Mode::Live,
        })
        .await?;
        let agents = shared.deps.agents.clone();
        let channel = channel.clone();
        shared.streams.tasks.spawn(async move {
            // Move the receiver into this future. Otherwise the writer would block forever after the client
            // disconnects.
            let forward = async move {
                while let Some(chunk) = chunk_rx.recv().await {
                    if let Some(text) = render::log_frame(&channel, &chunk)
                        && out.send(text).await.is_err()
                    {
                        return;
                    }
                }
            };
            tokio::join!(logs::follow(lines, store, agents, key, tail), forward);
        });
        Ok(())
    }

    /// Sends all pending changes of every subscription. With `all`, ignores the subscriptions' rate limits.
    async fn deliver(&mut self, all: bool) -> Result<(), StreamEnd> {
        let hub = self.client.shared.streams.hub.clone();
        self.due = None;
        for n in 0..self.subscriptions.len() {
            if let Some((next, _)) = self.subscriptions[n].throttle
                && next > Instant::now()
                && !all
            {
                self.due = Some(self.due.map_or(next, |due| due.min(next)));
                continue;
            }
            let Subscription {
                feed,
                seq,
                throttle: rate_limit,
            } = &self.subscriptions[n];
            let (gap, steps, seq) = hub.next_frames(feed, *seq, rate_limit.is_some());
            if let Some((from, to, reason)) = gap {
                let channel = feed.channel.to_string();
                self.send_json(&StreamServerMessage::<()>::Gap {
                    channel,
                    from,
                    to,
                    reason,
                })
                .await?;
            }
            for text in steps.iter().flat_map(|texts| texts.iter()) {
                self.send_feed_frame(text).await?;
            }
            let subscription = &mut self.subscriptions[n];
            if let Some((next, every)) = subscription
                .throttle
                .as_mut()
                .filter(|_| subscription.seq != seq)
            {
                *next = Instant::now() + *every;
            }
            subscription.seq = seq;
        }
        Ok(())
    }

    /// Runs every [`CHECK_INTERVAL`]: checks liveness and permissions, persists acknowledgements, and sends a heartbeat
    /// if one is due.
    async fn periodic_check(&mut self, heartbeat: bool) -> Result<(), StreamEnd> {
        if self.last_received.elapsed() > IDLE_TIMEOUT {
            return Err(StreamEnd::Bye(ByeReason::Silent));
        }
        let store = &self.client.shared.deps.store;
        let auth = &self.client.shared.deps.auth;
        let is_fresh = !matches!(self.client.principal.kind(), PrincipalKind::User(..))
            || auth.freshness.check(store).await.is_ok();
        let principal = self.client.current_principal(&store.state());
        let (true, Ok(principal)) = (is_fresh, principal) else {
            return Err(StreamEnd::Bye(ByeReason::Unauthenticated));
        };
        self.log_access = LogAccess::new(&principal, None);
        let channels = self
            .subscriptions
            .iter()
            .map(|existing| &existing.feed.channel)
            .chain(self.logs.iter().map(|(channel, _)| channel));
        let revoked: Vec<_> = channels
            .filter_map(|channel| {
                Some((channel.to_string(), self.client.authorize(channel).err()?))
            })
            .collect();
        for (channel, error) in revoked {
            self.unsubscribe(&channel);
            self.send_error(Some(channel), error).await?;
        }
        self.persist_ack().await;
        if heartbeat {
            let seq = self.client.shared.streams.hub.published_index();
            self.deliver(true).await?;
            // The fleet summary is published on its own timer, so it may still have updates up to this index.
            let follows_log =
                |channel: &Channel| !channel.is_metrics() && *channel != Channel::Fleet;
            for subscription in self
                .subscriptions
                .iter_mut()
                .filter(|existing| follows_log(&existing.feed.channel))
            {
                subscription.seq = subscription.seq.max(seq);
            }
            self.send_json(&StreamServerMessage::<()>::Bookmark { seq })
                .await?;
            // Browsers reply to pings automatically, without any script.
            self.send_frame(Message::Ping(Default::default())).await?;
        }
        Ok(())
    }

    fn unsubscribe(&mut self, channel: &str) {
        self.logs.retain(|(log, _)| log.to_string() != channel);
        let hub = &self.client.shared.streams.hub;
        let id = self.id;
        self.subscriptions.retain(|subscription| {
            let keep = subscription.feed.channel.to_string() != channel;
            if !keep {
                hub.unsubscribe(&subscription.feed, id);
            }
            keep
        });
    }

    /// Persists the acknowledged position. If the acknowledgement is lost, events are delivered again, which clients
    /// must expect.
    async fn persist_ack(&mut self) {
        let (Some(subscriber), Some(seq)) = (&self.subscriber, self.acked.take()) else {
            return;
        };
        let command = Command::AckEvents {
            subscriber: subscriber.clone(),
            seq,
        };
        match self.client.shared.deps.store.propose(command).await {
            Ok(optimus_core::state::ApplyResult::Refused(refusal)) => {
                let _ = self.send_error(None, refusal.into()).await;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, subscriber, "failed to store an acknowledgement; retrying");
                self.acked = self.acked.max(Some(seq));
            }
        }
    }

    async fn send_error(
        &mut self,
        channel: Option<String>,
        error: ApiError,
    ) -> Result<(), StreamEnd> {
        let problem = Box::new(error.problem(&self.client.request_id));
        self.send_json(&StreamServerMessage::<()>::Err { channel, problem })
            .await
    }

    async fn send_json(&mut self, message: &StreamServerMessage<()>) -> Result<(), StreamEnd> {
        let text = serde_json::to_string(message).map_err(|_| StreamEnd::Gone)?;
        self.send_text(text.into()).await
    }

    /// Sends a frame that all subscribers share, without the workload text that this client may not read.
    async fn send_feed_frame(&mut self, frame: &Utf8Bytes) -> Result<(), StreamEnd> {
        let filtered = self
            .log_access
            .filter_encoded(frame.as_str())
            .map_err(|_| StreamEnd::Gone)?;
        self.send_text(filtered.map_or_else(|| frame.clone(), Utf8Bytes::from))
            .await
    }

    async fn send_text(&mut self, text: Utf8Bytes) -> Result<(), StreamEnd> {
        self.client.shared.streams.hub.metrics.frames.inc();
        self.send_frame(Message::Text(text)).await
    }

    /// Sends one frame and waits for the client to accept it. Meanwhile, new changes stay in the log.
    async fn send_frame(&mut self, message: Message) -> Result<(), StreamEnd> {
        match timeout(WRITE_TIMEOUT, self.socket.send(message)).await {
            Ok(sent) => sent.map_err(|_| StreamEnd::Gone),
            Err(_) => Err(StreamEnd::Bye(ByeReason::SlowConsumer)),
        }
    }

    async fn bye(&mut self, reason: ByeReason) {
        // Add jitter, because a server that shuts down disconnects thousands of clients at once.
        let mut random = [0u8; 2];
        self.client.shared.deps.store.env.entropy.fill(&mut random);
        let retry_ms = 500 + u64::from(u16::from_le_bytes(random)) % 2500;
        if self
            .send_json(&StreamServerMessage::<()>::Bye { reason, retry_ms })
            .await
            .is_ok()
        {
            let _ = self.socket.send(Message::Close(None)).await;
        }
    }

    async fn end(mut self) {
        for subscription in &self.subscriptions {
            self.client
                .shared
                .streams
                .hub
                .unsubscribe(&subscription.feed, self.id);
        }
        self.persist_ack().await;
    }
}

/// The reason a subscription was not created.
enum SubscribeError {
    Rejected(ApiError),
    End(StreamEnd),
}

impl From<ApiError> for SubscribeError {
    fn from(error: ApiError) -> Self {
        SubscribeError::Rejected(error)
    }
}

impl From<StreamEnd> for SubscribeError {
    fn from(end: StreamEnd) -> Self {
        SubscribeError::End(end)
    }
}

/// Sleeps until `due`, or forever if it is `None`.
async fn sleep_until_due(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Receives the next log frame, or waits forever if there has been no log subscription.
async fn next_log_frame(
    output: &mut Option<(mpsc::Sender<Utf8Bytes>, mpsc::Receiver<Utf8Bytes>)>,
) -> Option<Utf8Bytes> {
    match output {
        Some((_, frames)) => frames.recv().await,
        None => std::future::pending().await,
    }
}
