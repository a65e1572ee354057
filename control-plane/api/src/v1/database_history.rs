//! The handler that lists a database's destructive transactions, by having its node scan the archived WAL.

use axum::response::Response;
use optimus_api_types::v1::{DatabaseHistory, UnreadCause, UnreadRange};
use optimus_common::backup::{
    BackupOperation, BackupTaskOutput, TRANSACTIONS_MAX, Timeline, TimelineQuery,
};
use optimus_common::spec::database::Engine;
use optimus_common::{Span, Timestamp, WorkloadKey};
use optimus_core::backups::planner::{TimelineRead, plan_timeline_read};
use optimus_core::state::State;
use optimus_core::{backups, databases};
use optimus_insight::view;

use super::backups::call_agent_on;
use super::reads;
use crate::problem::ApiError;
use crate::request::context::Ctx;

const DEFAULT_RANGE: Span = Span::secs(24 * 3600);
const DEFAULT_LIMIT: usize = 20;
/// Time for all scans of a request. It leaves a margin within the request's own limit.
const SCAN_TIME: Span = Span::secs(70);
/// Maximum number of backups from which a request reads. It needs another after each gap.
const READS_MAX: usize = 10;

reads! {
    DatabaseHistoryQuery {
        /// Start of the range. The default is a day before its end.
        pub since: Option<Timestamp>,
        /// End of the range. The default is the present.
        pub until: Option<Timestamp>,
        /// Only changes of this table, such as `orders` or `billing.invoices`.
        pub table: Option<String>,
        /// Number of transactions to list for their row counts: 20 by default, at most 200.
        pub limit: Option<usize>,
    }
}

/// The result of reading the WAL from one backup.
struct Scanned {
    timeline: Timeline,
    /// The time from which the rest of the read's range is unknown, and the reason.
    interruption: Option<(Timestamp, UnreadCause)>,
}

/// List the transactions of a managed PostgreSQL that deleted or updated the most rows, and those with a `TRUNCATE` or a
/// `DROP`. The archived WAL is scanned for each request, which can take 70 seconds. No row's content is returned.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/databases/{workload}/history", tag = "databases",
    operation_id = "get_database_history", params(DatabaseHistoryQuery), responses((status = 200, body = DatabaseHistory)))]
pub(crate) async fn get_database_history(ctx: Ctx) -> Result<Response, ApiError> {
    let query: DatabaseHistoryQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    check_source(&ctx, &state, &key)?;
    let now = ctx.store().env.clock.now();
    let until = query.until.map_or(now, |until| until.min(now));
    let since = query.since.unwrap_or(until - DEFAULT_RANGE);
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT);
    if since >= until || !(1..=TRANSACTIONS_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!(
            "query: since must be before until and the present, and limit from 1 to {TRANSACTIONS_MAX}"
        )));
    }
    // Nothing happened before the database existed, unless it was restored from another cluster's backups.
    let is_own = state
        .backups
        .get(&key)
        .is_none_or(|row| row.attached.is_none());
    let created_at = state
        .workload(&key)
        .filter(|_| is_own)
        .map(|row| row.created_at);
    let mut from = since.max(created_at.unwrap_or_default());
    let (mut all, mut unread) = (Timeline::default(), vec![]);
    let mut skip = |from, until, cause: UnreadCause| {
        let message = cause.message().to_owned();
        unread.extend((from < until).then_some(UnreadRange {
            from,
            until,
            cause,
            message,
        }));
    };
    let (mut tried, mut cause, mut failure) = (None, UnreadCause::NoBackup, None);
    for _ in 0..READS_MAX {
        let Some(read) =
            plan_timeline_read(&state, &key, (from, until), tried).filter(|_| from < until)
        else {
            break;
        };
        tried = Some(read.point.at);
        skip(from, read.point.at, cause);
        from = from.max(read.point.at);
        let time_limit = (now + SCAN_TIME).since(ctx.store().env.clock.now());
        let query = TimelineQuery {
            since,
            table: query.table.clone(),
            limit,
            time_limit,
        };
        let Scanned {
            timeline,
            interruption,
        } = match scan(&ctx, &state, &key, &read, query).await {
            Ok(scanned) => scanned,
            Err(error) => {
                failure.get_or_insert(error);
                cause = UnreadCause::Failed;
                continue;
            }
        };
        all.transactions.extend(timeline.transactions);
        all.omitted_removals += timeline.omitted_removals;
        all.is_incomplete |= timeline.is_incomplete;
        let (end, next_cause) = interruption.unwrap_or((read.until, UnreadCause::Gap));
        from = from.max(end);
        cause = next_cause;
        if cause == UnreadCause::TimeLimit {
            break;
        }
    }
    skip(from, until, cause);
    if let Some(error) = failure.filter(|_| all.transactions.is_empty()) {
        return Err(error);
    }
    all.trim(limit);
    let history = DatabaseHistory {
        since,
        until,
        items: view::database_transactions(&state, &key, all.transactions),
        unread,
        omitted: all.omitted_removals,
        incomplete: all.is_incomplete,
    };
    ctx.json(state.index, &history)
}

fn check_source(ctx: &Ctx, state: &State, key: &WorkloadKey) -> Result<(), ApiError> {
    let engine = super::databases::find(ctx, state, key)?.engine;
    if engine != Engine::Postgres {
        return Err(ApiError::conflict(format!(
            "{key} runs {engine}, and only PostgreSQL has a history of transactions"
        )));
    }
    let points = state.backups.get(key).map(|row| row.points.as_slice());
    match points.unwrap_or_default().iter().any(|point| point.continuous) {
        true => Ok(()),
        false => Err(ApiError::conflict(format!("{key} has no backup with archived WAL yet"))
            .hint(format!("make sure that `backup.continuous` is not turned off, and run `optimus backup run {key}`"))),
    }
}

async fn scan(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    read: &TimelineRead<'_>,
    query: TimelineQuery,
) -> Result<Scanned, ApiError> {
    let point = read.point;
    let node = backups::node_for_replay_preview(state, key, point).map_err(ApiError::conflict)?;
    let operation = BackupOperation::Restore {
        snapshot: point.snapshot.clone(),
        paths: vec![],
        volumes: point.volumes.clone(),
        directories: vec![],
        in_place: false,
        dry_run: true,
        until: Some(read.until),
        load: None,
        into: None,
    };
    let call = call_agent_on(ctx, state, key, point, node, operation, |call| {
        call.timeline = Some(query.into())
    });
    let found = match call.await? {
        BackupTaskOutput::Restored(summary) => summary.replay_end.zip(summary.timeline),
        _ => None,
    };
    let (reached, timeline) =
        found.ok_or_else(|| ApiError::internal("the agent returned no transactions"))?;
    let last = reached.last.unwrap_or(point.at);
    // Only the database's own node knows whether the archive has its newest changes.
    let is_confirmed = reached.next.is_some() || databases::volume_node(state, key) == Some(node);
    let interruption = match reached.missing {
        _ if timeline.timed_out => Some((last, UnreadCause::TimeLimit)),
        Some(_) => Some((last, UnreadCause::Gap)),
        None if !is_confirmed => Some((last, UnreadCause::NotArchived)),
        None => reached
            .pending
            .map(|at| (at.max(last), UnreadCause::NotArchived)),
    };
    Ok(Scanned {
        timeline: *timeline,
        interruption,
    })
}
