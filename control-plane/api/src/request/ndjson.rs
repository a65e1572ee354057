//! Newline-delimited JSON responses. An idle stream sends blank lines as heartbeats, so that proxies keep it open and
//! both ends detect a dead connection.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::access;
use super::context::Ctx;
use crate::auth::Permission;
use crate::log_access::LogAccess;
use crate::middleware::concurrency_limit::Permit;

pub const NDJSON: &str = "application/x-ndjson";
/// A blank line is sent after this much silence.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Number of chunks buffered for a slow reader before the writer blocks.
const QUEUE_CAPACITY: usize = 16;

/// The writing end of an NDJSON stream. Writes wait for the reader, and return `false` if it has disconnected.
pub(crate) struct NdjsonWriter {
    queue: mpsc::Sender<Bytes>,
    /// Cancelled when the server shuts down. Unbounded streams must then end.
    pub shutdown: CancellationToken,
    pub log_access: LogAccess,
    _permit: Permit,
}

impl NdjsonWriter {
    /// Creates a writer for a log stream that is not an HTTP response of its own.
    pub fn new(queue: mpsc::Sender<Bytes>, shutdown: CancellationToken, permit: Permit) -> Self {
        NdjsonWriter {
            queue,
            shutdown,
            log_access: LogAccess::All,
            _permit: permit,
        }
    }

    /// Sends the values as one chunk, one line per value.
    pub async fn send<'a, T: Serialize + 'a>(
        &self,
        values: impl IntoIterator<Item = &'a T>,
    ) -> bool {
        let mut chunk = Vec::new();
        for value in values {
            if let Err(error) = serde_json::to_writer(&mut chunk, &self.log_access.filtered(value))
            {
                tracing::error!(%error, "failed to serialize an NDJSON line");
                return false;
            }
            chunk.push(b'\n');
        }
        chunk.is_empty() || self.queue.send(chunk.into()).await.is_ok()
    }

    pub async fn heartbeat(&self) -> bool {
        self.queue.send(Bytes::from_static(b"\n")).await.is_ok()
    }

    /// Resolves when the reader disconnects or the server shuts down.
    pub async fn ended(&self) {
        tokio::select! {
            () = self.queue.closed() => {}
            () = self.shutdown.cancelled() => {}
        }
    }
}

/// Responds with the stream that `write` produces. The task runs until it finishes or the reader disconnects. `write`
/// must watch [`NdjsonWriter::ended`].
pub(crate) fn respond<F, Fut>(ctx: &Ctx, index: u64, permit: Permit, write: F) -> Response
where
    F: FnOnce(NdjsonWriter) -> Fut,
    Fut: Future<Output = ()> + Send + 'static,
{
    let (queue, chunks) = mpsc::channel(QUEUE_CAPACITY);
    let log_access = match ctx.route.permission {
        Permission::Logs => LogAccess::All,
        _ => ctx.log_access(),
    };
    let lines = write(NdjsonWriter {
        queue,
        shutdown: ctx.shared.shutdown.clone(),
        log_access,
        _permit: permit,
    });
    let revoked = access::wait_until_revoked(ctx.shared.clone(), ctx.authorized.clone());
    let task = async {
        // End the stream when access is revoked or changes. The client must send a new request.
        tokio::select! {
            () = lines => {}
            () = revoked => {}
        }
    };
    // The body owns the task, so dropping the connection drops the task too and leaves nothing to join.
    let body = stream::unfold(
        (Some(Box::pin(task)), chunks),
        |(mut task, mut chunks)| async move {
            loop {
                let Some(running) = task.as_mut() else {
                    return chunks
                        .recv()
                        .await
                        .map(|chunk| (Ok::<_, std::convert::Infallible>(chunk), (task, chunks)));
                };
                tokio::select! {
                    biased;
                    Some(chunk) = chunks.recv() => return Some((Ok(chunk), (task, chunks))),
                    () = running => task = None,
                }
            }
        },
    );
    let mut response = Response::new(Body::from_stream(body));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    ctx.add_state_headers(&mut response, index);
    response
}
