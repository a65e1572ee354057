//! `optimus requests`: shows the count, the share of errors and the latency of HTTP requests by route, client or user agent.

use std::cmp::Reverse;

use optimus_api_types::v1::{
    LogCoverage, RequestRoute, RequestRoutes, RequestSender, RequestStats,
};
use optimus_common::{Name, Span};
use serde::Serialize;

use super::log_history::{HistoryScope, TimeArg, TimeRange, report_coverage};
use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::{Terminal, format_elapsed};
use crate::ui::remote_text::plain_text;

pub const EXAMPLES: &str = "Examples:
  optimus requests web                  list the busiest routes of the last hour
  optimus requests web --sort p95       list the slowest routes first
  optimus requests web --by client      list the addresses with the most requests
  optimus requests web --compare 6,7    compare two releases, route by route
  optimus requests --since 1d -s '@method:POST'";

const RANGE_DEFAULT: Span = Span::secs(3600);
const STATS_HEADER: [&str; 6] = ["COUNT", "4XX", "5XX", "P50", "P95", "P99"];

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web` [default: all workloads of the project]
    #[arg(value_name = "WORKLOAD")]
    workload: Option<String>,
    /// Start of the range: a duration (2h, 7d) or a time (14:00, 'yesterday 14:00', a date, RFC 3339) [default: 1h]
    #[arg(long, value_name = "TIME")]
    since: Option<TimeArg>,
    /// End of the range [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<TimeArg>,
    /// Count only requests that match these search terms, as for `optimus logs`
    #[arg(long, short, value_name = "QUERY", allow_hyphen_values = true)]
    search: Option<String>,
    /// Count only the requests that this release served
    #[arg(long, value_name = "N", requires = "workload")]
    release: Option<u64>,
    /// Show two releases side by side
    #[arg(long, value_name = "A,B", requires = "workload", conflicts_with = "release", value_parser = parse_releases)]
    compare: Option<[u64; 2]>,
    /// Group the requests by route, by client address or by user agent
    #[arg(
        long,
        value_enum,
        value_name = "GROUP",
        default_value = "route",
        conflicts_with = "compare"
    )]
    by: Group,
    /// Order of the rows, highest first; `errors` is the number of 5xx responses
    #[arg(long, value_enum, value_name = "KEY", default_value = "count")]
    sort: Sort,
    /// Number of rows to show
    #[arg(long, value_name = "N", default_value_t = 50)]
    limit: usize,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Group {
    Route,
    Client,
    Agent,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Sort {
    Count,
    Errors,
    P95,
}

impl Sort {
    fn key(self, stats: RequestStats) -> Reverse<u64> {
        Reverse(match self {
            Sort::Count => stats.count,
            Sort::Errors => stats.server_errors,
            Sort::P95 => stats.p95_ms,
        })
    }
}

fn parse_releases(text: &str) -> Result<[u64; 2], String> {
    text.split_once(',')
        .and_then(|(a, b)| Some([a.trim().parse().ok()?, b.trim().parse().ok()?]))
        .filter(|[a, b]| a != b)
        .ok_or_else(|| "expected two different release numbers, such as 6,7".to_owned())
}

/// The JSON output of `--compare`.
#[derive(Serialize)]
struct Comparison<'a> {
    baseline_release: u64,
    candidate_release: u64,
    routes: Vec<ComparedRoute<'a>>,
    coverage: &'a LogCoverage,
}

/// A release that did not serve the route has no statistics.
#[derive(Serialize)]
struct ComparedRoute<'a> {
    environment: &'a Name,
    workload: &'a Name,
    method: &'a str,
    route: &'a str,
    baseline: Option<RequestStats>,
    candidate: Option<RequestStats>,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let range = TimeRange {
        since: args.since,
        until: args.until,
    }
    .check(terminal)?
    .or_length(RANGE_DEFAULT);
    let session = Session::open(global, &args.scope, terminal)?;
    let scope = HistoryScope::resolve_workload(&session, args.workload.as_deref()).await?;
    let mut query = range.query();
    query.extend(args.search.clone().map(|terms| ("q", terms)));
    query.extend(args.release.map(|release| ("release", release.to_string())));
    let mut requests: RequestRoutes = scope.get(&session.client, "requests", query).await?;
    let report = Report {
        args,
        terminal,
        scope: &scope,
        range,
    };
    let (total, rows) = match (args.compare, args.by) {
        (Some(releases), _) => (report.print_comparison(&requests, releases)?, "routes"),
        (None, Group::Route) => (report.print_routes(&mut requests)?, "routes"),
        (None, Group::Client) => (
            report.print_senders(&mut requests, "CLIENT", |all| &mut all.clients)?,
            "busiest clients",
        ),
        (None, Group::Agent) => (
            report.print_senders(&mut requests, "AGENT", |all| &mut all.agents)?,
            "busiest agents",
        ),
    };
    if total > args.limit {
        terminal.note(&format!(
            "showing {} of {total} {rows}; use --limit to see more",
            args.limit
        ));
    }
    report_coverage(terminal, &scope, &requests.coverage);
    if !requests.coverage.gaps.is_empty() {
        terminal.note("the numbers are partial, because they lack the requests in those gaps");
    }
    Ok(())
}

struct Report<'a> {
    args: &'a Args,
    terminal: Terminal,
    scope: &'a HistoryScope,
    range: TimeRange,
}

impl Report<'_> {
    /// Returns the number of routes before the limit.
    fn print_routes(&self, requests: &mut RequestRoutes) -> Result<usize, Failure> {
        let total = requests.routes.len();
        requests
            .routes
            .sort_by_key(|route| self.args.sort.key(route.total));
        requests.routes.truncate(self.args.limit);
        if self.terminal.json {
            self.terminal.json_document(requests)?;
        } else if total == 0 {
            self.terminal
                .note(&format!("no requests {}", self.range.describe()));
        } else {
            let rows = requests.routes.iter().map(|route| {
                let mut row = vec![route_text(&route.method, &route.route)];
                row.extend(self.scope.label(&route.environment, &route.workload));
                row.extend(cells(Some(route.total)));
                row
            });
            self.print_table(rows.collect())?;
        }
        Ok(total)
    }

    /// Returns the number of senders before the limit.
    fn print_senders(
        &self,
        requests: &mut RequestRoutes,
        title: &str,
        select: fn(&mut RequestRoutes) -> &mut Vec<RequestSender>,
    ) -> Result<usize, Failure> {
        let senders = select(requests);
        let total = senders.len();
        senders.sort_by_key(|sender| self.args.sort.key(sender.total));
        senders.truncate(self.args.limit);
        let rows = senders.iter().map(|sender| {
            let name = if sender.name.is_empty() {
                "(none)"
            } else {
                &sender.name
            };
            // Visitors choose their user agent.
            cells(Some(sender.total))
                .into_iter()
                .chain([plain_text(name)])
                .collect()
        });
        let rows: Vec<Vec<String>> = rows.collect();
        if self.terminal.json {
            self.terminal.json_document(requests)?;
        } else if total == 0 {
            self.terminal
                .note(&format!("no requests {}", self.range.describe()));
        } else {
            self.terminal
                .table(&[&STATS_HEADER[..], &[title]].concat(), rows)?;
        }
        Ok(total)
    }

    /// Returns the number of routes before the limit.
    fn print_comparison(
        &self,
        requests: &RequestRoutes,
        releases: [u64; 2],
    ) -> Result<usize, Failure> {
        let [baseline_release, candidate_release] = releases;
        let mut routes: Vec<ComparedRoute<'_>> = requests
            .routes
            .iter()
            .map(|route| ComparedRoute {
                environment: &route.environment,
                workload: &route.workload,
                method: &route.method,
                route: &route.route,
                baseline: stats_of(route, baseline_release),
                candidate: stats_of(route, candidate_release),
            })
            .filter(|route| route.baseline.or(route.candidate).is_some())
            .collect();
        let total = routes.len();
        routes.sort_by_key(|route| {
            self.args
                .sort
                .key(route.candidate.or(route.baseline).unwrap_or_default())
        });
        routes.truncate(self.args.limit);
        if self.terminal.json {
            self.terminal.json_document(&Comparison {
                baseline_release,
                candidate_release,
                routes,
                coverage: &requests.coverage,
            })?;
        } else if total > 0 {
            self.terminal.line(&format!(
                "release {baseline_release} -> release {candidate_release}"
            ))?;
            let rows = routes.iter().map(|route| {
                let pairs = cells(route.baseline)
                    .into_iter()
                    .zip(cells(route.candidate));
                let mut row = vec![route_text(route.method, route.route)];
                row.extend(self.scope.label(route.environment, route.workload));
                row.extend(pairs.map(|(baseline, candidate)| format!("{baseline} -> {candidate}")));
                row
            });
            self.print_table(rows.collect())?;
        }
        for release in releases {
            if requests
                .routes
                .iter()
                .all(|route| stats_of(route, release).is_none())
            {
                self.terminal.note(&format!(
                    "release {release} served no requests {}; use --since to widen the range",
                    self.range.describe()
                ));
            }
        }
        Ok(total)
    }

    fn print_table(&self, rows: Vec<Vec<String>>) -> Result<(), Failure> {
        let is_one_workload = self.scope.environment.is_some() && self.scope.workload.is_some();
        let mut header = vec!["ROUTE"];
        header.extend((!is_one_workload).then_some("WORKLOAD"));
        header.extend(STATS_HEADER);
        Ok(self.terminal.table(&header, rows)?)
    }
}

fn stats_of(route: &RequestRoute, release: u64) -> Option<RequestStats> {
    let served = route
        .releases
        .iter()
        .find(|served| served.release == release);
    served.map(|served| served.stats)
}

/// Visitors choose the method and the path.
fn route_text(method: &str, route: &str) -> String {
    plain_text(format!("{method} {route}").trim())
}

fn cells(stats: Option<RequestStats>) -> [String; 6] {
    let Some(stats) = stats else {
        return STATS_HEADER.map(|_| "-".to_owned());
    };
    let latency = |ms| format_elapsed(Span(ms));
    [
        stats.count.to_string(),
        share(stats.client_errors, stats.count),
        share(stats.server_errors, stats.count),
        latency(stats.p50_ms),
        latency(stats.p95_ms),
        latency(stats.p99_ms),
    ]
}

/// Formats a percentage. A rare error is never rounded to zero.
fn share(part: u64, whole: u64) -> String {
    let percent = part as f64 * 100.0 / whole.max(1) as f64;
    match part {
        0 => "0%".to_owned(),
        _ if percent < 0.1 => "<0.1%".to_owned(),
        _ => format!("{percent:.1}%"),
    }
}
