//! `optimus cluster archive`: verifies a Raft log archive against a snapshot.

use std::path::PathBuf;

use optimus_cli::ui::error::Failure;
use optimus_cli::ui::output::{Terminal, pluralize};
use optimus_control_plane::recovery::archive::{Archive, ArchiveError};
use optimus_control_plane::recovery::export;
use serde::Serialize;

use super::failure_from_error;
use super::keys::DecryptArgs;

pub const EXAMPLES: &str = "Examples:
  optimus cluster archive /backup/archive --from state.age --identity key.txt";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory written by `optimus server --archive-dir` (repeatable: archives of several servers are read together)
    #[arg(value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// Snapshot that the archive continues from
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    #[command(flatten)]
    key: DecryptArgs,
}

#[derive(Serialize)]
struct ArchiveSummary {
    from: u64,
    to: u64,
    segments: usize,
    entries: u64,
}

pub fn run(args: &Args, terminal: Terminal) -> Result<(), Failure> {
    const HEADLINE: &str = "cannot use the archive";
    let key = args.key.key(&terminal)?;
    let export = export::read_file(&args.from, &key).map_err(|error| {
        failure_from_error(&format!("cannot read {}", args.from.display()), &error)
    })?;
    let archive = Archive::open(&args.dirs, export.head.cluster)
        .map_err(|error| failure_from_error(HEADLINE, &error))?;
    let mut entries = 0;
    let walk = archive.walk(
        export.head.covered_index,
        u64::MAX,
        &key,
        |_| -> Result<bool, ArchiveError> {
            entries += 1;
            Ok(true)
        },
    );
    let walk = walk.map_err(|error| failure_from_error(HEADLINE, &error))?;
    let verified = ArchiveSummary {
        from: export.head.covered_index + 1,
        to: walk.reached,
        segments: archive.len(),
        entries,
    };
    let segments = pluralize(verified.segments as u64, "segment", "segments");
    if terminal.json {
        terminal.json_document(&verified)?;
    } else if entries == 0 {
        terminal.line(&format!(
            "no entries after the snapshot (index {}); the archive has {segments} and ends at index {}",
            export.head.covered_index,
            archive.end()
        ))?;
    } else {
        terminal.line(&format!(
            "verified entries {} to {} in {segments}: complete and in order",
            verified.from, verified.to
        ))?;
    }
    Ok(())
}
