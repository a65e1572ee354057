//! Proxies an agent to a backup repository on another node, for as long as it has a run that needs the repository.
//!
//! ```text
//! agent with the data          server                          agent that hosts the repository
//!    | -- RepositoryOpen -----> | authorize -- RepositoryServe --> |
//!    | <----------------------- | <--------- RepositoryReady ----- |
//!    | <=======================> forwarded unchanged <===========> |
//! ```
//! Stream flow control provides backpressure; the server buffers nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::NodeId;
use optimus_common::protocol::{PeerRejection, RepositoryOpen, RepositoryServe};
use optimus_common::reason::code;
use optimus_core::backups::authorize_repository_access;
use optimus_host::transport::{FrameReader, FrameWriter, RELAY_STREAMS};
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Shared, relay};
use crate::agent_calls::AgentCallError;

/// Maximum concurrent repository connections through one other server. The remaining streams of the relay connection
/// are left for other requests to that server's nodes.
const RELAYED_MAX: usize = RELAY_STREAMS as usize * 3 / 4;

/// Limits the repository connections through each other server, by server ID.
#[derive(Default)]
pub(super) struct RelayLimits(Mutex<BTreeMap<u64, Arc<Semaphore>>>);

impl RelayLimits {
    fn try_acquire(&self, server: u64) -> Option<OwnedSemaphorePermit> {
        let mut limits = self.0.lock();
        let limit = limits
            .entry(server)
            .or_insert_with(|| Arc::new(Semaphore::new(RELAYED_MAX)));
        Arc::clone(limit).try_acquire_owned().ok()
    }
}

/// A stream to a repository's host, with a permit if another server relays it.
type HostStream = (SendStream, RecvStream, Option<OwnedSemaphorePermit>);

/// Serves a request from node `requester` until the stream ends.
pub(super) async fn open(
    shared: &Shared,
    asker: NodeId,
    request: RepositoryOpen,
    reader: FrameReader,
    mut writer: FrameWriter,
) {
    let (to_host, from_host, _permit) = match authorize_and_connect(shared, asker, &request).await {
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
) -> Result<HostStream, PeerRejection> {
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
    let host = host.map_err(|error| PeerRejection {
        code: code::FORBIDDEN.code.into(),
        message: error.to_string(),
    })?;
    let (send, receive, permit) = connect(shared, host)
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
    Ok((writer.into_stream(), receive, permit))
}

async fn connect(shared: &Shared, host: NodeId) -> Result<HostStream, String> {
    if let Some(session) = shared.sessions.get(host) {
        let opened = session.connection.open_bi().await;
        let (send, receive) = opened.map_err(|_| AgentCallError::NotConnected.to_string())?;
        return Ok((send, receive, None));
    }
    let (server, (send, receive)) = relay::locate_and_open(shared, &shared.endpoint, host)
        .await
        .map_err(|error| error.to_string())?;
    let permit = shared
        .relayed_repositories
        .try_acquire(server)
        .ok_or("its server is relaying too many repository connections")?;
    Ok((send, receive, Some(permit)))
}
