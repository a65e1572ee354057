//! Exports the whole cluster state as an encrypted file.

use std::io::{self, Write};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use optimus_api_types::v1::SnapshotRequest;
use optimus_control_plane::recovery::{EncryptionKey, ExportHeader, export};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinHandle;

use crate::json;
use crate::problem::ApiError;
use crate::request::access;
use crate::request::context::{Ctx, Freshness};

/// Number of export chunks (64 KiB each) buffered for a slow reader before the writer blocks.
const CHUNK_QUEUE: usize = 16;

/// Export the whole state as one file, encrypted with age to recipients or a passphrase.
///
/// The server does the encryption, so the state never leaves it in plaintext. If the response is aborted, the file is
/// not a valid export.
#[utoipa::path(post, path = "/v1/cluster/snapshot", tag = "cluster", operation_id = "snapshot", request_body = SnapshotRequest,
    responses((status = 200, content_type = "application/octet-stream", body = Vec<u8>)))]
pub(crate) async fn snapshot(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let SnapshotRequest {
        recipients,
        passphrase,
    } = json::parse(&bytes)?;
    let key = EncryptionKey::new(&recipients, passphrase)
        .map_err(|e| ApiError::bad_request(e.to_string()))?;
    let permit = ctx.shared.exports.clone().try_acquire_owned();
    let permit = permit.map_err(|_| ApiError::overloaded("another export is in progress"))?;
    ctx.read(Freshness::default()).await?;
    let (header, state) = ExportHeader::capture(ctx.store())
        .ok_or_else(|| ApiError::conflict("the cluster has not been created yet"))?;
    tracing::info!(
        index = header.index,
        recipients = recipients.len(),
        "exporting the state"
    );

    let index = header.index;
    let (queue, chunk_rx) = mpsc::channel(CHUNK_QUEUE);
    let work = tokio::task::spawn_blocking(move || {
        let out = ChunkWriter(queue);
        export::write(out, &key, &header, &state)
            .map(drop)
            .map_err(io::Error::other)
    });
    let body = stream::unfold(
        Some(RunningExport {
            chunks: chunk_rx,
            worker: work,
            _permit: permit,
        }),
        next_chunk,
    );
    let revoked = access::wait_until_revoked(ctx.shared.clone(), ctx.authorized.clone());
    let mut response = Response::new(Body::from_stream(access::while_allowed(body, revoked)));
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    ctx.add_state_headers(&mut response, index);
    Ok(response)
}

/// A running export. Dropping it closes the queue, which stops the worker at its next chunk.
struct RunningExport {
    chunks: mpsc::Receiver<Bytes>,
    worker: JoinHandle<io::Result<()>>,
    _permit: OwnedSemaphorePermit,
}

async fn next_chunk(
    running: Option<RunningExport>,
) -> Option<(io::Result<Bytes>, Option<RunningExport>)> {
    let mut running = running?;
    if let Some(chunk) = running.chunks.recv().await {
        return Some((Ok(chunk), Some(running)));
    }
    // A closed queue means a complete file only if the worker succeeded. Otherwise abort the response.
    match running.worker.await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => {
            tracing::error!(%error, "an export failed");
            Some((Err(error), None))
        }
        Err(error) => {
            tracing::error!(%error, "an export failed");
            Some((Err(io::Error::other("the export failed")), None))
        }
    }
}

struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map(|()| bytes.len())
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
