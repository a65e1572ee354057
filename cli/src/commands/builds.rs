//! `optimus builds`: lists builds, streams their logs and cancels them.

use optimus_api_types::v1::{Build, BuildPhase, LogRecord, Page};

use crate::client::Session;
use crate::client::short_id::IdArg;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::short_id;
use crate::ui::output::{Terminal, format_age, format_elapsed, now};
use crate::ui::progress::heartbeat::Heartbeat;
use crate::ui::remote_text::{clean_line, reason_text};

pub const EXAMPLES: &str = "Examples:
  optimus builds                list builds, newest first
  optimus builds web            show or follow the log of web's latest build
  optimus builds 7f0e4a11       select a build by ID
  optimus builds web --cancel   cancel the build";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Build ID, or a workload to select its latest build
    #[arg(value_name = "BUILD|WORKLOAD")]
    build: Option<String>,
    /// Cancel the build and the deployments that are waiting for it
    #[arg(long, requires = "build")]
    cancel: bool,
    /// Do not prompt for confirmation
    #[arg(long, short, requires = "cancel")]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let Some(wanted) = &args.build else {
        return list(&session).await;
    };
    let build = find_build(&session, wanted).await?;
    let name = format!("build {} of {}", short_id(build.id), build.key);
    if args.cancel {
        let warning =
            format!("This will cancel {name} and the deployments that are waiting for it.");
        confirm_if_interactive(&terminal, args.yes || build.phase.is_final(), &warning)?;
        let headline = format!("cannot cancel {name}");
        let build = session
            .client
            .post::<Build>(
                &format!("/v1/builds/{}:cancel", build.id),
                &serde_json::json!({}),
                &headline,
            )
            .await?
            .value;
        if terminal.json {
            terminal.json_document(&build)?;
        }
        terminal.note(&format!("{name}: {}", phase_label(build.phase)));
        return Ok(());
    }
    if terminal.json {
        terminal.json_document(&build)?;
        return Ok(());
    }
    let query = [("follow", (!build.phase.is_final()).to_string())];
    let mut lines = session
        .client
        .stream(
            &format!("/v1/builds/{}/logs", build.id),
            &query,
            "cannot read the build log",
        )
        .await?;
    let mut heartbeat = Heartbeat::new(terminal);
    let waiting = format!("no new output from {name}");
    while let Some(record) = heartbeat
        .during(&waiting, lines.next::<LogRecord>())
        .await?
    {
        terminal.line(&clean_line(&record.text, terminal.stdout_paint()))?;
        heartbeat.reset();
    }
    Ok(())
}

fn phase_label(phase: BuildPhase) -> &'static str {
    if phase == BuildPhase::Working {
        "running"
    } else {
        phase.as_str()
    }
}

async fn fetch_builds(session: &Session) -> Result<Page<Build>, Failure> {
    session
        .client
        .list(
            "/v1/builds",
            &session.scope.query(),
            "cannot list the builds",
        )
        .await
}

async fn find_build(session: &Session, wanted: &str) -> Result<Build, Failure> {
    let id = wanted.parse::<IdArg>().ok();
    // A workload's name can look like a short ID, and takes precedence.
    if !matches!(id, Some(IdArg::Full(_))) {
        let belongs_to_workload = |build: &Build| {
            build.key.workload.as_str() == wanted || build.key.to_string() == wanted
        };
        if let Some(build) = fetch_builds(session)
            .await?
            .items
            .into_iter()
            .find(belongs_to_workload)
        {
            return Ok(build);
        }
    }
    let Some(id) = id else {
        let failure = Failure::new(
            Exit::NotFound,
            format!("no build found for `{}`", escape_control(wanted)),
        );
        return Err(failure.hint("list builds with `optimus builds`"));
    };
    let id = id.resolve(&session.client, "builds").await?;
    Ok(session
        .client
        .get::<Build>(&format!("/v1/builds/{id}"), &[], "cannot find the build")
        .await?
        .value)
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = &session.terminal;
    let builds = fetch_builds(session).await?;
    if terminal.json {
        terminal.json_document(&builds)?;
        return Ok(());
    }
    if builds.items.is_empty() {
        terminal.note("no builds yet");
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let rows = builds.items.iter().map(|build| {
        let phase = match build.phase {
            BuildPhase::Succeeded => paint.good(build.phase.as_str()),
            BuildPhase::Failed => paint.bad(build.phase.as_str()),
            BuildPhase::Waiting | BuildPhase::Working => paint.busy(phase_label(build.phase)),
            BuildPhase::Cancelled => paint.dim(build.phase.as_str()),
        };
        let duration = build.started_at.map_or_else(
            || "-".to_owned(),
            |at| format_elapsed(build.ended_at.unwrap_or(now).since(at)),
        );
        vec![
            short_id(build.id),
            build.key.to_string(),
            build.language.clone().unwrap_or_else(|| "-".into()),
            phase,
            build.node_name.clone().unwrap_or_else(|| "-".into()),
            format_age(now.since(build.created_at)),
            duration,
            build.reason.as_ref().map(reason_text).unwrap_or_default(),
        ]
    });
    terminal.table(
        &[
            "BUILD", "WORKLOAD", "LANGUAGE", "STATUS", "NODE", "AGE", "DURATION", "REASON",
        ],
        rows.collect(),
    )?;
    Ok(())
}
