//! Counts the lines that a query selects over time, and the requests by route, client and user agent.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use optimus_api_types::v1::{
    LogBucket, LogGap, ReleaseRequests, RequestRoute, RequestSender, RequestStats,
};
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_log_text::routes::{Latency, RouteStats, RouteTable, SenderTable};
use optimus_log_text::{Level, LevelCounter, access};

use crate::gap::{GapReason, describe_gap};
use crate::scan::{Part, Query, Scan, StoredFrame};
use crate::snapshot::Snapshot;

/// Maximum number of routes in an answer.
const ROUTES_MAX: usize = 2000;
/// Maximum number of clients, and of user agents, in an answer.
const SENDERS_MAX: usize = 100;

/// The selected requests in three groupings, each with the busiest first.
#[derive(Debug, Default)]
pub struct RequestSummary {
    pub routes: Vec<RequestRoute>,
    pub clients: Vec<RequestSender>,
    pub agents: Vec<RequestSender>,
}

impl Snapshot {
    /// Returns `count` buckets of `step` from the query's start, and what could not be read.
    pub fn histogram(
        &self,
        query: &Query,
        step: Span,
        count: usize,
    ) -> (Vec<LogBucket>, Vec<LogGap>) {
        let mut buckets = vec![LogBucket::default(); count];
        let index = |at: Timestamp| (at.since(query.since).0 / step.0.max(1)) as usize;
        let mut scan = Scan::new(self, query);
        for part in scan.parts().into_iter().rev() {
            each_frame(&mut scan, query, part, |scan, frame| {
                let header = &frame.header;
                let kind = part.key.kind();
                let unseen = scan.seen.claim(header);
                let is_whole = unseen.iter().map(|range| range.len() as u64).sum::<u64>()
                    == header.length
                    && !query.inspects_text(kind)
                    && scan.covers(part, header)
                    && index(header.first) == index(header.last);
                if is_whole && let Some(bucket) = buckets.get_mut(index(header.first)) {
                    bucket.lines += header.lines;
                    bucket.warnings += header.levels[Level::Warn as usize];
                    bucket.errors += header.count_from(Level::Error);
                    return;
                }
                let has_problems = header.count_from(Level::Warn) > 0;
                let mut levels = LevelCounter::default();
                scan.lines_in(part, frame, &unseen, |line| {
                    if let Some(bucket) = buckets.get_mut(index(line.id.at)) {
                        let level = has_problems
                            .then(|| levels.next(kind, &line.text))
                            .flatten();
                        bucket.lines += 1;
                        bucket.warnings += u64::from(level == Some(Level::Warn));
                        bucket.errors += u64::from(level >= Some(Level::Error));
                    }
                });
            });
        }
        (buckets, scan.gaps)
    }

    /// Summarizes the selected requests, and returns what is missing from them.
    pub fn requests(&self, query: &Query) -> (RequestSummary, Vec<LogGap>) {
        // The notes about requests that were not logged match no filter, so the filter is applied here.
        let unfiltered = Query {
            since: query.since,
            until: query.until,
            deadline: query.deadline,
            ..Query::default()
        };
        let mut scan = Scan::new(self, &unfiltered);
        let mut parts = scan.parts();
        // One table at a time bounds the memory.
        parts.sort_by_key(|part| (part.key, Reverse(part.segment.info.last)));
        let mut routes = Vec::new();
        let mut clients = SenderTable::default();
        let mut agents = SenderTable::default();
        let mut is_cut = false;
        for parts in parts.chunk_by(|a, b| a.key == b.key) {
            let mut table = RouteTable::default();
            let mut unlogged = 0;
            for &part in parts {
                each_frame(&mut scan, query, part, |scan, frame| {
                    scan.lines(part, frame, |line| match access::parse(&line.text) {
                        Some(mut request) if query.matches(part.key.kind(), &line.text) => {
                            // The release numbers of a removed workload mean something else.
                            let is_former = line.id.at < part.view.retention.workload_since;
                            request.release = request.release.filter(|_| !is_former);
                            if query.release.is_none() || !is_former {
                                table.add(&request);
                                clients.add(request.client, &request);
                                agents.add(request.agent.unwrap_or_default(), &request);
                            }
                        }
                        Some(_) => {}
                        None => unlogged += unlogged_requests(&line.text).unwrap_or(0),
                    });
                });
            }
            let workload = &parts[0].key.workload;
            if unlogged > 0 {
                let gap = describe_gap(&GapReason::Unlogged(unlogged), Some(workload), None, None);
                scan.gaps.push(gap);
            }
            routes.extend(join_releases(workload, table.rows()));
            routes.sort_by_key(|route| Reverse(route.total.count));
            is_cut |= routes.len() > ROUTES_MAX;
            routes.truncate(ROUTES_MAX);
        }
        scan.gaps
            .extend(is_cut.then(|| describe_gap(&GapReason::TooMany, None, None, None)));
        let summary = RequestSummary {
            routes,
            clients: senders(clients, str::to_owned),
            agents: senders(agents, access::decode_agent),
        };
        (summary, scan.gaps)
    }
}

fn senders(table: SenderTable, name_of: fn(&str) -> String) -> Vec<RequestSender> {
    let busiest = table.busiest(SENDERS_MAX).into_iter();
    let senders = busiest.map(|(name, stats)| RequestSender {
        name: name_of(&name),
        total: request_stats(
            [stats.count, stats.client_errors, stats.server_errors],
            &stats.latency,
        ),
    });
    senders.collect()
}

/// Visits the frames of a segment, or reports it if the deadline has passed.
fn each_frame<'s>(
    scan: &mut Scan<'s>,
    query: &Query,
    part: Part<'s>,
    mut visit: impl FnMut(&mut Scan<'s>, &StoredFrame<'_>),
) {
    if query.is_overdue() {
        return scan.report(GapReason::Timeout, part);
    }
    scan.read(part, |scan, frames| {
        frames.iter().for_each(|frame| visit(scan, frame))
    });
}

/// Reads the proxy's note `optimus: N more requests were not logged`.
fn unlogged_requests(text: &str) -> Option<u64> {
    text.strip_prefix("optimus: ")?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

fn join_releases(workload: &WorkloadKey, rows: Vec<RouteStats>) -> Vec<RequestRoute> {
    let mut by_route: BTreeMap<(String, String), Vec<RouteStats>> = BTreeMap::new();
    for row in rows {
        by_route
            .entry((row.route.clone(), row.method.clone()))
            .or_default()
            .push(row);
    }
    let routes = by_route.into_iter().map(|((route, method), mut rows)| {
        rows.sort_by_key(|row| row.release);
        let releases = rows.iter().filter_map(|row| {
            Some(ReleaseRequests {
                release: row.release?,
                stats: sum(std::slice::from_ref(row)),
            })
        });
        RequestRoute {
            environment: workload.environment.clone(),
            workload: workload.workload.clone(),
            method,
            route,
            total: sum(&rows),
            releases: releases.collect(),
        }
    });
    routes.collect()
}

fn sum(rows: &[RouteStats]) -> RequestStats {
    let mut latency = Latency::default();
    rows.iter().for_each(|row| latency.merge(&row.latency));
    let total = |count: fn(&RouteStats) -> u64| rows.iter().map(count).sum();
    let counts = [
        total(|row| row.count),
        total(|row| row.client_errors),
        total(|row| row.server_errors),
    ];
    request_stats(counts, &latency)
}

fn request_stats(
    [count, client_errors, server_errors]: [u64; 3],
    latency: &Latency,
) -> RequestStats {
    RequestStats {
        count,
        client_errors,
        server_errors,
        p50_ms: latency.percentile(50.0),
        p95_ms: latency.percentile(95.0),
        p99_ms: latency.percentile(99.0),
        max_ms: latency.max(),
    }
}
