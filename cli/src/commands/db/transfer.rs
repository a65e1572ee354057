//! `optimus db dump` and `optimus db import`: stream a dump from or to the database's replica.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flate2::read::MultiGzDecoder;
use optimus_api_types::v1::Database;
use optimus_common::attach::{AttachExit, STREAM_CHUNK_MAX, channel};
use optimus_common::spec::database::Engine;
use optimus_common::{Bytes, WorkloadKey};
use tokio::sync::mpsc;

use super::{DatabaseArgs, exec_request};
use crate::client::Session;
use crate::client::socket::ReplicaMessage;
use crate::flags::GlobalArgs;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

/// Maximum size of the engine's messages that are kept, from the end.
const MESSAGES_MAX: usize = 4000;
/// Number of bytes that identify a format.
const MAGIC_LEN: u64 = 6;
const UNCERTAIN_IMPORT: &str =
    "once it is ready, the database has either all of its previous data or all of the input";

#[derive(Debug, clap::Args)]
pub struct DumpArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Write to this file, which appears only when the dump is complete [default: standard output]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// SQL, a pg_dump archive or an RDB file, optionally compressed with gzip [default: standard input]
    file: Option<PathBuf>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

pub async fn dump(args: &DumpArgs, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    if args.file.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage("a dump is not written to a terminal")
            .hint("pass --file FILE, or redirect the output"));
    }
    let (session, Database { key, .. }) = args.database.open(global, terminal, "dump").await?;
    let headline = format!("cannot dump {key}");
    let Some(path) = &args.file else {
        return run_script(
            &session,
            &key,
            &["dump"],
            None,
            &mut io::stdout(),
            &headline,
        )
        .await;
    };
    let failed = |error: io::Error| {
        Failure::new(Exit::Failed, &headline).because(format!("{}: {error}", path.display()))
    };
    if path.metadata().is_ok_and(|meta| !meta.is_file()) {
        return Err(
            Failure::usage(&headline).because(format!("{} is not a regular file", path.display()))
        );
    }
    let mut file =
        tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new("."))).map_err(failed)?;
    run_script(&session, &key, &["dump"], None, &mut file, &headline).await?;
    file.as_file().sync_all().map_err(failed)?;
    let size = file
        .persist(path)
        .map_err(|error| failed(error.error))?
        .metadata()?
        .len();
    terminal.note(&format!(
        "wrote {} to {}",
        Bytes(size).human(),
        path.display()
    ));
    Ok(())
}

pub async fn import(
    args: &ImportArgs,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let path = args.file.as_deref().filter(|path| *path != Path::new("-"));
    if path.is_none() && terminal.stdin_tty {
        return Err(Failure::usage("there is nothing to import")
            .hint("pass a file, or pipe a dump to this command"));
    }
    let (
        session,
        Database {
            key,
            engine,
            replication,
            ..
        },
    ) = args.database.open(global, terminal, "import").await?;
    let headline = format!("cannot import into {key}");
    let (format, input) = open_input(path, engine, terminal).map_err(|error| {
        let name = path.map_or("standard input".into(), Path::to_string_lossy);
        Failure::usage(&headline).because(format!("{name}: {error}"))
    })?;
    confirm_required(
        &terminal,
        args.yes,
        &format!("This will replace all data in {key}, and close its connections."),
    )?;
    let id = std::process::id().to_string() + &crate::ui::output::now().0.to_string();
    run_script(
        &session,
        &key,
        &["import-load", &id, format],
        Some(input),
        &mut io::sink(),
        &headline,
    )
    .await
    .map_err(|failure| failure.hint("the database was not changed"))?;
    let epoch = match replication {
        Some(_) => fetch_epoch(&session, &key).await?,
        None => None,
    };
    terminal.note("replacing the data");
    run_script(
        &session,
        &key,
        &["import-commit", &id],
        None,
        &mut io::sink(),
        &headline,
    )
    .await
    .map_err(|failure| {
        match failure
            .detail
            .iter()
            .any(|line| line.contains("previous data"))
        {
            true => failure,
            false => failure.hint(UNCERTAIN_IMPORT),
        }
    })?;
    // A primary that was replaced by force can still commit.
    if epoch.is_some()
        && epoch
            != fetch_epoch(&session, &key)
                .await
                .map_err(|failure| failure.hint(UNCERTAIN_IMPORT))?
    {
        return Err(Failure::new(Exit::Failed, headline)
            .because("the primary changed during the import")
            .hint(UNCERTAIN_IMPORT));
    }
    if terminal.json {
        terminal.json_document(&super::fetch(&session, &key).await?)?;
    }
    terminal.note(&format!("imported into {key}"));
    Ok(())
}

async fn fetch_epoch(session: &Session, key: &WorkloadKey) -> Result<Option<u64>, Failure> {
    let database = super::fetch(session, key).await?;
    Ok(database.replication.map(|replication| replication.epoch))
}

type Input = Box<dyn Read + Send>;

/// Returns the first bytes of an input, and the input from its start.
fn peek(mut input: Input) -> io::Result<(Vec<u8>, Input)> {
    let mut magic = Vec::new();
    input.by_ref().take(MAGIC_LEN).read_to_end(&mut magic)?;
    Ok((magic.clone(), Box::new(io::Cursor::new(magic).chain(input))))
}

/// Returns the format of a dump, as the database's script names it, and its uncompressed content.
fn open_input(
    path: Option<&Path>,
    engine: Engine,
    terminal: Terminal,
) -> io::Result<(&'static str, Input)> {
    let (source, total): (Input, u64) = match path {
        Some(path) => (Box::new(File::open(path)?), path.metadata()?.len()),
        None => (Box::new(io::stdin()), 0),
    };
    let progress = Progress {
        source,
        total,
        done: 0,
        shown_at: Instant::now(),
        terminal,
    };
    let (magic, input) = match peek(Box::new(progress))? {
        (magic, input) if magic.starts_with(b"\x1f\x8b") => {
            peek(Box::new(MultiGzDecoder::new(input)))?
        }
        plain => plain,
    };
    let is_rdb = magic.starts_with(b"REDIS") || magic.starts_with(b"VALKEY");
    let is_archive = magic.starts_with(b"PGDMP") || magic == b"toc.da";
    let other_compressions: [&[u8]; 4] = [b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh", b"PK\x03\x04"];
    if other_compressions
        .iter()
        .any(|start| magic.starts_with(start))
    {
        return Err(io::Error::other(
            "it is compressed, but not with gzip; decompress it and pipe it to this command",
        ));
    }
    let is_text = match std::str::from_utf8(&magic) {
        Ok(text) => !text.contains(|c: char| c.is_control() && !c.is_whitespace()),
        Err(error) => error.error_len().is_none(),
    };
    let format = match engine {
        _ if magic.is_empty() => return Err(io::Error::other("it is empty")),
        Engine::Postgres if is_archive => "archive",
        Engine::Postgres | Engine::Mariadb if is_text && !is_rdb && !is_archive => "sql",
        Engine::Valkey | Engine::Redis if is_rdb => "rdb",
        _ => {
            let title = engine.facts().title;
            return Err(io::Error::other(format!(
                "it is not a dump for {title}; see `optimus help db import`"
            )));
        }
    };
    Ok((format, input))
}

/// Reports how much of an input has been read. `total` is 0 if it is unknown.
struct Progress {
    source: Input,
    total: u64,
    done: u64,
    shown_at: Instant,
    terminal: Terminal,
}

impl Read for Progress {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.done += count as u64;
        let interval = Duration::from_secs(if self.terminal.stderr_tty { 1 } else { 10 });
        if self.shown_at.elapsed() >= interval {
            self.shown_at = Instant::now();
            let share = (self.done * 100).checked_div(self.total);
            let share =
                share.map(|percent| format!(" of {} ({percent}%)", Bytes(self.total).human()));
            let line = format!(
                "sent {}{}",
                Bytes(self.done).human(),
                share.unwrap_or_default()
            );
            // The cursor returns to the start of the line, so that the next message replaces it.
            match self.terminal.stderr_tty {
                true => self.terminal.note_raw(&format!("\x1b[K{line}\r")),
                false => self.terminal.note(&line),
            }
        }
        Ok(count)
    }
}

/// Reads an input in chunks, of which the last is empty or an error. Uses a detached thread, because a blocking read
/// cannot be cancelled.
fn read_chunks(mut input: Input) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(4);
    std::thread::spawn(move || {
        loop {
            let mut chunk = Vec::new();
            let read = input
                .by_ref()
                .take(STREAM_CHUNK_MAX as u64)
                .read_to_end(&mut chunk);
            let is_last = !matches!(read, Ok(1..));
            if sender.blocking_send(read.map(|_| chunk)).is_err() || is_last {
                return;
            }
        }
    });
    receiver
}

/// Runs a subcommand of the database's script. Its messages become the cause of a failure, or are printed.
async fn run_script(
    session: &Session,
    key: &WorkloadKey,
    words: &[&str],
    input: Option<Input>,
    output: &mut (dyn Write + Send),
    headline: &str,
) -> Result<(), Failure> {
    let failed = |cause: String| Failure::new(Exit::Failed, headline).because(cause);
    let (path, query) = exec_request(session, key, words).await?;
    let (mut to_replica, mut from_replica) = session
        .client
        .open_websocket(&path, &query, headline)
        .await?;
    let mut chunks = read_chunks(input.unwrap_or_else(|| Box::new(io::empty())));
    let send = async {
        while let Some(chunk) = chunks.recv().await {
            match chunk {
                Err(error) => return failed(format!("cannot read the input: {error}")),
                Ok(chunk) if to_replica.send(channel::INPUT, &chunk).await.is_ok() => {}
                Ok(_) => break, // The receiving half reports the cause.
            }
        }
        std::future::pending().await
    };
    let mut messages = Vec::new();
    let receive = async {
        loop {
            match from_replica.next().await {
                Ok(ReplicaMessage::Data(channel::OUTPUT, bytes)) => {
                    let written = output.write_all(&bytes).and_then(|()| output.flush());
                    written.map_err(|error| failed(format!("cannot write the output: {error}")))?;
                }
                Ok(ReplicaMessage::Data(_, bytes)) => {
                    messages.extend_from_slice(&bytes);
                    messages.drain(..messages.len().saturating_sub(MESSAGES_MAX));
                }
                Ok(ReplicaMessage::End(exit)) => return Ok(exit),
                Err(_) => {
                    return Err(Failure::new(Exit::Unreachable, headline)
                        .because("the connection to the server was lost"));
                }
            }
        }
    };
    let exit = tokio::select! {
        failure = send => Err(failure),
        exit = receive => exit,
    };
    if session.terminal.stderr_tty {
        session.terminal.note_raw("\x1b[K");
    }
    let lines: Vec<String> = String::from_utf8_lossy(&messages)
        .lines()
        .map(escape_control)
        .collect();
    let mut failure = match exit? {
        AttachExit::Code(0) => {
            lines.iter().for_each(|line| session.terminal.note(line));
            return Ok(());
        }
        AttachExit::Code(code) if lines.is_empty() => {
            failed(format!("the database's tools exited with code {code}"))
        }
        AttachExit::Code(_) => Failure::new(Exit::Failed, headline),
        AttachExit::Signal(signal) => failed(format!(
            "the database's tools were killed by signal {signal}"
        )),
        AttachExit::Error(cause) => failed(cause),
    };
    failure.detail.extend(lines);
    Err(failure)
}
