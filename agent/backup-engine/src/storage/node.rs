//! Client for a repository hosted on another node ([`super::append_only_server`]). The agent relays the bytes through a
//! server.
//!
//! A broken connection is reopened and the request repeated, as all requests are idempotent. The agent sends the first
//! byte of each connection. It is either [`OPEN`] or is followed by an error message, and [`REFUSED`] means that
//! retrying is pointless.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use optimus_common::codec;
use parking_lot::Mutex;
use rustic_core::Id;

use super::throttle::{Throttle, split_into_chunks};
use super::wire::{self, StorageRequest, StorageResponse};
use super::{Kind, Storage, WalFile, retry_delays};

/// Number of concurrent connections. The engine reads and writes from several threads.
const CONNECTIONS: usize = 3;
/// Read and write timeout. It covers transferring a file to the other node and syncing it there.
const IO_TIMEOUT: Duration = Duration::from_secs(120);
/// First byte of a connection that reached the other node.
const OPEN: u8 = 1;
/// First byte of a connection that was refused permanently.
const REFUSED: u8 = 2;
/// Maximum length of the error message.
const REASON_MAX: u64 = 1024;

#[derive(Debug)]
pub struct NodeStorage {
    name: String,
    socket: PathBuf,
    connections: [Mutex<Option<UnixStream>>; CONNECTIONS],
    /// Whether a further connection could not be opened. Only the first is then opened again.
    is_limited: AtomicBool,
    throttle: Throttle,
    /// Set when all retries have failed. Until the node responds again, each request is tried only once.
    is_unreachable: AtomicBool,
}

impl NodeStorage {
    /// Creates a client for the node `name`. `socket` is the path of the agent's relay socket.
    pub fn new(name: &str, socket: &Path, upload_throttle: Throttle) -> Self {
        NodeStorage {
            name: name.to_owned(),
            socket: socket.to_owned(),
            connections: Default::default(),
            is_limited: AtomicBool::new(false),
            throttle: upload_throttle,
            is_unreachable: AtomicBool::new(false),
        }
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let mut stream = crate::socket::connect(&self.socket)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut first = [0];
        stream.read_exact(&mut first)?;
        if first == [OPEN] {
            return Ok(stream);
        }
        let mut reason = String::new();
        (&stream).take(REASON_MAX).read_to_string(&mut reason)?;
        Err(io::Error::new(
            if first == [REFUSED] {
                io::ErrorKind::PermissionDenied
            } else {
                io::ErrorKind::Other
            },
            reason,
        ))
    }

    /// Sends a request on one connection. An outer error means that the connection broke and the outcome is unknown.
    fn try_request(
        &self,
        connection: &mut Option<UnixStream>,
        request: &StorageRequest,
        content: &[Bytes],
    ) -> io::Result<io::Result<Bytes>> {
        let stream = match connection {
            Some(stream) => stream,
            None => connection.insert(self.connect()?),
        };
        wire::send(stream, request, &[])?;
        for chunk in split_into_chunks(content) {
            std::thread::sleep(self.throttle.reserve(chunk.len()));
            stream.write_all(&chunk)?;
        }
        match wire::read_header::<StorageResponse>(stream)?.ok_or(io::ErrorKind::UnexpectedEof)? {
            StorageResponse::Done { length } => wire::read_content(stream, length).map(Ok),
            StorageResponse::Failed { code, message } => {
                Ok(Err(io::Error::new(code.kind(), message)))
            }
        }
    }

    fn request(&self, storage_request: &StorageRequest, content: &[Bytes]) -> io::Result<Bytes> {
        let may_open = !self.is_limited.load(Ordering::Relaxed);
        let free = (self.connections.iter().enumerate()).find_map(|(index, connection)| {
            let connection = connection.try_lock()?;
            (index == 0 || may_open || connection.is_some()).then_some((index, connection))
        });
        let (index, mut connection) = free.unwrap_or_else(|| (0, self.connections[0].lock()));
        let mut delays = retry_delays();
        loop {
            let is_new = connection.is_none();
            let connection_error = match self.try_request(&mut connection, storage_request, content)
            {
                Ok(response) => {
                    self.is_unreachable.store(false, Ordering::Relaxed);
                    return response.map_err(|error| self.with_location(&error));
                }
                Err(connection_error) => connection_error,
            };
            *connection = None;
            // Operations that each wait for a further connection would never free one for each other.
            if is_new && index > 0 {
                self.is_limited.store(true, Ordering::Relaxed);
                drop(connection);
                return self.request(storage_request, content);
            }
            // A reused connection may have broken long ago, so its failure is always retried.
            let is_final = connection_error.kind() == io::ErrorKind::PermissionDenied
                || (is_new && self.is_unreachable.load(Ordering::Relaxed));
            match delays.next().filter(|_| !is_final) {
                Some(delay) => std::thread::sleep(delay),
                None => {
                    self.is_unreachable.store(true, Ordering::Relaxed);
                    return Err(self.with_location(&connection_error));
                }
            }
        }
    }

    fn removal_denied(&self) -> io::Result<()> {
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "only {} can delete data from the repository that it hosts",
                self.location()
            ),
        ))
    }

    fn with_location(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.location()))
    }
}

impl Storage for NodeStorage {
    fn location(&self) -> String {
        format!("node {}", self.name)
    }

    fn create(&self) -> io::Result<()> {
        self.request(&StorageRequest::Create, &[]).map(drop)
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        let listing = self.request(&StorageRequest::List { kind }, &[])?;
        wire::entries(&listing).ok_or_else(|| {
            self.with_location(&io::Error::new(
                io::ErrorKind::InvalidData,
                "invalid response to a list request",
            ))
        })
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        self.request(
            &StorageRequest::Read {
                kind,
                id: *id,
                range: None,
            },
            &[],
        )
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        let part = self.request(
            &StorageRequest::Read {
                kind,
                id: *id,
                range: Some((offset, length as u64)),
            },
            &[],
        )?;
        if part.len() == length {
            Ok(part)
        } else {
            Err(self.with_location(&io::ErrorKind::UnexpectedEof.into()))
        }
    }

    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        let length = content.iter().map(|part| part.len() as u64).sum();
        self.request(
            &StorageRequest::Write {
                kind,
                id: *id,
                length,
            },
            &content,
        )
        .map(drop)
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.request(&StorageRequest::Remove { kind, id: *id }, &[])
            .map(drop)
    }

    fn sweep(&self) -> io::Result<()> {
        self.removal_denied()
    }

    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        let listing = self.request(
            &StorageRequest::ListWal {
                name: name.to_owned(),
            },
            &[],
        )?;
        codec::from_msgpack(&listing).map_err(|_| {
            self.with_location(&io::Error::new(
                io::ErrorKind::InvalidData,
                "invalid response to a list request",
            ))
        })
    }

    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        self.request(
            &StorageRequest::ReadWal {
                name: name.to_owned(),
                file: file.clone(),
            },
            &[],
        )
    }

    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()> {
        let file = WalFile {
            size: content.len() as u64,
            ..file.clone()
        };
        self.request(
            &StorageRequest::WriteWal {
                name: name.to_owned(),
                file,
            },
            &[content],
        )
        .map(drop)
    }

    fn remove_wal(&self, _name: &str, _file: &WalFile) -> io::Result<()> {
        self.removal_denied()
    }
}
