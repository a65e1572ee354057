//! Routes requests from other servers to the service that handles them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_common::env::Env;
use optimus_control_plane::artifacts::{self, ArtifactFiles};
use optimus_control_plane::cluster::admin::{self, RaftAdmin};
use optimus_control_plane::cluster::peers::AddressHints;
use optimus_control_plane::cluster::rate_limit_sync::RateLimitSync;
use optimus_control_plane::identity::Identity;
use optimus_control_plane::store::consensus::CoreMachine;
use optimus_raft::{PeerError, PeerHandler, PeerRpc};

/// Dispatches peer requests other than Raft's own.
pub(crate) struct PeerDispatcher {
    pub admin: RaftAdmin<CoreMachine>,
    pub leases: Arc<dyn PeerHandler>,
    pub artifacts: Arc<ArtifactFiles>,
    pub identity: Arc<Identity>,
    pub env: Env,
    pub hints: Arc<AddressHints>,
    pub rate_limits: Arc<RateLimitSync>,
}

impl PeerHandler for PeerDispatcher {
    fn handle(
        &self,
        from: u64,
        kind: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        match kind {
            PeerRpc::Leases => self.leases.handle(from, kind, body),
            PeerRpc::Artifact => {
                let files = self.artifacts.clone();
                Box::pin(async move {
                    let read =
                        tokio::task::spawn_blocking(move || artifacts::serve_chunk(&files, &body))
                            .await;
                    read.unwrap_or_else(|_| {
                        Err(PeerError::Stopped("this server is stopping".to_owned()))
                    })
                })
            }
            PeerRpc::Admin => {
                if let Some(response) = admin::handle_clock_request(&body, self.env.clock.now()) {
                    return Box::pin(async { Ok(response) });
                }
                if let Some(response) = admin::handle_rates_request(from, &body, &self.rate_limits)
                {
                    return Box::pin(async { Ok(response) });
                }
                if let Some(response) = admin::handle_address_request(from, &body, &self.hints) {
                    return Box::pin(async { Ok(response) });
                }
                let admin = RaftAdmin(self.admin.0.clone());
                let identity = self.identity.clone();
                Box::pin(async move {
                    match admin::handle_root_key_request(&body, &identity) {
                        Some(response) => Ok(response),
                        None => admin.handle(&body).await,
                    }
                })
            }
            other => Box::pin(async move {
                Err(PeerError::Refused(format!(
                    "{other:?} requests are not supported by this server"
                )))
            }),
        }
    }
}
