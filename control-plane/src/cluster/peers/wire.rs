//! The wire format of peer calls. A stream carries one call at a time.
//!
//! ```text
//! request:   kind   u8 | length u32 LE | body | end of stream, or the next request once this one is answered
//! response:  status u8 | length u32 LE | body | end of stream after the last   (an error's body is its reason as text)
//! ```
//! The length prefix lets the reader proceed without waiting for the end of the stream, and detect a truncated body. A
//! caller that gives up resets the stream and never reuses it.

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use optimus_raft::{PeerError, PeerRpc};
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, VarInt, WriteError};

/// Maximum size of a request or response body.
pub const BODY_MAX: usize = 64 << 20;
/// Maximum body size of a snapshot chunk: 4 MiB plus its envelope.
pub const SNAPSHOT_CHUNK_MAX: usize = (4 << 20) + (64 << 10);
/// Maximum length of the reason in an error response.
const REASON_MAX: usize = 1 << 10;
const HEADER_LEN: usize = 5;
/// Maximum capacity allocated for a body up front. Beyond that, the buffer grows as data arrives.
const PREALLOCATE_MAX: usize = SNAPSHOT_CHUNK_MAX;

/// Returns the maximum body size for a request of `kind`.
pub(super) fn body_max(kind: PeerRpc) -> usize {
    match kind {
        PeerRpc::Snapshot => SNAPSHOT_CHUNK_MAX,
        PeerRpc::Append
        | PeerRpc::Vote
        | PeerRpc::Propose
        | PeerRpc::ReadIndex
        | PeerRpc::Transfer
        | PeerRpc::Leases
        | PeerRpc::Admin
        | PeerRpc::Artifact => BODY_MAX,
    }
}

/// Streams with a higher priority are sent first when the network is the bottleneck. The frequent kinds use zero, which
/// is quinn's default and needs no extra call.
fn priority(kind: PeerRpc) -> i32 {
    match kind {
        PeerRpc::Vote | PeerRpc::Transfer => 1,
        PeerRpc::Append | PeerRpc::ReadIndex => 0,
        PeerRpc::Propose | PeerRpc::Leases | PeerRpc::Admin => -1,
        PeerRpc::Snapshot => -2,
        PeerRpc::Artifact => -3,
    }
}

/// The reason that a call got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    /// The connection was lost. The request may or may not have arrived.
    #[error("the connection was lost")]
    Lost(#[from] ConnectionError),
    /// The other side abandoned this stream.
    #[error("the peer abandoned the stream")]
    Abandoned,
    /// The received data violates the protocol.
    #[error("{0}")]
    Violation(String),
}

impl From<ReadError> for StreamError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::ConnectionLost(e) => StreamError::Lost(e),
            ReadError::Reset(_) | ReadError::ClosedStream | ReadError::ZeroRttRejected => {
                StreamError::Abandoned
            }
            ReadError::IllegalOrderedRead => StreamError::Violation(error.to_string()),
        }
    }
}

impl From<WriteError> for StreamError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::ConnectionLost(e) => StreamError::Lost(e),
            WriteError::Stopped(_) | WriteError::ClosedStream | WriteError::ZeroRttRejected => {
                StreamError::Abandoned
            }
        }
    }
}

/// Maximum number of idle streams pooled per connection.
const POOL_MAX: usize = 8;

/// A connection's idle streams, ready for reuse.
#[derive(Debug, Default)]
pub(super) struct StreamPool(Mutex<Vec<(SendStream, RecvStream)>>);

impl StreamPool {
    fn take(&self) -> Option<(SendStream, RecvStream)> {
        loop {
            let mut streams = self.0.lock().pop()?;
            // Discard a stream with anything to read: it has either ended or holds an unsolicited response.
            if streams.1.read_chunk(1, true).now_or_never().is_none() {
                return Some(streams);
            }
        }
    }

    fn put(&self, streams: (SendStream, RecvStream)) {
        let mut pool = self.0.lock();
        if pool.len() < POOL_MAX {
            pool.push(streams);
        }
    }
}

/// Sends one request and reads its response. Dropping the future cancels the request if the peer has not read it yet.
pub(super) async fn exchange(
    connection: &Connection,
    pool: &StreamPool,
    kind: PeerRpc,
    body: Bytes,
) -> Result<Result<Bytes, PeerError>, StreamError> {
    // Only appends reuse streams. They are sent continuously, and opening a stream costs both ends more than the call.
    if kind != PeerRpc::Append {
        return call_on_stream(&mut connection.open_bi().await?, kind, body, true).await;
    }
    if let Some(mut streams) = pool.take() {
        match call_on_stream(&mut streams, kind, body.clone(), false).await {
            // The stream ended just as it was taken from the pool. Appends are safe to repeat.
            Err(StreamError::Abandoned) => {}
            response => {
                if response.is_ok() {
                    pool.put(streams);
                }
                return response;
            }
        }
    }
    let mut streams = connection.open_bi().await?;
    let response = call_on_stream(&mut streams, kind, body, false).await?;
    pool.put(streams);
    Ok(response)
}

/// Makes one call on a stream, and finishes the stream if it is the `last`.
async fn call_on_stream(
    (send, receive): &mut (SendStream, RecvStream),
    kind: PeerRpc,
    body: Bytes,
    last: bool,
) -> Result<Result<Bytes, PeerError>, StreamError> {
    write(send, kind, kind as u8, body, last).await?;
    let first_chunk = read_first_chunk(receive)
        .await?
        .ok_or(StreamError::Abandoned)?;
    let (status, length, rest) = read_head(receive, first_chunk).await?;
    if length > BODY_MAX {
        return Err(StreamError::Violation(format!(
            "response of {length} bytes exceeds the limit of {BODY_MAX}"
        )));
    }
    let body = read_body(receive, length, rest).await?;
    if last {
        has_ended(receive)?;
    }
    let reason = || {
        String::from_utf8_lossy(&body)
            .chars()
            .filter(|c| !c.is_control())
            .take(REASON_MAX)
            .collect::<String>()
    };
    Ok(match status {
        0 => Ok(body),
        1 => Err(PeerError::Refused(reason())),
        2 => Err(PeerError::Stopped(reason())),
        3 => Err(PeerError::Unreachable(reason())),
        4 => Err(PeerError::Timeout),
        other => {
            return Err(StreamError::Violation(format!(
                "unknown response status {other}"
            )));
        }
    })
}

/// Sends the response to a request of `kind`, and finishes the stream if it is the `last`.
pub(super) async fn reply(
    send: &mut SendStream,
    kind: PeerRpc,
    response: Result<Bytes, PeerError>,
    last: bool,
) -> Result<(), StreamError> {
    let (status, body) = match response {
        Ok(body) if body.len() > BODY_MAX => (
            1,
            Bytes::from(format!(
                "response of {} bytes exceeds the limit of {BODY_MAX}",
                body.len()
            )),
        ),
        Ok(body) => (0, body),
        Err(PeerError::Refused(reason)) => (1, truncate_reason(reason)),
        Err(PeerError::Stopped(reason)) => (2, truncate_reason(reason)),
        Err(PeerError::Unreachable(reason) | PeerError::NotSent(reason)) => {
            (3, truncate_reason(reason))
        }
        Err(PeerError::Timeout) => (4, Bytes::new()),
    };
    write(send, kind, status, body, last).await
}

fn truncate_reason(reason: String) -> Bytes {
    let mut reason = reason.into_bytes();
    reason.truncate(REASON_MAX); // the reader replaces a split character
    reason.into()
}

/// Resets a stream on drop unless the message was fully written. A plain drop would finish the stream as if it were
/// complete.
struct ResetOnDrop<'a>(Option<&'a mut SendStream>);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(stream) = &mut self.0 {
            let _ = stream.reset(VarInt::from_u32(0)); // fails only if the stream has already ended
        }
    }
}

async fn write(
    send: &mut SendStream,
    kind: PeerRpc,
    first: u8,
    body: Bytes,
    last: bool,
) -> Result<(), StreamError> {
    let mut sending = ResetOnDrop(Some(send));
    let Some(stream) = &mut sending.0 else {
        return Err(StreamError::Abandoned);
    };
    let priority = priority(kind);
    if priority != 0 {
        stream
            .set_priority(priority)
            .map_err(|_| StreamError::Abandoned)?;
    }
    let length = u32::try_from(body.len()).map_err(|_| {
        StreamError::Violation(format!(
            "a body of {} bytes is too large to send",
            body.len()
        ))
    })?;
    let mut head = [0u8; HEADER_LEN];
    head[0] = first;
    head[1..].copy_from_slice(&length.to_le_bytes());
    let head = Bytes::copy_from_slice(&head);
    // Write both without copying, in one call, so that they share a packet.
    if body.is_empty() {
        stream.write_chunk(head).await?;
    } else {
        stream.write_all_chunks(&mut [head, body]).await?;
    }
    if last {
        stream.finish().map_err(|_| StreamError::Abandoned)?;
    }
    sending.0 = None;
    Ok(())
}

pub(super) fn truncated_error() -> StreamError {
    StreamError::Violation("the stream ended inside a message".to_owned())
}

/// Reads the first bytes of the next message, or returns `None` at the end of the stream.
pub(super) async fn read_first_chunk(
    receive: &mut RecvStream,
) -> Result<Option<Bytes>, StreamError> {
    Ok(receive
        .read_chunk(usize::MAX, true)
        .await?
        .map(|chunk| chunk.bytes))
}

/// Reads the header of the message that starts with `chunk`. Returns the first byte, the length and any body bytes
/// already read.
pub(super) async fn read_head(
    receive: &mut RecvStream,
    mut chunk: Bytes,
) -> Result<(u8, usize, Bytes), StreamError> {
    if chunk.len() < HEADER_LEN {
        let mut head = BytesMut::with_capacity(HEADER_LEN);
        head.extend_from_slice(&chunk);
        while head.len() < HEADER_LEN {
            let more = receive
                .read_chunk(HEADER_LEN - head.len(), true)
                .await?
                .ok_or_else(truncated_error)?;
            head.extend_from_slice(&more.bytes);
        }
        chunk = head.freeze();
    }
    let length = u32::from_le_bytes([chunk[1], chunk[2], chunk[3], chunk[4]]) as usize;
    Ok((chunk[0], length, chunk.slice(HEADER_LEN..)))
}

/// Reads the body. A body that arrived in one chunk is not copied.
pub(super) async fn read_body(
    receive: &mut RecvStream,
    length: usize,
    rest: Bytes,
) -> Result<Bytes, StreamError> {
    let too_much =
        || StreamError::Violation(format!("received more than the declared {length} bytes"));
    if rest.len() > length {
        return Err(too_much());
    }
    if rest.len() == length {
        return Ok(rest);
    }
    let mut body = BytesMut::with_capacity(length.min(PREALLOCATE_MAX));
    body.extend_from_slice(&rest);
    drop(rest);
    while body.len() < length {
        let chunk = receive
            .read_chunk(length - body.len(), true)
            .await?
            .ok_or_else(truncated_error)?;
        body.extend_from_slice(&chunk.bytes);
    }
    Ok(body.freeze())
}

/// Checks without waiting whether the stream has ended. Any data after the body is a protocol violation.
pub(super) fn has_ended(receive: &mut RecvStream) -> Result<bool, StreamError> {
    match receive.read_chunk(1, true).now_or_never() {
        Some(Ok(Some(_))) => Err(StreamError::Violation(
            "received more data than declared".to_owned(),
        )),
        Some(Ok(None) | Err(_)) => Ok(true),
        None => Ok(false),
    }
}
