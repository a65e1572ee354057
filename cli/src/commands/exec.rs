//! `optimus exec` and `optimus action`: run a command in a replica and attach to it.

use std::io::{self, IsTerminal, Read, Write};

use optimus_common::Name;
use optimus_common::attach::{AttachExit, STREAM_CHUNK_MAX, TerminalSize, channel};
use rustix::termios::{OptionalActions, Termios};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::client::Session;
use crate::client::socket::{ReplicaMessage, ReplicaReceiver, ReplicaSender};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus exec web-0 -- sh                     # Open a shell in a replica
  optimus exec web -- python3 manage.py shell  # Use the first ready replica
  optimus exec db-0 -- pg_dump shop > shop.sql
  optimus exec db-0 -- psql shop < shop.sql";

pub const ACTION_EXAMPLES: &str = "Examples:
  optimus action web migrate        # Run an action in the first ready replica
  optimus action web-1 clear-cache  # Run it in a specific replica";

/// Maximum number of stdin chunks queued for sending.
const CHUNK_QUEUE_LEN: usize = 4;
/// Shells report death by a signal as this value plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Replica such as `web-0`, or a workload to use its first ready replica
    #[arg(value_name = "REPLICA")]
    copy: String,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
    #[command(flatten)]
    with: TerminalArgs,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, clap::Args)]
pub struct ActionArgs {
    /// Replica such as `web-0`, or a workload to use its first ready replica
    #[arg(value_name = "REPLICA")]
    copy: String,
    /// Name of the action
    name: Name,
    #[command(flatten)]
    with: TerminalArgs,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct TerminalArgs {
    /// Do not allocate a TTY [default: allocate one if stdin and stdout are terminals]
    #[arg(long, short = 'T')]
    no_tty: bool,
    /// Forward terminal input even when the output is redirected
    #[arg(long, short = 'i')]
    interactive: bool,
    /// Accepted for compatibility; a TTY is allocated automatically
    #[arg(short = 't', hide = true)]
    tty: bool,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.resolve_replica(&args.copy).await?;
    let command = serde_json::to_string(&args.command).map_err(anyhow::Error::from)?;
    let headline = format!("cannot run `{}` in {name}", args.command.join(" "));
    attach(
        &session,
        &format!("{path}:exec"),
        vec![("command", command)],
        &args.with,
        Start::AtOnce,
        &headline,
    )
    .await
}

pub async fn action(
    args: &ActionArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.resolve_replica(&args.copy).await?;
    let headline = format!("cannot run action {} in {name}", args.name);
    attach(
        &session,
        &format!("{path}:action"),
        vec![("name", args.name.to_string())],
        &args.with,
        Start::AtOnce,
        &headline,
    )
    .await
}

/// Guard that puts the local terminal in raw mode, so that every key press is forwarded, and restores it on drop.
struct RawModeGuard(Termios);

impl RawModeGuard {
    fn enable() -> io::Result<Self> {
        let before = rustix::termios::tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        rustix::termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(RawModeGuard(before))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        let _ = rustix::termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0); // fails only if the terminal is gone
    }
}

fn terminal_size() -> Option<TerminalSize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some(TerminalSize {
        columns: size.ws_col.max(1),
        rows: size.ws_row.max(1),
    })
}

/// When the command of a session starts.
#[derive(PartialEq, Eq)]
pub(super) enum Start {
    AtOnce,
    /// After the server has sent [`channel::STARTED`].
    WhenAnnounced,
}

/// Prints notices until the command starts. Returns the result if the session ends first.
async fn wait_for_start(
    from_replica: &mut ReplicaReceiver,
) -> Option<Result<AttachExit, AttachError>> {
    loop {
        match from_replica.next().await {
            Ok(ReplicaMessage::Data(channel::STARTED, _)) => return None,
            Ok(ReplicaMessage::Data(channel::NOTICE, text)) => drop(print_notice(&text, false)), // stderr may be closed
            Ok(ReplicaMessage::Data(..)) => {}
            Ok(ReplicaMessage::End(end)) => return Some(Ok(end)),
            Err(cause) => return Some(Err(AttachError::Broken(cause))),
        }
    }
}

fn print_notice(text: &[u8], is_raw: bool) -> io::Result<()> {
    let text = String::from_utf8_lossy(text).replace(char::is_control, " ");
    let newline = if is_raw { "\r\n" } else { "\n" };
    write!(io::stderr(), "optimus: {text}{newline}")
}

pub(super) async fn attach(
    session: &Session,
    path: &str,
    mut query: Vec<(&'static str, String)>,
    terminal_args: &TerminalArgs,
    start: Start,
    headline: &str,
) -> Result<(), Failure> {
    let size = terminal_size().filter(|_| {
        !terminal_args.no_tty && io::stdin().is_terminal() && io::stdout().is_terminal()
    });
    if let Some(size) = size {
        query.extend([
            ("columns", size.columns.to_string()),
            ("rows", size.rows.to_string()),
        ]);
        query.extend(
            std::env::var("TERM")
                .ok()
                .filter(|term| !term.is_empty())
                .map(|term| ("term", term)),
        );
    }
    let (to_replica, mut from_replica) = session
        .client
        .open_websocket(path, &query, headline)
        .await?;
    if start == Start::WhenAnnounced
        && let Some(result) = wait_for_start(&mut from_replica).await
    {
        return exit_status(result, headline);
    }
    let raw = size
        .map(|_| RawModeGuard::enable())
        .transpose()
        .map_err(anyhow::Error::from)?;
    // When the output is piped, terminal input is meant for the program at the end of the pipe (`| less`).
    let ignore_stdin = io::stdin().is_terminal() && raw.is_none() && !terminal_args.interactive;
    let input = if ignore_stdin {
        mpsc::channel(1).1
    } else {
        read_input()
    };
    let result = relay_io(to_replica, from_replica, input, raw.is_some()).await;
    drop(raw);
    exit_status(result, headline)
}

fn exit_status(result: Result<AttachExit, AttachError>, headline: &str) -> Result<(), Failure> {
    match result {
        Ok(AttachExit::Code(0)) => Ok(()),
        Ok(AttachExit::Code(code)) => {
            Err(Failure::remote_exit(u8::try_from(code).unwrap_or(u8::MAX)))
        }
        Ok(AttachExit::Signal(signal)) => Err(Failure::remote_exit(
            u8::try_from(SIGNAL_EXIT_BASE + signal).unwrap_or(u8::MAX),
        )),
        Ok(AttachExit::Error(cause)) => Err(Failure::new(Exit::Failed, headline).because(cause)),
        Err(AttachError::Interrupted) => Err(Failure::quiet(Exit::Interrupted)),
        Err(AttachError::Broken(cause)) => Err(Failure::new(Exit::Unreachable, headline)
            .because(cause)
            .hint("the command was terminated when the connection closed")),
    }
}

enum AttachError {
    Interrupted,
    Broken(String),
}

async fn relay_io(
    mut to_replica: ReplicaSender,
    mut from_replica: ReplicaReceiver,
    mut input: mpsc::Receiver<Vec<u8>>,
    terminal: bool,
) -> Result<AttachExit, AttachError> {
    let broken = |error: io::Error| AttachError::Broken(error.to_string());
    let mut resized = signal(SignalKind::window_change()).map_err(broken)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(broken)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(broken)?;
    let forward_input = async {
        let mut signalled = false;
        let mut input_open = true;
        loop {
            let sent = tokio::select! {
                chunk = input.recv(), if input_open => {
                    // A terminal has no end-of-file of its own; closing it ends the whole session.
                    let chunk = chunk.unwrap_or_default();
                    input_open = !chunk.is_empty();
                    to_replica.send(channel::INPUT, &chunk).await
                }
                _ = resized.recv(), if terminal => match terminal_size().and_then(|size| serde_json::to_vec(&size).ok()) {
                    Some(size) => to_replica.send(channel::RESIZE, &size).await,
                    None => Ok(()),
                },
                // Forward the first signal to the command. A second one means that the user wants to exit.
                _ = interrupt.recv() => {
                    if std::mem::replace(&mut signalled, true) {
                        return AttachError::Interrupted;
                    }
                    to_replica.send(channel::SIGNAL, b"INT").await
                }
                _ = terminate.recv() => {
                    if std::mem::replace(&mut signalled, true) {
                        return AttachError::Interrupted;
                    }
                    to_replica.send(channel::SIGNAL, b"TERM").await
                }
            };
            if sent.is_err() {
                std::future::pending::<()>().await; // the receiving half reports the cause
            }
        }
    };
    let print = async {
        loop {
            let (channel, bytes) = match from_replica.next().await {
                Ok(ReplicaMessage::Data(channel, bytes)) => (channel, bytes),
                Ok(ReplicaMessage::End(end)) => return Ok(end),
                Err(cause) => return Err(AttachError::Broken(cause)),
            };
            let written = match channel {
                channel::OUTPUT => io::stdout()
                    .write_all(&bytes)
                    .and_then(|()| io::stdout().flush()),
                channel::STDERR => io::stderr().write_all(&bytes),
                channel::NOTICE => print_notice(&bytes, terminal),
                _ => Ok(()),
            };
            if written.is_err() {
                return Err(AttachError::Interrupted); // the local output is closed
            }
        }
    };
    tokio::select! {
        input_error = forward_input => Err(input_error),
        end = print => end,
    }
}

/// Reads stdin in chunks and sends an empty chunk at EOF. Uses a detached thread, because a blocking read cannot be
/// cancelled.
fn read_input() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(CHUNK_QUEUE_LEN);
    std::thread::spawn(move || {
        let mut buffer = vec![0; STREAM_CHUNK_MAX];
        loop {
            let n = match io::stdin().read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.unwrap_or(0),
            };
            if sender.blocking_send(buffer[..n].to_vec()).is_err() || n == 0 {
                return;
            }
        }
    });
    receiver
}
