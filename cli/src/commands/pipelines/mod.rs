//! `optimus pipelines`: lists, follows and controls pipeline runs, and lists preview environments.

mod args;
mod follow;
mod format;
mod logs;
mod select;

pub use args::{Args, EXAMPLES};

use std::time::Duration;

use optimus_api_types::pipelines::{
    PipelineActionRequest, PipelineRun, PipelineRunResponse, Preview, StartPipelineRequest,
};
use optimus_api_types::v1::Page;
use optimus_common::Span;

use super::repo::select_project;
use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs, WAIT_DEFAULT};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;
use args::PipelinesCommand;
use follow::{FollowMode, follow};
use select::{RunId, fetch_run};

/// Number of runs listed without `--all`.
const DEFAULT_ROWS: usize = 20;

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = &Session::open(
        global,
        &ScopeArgs {
            project: args.project.clone(),
            environment: None,
        },
        terminal,
    )?;
    match args
        .what
        .as_ref()
        .unwrap_or(&PipelinesCommand::List { all: false })
    {
        PipelinesCommand::List { all } => list(session, *all || args.all).await,
        PipelinesCommand::Previews => list_previews(session).await,
        PipelinesCommand::Show { run } => {
            let run = fetch_run(session, run.as_ref()).await?;
            if terminal.json {
                Ok(terminal.json_document(&run)?)
            } else {
                Ok(format::print_run(&run, terminal)?)
            }
        }
        PipelinesCommand::Follow { run, timeout } => {
            let run = fetch_run(session, run.as_ref()).await?;
            Box::pin(follow(
                session,
                run,
                timeout.map_or(WAIT_DEFAULT, Span::as_duration),
                FollowMode::Watch,
            ))
            .await
        }
        PipelinesCommand::Logs { run, stage } => {
            let run = fetch_run(session, run.as_ref()).await?;
            logs::print_logs(session, &run, stage.as_deref()).await
        }
        PipelinesCommand::Run { branch, tag, wait } => {
            let project = select_project(session).await?;
            let request = StartPipelineRequest {
                branch: branch.clone(),
                tag: tag.clone(),
            };
            let headline = format!("cannot start the pipeline of project {project}");
            submit(
                session,
                &format!("/v1/projects/{project}/pipeline-runs"),
                &request,
                &headline,
                wait.limit(),
            )
            .await
        }
        PipelinesCommand::Cancel { run, reason, yes } => {
            let id = run.resolve(session).await?;
            let warning = format!(
                "This will cancel pipeline run {id}, and abort the builds, jobs and deployments of its current stage."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            act(
                session,
                &id,
                "cancel",
                PipelineActionRequest {
                    stage: None,
                    reason: reason.clone(),
                },
                None,
            )
            .await
        }
        PipelinesCommand::Retry { run, stage, wait } => {
            let id = run.resolve(session).await?;
            act(
                session,
                &id,
                "retry",
                PipelineActionRequest {
                    stage: stage.clone(),
                    reason: None,
                },
                wait.limit(),
            )
            .await
        }
        PipelinesCommand::Accept { run, hazards, wait } => {
            let id = run.resolve(session).await?;
            let (path, headline) = (
                format!("{}:accept", id.path()),
                format!("cannot accept pipeline run {id}"),
            );
            let request = serde_json::json!({ "accept": hazards });
            submit(session, &path, &request, &headline, wait.limit()).await
        }
        PipelinesCommand::Approve {
            run,
            stage,
            reason,
            wait,
        } => {
            let id = run.resolve(session).await?;
            act(
                session,
                &id,
                "approve",
                PipelineActionRequest {
                    stage: stage.clone(),
                    reason: reason.clone(),
                },
                wait.limit(),
            )
            .await
        }
    }
}

async fn act(
    session: &Session,
    id: &RunId,
    action: &str,
    request: PipelineActionRequest,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    submit(
        session,
        &format!("{}:{action}", id.path()),
        &request,
        &format!("cannot {action} pipeline run {id}"),
        limit,
    )
    .await
}

/// Sends a request that starts or changes a run, and follows the run if there is a time `limit`.
async fn submit(
    session: &Session,
    path: &str,
    request: &impl serde::Serialize,
    headline: &str,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    let run = session
        .client
        .post::<PipelineRunResponse>(path, request, headline)
        .await?
        .value
        .run;
    if let Some(limit) = limit {
        return Box::pin(follow(session, run, limit, FollowMode::AfterAction)).await;
    }
    let terminal = session.terminal;
    let id = RunId::of(&run);
    if terminal.json {
        terminal.json_document(&run)?;
    }
    terminal.note(&format!("run {id}: {}", run.status.as_str()));
    if !run.status.is_final() {
        terminal.note(&format!("  hint: optimus pipelines follow {id}"));
    }
    Ok(())
}

async fn list(session: &Session, all: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let mut query = session.scope.query();
    let headline = "cannot list the pipeline runs";
    let page: Page<PipelineRun> = if all {
        session
            .client
            .list("/v1/pipeline-runs", &query, headline)
            .await?
    } else {
        query.push(("page_size", DEFAULT_ROWS.to_string()));
        session
            .client
            .get("/v1/pipeline-runs", &query, headline)
            .await?
            .value
    };
    if terminal.json {
        terminal.json_document(&page)?;
    } else if page.items.is_empty() {
        terminal.note("no pipeline runs\n  hint: connect a repository with `optimus repo connect URL`, then push a commit");
    } else {
        format::print_runs(&page.items, terminal)?;
    }
    Ok(())
}

async fn list_previews(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<Preview> = session
        .client
        .list(
            "/v1/previews",
            &session.scope.query(),
            "cannot list the previews",
        )
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
    } else if page.items.is_empty() {
        terminal.note("no preview environments");
    } else {
        format::print_previews(&page.items, terminal)?;
    }
    Ok(())
}
