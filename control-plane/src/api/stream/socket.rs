//! One WebSocket connection: the client's subscriptions and its position in each.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::ws::{Message, Utf8Bytes, WebSocket};
use http::{HeaderMap, Method};
use optimus_common::api::stream::{ByeReason, FromClient, FromServer, Since, StreamLimits, epoch_of};
use optimus_common::{Name, WorkloadKey};
use optimus_core::state::{Command, State};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::channel::Channel;
use super::feed::Feed;
use super::{MESSAGE_MAX, SUBSCRIPTIONS_MAX, render};
use crate::api::Shared;
use crate::api::access::refusal;
use crate::api::context::Ctx;
use crate::api::logs;
use crate::api::ndjson::Lines;
use crate::api::problem::ApiError;
use crate::auth::{Attempt, AuthError, Principal, Scope, Who};

/// Interval for rechecking the client's permissions and persisting its acknowledgements.
const LOOK: Duration = Duration::from_secs(3);
/// Number of checks between heartbeats.
const LOOKS_PER_HEARTBEAT: u32 = 5;
const HEARTBEAT: Duration = Duration::from_secs(LOOK.as_secs() * LOOKS_PER_HEARTBEAT as u64);
/// A client that is silent for this long is disconnected.
const SILENT_MAX: Duration = Duration::from_secs(2 * HEARTBEAT.as_secs() + LOOK.as_secs());
/// Time limit for the client's first message.
const HELLO_MAX: Duration = Duration::from_secs(10);
/// A client that reads nothing for this long is disconnected.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Time limit for sending the `bye` message.
const BYE_MAX: Duration = Duration::from_secs(2);
/// Maximum time to wait when this server lags behind the client's previous server.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// Maximum number of log subscriptions per stream.
const LOGS_MAX: usize = 8;
/// Number of log chunks buffered for the client before the agents are blocked.
const LOG_QUEUE: usize = 4;
/// Allowed range of a subscription's `max_hz`.
const HZ: std::ops::RangeInclusive<f64> = 0.01..=100.0;
/// Maximum length of a client name in the log.
const CLIENT_SHOWN: usize = 80;

/// The authenticated client of a stream.
pub(super) struct Reader {
    shared: Arc<Shared>,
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
    pace: Option<(Instant, Duration)>,
}

/// The reason a stream ended.
enum End {
    /// The client closed the connection or is unreachable.
    Gone,
    Bye(ByeReason),
}

impl Reader {
    pub fn new(ctx: &Ctx, credential: HeaderMap) -> Self {
        Reader {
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
        let figures = self.shared.clone();
        let figures = &figures.streams.hub.figures;
        figures.open.inc();
        let mut open = Open {
            reader: self,
            socket,
            id: IDS.fetch_add(1, Ordering::Relaxed),
            wake: Arc::new(Notify::new()),
            heard: Instant::now(),
            subscriptions: Vec::new(),
            logs: Vec::new(),
            output: None,
            subscriber: None,
            acked: None,
            due: None,
        };
        let End::Bye(reason) = open.talk().await.unwrap_or_else(|end| end) else {
            figures.open.dec();
            figures.ended.with_label_values(&["gone"]).inc();
            open.end().await;
            return;
        };
        let why = serde_json::to_value(reason).ok();
        figures.ended.with_label_values(&[why.as_ref().and_then(|why| why.as_str()).unwrap_or("other")]).inc();
        let _ = timeout(BYE_MAX, open.bye(reason)).await;
        figures.open.dec();
        open.end().await;
    }

    /// Authenticates the client again and returns its current principal.
    fn now(&self, state: &State) -> Result<Principal, AuthError> {
        let (clock, auth) = (&self.shared.deps.store.env.clock, &self.shared.deps.auth);
        let (now, at) = (clock.monotonic(), clock.now());
        match self.principal.who() {
            // Check the session instead of the original access token, which expires earlier.
            Who::User(..) => auth.again(&self.principal, state, at).ok_or(AuthError::Invalid),
            Who::Root => Ok(self.principal.clone()),
            _ => auth.identify(Attempt { method: &Method::GET, headers: &self.credential, address: self.address, now, at }, state),
        }
    }

    /// Checks that the client may currently read a channel.
    fn may(&self, channel: &Channel) -> Result<(), ApiError> {
        let state = self.shared.deps.store.state();
        let principal = self.now(&state)?;
        // A missing object is detected later, on subscribing. Only principals with cluster-wide permission may learn
        // that it is missing.
        let at = channel.place(&state).unwrap_or(Scope::Everything);
        let permission = channel.permission();
        if principal.may(permission, &at) { Ok(()) } else { Err(refusal(&principal, permission, &at).into()) }
    }
}

/// An open stream.
struct Open {
    reader: Reader,
    socket: WebSocket,
    /// Unique among the stream clients of this server.
    id: u64,
    wake: Arc<Notify>,
    heard: Instant,
    subscriptions: Vec<Subscription>,
    /// Active log subscriptions. Dropping a guard ends its subscription.
    logs: Vec<(Channel, DropGuard)>,
    /// Channel for log frames. Created on the first log subscription, since most streams have none.
    output: Option<(mpsc::Sender<Utf8Bytes>, mpsc::Receiver<Utf8Bytes>)>,
    /// Name under which the cluster stores the client's position.
    subscriber: Option<String>,
    /// Acknowledged position that has not been persisted yet.
    acked: Option<u64>,
    /// The earliest time at which a throttled subscription may deliver again.
    due: Option<Instant>,
}

impl Open {
    async fn talk(&mut self) -> Result<End, End> {
        let shared = self.reader.shared.clone();
        let hello = timeout(HELLO_MAX, self.hello()).await.map_err(|_| End::Bye(ByeReason::Protocol))??;
        let FromClient::Hello { client, subscriber } = hello else {
            self.refuse(None, ApiError::bad_request("the first message must be `hello`")).await?;
            return Err(End::Bye(ByeReason::Protocol));
        };
        if let Some(name) = subscriber {
            match Name::new(name) {
                // Subscriber names are scoped to the user.
                Ok(name) => self.subscriber = Some(format!("{}/{name}", self.reader.user)),
                Err(error) => {
                    self.refuse(None, ApiError::bad_request(format!("subscriber: {error}"))).await?;
                    return Err(End::Bye(ByeReason::Protocol));
                }
            }
        }
        let client: String = client.unwrap_or_default().chars().filter(|c| !c.is_control()).take(CLIENT_SHOWN).collect();
        tracing::debug!(client, user = self.reader.user, request_id = self.reader.request_id, "a stream begins");
        let index = shared.streams.hub.told();
        self.say(&FromServer::<()>::Welcome {
            session: self.reader.request_id.clone(),
            epoch: epoch_of(index),
            index,
            heartbeat_s: HEARTBEAT.as_secs(),
            limits: StreamLimits { subscriptions: SUBSCRIPTIONS_MAX as u32, message: MESSAGE_MAX as u32 },
            server_time: shared.deps.store.env.clock.now(),
        })
        .await?;
        let wake = self.wake.clone();
        let mut looks = tokio::time::interval_at(Instant::now() + LOOK, LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looked = 0;
        loop {
            let due = self.due;
            tokio::select! {
                () = shared.shutdown.cancelled() => return Err(End::Bye(ByeReason::Stopping)),
                came = self.socket.recv() => if let Some(message) = self.read(came).await? {
                    self.hear(message).await?;
                },
                () = wake.notified() => self.deliver(false).await?,
                () = until(due) => self.deliver(false).await?,
                Some(text) = output(&mut self.output) => self.send(text).await?,
                _ = looks.tick() => {
                    looked += 1;
                    self.look(looked % LOOKS_PER_HEARTBEAT == 0).await?;
                }
            }
        }
    }

    /// Waits for the client's first message.
    async fn hello(&mut self) -> Result<FromClient, End> {
        loop {
            let came = self.socket.recv().await;
            if let Some(message) = self.read(came).await? {
                return Ok(message);
            }
        }
    }

    /// Parses a received frame. Returns `None` for pings, pongs and malformed messages.
    async fn read(&mut self, came: Option<Result<Message, axum::Error>>) -> Result<Option<FromClient>, End> {
        let message = came.and_then(Result::ok).ok_or(End::Gone)?;
        self.heard = Instant::now();
        match message {
            Message::Text(text) => match serde_json::from_str(&text) {
                Ok(message) => return Ok(Some(message)),
                Err(error) => self.refuse(None, ApiError::bad_request(format!("the message: {error}"))).await?,
            },
            Message::Binary(_) => return Err(End::Bye(ByeReason::Protocol)),
            Message::Close(_) => return Err(End::Gone),
            Message::Ping(_) | Message::Pong(_) => {}
        }
        Ok(None)
    }

    async fn hear(&mut self, message: FromClient) -> Result<(), End> {
        match message {
            FromClient::Hello { .. } => self.refuse(None, ApiError::bad_request("`hello` is only the first message")).await,
            FromClient::Ping { t } => self.say(&FromServer::<()>::Pong { t }).await,
            FromClient::Ack { seq } => {
                if self.subscriber.is_none() {
                    return self.refuse(None, ApiError::bad_request("`ack` needs a `subscriber` in `hello`")).await;
                }
                // A client cannot acknowledge beyond the published index.
                let seq = seq.min(self.reader.shared.streams.hub.told());
                self.acked = self.acked.max(Some(seq));
                Ok(())
            }
            FromClient::Unsub { channel } => {
                self.unsubscribe(&channel);
                Ok(())
            }
            FromClient::Sub { channel, since, tail, max_hz } => match self.subscribe(&channel, since, tail, max_hz).await {
                Ok(()) => Ok(()),
                Err(Refused::End(end)) => Err(end),
                Err(Refused::Because(error)) => self.refuse(Some(channel), error).await,
            },
        }
    }

    async fn subscribe(&mut self, channel: &str, since: Since, tail: Option<u32>, max_hz: Option<f64>) -> Result<(), Refused> {
        let channel: Channel = channel.parse()?;
        if max_hz.is_some_and(|hz| !HZ.contains(&hz)) {
            return Err(ApiError::bad_request(format!("`max_hz` is from {} to {}", HZ.start(), HZ.end())).into());
        }
        if self.subscriptions.iter().any(|held| held.feed.channel == channel) || self.logs.iter().any(|(held, _)| *held == channel) {
            return Err(ApiError::conflict(format!("`{channel}` is subscribed to already")).into());
        }
        if self.subscriptions.len() + self.logs.len() >= SUBSCRIPTIONS_MAX {
            return Err(ApiError::conflict(format!("a stream has at most {SUBSCRIPTIONS_MAX} subscriptions")).into());
        }
        self.reader.may(&channel)?;
        if let Channel::Logs(key) = &channel {
            if max_hz.is_some() {
                return Err(ApiError::bad_request(format!("`max_hz` is not for `{channel}`: no line is left out")).into());
            }
            return self.follow_logs(&channel, key.clone(), tail).await;
        }
        if tail.is_some() {
            return Err(ApiError::bad_request(format!("`tail` is for logs, not for `{channel}`")).into());
        }
        let hub = self.reader.shared.streams.hub.clone();
        let (since, is_new) = self.resolve(&channel, since)?;
        if let Since::After { epoch, seq } = since
            && epoch == epoch_of(hub.told())
            && timeout(CATCH_UP_MAX, hub.reach(seq)).await.is_err()
        {
            return Err(ApiError::behind(format!("this server's state is of index {}, index {seq} was asked for", hub.told())).into());
        }
        let start = hub.subscribe(&channel, since, self.id, &self.wake)?;
        let pace = max_hz.map(|hz| (Instant::now(), Duration::from_secs_f64(1.0 / hz)));
        self.subscriptions.push(Subscription { feed: start.feed, seq: start.seq, pace });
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
        self.say(&FromServer::<()>::Subscribed { channel: channel.clone(), seq, mode: start.mode }).await?;
        if let Some((from, to, reason)) = start.gap {
            self.say(&FromServer::<()>::Gap { channel, from, to, reason }).await?;
        }
        for text in start.texts.iter() {
            self.send(text.clone()).await?;
        }
        Ok(())
    }

    /// Resolves `Since::Acked` to a log position. Also returns whether the subscriber has no stored position yet.
    fn resolve(&self, channel: &Channel, since: Since) -> Result<(Since, bool), ApiError> {
        if since != Since::Acked {
            return Ok((since, false));
        }
        let Some(name) = self.subscriber.as_ref().filter(|_| *channel == Channel::Events) else {
            return Err(ApiError::bad_request("`acked` is for `events`, with a `subscriber` in `hello`"));
        };
        match self.reader.shared.deps.store.state().subscribers.get(name) {
            Some(row) => Ok((Since::After { epoch: epoch_of(row.seq), seq: row.seq }, false)),
            None => Ok((Since::Now, true)),
        }
    }

    async fn follow_logs(&mut self, channel: &Channel, key: WorkloadKey, tail: Option<u32>) -> Result<(), Refused> {
        let shared = self.reader.shared.clone();
        let store = shared.deps.store.clone();
        crate::api::v1::workloads::row(&store.state(), &key)?;
        if self.logs.len() >= LOGS_MAX {
            return Err(ApiError::conflict(format!("a stream follows at most {LOGS_MAX} outputs")).into());
        }
        let place = shared.waiters.take_for(self.reader.principal.name())?;
        let out = self.output.get_or_insert_with(|| mpsc::channel(LOG_QUEUE)).0.clone();
        let end = CancellationToken::new();
        let (pieces, mut written) = mpsc::channel(LOG_QUEUE);
        let lines = Lines::new(pieces, end.clone(), place);
        self.logs.push((channel.clone(), end.drop_guard()));
        self.say(&FromServer::<()>::Subscribed { channel: channel.to_string(), seq: 0, mode: optimus_common::api::stream::Mode::Live })
            .await?;
        let agents = shared.deps.agents.clone();
        let channel = channel.clone();
        shared.streams.tasks.spawn(async move {
            // Move the receiver into this future. Otherwise the writer would block forever after the client
            // disconnects.
            let forward = async move {
                while let Some(piece) = written.recv().await {
                    if let Some(text) = render::lines(&channel, &piece)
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
    async fn deliver(&mut self, all: bool) -> Result<(), End> {
        let hub = self.reader.shared.streams.hub.clone();
        self.due = None;
        for n in 0..self.subscriptions.len() {
            if let Some((next, _)) = self.subscriptions[n].pace
                && next > Instant::now()
                && !all
            {
                self.due = Some(self.due.map_or(next, |due| due.min(next)));
                continue;
            }
            let Subscription { feed, seq, pace } = &self.subscriptions[n];
            let (gap, steps, seq) = hub.next(feed, *seq, pace.is_some());
            if let Some((from, to, reason)) = gap {
                let channel = feed.channel.to_string();
                self.say(&FromServer::<()>::Gap { channel, from, to, reason }).await?;
            }
            for text in steps.iter().flat_map(|texts| texts.iter()) {
                self.send(text.clone()).await?;
            }
            let held = &mut self.subscriptions[n];
            if let Some((next, every)) = held.pace.as_mut().filter(|_| held.seq != seq) {
                *next = Instant::now() + *every;
            }
            held.seq = seq;
        }
        Ok(())
    }

    /// Runs every [`CHECK_INTERVAL`]: checks liveness and permissions, persists acknowledgements, and sends a heartbeat
    /// if one is due.
    async fn look(&mut self, heartbeat: bool) -> Result<(), End> {
        if self.heard.elapsed() > SILENT_MAX {
            return Err(End::Bye(ByeReason::Silent));
        }
        let (store, auth) = (&self.reader.shared.deps.store, &self.reader.shared.deps.auth);
        let known = !matches!(self.reader.principal.who(), Who::User(..)) || auth.confirmed.check(store).await.is_ok();
        if !known || self.reader.now(&store.state()).is_err() {
            return Err(End::Bye(ByeReason::Unauthenticated));
        }
        let channels = self.subscriptions.iter().map(|held| &held.feed.channel).chain(self.logs.iter().map(|(channel, _)| channel));
        let lost: Vec<_> = channels.filter_map(|channel| Some((channel.to_string(), self.reader.may(channel).err()?))).collect();
        for (channel, error) in lost {
            self.unsubscribe(&channel);
            self.refuse(Some(channel), error).await?;
        }
        self.tell_acked().await;
        if heartbeat {
            let seq = self.reader.shared.streams.hub.told();
            self.deliver(true).await?;
            // The fleet summary is published on its own timer, so it may still have updates up to this index.
            let is_told = |channel: &Channel| !channel.is_measured() && *channel != Channel::Fleet;
            for subscription in self.subscriptions.iter_mut().filter(|held| is_told(&held.feed.channel)) {
                subscription.seq = subscription.seq.max(seq);
            }
            self.say(&FromServer::<()>::Bookmark { seq }).await?;
            // Browsers reply to pings automatically, without any script.
            self.message(Message::Ping(Default::default())).await?;
        }
        Ok(())
    }

    fn unsubscribe(&mut self, channel: &str) {
        self.logs.retain(|(log, _)| log.to_string() != channel);
        let hub = &self.reader.shared.streams.hub;
        let id = self.id;
        self.subscriptions.retain(|held| {
            let stays = held.feed.channel.to_string() != channel;
            if !stays {
                hub.unsubscribe(&held.feed, id);
            }
            stays
        });
    }

    /// Persists the acknowledged position. If the acknowledgement is lost, events are delivered again, which clients
    /// must expect.
    async fn tell_acked(&mut self) {
        let (Some(subscriber), Some(seq)) = (&self.subscriber, self.acked.take()) else { return };
        let command = Command::AckEvents { subscriber: subscriber.clone(), seq };
        match self.reader.shared.deps.store.propose(command).await {
            Ok(optimus_core::state::Applied::Refused(refusal)) => {
                let _ = self.refuse(None, refusal.into()).await;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, subscriber, "an acknowledgement was not stored; trying again");
                self.acked = self.acked.max(Some(seq));
            }
        }
    }

    async fn refuse(&mut self, channel: Option<String>, error: ApiError) -> Result<(), End> {
        let problem = Box::new(error.problem(&self.reader.request_id));
        self.say(&FromServer::<()>::Err { channel, problem }).await
    }

    async fn say(&mut self, message: &FromServer<()>) -> Result<(), End> {
        let text = serde_json::to_string(message).map_err(|_| End::Gone)?;
        self.send(text.into()).await
    }

    async fn send(&mut self, text: Utf8Bytes) -> Result<(), End> {
        self.reader.shared.streams.hub.figures.frames.inc();
        self.message(Message::Text(text)).await
    }

    /// Sends one frame and waits for the client to accept it. Meanwhile, new changes stay in the log.
    async fn message(&mut self, message: Message) -> Result<(), End> {
        match timeout(STALL_MAX, self.socket.send(message)).await {
            Ok(sent) => sent.map_err(|_| End::Gone),
            Err(_) => Err(End::Bye(ByeReason::SlowConsumer)),
        }
    }

    async fn bye(&mut self, reason: ByeReason) {
        // Add jitter, because a server that shuts down disconnects thousands of clients at once.
        let mut dice = [0u8; 2];
        self.reader.shared.deps.store.env.entropy.fill(&mut dice);
        let retry_ms = 500 + u64::from(u16::from_le_bytes(dice)) % 2500;
        if self.say(&FromServer::<()>::Bye { reason, retry_ms }).await.is_ok() {
            let _ = self.socket.send(Message::Close(None)).await;
        }
    }

    async fn end(mut self) {
        for held in &self.subscriptions {
            self.reader.shared.streams.hub.unsubscribe(&held.feed, self.id);
        }
        self.tell_acked().await;
    }
}

/// The reason a subscription was not created.
enum Refused {
    Because(ApiError),
    End(End),
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Refused::Because(error)
    }
}

impl From<End> for Refused {
    fn from(end: End) -> Self {
        Refused::End(end)
    }
}

/// Sleeps until `due`, or forever if it is `None`.
async fn until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// Receives the next log frame, or waits forever if there has been no log subscription.
async fn output(output: &mut Option<(mpsc::Sender<Utf8Bytes>, mpsc::Receiver<Utf8Bytes>)>) -> Option<Utf8Bytes> {
    match output {
        Some((_, pieces)) => pieces.recv().await,
        None => std::future::pending().await,
    }
}
