//! `optimus releases`: lists the releases of a workload, or prints the project file of one.

use optimus_api_types::releases::{Release, ReleaseVerdict, VerdictStatus};
use optimus_api_types::v1::Page;

use crate::client::{Session, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{Terminal, format_age, now};
use crate::ui::remote_text::{commit_text, escaped_line};

pub const EXAMPLES: &str = "Examples:
  optimus releases web            list the releases, newest first
  optimus releases web 3          print the project file of release 3
  optimus releases web 3 --json   print its full spec";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    workload: String,
    /// Release whose project file to print
    number: Option<u64>,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let found = target::resolve_to_read(
        &session.client,
        &args.workload,
        &session.scope,
        &session.defaults,
    )
    .await?;
    let path = format!("{}/releases", target::path(&found.key));
    let Some(number) = args.number else {
        return list(&session, &path).await;
    };
    let release: Release = session
        .client
        .get(&format!("{path}/{number}"), &[], "cannot show the release")
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&release)?;
        return Ok(());
    }
    if let Some(commit) = &release.commit {
        terminal.note(&format!("commit {}", commit_text(commit)));
    }
    if let Some(reason) = release
        .verdict
        .as_ref()
        .and_then(|verdict| verdict.reason.as_ref())
    {
        terminal.note(&format!("rejected: {}", escape_control(reason)));
    }
    let Some(source) = &release.source else {
        return Err(Failure::new(
            Exit::NotFound,
            format!("release {number} has no project file, or the file configures environments that you cannot view"),
        )
        .hint(format!(
            "optimus releases {} {number} --json",
            args.workload
        )));
    };
    for line in source.lines() {
        terminal.line(&escape_control(line))?;
    }
    for change in release.drift.iter().flatten() {
        let value = |value: &Option<String>| {
            value
                .as_deref()
                .map_or_else(|| "unset".to_owned(), escape_control)
        };
        terminal.note(&format!(
            "{} differs from the project file: now {}, was {}",
            change.field,
            value(&change.to),
            value(&change.from)
        ));
    }
    Ok(())
}

async fn list(session: &Session, path: &str) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<Release> = session
        .client
        .list(path, &[], "cannot list the releases")
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let rows = page.items.iter().map(|release| {
        let resources = &release.spec.resources;
        let mut row = vec![
            if release.current {
                paint.good(&format!("{} current", release.number))
            } else {
                release.number.to_string()
            },
            (release.verdict.as_ref())
                .map_or("-", |verdict| verdict_label(verdict, release.current))
                .to_owned(),
            release.replicas.to_string(),
            resources.cpu_range().to_string(),
            resources.memory_limit.human(),
            format_age(now.since(release.created_at)),
        ];
        if let Some(commit) = &release.commit {
            row.extend(
                [
                    commit.label().as_str(),
                    commit.author.as_str(),
                    commit.message.as_str(),
                ]
                .map(escaped_line),
            );
        }
        row
    });
    let mut header = vec!["RELEASE", "VERDICT", "REPLICAS", "CPU", "MEMORY", "AGE"];
    if page.items.iter().any(|release| release.commit.is_some()) {
        header.extend(["COMMIT", "AUTHOR", "MESSAGE"]);
    }
    terminal.table(&header, rows.collect())?;
    Ok(())
}

fn verdict_label(verdict: &ReleaseVerdict, is_current: bool) -> &'static str {
    match verdict.status {
        VerdictStatus::Rejected => "rejected",
        _ if verdict.failing_since.is_some() => "failing",
        VerdictStatus::Unverified if verdict.not_started => "not started",
        VerdictStatus::Unverified if is_current => "unverified",
        VerdictStatus::Unverified => "replaced",
        VerdictStatus::Working if verdict.served_requests => "working",
        VerdictStatus::Working => "working (no requests)",
    }
}
