//! Converts event rows to API types.

use optimus_api_types::v1::{self as api, ReasonView};
use optimus_core::state::Event;

pub fn event(row: &Event) -> api::Event {
    let Event {
        index,
        n,
        at,
        kind,
        subject,
        message: _,
        reason,
        detail: _,
    } = row;
    // The stored name of an event kind is also its public name.
    let kind = serde_name(kind);
    api::Event {
        index: *index,
        n: *n,
        at: *at,
        kind,
        subject: subject.clone(),
        message: row.render_message(),
        reason: reason.as_ref().map(ReasonView::from),
        count: row.count(),
    }
}

fn serde_name(kind: &optimus_core::state::EventKind) -> String {
    use optimus_core::state::EventKind::*;
    match kind {
        ClusterCreated => "cluster_created",
        ClusterUpgraded => "cluster_upgraded",
        ServerJoined => "server_joined",
        ServerLeaving => "server_leaving",
        ServerLeft => "server_left",
        NodeJoined => "node_joined",
        NodeUp => "node_up",
        NodeDown => "node_down",
        NodeRemoved => "node_removed",
        TokenCreated => "token_created",
        TokenRefused => "token_refused",
        DeploymentStarted => "deployment_started",
        DeploymentEnded => "deployment_ended",
        WorkloadScaled => "workload_scaled",
        SettingsDropped => "settings_dropped",
        MaintenanceChanged => "maintenance_changed",
        DatabaseFailover => "database_failover",
        DatabaseStandby => "database_standby",
        DatabaseUpgrade => "database_upgrade",
        AutoscaleLimited => "autoscale_limited",
        WorkloadStopped => "workload_stopped",
        WorkloadRemoved => "workload_removed",
        ReplicaPlaced => "copy_placed",
        ReplicaStarted => "copy_started",
        ReplicaReady => "copy_ready",
        ReplicaNotReady => "copy_not_ready",
        ReplicaExited => "copy_exited",
        ReplicaStopped => "copy_stopped",
        CaRotation => "ca_rotation",
        ClockSkew => "clock_skew",
        ReplicaFailed => "copy_failed",
        DeploymentShifted => "deployment_shifted",
        DeploymentPromoted => "deployment_promoted",
        DeploymentPaused => "deployment_paused",
        ReplicaUpdated => "copy_updated",
        ReplicaOomKill => "copy_oom_kill",
        Council => "council",
        AlertFiring => "alert_firing",
        AlertResolved => "alert_resolved",
        SecretSet => "secret_set",
        ReplicaAttached => "copy_entered",
        Backup => "backup",
        EnvironmentChanged => "environment_changed",
        Build => "build",
        Pipeline => "pipeline",
        DeploymentHeld => "deployment_held",
        DeploymentApproved => "deployment_approved",
        RunStarted => "run_started",
        RunEnded => "run_ended",
        RunSkipped => "run_skipped",
        NodeChanged => "node_changed",
        NodeDraining => "node_draining",
        NodeDrained => "node_drained",
        Rebalanced => "rebalanced",
        AccessChanged => "access_changed",
        CertificateIssued => "certificate_issued",
        CertificateFailed => "certificate_failed",
    }
    .to_owned()
}
