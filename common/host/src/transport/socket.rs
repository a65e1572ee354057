//! A UDP socket for QUIC endpoints that wakes its thread only for incoming packets.
//!
//! Tokio's socket is always registered for writability too. The kernel signals that after every sent packet, so each
//! send would wake the sending thread. This socket waits for writability only after a send would block. It also avoids
//! the extra system call that Tokio makes after a read has drained the socket.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Debug)]
pub(super) struct Socket {
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Set when a send would block, and cleared when the socket is writable again.
    full: AtomicBool,
}

impl Socket {
    /// Registers `socket` with the caller's runtime.
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?; // makes the socket non-blocking
        Ok(Self {
            io: register(socket, Interest::READABLE)?,
            state,
            full: AtomicBool::new(false),
        })
    }
}

fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    // SAFETY: the socket is moved in, so its descriptor stays the same and nothing else closes it.
    unsafe { AsyncFd::register_with_interest(socket, interest) }.map_err(io::Error::from)
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // The only possible error is `WouldBlock`.
        self.state
            .send(self.io.get_ref().into(), transmit)
            .inspect_err(|_| self.full.store(true, Ordering::Release))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.io.poll_read_ready(cx))?;
            match self.state.recv(self.io.get_ref().into(), bufs, meta) {
                Ok(n) => {
                    // A partial batch means the socket is drained. The next packet raises a new readiness event.
                    if n < bufs.len().min(BATCH_SIZE) {
                        ready.clear_ready();
                    }
                    return Poll::Ready(Ok(n));
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
                Err(e) => return Poll::Ready(Err(e)),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Waits for the socket to become writable, on behalf of one connection.
#[derive(Debug)]
struct WritablePoller {
    socket: Arc<Socket>,
    /// A duplicate descriptor that is registered for writability only while waiting.
    waiting: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.full.load(Ordering::Acquire) {
            if self.waiting.is_none() {
                // Registering also reports a socket that is already writable.
                self.waiting = Some(register(
                    self.socket.io.get_ref().try_clone()?,
                    Interest::WRITABLE,
                )?);
            }
            if let Some(waiting) = &self.waiting {
                ready!(waiting.poll_write_ready(cx))?.retain_ready();
            }
            self.socket.full.store(false, Ordering::Release);
        }
        self.waiting = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::future::poll_fn;
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    async fn received(socket: &Socket) -> Vec<u8> {
        let mut buffers = vec![[0u8; 2048]; BATCH_SIZE];
        let mut meta = [RecvMeta::default(); BATCH_SIZE];
        let mut slices: Vec<_> = buffers.iter_mut().map(|b| IoSliceMut::new(b)).collect();
        let n = poll_fn(|cx| socket.poll_recv(cx, &mut slices, &mut meta))
            .await
            .unwrap();
        drop(slices);
        // Packets that arrived together may share a buffer (GRO).
        let parts = meta[..n]
            .iter()
            .zip(&buffers)
            .flat_map(|(m, b)| b[..m.len].chunks(m.stride.max(1)).map(|part| part[0]));
        parts.collect()
    }

    fn open() -> (Socket, SocketAddr) {
        let socket = Socket::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    /// After a read drains the socket, the next packet must still cause a wake-up.
    #[tokio::test]
    async fn no_packet_is_missed_after_socket_is_drained() {
        let (socket, address) = open();
        let sender = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let send = std::thread::spawn(move || {
            for n in 0..200u8 {
                sender.send_to(&[n], address).unwrap();
                if n % 7 == 0 {
                    std::thread::yield_now();
                }
            }
        });
        let mut all = Vec::new();
        while all.len() < 200 {
            all.extend(
                tokio::time::timeout(Duration::from_secs(20), received(&socket))
                    .await
                    .expect("a packet was missed"),
            );
        }
        assert_eq!(all, (0..200).collect::<Vec<u8>>());
        send.join().unwrap();
    }

    #[tokio::test]
    async fn waits_for_writability_only_after_send_would_block() {
        let socket = Arc::new(open().0);
        let mut poller = socket.clone().create_io_poller();
        assert!(
            poll_fn(|cx| Poll::Ready(poller.as_mut().poll_writable(cx)))
                .await
                .is_ready()
        );
        socket.full.store(true, Ordering::Release);
        let waited = tokio::time::timeout(
            Duration::from_secs(20),
            poll_fn(|cx| poller.as_mut().poll_writable(cx)),
        );
        waited
            .await
            .expect("the socket should be writable")
            .unwrap();
        assert!(!socket.full.load(Ordering::Acquire));
    }
}
