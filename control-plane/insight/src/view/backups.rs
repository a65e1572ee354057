//! Converts backup rows to API types.

use std::collections::BTreeMap;

use optimus_api_types::v1 as api;
use optimus_common::backup::RepositoryUsage;
use optimus_common::spec::BackupPolicy;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{Reason, Timestamp, WorkloadKey};
use optimus_core::backups::{self, ReplicationStatus, WalTarget, backup_problem, policy};
use optimus_core::state::{
    BackupPhase, BackupRow, BackupRun, DrillRecord, History, RecoveryPoint, RepositoryUsageRecord,
    State, Trigger,
};

use super::whole_seconds;

fn node_name(state: &State, node: optimus_common::NodeId) -> String {
    state
        .nodes
        .get(&node)
        .map_or_else(|| node.to_string(), |host| host.facts.name.clone())
}

pub fn recovery_point(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> api::RecoveryPoint {
    let RecoveryPoint {
        snapshot,
        at,
        reported_at: _,
        node,
        to,
        volumes,
        directories,
        files,
        bytes,
        stored_bytes,
        frozen,
        skipped_files,
        continuous,
        copy_of,
    } = point;
    let row = state.backups.get(key);
    api::RecoveryPoint {
        id: snapshot.clone(),
        at: *at,
        node: *node,
        node_name: node_name(state, *node),
        volumes: volumes.clone(),
        directories: directories.clone(),
        files: *files,
        bytes: *bytes,
        stored_bytes: *stored_bytes,
        frozen: *frozen,
        missed: *skipped_files,
        continuous: *continuous,
        to: to.clone(),
        original_id: copy_of.clone(),
        suspect: row.is_some_and(|row| row.suspect.contains(point.original())),
        abandoned: row.is_some_and(|row| {
            History::of_workload(state, key, row).is_abandoned(point, Timestamp::MAX)
        }),
    }
}

/// Returns the replication status of each secondary destination in the policy.
fn replication_statuses(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    policy: Option<&BackupPolicy>,
) -> Vec<api::BackupCopies> {
    let destinations = policy
        .map(|policy| policy.secondary_destinations.as_slice())
        .unwrap_or_default();
    let to_api = |to: &String| {
        let ReplicationStatus {
            newest,
            missing,
            failed,
        } = backups::replication_status(row, to);
        api::BackupCopies {
            to: to.clone(),
            newest,
            missing: missing as u32,
            failed,
            damaged: backups::alternatives::damage_in(state, key, row, to),
        } // Bounded by `POINTS_MAX`.
    };
    destinations.iter().map(to_api).collect()
}

/// Returns the recovery point of a destination. Only an agent's report makes a destination count as up to date.
fn wal_destination(
    row: &BackupRow,
    WalTarget { to, base_backup }: WalTarget,
) -> api::WalDestinationStatus {
    let recorded = row
        .wal
        .iter()
        .find(|status| status.to == to)
        .map(|status| status.lag.as_ref());
    let (recovery_point, message) = match (base_backup, recorded) {
        (None, _) => (None, Some("the destination has no backup yet")),
        (Some(at), None) => (Some(at), Some("WAL archiving is starting")),
        (Some(at), Some(Some(lag))) => (Some(at.max(lag.complete_until)), Some(lag.why.as_str())),
        (Some(_), Some(None)) => (None, None),
    };
    api::WalDestinationStatus {
        to,
        up_to_date: message.is_none(),
        recovery_point,
        message: message.map(str::to_owned),
    }
}

/// Describes the first destination that is behind.
fn describe_wal_lag(destinations: &[api::WalDestinationStatus]) -> Option<String> {
    let (to, message) = destinations
        .iter()
        .find_map(|status| Some((status.to.as_deref(), status.message.as_ref()?)))?;
    let name = to.map_or("the node's backup directory", |to| {
        to.split_once('?').map_or(to, |(bucket, _)| bucket)
    });
    Some(format!("the WAL in {name} is behind: {message}"))
}

/// Lists the repositories of all environments, each with its usage at its last write.
pub fn repositories(state: &State) -> BTreeMap<String, api::BackupRepository> {
    let mut found: BTreeMap<String, api::BackupRepository> = BTreeMap::new();
    for (key, row) in &state.backups {
        for record in &row.repositories {
            let RepositoryUsageRecord {
                node,
                to,
                usage,
                at,
            } = &**record;
            let RepositoryUsage {
                stored_bytes,
                snapshots,
                restored_bytes,
                unique_bytes,
                wal_bytes,
            } = *usage;
            let local = BackupDestination::is_local(to.as_deref());
            let node_name = local.then(|| node_name(state, *node));
            let location = [node_name.as_deref(), to.as_deref()]
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join(" ");
            let id = format!("{}/{} {location}", key.project, key.environment);
            // Each workload has its own WAL archive.
            let wal_bytes = wal_bytes + found.get(&id).map_or(0, |existing| existing.wal_bytes);
            if let Some(newer) = found.get_mut(&id).filter(|existing| existing.at > *at) {
                newer.wal_bytes = wal_bytes;
                continue;
            }
            let project = key.project.clone();
            let environment = key.environment.clone();
            let repository = api::BackupRepository {
                project,
                environment,
                node_name,
                to: to.clone(),
                at: *at,
                backups: snapshots,
                stored_bytes,
                unique_bytes,
                restored_bytes,
                wal_bytes,
            };
            found.insert(id, repository);
        }
    }
    found
}

pub fn backup_run(state: &State, key: &WorkloadKey, row: &BackupRun) -> api::BackupRun {
    let BackupRun {
        id: _,
        number,
        task,
        trigger,
        phase,
        node,
        stopped: _,
        trial: _,
        undo: _,
        cancelled: _,
        new_database: _,
        created_at,
        since: _,
        ended_at,
        message,
        findings,
        replay_end,
    } = row;
    api::BackupRun {
        findings: findings.clone(),
        reached: replay_end.clone(),
        key: key.clone(),
        number: *number,
        task: task.kind(),
        trigger: match trigger {
            Trigger::Schedule => api::RunTrigger::Schedule,
            Trigger::Deploy => api::RunTrigger::Deploy,
            Trigger::Request => api::RunTrigger::Request,
        },
        phase: match phase {
            BackupPhase::Waiting => api::BackupPhase::Waiting,
            BackupPhase::Stopping => api::BackupPhase::Stopping,
            BackupPhase::Fetching | BackupPhase::Working | BackupPhase::Starting => {
                api::BackupPhase::Working
            }
            BackupPhase::Succeeded => api::BackupPhase::Succeeded,
            BackupPhase::Failed => api::BackupPhase::Failed,
            BackupPhase::Cancelled => api::BackupPhase::Cancelled,
        },
        node_name: node.map(|node| node_name(state, node)),
        created_at: *created_at,
        ended_at: *ended_at,
        message: optimus_core::backups::restore_status(state, key, row)
            .unwrap_or_else(|| message.clone()),
    }
}

/// Describes the newest backup and the last restore drill in one sentence. Returns `None` if there are no backups.
pub(super) fn describe_backups(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<String> {
    let row = state.backups.get(key)?;
    let newest = row.points.last()?.at;
    let drill_summary = row.last_successful_drill.as_ref().map_or_else(
        || "no restore test has passed yet".to_owned(),
        |DrillRecord {
             backup_at: of,
             at,
             took,
             ..
         }| {
            format!(
                "the backup from {of} passed a restore test {} ago, in {}",
                whole_seconds(now.since(*at)),
                took.human()
            )
        },
    );
    Some(format!(
        "the latest backup is from {newest}; {drill_summary}"
    ))
}

pub fn backups(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> api::WorkloadBackups {
    let policy = policy(state, key).map(|(_, policy)| policy);
    let wal_destinations: Vec<_> = backups::wal_targets(state, key, row)
        .into_iter()
        .map(|target| wal_destination(row, target))
        .collect();
    let problem = backup_problem(state, key).map(|reason| match reason {
        Reason::Backups { what } => what,
        other => other.to_string(),
    });
    let protection = backups::planner::protection(state, key, now).protection;
    let scheduled = backups::next_start(state, key, row, now);
    let retry = backups::retry_due(state, key, row, now);
    api::WorkloadBackups {
        key: key.clone(),
        policy: policy.cloned(),
        secondary_destinations: replication_statuses(state, key, row, policy),
        next_at: scheduled.into_iter().chain(retry).min(),
        count: row.backup_count() as u32, // Bounded by `POINTS_MAX`.
        newest: row
            .points
            .last()
            .map(|point| recovery_point(state, key, point)),
        last_run: row.runs.last().map(|run| backup_run(state, key, run)),
        verified: row.last_successful_drill.as_ref().map(|proof| {
            let DrillRecord {
                snapshot,
                backup_at: of,
                at,
                took,
                checked,
            } = proof;
            api::VerifiedBackup {
                id: snapshot.clone(),
                of: *of,
                at: *at,
                took: *took,
                checked: *checked,
            }
        }),
        concern: problem
            .or_else(|| describe_wal_lag(&wal_destinations).filter(|_| !row.points.is_empty())),
        wal_destinations,
        local_only: protection.state == api::ProtectionState::LocalOnly,
        protection: state.workload(key).map(|_| protection),
        unprotected_paths: (backups::host_paths::unprotected(state, key).iter())
            .map(backups::host_paths::name_of)
            .collect(),
    }
}
