//! Messages and file descriptors on the control socket.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use optimus_common::codec;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};

/// Name of the control socket in the proxy's directory, which only the agent's user may enter.
pub const SOCKET_FILE: &str = "control.sock";
/// Maximum size of a control message. The largest holds a whole routing table.
pub const MESSAGE_MAX: usize = 512 << 20;

pub async fn connect(dir: &Path) -> io::Result<UnixStream> {
    let dir = File::open(dir)?;
    UnixStream::connect(short_path(&dir, SOCKET_FILE)).await
}

/// Binds the control socket, atomically replacing an existing one.
pub fn bind(dir: &Path) -> io::Result<UnixListener> {
    let dir = File::open(dir)?;
    let new = short_path(&dir, "control.new");
    let _ = std::fs::remove_file(&new); // left by a proxy that died here
    let listener = UnixListener::bind(&new)?;
    std::fs::rename(new, short_path(&dir, SOCKET_FILE))?;
    Ok(listener)
}

/// Returns a path that fits in a socket address (108 bytes), however deep the directory is.
fn short_path(dir: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into()
}

/// Writes a MessagePack value, prefixed by its length.
pub async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let payload = codec::to_msgpack(message);
    stream
        .write_all(&[&(payload.len() as u32).to_be_bytes()[..], &payload].concat())
        .await?;
    stream.flush().await
}

/// Reads a value written by [`send`], and nothing after it.
pub async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max: usize,
) -> io::Result<T> {
    let length = stream.read_u32().await? as usize;
    if length > max {
        return Err(io::Error::other(format!(
            "a message of {length} bytes exceeds the limit of {max}"
        )));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    codec::from_msgpack(&payload).map_err(io::Error::other)
}

pub async fn send_fd(stream: &UnixStream, fd: BorrowedFd<'_>) -> io::Result<()> {
    let send = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let fds = [fd];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&fds));
        Ok(rustix::net::sendmsg(
            stream,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::NOSIGNAL,
        )?)
    };
    stream.async_io(Interest::WRITABLE, send).await.map(drop)
}

pub async fn receive_fd(stream: &UnixStream) -> io::Result<OwnedFd> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        rustix::net::recvmsg(
            stream,
            &mut [IoSliceMut::new(&mut [0])],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        fd.ok_or_else(|| io::Error::other("expected a file descriptor"))
    };
    stream.async_io(Interest::READABLE, receive).await
}
