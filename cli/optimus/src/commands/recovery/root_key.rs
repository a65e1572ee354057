//! `optimus cluster root-key`: exports or rotates the root key.

use std::path::{Path, PathBuf};

use optimus_api_types::v1::ActionResponse;
use optimus_cli::client::Session;
use optimus_cli::ui::confirm::confirm_if_interactive;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::Terminal;
use optimus_control_plane::identity::root_key::RootKey;
use optimus_control_plane::recovery::crypt;
use optimus_host::files;

use super::failure_from_error;
use super::keys::{EncryptArgs, RootKeyArgs};
use super::server_dir::ServerDir;

pub const EXAMPLES: &str = "Examples:
  optimus cluster root-key export --to root.key.age --recipient age1...
  optimus cluster root-key rotate  # All servers must be reachable";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: RootKeyCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RootKeyCommand {
    /// Write an encrypted backup of the local server's root key, which a restore requires
    #[command(after_help = EXAMPLES)]
    Export {
        /// Output file; overwritten if it exists
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// Data directory of the server, which may be running [default: that of `optimus server`]
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
        #[command(flatten)]
        lock: EncryptArgs,
    },
    /// Rotate the root key on all servers; earlier snapshots and archives still need the old key
    #[command(after_help = EXAMPLES)]
    Rotate {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub async fn run(
    args: Args,
    session: impl FnOnce() -> Result<Session, Failure>,
    terminal: Terminal,
) -> Result<(), Failure> {
    match args.what {
        RootKeyCommand::Export {
            to,
            data_dir,
            lock: encrypt_args,
        } => export(&to, data_dir, &encrypt_args, terminal),
        RootKeyCommand::Rotate { yes } => rotate(&session()?, yes).await,
    }
}

async fn rotate(session: &Session, yes: bool) -> Result<(), Failure> {
    let warning = "This will replace the root key on all servers. New snapshots and archives will need the new key to be restored.";
    confirm_if_interactive(&session.terminal, yes, warning)?;
    let empty_body = serde_json::json!({});
    let headline = "cannot rotate the root key";
    let response = session
        .client
        .post::<ActionResponse>("/v1/cluster:rotate-root-key", &empty_body, headline)
        .await?
        .value;
    if session.terminal.json {
        return Ok(session.terminal.json_document(&response)?);
    }
    session.terminal.note(
        "rotated the root key; back it up with `optimus cluster root-key export`.\n\
         Earlier snapshots and archives need the old key, which servers keep as root.key.retired",
    );
    Ok(())
}

fn export(
    to: &Path,
    data_dir: Option<PathBuf>,
    encryption: &EncryptArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    const HEADLINE: &str = "cannot export the root key";
    let dir = ServerDir::locate(data_dir)?;
    let encryption = encryption.encryption_key(&terminal)?;
    RootKeyArgs::from_env().unlock()?;
    // Opening the key rewrites its file if a passphrase is set for the first time.
    let owner = dir.act_as_owner(&terminal)?;
    let key = RootKey::open(&dir.path).map_err(|error| failure_from_error(HEADLINE, &error))?;
    drop(owner);
    let key = key.ok_or_else(|| {
        Failure::new(Exit::NotFound, HEADLINE)
            .because(format!("no root key found in {}", dir.path.display()))
            .hint("pass a server's data directory with --data-dir")
    })?;
    let sealed = crypt::encrypt(&encryption, key.to_text().as_bytes())
        .map_err(|error| failure_from_error(HEADLINE, &error))?;
    files::write_private(to, &sealed).map_err(|error| failure_from_error(HEADLINE, &error))?;
    terminal.note(&format!("wrote {}; store it separately from snapshots: together they give full access to the cluster", to.display()));
    Ok(())
}
