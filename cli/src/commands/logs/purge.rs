//! `optimus logs --purge`: deletes a time range from the log history.

use optimus_api_types::v1::{PurgeLogsRequest, PurgedLogs};

use super::args::Args;
use crate::client::Session;
use crate::client::target::{Purpose, TargetName, refuse_other_scope};
use crate::commands::log_history::{HistoryScope, TimeArg, TimeRange};
use crate::flags::GlobalArgs;
use crate::ui::confirm::confirm_required;
use crate::ui::error::Failure;
use crate::ui::format::local_time;
use crate::ui::output::{Terminal, now, pluralize};

pub async fn run(
    args: &Args,
    range: TimeRange,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    if let Some(flag) = first_filter(args) {
        return Err(Failure::usage(format!("--purge cannot be combined with {flag}"))
            .because("a purge deletes every line in its time range, including the access log")
            .hint("search with --timestamps to find the range, then purge it with --since and --until"));
    }
    // Relative times are fixed first, so that the range does not move while the user reads the prompt.
    let started = now();
    let fix = |time: TimeArg| TimeArg::At(time.resolve(started));
    let range = TimeRange {
        since: range.since.map(fix),
        until: range.until.map(fix),
    };
    let since = range
        .since
        .ok_or_else(|| Failure::usage("--purge needs --since"))?;
    let session = Session::open(global, &args.scope, terminal)?;
    let scope = resolve_scope(args, &session).await?;
    let environment = scope.environment.as_ref().ok_or_else(needs_environment)?;
    let warning = format!(
        "This will permanently delete all logs of {scope} {}, including the access log.",
        range.describe()
    );
    confirm_required(&terminal, args.yes, &warning)?;
    let request = PurgeLogsRequest {
        workload: scope.workload.clone(),
        since: since.to_string(),
        until: range.until.map(|until| until.to_string()),
    };
    let path = format!(
        "/v1/projects/{}/envs/{environment}/logs/purge",
        scope.project
    );
    let purged: PurgedLogs = session
        .client
        .post(
            &path,
            &request,
            &format!("cannot purge the logs of {scope}"),
        )
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&purged)?;
    }
    terminal.note(&format!(
        "purged the logs of {scope} from {} to {}: {}",
        local_time(purged.from),
        local_time(purged.to),
        pluralize(purged.lines, "line", "lines")
    ));
    if purged.lines == 0 {
        terminal.note(
            "  warning: no line was found in this range; search with --timestamps to check it",
        );
    }
    terminal.note(
        "  note: the lines stay in the nodes' log files until rotation, but are no longer served; the last lines of a failed replica, which `ps`, `deployments`, `events` and `diagnose` quote, and lines that were already exported, are not affected",
    );
    Ok(())
}

/// Returns a given flag that suggests that only some lines of the range are deleted.
fn first_filter(args: &Args) -> Option<&'static str> {
    let Args {
        target: _,
        since: _,
        until: _,
        timestamps: _,
        purge: _,
        yes: _,
        scope: _,
        follow,
        tail,
        grep,
        search,
        level,
        field,
        request,
        around,
        limit,
        access,
        release,
    } = args;
    [
        ("--follow", *follow),
        ("--tail", tail.is_some()),
        ("--grep", grep.is_some()),
        ("--search", search.is_some()),
        ("--level", level.is_some()),
        ("--field", !field.is_empty()),
        ("--request", request.is_some()),
        ("--around", around.is_some()),
        ("--limit", limit.is_some()),
        ("--access", *access),
        ("--release", release.is_some()),
    ]
    .into_iter()
    .find_map(|(flag, is_given)| is_given.then_some(flag))
}

/// Unlike a search, a purge without a workload never guesses its project from those that exist.
async fn resolve_scope(args: &Args, session: &Session) -> Result<HistoryScope, Failure> {
    if let Some(text) = args.target.as_deref() {
        let found = HistoryScope::resolve_workload(session, Some(text)).await?;
        if let Some((environment, workload)) = found.environment.clone().zip(found.workload.clone())
        {
            let key = optimus_common::WorkloadKey {
                project: found.project.clone(),
                environment,
                workload,
            };
            let named = TargetName::parse(text)?.scope.or(&session.scope);
            let headline = format!("cannot purge the logs of `{text}`");
            Box::pin(refuse_other_scope(
                Purpose::Destroy,
                &session.client,
                &key,
                &named,
                &session.defaults,
                &headline,
            ))
            .await?;
        }
        return Ok(found);
    }
    let mut scope = session.scope.clone();
    if scope.project.is_none() || scope.project == session.defaults.project {
        scope = session.project_scope();
    }
    let project = scope.project.ok_or_else(needs_environment)?;
    Ok(HistoryScope::whole(project, scope.environment))
}

fn needs_environment() -> Failure {
    Failure::usage("--purge needs one environment").hint("pass --project and --env")
}
