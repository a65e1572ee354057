//! `optimus builds`: lists builds, streams their logs and cancels them.

use optimus_common::BuildId;
use optimus_common::api::v1::{Build, BuildPhase, LogRecord, Page};

use crate::args::GlobalArgs;
use crate::commands::{ScopeArgs, Session};
use crate::error::{Exit, Failure, escape_control};
use crate::output::{Terminal, format_age, format_elapsed, now};

pub const EXAMPLES: &str = "Examples:
  optimus builds                 list them, newest first
  optimus builds web             what the newest build of web prints, or printed
  optimus builds web --cancel    call it off";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Build ID, or a workload to select its newest build
    #[arg(value_name = "BUILD|WORKLOAD")]
    build: Option<String>,
    /// Cancel the build and the deployments that are waiting for it
    #[arg(long, requires = "build")]
    cancel: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let Some(wanted) = &args.build else { return list(&session).await };
    let build = find_build(&session, wanted).await?;
    if args.cancel {
        let what = format!("cannot call off build {}", build.id);
        let build = session.client.post::<Build>(&format!("/v1/builds/{}:cancel", build.id), &serde_json::json!({}), &what).await?.value;
        if terminal.json {
            terminal.json_document(&build)?;
        }
        terminal.note(&format!("build {} of {} is {}", build.id, build.key, build.phase.as_str()));
        return Ok(());
    }
    if terminal.json {
        terminal.json_document(&build)?;
        return Ok(());
    }
    let query = [("follow", (!build.phase.is_final()).to_string())];
    let mut lines = session.client.stream(&format!("/v1/builds/{}/logs", build.id), &query, "cannot read what the build prints").await?;
    while let Some(record) = lines.next::<LogRecord>().await? {
        terminal.line(&format_log_line(&record))?;
    }
    Ok(())
}

/// Formats a line of build output, with terminal control characters neutralised.
pub fn format_log_line(record: &LogRecord) -> String {
    escape_control(&record.text)
}

async fn fetch_builds(session: &Session) -> Result<Page<Build>, Failure> {
    session.client.list("/v1/builds", &session.scope.query(), "cannot list the builds").await
}

async fn find_build(session: &Session, wanted: &str) -> Result<Build, Failure> {
    if let Ok(id) = wanted.parse::<BuildId>() {
        return Ok(session.client.get::<Build>(&format!("/v1/builds/{id}"), &[], "cannot find the build").await?.value);
    }
    let builds = fetch_builds(session).await?;
    let is_of = |build: &Build| build.key.workload.as_str() == wanted || build.key.to_string() == wanted;
    builds.items.into_iter().find(is_of).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("nothing was built for `{}`", escape_control(wanted))).hint("`optimus builds` lists what was")
    })
}

async fn list(session: &Session) -> Result<(), Failure> {
    let (terminal, builds) = (&session.terminal, fetch_builds(session).await?);
    if terminal.json {
        terminal.json_document(&builds)?;
        return Ok(());
    }
    if builds.items.is_empty() {
        terminal.note("nothing was built yet");
        return Ok(());
    }
    let (now, paint) = (now(), terminal.stdout_paint());
    let rows = builds.items.iter().map(|build| {
        let phase = match build.phase {
            BuildPhase::Succeeded => paint.good(build.phase.as_str()),
            BuildPhase::Failed => paint.bad(build.phase.as_str()),
            BuildPhase::Waiting | BuildPhase::Working => paint.busy(build.phase.as_str()),
            BuildPhase::Cancelled => paint.dim(build.phase.as_str()),
        };
        let lasted = build.started_at.map_or_else(|| "-".to_owned(), |at| format_elapsed(build.ended_at.unwrap_or(now).since(at)));
        vec![
            build.id.to_string(),
            build.key.to_string(),
            build.language.clone().unwrap_or_else(|| "-".into()),
            phase,
            build.node_name.clone().unwrap_or_else(|| "-".into()),
            format_age(now.since(build.created_at)),
            lasted,
            build.reason.as_ref().map(|reason| escape_control(&reason.message)).unwrap_or_default(),
        ]
    });
    terminal.table(&["BUILD", "WORKLOAD", "OF", "PHASE", "NODE", "AGE", "TOOK", "WHY"], rows.collect())?;
    Ok(())
}
