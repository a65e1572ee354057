//! Executes a command inside a container through the engine's exec API.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::exec::{ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use futures_util::{Stream, StreamExt};
use optimus_common::attach::{STREAM_CHUNK_MAX, TerminalSize};
use optimus_common::backoff::Backoff;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::engine::CALL_TIMEOUT;
use super::run::ContainerRun;
use crate::driver::command::{Command, CommandExit, Input, Output};

/// Interval for polling whether the command has exited. Usually the command has exited by the time its output ends.
const POLL_INTERVAL: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

/// One exec instance. Dropping it before it exits kills the command.
struct Exec {
    run: Arc<ContainerRun>,
    id: String,
    ended: bool,
}

impl Drop for Exec {
    fn drop(&mut self) {
        if !self.ended {
            let exec = Exec {
                run: Arc::clone(&self.run),
                id: std::mem::take(&mut self.id),
                ended: true,
            };
            self.run
                .env
                .spawn
                .spawn("exec-end", Box::pin(async move { exec.kill().await }));
        }
    }
}

impl Exec {
    /// Signals the command directly, because the engine has no API for it. The engine reports a host pid, and cgroup
    /// membership confirms that it belongs to this container.
    async fn signal(&self, signal: i32) {
        let id = self.id.clone();
        let found = self
            .run
            .engine
            .call(CALL_TIMEOUT, |docker| async move {
                docker.inspect_exec(&id).await
            })
            .await;
        let running = found.ok().filter(|found| found.running == Some(true));
        let main = running
            .and_then(|found| i32::try_from(found.pid?).ok())
            .and_then(Pid::from_raw);
        let (Some(main), Some(group)) = (main, &self.run.group) else {
            return;
        };
        let members = group
            .pids()
            .into_iter()
            .filter_map(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let session = rustix::process::getsid(Some(main)).unwrap_or(main);
        // A signal goes to the command only, but SIGKILL goes to its whole session.
        let targets = members.filter(|&pid| {
            pid == main
                || signal == libc::SIGKILL && rustix::process::getsid(Some(pid)) == Ok(session)
        });
        for pid in targets {
            // SAFETY: signal numbers are validated where they are parsed.
            let _ =
                rustix::process::kill_process(pid, unsafe { Signal::from_raw_unchecked(signal) }); // the process may already be gone
        }
    }

    /// Kills the command. Polls for a while, because the caller may have cancelled while the engine was still starting
    /// it.
    async fn kill(&self) {
        let mut delay = POLL_INTERVAL.initial;
        let mut waited = Duration::ZERO;
        while waited < CALL_TIMEOUT {
            let id = self.id.clone();
            let found = self
                .run
                .engine
                .call(CALL_TIMEOUT, |docker| async move {
                    docker.inspect_exec(&id).await
                })
                .await;
            match found {
                Ok(found) if found.running == Some(true) => self.signal(libc::SIGKILL).await,
                Ok(found) if found.exit_code.is_none() => {}
                Ok(_) | Err(_) => return, // the command or its container has exited
            }
            self.run.env.clock.sleep(delay).await;
            waited += delay;
            delay = POLL_INTERVAL.next_delay(delay);
        }
    }

    async fn wait_for_exit(&mut self) -> Result<CommandExit, String> {
        let mut delay = POLL_INTERVAL.initial;
        loop {
            let id = self.id.clone();
            let found = self
                .run
                .engine
                .call(CALL_TIMEOUT, |docker| async move {
                    docker.inspect_exec(&id).await
                })
                .await;
            let found = found.map_err(|e| e.to_string())?;
            if found.running != Some(true) {
                self.ended = true;
                let code = found.exit_code.and_then(|code| i32::try_from(code).ok());
                return code.map(CommandExit::Code).ok_or_else(|| {
                    "the container engine did not report the command's exit code".to_owned()
                });
            }
            self.run.env.clock.sleep(delay).await;
            delay = POLL_INTERVAL.next_delay(delay);
        }
    }
}

pub(super) async fn run_command(
    run: &Arc<ContainerRun>,
    command: Command,
) -> Result<CommandExit, String> {
    let Command {
        argv,
        terminal,
        mut input,
        output,
    } = command;
    let config = ExecConfig {
        cmd: Some(argv),
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(terminal.is_some()),
        env: terminal
            .as_ref()
            .map(|terminal| vec![format!("TERM={}", terminal.name)]),
        ..ExecConfig::default()
    };
    let name = run.name.clone();
    let created = run
        .engine
        .call(CALL_TIMEOUT, |docker| async move {
            docker.create_exec(&name, config).await
        })
        .await;
    let mut exec = Exec {
        run: Arc::clone(run),
        id: created.map_err(|e| e.to_string())?.id,
        ended: false,
    };
    let options = StartExecOptions {
        tty: terminal.is_some(),
        output_capacity: Some(STREAM_CHUNK_MAX),
        ..StartExecOptions::default()
    };
    let id = exec.id.clone();
    let started = run
        .engine
        .call(CALL_TIMEOUT, |docker| async move {
            docker.start_exec(&id, Some(options)).await
        })
        .await;
    let StartExecResults::Attached {
        output: chunks,
        input: to_command,
    } = started.map_err(|e| e.to_string())?
    else {
        return Err("the engine did not attach to the command".to_owned());
    };
    if let Some(terminal) = &terminal {
        exec.resize(terminal.size).await;
    }
    tokio::select! {
        () = forward_output(chunks, output) => {}
        () = exec.forward_input(to_command, &mut input, terminal.is_some()) => return Err("the client disconnected".to_owned()),
    }
    tokio::select! {
        exit = exec.wait_for_exit() => exit,
        () = async { while input.recv().await.is_some() {} } => Err("the client disconnected".to_owned()),
    }
}

impl Exec {
    async fn resize(&self, size: TerminalSize) {
        let id = self.id.clone();
        let options = ResizeExecOptions {
            height: size.rows,
            width: size.columns,
        };
        let resized = self
            .run
            .engine
            .call(CALL_TIMEOUT, |docker| async move {
                docker.resize_exec(&id, options).await
            })
            .await;
        if let Err(error) = resized {
            tracing::debug!(%error, "failed to resize a terminal in a container");
        }
    }

    async fn forward_input(
        &self,
        to_command: Pin<Box<dyn AsyncWrite + Send>>,
        input: &mut mpsc::Receiver<Input>,
        terminal: bool,
    ) {
        let mut to_command = Some(to_command);
        while let Some(chunk) = input.recv().await {
            match (chunk, &mut to_command) {
                (Input::Bytes(bytes), Some(pipe)) => {
                    let written = async {
                        pipe.write_all(&bytes).await?;
                        pipe.flush().await
                    };
                    if written.await.is_err() {
                        to_command = None;
                    }
                }
                // A terminal has no EOF, so send Ctrl-D.
                (Input::End, Some(pipe)) if terminal => drop(pipe.write_all(&[4]).await),
                (Input::End, Some(pipe)) => {
                    let _ = pipe.shutdown().await; // the command may already have exited
                    to_command = None;
                }
                (Input::Resize(size), _) if terminal => self.resize(size).await,
                (Input::Signal(signal), _) => self.signal(signal).await,
                _ => {}
            }
        }
    }
}

async fn forward_output(
    mut chunks: Pin<Box<dyn Stream<Item = Result<LogOutput, bollard::errors::Error>> + Send>>,
    output: mpsc::Sender<Output>,
) {
    while let Some(Ok(chunk)) = chunks.next().await {
        let errors = matches!(chunk, LogOutput::StdErr { .. });
        for bytes in chunk.into_bytes().chunks(STREAM_CHUNK_MAX) {
            if output
                .send(Output {
                    is_stderr: errors,
                    bytes: bytes.to_vec(),
                })
                .await
                .is_err()
            {
                return;
            }
        }
    }
}
