//! Rotation of the cluster's certificate authority (CA) without downtime.
//!
//! ```text
//!            RotateCa                 every server, and every node that is up, trusts the new CA
//!   (none) ───────────▶ announce ─────────────────────────────────────────────────────────────▶ sign
//!    ▲ ▲                │ the old CA signs                                   the new CA signs    │
//!    │ └────────────────┘ aborted by an operator, or not done within an hour                     │
//!    └───────────────────────────────────────────────────────────────────────────────────────────┘
//!      retire: no member holds a certificate of the old CA, and all trust the new one;
//!      or the overlap is over and the remaining nodes are down
//! ```
//! Each member reports which CA it trusts and which CA signed its certificate, because a response that was lost has
//! changed nothing on the member. Once the new CA signs, servers also present its cross certificate, signed by the old
//! CA, until the next rotation. A node that was offline for the whole rotation can therefore still verify the servers,
//! and they recognize the node by its key.

use optimus_common::{NodeId, Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::Cluster;

/// Time that servers and live nodes have to trust the new CA before the rotation is aborted. Nothing has changed for
/// any member by then.
pub const ANNOUNCE_TIMEOUT: Span = Span(3_600_000);
/// Default maximum time for which both CAs are trusted. A node that returns within it is unaffected.
pub const OVERLAP_DEFAULT: Span = Span(7 * 24 * 3_600_000);
/// Lower and upper bound for a configured overlap.
pub const OVERLAP_BOUNDS: (Span, Span) = (Span(60_000), Span(90 * 24 * 3_600_000));

/// The cluster's CA state, apart from the certificate and key of the signing CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaRotationState {
    /// Number of the signing CA. The first CA is 0.
    pub signing: u32,
    /// The highest number used so far. The number of an aborted CA is not reused, because a member may have reported
    /// trusting it. Replacing the root key also uses up a number.
    pub newest: u32,
    /// Incremented whenever the trust bundle changes.
    #[serde(rename = "steps")]
    pub revision: u64,
    /// The [`Rewrap::root_key`] of the root key that encrypts the CA's key. Empty for the first root key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub root_key: Vec<u8>,
    /// Cross certificate (DER) of the signing CA, issued by the previous CA. Empty for the first CA.
    pub cross: Vec<u8>,
    pub rotation: Option<Rotation>,
}

/// A CA rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Number of the new CA.
    pub number: u32,
    /// Number of the old CA.
    pub from: u32,
    pub phase: RotationPhase,
    /// Certificate (DER) of the CA that does not sign: the new one during the announcement, the old one afterwards.
    pub certificate: Vec<u8>,
    /// Private key of the new CA during the announcement, encrypted with the root key. Empty afterwards.
    pub key_sealed: Vec<u8>,
    /// Cross certificate (DER) of the new CA, issued by the old one, during the announcement. Empty afterwards.
    pub cross: Vec<u8>,
    /// Maximum time for which both CAs are trusted once the new one signs.
    pub overlap: Span,
    pub started_at: Timestamp,
    /// When the phase began.
    pub phase_at: Timestamp,
    /// Duration of the phase as measured by the leaders. Wall clocks are not used: one that is a day ahead would end an
    /// overlap, and time during which no server runs must not count because no node can return then.
    #[serde(default)]
    pub waited: Span,
    /// An operator has forced this phase to proceed without waiting for nodes.
    #[serde(default)]
    pub force: bool,
}

impl Rotation {
    /// Returns the time limit of the current phase. [`evaluate_rotation`](crate::ca_rotation::evaluate_rotation) decides what happens when it is reached.
    pub fn limit(&self) -> Span {
        match self.phase {
            RotationPhase::Announce => ANNOUNCE_TIMEOUT,
            RotationPhase::Sign => self.overlap,
        }
    }

    /// Returns the remaining part of [`Self::limit`], or 0 if it has been reached.
    pub fn remaining(&self) -> Span {
        Span(self.limit().0.saturating_sub(self.waited.0))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationPhase {
    /// The new CA is being distributed, and the old one signs.
    Announce,
    /// The new CA signs; the old one is still trusted.
    Sign,
}

/// A root key replacement: the CA's key and the data keys, encrypted with a new root key that servers already hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrap {
    /// The value of [`CaRotationState::revision`] when the key was encrypted.
    #[serde(rename = "steps")]
    pub revision: u64,
    /// Identifies the new root key without revealing it.
    pub root_key: Vec<u8>,
    pub ca_key_sealed: Vec<u8>,
    /// The servers that have stored the new root key on disk.
    pub holders: Vec<u64>,
    /// The data key of each environment with secrets: its scope, its ID, and the key encrypted with the new root key.
    #[serde(rename = "vaults", default, skip_serializing_if = "Vec::is_empty")]
    pub data_keys: Vec<(super::SecretScope, Vec<u8>, Vec<u8>)>,
}

/// A server or node that reports its own status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClusterMember {
    Server(u64),
    Node(NodeId),
}

impl Cluster {
    /// Returns the certificates (DER) of all trusted CAs, the signing one first.
    pub fn roots(&self) -> Vec<&[u8]> {
        let other = self
            .authorities
            .rotation
            .iter()
            .map(|r| r.certificate.as_slice());
        std::iter::once(self.ca_certificate.as_slice())
            .chain(other)
            .collect()
    }

    /// Returns a counter that increases with each rotation step. It shows whether a state that is being replayed is
    /// behind what the server knew before.
    pub fn ca_progress(&self) -> u64 {
        self.authorities.revision
    }

    /// Returns the numbers of the oldest and the newest trusted CA.
    pub fn trusted(&self) -> (u32, u32) {
        match &self.authorities.rotation {
            None => (self.authorities.signing, self.authorities.signing),
            Some(rotation) => (rotation.from, rotation.number),
        }
    }

    /// Returns the number of the trusted CA whose certificate matches, if any.
    pub fn number_of(&self, is_match: impl Fn(&[u8]) -> bool) -> Option<u32> {
        let CaRotationState {
            signing, rotation, ..
        } = &self.authorities;
        if is_match(&self.ca_certificate) {
            return Some(*signing);
        }
        let rotation = rotation.as_ref().filter(|r| is_match(&r.certificate))?;
        Some(match rotation.phase {
            RotationPhase::Announce => rotation.number,
            RotationPhase::Sign => rotation.from,
        })
    }
}
