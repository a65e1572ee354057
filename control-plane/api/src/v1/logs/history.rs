//! Adds the lines that only the history has to a stream of the nodes' own logs.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use optimus_api_types::v1::{LogGap, LogRecord};
use optimus_common::protocol::LogPosition;
use optimus_common::{Name, Timestamp};
use optimus_control_plane::log_history::{Reading, Scope};
use optimus_core::state::{EnvironmentKey, State};
use optimus_logs::{Hit, LineId, Order, Query, SourceId};

use super::{LogSelection, NOTICE_STREAM};
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::ndjson::NdjsonWriter;
use crate::v1::log_history::{SCAN_TIME_MAX, filter};

const PAGE_LINES: usize = 5000;
/// Lines per chunk of the response.
const CHUNK_LINES: usize = 500;

/// Which logs are read from the history.
pub(super) struct Wanted {
    pub is_access: bool,
    /// The logs that are read from their nodes. The history adds only what precedes the nodes' lines.
    pub live: BTreeSet<SourceId>,
    pub only: Option<BTreeSet<SourceId>>,
}

/// The lines of the history that remain to be sent, oldest first. The default has none.
#[derive(Default)]
pub(super) struct History {
    notices: Vec<LogRecord>,
    hits: VecDeque<Hit>,
    more: Option<(Reading, Query, LineId)>,
}

impl History {
    pub async fn open(
        ctx: &Ctx,
        state: &Arc<State>,
        selection: &LogSelection,
        wanted: Wanted,
    ) -> Result<Self, ApiError> {
        let key = &selection.key;
        let scope = Scope {
            environments: vec![EnvironmentKey::for_workload(key)],
            workload: Some(key.workload.clone()),
            output: !wanted.is_access,
            access: wanted.is_access,
            since: selection.since.unwrap_or_default(),
            until: Timestamp(u64::MAX),
        };
        let reading = ctx.shared.deps.logs.read(state, &scope).await;
        let on_node = |source: &SourceId| {
            (
                *source,
                reading.oldest.get(source).copied().unwrap_or_default(),
            )
        };
        let before: std::collections::BTreeMap<SourceId, LogPosition> =
            wanted.live.iter().map(on_node).collect();
        let mut query = Query {
            filter: filter(None, selection.grep.as_deref(), None)?,
            since: scope.since,
            release: selection.release,
            replica: selection.replica.clone(),
            only: wanted.only,
            before: before.clone(),
            deadline: Some(Instant::now() + SCAN_TIME_MAX),
            ..Query::default()
        };
        let tail = selection.tail;
        if tail.is_some() {
            // The lines on a node count towards the tail of their log.
            query
                .before
                .retain(|_, position| *position == LogPosition::default());
        }
        let first = query.clone();
        let scan = reading.scan(move |snapshot| match tail {
            Some(tail) => snapshot.tails(&first, tail as usize),
            None => snapshot.search(&first, Order::Oldest, None, PAGE_LINES),
        });
        let mut page = scan.await;
        page.hits.retain(|hit| {
            (before.get(&hit.id.source)).is_none_or(|limit| hit.id.position < *limit)
        });
        let mut gaps = reading.coverage(&query, page.gaps).gaps;
        // What the history lacks of a node's current lines is read from the node itself.
        let is_all_live = reading
            .unfinished_logs()
            .iter()
            .all(|log| wanted.live.contains(log));
        gaps.retain(|gap| match gap.reason.as_str() {
            "old_agent" => false,
            "behind" | "node_unreachable" => !is_all_live,
            _ => true,
        });
        let now = ctx.store().env.clock.now();
        Ok(History {
            notices: gaps
                .into_iter()
                .map(|gap| notice(&key.workload, gap, now))
                .collect(),
            hits: page.hits.into(),
            more: page.next.map(|cursor| (reading, query, cursor)),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.hits.is_empty() && self.more.is_none()
    }

    pub fn has_notices(&self) -> bool {
        !self.notices.is_empty()
    }

    /// Sends `records`, each after the lines of the history that are not newer. Returns whether the reader is still there.
    pub async fn send_with(&mut self, lines: &NdjsonWriter, records: &[LogRecord]) -> bool {
        let mut start = 0;
        for (index, record) in records.iter().enumerate() {
            let is_due = self
                .hits
                .front()
                .map_or(self.more.is_some(), |hit| hit.id.at <= record.at);
            if is_due && record.stream != NOTICE_STREAM {
                if !lines.send(&records[start..index]).await
                    || !self.send_until(lines, record.at).await
                {
                    return false;
                }
                start = index;
            }
        }
        lines.send(&records[start..]).await
    }

    /// Sends all remaining lines, and then the notices, whose time is the present.
    pub async fn finish(&mut self, lines: &NdjsonWriter) -> bool {
        self.send_until(lines, Timestamp(u64::MAX)).await
            && lines.send(&std::mem::take(&mut self.notices)).await
    }

    async fn send_until(&mut self, lines: &NdjsonWriter, until: Timestamp) -> bool {
        loop {
            while self.hits.is_empty() && self.more.is_some() {
                self.read_page().await;
            }
            let due = self
                .hits
                .iter()
                .take(CHUNK_LINES)
                .take_while(|hit| hit.id.at <= until)
                .count();
            if due == 0 {
                return true;
            }
            let records: Vec<LogRecord> = self.hits.drain(..due).map(record).collect();
            if !lines.send(&records).await {
                return false;
            }
        }
    }

    async fn read_page(&mut self) {
        let Some((reading, mut query, cursor)) = self.more.take() else {
            return;
        };
        query.deadline = Some(Instant::now() + SCAN_TIME_MAX);
        let next = query.clone();
        let page = (reading
            .scan(move |snapshot| snapshot.search(&next, Order::Oldest, Some(cursor), PAGE_LINES)))
        .await;
        for gap in page.gaps {
            if let (Some(workload), Some(at)) = (gap.workload.clone(), gap.to) {
                self.notices.push(notice(&workload, gap, at));
            }
        }
        self.hits = page.hits.into();
        self.more = page.next.map(|cursor| (reading, query, cursor));
    }
}

fn notice(workload: &Name, gap: LogGap, at: Timestamp) -> LogRecord {
    LogRecord {
        at,
        replica: workload.to_string(),
        stream: NOTICE_STREAM.into(),
        text: gap.message,
        allocation: gap.allocation,
        ..LogRecord::default()
    }
}

fn record(hit: Hit) -> LogRecord {
    if hit.stream.is_access {
        return super::access::record(hit.id.at, hit.name, hit.text);
    }
    LogRecord {
        at: hit.id.at,
        replica: hit.name,
        stream: if hit.is_stderr { "stderr" } else { "stdout" }.into(),
        text: hit.text,
        allocation: Some(hit.id.source.log),
        release: hit.release,
        ..LogRecord::default()
    }
}
