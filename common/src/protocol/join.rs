//! Frames with which an agent or a server redeems a join token.

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::ids::{ClusterId, NodeId};

/// Redeems a join token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub versions: (u16, u16),
    /// The ID of the join token.
    pub token_id: String,
    /// The secret part of the token.
    pub secret: String,
    /// PKCS#10 request in DER; only its public key is used.
    pub csr: Vec<u8>,
    pub name: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinResponse {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The node's certificate, in DER.
    pub certificate: Vec<u8>,
    pub ca: Vec<u8>,
}

/// Redeems a server's join token. It uses the same kind of stream as an agent's [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerJoinRequest {
    /// The oldest and newest supported versions of this exchange.
    pub versions: (u16, u16),
    pub token_id: String,
    pub secret: String,
    /// PKCS#10 request in DER. Only its public key is used, and the server never changes that key.
    pub csr: Vec<u8>,
    /// The joining server's description of itself, as MessagePack.
    pub server: Blob,
}

/// The credentials that a new server needs. It includes the root key, so it is sent only to the holder of a server join
/// token.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerJoinResponse {
    /// The Raft ID assigned to the new server.
    pub server: u64,
    /// The cluster's record as MessagePack, including the encrypted CA key.
    pub cluster: Blob,
    /// The contents of the root key file.
    pub root_key: Vec<u8>,
    /// The admin token.
    pub admin_token: String,
    /// The new server's peers, as MessagePack.
    pub servers: Blob,
}

impl std::fmt::Debug for ServerJoinResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerJoinResponse")
            .field("server", &self.server)
            .finish_non_exhaustive()
    }
}
