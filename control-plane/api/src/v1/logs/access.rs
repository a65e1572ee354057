//! Streams a workload's access log, merged from the ingress nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::v1::LogRecord;
use optimus_common::log_cursor::LogCursor;
use optimus_common::protocol::LogRequest;
use optimus_common::routing::access_log_id;
use optimus_common::{NodeId, Timestamp};
use optimus_control_plane::agent_calls::{AgentCallError, AgentCalls};
use optimus_control_plane::store::Store;
use optimus_core::ingress::is_ingress_node;
use optimus_core::state::{EnvironmentKey, State};
use optimus_log_text::Kind;
use optimus_logs::SourceId;
use tokio::time::{Instant, MissedTickBehavior};

use super::history::{History, Wanted};
use super::merge::{LogMerger, MergeEvent};
use super::{LogSelection, NOTICE_STREAM, OPEN_TIMEOUT, REOPEN_DELAY};
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::lookup::find_node;
use crate::request::ndjson::{self, HEARTBEAT_INTERVAL, NdjsonWriter};

/// Maximum number of nodes read at once. A notice reports how many were left out.
const NODES_MAX: usize = 256;

/// One ingress node's log.
struct NodeLog {
    name: String,
    is_open: bool,
    /// The point from which a broken stream resumes.
    cursor: LogCursor,
    /// Whether a notice about the missing log has been sent.
    notified: bool,
}

/// The access logs of one request.
struct AccessLogs {
    store: Store,
    agents: Arc<dyn AgentCalls>,
    selection: LogSelection,
    only_node: Option<NodeId>,
    nodes: BTreeMap<NodeId, NodeLog>,
    merge: LogMerger<NodeId>,
}

/// Responds with the access log of all ingress nodes that are up, or only of `node`.
pub(super) async fn respond(
    ctx: &Ctx,
    state: &Arc<State>,
    mut selection: LogSelection,
    node: Option<&str>,
) -> Result<Response, ApiError> {
    let requested = selection.clone();
    // A node keeps the log of a deleted service for a day, also if another environment has taken its name.
    let environment = state
        .environments
        .get(&EnvironmentKey::for_workload(&selection.key));
    selection.since = selection.since.max(environment.map(|row| row.created_at));
    let only_node = node
        .map(|node| find_node(state, node))
        .transpose()?
        .map(|node| node.id);
    let began = ctx.store().env.clock.now();
    // A node limits its access logs only by size.
    let age = state
        .workload(&selection.key)
        .and_then(|row| state.release(&row.key, row.release)?.spec.logs.age);
    selection.since = selection.since.max(age.map(|age| began - age));
    let merge = LogMerger::new(selection.follow);
    let store = ctx.store().clone();
    let agents = ctx.shared.deps.agents.clone();
    let mut logs = AccessLogs {
        store,
        agents,
        selection,
        only_node,
        nodes: BTreeMap::new(),
        merge,
    };
    let left_out = logs.track_nodes(state);
    let permit = ctx.begin_wait()?;
    let failures = logs.open_streams().await;
    let history = if requested.searches_history() {
        let source = |node: NodeId| SourceId {
            node,
            log: access_log_id(&requested.key),
        };
        let open = logs.nodes.iter().filter(|(_, log)| log.is_open);
        let wanted = Wanted {
            is_access: true,
            live: open.map(|(id, _)| source(*id)).collect(),
            only: only_node.map(|node| [source(node)].into()),
        };
        History::open(ctx, state, &requested, wanted).await?
    } else {
        History::default()
    };
    if logs.nodes.is_empty() && !logs.selection.follow && history.is_empty() {
        let detail = if only_node.is_some() {
            "the node is down or is not an ingress node"
        } else {
            "no ingress node is up"
        };
        return Err(ApiError::not_found(detail)
            .hint("access logs are stored on the ingress nodes; `optimus nodes` lists the nodes"));
    }
    // If no node's log can be read, an error is clearer than an empty stream.
    if !logs.selection.follow
        && history.is_empty()
        && logs.merge.is_empty()
        && let Some((name, error)) = failures.first()
    {
        let mut api_error = ApiError::from(error.clone());
        api_error.detail = format!("failed to read the access log of node {name}: {error}");
        return Err(api_error);
    }
    let mut notices = logs.unavailable_notices(failures);
    if left_out > 0 {
        let text = format!(
            "{left_out} ingress nodes are left out, because the limit is {NODES_MAX}; select one with the `node` parameter"
        );
        notices.push(logs.notice(NOTICE_STREAM.into(), text));
    }
    // Streams that are opened later must not return the lines that `tail` has excluded.
    if logs.selection.tail.take().is_some() {
        logs.selection.since = logs.selection.since.max(Some(began));
    }
    Ok(ndjson::respond(ctx, state.index, permit, move |lines| {
        logs.stream(lines, notices, history)
    }))
}

pub(super) fn record(at: Timestamp, node: String, text: String) -> LogRecord {
    LogRecord {
        at,
        replica: node,
        stream: "stdout".into(),
        fields: Kind::Access.fields(&text).into_iter().collect(),
        text,
        ..LogRecord::default()
    }
}

impl AccessLogs {
    /// Adds the ingress nodes that are up, and returns how many exceed the limit.
    fn track_nodes(&mut self, state: &State) -> usize {
        self.nodes
            .retain(|id, log| log.is_open || state.nodes.contains_key(id));
        let mut left_out = 0;
        for node in state
            .nodes
            .values()
            .filter(|node| self.only_node.is_none_or(|only| only == node.id))
        {
            if self.nodes.contains_key(&node.id)
                || !node.up
                || node.facts.proxy.is_none()
                || !is_ingress_node(state, node)
            {
                continue;
            }
            if self.nodes.len() < NODES_MAX {
                self.nodes.insert(
                    node.id,
                    NodeLog {
                        name: node.facts.name.clone(),
                        is_open: false,
                        cursor: LogCursor::default(),
                        notified: false,
                    },
                );
            } else {
                left_out += 1;
            }
        }
        left_out
    }

    /// Opens a stream to each tracked node that is up and has none. Returns the failures that were not reported before.
    async fn open_streams(&mut self) -> Vec<(String, AgentCallError)> {
        let state = self.store.state();
        let agents = &*self.agents;
        let selection = &self.selection;
        let mut opening = Vec::new();
        for (&id, log) in &self.nodes {
            if log.is_open || !state.nodes.get(&id).is_some_and(|node| node.up) {
                continue;
            }
            let since = log.cursor.at().or(selection.since);
            let request = LogRequest {
                since,
                ..selection.request(access_log_id(&selection.key))
            };
            opening.push(async move {
                (
                    id,
                    tokio::time::timeout(OPEN_TIMEOUT, agents.logs(id, request)).await,
                )
            });
        }
        let opened = join_all(opening).await;
        let mut failures = Vec::new();
        for (id, result) in opened {
            let Some(log) = self.nodes.get_mut(&id) else {
                continue;
            };
            match result.unwrap_or(Err(AgentCallError::TimedOut)) {
                Ok(receiver) => {
                    log.is_open = true;
                    log.notified = false;
                    self.merge.add(id, receiver, log.cursor.clone());
                }
                Err(_) if log.notified => {}
                Err(error) => {
                    log.notified = true;
                    failures.push((log.name.clone(), error));
                }
            }
        }
        failures
    }

    fn notice(&self, node: String, text: String) -> LogRecord {
        LogRecord {
            at: self.store.env.clock.now(),
            replica: node,
            stream: NOTICE_STREAM.into(),
            text,
            ..LogRecord::default()
        }
    }

    fn unavailable_notices(&self, failures: Vec<(String, AgentCallError)>) -> Vec<LogRecord> {
        failures
            .into_iter()
            .map(|(node, error)| self.notice(node, format!("access log not available: {error}")))
            .collect()
    }

    async fn stream(
        mut self,
        lines: NdjsonWriter,
        mut records: Vec<LogRecord>,
        mut history: History,
    ) {
        let follow = self.selection.follow;
        if follow && !history.finish(&lines).await {
            return;
        }
        let mut last_sent = Instant::now();
        let mut poll = tokio::time::interval_at(last_sent + REOPEN_DELAY, REOPEN_DELAY);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if !records.is_empty() {
                if !history.send_with(&lines, &records).await {
                    return;
                }
                records.clear();
                last_sent = Instant::now();
            }
            if !follow && self.merge.is_empty() {
                history.finish(&lines).await;
                return;
            }
            let next = tokio::select! {
                () = lines.ended() => return,
                next = self.merge.next(), if !self.merge.is_empty() => Some(next),
                _ = poll.tick(), if follow => None,
            };
            match next {
                Some(MergeEvent::Lines(batch)) => {
                    for (id, line) in batch {
                        let copy = self
                            .nodes
                            .get(&id)
                            .map_or_else(|| id.to_string(), |log| log.name.clone());
                        records.push(record(line.at, copy, line.text));
                    }
                }
                Some(MergeEvent::Ended(source)) => {
                    if let Some(log) = self.nodes.get_mut(&source.key) {
                        log.is_open = false;
                        log.cursor = source.cursor;
                    }
                }
                Some(MergeEvent::Empty) => {}
                None => {
                    let state = self.store.state();
                    if !state.workloads.contains_key(&self.selection.key) {
                        return;
                    }
                    if last_sent.elapsed() + REOPEN_DELAY >= HEARTBEAT_INTERVAL {
                        if !lines.heartbeat().await {
                            return;
                        }
                        last_sent = Instant::now();
                    }
                    self.track_nodes(&state);
                    let failures = self.open_streams().await;
                    records = self.unavailable_notices(failures);
                }
            }
        }
    }
}
