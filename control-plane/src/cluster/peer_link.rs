//! A late-bound transport to the other servers, which can be created only once this server has an identity.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use optimus_raft::{Peer, PeerError, PeerRpc, PeerTransport};

use crate::identity::Members;

/// The transport given to Raft at startup. Every call fails until [`PeerLink::connect`].
#[derive(Debug, Default)]
pub struct PeerLink(OnceLock<(std::sync::Arc<dyn PeerTransport>, Members)>);

impl PeerLink {
    /// Sets the transport and the address book. Only the first call has an effect.
    pub fn connect(&self, transport: std::sync::Arc<dyn PeerTransport>, members: Members) {
        let _ = self.0.set((transport, members)); // called once, at server startup
    }
}

impl PeerTransport for PeerLink {
    fn call(
        &self,
        to: Peer,
        kind: PeerRpc,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let Some((transport, members)) = self.0.get() else {
            return Box::pin(async {
                Err(PeerError::NotSent(
                    "this server is still starting".to_owned(),
                ))
            });
        };
        // A server may have moved since it became a member, so prefer the address that it registered itself.
        let addr = members.address(to.id).unwrap_or(to.addr);
        transport.call(Peer { id: to.id, addr }, kind, body, ttl)
    }

    fn round_trip(&self) -> Duration {
        self.0
            .get()
            .map_or(Duration::ZERO, |(transport, _)| transport.round_trip())
    }
}
