//! `optimus errors`: lists the exceptions in the logs, grouped by cause.

use optimus_api_types::v1::{ErrorGroup, ErrorGroups};
use optimus_common::Span;

use super::log_history::{HistoryScope, TimeArg, TimeRange, report_coverage};
use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{Paint, Terminal, now};
use crate::ui::remote_text::{clean_line, plain_text};

pub const EXAMPLES: &str = "Examples:
  optimus errors                     list the project's errors of the last 24 hours
  optimus errors web --new           list errors that are new in the running release
  optimus errors web --since 7d
  optimus errors web --id 3f9a1c07   show the stack trace of one group";

const RANGE_DEFAULT: Span = Span::secs(24 * 3600);
/// Number of characters of an id in the table. `--id` accepts any prefix.
const ID_SHOWN: usize = 8;
/// Time before and after an error that the hint for its surrounding lines covers.
const SURROUNDINGS: Span = Span::secs(5);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web` [default: all workloads of the project]
    #[arg(value_name = "WORKLOAD")]
    workload: Option<String>,
    /// Start of the range: a duration (2h, 7d) or a time (14:00, 'yesterday 14:00', a date, RFC 3339) [default: 24h]
    #[arg(long, value_name = "TIME")]
    since: Option<TimeArg>,
    /// End of the range [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<TimeArg>,
    /// Count only the errors of this release
    #[arg(long, value_name = "N", requires = "workload")]
    release: Option<u64>,
    /// List only errors that first appeared in the running release
    #[arg(long)]
    new: bool,
    /// Also list the error lines that have no stack trace
    #[arg(long)]
    lines: bool,
    /// Show the latest stack trace of this group
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: Option<String>,
    #[command(flatten)]
    scope: ScopeArgs,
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
    query.extend(args.release.map(|release| ("release", release.to_string())));
    query.extend(args.lines.then(|| ("lines", "true".to_owned())));
    let mut errors: ErrorGroups = scope.get(&session.client, "errors", query).await?;
    let has_errors = !errors.groups.is_empty();
    errors.groups.retain(|group| group.is_new || !args.new);
    if let Some(id) = &args.id {
        errors.groups.retain(|group| group.id.starts_with(id));
        if errors.groups.is_empty() {
            report_coverage(terminal, &scope, &errors.coverage);
            return Err(
                Failure::new(Exit::NotFound, format!("cannot find the error `{id}`"))
                    .because(format!("{scope} has no such error {}", range.describe()))
                    .hint("pass the --since with which `optimus errors` listed it"),
            );
        }
    }
    if terminal.json {
        terminal.json_document(&errors)?;
    } else if errors.groups.is_empty() {
        let kind = if args.new { "new errors" } else { "errors" };
        terminal.note(&format!("no {kind} {}", range.describe()));
        if has_errors {
            terminal.note("  hint: there are other errors, such as those that began in an earlier release; omit --new to list them");
        }
    } else if args.id.is_some() {
        for (position, group) in errors.groups.iter().enumerate() {
            if position > 0 {
                terminal.line("")?;
            }
            print_group(terminal, &scope, range, group)?;
        }
    } else {
        print_table(terminal, &scope, &errors.groups)?;
    }
    report_coverage(terminal, &scope, &errors.coverage);
    Ok(())
}

fn print_table(
    terminal: Terminal,
    scope: &HistoryScope,
    groups: &[ErrorGroup],
) -> Result<(), Failure> {
    let label = |group: &ErrorGroup| scope.label(&group.environment, &group.workload);
    let mut header = vec!["ID"];
    header.extend(groups.first().and_then(label).map(|_| "WORKLOAD"));
    header.extend(["COUNT", "ERROR", "LAST SEEN", "LOCATION", "FIRST RELEASE"]);
    let now = now();
    let rows = groups.iter().map(|group| {
        let mut row = vec![plain_text(&group.id).chars().take(ID_SHOWN).collect()];
        row.extend(label(group));
        row.extend([
            group.count.to_string(),
            title(group),
            ago(group.last_at, now),
            file_and_line(&location(group)).to_owned(),
            first_release(group, terminal.stdout_paint()),
        ]);
        row
    });
    Ok(terminal.table(&header, rows.collect())?)
}

fn print_group(
    terminal: Terminal,
    scope: &HistoryScope,
    range: TimeRange,
    group: &ErrorGroup,
) -> Result<(), Failure> {
    let paint = terminal.stdout_paint();
    let key = format!("{}/{}/{}", scope.project, group.environment, group.workload);
    let first = first_release(group, paint);
    terminal.line(&paint.bold(&title(group)))?;
    for (name, value) in [
        ("Workload:", key.clone()),
        ("Location:", location(group)),
        ("Count:", format!("{} {}", group.count, range.describe())),
        (
            "First seen:",
            format!("{} in release {first}", local_time(group.first_at)),
        ),
        (
            "Last seen:",
            format!(
                "{} in release {}",
                local_time(group.last_at),
                group.last_release
            ),
        ),
    ] {
        terminal.line(&format!("  {name:<12}{value}"))?;
    }
    terminal.line("")?;
    for line in &group.sample {
        terminal.line(&clean_line(line.reveal(), Paint(false)))?;
    }
    // The command is not wrapped, so that it can be copied.
    terminal.note_raw(&format!(
        "\nhint: show the surrounding lines with\n  optimus logs {key} --since '{}' --until '{}'\n",
        local_time(group.last_at - SURROUNDINGS),
        local_time(group.last_at + SURROUNDINGS)
    ));
    Ok(())
}

fn title(group: &ErrorGroup) -> String {
    let parts = [&group.kind, &group.message].map(|text| plain_text(text.reveal()));
    let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(": ")
}

fn location(group: &ErrorGroup) -> String {
    let location = group.location.as_ref();
    location.map_or_else(|| "-".to_owned(), |location| plain_text(location.reveal()))
}

/// Shortens a location for the table. An absolute path starts with the replica's directory, so only its file name stays.
fn file_and_line(location: &str) -> &str {
    let path = location
        .split_once(" in ")
        .map_or(location, |(path, _)| path);
    match path.rsplit_once('/') {
        Some((_, file)) if path.starts_with('/') => file,
        _ => path,
    }
}

fn first_release(group: &ErrorGroup, paint: Paint) -> String {
    if group.is_new {
        paint.bad(&format!("{} (new)", group.first_release))
    } else {
        group.first_release.to_string()
    }
}
