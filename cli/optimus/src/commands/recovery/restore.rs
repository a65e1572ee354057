//! `optimus cluster restore`: creates a server's data directory from a snapshot, with optional point-in-time recovery.

use std::path::PathBuf;

use optimus_cli::ui::error::Failure;
use optimus_cli::ui::format::local_time;
use optimus_cli::ui::output::{Terminal, pluralize};
use optimus_common::Timestamp;
use optimus_control_plane::recovery::restore::{self, RestoreSource, RestoreUntil};
use optimus_host::env::HostEnv;
use serde::Serialize;

use super::failure_from_error;
use super::keys::{DecryptArgs, read_root_key};
use super::server_dir::ServerDir;

pub const EXAMPLES: &str = "Examples:
  optimus cluster restore state.age --identity key.txt --root-key root.key.age
  optimus cluster restore state.age --identity key.txt \\
    --root-key root.key.age --archive /backup/archive \\
    --at 2026-11-23T10:30:00Z
  systemctl start optimus-server  # Then start the restored server";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Snapshot to restore (or a base-*.age file of an archive)
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory of the new server; must be empty or not exist [default: that of `optimus server`]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    key: DecryptArgs,
    /// Root key of the cluster: the key file itself, or a backup from `optimus cluster root-key export`
    #[arg(long, value_name = "FILE")]
    root_key: PathBuf,
    /// Log archive to replay on top of the snapshot (repeatable)
    #[arg(long = "archive", value_name = "DIR")]
    archives: Vec<PathBuf>,
    /// Stop replaying at this log index
    #[arg(long, value_name = "N", requires = "archives")]
    index: Option<u64>,
    /// Stop replaying at this time, such as 2026-11-23T10:30:00Z
    #[arg(long, value_name = "TIME", requires = "archives", conflicts_with = "index", value_parser = parse_time)]
    at: Option<Timestamp>,
    /// Address at which other servers will reach the new one (its --agent-listen)
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7601")]
    address: String,
    /// Read and verify everything without writing
    #[arg(long)]
    dry_run: bool,
}

/// Summary of a restore; also the `--json` output.
#[derive(Serialize)]
struct RestoreReport {
    cluster: String,
    exported_index: u64,
    restored_index: u64,
    restored_to: String,
    replayed: u64,
    /// Number of archive entries after the restore point, which were not replayed.
    left_out: u64,
    workloads: usize,
    nodes: usize,
    server: Option<u64>,
    data_dir: Option<PathBuf>,
}

pub fn run(args: Args, terminal: Terminal) -> Result<(), Failure> {
    const HEADLINE: &str = "cannot restore the cluster";
    let dir = ServerDir::locate(args.data_dir)?;
    let key = args.key.key(&terminal)?;
    let root = read_root_key(&args.root_key, Some(&key))?;
    let until = match (args.index, args.at) {
        (Some(index), _) => RestoreUntil::Index(index),
        (None, Some(at)) => RestoreUntil::Time(at),
        (None, None) => RestoreUntil::End,
    };
    let source = RestoreSource {
        export: &args.file,
        archives: &args.archives,
        until,
        key: &key,
    };
    let restored = restore::read(&source).map_err(|error| failure_from_error(HEADLINE, &error))?;
    restored
        .check_root_key(&root)
        .map_err(|error| failure_from_error(HEADLINE, &error))?;
    let to = restored.reached_at.unwrap_or(restored.export.taken_at);
    let mut report = RestoreReport {
        cluster: restored.export.cluster.to_string(),
        exported_index: restored.export.index,
        restored_index: restored.reached,
        restored_to: to.to_string(),
        replayed: restored.replayed,
        left_out: restored.skipped,
        workloads: restored.state.workloads.len(),
        nodes: restored.state.nodes.len(),
        server: None,
        data_dir: None,
    };
    if !args.dry_run {
        let _owner = dir.act_as_owner(&terminal)?;
        let timeline = restore::write(restored, &root, &dir.path, &args.address, &HostEnv::new())
            .map_err(|error| failure_from_error(HEADLINE, &error))?;
        report.server = Some(timeline.server);
        report.data_dir = Some(dir.path.clone());
    }
    if terminal.json {
        terminal.json_document(&report)?;
        return Ok(());
    }
    let RestoreReport {
        cluster,
        exported_index,
        restored_index,
        replayed,
        left_out,
        workloads,
        nodes,
        server,
        ..
    } = report;
    let restored_to = local_time(to);
    let entries = |n: u64| pluralize(n, "archive entry", "archive entries");
    terminal.line(&format!(
        "cluster     {cluster}: {}, {}",
        pluralize(workloads as u64, "workload", "workloads"),
        pluralize(nodes as u64, "node", "nodes")
    ))?;
    terminal.line(&format!("snapshot    index {exported_index}"))?;
    terminal.line(&format!(
        "restored    index {restored_index}, as of {restored_to} ({} replayed)",
        entries(replayed)
    ))?;
    terminal.line(&match (left_out, args.archives.is_empty()) {
        (0, true) => format!("lost        changes after {restored_to}: no archive was given"),
        (0, false) => format!("lost        changes after {restored_to}: the archive ends there"),
        (n, _) => format!(
            "skipped     {} after the restore point, and all later changes",
            entries(n)
        ),
    })?;
    match server {
        Some(server) => {
            terminal.note(&format!(
                "created server {server} with its data in {}",
                dir.path.display()
            ));
            terminal.note(&format!(
                "next: run `{}` at the address the agents use; keep the old servers off",
                dir.start_command()
            ));
            terminal.note("scheduling is paused: `optimus cluster` shows what resuming will stop, and `optimus cluster resume` resumes it");
        }
        None => terminal.note("nothing was written (--dry-run)"),
    }
    Ok(())
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    let quoted = serde_json::Value::String(text.to_owned());
    serde_json::from_value(quoted)
        .map_err(|_| "expected a time with a time zone, such as 2026-11-23T10:30:00Z".to_owned())
}
