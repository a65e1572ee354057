//! Shows the cluster's bucket, and how each volume reaches it.

use optimus_api_types::v1::{
    BucketBackup, BucketCoverage, BucketOverview, BucketPhase, BucketStatus, BucketVolume,
};
use optimus_common::Timestamp;
use optimus_common::spec::{Consistency, WorkloadSpec};
use optimus_core::backups::planner::{Outage, plan_recovery};
use optimus_core::backups::{self, rescan};
use optimus_core::state::{
    BackupTask, BucketMode, State, Volume, VolumeKey, Workload, is_exempt_from_backups,
    policy_with_bucket,
};

const VOLUMES_MAX: usize = 1000;

pub fn bucket_overview(state: &State, now: Timestamp) -> BucketOverview {
    let bucket = state.bucket.as_ref().map(|bucket| BucketStatus {
        to: bucket.settings.to.clone(),
        phase: match bucket.mode {
            BucketMode::Active => BucketPhase::Active,
            BucketMode::Restoring { .. } => BucketPhase::Restoring,
            BucketMode::Testing => BucketPhase::Testing,
            BucketMode::Superseded => BucketPhase::Superseded,
        },
        saved_at: bucket.saved_at,
        error: bucket.error.clone(),
    });
    let mut rows: Vec<_> = state.volumes.values().collect();
    rows.sort_by_key(|row| state.nodes.contains_key(&row.node));
    rows.truncate(VOLUMES_MAX);
    BucketOverview {
        bucket,
        has_recovery_key: state.recovery_key.is_some(),
        needs_recovery_key: state.bucket_lacks_recovery_key(),
        volumes: rows
            .into_iter()
            .map(|row| volume(state, row, now))
            .collect(),
    }
}

fn volume(state: &State, row: &Volume, now: Timestamp) -> BucketVolume {
    let key = &row.key;
    let users = || state.volume_workloads(key);
    let specs = users().filter_map(|user| state.target_spec_of(&user.key));
    let coverage = specs.map(|spec| coverage(spec, key)).min();
    let outage = Outage {
        node: row.node,
        at: now,
    };
    let backup = plan_recovery(state, key, outage, None).map(|found| BucketBackup {
        workload: found.owner.workload.clone(),
        at: found.point.at,
        bytes: found.point.bytes,
        continuous: found.replay_until.is_some(),
        secondary_destination: found.point.copy_destination().map(str::to_owned),
    });
    let lost = !state.nodes.contains_key(&row.node);
    let (pending, error) = if lost {
        let unread = users().find_map(|user| rescan::unread(state, &user.key).pop());
        (unread.is_some(), unread.and_then(|unread| unread.error))
    } else {
        let is_covered = matches!(
            coverage,
            Some(BucketCoverage::Copied | BucketCoverage::Hourly)
        );
        let is_due = users().any(|user| is_backed_up_at_once(state, user));
        let error = users().find_map(|user| failure_since_setup(state, user));
        (is_covered && is_due && backup.is_none(), error)
    };
    BucketVolume {
        project: key.project.clone(),
        environment: key.environment.clone(),
        name: key.name.clone(),
        coverage: coverage.unwrap_or(BucketCoverage::Unused),
        lost,
        backup,
        pending,
        error,
    }
}

fn coverage(spec: &WorkloadSpec, volume: &VolumeKey) -> BucketCoverage {
    match spec.backup.as_deref() {
        _ if is_exempt_from_backups(spec) => BucketCoverage::Exempt,
        None => BucketCoverage::Hourly,
        Some(own) if own.dump.is_some() => BucketCoverage::Dump,
        Some(own) if !own.volumes.is_empty() && !own.volumes.contains(&volume.name) => {
            BucketCoverage::Exempt
        }
        Some(_) if policy_with_bucket(spec, "").is_some() => BucketCoverage::Copied,
        Some(_) => BucketCoverage::OwnDestination,
    }
}

/// Returns whether a workload's first backup to the bucket does not wait for a scheduled time.
fn is_backed_up_at_once(state: &State, user: &Workload) -> bool {
    let may_start = (state.completed_policy(&user.key)).is_some_and(|policy| {
        policy.consistency != Consistency::Stopped && policy.window.is_none()
    });
    may_start
        && backups::pause(state, &user.key).is_none()
        && user.stable == Some(user.release)
        && (state.allocs_of(&user.key)).any(|alloc| alloc.run && alloc.is_ready())
}

/// Returns the error of a workload's last backup or copy, if it has failed since the last setup.
fn failure_since_setup(state: &State, user: &Workload) -> Option<String> {
    let since = state.bucket.as_ref()?.since;
    let mut runs = state.backups.get(&user.key)?.runs.iter().rev();
    let last = runs.find(|run| matches!(run.task, BackupTask::Backup | BackupTask::Copy { .. }))?;
    let has_failed =
        last.phase == optimus_core::state::BackupPhase::Failed && last.created_at >= since;
    has_failed.then(|| last.message.clone())
}
