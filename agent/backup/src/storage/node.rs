//! Client for a repository hosted on another node ([`super::append_only_server`]). The agent relays the bytes through a
//! server.
//!
//! A broken connection is reopened and the request repeated, as all requests are idempotent. The agent sends the first
//! byte of each connection. It is either [`OPEN`] or is followed by an error message, and [`REFUSED`] means that
//! retrying is pointless.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use optimus_common::codec;
use rustic_core::Id;

use super::pace::{Pace, pieces};
use super::wire::{self, Answer, Ask};
use super::{Kind, LogFile, Storage, pauses};

/// Number of concurrent connections. The engine reads and writes from several threads.
const WAYS: usize = 3;
/// Read and write timeout. It covers transferring a file to the other node and syncing it there.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// First byte of a connection that reached the other node.
const OPEN: u8 = 1;
/// First byte of a connection that was refused permanently.
const REFUSED: u8 = 2;
/// Maximum length of the error message.
const REASON_MAX: u64 = 1024;

#[derive(Debug)]
pub struct Node {
    name: String,
    socket: PathBuf,
    ways: [Mutex<Option<UnixStream>>; WAYS],
    pace: Pace,
    /// Set when all retries have failed. Until the node responds again, each request is tried only once.
    is_gone: AtomicBool,
}

impl Node {
    /// Creates a client for the node `name`. `socket` is the path of the agent's relay socket.
    pub fn new(name: &str, socket: &Path, pace: Pace) -> Self {
        Node { name: name.to_owned(), socket: socket.to_owned(), ways: Default::default(), pace, is_gone: AtomicBool::new(false) }
    }

    fn connect(&self) -> io::Result<UnixStream> {
        // Connect through the directory's descriptor, because socket paths are limited to 107 bytes.
        let (dir, name) = (self.socket.parent().unwrap_or(Path::new("/")), self.socket.file_name().unwrap_or_default());
        let dir = File::open(dir)?;
        let mut stream = UnixStream::connect(format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), name.to_string_lossy()))?;
        stream.set_read_timeout(Some(SILENCE_MAX))?;
        stream.set_write_timeout(Some(SILENCE_MAX))?;
        let mut first = [0];
        stream.read_exact(&mut first)?;
        if first == [OPEN] {
            return Ok(stream);
        }
        let mut reason = String::new();
        (&stream).take(REASON_MAX).read_to_string(&mut reason)?;
        Err(io::Error::new(if first == [REFUSED] { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other }, reason))
    }

    /// Sends a request on one connection. An outer error means that the connection broke and the outcome is unknown.
    fn try_ask(&self, way: &mut Option<UnixStream>, ask: &Ask, content: &[Bytes]) -> io::Result<io::Result<Bytes>> {
        let stream = match way {
            Some(stream) => stream,
            None => way.insert(self.connect()?),
        };
        wire::send(stream, ask, &[])?;
        for piece in pieces(content) {
            std::thread::sleep(self.pace.pause(piece.len()));
            stream.write_all(&piece)?;
        }
        match wire::head::<Answer>(stream)?.ok_or(io::ErrorKind::UnexpectedEof)? {
            Answer::Done { length } => wire::content(stream, length).map(Ok),
            Answer::Failed { why, message } => Ok(Err(io::Error::new(why.kind(), message))),
        }
    }

    fn ask(&self, ask: &Ask, content: &[Bytes]) -> io::Result<Bytes> {
        let mut way = match self.ways.iter().find_map(|way| way.try_lock().ok()) {
            Some(way) => way,
            None => self.ways[0].lock().unwrap_or_else(PoisonError::into_inner),
        };
        let mut pauses = pauses();
        loop {
            let is_new = way.is_none();
            let broke = match self.try_ask(&mut way, ask, content) {
                Ok(answer) => {
                    self.is_gone.store(false, Ordering::Relaxed);
                    return answer.map_err(|error| self.about(&error));
                }
                Err(broke) => broke,
            };
            *way = None;
            // A reused connection may have broken long ago, so its failure is always retried.
            let is_final = broke.kind() == io::ErrorKind::PermissionDenied || (is_new && self.is_gone.load(Ordering::Relaxed));
            match pauses.next().filter(|_| !is_final) {
                Some(pause) => std::thread::sleep(pause),
                None => {
                    self.is_gone.store(true, Ordering::Relaxed);
                    return Err(self.about(&broke));
                }
            }
        }
    }

    fn not_ours(&self) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("only {} itself removes something there", self.location())))
    }

    fn about(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.location()))
    }
}

impl Storage for Node {
    fn location(&self) -> String {
        format!("node {}", self.name)
    }

    fn create(&self) -> io::Result<()> {
        self.ask(&Ask::Create, &[]).map(drop)
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        let listing = self.ask(&Ask::List { kind }, &[])?;
        wire::entries(&listing).ok_or_else(|| self.about(&io::Error::new(io::ErrorKind::InvalidData, "it answers with no listing")))
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        self.ask(&Ask::Read { kind, id: *id, part: None }, &[])
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        let part = self.ask(&Ask::Read { kind, id: *id, part: Some((offset, length as u64)) }, &[])?;
        if part.len() == length { Ok(part) } else { Err(self.about(&io::ErrorKind::UnexpectedEof.into())) }
    }

    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        let length = content.iter().map(|part| part.len() as u64).sum();
        self.ask(&Ask::Write { kind, id: *id, length }, &content).map(drop)
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.ask(&Ask::Remove { kind, id: *id }, &[]).map(drop)
    }

    fn sweep(&self) -> io::Result<()> {
        self.not_ours()
    }

    fn log(&self, name: &str) -> io::Result<Vec<LogFile>> {
        let listing = self.ask(&Ask::Log { name: name.to_owned() }, &[])?;
        codec::from_msgpack(&listing).map_err(|_| self.about(&io::Error::new(io::ErrorKind::InvalidData, "it answers with no listing")))
    }

    fn read_log(&self, name: &str, file: &LogFile) -> io::Result<Bytes> {
        self.ask(&Ask::ReadLog { name: name.to_owned(), file: file.clone() }, &[])
    }

    fn write_log(&self, name: &str, file: &LogFile, content: Bytes) -> io::Result<()> {
        let file = LogFile { size: content.len() as u64, ..file.clone() };
        self.ask(&Ask::WriteLog { name: name.to_owned(), file }, &[content]).map(drop)
    }

    fn remove_log(&self, _name: &str, _file: &LogFile) -> io::Result<()> {
        self.not_ours()
    }
}
