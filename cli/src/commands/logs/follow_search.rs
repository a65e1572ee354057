//! Follows a search: prints its matches from the history, and then filters the live streams.

use std::collections::{BTreeMap, VecDeque};

use optimus_common::{Name, Span, Timestamp, WorkloadKey};
use optimus_log_text::{Filter, Kind, access};

use super::args::{Args, Source};
use super::printer::{ACCESS_STREAM, FoundLine, Printer};
use super::search::Search;
use super::stream::{self, LiveLine, LogQuery};
use crate::client::log_resume::NOTICE_STREAM;
use crate::project::Scope;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::now;

/// The streams start this long before the search, which covers late lines and the difference between clocks.
const OVERLAP: Span = Span::secs(30);
/// Maximum number of matches that are remembered so that the streams do not repeat them. Older lines are skipped by time.
const REMEMBERED_MAX: usize = 10_000;

pub async fn run(search: &Search<'_>) -> Result<(), Failure> {
    let args = search.args;
    let filter = filter_of(args)?;
    let log_queries = log_queries(search).await?;
    let mut printer = Printer::for_search(search.session.terminal, args, &search.scope);
    let mut recent = VecDeque::new();
    let summary = search
        .read(|line| {
            if recent.len() == REMEMBERED_MAX {
                recent.pop_front();
            }
            recent.push_back(LineKey::of(&line));
            printer.print_found(&line)
        })
        .await?;
    search.report(&printer, &summary)?;
    printer.skip_notices_of(&summary.coverage.gaps);
    let mut printed = Printed::new(recent);
    stream::follow(search.session, log_queries, |live| {
        if live.record.stream == NOTICE_STREAM {
            return printer.print(&live.key, &live.record);
        }
        let Some(line) = select(live, &filter, args.release) else {
            return Ok(());
        };
        if printed.take(&line) {
            return Ok(());
        }
        printer.print_found(&line)
    })
    .await
}

/// Returns the filter for the flags that the streams do not support.
fn filter_of(args: &Args) -> Result<Filter, Failure> {
    let filter = Filter::parse(&args.terms().unwrap_or_default())
        .map_err(|error| Failure::usage("invalid search").because(error.to_string()))?;
    Ok(args.level.into_iter().fold(filter, Filter::and_level))
}

async fn log_queries(search: &Search<'_>) -> Result<Vec<LogQuery>, Failure> {
    let Search {
        args,
        session,
        scope,
        range,
    } = search;
    let keys = match (&scope.environment, &scope.workload) {
        (Some(environment), Some(workload)) => vec![WorkloadKey {
            project: scope.project.clone(),
            environment: environment.clone(),
            workload: workload.clone(),
        }],
        (None, Some(_)) => {
            return Err(
                Failure::new(Exit::NotFound, format!("cannot follow the logs of {scope}"))
                    .because("the workload has been removed")
                    .hint("omit --follow to search its history"),
            );
        }
        (environment, None) => {
            let project = Some(scope.project.clone());
            let whole = Scope {
                project,
                environment: environment.clone(),
            };
            stream::list_workloads(session, &whole).await?
        }
    };
    let now = now();
    let requested = range.since.map(|since| since.resolve(now));
    let since = (now - OVERLAP).max(requested.unwrap_or_default());
    let only_new = args.line_limit() == Some(0);
    let access_flags: &[bool] = match args.source() {
        Source::Access => &[true],
        Source::All if scope.replica.is_none() => &[false, true],
        Source::All | Source::Output => &[false],
    };
    let query = |key: &WorkloadKey, access: bool| LogQuery {
        key: key.clone(),
        release: args.release.filter(|_| !access),
        replica: scope.replica.as_ref().map(Name::to_string),
        tail: only_new.then_some(0),
        since: (!only_new).then(|| since.to_string()),
        grep: args.grep.clone(),
        follow: true,
        access,
    };
    Ok(keys
        .iter()
        .flat_map(|key| access_flags.iter().map(move |&access| query(key, access)))
        .collect())
}

/// Converts a live line to a result of the search, if it matches.
fn select(live: LiveLine, filter: &Filter, release: Option<u64>) -> Option<FoundLine> {
    let LiveLine {
        key,
        is_access,
        mut record,
    } = live;
    let kind = if is_access {
        Kind::Access
    } else {
        Kind::Output
    };
    if is_access {
        record.stream = ACCESS_STREAM.to_owned();
        record.release = access::parse(&record.text).and_then(|request| request.release);
    }
    if !filter.matches(kind, &record.text)
        || release.is_some_and(|release| record.release != Some(release))
    {
        return None;
    }
    record.fields = kind.fields(&record.text).into_iter().collect();
    Some(FoundLine {
        id: None,
        environment: key.environment,
        workload: key.workload,
        level: kind.level(&record.text).map(|level| level.to_string()),
        is_context: false,
        record,
    })
}

/// Identifies a line in both the history and a stream, whose records have no id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LineKey {
    at: Timestamp,
    environment: Name,
    replica: String,
    text: String,
}

impl LineKey {
    fn of(line: &FoundLine) -> Self {
        LineKey {
            at: line.record.at,
            environment: line.environment.clone(),
            replica: line.record.replica.clone(),
            text: line.record.text.clone(),
        }
    }
}

/// The matches that were printed from the history.
struct Printed {
    /// Earlier matches were printed, or were left out because of the limit.
    floor: Timestamp,
    counts: BTreeMap<LineKey, u32>,
}

impl Printed {
    fn new(recent: VecDeque<LineKey>) -> Self {
        let floor = recent.front().map(|line| line.at).unwrap_or_default();
        let mut counts = BTreeMap::new();
        for line in recent {
            *counts.entry(line).or_default() += 1;
        }
        Printed { floor, counts }
    }

    /// Returns whether the search has covered a line. Each printed line accounts for one line of the streams.
    fn take(&mut self, line: &FoundLine) -> bool {
        match self.counts.get_mut(&LineKey::of(line)) {
            Some(count @ 1..) => {
                *count -= 1;
                true
            }
            _ => line.record.at < self.floor,
        }
    }
}
