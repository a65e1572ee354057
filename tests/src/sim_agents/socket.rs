//! A UDP socket that can be cut off. While cut, it silently drops all outgoing and incoming datagrams.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, Runtime as _, TokioRuntime, UdpPoller};

/// Whether a host's network is cut. All sockets of the host share this flag.
pub type CutFlag = Arc<AtomicBool>;

/// Creates a QUIC client endpoint on a socket that `cut` controls.
pub fn endpoint(cut: &CutFlag) -> io::Result<Endpoint> {
    Endpoint::new_with_abstract_socket(
        EndpointConfig::default(),
        None,
        Arc::new(bind(cut)?),
        Arc::new(TokioRuntime),
    )
}

fn bind(cut: &CutFlag) -> io::Result<Severable> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let fd = socket.as_raw_fd();
    let inner = TokioRuntime.wrap_udp_socket(socket)?;
    // quinn has turned receive offload on. A batch would be truncated, because the buffer holds only one datagram.
    let off: libc::c_int = 0;
    // SAFETY: `inner` keeps the descriptor open, and the pointer and length describe `off`.
    if unsafe {
        libc::setsockopt(
            fd,
            libc::SOL_UDP,
            libc::UDP_GRO,
            (&raw const off).cast(),
            size_of_val(&off) as libc::socklen_t,
        )
    } != 0
    {
        return Err(io::Error::last_os_error());
    }
    Ok(Severable {
        inner,
        cut: Arc::clone(cut),
    })
}

struct Severable {
    inner: Arc<dyn AsyncUdpSocket>,
    cut: CutFlag,
}

impl fmt::Debug for Severable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Severable")
            .field("cut", &self.cut)
            .finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for Severable {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.cut.load(Ordering::Relaxed) {
            Ok(())
        } else {
            self.inner.try_send(transmit)
        }
    }
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let received = self.inner.poll_recv(cx, bufs, meta);
            if received.is_ready() && self.cut.load(Ordering::Relaxed) {
                continue; // discard datagrams until none are left
            }
            return received;
        }
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }
    // Disable batching: quinn sizes its buffer for the largest batch, and there are thousands of sockets.
    fn max_transmit_segments(&self) -> usize {
        1
    }
    fn max_receive_segments(&self) -> usize {
        1
    }
    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_datagram_of_a_batch_arrives() {
        const SIZE: usize = 1200;
        let receiver = bind(&CutFlag::default()).unwrap();
        let destination = (Ipv4Addr::LOCALHOST, receiver.local_addr().unwrap().port()).into();
        let sender = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let contents = [[1; SIZE], [2; SIZE], [3; SIZE]].concat();
        let batch = Transmit {
            destination,
            ecn: None,
            contents: &contents,
            segment_size: Some(SIZE),
            src_ip: None,
        };
        quinn::udp::UdpSocketState::new((&sender).into())
            .unwrap()
            .try_send((&sender).into(), &batch)
            .unwrap();

        for expected in contents.chunks(SIZE) {
            let mut buffer = [0; 4 * SIZE];
            let mut meta = [RecvMeta::default()];
            std::future::poll_fn(|cx| {
                receiver.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta)
            })
            .await
            .unwrap();
            assert_eq!(&buffer[..meta[0].len], expected);
        }
    }
}
