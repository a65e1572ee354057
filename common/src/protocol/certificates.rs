//! Frames for certificate renewal and for distributing the trusted CAs.

use serde::{Deserialize, Serialize};

/// Maximum number of CAs in a trust bundle.
pub const ROOTS_MAX: usize = 4;

/// The complete set of CAs that an agent must trust. Sent after [`Welcome`](super::Welcome) and on each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustBundle {
    /// Increases with each step of each CA rotation, so that an agent can ignore an older bundle from a lagging server.
    pub progress: u64,
    /// Up to [`ROOTS_MAX`] DER certificates, with the signing CA first. An agent renews its certificate if a different
    /// CA signed it.
    pub roots: Vec<Vec<u8>>,
}

/// Reports the CAs that an agent trusts. Sent after each [`TrustBundle`] and each renewal, once the change is durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustBundleAck {
    /// SHA-256 of each trusted CA certificate.
    pub roots: Vec<[u8; 32]>,
    /// SHA-256 of the CA certificate that signed the agent's certificate.
    pub signer: [u8; 32],
}

/// Requests a new certificate for the same node and key, on the control stream. An agent with an expired certificate
/// sends this instead of [`Hello`](super::Hello), as its only message.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewRequest {
    pub csr: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewResponse {
    pub certificate: Vec<u8>,
    pub ca: Vec<u8>,
}
