//! Tunnels to repositories hosted on other nodes, and serves the repositories that this node hosts.
//!
//! ```text
//! worker --socket--> Tunnel --QUIC--> server --QUIC--> Backups::serve_repository --stdin--> worker `--keep`
//! ```
//! The two workers speak the storage protocol. Everything between them only relays bytes.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{BackupLimits, WORKER_SUBCOMMAND};
use optimus_common::protocol::{
    Message, PeerRejection, RepositoryOpen, RepositoryReady, RepositoryServe,
};
use optimus_common::reason::code;
use optimus_host::transport::{FrameReader, FrameWriter, STREAMS_TO_AGENT, STREAMS_TO_SERVER};
use quinn::{RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::Backups;
use crate::network::ServerLink;

/// Maximum concurrent connections to the repositories hosted here. Another node uses three per backup run, and one per
/// database while it ships WAL. Further connections are rejected, and their workers retry.
///
/// Each connection holds a QUIC stream, so the limit leaves streams for the node's other requests. The margin must
/// exceed an eighth of the streams, because quinn makes closed streams available again in batches of that size.
pub(super) const SERVING_MAX: usize = STREAMS_TO_AGENT as usize * 2 / 3;
/// Maximum concurrent connections to repositories on other nodes. Further connections wait. The limit leaves streams
/// for the agent's session and for artifact downloads.
pub(super) const TUNNELED_MAX: usize = STREAMS_TO_SERVER as usize * 3 / 4;
/// Timeout for opening a connection. The worker retries after it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of the server's response to an open request.
const RESPONSE_MAX: usize = 4 << 10;
/// Relay buffer size.
const BUFFER_SIZE: usize = 256 << 10;
/// First byte sent to the worker. `CLOSED` (temporary failure) and `REFUSED` (permanent) are followed by the reason.
const OPEN: u8 = 1;
const CLOSED: u8 = 0;
const REFUSED: u8 = 2;

/// A Unix socket for a worker. Each connection is relayed to the remote repository.
pub(super) struct Tunnel {
    path: PathBuf,
    listener: UnixListener,
}

impl Tunnel {
    /// Binds the socket in `dir`, which only the agent's user may enter.
    pub fn new(dir: &Path, name: &str) -> io::Result<Self> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)?;
        let path = dir.join(name);
        let _ = fs::remove_file(&path); // may be left from a previous agent
        // Bind through the directory's descriptor, because socket paths are limited to 107 bytes.
        let dir_handle = File::open(dir)?;
        let listener =
            UnixListener::bind(format!("/proc/self/fd/{}/{name}", dir_handle.as_raw_fd()))?;
        Ok(Tunnel { path, listener })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Waits for one connection, for a caller that serves it itself.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }

    /// Accepts and relays connections until the future is dropped. Each connection holds one of `permits`.
    pub async fn serve(
        self,
        link: watch::Receiver<Option<ServerLink>>,
        permits: Arc<Semaphore>,
        request: RepositoryOpen,
    ) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                worker = self.listener.accept() => match worker {
                    Ok((worker, _)) => drop(connections.spawn(relay_connection(worker, link.clone(), Arc::clone(&permits), request.clone()))),
                    Err(error) => return tracing::warn!(%error, "failed to accept a tunnel connection from a backup worker"),
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path); // a leftover socket is harmless
    }
}

async fn relay_connection(
    mut worker: UnixStream,
    mut link: watch::Receiver<Option<ServerLink>>,
    permits: Arc<Semaphore>,
    request: RepositoryOpen,
) {
    let Ok(Ok(_permit)) = tokio::time::timeout(OPEN_TIMEOUT, permits.acquire()).await else {
        let reason = format!(
            "this node already has {TUNNELED_MAX} connections to repositories on other nodes"
        );
        return reject(worker, CLOSED, &reason).await;
    };
    let opened = tokio::time::timeout(OPEN_TIMEOUT, open(&mut link, request)).await;
    let (first, reason) = match opened
        .unwrap_or_else(|_| Err("timed out waiting for a server to open the tunnel".into()))
    {
        Ok(Ok((to, from))) => {
            if worker.write_all(&[OPEN]).await.is_ok() {
                let (from_worker, to_worker) = worker.into_split();
                relay(from, to_worker, from_worker, to).await;
            }
            return;
        }
        Ok(Err(reason)) => (REFUSED, reason),
        Err(reason) => (CLOSED, reason),
    };
    reject(worker, first, &reason).await;
}

async fn reject(mut worker: UnixStream, first: u8, reason: &str) {
    let _ = worker
        .write_all(&[&[first], reason.as_bytes()].concat())
        .await; // the worker may have exited
}

/// The opened streams, or the reason for a permanent refusal.
type OpenResult = Result<(SendStream, RecvStream), String>;

async fn open(
    link: &mut watch::Receiver<Option<ServerLink>>,
    request: RepositoryOpen,
) -> Result<OpenResult, String> {
    let server = link
        .wait_for(Option::is_some)
        .await
        .map_err(|error| error.to_string())?
        .clone();
    let server = server.ok_or("not connected to a server")?;
    let (send, receive) = server
        .connection
        .open_bi()
        .await
        .map_err(|error| error.to_string())?;
    let mut writer = FrameWriter::new(send);
    let mut reader = FrameReader::new(receive, RESPONSE_MAX);
    writer
        .send(request)
        .await
        .map_err(|error| error.to_string())?;
    match reader.next().await {
        Ok(Some(Message::RepositoryReady(RepositoryReady {}))) => {
            Ok(Ok((writer.into_stream(), reader.into_stream())))
        }
        Ok(Some(Message::PeerRejection(refused))) if refused.code == code::FORBIDDEN.code => {
            Ok(Err(refused.message))
        }
        Ok(Some(Message::PeerRejection(PeerRejection { message, .. }))) => Err(message),
        Ok(_) => Err("unexpected response from the server".into()),
        Err(error) => Err(error.to_string()),
    }
}

/// Copies bytes in both directions until both have ended or one fails.
async fn relay(
    from_a: impl AsyncRead + Unpin,
    to_b: impl AsyncWrite + Unpin,
    from_b: impl AsyncRead + Unpin,
    to_a: impl AsyncWrite + Unpin,
) {
    if let Err(error) = tokio::try_join!(copy_and_close(from_a, to_b), copy_and_close(from_b, to_a))
    {
        tracing::debug!(%error, "repository tunnel disconnected"); // the worker reconnects
    }
}

/// Copies `from` to `to`, then closes `to`. It owns `to`, because shutting down a pipe does nothing: a child process
/// sees the end of its input only when the pipe is dropped.
async fn copy_and_close(
    from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_SIZE, from), &mut to).await?;
    to.shutdown().await
}

impl Backups {
    /// Returns the directory of a repository hosted for other nodes.
    pub(super) fn hosted_repository_dir(&self, project: &str, environment: &str) -> PathBuf {
        self.hosted_dir.join(project).join(environment)
    }

    /// Serves a hosted repository to a client that a server has already authorized.
    pub async fn serve_repository(
        &self,
        request: RepositoryServe,
        reader: FrameReader,
        mut writer: FrameWriter,
    ) {
        let directory =
            self.hosted_repository_dir(request.project.as_str(), request.environment.as_str());
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .arg(WORKER_SUBCOMMAND)
            .arg("--keep")
            .arg(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let started = self
            .serving
            .try_acquire()
            .map_err(|_| "the node is serving too many repository connections".to_owned())
            .and_then(|permit| {
                let mut worker = self
                    .spawn_worker(&mut command, BackupLimits::default())
                    .map_err(|error| format!("failed to start the repository worker: {error}"))?;
                let pipes = worker
                    .child
                    .stdin
                    .take()
                    .zip(worker.child.stdout.take())
                    .ok_or("the repository worker has no standard input")?;
                Ok((permit, worker, pipes))
            });
        let (_permit, worker, (input, output)) = match started {
            Ok(started) => started,
            Err(message) => {
                let refused = PeerRejection {
                    code: code::INTERNAL.code.into(),
                    message,
                };
                let _ = writer.send(refused).await.and_then(|()| writer.finish()); // the client may have left
                return;
            }
        };
        if writer.send(RepositoryReady {}).await.is_ok() {
            relay(reader.into_stream(), input, output, writer.into_stream()).await;
        }
        worker.kill().await;
    }
}
