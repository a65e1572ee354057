//! Proxies an agent to a backup repository on another node, for as long as it has a run that needs the repository.
//!
//! ```text
//! agent with the data          server                          agent that hosts the repository
//!    | -- RepositoryOpen -----> | authorize -- RepositoryServe --> |
//!    | <----------------------- | <--------- RepositoryReady ----- |
//!    | <=======================> forwarded unchanged <===========> |
//! ```
//! Stream flow control provides backpressure; the server buffers nothing.

use optimus_common::NodeId;
use optimus_common::protocol::{PeerRejection, RepositoryOpen, RepositoryServe};
use optimus_common::reason::code;
use optimus_core::backups::authorize_repository_access;
use optimus_host::transport::{FrameReader, FrameWriter};
use quinn::{RecvStream, SendStream};

use super::{Shared, calls, relay};

/// Serves a request from node `requester` until the stream ends.
pub(super) async fn open(
    shared: &Shared,
    asker: NodeId,
    request: RepositoryOpen,
    reader: FrameReader,
    mut writer: FrameWriter,
) {
    let (to_host, from_host) = match authorize_and_connect(shared, asker, &request).await {
        Ok(streams) => streams,
        Err(refused) => {
            tracing::info!(node = %asker, workload = %request.workload, why = refused.message, "failed to connect an agent to a backup repository");
            let _ = writer.send(refused).await.and_then(|()| writer.finish()); // the requester may have disconnected
            return;
        }
    };
    tokio::join!(
        relay::forward(reader.into_stream(), to_host),
        relay::forward(from_host, writer.into_stream())
    );
}

/// Authorizes the request and opens a stream to the repository's host. A forbidden agent is told so and does not retry.
async fn authorize_and_connect(
    shared: &Shared,
    requester: NodeId,
    request: &RepositoryOpen,
) -> Result<(SendStream, RecvStream), PeerRejection> {
    let RepositoryOpen { workload, run, to } = request;
    let retryable = |message: String| PeerRejection {
        code: code::NOT_FOUND.code.into(),
        message,
    };
    let mut host =
        authorize_repository_access(&shared.store.state(), workload, *run, requester, to);
    if host.is_err() {
        // The leader may have started the run before this server applied it.
        let state = shared
            .store
            .read()
            .await
            .map_err(|error| retryable(error.to_string()))?;
        host = authorize_repository_access(&state, workload, *run, requester, to);
    }
    let host = host.map_err(|message| PeerRejection {
        code: code::FORBIDDEN.code.into(),
        message,
    })?;
    let (send, receive) = calls::open(shared, host)
        .await
        .map_err(|why| retryable(format!("{to} cannot be reached: {why}")))?;
    let mut writer = FrameWriter::new(send);
    let serve = RepositoryServe {
        project: workload.project.clone(),
        environment: workload.environment.clone(),
    };
    writer
        .send(serve)
        .await
        .map_err(|error| retryable(format!("{to} cannot be reached: {error}")))?;
    Ok((writer.into_stream(), receive))
}
