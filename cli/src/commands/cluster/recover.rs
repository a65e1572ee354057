//! `optimus cluster recover`: rebuilds a single-server cluster from one survivor after quorum loss.

use std::path::PathBuf;

use optimus_control_plane::recovery::probe::QuicProbe;
use optimus_control_plane::recovery::recover;
use optimus_host::env::HostEnv;
use serde::Serialize;

use super::keys::{DecryptArgs, RootKeyArgs, read_root_key};
use super::{confirm, failure_from_error, server_dir};
use crate::error::Failure;
use crate::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus cluster recover --dry-run       say what this server holds; do it on each survivor, go on with the newest
  optimus cluster recover                 on a stopped server, when a majority of the others is gone for good";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data directory of the stopped server [default: that of `optimus server`]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address at which other servers will reach this one [default: unchanged]
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Root key file, if the data directory has lost its key
    #[arg(long, value_name = "FILE")]
    root_key: Option<PathBuf>,
    #[command(flatten)]
    key: DecryptArgs,
    /// Do not prompt for confirmation. Recovery is still refused if a majority is reachable
    #[arg(long, short)]
    yes: bool,
    /// Show this server's state without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct RecoveryReport {
    server: u64,
    term: u64,
    index: u64,
    committed: u64,
    lost: u64,
    workloads: usize,
    nodes: usize,
    answering: Vec<u64>,
    silent: Vec<u64>,
    new_server: Option<u64>,
    new_index: Option<u64>,
    aside: Option<PathBuf>,
}

pub async fn run(args: Args, terminal: Terminal) -> Result<(), Failure> {
    const WHAT: &str = "nothing was recovered";
    let dir = server_dir(args.data_dir)?;
    RootKeyArgs::from_env().unlock()?;
    let survivor = recover::inspect(&dir).map_err(|error| failure_from_error(WHAT, &error))?;
    let given = match &args.root_key {
        Some(path) if args.key.is_given() => Some(read_root_key(path, Some(&args.key.key(&terminal)?))?),
        Some(path) => Some(read_root_key(path, None)?),
        None => None,
    };
    let root = survivor.root_key(given).map_err(|error| failure_from_error(WHAT, &error))?;
    terminal.note("asking the other servers of before whether they are there ...");
    let reached = recover::refuse_reachable_majority(&survivor.found, &QuicProbe::default()).await;
    let reached = reached.map_err(|error| failure_from_error(WHAT, &error))?;

    let found = &survivor.found;
    let (term, index) = found.last;
    let mut answer = RecoveryReport {
        server: found.node_id,
        term,
        index,
        committed: found.committed,
        lost: found.lost,
        workloads: found.machine.0.workloads.len(),
        nodes: found.machine.0.nodes.len(),
        answering: reached.answering,
        silent: reached.silent,
        new_server: None,
        new_index: None,
        aside: None,
    };
    if !terminal.json {
        print_report(&answer, &terminal)?;
    }
    if !args.dry_run {
        confirm(args.yes, &terminal, "make this server the only one of its cluster")?;
        let address = match args.address.or_else(|| survivor.addr().map(str::to_owned)) {
            Some(address) => address,
            None => return Err(Failure::usage(WHAT).because("the store knows no address of this server").hint("add --address HOST:PORT")),
        };
        let recovered = survivor.write(&root, &address, &HostEnv::new()).map_err(|error| failure_from_error(WHAT, &error))?;
        answer.new_server = Some(recovered.timeline.server);
        answer.new_index = Some(recovered.timeline.index);
        terminal.note(&format!(
            "this server is now server {}, alone; the log goes on at index {}",
            recovered.timeline.server, recovered.timeline.index
        ));
        terminal.note(&format!("the old store is kept in {}", recovered.old_store.display()));
        terminal.note("next: start it, then join new servers; wipe the old ones before they are used again");
        answer.aside = Some(recovered.old_store);
    }
    if terminal.json {
        terminal.json_document(&answer)?;
    }
    Ok(())
}

fn print_report(answer: &RecoveryReport, terminal: &Terminal) -> Result<(), Failure> {
    let list = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    let RecoveryReport { server, term, index, committed, lost, workloads, nodes, answering, silent, .. } = answer;
    terminal.line(&format!("server      {server}: {workloads} workloads, {nodes} nodes"))?;
    terminal.line(&format!("log         ends at index {index} of term {term}; {committed} was known to be committed"))?;
    if index > committed {
        terminal.line(&format!("            entries {} to {index} are kept: some may never have been acknowledged", committed + 1))?;
    }
    if *lost > 0 {
        terminal.line(&format!("DAMAGED     the last {lost} commits that were flushed here are gone: another survivor may have them"))?;
    }
    terminal.line("may be lost writes that only the other servers held, after the index above")?;
    if !silent.is_empty() {
        terminal.line(&format!("silent      servers {}", list(silent)))?;
    }
    if !answering.is_empty() {
        terminal.line(&format!(
            "ANSWERING   servers {}: stop them, compare with `optimus cluster recover --dry-run` there, go on with the newest (term first, then index)",
            list(answering)
        ))?;
    }
    Ok(())
}
