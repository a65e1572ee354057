//! Online backups of managed databases: connects the worker to a command in the replica, so that nothing is frozen.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::OnlineMethod;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::{self, Database, Engine};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;

use super::dump::Spool;
use super::remote::Tunnel;
use crate::driver::command::{Command, CommandExit, Input, Output};
use crate::driver::{Run, exec_captured};
use crate::storage::volumes::variable_name;

const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of one piece of the worker's SQL.
const INPUT_MAX: usize = 4 << 10;
/// Bytes kept from the end of the command's diagnostic output.
const DIAGNOSTICS_MAX: usize = 4 << 10;
/// Maximum number of characters of the command's error message.
const MESSAGE_MAX: usize = 200;

#[derive(Debug, thiserror::Error)]
pub(super) enum RelayError {
    #[error("{0}")]
    Command(String),
    #[error("the connection to the backup worker failed: {0}")]
    Worker(#[from] io::Error),
}

/// A database that can be backed up while it runs.
pub(super) struct OnlineDatabase {
    pub engine: Engine,
    run: Arc<dyn Run>,
    argv: Vec<String>,
}

/// The socket at which the worker reaches an [`OnlineDatabase`].
pub(super) struct Relay<'a> {
    database: &'a OnlineDatabase,
    socket: Tunnel,
    _dir: Spool,
}

/// Returns whether PostgreSQL's settings allow its backup mode, and the slot that keeps the WAL without an archive.
fn allows_backup_mode(database: &Database, archives_wal: bool) -> bool {
    let forbids = |(name, value): (&String, &String)| match name.to_ascii_lowercase().as_str() {
        "wal_level" => value.eq_ignore_ascii_case("minimal"),
        "max_replication_slots" => value == "0" && !archives_wal,
        _ => false,
    };
    !database.settings.iter().any(forbids)
}

impl OnlineDatabase {
    /// Returns `None` if the workload has no online method, or serves no clients whom a freeze would delay.
    pub async fn find(
        spec: &WorkloadSpec,
        runs: &[Arc<dyn Run>],
        archives_wal: bool,
    ) -> Option<Self> {
        let settings = spec.database.as_deref()?;
        let argv = match settings.engine {
            Engine::Postgres if allows_backup_mode(settings, archives_wal) => {
                database::command(&["shell", "admin", "-X", "-qAt", "-d", "postgres"])
            }
            Engine::Mariadb => {
                let volume = variable_name(spec.placement.volumes.first()?.as_str());
                crate::database::current_command(spec, &volume, "backup")?
            }
            _ => return None,
        };
        let run = runs.first()?;
        let ready = exec_captured(&**run, database::command(&["ready"]), READY_TIMEOUT).await;
        ready
            .is_ok_and(|ready| ready.code == 0)
            .then(|| OnlineDatabase {
                engine: settings.engine,
                run: Arc::clone(run),
                argv,
            })
    }

    /// Creates the worker's socket in `dir`.
    pub fn listen(&self, dir: Spool) -> io::Result<Relay<'_>> {
        Ok(Relay {
            database: self,
            socket: Tunnel::new(&dir.0, "database")?,
            _dir: dir,
        })
    }
}

impl Relay<'_> {
    pub fn method(&self) -> OnlineMethod {
        let path = self.socket.path().to_owned();
        match self.database.engine {
            Engine::Postgres => OnlineMethod::Postgres { session: path },
            _ => OnlineMethod::Mariadb { stream: path },
        }
    }

    /// Runs the command once the worker connects. The connection closes when this returns.
    pub async fn serve(&self) -> Result<(), RelayError> {
        let mut stream: UnixStream = self.socket.accept().await?;
        let (reader, mut writer) = stream.split();
        let is_session = self.database.engine == Engine::Postgres;
        let (input_sender, input) = mpsc::channel(1);
        let (output, output_receiver) = mpsc::channel(4);
        let command = self.database.run.exec(Command {
            argv: self.database.argv.clone(),
            terminal: None,
            input,
            output,
        });
        let work = async {
            tokio::join!(
                command,
                forward_output(output_receiver, &mut writer, is_session)
            )
        };
        let (exit, diagnostics) = tokio::select! {
            ended = work => ended,
            error = forward_input(reader, input_sender) => return Err(error.into()),
        };
        let diagnostics = diagnostics?;
        let last_line = diagnostics.lines().last().unwrap_or("it printed no reason");
        match exit {
            Ok(CommandExit::Code(0)) if is_session => Ok(()),
            Ok(CommandExit::Code(0)) => Ok(writer.write_u32_le(0).await?),
            Ok(_) => Err(RelayError::Command(
                last_line.chars().take(MESSAGE_MAX).collect(),
            )),
            Err(reason) => Err(RelayError::Command(reason)),
        }
    }
}

/// Passes the worker's SQL to the command, until the worker disconnects.
async fn forward_input(mut reader: ReadHalf<'_>, input: mpsc::Sender<Input>) -> io::Error {
    loop {
        let mut bytes = Vec::with_capacity(INPUT_MAX);
        match reader.read_buf(&mut bytes).await {
            Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => drop(input.send(Input::Bytes(bytes)).await), // the exit status shows why the command has ended
            Err(error) => return error,
        }
    }
}

/// Passes the command's output to the worker: all of a session's, and otherwise the standard output, in chunks.
/// Returns the end of the standard error.
async fn forward_output(
    mut output: mpsc::Receiver<Output>,
    writer: &mut WriteHalf<'_>,
    is_session: bool,
) -> io::Result<String> {
    let mut diagnostics = Vec::new();
    while let Some(Output { is_stderr, bytes }) = output.recv().await {
        if is_stderr {
            diagnostics.extend_from_slice(&bytes);
            diagnostics.drain(..diagnostics.len().saturating_sub(DIAGNOSTICS_MAX));
        }
        if is_session {
            writer.write_all(&bytes).await?;
        } else if !is_stderr && !bytes.is_empty() {
            let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            writer.write_u32_le(length).await?;
            writer.write_all(&bytes).await?;
        }
    }
    Ok(String::from_utf8_lossy(&diagnostics).into_owned())
}
