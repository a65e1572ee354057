//! `optimus wal`: the command that a database calls to archive its WAL through the agent.

use std::path::PathBuf;

use optimus_backup::wal::push::push;
use optimus_common::wal::{Answer, SOCKET_VARIABLE};

use crate::error::{Exit, Failure, printable};

pub const EXAMPLES: &str = "Examples:
  archive_command = 'optimus wal push %p'         in postgresql.conf, with archive_mode = on and archive_timeout = 60";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Archive one WAL segment; succeeds once it is encrypted and on the agent's disk, or no backup needs it
    #[command(before_help = EXAMPLES)]
    Push {
        /// Path of the segment, which PostgreSQL passes as %p
        file: PathBuf,
    },
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let What::Push { file } = &args.what;
    let failed =
        |why: String| Failure::new(Exit::Failed, format!("cannot hand over {}", printable(&file.display().to_string()))).because(why);
    let socket = std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from).ok_or_else(|| {
        failed(format!("{SOCKET_VARIABLE} is not set"))
            .hint("this runs inside a copy whose project file says: backup = { continuous = \"postgres\" }")
    })?;
    match push(&socket, file).map_err(|error| failed(error.to_string()))? {
        Answer::Kept | Answer::There | Answer::Unneeded => Ok(()),
        Answer::Refused { why } => Err(failed(printable(&why))),
        Answer::Send { .. } => Err(failed("the agent asked for it twice".into())),
    }
}
