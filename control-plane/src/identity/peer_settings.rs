//! The TLS settings for connections between servers.

use std::fmt;
use std::sync::Arc;

use optimus_common::ClusterId;
use optimus_common::env::Env;
use optimus_host::tls::{PinnedKeys, TrustRoots};
use rustls::client::ResolvesClientCert;

/// This server's credentials, and the peers that it trusts.
#[derive(Clone)]
pub struct PeerSettings {
    pub cluster: ClusterId,
    /// This server's id.
    pub server: u64,
    pub roots: Arc<TrustRoots>,
    /// This server's certificate. It is resolved at each handshake, so renewals take effect.
    pub certificate: Arc<dyn ResolvesClientCert>,
    /// The pinned keys of the members.
    pub pins: Arc<dyn PinnedKeys>,
    pub env: Env,
}

impl fmt::Debug for PeerSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "PeerSettings(server {} of {})",
            self.server, self.cluster
        )
    }
}
