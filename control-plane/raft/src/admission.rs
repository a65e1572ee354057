//! Lets the owner of a node refuse writes before a full disk makes the log store fail.

/// Decides whether this server has disk space for a write. See
/// [`RaftNode::set_admission`](crate::RaftNode::set_admission).
pub trait Admission<C>: Send + Sync + 'static {
    /// Whether to accept a proposal. Both the server that receives it and the leader are asked.
    fn accepts_proposal(&self, command: &C, is_leader: bool) -> bool;
    /// Whether a follower accepts entries from the leader. Heartbeats and votes are always accepted.
    fn accepts_entries(&self) -> bool;
}

/// The reason that a refusal for lack of space carries on the wire. It must not change between versions.
pub(crate) const DISK_FULL: &str = "the disk is full";
