//! Admits attach sessions, and serves health check results.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::AllocId;
use optimus_common::attach::{AttachExit, AttachRequest, STREAM_CHUNK_MAX, Signal, channel};
use optimus_common::model::checks::CheckResults;
use optimus_common::protocol::StreamChunk;
use tokio::sync::Semaphore;

use crate::alloc::context::AllocContext;
use crate::attach::{self, ATTACHED_MAX, AttachChannels};
use crate::link::handler::AttachHandler;
use crate::storage::kept_files::KeptStore;

pub struct AttachRequests {
    ctx: Arc<AllocContext>,
    /// Limits concurrent attach sessions.
    permits: Semaphore,
}

impl AttachRequests {
    pub fn new(ctx: Arc<AllocContext>) -> Self {
        AttachRequests {
            ctx,
            permits: Semaphore::new(ATTACHED_MAX),
        }
    }
}

impl AttachHandler for AttachRequests {
    fn attach(
        &self,
        alloc: AllocId,
        request: AttachRequest,
        channels: AttachChannels,
    ) -> BoxFuture<'_, AttachExit> {
        Box::pin(async move {
            if request == AttachRequest::Checks {
                let results = CheckResults {
                    items: self.ctx.checks.for_alloc(alloc),
                };
                let bytes = serde_json::to_vec(&results).unwrap_or_default();
                for chunk in bytes.chunks(STREAM_CHUNK_MAX) {
                    let _ = channels
                        .to_client
                        .send(StreamChunk {
                            channel: channel::OUTPUT,
                            bytes: chunk.to_vec(),
                        })
                        .await; // the requester may be gone
                }
                return AttachExit::Code(0);
            }
            let Ok(_permit) = self.permits.try_acquire() else {
                return AttachExit::Error(format!(
                    "this node has reached its limit of {ATTACHED_MAX} attached sessions; try again when one has ended"
                ));
            };
            let store = KeptStore::beside(&self.ctx.allocs_dir);
            let exit = |done: Result<(), String>| {
                done.map_or_else(AttachExit::Error, |()| AttachExit::Code(0))
            };
            let request = match request {
                AttachRequest::ListKept { key } => {
                    return exit(attach::list_kept(store, key, channels).await);
                }
                AttachRequest::DownloadKept { key, id, path } => {
                    return exit(attach::download_kept(store, key, id, path, channels).await);
                }
                other => other,
            };
            let is_one_off = matches!(request, AttachRequest::OneOff { .. });
            let session = is_one_off.then(|| self.ctx.run_registry.claim_one_off(alloc));
            let is_term = request
                == AttachRequest::Signal {
                    signal: Signal::Term,
                };
            match self.ctx.run_registry.get(alloc) {
                Some(_) if matches!(session, Some(None)) => {
                    AttachExit::Error("the replica has already run its command".to_owned())
                }
                // The main process of a container would ignore the signal, because it is PID 1 and has no handler.
                Some(run) if is_term && self.ctx.run_registry.is_one_off(alloc) => {
                    match run.kill().await {
                        Ok(()) => AttachExit::Code(0),
                        Err(error) => AttachExit::Error(crate::ledger::error_chain(&error)),
                    }
                }
                Some(run) => attach::serve(run, request, channels).await,
                None => AttachExit::Error("the replica is not running".to_owned()),
            }
        })
    }
}
