//! `optimus scale`: changes the replica count or the resources of a workload.

use optimus_api_types::v1::{ActionResponse, ScaleRequest};

use crate::client::change::Change;
use crate::client::{Session, target};
use crate::flags::{GlobalArgs, ScopeArgs, WaitArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Terminal, pluralize};
use optimus_common::{Bytes, CpuRange};

pub const EXAMPLES: &str = "Examples:
  optimus scale web 5                              run five replicas
  optimus scale web --cpu 0.5 --memory 64M..128M   resize without a restart
  optimus scale prod/web --replicas 2 --no-wait";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web`
    workload: String,
    /// Number of replicas
    #[arg(value_name = "REPLICAS", required_unless_present_any = ["replicas", "cpu", "memory"])]
    count: Option<u32>,
    /// Number of replicas, as an alternative to the argument
    #[arg(long, value_name = "N", conflicts_with = "count")]
    replicas: Option<u32>,
    /// CPU cores per replica: a request and a limit such as `0.1..2`, or one number for both
    #[arg(long, value_name = "CORES")]
    cpu: Option<CpuRange>,
    /// Memory per replica: a limit, or a request and a limit such as `64M..128M`
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<(Option<Bytes>, Bytes)>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let key = resolve_workload(&session, &args.workload, "scale").await?;
    let path = format!("{}:scale", target::path(&key));
    let (memory_request, memory_limit) = args
        .memory
        .map_or((None, None), |(request, limit)| (request, Some(limit)));
    let replicas = args.count.or(args.replicas);
    let request = ScaleRequest {
        copies: replicas,
        cpu: args.cpu.map(|cpu| cpu.limit),
        cpu_request: args.cpu.and_then(|cpu| cpu.request),
        memory_request,
        memory_limit,
    };
    let resizes = request.cpu.is_some() || memory_limit.is_some();
    let response = Change::post(&path, &format!("cannot scale {key}"))
        .send::<ActionResponse>(&session, &request)
        .await?;
    if terminal.json {
        terminal.json_document(&response.value)?;
    }
    let (scaled, updated) = match args.wait.no_wait {
        true => ("scaling", "updating"),
        false => ("scaled", "updated"),
    };
    let message = match replicas {
        Some(count) if !resizes => format!(
            "{scaled} {key} to {}",
            pluralize(count.into(), "replica", "replicas")
        ),
        _ => format!("{updated} the resources of {key}"),
    };
    // Scaling down creates no deployment, so wait for the excess replicas to stop.
    if let (None, Some(limit), Some(count)) =
        (&response.value.deployment, args.wait.limit(), replicas)
    {
        let resume = format!("optimus ps {key}");
        session
            .wait_until_scaled(&target::path(&key), count, limit, &resume)
            .await?;
    }
    session
        .finish_action(
            response.value,
            &args.wait,
            &message,
            response.request_id.as_deref(),
        )
        .await?;
    // A down node does not keep a running service from being scaled.
    if replicas == Some(0) && args.wait.limit().is_some() {
        let listed = session.all_replicas(&target::path(&key)).await?;
        super::stop::check_stopped(&session, &key, &listed).await?;
    }
    Ok(())
}

/// Parses `128M` or `64M..128M` into a request and a limit. A single value is used for both.
pub fn parse_memory(text: &str) -> Result<(Option<Bytes>, Bytes), String> {
    let size = |part: &str| {
        part.trim()
            .parse::<Bytes>()
            .map_err(|error| error.to_string())
    };
    match text.split_once("..") {
        Some((request, limit)) => Ok((Some(size(request)?), size(limit)?)),
        None => size(text).map(|limit| (Some(limit), limit)),
    }
}

/// Resolves `text` to a workload. Rejects a replica name, because the calling command acts on whole workloads.
pub async fn resolve_workload(
    session: &Session,
    text: &str,
    command: &str,
) -> Result<optimus_common::WorkloadKey, Failure> {
    resolve_workload_for(target::Purpose::Change, session, text, command).await
}

/// Like [`resolve_workload`], for a command with another purpose than a change.
pub async fn resolve_workload_for(
    purpose: target::Purpose,
    session: &Session,
    text: &str,
    command: &str,
) -> Result<optimus_common::WorkloadKey, Failure> {
    let found = target::resolve_for(
        purpose,
        &session.client,
        text,
        &session.scope,
        &session.defaults,
    )
    .await?;
    match found.replica {
        None => Ok(found.key),
        Some(replica) => Err(Failure::new(
            Exit::Usage,
            format!("{replica} is a replica, not a workload"),
        )
        .because(format!("`optimus {command}` acts on a whole workload"))
        .hint(format!("optimus {command} {}", found.key))),
    }
}
