//! Reads the logs of a workload's replicas from their nodes.
//!
//! While following, new replicas are added and broken streams are resumed. A replica that has ended is read to the end
//! of its log and then releases its stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use optimus_api_types::v1::LogRecord;
use optimus_common::log_cursor::LogCursor;
use optimus_common::protocol::{LogChunk, LogLine, LogRequest};
use optimus_common::{AllocId, Timestamp};
use optimus_control_plane::agent_calls::{AgentCallError, AgentCalls};
use optimus_control_plane::store::Store;
use optimus_core::state::Alloc;
use optimus_insight::view;
use optimus_logs::SourceId;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use super::history::History;
use super::merge::{LogMerger, MergeEvent};
use super::{LogSelection, NOTICE_STREAM, OPEN_TIMEOUT, REOPEN_DELAY, REPLICAS_MAX};
use crate::request::ndjson::{HEARTBEAT_INTERVAL, NdjsonWriter};

/// Maximum number of replicas tracked at once. Further replicas are added when others have been read to the end.
const TRACKED_MAX: usize = 4 * REPLICAS_MAX;
/// Interval between checks of the replicas while following.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which an ended replica is still followed, because its last output may reach the log after its status.
const ENDED_GRACE: Duration = Duration::from_secs(2);
/// Minimum interval between the checks that state changes trigger.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(20);

type OpenResult = Result<mpsc::Receiver<LogChunk>, AgentCallError>;

#[derive(Clone, Copy, PartialEq)]
enum StreamState {
    Closed { retry_at: Instant },
    Opening,
    Open,
}

/// One replica's log.
struct ReplicaLog {
    alloc: Arc<Alloc>,
    /// The role of the replica's release in the current deployment.
    role: Option<&'static str>,
    /// The number of the job run.
    run: Option<u64>,
    stream: StreamState,
    /// The position at which the current or next stream starts.
    cursor: LogCursor,
    /// Where the next stream starts if no line has been read yet.
    since: Option<Timestamp>,
    tail: Option<u32>,
    /// Whether the current stream waits for new lines.
    follows: bool,
    /// Time from which the log of an ended replica no longer grows.
    complete_at: Option<Instant>,
    /// Whether a notice about the missing logs has been sent.
    notified: bool,
}

/// The replica logs of one request.
pub(super) struct ReplicaLogs {
    store: Store,
    agents: Arc<dyn AgentCalls>,
    selection: LogSelection,
    began: Timestamp,
    replicas: BTreeMap<AllocId, ReplicaLog>,
    /// Replicas that were left out or have been read to the end. They are forgotten when they leave the state.
    finished: BTreeSet<AllocId>,
    opening: FuturesUnordered<BoxFuture<'static, (AllocId, OpenResult)>>,
    /// Number of the first streams that are still opening. Lines wait for them, so that the history is in order.
    first_opening: usize,
    merge: LogMerger<AllocId>,
    /// Records waiting to be sent.
    records: Vec<LogRecord>,
}

impl ReplicaLogs {
    pub fn new(
        store: Store,
        agents: Arc<dyn AgentCalls>,
        selection: LogSelection,
        replicas: Vec<Arc<Alloc>>,
        left_out: BTreeSet<AllocId>,
    ) -> Self {
        let mut logs = ReplicaLogs {
            began: store.env.clock.now(),
            merge: LogMerger::new(selection.follow),
            store,
            agents,
            selection,
            replicas: BTreeMap::new(),
            finished: left_out,
            opening: FuturesUnordered::new(),
            first_opening: replicas.len(),
            records: Vec::new(),
        };
        let tail = logs.selection.tail;
        for alloc in replicas {
            let complete_at = alloc.has_ended().then(Instant::now);
            logs.track(alloc, tail, complete_at);
        }
        logs.update_roles();
        logs.open_due_streams();
        logs
    }

    /// Waits until the first streams are open. If all of them failed, returns one replica's name and error.
    pub async fn open_all(&mut self) -> Option<(String, AgentCallError)> {
        let mut failure = None;
        while let Some((id, result)) = self.opening.next().await {
            if let (Err(error), Some(log), None) = (&result, self.replicas.get(&id), &failure) {
                failure = Some((log.alloc.name(), error.clone()));
            }
            self.on_opened(id, result);
        }
        failure.filter(|_| self.merge.is_empty())
    }

    /// Returns the logs that are being read from their nodes, or will be.
    pub fn live(&self) -> BTreeSet<SourceId> {
        let logs = self.replicas.values();
        let readable = logs.filter(|log| !matches!(log.stream, StreamState::Closed { .. }));
        readable.map(|log| source(&log.alloc)).collect()
    }

    pub async fn stream(mut self, lines: NdjsonWriter, mut history: History) {
        let follow = self.selection.follow;
        if follow && !history.finish(&lines).await {
            return;
        }
        let mut applied = self.store.applied();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let started = Instant::now();
        let mut last_sent = started;
        let mut last_check = started;
        loop {
            if !self.records.is_empty() {
                if !history.send_with(&lines, &self.records).await {
                    return;
                }
                self.records.clear();
                last_sent = Instant::now();
            } else if follow && last_sent.elapsed() >= HEARTBEAT_INTERVAL {
                if !lines.heartbeat().await {
                    return;
                }
                last_sent = Instant::now();
            }
            if !follow && self.merge.is_empty() {
                history.finish(&lines).await;
                return;
            }
            let may_merge = !self.merge.is_empty()
                && (self.first_opening == 0 || started.elapsed() >= REOPEN_DELAY);
            // Lines come last, so that a busy replica cannot delay the checks.
            let should_check = tokio::select! {
                biased;
                () = lines.ended() => return,
                Some((id, result)) = self.opening.next(), if !self.opening.is_empty() => {
                    self.on_opened(id, result);
                    false
                }
                _ = poll.tick(), if follow => true,
                changed = applied.changed(), if follow && last_check.elapsed() >= CHECK_INTERVAL_MIN => {
                    if changed.is_err() {
                        return;
                    }
                    true
                }
                event = self.merge.next(), if may_merge => {
                    self.on_merged(event);
                    false
                }
            };
            if should_check {
                last_check = Instant::now();
                if !self.check_replicas() {
                    return;
                }
            }
        }
    }

    fn track(&mut self, alloc: Arc<Alloc>, tail: Option<u32>, complete_at: Option<Instant>) {
        let stream = StreamState::Closed {
            retry_at: Instant::now(),
        };
        let since = self.selection.since;
        let run = self
            .store
            .state()
            .run_of_slot(&alloc.key, alloc.index)
            .map(|run| run.number);
        let log = ReplicaLog {
            alloc,
            role: None,
            run,
            stream,
            cursor: LogCursor::default(),
            since,
            tail,
            follows: false,
            complete_at,
            notified: false,
        };
        self.replicas.insert(log.alloc.id, log);
    }

    /// Handles new and ended replicas, and opens the streams that are due. Returns whether more lines can arrive.
    fn check_replicas(&mut self) -> bool {
        let state = self.store.state();
        let now = Instant::now();
        self.finished.retain(|id| state.allocs.contains_key(id));
        for alloc in self.selection.matching_replicas(&state) {
            if self.replicas.len() < TRACKED_MAX
                && !self.replicas.contains_key(&alloc.id)
                && !self.finished.contains(&alloc.id)
            {
                self.track(alloc, None, None);
            }
        }
        for (id, log) in &mut self.replicas {
            if state.allocs.get(id).is_none_or(|alloc| alloc.has_ended()) {
                let complete_at = *log.complete_at.get_or_insert(now + ENDED_GRACE);
                if complete_at <= now && log.follows && log.stream == StreamState::Open {
                    self.merge.close(*id);
                }
            }
        }
        self.update_roles();
        self.open_due_streams();
        state.workloads.contains_key(&self.selection.key) || !self.replicas.is_empty()
    }

    fn update_roles(&mut self) {
        let state = self.store.state();
        let deployment = state
            .workload(&self.selection.key)
            .and_then(|workload| state.newest_deployment(workload))
            .filter(|row| !row.phase.is_final())
            .map(|row| view::deployment(&state, row));
        for log in self.replicas.values_mut() {
            log.role = deployment
                .as_ref()
                .and_then(|deployment| deployment.role_of(log.alloc.release));
        }
    }

    /// Starts opening streams. They open concurrently, so that a node that does not respond delays no other replica.
    fn open_due_streams(&mut self) {
        let now = Instant::now();
        for (&id, log) in &mut self.replicas {
            let is_due = matches!(log.stream, StreamState::Closed { retry_at } if retry_at <= now);
            if !is_due || self.merge.len() + self.opening.len() >= REPLICAS_MAX {
                continue;
            }
            log.stream = StreamState::Opening;
            log.follows = self.selection.follow && log.complete_at.is_none_or(|at| at > now);
            let since = log.cursor.at().or(log.since);
            let request = LogRequest {
                since,
                tail: log.tail,
                follow: log.follows,
                ..self.selection.request(id)
            };
            let agents = Arc::clone(&self.agents);
            let node = log.alloc.node;
            self.opening.push(Box::pin(async move {
                let opened = tokio::time::timeout(OPEN_TIMEOUT, agents.logs(node, request)).await;
                (id, opened.unwrap_or(Err(AgentCallError::TimedOut)))
            }));
        }
    }

    fn on_opened(&mut self, id: AllocId, result: OpenResult) {
        self.first_opening = self.first_opening.saturating_sub(1);
        let Some(log) = self.replicas.get_mut(&id) else {
            return;
        };
        // `tail` applies to the first attempt only. Later streams must return all lines written since, but not the
        // history that `tail` has excluded. An open stream that returns no line despite a tail has no history.
        if log
            .tail
            .take()
            .is_some_and(|tail| tail == 0 || result.is_err())
        {
            log.since = log.since.max(Some(self.began));
        }
        match result {
            Ok(receiver) => {
                log.stream = StreamState::Open;
                log.notified = false;
                self.merge.add(id, receiver, log.cursor.clone());
            }
            // The node has deleted the logs of the ended replica.
            Err(AgentCallError::Refused(_)) if log.complete_at.is_some() => self.finish(id),
            // The node has not received the new replica yet.
            Err(AgentCallError::Refused(_))
                if self.selection.follow && log.alloc.status.is_none() && !log.notified =>
            {
                log.stream = StreamState::Closed {
                    retry_at: Instant::now() + POLL_INTERVAL,
                };
                if let Some(alloc) = self.store.state().allocs.get(&id) {
                    log.alloc = Arc::clone(alloc);
                }
            }
            Err(error) => {
                log.stream = StreamState::Closed {
                    retry_at: Instant::now() + REOPEN_DELAY,
                };
                if !std::mem::replace(&mut log.notified, true) {
                    let text = format!("logs not available: {error}");
                    self.records
                        .push(record(log, self.store.env.clock.now(), NOTICE_STREAM, text));
                }
                if !self.store.state().allocs.contains_key(&id) {
                    self.finish(id);
                }
            }
        }
    }

    fn on_merged(&mut self, event: MergeEvent<AllocId>) {
        match event {
            MergeEvent::Lines(batch) => {
                for (id, LogLine { at, stderr, text }) in batch {
                    let stream = if stderr { "stderr" } else { "stdout" };
                    self.records.extend(
                        self.replicas
                            .get(&id)
                            .map(|log| record(log, at, stream, text)),
                    );
                }
            }
            MergeEvent::Ended(source) => {
                let Some(log) = self.replicas.get_mut(&source.key) else {
                    return;
                };
                // A broken stream ends like a complete one, so a log is complete only once a read adds no line.
                log.cursor = source.cursor;
                if !log.follows && !source.has_new_lines {
                    return self.finish(source.key);
                }
                let delay = if log.complete_at.is_some() {
                    Duration::ZERO
                } else {
                    REOPEN_DELAY
                };
                log.stream = StreamState::Closed {
                    retry_at: Instant::now() + delay,
                };
            }
            MergeEvent::Empty => {}
        }
    }

    fn finish(&mut self, id: AllocId) {
        self.replicas.remove(&id);
        self.finished.insert(id);
    }
}

pub(super) fn source(alloc: &Alloc) -> SourceId {
    SourceId {
        node: alloc.node,
        log: alloc.id,
    }
}

fn record(log: &ReplicaLog, at: Timestamp, stream: &str, text: String) -> LogRecord {
    let alloc = &log.alloc;
    LogRecord {
        at,
        replica: alloc.name(),
        stream: stream.into(),
        text,
        allocation: Some(alloc.id),
        release: Some(alloc.release),
        role: log.role.map(str::to_owned),
        run: log.run,
        fields: BTreeMap::new(),
    }
}
