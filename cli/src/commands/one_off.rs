//! `optimus run WORKLOAD -- COMMAND`: runs a command in a one-off replica.

use optimus_common::units::CpuRange;
use optimus_common::{Bytes, WorkloadKey};

use crate::client::{Session, target};
use crate::commands::exec::{self, Start, TerminalArgs};
use crate::commands::scale::parse_memory;
use crate::ui::error::Failure;

#[derive(Debug, clap::Args)]
#[group(id = "one_off", multiple = true, requires = "command", conflicts_with_all = ["params", "payload", "no_wait", "timeout"])]
pub struct Args {
    /// Command to run in a new replica of the workload, instead of starting a job run
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
    /// Memory for the command: a limit, or a request and a limit such as `64M..1G` [default: the workload's]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<(Option<Bytes>, Bytes)>,
    /// CPU cores for the command, such as `2` or `0.1..2` [default: the workload's]
    #[arg(long, value_name = "CORES")]
    cpu: Option<CpuRange>,
    /// Mount the workload's volumes even while a replica writes to them
    #[arg(long)]
    share_volumes: bool,
    /// Run the command without the workload's volumes
    #[arg(long, conflicts_with = "share_volumes")]
    no_volumes: bool,
}

pub(super) async fn run(
    session: &Session,
    key: &WorkloadKey,
    args: &Args,
    terminal: &TerminalArgs,
) -> Result<(), Failure> {
    let command = serde_json::to_string(&args.command).map_err(anyhow::Error::from)?;
    let mut query = vec![("command", command)];
    query.extend(args.cpu.map(|cpu| ("cpu", cpu.to_string())));
    if let Some((request, limit)) = args.memory {
        query.push(("memory_limit", limit.0.to_string()));
        query.extend(request.map(|request| ("memory_request", request.0.to_string())));
    }
    query.extend(args.share_volumes.then(|| ("volumes", "shared".to_owned())));
    query.extend(args.no_volumes.then(|| ("volumes", "none".to_owned())));
    let path = format!("{}:exec", target::path(key));
    let headline = format!(
        "cannot run `{}` in a new replica of {key}",
        args.command.join(" ")
    );
    exec::attach(
        session,
        &path,
        query,
        terminal,
        Start::WhenAnnounced,
        &headline,
    )
    .await
}
