//! Stored rows for the cluster, its servers and its join tokens.

use std::collections::BTreeSet;

use optimus_common::join_token::Role;
use optimus_common::{AllocId, ClusterId, NodeId, Timestamp, TokenId};
use serde::{Deserialize, Serialize};

use super::{CaRotationState, LEVEL, Node, State};

/// Maximum number of live join tokens.
pub const TOKENS_MAX: usize = 1000;
/// Maximum number of servers: 5 voters, plus their replacements during a changeover.
pub const SERVERS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub created_at: Timestamp,
    /// Certificate of the cluster CA, DER.
    pub ca_certificate: Vec<u8>,
    /// The CA's private key, encrypted with the root key, which is never part of the state.
    pub ca_key_sealed: Vec<u8>,
    /// The cluster version. A new kind of command is proposed only once every server can decode it.
    pub version: u32,
    /// The number of the signing CA, and any rotation in progress.
    #[serde(default)]
    pub authorities: CaRotationState,
    /// Set after a restore, until an operator resumes the cluster.
    #[serde(rename = "rest", default, skip_serializing_if = "Option::is_none")]
    pub recovery_hold: Option<RecoveryHold>,
}

/// Hold after a cluster restore: scheduling and desired-set updates pause, and workloads keep running.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RecoveryHold {
    pub since: Timestamp,
    /// Running allocations that are not in the restored state, with their nodes; at most [`UNKNOWN_ALLOCS_MAX`]. They
    /// will be stopped.
    #[serde(rename = "strangers", default)]
    pub unknown_allocs: BTreeSet<(NodeId, AllocId)>,
    /// Set by a recovery from quorum loss: the leader resumes the cluster unless a node has newer volume data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_automatically: bool,
}

pub const UNKNOWN_ALLOCS_MAX: usize = 10_000;

impl Cluster {
    /// Returns the row without its recovery hold, for each server's local record. The hold can list thousands of
    /// allocations, and the record must stay small.
    pub fn without_recovery_hold(&self) -> Cluster {
        let Cluster {
            id,
            created_at,
            ca_certificate,
            ca_key_sealed,
            version,
            authorities,
            recovery_hold: _,
        } = self;
        Cluster {
            id: *id,
            created_at: *created_at,
            ca_certificate: ca_certificate.clone(),
            ca_key_sealed: ca_key_sealed.clone(),
            version: *version,
            authorities: authorities.clone(),
            recovery_hold: None,
        }
    }
}

impl State {
    pub fn is_in_recovery_hold(&self) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|cluster| cluster.recovery_hold.is_some())
    }

    /// Returns the nodes on a server's host: those with its address, or else those with its name. The address comes
    /// first because hosts from one image often share a name.
    pub fn nodes_of_server(&self, server: &ServerRow) -> Vec<&Node> {
        let nodes = || self.nodes.values().map(|node| &**node);
        let host = server.host();
        let at_address: Vec<&Node> = nodes()
            .filter(|node| host == Some(node.facts.address.as_str()))
            .collect();
        if at_address.is_empty() {
            return nodes()
                .filter(|node| node.facts.name == server.name)
                .collect();
        }
        at_address
    }

    /// Checks that this build supports the state's cluster version.
    ///
    /// # Errors
    /// Fails if the cluster version is newer than this build.
    pub fn check_version(&self) -> Result<(), ClusterVersionTooNew> {
        let cluster = self.cluster_version();
        if cluster > LEVEL {
            Err(ClusterVersionTooNew { cluster })
        } else {
            Ok(())
        }
    }
}

/// The cluster version is too new. This build would read only part of the commands and rows, and diverge from the other
/// servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at version {cluster}, but this build supports only up to version {LEVEL}; install the optimus version that \
 the cluster's servers run"
)]
pub struct ClusterVersionTooNew {
    cluster: u32,
}

/// One server of the control plane.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerRow {
    pub id: u64,
    /// The server's host name.
    pub name: String,
    /// UDP `host:port` for peers and agents.
    pub address: String,
    /// `host:port` of the API.
    pub api: String,
    /// SHA-256 of the server's public key. Peers reject any other key for its ID.
    pub key_fingerprint: Vec<u8>,
    /// Software version, for display.
    pub version: String,
    /// The highest [`Cluster::version`] that the server supports.
    pub level: u32,
    pub joined_at: Timestamp,
    /// The server is being removed: it first loses its vote, then its row.
    #[serde(default)]
    pub leaving: bool,
    /// Number of the newest CA that the server reports trusting. `ca_signer` is the CA that signed its certificate.
    #[serde(default)]
    pub ca_trusted: u32,
    #[serde(default)]
    pub ca_signer: u32,
    /// Milliseconds by which the server's clock is ahead of the leader's. Set only while the skew is significant.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
}

impl ServerRow {
    /// Returns the server's address without its port.
    pub fn host(&self) -> Option<&str> {
        let (host, _) = self.address.rsplit_once(':')?;
        Some(host.trim_matches(['[', ']']))
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinToken {
    pub id: TokenId,
    /// SHA-256 of the secret part.
    pub secret_hash: Vec<u8>,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    pub uses_left: u32,
    /// The role that the token's holder can join as.
    #[serde(default, skip_serializing_if = "Role::is_agent")]
    pub role: Role,
}
