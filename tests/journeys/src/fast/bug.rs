//! Bugs that can be planted in the fast driver, to show that each check can fail. None of them is in the product.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Setting a variable only restarts the workload.
    VariableIgnored,
    /// The alert rules are never evaluated.
    NoAlerts,
    /// A drain for a reboot announces nothing.
    MaintenanceIgnored,
    /// The watch period gets no request counts.
    WatchSeesNoRequests,
    /// The node gives each upload a new directory for its volume.
    DirectoryPerUpload,
    /// A volume is shared, although the project file does not say so.
    VolumeShared,
    /// A secret rotation restarts every workload that reads the secret.
    RotationRestartsReaders,
    /// A rollback only restarts the workload.
    RollbackIgnored,
    /// The rollback of a whole deploy returns only the named workload.
    RollbackSkipsMembers,
    /// Only the last 20 changes of the environment are kept.
    OldChangesDropped,
}
