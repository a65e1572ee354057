//! A quinn runtime adapter that pins an endpoint's driver tasks, timers and socket to one Tokio runtime.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::runtime::Handle;

use super::socket::Socket;

/// Runs all of an endpoint's work on the runtime that opened it, wherever its connections are created or used.
#[derive(Debug)]
pub(super) struct PinnedRuntime(Handle);

impl PinnedRuntime {
    /// Pins to the caller's runtime.
    pub(super) fn current() -> io::Result<Arc<Self>> {
        Handle::try_current()
            .map(|handle| Arc::new(Self(handle)))
            .map_err(io::Error::other)
    }
}

impl Runtime for PinnedRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _guard = self.0.enter();
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _guard = self.0.enter();
        Ok(Arc::new(Socket::new(socket)?))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
