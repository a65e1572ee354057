//! `optimus exec` and `optimus action`: run a command in a replica and attach to it.

use std::io::{self, IsTerminal, Read, Write};

use optimus_common::Name;
use optimus_common::attach::{End, PIECE_MAX, Size, channel};
use rustix::termios::{OptionalActions, Termios};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::args::Global;
use crate::commands::{ScopeArgs, Session};
use crate::error::{Exit, Failure};
use crate::output::Terminal;
use crate::socket::{FromCopy, Out, ToCopy};

pub const EXAMPLES: &str = "Examples:
  optimus exec web-0 -- sh                     a shell in the copy
  optimus exec web -- python3 manage.py shell  in the first copy that is ready
  optimus exec db-0 -- pg_dump shop > shop.sql
  optimus exec db-0 -- psql shop < shop.sql";

pub const ACTION_EXAMPLES: &str = "Examples:
  optimus action web migrate     what `actions = { migrate = \"...\" }` says, in the first copy that is ready
  optimus action web-1 clear-cache";

/// Maximum number of stdin chunks queued for sending.
const PIECES_WAITING: usize = 4;
/// Shells report death by a signal as this value plus the signal number.
const KILLED: i32 = 128;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Replica such as `web-0`, or a workload to use its first ready replica
    #[arg(value_name = "COPY")]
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
    #[arg(value_name = "COPY")]
    copy: String,
    /// Name of the action
    name: Name,
    #[command(flatten)]
    with: TerminalArgs,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, clap::Args)]
struct TerminalArgs {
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

pub async fn run(args: &Args, global: &Global, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.copy(&args.copy).await?;
    let command = serde_json::to_string(&args.command).map_err(anyhow::Error::from)?;
    let what = format!("cannot run `{}` in {name}", args.command.join(" "));
    inside(&session, &format!("{path}:exec"), vec![("command", command)], &args.with, &what).await
}

pub async fn action(args: &ActionArgs, global: &Global, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.copy(&args.copy).await?;
    let what = format!("cannot run action {} in {name}", args.name);
    inside(&session, &format!("{path}:action"), vec![("name", args.name.to_string())], &args.with, &what).await
}

/// Guard that puts the local terminal in raw mode, so that every key press is forwarded, and restores it on drop.
struct Raw(Termios);

impl Raw {
    fn set() -> io::Result<Self> {
        let before = rustix::termios::tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        rustix::termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Raw(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        let _ = rustix::termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0); // fails only if the terminal is gone
    }
}

fn size() -> Option<Size> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    Some(Size { columns: size.ws_col.max(1), rows: size.ws_row.max(1) })
}

async fn inside(
    session: &Session,
    path: &str,
    mut query: Vec<(&'static str, String)>,
    with: &TerminalArgs,
    what: &str,
) -> Result<(), Failure> {
    let size = size().filter(|_| !with.no_tty && io::stdin().is_terminal() && io::stdout().is_terminal());
    if let Some(size) = size {
        query.extend([("columns", size.columns.to_string()), ("rows", size.rows.to_string())]);
        query.extend(std::env::var("TERM").ok().filter(|term| !term.is_empty()).map(|term| ("term", term)));
    }
    let (to_copy, from_copy) = session.client.socket(path, &query, what).await?;
    let raw = size.map(|_| Raw::set()).transpose().map_err(anyhow::Error::from)?;
    // When the output is piped, terminal input is meant for the program at the end of the pipe (`| less`).
    let typed_elsewhere = io::stdin().is_terminal() && raw.is_none() && !with.interactive;
    let input = if typed_elsewhere { mpsc::channel(1).1 } else { read_input() };
    let ended = talk(to_copy, from_copy, input, raw.is_some()).await;
    drop(raw);
    match ended {
        Ok(End::Code(0)) => Ok(()),
        Ok(End::Code(code)) => Err(Failure::left(u8::try_from(code).unwrap_or(u8::MAX))),
        Ok(End::Signal(signal)) => Err(Failure::left(u8::try_from(KILLED + signal).unwrap_or(u8::MAX))),
        Ok(End::Error(why)) => Err(Failure::new(Exit::Failed, what).because(why)),
        Err(Ended::Interrupted) => Err(Failure::quiet(Exit::Interrupted)),
        Err(Ended::Broken(why)) => {
            Err(Failure::new(Exit::Unreachable, what).because(why).hint("the command was ended with the connection"))
        }
    }
}

enum Ended {
    Interrupted,
    Broken(String),
}

async fn talk(mut to_copy: ToCopy, mut from_copy: FromCopy, mut input: mpsc::Receiver<Vec<u8>>, terminal: bool) -> Result<End, Ended> {
    let broken = |error: io::Error| Ended::Broken(error.to_string());
    let mut resized = signal(SignalKind::window_change()).map_err(broken)?;
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt()).map_err(broken)?, signal(SignalKind::terminate()).map_err(broken)?);
    let feed = async {
        let mut asked = false;
        let mut open = true;
        loop {
            let sent = tokio::select! {
                piece = input.recv(), if open => {
                    // A terminal has no end-of-file of its own; closing it ends the whole session.
                    let piece = piece.unwrap_or_default();
                    open = !piece.is_empty();
                    to_copy.send(channel::INPUT, &piece).await
                }
                _ = resized.recv(), if terminal => match size().and_then(|size| serde_json::to_vec(&size).ok()) {
                    Some(size) => to_copy.send(channel::RESIZE, &size).await,
                    None => Ok(()),
                },
                // Forward the first signal to the command. A second one means that the user wants to exit.
                _ = interrupt.recv() => {
                    if std::mem::replace(&mut asked, true) {
                        return Ended::Interrupted;
                    }
                    to_copy.send(channel::SIGNAL, b"INT").await
                }
                _ = terminate.recv() => {
                    if std::mem::replace(&mut asked, true) {
                        return Ended::Interrupted;
                    }
                    to_copy.send(channel::SIGNAL, b"TERM").await
                }
            };
            if sent.is_err() {
                std::future::pending::<()>().await; // the receiving half reports the cause
            }
        }
    };
    let print = async {
        loop {
            let (channel, bytes) = match from_copy.next().await {
                Ok(Out::Piece(channel, bytes)) => (channel, bytes),
                Ok(Out::End(end)) => return Ok(end),
                Err(why) => return Err(Ended::Broken(why)),
            };
            let written = match channel {
                channel::OUTPUT => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush()),
                channel::ERRORS => io::stderr().write_all(&bytes),
                _ => Ok(()),
            };
            if written.is_err() {
                return Err(Ended::Interrupted); // the local output is closed
            }
        }
    };
    tokio::select! {
        ended = feed => Err(ended),
        end = print => end,
    }
}

/// Reads stdin in chunks and sends an empty chunk at EOF. Uses a detached thread, because a blocking read cannot be
/// cancelled.
fn read_input() -> mpsc::Receiver<Vec<u8>> {
    let (give, take) = mpsc::channel(PIECES_WAITING);
    std::thread::spawn(move || {
        let mut buffer = vec![0; PIECE_MAX];
        loop {
            let n = match io::stdin().read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.unwrap_or(0),
            };
            if give.blocking_send(buffer[..n].to_vec()).is_err() || n == 0 {
                return;
            }
        }
    });
    take
}
