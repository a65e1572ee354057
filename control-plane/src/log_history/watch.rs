//! Finds the errors that are new in running releases, and counts the searches of alert rules. Every server does so for
//! its own observations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::observation::{LogFindings, LogSearch, NewError};
use optimus_core::state::{EnvironmentKey, State};
use optimus_insight::alerts::log_searches;
use optimus_log_text::Filter;
use optimus_logs::{ErrorScan, ListRequest, Query};

use super::{LogHistory, Scope};

const INTERVAL: Duration = Duration::from_secs(5);
/// A pass is followed by a pause of this many times its duration, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The time that a pass may spend on errors, and on all searches. A scan for errors continues in the next pass.
const SCAN_TIME_MAX: Duration = Duration::from_secs(10);
/// Counts that are older are no evidence.
const MATCHES_AGE_MAX: Span = Span::secs(60);
/// A scan for errors starts over at this age, which drops what has expired.
const SCAN_AGE_MAX: Span = Span::secs(6 * 3600);
/// A new error is no longer reported when it has not occurred for this long.
const NOTICE_AGE_MAX: Span = Span::secs(24 * 3600);
/// Maximum number of workloads whose errors are watched, and of new errors of each.
const WATCHED_MAX: usize = 200;
const NEW_ERRORS_MAX: usize = 20;

/// The errors of one workload.
struct Watched {
    scan: ErrorScan,
    began_at: Timestamp,
    /// The creation of the workload, and the index of its environment's last purge. A change makes the scan obsolete.
    basis: (Timestamp, u64),
}

impl LogHistory {
    /// Returns the results of the last pass.
    pub fn findings(&self) -> LogFindings {
        let (at, mut findings) = self.findings.lock().clone();
        if self.now().since(at) > MATCHES_AGE_MAX {
            findings.matches.clear();
        }
        findings
    }
}

pub(super) async fn run(history: &Arc<LogHistory>) {
    let mut watched = BTreeMap::new();
    loop {
        let started = Instant::now();
        let state = history.cluster.state();
        let new_errors = find_new_errors(history, &state, &mut watched).await;
        let at = history.now();
        let deadline = Instant::now() + SCAN_TIME_MAX;
        let mut matches = BTreeMap::new();
        for search in log_searches(&state) {
            if let Some(count) = count(history, &state, &search, deadline).await {
                matches.insert(search, count);
            }
        }
        let traffic =
            super::traffic::summarize(history, &state, Instant::now() + SCAN_TIME_MAX).await;
        *history.findings.lock() = (
            at,
            LogFindings {
                new_errors,
                matches,
                traffic,
            },
        );
        tokio::time::sleep((PAUSE_FACTOR * started.elapsed()).clamp(INTERVAL, PAUSE_MAX)).await;
    }
}

/// Returns `None` if some of the range could not be read and nothing was found, or the query is invalid.
async fn count(
    history: &Arc<LogHistory>,
    state: &Arc<State>,
    search: &LogSearch,
    deadline: Instant,
) -> Option<u64> {
    let until = history.now();
    let query = Query {
        filter: Filter::parse(&search.query).ok()?,
        since: until - search.window,
        until,
        deadline: Some(deadline),
        ..Query::default()
    };
    let scope = Scope {
        environments: vec![EnvironmentKey::for_workload(&search.workload)],
        workload: Some(search.workload.workload.clone()),
        output: true,
        access: true,
        since: query.since,
        until,
    };
    let draft = history
        .list_everywhere(state, scope.list_request(state))
        .await;
    // A server that stores nothing, such as on a full disk, would report zero matches for ever.
    let is_blind = !draft.gaps.iter().all(|gap| !query.concerns(gap))
        || !history.blocking(super::upkeep::has_space).await;
    let window = search.window;
    let (buckets, unread) = history
        .scan(move || draft.snapshot.histogram(&query, window, 1))
        .await;
    let lines = buckets.first()?.lines;
    (lines > 0 || (unread.is_empty() && !is_blind)).then_some(lines)
}

async fn find_new_errors(
    history: &Arc<LogHistory>,
    state: &Arc<State>,
    watched: &mut BTreeMap<WorkloadKey, Watched>,
) -> BTreeMap<WorkloadKey, Vec<NewError>> {
    let now = history.now();
    let rows = state.workloads.values().filter(|row| row.release > 1);
    let releases: BTreeMap<WorkloadKey, RangeInclusive<u64>> = rows
        .filter_map(|row| Some((row.key.clone(), history.running_releases(state, &row.key)?)))
        .collect();
    watched.retain(|key, entry| {
        releases.contains_key(key)
            && entry.basis == basis(state, key)
            && now.since(entry.began_at) < SCAN_AGE_MAX
    });
    if releases.is_empty() {
        return BTreeMap::new();
    }
    let environments: BTreeSet<EnvironmentKey> =
        releases.keys().map(EnvironmentKey::for_workload).collect();
    let scope = Scope {
        environments: environments.into_iter().collect(),
        workload: None,
        output: true,
        access: false,
        since: Timestamp(0),
        until: Timestamp(u64::MAX),
    };
    let request = ListRequest {
        only_suspects: true,
        ..scope.list_request(state)
    };
    let snapshot = history.list_everywhere(state, request).await.snapshot;
    for key in snapshot.keys().map(|stream| &stream.workload) {
        if watched.len() < WATCHED_MAX && releases.contains_key(key) {
            watched.entry(key.clone()).or_insert_with(|| Watched {
                scan: ErrorScan::new(Timestamp(0)..Timestamp(u64::MAX), None),
                began_at: now,
                basis: basis(state, key),
            });
        }
    }
    let mut scans = std::mem::take(watched);
    let work = move || {
        let query = Query {
            deadline: Some(Instant::now() + SCAN_TIME_MAX),
            ..Query::default()
        };
        let mut found = BTreeMap::new();
        for (key, entry) in &mut scans {
            entry.scan.advance(&snapshot, Some(key), &query);
            if query
                .deadline
                .is_none_or(|deadline| Instant::now() < deadline)
            {
                entry.scan.finish_traces(now);
            }
            let Some(running) = releases.get(key) else {
                continue;
            };
            let errors = new_errors(&entry.scan, running, now);
            found.extend((!errors.is_empty()).then(|| (key.clone(), errors)));
        }
        (scans, found)
    };
    let (scans, found) = history.scan(work).await;
    *watched = scans;
    found
}

fn basis(state: &State, key: &WorkloadKey) -> (Timestamp, u64) {
    let environment = state.environments.get(&EnvironmentKey::for_workload(key));
    environment.map_or_else(Default::default, |row| {
        (
            state
                .workload(key)
                .map_or(row.created_at, |workload| workload.created_at),
            row.log_purges.last().map_or(0, |purge| purge.index),
        )
    })
}

fn new_errors(scan: &ErrorScan, releases: &RangeInclusive<u64>, now: Timestamp) -> Vec<NewError> {
    let groups = scan.groups().into_iter();
    let new = groups.filter(|group| {
        releases.contains(&group.first_release)
            && group.last_release == *releases.end()
            && now.since(group.last_at) < NOTICE_AGE_MAX
    });
    let errors = new.take(NEW_ERRORS_MAX).map(|group| NewError {
        id: group.id.clone(),
        release: group.last_release,
        summary: format!("{}: {}", group.kind.reveal(), group.message.reveal()).into(),
        count: group.count,
        first_at: group.first_at,
        last_at: group.last_at,
    });
    errors.collect()
}
