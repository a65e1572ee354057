//! The safety rules that the model can remove, to show that its checks detect their absence.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A transition applies only to the version on which it was decided.
    CompareAndSet,
    /// A decision uses only reports of the current version.
    CurrentReports,
    /// A stored instruction survives a power loss.
    DurableRole,
    IgnoreOlderInstructions,
    /// The standby's name and slot are unique to its copy.
    UniqueName,
    /// A server enforces synchronous mode from its first commit.
    StartSynchronous,
    /// The proof of synchronous mode needs a waiting commit.
    SeeCommitWait,
    /// The proof also needs the standby to flush all earlier WAL.
    FlushEarlierWal,
    PromoteOnlyInSync,
    /// An instance runs only on the copy that its instruction names.
    CopyIdentity,
    /// A promotion replays all received WAL.
    ReplayBeforePromotion,
    /// A promoted server acknowledges nothing until it is confirmed.
    WaitForConfirmation,
    /// The roles in a restored cluster state are checked against the instances.
    DistrustRestoredRoles,
    /// That check needs a report from the copy for which the primary waits.
    FindAwaitedCopy,
}

/// Each rule, with a seed that loses a commit or has two writers without it.
pub const RULES: &[(Rule, u64)] = &[
    (Rule::CompareAndSet, 37088),
    (Rule::CurrentReports, 80),
    (Rule::DurableRole, 11),
    (Rule::IgnoreOlderInstructions, 120),
    (Rule::UniqueName, 4943),
    (Rule::StartSynchronous, 8),
    (Rule::SeeCommitWait, 651),
    (Rule::FlushEarlierWal, 97),
    (Rule::PromoteOnlyInSync, 11),
    (Rule::CopyIdentity, 21),
    (Rule::ReplayBeforePromotion, 45),
    (Rule::WaitForConfirmation, 135),
    (Rule::DistrustRestoredRoles, 19),
    (Rule::FindAwaitedCopy, 19),
];
