//! Executes a command beside a process workload. The runner starts the command, so it has the same identity and limits
//! as the workload and cannot outlive it.
//!
//! The agent creates the pipes or terminal, keeps its ends, and passes the others to the runner over its socket. The
//! connection represents the command: closing it kills the command's whole session, and the runner's last message on it
//! is the exit status.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use optimus_common::attach::{STREAM_CHUNK_MAX, Terminal, TerminalSize};
use optimus_runner::{ExecExit, ExecSpec, Request};
use rustix::fs::{MemfdFlags, OFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest};

use super::run::run_blocking;
use super::supervisor;
use crate::driver::command::{Command, CommandExit, Input, Output};

/// How long output is still read after the command exits, in case other processes hold it open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the runner to start a command. This can take a while on a busy host, and a backup waits for it.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of a line from the runner.
const LINE_MAX: u64 = 1 << 10;

/// The agent's ends of a command's stdio.
struct StdioEnds {
    input: OwnedFd,
    output: OwnedFd,
    /// `None` for a terminal, which merges stdout and stderr.
    errors: Option<OwnedFd>,
}

/// Creates the stdio of a command. Returns the agent's ends and the command's ends.
fn make_stdio(terminal: Option<&Terminal>) -> io::Result<(StdioEnds, [OwnedFd; 3])> {
    if let Some(Terminal { size, name: _ }) = terminal {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let ours = rustix::pty::openpt(flags)?;
        rustix::pty::grantpt(&ours)?;
        rustix::pty::unlockpt(&ours)?;
        let theirs = rustix::pty::ioctl_tiocgptpeer(&ours, flags)?;
        resize(&ours, *size)?;
        let ends = StdioEnds {
            input: ours.try_clone()?,
            output: ours,
            errors: None,
        };
        return Ok((ends, [theirs.try_clone()?, theirs.try_clone()?, theirs]));
    }
    let pipe = || rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC);
    let (their_input, input) = pipe()?;
    let (output, their_output) = pipe()?;
    let (errors, their_errors) = pipe()?;
    Ok((
        StdioEnds {
            input,
            output,
            errors: Some(errors),
        },
        [their_input, their_output, their_errors],
    ))
}

fn resize(terminal: impl AsFd, size: TerminalSize) -> io::Result<()> {
    let size = Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(rustix::termios::tcsetwinsize(terminal, size)?)
}

/// Asks the runner to start the command.
fn start(
    run_dir: &Path,
    request: &ExecSpec,
    terminal: Option<&Terminal>,
) -> io::Result<(StdioEnds, UnixStream)> {
    let (ends, theirs) = make_stdio(terminal)?;
    let mut file = File::from(rustix::fs::memfd_create("order", MemfdFlags::CLOEXEC)?);
    file.write_all(&request.encode())?;
    io::Seek::rewind(&mut file)?;
    let socket = supervisor::connect(run_dir)?;
    socket.set_read_timeout(Some(START_TIMEOUT))?;
    let [input, output, errors] = &theirs;
    let files = [file.as_fd(), input.as_fd(), output.as_fd(), errors.as_fd()];
    let mut control_space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
    let mut control = SendAncillaryBuffer::new(&mut control_space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    rustix::net::sendmsg(
        &socket,
        &[IoSlice::new(Request::Exec.encode().as_bytes())],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    let mut line = Vec::new();
    #[expect(
        clippy::unbuffered_bytes,
        reason = "the bytes after the line belong to another reader"
    )]
    for byte in (&socket).take(LINE_MAX).bytes() {
        match byte? {
            b'\n' => break,
            byte => line.push(byte),
        }
    }
    let line = String::from_utf8_lossy(&line);
    match line.split_once(' ') {
        Some(("ok", _)) => Ok((ends, socket)),
        Some(("error", "not a request")) => Err(io::Error::other(
            "the replica was started by an older agent; restart it to run commands in it",
        )),
        Some(("error", why)) => Err(io::Error::other(why.to_owned())),
        _ => Err(io::Error::other("the replica is stopping")),
    }
}

/// Executes a command beside the process in `run_dir`.
pub(super) async fn run(run_dir: &Path, command: Command) -> Result<CommandExit, String> {
    let Command {
        argv,
        terminal,
        mut input,
        output,
    } = command;
    let env = terminal
        .iter()
        .map(|terminal| ("TERM".to_owned(), terminal.name.clone()))
        .collect();
    let request = ExecSpec {
        argv,
        env,
        terminal: terminal.is_some(),
    };
    let run_dir = run_dir.to_owned();
    let started = run_blocking(move || start(&run_dir, &request, terminal.as_ref())).await;
    let (ends, socket) = started.map_err(|e| e.to_string())?;
    relay_io(ends, socket, &mut input, output)
        .await
        .map_err(|e| e.to_string())
}

async fn relay_io(
    ends: StdioEnds,
    socket: UnixStream,
    input: &mut tokio::sync::mpsc::Receiver<Input>,
    output: tokio::sync::mpsc::Sender<Output>,
) -> io::Result<CommandExit> {
    let StdioEnds {
        input: to_command,
        output: from_command,
        errors,
    } = ends;
    let from_command = register_async(from_command, Interest::READABLE)?;
    let errors = errors
        .map(|e| register_async(e, Interest::READABLE))
        .transpose()?;
    let terminal = errors.is_none();
    let to_command = register_async(to_command, Interest::WRITABLE)?;
    socket.set_nonblocking(true)?;
    let (runner, mut to_runner) = tokio::net::UnixStream::from_std(socket)?.into_split();

    let exit = async {
        let mut lines = BufReader::new(runner).lines();
        while let Some(line) = lines.next_line().await? {
            match ExecExit::decode(&line) {
                Some(ExecExit::Code(code)) => return Ok(CommandExit::Code(code)),
                Some(ExecExit::Signal(signal)) => return Ok(CommandExit::Signal(signal)),
                None if line == "exit" => break,
                None => {} // acknowledgement of a signal
            }
        }
        Err(io::Error::other(
            "the command ended because the replica stopped",
        ))
    };
    let forward_input = async {
        let mut to_command = Some(to_command);
        while let Some(item) = input.recv().await {
            match (item, &to_command) {
                (Input::Bytes(bytes), Some(fd)) if write_all(fd, &bytes).await.is_err() => {
                    to_command = None
                } // the command closed its input
                // A terminal has no EOF, so send Ctrl-D.
                (Input::End, Some(fd)) if terminal => drop(write_all(fd, &[4]).await),
                (Input::End, _) => to_command = None,
                (Input::Resize(size), Some(fd)) if terminal => resize(fd.get_ref(), size)?,
                (Input::Signal(signal), _) => {
                    to_runner
                        .write_all(Request::ExecSignal { signal }.encode().as_bytes())
                        .await?
                }
                _ => {}
            }
        }
        Err::<CommandExit, _>(io::Error::other("the client disconnected"))
    };
    let read = async {
        let errors = async {
            if let Some(errors) = &errors {
                forward_output(errors, true, &output).await;
            }
        };
        tokio::join!(forward_output(&from_command, false, &output), errors);
    };
    tokio::pin!(read);
    let mut all_read = false;
    let ended = async {
        tokio::select! {
            exit = exit => exit,
            disconnected = forward_input => disconnected,
        }
    };
    tokio::pin!(ended);
    let exit = loop {
        tokio::select! {
            exit = &mut ended => break exit?,
            () = &mut read, if !all_read => all_read = true,
        }
    };
    // A background child may hold the pipes open, so stop reading after a timeout. Output that only waits for a slow
    // client must not be lost.
    while !all_read {
        all_read =
            tokio::time::timeout(DRAIN_TIMEOUT, &mut read).await.is_ok() || output.capacity() > 0;
    }
    Ok(exit)
}

fn register_async(fd: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    rustix::fs::fcntl_setfl(&fd, rustix::fs::fcntl_getfl(&fd)? | OFlags::NONBLOCK)?;
    // SAFETY: the `OwnedFd` is moved in, so the descriptor stays open and nothing else closes it.
    unsafe { AsyncFd::register_with_interest(fd, interest) }.map_err(io::Error::from)
}

async fn write_all(fd: &AsyncFd<OwnedFd>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let n = fd
            .async_io(Interest::WRITABLE, |fd| Ok(rustix::io::write(fd, bytes)?))
            .await?;
        bytes = &bytes[n..];
    }
    Ok(())
}

/// Forwards output until EOF, which a terminal reports as an error, or until the receiver is dropped.
async fn forward_output(
    fd: &AsyncFd<OwnedFd>,
    is_error_output: bool,
    output: &tokio::sync::mpsc::Sender<Output>,
) {
    let mut buffer = vec![0; STREAM_CHUNK_MAX];
    while let Ok(n @ 1..) = fd
        .async_io(Interest::READABLE, |fd| {
            Ok(rustix::io::read(fd, &mut buffer[..])?)
        })
        .await
    {
        if output
            .send(Output {
                is_stderr: is_error_output,
                bytes: buffer[..n].to_vec(),
            })
            .await
            .is_err()
        {
            return;
        }
    }
}
