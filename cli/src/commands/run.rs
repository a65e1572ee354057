//! `optimus run`: starts a run of a job and waits for it. With a command, see [`super::one_off`].

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use optimus_api_types::v1::{JobRun, RunPhase, RunRequest, RunResponse};
use optimus_common::Name;
use optimus_common::spec::job::PAYLOAD_MAX;

use crate::client::{Session, target};
use crate::commands::exec::TerminalArgs;
use crate::commands::one_off;
use crate::commands::scale::resolve_workload;
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Terminal, format_elapsed, now};
use crate::ui::progress::heartbeat::Heartbeat;
use crate::ui::remote_text::reason_text;

pub const EXAMPLES: &str = "Examples:
  optimus run migrate   start a run and wait for it to finish
  optimus run encode --payload order.json -p CUSTOMER=7
  optimus run prod/report --no-wait
  optimus run web -- python3 manage.py shell   run a command in a new replica
  optimus run web --memory 2G -- ./reindex";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The job, or any workload if a command follows: `report`, `env/report` or `project/env/report`
    job: String,
    /// Value of a job parameter (repeatable)
    #[arg(long = "param", short = 'p', value_name = "NAME=VALUE", value_parser = parse_param)]
    params: Vec<(String, String)>,
    /// File to pass to the run, at most 16 KiB; `-` reads standard input
    #[arg(long, value_name = "FILE")]
    payload: Option<PathBuf>,
    /// Project of the job
    #[arg(long, value_name = "PROJECT")]
    project: Option<Name>,
    /// Environment of the job
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    environment: Option<Name>,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    one_off: one_off::Args,
    #[command(flatten)]
    with: TerminalArgs,
}

fn parse_param(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .ok_or_else(|| "expected NAME=VALUE".to_owned())
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let scope = ScopeArgs {
        project: args.project.clone(),
        environment: args.environment.clone(),
    };
    let session = Session::open(global, &scope, terminal)?;
    let key = resolve_workload(&session, &args.job, "run").await?;
    if !args.one_off.command.is_empty() {
        return one_off::run(&session, &key, &args.one_off, &args.with).await;
    }
    let params: BTreeMap<String, String> = args.params.iter().cloned().collect();
    let payload = args.payload.as_ref().map(read_payload).transpose()?;
    let path = target::path(&key);
    let request = RunRequest { params, payload };
    let response = session
        .client
        .post::<RunResponse>(
            &format!("{path}:run"),
            &request,
            &format!("cannot run {key}"),
        )
        .await?;
    let RunResponse { run, index, .. } = response.value;
    let Some(limit) = args.wait.limit() else {
        if terminal.json {
            terminal.json_document(&run)?;
        }
        terminal.note(&format!(
            "run {} of {key} is {}",
            run.number,
            phase_label(run.phase)
        ));
        return Ok(());
    };
    terminal.note(&format!(
        "started run {} of {key}; press Ctrl-C to detach",
        run.number
    ));
    let run = wait_for_run(&session, &path, run, index, limit).await?;
    if terminal.json {
        terminal.json_document(&run)?;
    }
    let summary = format!("run {} of {key} {}", run.number, describe_outcome(&run));
    match run.phase {
        RunPhase::Succeeded => {
            terminal.note(&summary);
            Ok(())
        }
        _ => {
            let failure = Failure::new(Exit::Failed, summary);
            let reason = run.reason.as_ref().map(reason_text).unwrap_or_default();
            Err(failure.because(reason).hint(format!("optimus logs {key}")))
        }
    }
}

fn read_payload(path: &PathBuf) -> Result<String, Failure> {
    let failed = |reason: String| {
        Failure::new(
            Exit::Usage,
            format!("cannot read the payload {}", path.display()),
        )
        .because(reason)
    };
    let reader: Box<dyn std::io::Read> = if path.as_os_str() == "-" {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path).map_err(|e| failed(e.to_string()))?)
    };
    let mut bytes = Vec::new();
    reader
        .take(PAYLOAD_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| failed(e.to_string()))?;
    if bytes.len() > PAYLOAD_MAX {
        return Err(
            failed(format!("the payload is larger than {PAYLOAD_MAX} bytes"))
                .hint("store large data elsewhere and pass its URL to the job"),
        );
    }
    Ok(base64::engine::general_purpose::STANDARD.encode(bytes))
}

/// Waits for a run to finish. Ctrl-C stops the wait, not the run.
async fn wait_for_run(
    session: &Session,
    path: &str,
    mut run: JobRun,
    mut index: u64,
    limit: Duration,
) -> Result<JobRun, Failure> {
    let resume = format!("optimus runs {}", run.key);
    let deadline = tokio::time::Instant::now() + limit;
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let mut last_reason = None;
    let mut heartbeat = Heartbeat::new(session.terminal);
    while !run.phase.is_final() {
        let reason = run.reason.as_ref().map(reason_text);
        if reason.is_some() && reason != last_reason {
            session.terminal.note(&format!(
                "{}: {}",
                phase_label(run.phase),
                reason.clone().unwrap_or_default()
            ));
            last_reason.clone_from(&reason);
            heartbeat.reset();
        }
        let detail = reason.unwrap_or_else(|| {
            format!(
                "{}/{} replicas finished",
                run.replicas_done, run.replicas_desired
            )
        });
        let waiting = format!(
            "run {} of {} is {}; {detail}",
            run.number,
            run.key,
            phase_label(run.phase)
        );
        let run_path = format!("{path}/runs/{}", run.number);
        tokio::select! {
            response = heartbeat.during(&waiting, session.client.long_poll::<JobRun>(&run_path, index, "cannot follow the run")) => {
                let response = response?;
                index = response.index.unwrap_or(index);
                run = response.value;
            }
            () = tokio::time::sleep_until(deadline) => {
                let failure = Failure::new(Exit::TimedOut, format!("timed out after {}s; run {} continues", limit.as_secs(), run.number));
                return Err(failure.hint(resume));
            }
            _ = &mut interrupt => {
                session.terminal.note(&format!("detached; the run continues\n  hint: {resume}"));
                return Err(Failure::quiet(Exit::Interrupted));
            }
        }
    }
    Ok(run)
}

pub(super) fn phase_label(phase: RunPhase) -> &'static str {
    match phase {
        RunPhase::Waiting => "waiting",
        RunPhase::Active => "active",
        RunPhase::Succeeded => "succeeded",
        RunPhase::Failed => "failed",
        RunPhase::Cancelled => "cancelled",
    }
}

fn describe_outcome(run: &JobRun) -> String {
    let duration = format_elapsed(
        run.ended_at
            .unwrap_or_else(now)
            .since(run.started_at.unwrap_or(run.created_at)),
    );
    match run.phase {
        RunPhase::Succeeded => format!("succeeded in {duration}"),
        RunPhase::Failed => format!("failed after {duration}"),
        other => format!("is {}", phase_label(other)),
    }
}
