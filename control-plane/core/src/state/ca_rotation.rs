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

use super::tables::{Cluster, State};

/// Maximum number of pending members listed by name.
const NAMED_MAX: usize = 5;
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
    pub steps: u64,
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
    /// Returns the time limit of the current phase. [`evaluate_rotation`] decides what happens when it is reached.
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
    /// The value of [`CaRotationState::steps`] when the key was encrypted.
    pub steps: u64,
    /// Identifies the new root key without revealing it.
    pub root_key: Vec<u8>,
    pub ca_key_sealed: Vec<u8>,
    /// The servers that have stored the new root key on disk.
    pub holders: Vec<u64>,
    /// The data key of each environment with secrets: its scope, its ID, and the key encrypted with the new root key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vaults: Vec<(super::SecretScope, Vec<u8>, Vec<u8>)>,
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
        let other = self.authorities.rotation.iter().map(|r| r.certificate.as_slice());
        std::iter::once(self.ca_certificate.as_slice()).chain(other).collect()
    }

    /// Returns a counter that increases with each rotation step. It shows whether a state that is being replayed is
    /// behind what the server knew before.
    pub fn ca_progress(&self) -> u64 {
        self.authorities.steps
    }

    /// Returns the numbers of the oldest and the newest trusted CA.
    pub fn trusted(&self) -> (u32, u32) {
        match &self.authorities.rotation {
            None => (self.authorities.signing, self.authorities.signing),
            Some(rotation) => (rotation.from, rotation.number),
        }
    }

    /// Returns the number of the trusted CA whose certificate matches, if any.
    pub fn number_of(&self, same: impl Fn(&[u8]) -> bool) -> Option<u32> {
        let CaRotationState { signing, rotation, .. } = &self.authorities;
        if same(&self.ca_certificate) {
            return Some(*signing);
        }
        let rotation = rotation.as_ref().filter(|r| same(&r.certificate))?;
        Some(match rotation.phase {
            RotationPhase::Announce => rotation.number,
            RotationPhase::Sign => rotation.from,
        })
    }
}

/// The next step of a rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationDecision {
    /// No rotation is in progress.
    Idle,
    /// The phase is complete, and these members are left behind.
    Advance(PendingMembers),
    /// The announcement timed out waiting for these members, so the old CA stays.
    Abort(PendingMembers),
    Wait(PendingMembers),
}

/// The members that have not completed the current phase.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingMembers {
    pub servers: Vec<u64>,
    pub nodes: Vec<NodeId>,
}

/// Decides the next step of the rotation. The leader calls this before proposing a step, and `apply` calls it again.
pub fn evaluate_rotation(state: &State) -> RotationDecision {
    let Some(rotation) = state.cluster.as_ref().and_then(|c| c.authorities.rotation.as_ref()) else { return RotationDecision::Idle };
    let new = rotation.number;
    let late = rotation.remaining() == Span(0);
    let servers = state.servers.values().filter(|row| match rotation.phase {
        RotationPhase::Announce => row.ca_trusted < new,
        RotationPhase::Sign => row.ca_trusted < new || row.ca_signer < new,
    });
    let nodes = state.nodes.values().filter(|row| match rotation.phase {
        RotationPhase::Announce => row.up && row.ca_trusted < new,
        // Nodes that are down count too, except those that an earlier rotation already left behind.
        RotationPhase::Sign => (row.ca_trusted < new || row.ca_signer < new) && (row.up || row.ca_trusted >= rotation.from),
    });
    let left = PendingMembers { servers: servers.map(|row| row.id).collect(), nodes: nodes.map(|row| row.id).collect() };
    let is_up = |id: &NodeId| state.nodes.get(id).is_some_and(|row| row.up);
    let nodes_hold = match rotation.phase {
        _ if rotation.force => false,
        // A node that is up is not locked out by a timeout. It has a problem that an operator should see.
        RotationPhase::Sign if late => left.nodes.iter().any(is_up),
        _ => !left.nodes.is_empty(),
    };
    // A server that was left behind could not rejoin, so wait for it or for an operator to remove it.
    if left.servers.is_empty() && !nodes_hold && !state.servers.is_empty() {
        return RotationDecision::Advance(left);
    }
    match rotation.phase {
        RotationPhase::Announce if late => RotationDecision::Abort(left),
        RotationPhase::Sign if late => {
            RotationDecision::Wait(PendingMembers { nodes: left.nodes.into_iter().filter(is_up).collect(), ..left })
        }
        _ => RotationDecision::Wait(left),
    }
}

/// Describes the members that the rotation is waiting for.
pub fn rotation_waits_for(state: &State) -> Vec<String> {
    let Some(rotation) = state.cluster.as_ref().and_then(|c| c.authorities.rotation.as_ref()) else { return vec![] };
    match evaluate_rotation(state) {
        RotationDecision::Idle | RotationDecision::Advance(_) => vec![],
        RotationDecision::Wait(left) | RotationDecision::Abort(left) => describe_pending(state, rotation.phase, &left),
    }
}

fn describe_pending(state: &State, phase: RotationPhase, left: &PendingMembers) -> Vec<String> {
    let what = match phase {
        RotationPhase::Announce => ("has not taken the new CA", "have not taken the new CA"),
        RotationPhase::Sign => ("still holds a certificate of the old CA", "still hold certificates of the old CA"),
    };
    let mut out = Vec::new();
    if !left.servers.is_empty() {
        let named =
            left.servers.iter().map(|id| state.servers.get(id).map_or_else(|| id.to_string(), |row| format!("{id} ({})", row.name)));
        out.push(describe_members("server", what, named.collect()));
    }
    if !left.nodes.is_empty() {
        out.push(describe_members("node", what, node_names(state, &left.nodes)));
    }
    out
}

/// Describes the rotation's phase, pending members and remaining time in one sentence.
pub fn explain_rotation(state: &State) -> Option<String> {
    let rotation = state.cluster.as_ref()?.authorities.rotation.as_ref()?;
    // Round up to minutes, the resolution at which the leader measures.
    let left = match rotation.remaining() {
        Span(0) => None,
        Span(left) => Some(Span(left.div_ceil(60_000) * 60_000)),
    };
    let (phase, until) = match (rotation.phase, left) {
        (RotationPhase::Announce, Some(left)) => ("the new CA is announced, the old one signs", format!("given up in {left}")),
        (RotationPhase::Announce, None) => ("the new CA is announced, the old one signs", "given up now".to_owned()),
        (RotationPhase::Sign, Some(left)) => {
            ("the new CA signs, the old one is still trusted", format!("in {left} dropped without those who are away"))
        }
        (RotationPhase::Sign, None) => ("the new CA signs, the old one is still trusted", format!("overdue after {}", rotation.limit())),
    };
    let why = rotation_waits_for(state);
    Some(match why.is_empty() {
        true => format!("CA rotation: {phase}"),
        false => format!("CA rotation: {phase}; {}; {until}", why.join("; ")),
    })
}

/// Describes why the announcement was aborted.
pub(crate) fn explain_abort(state: &State, left: &PendingMembers) -> String {
    describe_pending(state, RotationPhase::Announce, left).join("; ")
}

/// Returns the display names of nodes.
pub(crate) fn node_names(state: &State, nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(|id| state.nodes.get(id).map_or_else(|| id.to_string(), |row| row.facts.name.clone())).collect()
}

/// Formats a sentence such as `2 nodes still hold certificates of the old CA: host-3, host-7`.
pub(crate) fn describe_members(kind: &str, (one, many): (&str, &str), names: Vec<String>) -> String {
    let count = names.len();
    let more = if count > NAMED_MAX { format!(" and {} more", count - NAMED_MAX) } else { String::new() };
    let named = names.iter().take(NAMED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    let (s, what) = if count == 1 { ("", one) } else { ("s", many) };
    format!("{count} {kind}{s} {what}: {named}{more}")
}
