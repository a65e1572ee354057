//! Delays the TCP handshake of steered connections, so that the proxy can act while the client is still in `connect`.
//!
//! ```text
//! SYN ─┬─► listener: dropped by a socket filter
//!      └─► raw socket ─► prepare ─┬─► the same SYN, marked to pass the filter ─► listener ─► accept
//!                                 └─► RST or ICMP error ─► client
//! ```
//!
//! This is not an access check. A connection that arrives unprepared is prepared after it has been accepted.
//!
//! Two things must happen before a client's `connect` returns: dialling an outbound destination, so that its refusal reaches
//! the client, and identifying a caller in the host's network, whose socket has no owner once it is closed. The proxy therefore
//! holds back the SYN, and resends it with a mark when the work is done. The kernel still runs the connection, so no user-space
//! TCP stack is needed.
//!
//! Preparing after `accept` is also the fallback without `CAP_NET_RAW`, during a handover, and beyond 4,096 waiting handshakes.

mod filter;
mod packet;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

pub use filter::Scope;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use self::packet::{HEADERS_MAX, Syn, SynId};
use crate::sockopt::tcp_option;

/// Maximum number of delayed handshakes per listener. Further ones complete unprepared.
const PENDING_MAX: usize = 4096;
/// A released SYN is repeated, because a full backlog drops it. After the last attempt, the client has probably left.
const RELEASE_ATTEMPTS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The delayed handshakes of one listener. An entry is `None` while it is being prepared.
pub struct Handshakes<T>(Mutex<HashMap<SynId, Option<Prepared<T>>>>);

struct Prepared<T> {
    value: T,
    /// Dropped when the connection is accepted.
    _accepted: oneshot::Sender<()>,
}

/// Delays a listener's handshakes until it is dropped.
pub struct Interceptor {
    listener: OwnedFd,
    _task: AbortOnDropHandle<()>,
}

impl<T> Default for Handshakes<T> {
    fn default() -> Self {
        Handshakes(Mutex::default())
    }
}

impl<T: Send + 'static> Handshakes<T> {
    /// Calls `prepare` with the client and destination of each new connection. Its error becomes that of the client's
    /// `connect`. The calling thread must be in the listener's network namespace.
    pub fn intercept<F>(
        self: &Arc<Self>,
        listener: &TcpListener,
        scope: Scope,
        prepare: impl Fn(SocketAddr, SocketAddr) -> F + Send + 'static,
    ) -> io::Result<Interceptor>
    where
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        let listener = listener.as_fd().try_clone_to_owned()?;
        let raw = Arc::new(filter::divert(&listener, scope)?);
        let handshakes = Arc::clone(self);
        let task = tokio::spawn(async move {
            loop {
                let mut headers = [0; HEADERS_MAX];
                if let Err(error) = raw.recv(&mut headers).await {
                    tracing::warn!(%error, "failed to receive a connection request");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                let Some(syn) = Syn::parse(&headers) else {
                    continue;
                };
                if handshakes.0.lock().contains_key(&syn.id) {
                    continue;
                }
                if handshakes.0.lock().len() >= PENDING_MAX {
                    send(&raw, &syn.released()).await;
                    continue;
                }
                handshakes.0.lock().insert(syn.id, None);
                let prepared = prepare(syn.id.client.into(), syn.id.destination.into());
                tokio::spawn(Arc::clone(&handshakes).complete(Arc::clone(&raw), syn, prepared));
            }
        });
        Ok(Interceptor {
            listener,
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Returns the value that was prepared for an accepted connection.
    pub fn take(&self, accepted: &TcpStream) -> Option<T> {
        let syn = Syn::parse(&tcp_option(accepted, libc::TCP_SAVED_SYN)?)?;
        Some(self.0.lock().get_mut(&syn.id)?.take()?.value)
    }

    async fn complete(
        self: Arc<Self>,
        raw: Arc<UdpSocket>,
        syn: Syn,
        prepared: impl Future<Output = io::Result<T>>,
    ) {
        match prepared.await {
            Ok(value) => {
                let (sender, mut accepted) = oneshot::channel();
                self.0.lock().insert(
                    syn.id,
                    Some(Prepared {
                        value,
                        _accepted: sender,
                    }),
                );
                for _ in 0..RELEASE_ATTEMPTS {
                    send(&raw, &syn.released()).await;
                    if tokio::time::timeout(RETRY_INTERVAL, &mut accepted)
                        .await
                        .is_ok()
                    {
                        break;
                    }
                }
            }
            // The client retransmits its SYN until its own timeout.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => send(&raw, &syn.rejection(error.kind())).await,
        }
        self.0.lock().remove(&syn.id);
    }
}

async fn send(raw: &UdpSocket, bytes: &[u8]) {
    if let Err(error) = raw.send_to(bytes, (packet::destination(bytes), 0)).await {
        tracing::debug!(%error, "failed to answer a connection request");
    }
}

impl Drop for Interceptor {
    fn drop(&mut self) {
        filter::remove(&self.listener);
    }
}
