//! Relays between two streams, so that each peer observes the other's data, half-close and reset, in that order.
//!
//! The proxy acknowledges and buffers data, so a few more writes to a closed peer succeed before one fails. A peer that is not
//! reading sees a reset up to 3 seconds later on each node, and a reset that follows a half-close is not passed on.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use optimus_common::backoff::Backoff;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Stream;
use super::socket::{Counters, Socket};

/// The size of each direction's buffer, which fills one TLS record.
const BUFFER_SIZE: usize = 16 << 10;
/// Interval at which a socket is checked for a reset while it is not being read.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a socket is checked for unacknowledged data.
const BACKLOG_POLL: Backoff = Backoff::new(Duration::from_millis(1), CHECK_INTERVAL);
/// The last data of a failed peer is discarded if the other peer accepts none of it for this long.
const STALL_MAX: Duration = Duration::from_secs(2);

#[derive(PartialEq)]
enum Ending {
    Close,
    Reset,
}

/// The state of the connection to one of the two peers.
#[derive(Default)]
struct End {
    socket: Option<Socket>,
    is_tunnel: bool,
    /// The peer's end of stream has been passed on.
    has_closed: AtomicBool,
    /// The kernel reports a reset only once. Later reads return an end of stream that the peer never sent.
    was_reset: AtomicBool,
    failed: CancellationToken,
}

/// Copies data in both directions until both are closed. If one connection fails, the other is reset.
pub async fn relay(client: Stream, server: Stream) {
    let ends = [End::new(&client), End::new(&server)];
    let set_reset_on_close = |resets| {
        for socket in ends.iter().flat_map(|end| &end.socket) {
            socket.set_reset_on_close(resets);
        }
    };
    // This is set first, so that a crash of the proxy does not look like the end of the data.
    set_reset_on_close(true);
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let ending = tokio::select! {
        ending = forward(&mut from_client, &mut to_server, &ends[0], &ends[1]) => ending,
        ending = forward(&mut from_server, &mut to_client, &ends[1], &ends[0]) => ending,
    };
    if ending == Ending::Close {
        set_reset_on_close(false);
    }
}

/// Serves one direction, including a failure of `from`. Returns only when the whole relay should end.
async fn forward(
    reader: &mut ReadHalf<Stream>,
    writer: &mut WriteHalf<Stream>,
    from: &End,
    to: &End,
) -> Ending {
    let mut buffer = Vec::with_capacity(BUFFER_SIZE);
    while from.read(reader, &mut buffer).await {
        let written = tokio::select! {
            biased;
            written = write_or_close(writer, &buffer) => written,
            () = stalled(from, to) => return Ending::Reset,
        };
        if let Err(error) = written {
            to.fail(&error);
            // The other direction still delivers what `to` sent before it failed.
            from.failed.cancelled().await;
            return Ending::Reset;
        }
        if buffer.is_empty() {
            from.has_closed.store(true, Ordering::Relaxed);
            if to.has_closed.load(Ordering::Relaxed) || from.ending().await == Ending::Close {
                return Ending::Close;
            }
            break;
        }
    }
    // A reset discards unacknowledged data.
    tokio::select! {
        () = to.acknowledged() => {}
        () = stalled(from, to) => {}
    }
    Ending::Reset
}

async fn write_or_close(writer: &mut WriteHalf<Stream>, bytes: &[u8]) -> io::Result<()> {
    if bytes.is_empty() {
        // If this fails, the other direction's read reports the reason.
        let _ = writer.shutdown().await;
        return Ok(());
    }
    writer.write_all(bytes).await?;
    writer.flush().await
}

/// Returns when `from` has failed, and its remaining data is not worth waiting for.
async fn stalled(from: &End, to: &End) {
    let mut acknowledged = None;
    let mut since = Instant::now();
    while since.elapsed() < STALL_MAX && !from.socket.as_ref().is_some_and(Socket::is_aborted) {
        sleep(CHECK_INTERVAL).await;
        from.check_for_reset();
        let current = to.counters().map(|counters| counters.bytes_acknowledged);
        if current != acknowledged || !from.failed.is_cancelled() {
            acknowledged = current;
            since = Instant::now();
        }
    }
}

impl End {
    fn new(stream: &Stream) -> Self {
        End {
            socket: stream.socket.clone(),
            is_tunnel: stream.is_tunnel,
            ..End::default()
        }
    }

    /// Replaces the buffer's content, which is empty at the end of the stream. Returns false if the connection failed.
    async fn read(&self, reader: &mut ReadHalf<Stream>, buffer: &mut Vec<u8>) -> bool {
        buffer.clear();
        if let Err(error) = reader.read_buf(buffer).await {
            // Many TLS clients close without `close_notify`. A proxy omits it only after a failure.
            if self.is_tunnel || error.kind() != ErrorKind::UnexpectedEof {
                self.fail(&error);
                return false;
            }
        }
        !buffer.is_empty() || !self.was_reset.load(Ordering::Relaxed)
    }

    fn fail(&self, error: &io::Error) {
        if !follows_close(error) {
            self.was_reset.store(true, Ordering::Relaxed);
        }
        self.failed.cancel();
    }

    fn check_for_reset(&self) {
        let error = self.socket.as_ref().and_then(Socket::take_error);
        // A peer that closed long ago resets a keepalive probe. A slow reader must still get all of its data.
        if let Some(error) = error.filter(|error| !follows_close(error)) {
            self.fail(&error);
        }
    }

    /// Waits until a peer that has closed its direction is gone altogether.
    async fn ending(&self) -> Ending {
        while timeout(CHECK_INTERVAL, self.failed.cancelled())
            .await
            .is_err()
        {
            self.check_for_reset();
            if self.socket.is_some() && self.counters().is_none() && !self.failed.is_cancelled() {
                return Ending::Close;
            }
        }
        Ending::Reset
    }

    /// Waits until the peer has acknowledged everything that was written to it.
    async fn acknowledged(&self) {
        let mut pause = BACKLOG_POLL.initial;
        while self.counters().is_some_and(|counters| counters.has_backlog) {
            sleep(pause).await;
            pause = BACKLOG_POLL.next_delay(pause);
        }
    }

    fn counters(&self) -> Option<Counters> {
        self.socket.as_ref()?.counters()
    }
}

/// Whether the peer had sent its end of stream before the reset that caused this error.
fn follows_close(error: &io::Error) -> bool {
    error.kind() == ErrorKind::BrokenPipe
}
