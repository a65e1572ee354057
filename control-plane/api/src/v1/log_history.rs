//! Searches, summarizes and purges the log history of a project.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::response::Response;
use optimus_api_types::v1::{
    ErrorGroups, LogHistogram, LogPage, PurgeLogsRequest, PurgedLogs, RequestRoutes,
};
use optimus_common::{Name, Span, Timestamp};
use optimus_control_plane::log_history::{Reading, Scope as LogScope};
use optimus_core::state::{Command, EnvironmentKey, State};
use optimus_log_text::{Filter, Level};
use optimus_logs::{ErrorScan, Hit, LineId, Order, Query};

use super::environments::{environment_key, environment_scope};
use super::logs::parse_time;
use super::reads;
use crate::auth::Permission;
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 5000;
const CONTEXT_MAX: u32 = 100;
/// Maximum number of matches in a page with context.
const CONTEXT_LIMIT_MAX: u32 = 200;
/// The range that is listed beyond a search's own, for the context of its first and last matches.
const CONTEXT_SPAN: Span = Span::secs(3600);
const BUCKETS_DEFAULT: u32 = 60;
const BUCKETS_MAX: u32 = 500;
const HOUR: Span = Span::secs(3600);
const DAY: Span = Span::secs(24 * 3600);
/// A scan ends this long after its request began, and reports what it has not read.
pub(super) const SCAN_TIME_MAX: Duration = Duration::from_secs(15);

/// Defines a query that has the parameters of a [`Selection`].
macro_rules! selects {
    ($name:ident { $($fields:tt)* }) => {
        reads! { $name {
            /// Only this environment. By default, all in which you have the `logs` permission.
            pub environment: Option<String>,
            /// Only this workload. It may have been removed.
            pub workload: Option<String>,
            /// The start of the range: an RFC 3339 time, or a duration before now (`10m`).
            pub since: Option<String>,
            /// The end of the range, which is excluded, in the same forms.
            pub until: Option<String>,
            /// Only this release.
            pub release: Option<u64>,
            $($fields)*
        } }

        impl $name {
            fn selection(&self, ctx: &Ctx, default_range: Option<Span>) -> Result<Selection, ApiError> {
                let names = (self.environment.as_deref(), self.workload.as_deref());
                let times = (self.since.as_deref(), self.until.as_deref());
                let mut selection = Selection::new(ctx, names, times, default_range)?;
                selection.query.release = self.release;
                Ok(selection)
            }
        }
    };
}

/// Like [`selects`], with the parameters that filter lines.
macro_rules! filters {
    ($name:ident { $($fields:tt)* }) => {
        selects! { $name {
            /// Terms that must all match: `word`, `"a phrase"`, `/regex/`, `-term`, `@field:value`, `@field:>500`,
            /// `@level:warn` and `term OR term`.
            pub q: Option<String>,
            /// A regular expression that must match.
            pub grep: Option<String>,
            /// Only this level and worse: `trace`, `debug`, `info`, `warn`, `error` or `fatal`.
            pub level: Option<String>,
            /// Only this replica: a name (`web-0`), slot number or id.
            pub replica: Option<String>,
            /// `output` (default), `access` or `all`.
            pub source: Option<String>,
            $($fields)*
        } }

        impl $name {
            fn filtered(&self, ctx: &Ctx, default_range: Option<Span>) -> Result<Selection, ApiError> {
                let mut selection = self.selection(ctx, default_range)?;
                selection.query.filter = filter(self.q.as_deref(), self.grep.as_deref(), self.level.as_deref())?;
                selection.query.replica = self.replica.clone();
                selection.set_source(self.source.as_deref())?;
                Ok(selection)
            }
        }
    };
}

filters! {
    SearchQuery {
        /// Matches per page: 100 by default, at most 5000, or 200 with `context`. With 0, only the coverage is returned.
        pub limit: Option<u32>,
        /// `newest` (default) returns the last matches of the range, and `oldest` the first.
        pub order: Option<String>,
        /// The `next_cursor` of the previous page.
        pub cursor: Option<String>,
        /// Also return this many lines of the same replica before and after each match, within an hour. At most 100.
        pub context: Option<u32>,
        /// Return the line with this id and its `context`, whatever the filters and the range.
        pub around: Option<String>,
        /// Also return the rest of each stack trace that begins at a match, as context.
        pub traces: Option<bool>,
    }
}

filters! {
    HistogramQuery {
        /// The number of buckets: 60 by default, at most 500.
        pub buckets: Option<u32>,
    }
}

selects! {
    ErrorsQuery {
        /// Also group the lines with the level `error` or `fatal` that have no stack trace.
        pub lines: Option<bool>,
    }
}

selects! {
    RoutesQuery {
        /// Terms that a request must match, as in a search of the logs.
        pub q: Option<String>,
    }
}

/// The validated parameters that all these routes share.
struct Selection {
    project: Name,
    environment: Option<Name>,
    /// Its environments are filled in when the state has been read.
    scope: LogScope,
    query: Query,
}

impl Selection {
    fn new(
        ctx: &Ctx,
        (environment, workload): (Option<&str>, Option<&str>),
        (since, until): (Option<&str>, Option<&str>),
        default_range: Option<Span>,
    ) -> Result<Self, ApiError> {
        let now = ctx.store().env.clock.now();
        let name = |parameter, text: Option<&str>| {
            text.map(|text| Name::new(text).map_err(|error| invalid(parameter, error)))
                .transpose()
        };
        let until = until
            .map(|text| parse_time("until", text, now))
            .transpose()?;
        let since = since
            .map(|text| parse_time("since", text, now))
            .transpose()?;
        if since.zip(until).is_some_and(|(since, until)| since > until) {
            return Err(invalid("since", "must not be after `until`"));
        }
        let since = since
            .or(default_range.map(|range| until.unwrap_or(now) - range))
            .unwrap_or_default();
        let until = until.unwrap_or(Timestamp(u64::MAX));
        Ok(Selection {
            project: ctx.name("project")?,
            environment: name("environment", environment)?,
            scope: LogScope {
                environments: vec![],
                workload: name("workload", workload)?,
                output: true,
                access: false,
                since,
                until,
            },
            query: Query {
                since,
                until,
                deadline: Some(Instant::now() + SCAN_TIME_MAX),
                ..Query::default()
            },
        })
    }

    fn set_source(&mut self, source: Option<&str>) -> Result<(), ApiError> {
        (self.scope.output, self.scope.access) = match source {
            None | Some("output") => (true, false),
            Some("access") => (false, true),
            Some("all") => (true, true),
            Some(_) => return Err(invalid("source", "must be `output`, `access` or `all`")),
        };
        Ok(())
    }

    /// Checks the permissions, and lists the history.
    async fn read(
        &mut self,
        ctx: &Ctx,
        freshness: Freshness,
    ) -> Result<(Arc<State>, Reading), ApiError> {
        let state = ctx.read(freshness).await?;
        self.scope.environments = self.environments(ctx, &state)?;
        let _permit = ctx.begin_wait()?;
        let reading = ctx.shared.deps.logs.read(&state, &self.scope).await;
        if let Some(name) = &self.scope.workload {
            let mut rows = (self.scope.environments.iter())
                .flat_map(|key| state.workloads_in(&key.project, &key.environment));
            if !reading.has_streams() && !rows.any(|row| row.key.workload == *name) {
                return Err(ApiError::not_found(format!(
                    "workload {name} not found in project {}",
                    self.project
                ))
                .hint("`optimus status` lists the workloads"));
            }
        }
        if let (Some(name), Some(release)) = (&self.scope.workload, self.query.release) {
            let rows = (self.scope.environments.iter())
                .flat_map(|key| state.workloads_in(&key.project, &key.environment));
            let newest = rows
                .filter(|row| row.key.workload == *name)
                .map(|row| row.newest)
                .max();
            if newest.is_some_and(|newest| release == 0 || release > newest) {
                return Err(ApiError::not_found(format!(
                    "workload {name} has no release {release}"
                ))
                .hint("`optimus releases` lists the releases"));
            }
        }
        Ok((state, reading))
    }

    fn environments(&self, ctx: &Ctx, state: &State) -> Result<Vec<EnvironmentKey>, ApiError> {
        let project = &self.project;
        let all = state
            .environments
            .keys()
            .filter(|key| key.project == *project);
        let named = all
            .filter(|key| (self.environment.as_ref()).is_none_or(|name| *name == key.environment));
        let visible: Vec<&EnvironmentKey> = named
            .filter(|key| ctx.principal().can_see(project, &key.environment))
            .collect();
        let allowed: Vec<EnvironmentKey> = (visible.iter().copied())
            .filter(|key| {
                ctx.principal()
                    .may(Permission::Logs, &environment_scope(key))
            })
            .cloned()
            .collect();
        if !allowed.is_empty() {
            return Ok(allowed);
        }
        if let Some(key) = visible.first() {
            ctx.require(Permission::Logs, &environment_scope(key))?;
        }
        let subject = match &self.environment {
            Some(name) => format!("environment {project}/{name}"),
            None => format!("project {project}"),
        };
        Err(ApiError::not_found(format!("{subject} not found"))
            .hint("logs are deleted with their environment; `optimus projects` lists the projects"))
    }
}

fn invalid(parameter: &str, error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("query: {parameter}: {error}"))
}

fn bounded(parameter: &str, value: u32, max: u32) -> Result<usize, ApiError> {
    match value <= max {
        true => Ok(value as usize),
        false => Err(invalid(parameter, format_args!("must be at most {max}"))),
    }
}

pub(super) fn filter(
    terms: Option<&str>,
    grep: Option<&str>,
    level: Option<&str>,
) -> Result<Filter, ApiError> {
    let mut filter =
        Filter::parse(terms.unwrap_or_default()).map_err(|error| invalid("q", error))?;
    if let Some(grep) = grep {
        filter = filter
            .and_regex(grep)
            .map_err(|error| invalid("grep", error))?;
    }
    if let Some(level) = level {
        filter = filter.and_level(
            level
                .parse::<Level>()
                .map_err(|error| invalid("level", error))?,
        );
    }
    Ok(filter)
}

/// Search the output and the access logs of a project's workloads, including replicas, releases and nodes that are gone.
#[utoipa::path(get, path = "/v1/projects/{project}/logs", tag = "workloads", operation_id = "search_logs",
    params(SearchQuery), responses((status = 200, body = LogPage)))]
pub(crate) async fn search_logs(ctx: Ctx) -> Result<Response, ApiError> {
    let parameters: SearchQuery = ctx.query()?;
    let mut selection = parameters.filtered(&ctx, None)?;
    let line = |parameter, text: &Option<String>| {
        (text.as_ref())
            .map(|text| {
                text.parse::<LineId>()
                    .map_err(|error| invalid(parameter, error))
            })
            .transpose()
    };
    let cursor = line("cursor", &parameters.cursor)?;
    let around = line("around", &parameters.around)?;
    let context = bounded("context", parameters.context.unwrap_or(0), CONTEXT_MAX)?;
    let mut limit = bounded(
        "limit",
        parameters.limit.unwrap_or(LIMIT_DEFAULT),
        LIMIT_MAX,
    )?;
    let order = match parameters.order.as_deref() {
        None | Some("newest") => Order::Newest,
        Some("oldest") => Order::Oldest,
        Some(_) => return Err(invalid("order", "must be `newest` or `oldest`")),
    };
    if let Some(id) = around {
        selection.set_source(Some("all"))?;
        selection.scope.since = id.at;
        selection.scope.until = id.at + Span(1);
        selection.query = Query {
            since: id.at - CONTEXT_SPAN,
            until: id.at + CONTEXT_SPAN,
            ..Query::default()
        };
    }
    if context > 0 {
        limit = limit.min(CONTEXT_LIMIT_MAX as usize);
        selection.scope.since = selection.scope.since - CONTEXT_SPAN;
        selection.scope.until = selection.scope.until + CONTEXT_SPAN;
    }
    let (state, reading) = selection.read(&ctx, parameters.fresh()).await?;
    let query = selection.query.clone();
    let adds_traces = parameters.traces == Some(true) && !query.filter.is_empty();
    let scan = reading.scan(move |snapshot| {
        let mut page = match around {
            Some(id) => snapshot.around(id, context),
            None => snapshot.search(&query, order, cursor, limit),
        };
        if context > 0 && around.is_none() {
            snapshot.add_context(&mut page, &query, order, context);
        }
        if adds_traces {
            snapshot.add_traces(&mut page, &query);
        }
        let lines = page.hits.into_iter().map(Hit::into_line).collect();
        (lines, page.next, page.gaps)
    });
    let (lines, next, unread) = scan.await;
    let page = LogPage {
        lines,
        next_cursor: next.map(|id| id.to_string()),
        coverage: reading.coverage(&selection.query, unread),
    };
    respond(&ctx, &state, &page)
}

/// Count the lines that a search matches over time. The default range is the last hour.
#[utoipa::path(get, path = "/v1/projects/{project}/logs/histogram", tag = "workloads", operation_id = "log_histogram",
    params(HistogramQuery), responses((status = 200, body = LogHistogram)))]
pub(crate) async fn log_histogram(ctx: Ctx) -> Result<Response, ApiError> {
    let parameters: HistogramQuery = ctx.query()?;
    let mut selection = parameters.filtered(&ctx, Some(HOUR))?;
    let count = bounded(
        "buckets",
        parameters.buckets.unwrap_or(BUCKETS_DEFAULT),
        BUCKETS_MAX,
    )?
    .max(1);
    let from = selection.query.since;
    if parameters.until.is_none() {
        selection.query.until = ctx.store().env.clock.now();
    }
    let step = Span(
        selection
            .query
            .until
            .since(from)
            .0
            .div_ceil(count as u64)
            .max(1),
    );
    let (state, reading) = selection.read(&ctx, parameters.fresh()).await?;
    let query = selection.query.clone();
    let (buckets, unread) = reading
        .scan(move |snapshot| snapshot.histogram(&query, step, count))
        .await;
    let histogram = LogHistogram {
        from,
        step,
        buckets,
        coverage: reading.coverage(&selection.query, unread),
    };
    respond(&ctx, &state, &histogram)
}

/// List the exceptions in the output of a project's workloads, grouped by cause. The default range is the last day.
#[utoipa::path(get, path = "/v1/projects/{project}/errors", tag = "workloads", operation_id = "list_errors",
    params(ErrorsQuery), responses((status = 200, body = ErrorGroups)))]
pub(crate) async fn list_errors(ctx: Ctx) -> Result<Response, ApiError> {
    let parameters: ErrorsQuery = ctx.query()?;
    let mut selection = parameters.selection(&ctx, Some(DAY))?;
    // A group's first release is found before the range, and its last trace may end after it.
    selection.scope.since = Timestamp(0);
    selection.scope.until = selection.scope.until + Span::secs(10);
    let (state, reading) = selection.read(&ctx, parameters.fresh()).await?;
    let mut errors = ErrorScan::new(
        selection.query.since..selection.query.until,
        parameters.release,
    );
    if parameters.lines == Some(true) {
        errors = errors.with_error_lines();
    }
    let everything = Query {
        until: selection.scope.until,
        deadline: selection.query.deadline,
        ..Query::default()
    };
    let scan = reading.scan(move |snapshot| {
        let unread = errors.advance(snapshot, None, &everything);
        errors.finish_traces(Timestamp(u64::MAX));
        (
            errors.groups().into_iter().cloned().collect::<Vec<_>>(),
            unread,
        )
    });
    let (mut groups, unread) = scan.await;
    for group in &mut groups {
        // The first occurrence of a line is not searched for before the range.
        group.is_new = group.language != "log"
            && ctx
                .shared
                .deps
                .logs
                .is_new(&state, &selection.project, group);
    }
    let coverage = reading.coverage(&selection.query, unread);
    respond(&ctx, &state, &ErrorGroups { groups, coverage })
}

/// List the count, errors and latency of a project's requests by route and release, by client and by user agent. The default range is the last hour.
#[utoipa::path(get, path = "/v1/projects/{project}/requests", tag = "workloads", operation_id = "list_request_routes",
    params(RoutesQuery), responses((status = 200, body = RequestRoutes)))]
pub(crate) async fn list_request_routes(ctx: Ctx) -> Result<Response, ApiError> {
    let parameters: RoutesQuery = ctx.query()?;
    let mut selection = parameters.selection(&ctx, Some(HOUR))?;
    selection.query.filter = filter(parameters.q.as_deref(), None, None)?;
    selection.set_source(Some("access"))?;
    let (state, reading) = selection.read(&ctx, parameters.fresh()).await?;
    let query = selection.query.clone();
    let (summary, unread) = reading
        .scan(move |snapshot| snapshot.requests(&query))
        .await;
    let coverage = reading.coverage(&selection.query, unread);
    let requests = RequestRoutes {
        routes: summary.routes,
        clients: summary.clients,
        agents: summary.agents,
        coverage,
    };
    respond(&ctx, &state, &requests)
}

/// Every line is from an environment with the `logs` permission, so the response is not filtered again.
fn respond<T: serde::Serialize>(ctx: &Ctx, state: &State, value: &T) -> Result<Response, ApiError> {
    let body = serde_json::to_vec(value).map_err(ApiError::internal)?;
    Ok(ctx.json_bytes(state.index, body))
}

/// Delete a time range from the logs of an environment or one of its workloads. This cannot be undone.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/logs/purge", tag = "environments", operation_id = "purge_logs",
    params(ChangeQuery), request_body = PurgeLogsRequest, responses((status = 200, body = PurgedLogs)))]
pub(crate) async fn purge_logs(mut ctx: Ctx) -> Result<Response, ApiError> {
    let environment = environment_key(&ctx)?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let request: PurgeLogsRequest = json::parse(&bytes)?;
    let query: ChangeQuery = ctx.query()?;
    let now = ctx.store().env.clock.now();
    let from = parse_time("since", &request.since, now)?;
    let until = request.until.map(|text| parse_time("until", &text, now));
    // Times are shown and typed in whole seconds, and a line of the last one must not survive.
    let end_of_second = |at: Timestamp| {
        if at.0.is_multiple_of(1000) {
            at + Span(999)
        } else {
            at
        }
    };
    let to = until.transpose()?.map_or(now, end_of_second).min(now);
    if from > to {
        return Err(ApiError::bad_request(
            "`since` must be before `until`, and in the past",
        ));
    }
    // A mistyped name or range must not look like a purge.
    let names = (
        Some(environment.environment.as_str()),
        request.workload.as_ref().map(Name::as_str),
    );
    let mut selection = Selection::new(&ctx, names, (None, None), None)?;
    selection.set_source(Some("all"))?;
    selection.query.since = from;
    selection.query.until = to + Span(1);
    let (_, reading) = selection.read(&ctx, Freshness::default()).await?;
    let count =
        reading.scan(move |snapshot| snapshot.histogram(&selection.query, Span(u64::MAX), 1));
    let lines = count.await.0.iter().map(|bucket| bucket.lines).sum();
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let workload = request.workload;
    let command = Command::PurgeLogs {
        environment,
        workload: workload.clone(),
        from,
        to,
    };
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(command)).await?;
    committed.respond(
        &ctx,
        &PurgedLogs {
            workload,
            from,
            to,
            lines,
        },
    )
}
