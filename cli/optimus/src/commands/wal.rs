//! `optimus wal`: the command that a database calls to archive its WAL through the agent.

use std::path::PathBuf;

use optimus_backup_engine::wal::push::push;
use optimus_cli::ui::error::{Exit, Failure, escape_control};
use optimus_common::wal::{SOCKET_VARIABLE, WalResponse};

pub const EXAMPLES: &str = "Examples:
  # In postgresql.conf
  archive_mode = on
  archive_timeout = 60
  archive_command = 'optimus wal push %p'";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: WalCommand,
}

#[derive(Debug, clap::Subcommand)]
enum WalCommand {
    /// Archive one WAL segment; succeeds once it is encrypted and on the agent's disk, or no backup needs it
    #[command(after_help = EXAMPLES)]
    Push {
        /// Path of the segment, which PostgreSQL passes as %p
        file: PathBuf,
    },
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let WalCommand::Push { file } = &args.what;
    let failed = |cause: String| {
        Failure::new(
            Exit::Failed,
            format!(
                "cannot archive {}",
                escape_control(&file.display().to_string())
            ),
        )
        .because(cause)
    };
    let socket = std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from).ok_or_else(|| {
        failed(format!("{SOCKET_VARIABLE} is not set"))
            .hint("run this inside a replica whose project file sets backup = { continuous = \"postgres\" }")
    })?;
    match push(&socket, file).map_err(|error| failed(error.to_string()))? {
        WalResponse::Stored | WalResponse::AlreadyArchived | WalResponse::Unneeded => Ok(()),
        WalResponse::Refused { why: cause } => Err(failed(escape_control(&cause))),
        WalResponse::Send { .. } => Err(failed("the agent requested the segment twice".into())),
    }
}
