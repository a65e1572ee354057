//! Streams the merged logs of a workload's replicas.

mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use optimus_common::api::v1::LogRecord;
use optimus_common::log_pattern::pattern;
use optimus_common::protocol::{LogChunk, LogLine, LogRequest};
use optimus_common::{AllocId, Span, Timestamp, WorkloadKey};
use optimus_control_plane::agent_calls::{AgentCallError, AgentCalls};
use optimus_control_plane::store::Store;
use optimus_core::state::{Alloc, State};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::merge::{LogMerger, MergeEvent};
use super::{allocations, reads, workloads};
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::ndjson::{self, HEARTBEAT_INTERVAL, NdjsonWriter};

/// Maximum number of replicas in one response. If there are more, ended replicas are left out.
pub const REPLICAS_MAX: usize = 256;
/// Maximum number of replicas tracked while following. At the limit, replicas that have left the state are evicted.
const TRACKED_MAX: usize = 4 * REPLICAS_MAX;
/// Maximum number of lines requested per replica.
pub const TAIL_MAX: u32 = 1_000_000;
/// Time limit for a node to start its response.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a silent replica delays the other replicas' lines to keep them in order.
const MERGE_DELAY: Duration = Duration::from_secs(5);
const MERGE_DELAY_FOLLOWING: Duration = Duration::from_millis(200);
/// Delay before reopening the broken stream of a running replica.
const REOPEN_DELAY: Duration = Duration::from_secs(2);
/// Interval between checks of the replicas while following, in addition to a check at every state change.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Stream name of the server's own notices, such as that a replica's node is not responding.
const NOTICE_STREAM: &str = "optimus";

reads! {
    LogsQuery {
        /// Keep streaming new lines, including those of replicas that start later.
        #[serde(default)]
        pub follow: bool,
        /// Return only this many lines from the end of each replica's log.
        pub tail: Option<u32>,
        /// Return only lines since this time: an RFC 3339 timestamp or a relative duration (`10m`).
        pub since: Option<String>,
        /// Return only lines that match this regular expression; `tail` counts matching lines. The search runs on the
        /// nodes.
        pub grep: Option<String>,
        /// Return only this replica's logs: a name (`web-0`), slot number or id.
        pub replica: Option<String>,
        /// The older name of `replica`. Set only one of the two.
        pub copy: Option<String>,
    }
}

/// The validated log query, applied to each replica.
#[derive(Clone)]
struct LogSelection {
    key: WorkloadKey,
    replica: Option<String>,
    since: Option<Timestamp>,
    tail: Option<u32>,
    follow: bool,
    grep: Option<String>,
}

/// Stream a workload's logs as NDJSON, merged in time order. Replicas that have ended are included.
///
/// With `follow`, a blank line is sent after every 10 s of silence. A record whose `stream` is `optimus` comes from the
/// server and explains which replica's logs are missing and why.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/logs", tag = "workloads",
    operation_id = "workload_logs", params(LogsQuery),
    responses((status = 200, body = LogRecord, content_type = "application/x-ndjson")))]
pub(crate) async fn workload_logs(ctx: Ctx) -> Result<Response, ApiError> {
    let query: LogsQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    if query.replica.is_some() && query.copy.is_some() {
        return Err(ApiError::bad_request("query: `replica` is set twice: `copy` is its older name"));
    }
    if query.tail.is_some_and(|tail| tail > TAIL_MAX) {
        return Err(ApiError::bad_request(format!("query: tail must be at most {TAIL_MAX}")));
    }
    let since = query.since.as_deref().map(|text| parse_since(text, ctx.store().env.clock.now())).transpose()?;
    if let Some(Err(error)) = query.grep.as_deref().map(pattern) {
        return Err(ApiError::bad_request(format!("query: grep: {error}")));
    }
    let state = ctx.read(query.fresh()).await?;
    let selection =
        LogSelection { key, replica: query.replica.or(query.copy), since, tail: query.tail, follow: query.follow, grep: query.grep };
    workloads::find_workload(&state, &selection.key)?;
    let (replicas, left_out) = selection.initial_replicas(&state);
    if replicas.len() > REPLICAS_MAX {
        let detail = format!("the workload has {} replicas; logs can be read from at most {REPLICAS_MAX} at once", replicas.len());
        return Err(ApiError::bad_request(detail).hint("select one replica with the `replica` parameter"));
    }
    if replicas.is_empty() && !selection.follow {
        return Err(ApiError::not_found(match &selection.replica {
            Some(name) => format!("workload {} has no replica `{}`", selection.key, name.chars().take(80).collect::<String>()),
            None => format!("workload {} has no replicas yet", selection.key),
        }));
    }
    let permit = ctx.begin_wait()?;
    let agents = ctx.shared.deps.agents.clone();
    let opened = open_all(&*agents, &selection, &replicas).await;
    // If no replica's logs can be read, an error is clearer than an empty stream.
    if !selection.follow
        && opened.iter().all(|(_, result)| result.is_err())
        && let Some((alloc, Err(error))) = opened.first()
    {
        let mut api_error = ApiError::from(error.clone());
        api_error.detail = format!("failed to read the logs of {}: {error}", alloc.name());
        return Err(api_error);
    }
    let store = ctx.store().clone();
    Ok(ndjson::respond(&ctx, state.index, permit, move |lines| stream_logs(lines, store, agents, selection, opened, left_out)))
}

/// Follows a workload's logs as one channel of a multiplexed stream. Returns when `lines` is closed.
pub(super) async fn follow(lines: NdjsonWriter, store: Store, agents: Arc<dyn AgentCalls>, key: WorkloadKey, tail: Option<u32>) {
    let selection = LogSelection { key, replica: None, since: None, tail, follow: true, grep: None };
    let (mut replicas, left_out) = selection.initial_replicas(&store.state());
    replicas.truncate(REPLICAS_MAX);
    let opened = open_all(&*agents, &selection, &replicas).await;
    stream_logs(lines, store, agents, selection, opened, left_out).await;
}

fn parse_since(text: &str, now: Timestamp) -> Result<Timestamp, ApiError> {
    if let Ok(span) = text.parse::<Span>() {
        return Ok(now - span);
    }
    // A `+` in a query string decodes to a space. Restore it for the time zone offset.
    let at: Result<jiff::Timestamp, _> = text.replace(' ', "+").parse();
    let millis = at.ok().map(|at| at.as_millisecond().max(0) as u64);
    millis
        .map(Timestamp)
        .ok_or_else(|| ApiError::bad_request("query: since must be a timestamp (`2026-01-02T03:04:05Z`) or a duration (`10m`)"))
}

impl LogSelection {
    fn matching_replicas(&self, state: &State) -> Vec<Arc<Alloc>> {
        let mut replicas = allocations::for_workload(state, &self.key);
        replicas.retain(|alloc| match self.replica.as_deref() {
            None => true,
            Some(selector) => selector == alloc.name() || selector == alloc.index.to_string() || selector == alloc.id.to_string(),
        });
        replicas
    }

    /// Returns the replicas to read initially, and the ids of those permanently left out because of the limit.
    fn initial_replicas(&self, state: &State) -> (Vec<Arc<Alloc>>, BTreeSet<AllocId>) {
        let mut replicas = self.matching_replicas(state);
        let left_out = excess_replicas(replicas.iter().map(|alloc| (alloc.id, alloc.has_ended())));
        replicas.retain(|alloc| !left_out.contains(&alloc.id));
        (replicas, left_out)
    }

    fn request(&self, alloc: AllocId) -> LogRequest {
        LogRequest { alloc, since: self.since, tail: self.tail, follow: self.follow, grep: self.grep.clone() }
    }
}

/// Takes `(id, has_ended)` pairs and returns the oldest ended replicas in excess of [`REPLICAS_MAX`].
fn excess_replicas(replicas: impl ExactSizeIterator<Item = (AllocId, bool)>) -> BTreeSet<AllocId> {
    let excess = replicas.len().saturating_sub(REPLICAS_MAX);
    let mut ended: Vec<AllocId> = replicas.filter(|(_, ended)| *ended).map(|(id, _)| id).collect();
    ended.sort_unstable(); // ids increase over time
    ended.into_iter().take(excess).collect()
}

/// At the limit, evicts replicas that have left the state. They produce no more logs, and new replicas need the space.
fn evict_removed(tracked: &mut BTreeMap<AllocId, String>, exists: impl Fn(&AllocId) -> bool) {
    if tracked.len() >= TRACKED_MAX {
        tracked.retain(|id, _| exists(id));
    }
}

type OpenResult = Result<mpsc::Receiver<LogChunk>, AgentCallError>;

async fn open(agents: &dyn AgentCalls, alloc: Arc<Alloc>, request: LogRequest) -> (Arc<Alloc>, OpenResult) {
    let result = tokio::time::timeout(OPEN_TIMEOUT, agents.logs(alloc.node, request)).await;
    (alloc, result.unwrap_or(Err(AgentCallError::TimedOut)))
}

async fn open_all(agents: &dyn AgentCalls, selection: &LogSelection, replicas: &[Arc<Alloc>]) -> Vec<(Arc<Alloc>, OpenResult)> {
    let opening: FuturesUnordered<_> = replicas.iter().map(|alloc| open(agents, alloc.clone(), selection.request(alloc.id))).collect();
    let mut opened: Vec<_> = opening.collect().await;
    opened.sort_by_key(|(alloc, _)| (alloc.index, alloc.id));
    opened
}

/// A replica that should be followed but currently has no open stream.
struct PendingReplica {
    alloc: Arc<Alloc>,
    position: Option<(Timestamp, u32)>,
    retry_at: Instant,
    /// Whether a notice about the missing logs has been sent.
    notified: bool,
}

async fn stream_logs(
    lines: NdjsonWriter,
    store: Store,
    agents: Arc<dyn AgentCalls>,
    selection: LogSelection,
    opened: Vec<(Arc<Alloc>, OpenResult)>,
    left_out: BTreeSet<AllocId>,
) {
    let mut merge = LogMerger::new(if selection.follow { MERGE_DELAY_FOLLOWING } else { MERGE_DELAY });
    // Names of the replicas seen so far.
    let mut names: BTreeMap<AllocId, String> = BTreeMap::new();
    let mut closed: Vec<PendingReplica> = Vec::new();
    for (alloc, result) in opened {
        names.insert(alloc.id, alloc.name());
        match result {
            Ok(receiver) => merge.add(alloc.id, receiver, None),
            // The replica ended long ago, and its node has deleted the logs.
            Err(AgentCallError::Refused(_)) if alloc.has_ended() => {}
            Err(error) => {
                if !lines.send([&unavailable_notice(&store, &alloc, &error)]).await {
                    return;
                }
                closed.push(PendingReplica { alloc, position: None, retry_at: Instant::now() + REOPEN_DELAY, notified: true });
            }
        }
    }
    let mut applied = store.applied();
    applied.mark_changed(); // replicas may have started while the streams were being opened
    let mut last_sent = Instant::now();
    let mut poll_at = Instant::now() + POLL_INTERVAL;
    while selection.follow || !merge.is_empty() {
        let next = tokio::select! {
            biased;
            () = lines.ended() => return,
            next = merge.next(), if !merge.is_empty() => Some(next),
            () = tokio::time::sleep_until((last_sent + HEARTBEAT_INTERVAL).min(poll_at)), if selection.follow => None,
            changed = applied.changed(), if selection.follow => {
                if changed.is_err() {
                    return;
                }
                None
            }
        };
        match next {
            Some(MergeEvent::Lines(batch)) => {
                let records: Vec<LogRecord> = batch.into_iter().map(|(id, line)| record(&names, id, line)).collect();
                if !lines.send(&records).await {
                    return;
                }
                last_sent = Instant::now();
                continue;
            }
            Some(MergeEvent::Ended(source)) => {
                let state = store.state();
                if let Some(alloc) = state.allocs.get(&source.key).filter(|alloc| selection.follow && !alloc.has_ended()) {
                    let reopen_at = Instant::now() + REOPEN_DELAY;
                    closed.push(PendingReplica { alloc: alloc.clone(), position: source.position, retry_at: reopen_at, notified: false });
                    poll_at = poll_at.min(reopen_at);
                }
                continue;
            }
            Some(MergeEvent::Empty) | None => {}
        }
        if Instant::now() >= last_sent + HEARTBEAT_INTERVAL {
            if !lines.heartbeat().await {
                return;
            }
            last_sent = Instant::now();
        }
        if !selection.follow {
            continue;
        }
        // Check the whole state for new replicas, streams to reopen, and whether more logs can still arrive.
        let state = store.state();
        if !state.workloads.contains_key(&selection.key) && merge.is_empty() {
            return;
        }
        let now = Instant::now();
        evict_removed(&mut names, |id| state.allocs.contains_key(id));
        for alloc in selection.matching_replicas(&state) {
            if names.len() < TRACKED_MAX && !names.contains_key(&alloc.id) && !left_out.contains(&alloc.id) {
                names.insert(alloc.id, alloc.name());
                closed.push(PendingReplica { alloc, position: None, retry_at: now, notified: false });
            }
        }
        let mut still_pending = Vec::new();
        for mut pending in std::mem::take(&mut closed) {
            if pending.retry_at > now || merge.len() >= REPLICAS_MAX {
                still_pending.push(pending);
                continue;
            }
            if !state.allocs.contains_key(&pending.alloc.id) {
                continue;
            }
            let mut request = selection.request(pending.alloc.id);
            // Resume a broken stream where it stopped. Read a new replica from the start.
            request.tail = None;
            request.since = pending.position.map(|(at, _)| at).or(selection.since);
            let (alloc, result) = open(&*agents, pending.alloc, request).await;
            match result {
                Ok(receiver) => merge.add(alloc.id, receiver, pending.position),
                Err(error) => {
                    if !pending.notified && !lines.send([&unavailable_notice(&store, &alloc, &error)]).await {
                        return;
                    }
                    pending.alloc = alloc;
                    pending.notified = true;
                    pending.retry_at = Instant::now() + REOPEN_DELAY;
                    still_pending.push(pending);
                }
            }
        }
        closed = still_pending;
        let next_try = closed.iter().map(|pending| pending.retry_at).min();
        poll_at = next_try.unwrap_or(now + POLL_INTERVAL).min(now + POLL_INTERVAL).max(now + Duration::from_millis(50));
    }
}

fn record(names: &BTreeMap<AllocId, String>, id: AllocId, line: LogLine) -> LogRecord {
    LogRecord {
        at: line.at,
        copy: names.get(&id).cloned().unwrap_or_else(|| id.to_string()),
        stream: if line.stderr { "stderr" } else { "stdout" }.into(),
        text: line.text,
    }
}

fn unavailable_notice(store: &Store, alloc: &Alloc, error: &AgentCallError) -> LogRecord {
    LogRecord { at: store.env.clock.now(), copy: alloc.name(), stream: NOTICE_STREAM.into(), text: format!("logs not available: {error}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: usize) -> AllocId {
        AllocId(uuid::Uuid::from_u128(n as u128))
    }

    #[test]
    fn running_replicas_are_never_left_out() {
        // Each slot keeps two records of ended replicas, so 100 replicas have 300 records after two deployments.
        let oldest: BTreeSet<AllocId> = (0..300 - REPLICAS_MAX).map(id).collect();
        assert_eq!(excess_replicas((0..300).map(|n| (id(n), n < 200))), oldest);
        assert!(excess_replicas((0..REPLICAS_MAX).map(|n| (id(n), true))).is_empty(), "no replica is left out within the limit");
        assert!(excess_replicas((0..300).map(|n| (id(n), false))).is_empty(), "running replicas are never left out");
    }

    #[test]
    fn long_follow_still_tracks_new_replicas() {
        let mut tracked: BTreeMap<_, _> = (0..TRACKED_MAX).map(|n| (id(n), String::new())).collect();
        evict_removed(&mut tracked, |replica| *replica >= id(1000));
        assert_eq!(tracked.len(), TRACKED_MAX - 1000);
        evict_removed(&mut tracked, |_| false);
        assert_eq!(tracked.len(), TRACKED_MAX - 1000, "nothing is evicted below the limit");
    }

    #[test]
    fn since_accepts_a_timestamp_or_a_duration() {
        let now = Timestamp(1_000_000_000_000);
        assert!(matches!(parse_since("10m", now), Ok(at) if at == now - Span::secs(600)));
        assert!(matches!(parse_since("1970-01-01T00:00:05Z", now), Ok(Timestamp(5000))));
        assert!(matches!(parse_since("1970-01-01T01:00:05 01:00", now), Ok(Timestamp(5000))));
        assert!(matches!(parse_since("1960-01-01T00:00:05Z", now), Ok(Timestamp(0))));
        for bad in ["", "yesterday", "-5m", "99999-01-01T00:00:00Z"] {
            assert!(parse_since(bad, now).is_err(), "{bad}");
        }
    }
}
