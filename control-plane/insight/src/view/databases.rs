//! The API's view of managed databases.

use optimus_api_types::v1 as api;
use optimus_common::spec::database::DatabaseDriver;
use optimus_common::{Timestamp, WorkloadKey};
use optimus_core::databases::{self, checkup};
use optimus_core::replication::Replication;
use optimus_core::standby::{self, Role};
use optimus_core::state::{
    Alloc, HandoverCause, Instance, PairPhase, PairRequest, State, Upgrade, UpgradePhase,
};

/// Returns `None` unless the workload is a database.
pub fn database(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<api::Database> {
    let spec = &databases::release(state, key)?.spec;
    let database = spec.database.as_ref()?;
    let backups = state
        .backups
        .get(key)
        .map(|row| super::backups(state, key, row, now));
    let backups = backups.as_ref();
    // A current archive on the host must not hide that the one which survives it is behind.
    let survives = |to: Option<&str>| optimus_core::backups::planner::survives_host(state, key, to);
    let leaves_host = optimus_core::backups::policy(state, key)
        .is_some_and(|(_, policy)| policy.destinations().any(|to| survives(Some(to))));
    let counts = |to: &Option<String>| !leaves_host || survives(to.as_deref());
    let archives = || {
        let all = backups.iter().flat_map(|backups| &backups.wal_destinations);
        all.filter(|archive| counts(&archive.to))
    };
    let newest = state
        .backups
        .get(key)
        .and_then(|row| row.current_points().rfind(|point| counts(&point.to)))
        .map(|point| point.at);
    // The status of the archive is checked less often than the node.
    let is_node_up = databases::volume_node(state, key)
        .and_then(|node| state.nodes.get(&node))
        .is_some_and(|node| node.up);
    let is_up_to_date =
        is_node_up && newest.is_some() && archives().any(|archive| archive.up_to_date);
    let archived = archives().filter_map(|archive| archive.recovery_point);
    let workload = state.workload(key)?;
    let phase = match super::workload(state, workload, now).phase {
        // A workload without replicas counts as ready, but such a database serves no client.
        api::WorkloadPhase::Ready if workload.replicas == 0 => api::WorkloadPhase::Stopped,
        phase => phase,
    };
    let faults = checkup::faults(state, key);
    Some(api::Database {
        refuses_clients: faults.iter().any(|fault| fault.is_critical()),
        faults: Vec::from_iter(faults.iter().map(|fault| fault.summary().to_owned())),
        running_version: None,
        upgrade: state.databases.upgrades.get(key).map(|row| upgrade(row)),
        is_rehearsal: spec
            .labels
            .contains_key(databases::upgrade::REHEARSAL_LABEL),
        key: key.clone(),
        engine: database.engine,
        version: database.version.clone(),
        driver: DatabaseDriver::of(spec),
        phase,
        clients: databases::clients(state, key)
            .map(|client| client.workload.clone())
            .collect(),
        recovery_point: archived
            .chain(newest)
            .chain(is_up_to_date.then_some(now))
            .max(),
        archive_up_to_date: is_up_to_date,
        backups_local_only: backups.is_some_and(|backups| backups.local_only),
        protection: Some(optimus_core::backups::planner::protection(state, key, now).protection),
        is_down: phase == api::WorkloadPhase::Degraded
            && databases::ready_replica(state, key).is_none(),
        backup_concern: backups.and_then(|backups| backups.concern.clone()),
        rotating_since: state
            .databases
            .rotations
            .get(key)
            .map(|rotation| rotation.since),
        usage: None,
        replication: replication(state, key),
    })
}

fn upgrade(row: &Upgrade) -> api::DatabaseUpgrade {
    api::DatabaseUpgrade {
        phase: match row.phase {
            UpgradePhase::Waiting => api::DatabaseUpgradePhase::Waiting,
            UpgradePhase::Dumping => api::DatabaseUpgradePhase::Dumping,
            UpgradePhase::Loading => api::DatabaseUpgradePhase::Loading,
            UpgradePhase::Reverting => api::DatabaseUpgradePhase::Reverting,
            UpgradePhase::Succeeded => api::DatabaseUpgradePhase::Succeeded,
            UpgradePhase::Failed => api::DatabaseUpgradePhase::Failed,
        },
        since: row.since,
        from: row.from.version.clone(),
        to: row.to.version.clone(),
        error: row.error.as_ref().map(ToString::to_string),
        old_data: row.old_data.as_ref().map(|old| old.server.version.clone()),
    }
}

fn replication(state: &State, key: &WorkloadKey) -> Option<api::DatabaseReplication> {
    let replication = Replication::of(state, key)?;
    let pair = replication.pair;
    let instance = |role, instance: Instance, error: &Option<String>| api::DatabaseInstance {
        replica: format!("{}-{}", key.workload, instance.slot),
        alloc: standby::alloc_of(state, key, role).map(|alloc| alloc.id),
        node_name: state.volume_node_name(instance.node),
        error: error.clone(),
    };
    Some(api::DatabaseReplication {
        state: match (pair.phase, pair.request) {
            (PairPhase::Draining | PairPhase::Promoting, _)
            | (_, Some(PairRequest::Switchover)) => api::ReplicationState::Switching,
            (PairPhase::Starting, _) => api::ReplicationState::Starting,
            (PairPhase::Alone | PairPhase::Syncing, _) => api::ReplicationState::Behind,
            (PairPhase::InSync, _) => api::ReplicationState::InSync,
            (PairPhase::Recovering, _) => api::ReplicationState::Recovering,
        },
        epoch: pair.epoch,
        primary: instance(Role::Primary, pair.primary, &pair.health.primary_error),
        standby: pair
            .standby
            .map(|standby| instance(Role::Standby, standby, &pair.health.standby_error)),
        failover_safe: replication.why_unsafe().is_none(),
        concern: replication.concern(),
        has_unlogged_tables: pair.health.has_unlogged_tables,
        has_unsynced_slots: pair.health.has_unsynced_slots,
        promotion_risk: replication.check_forced_promotion().ok(),
        last_handover: pair.handover.map(|handover| api::DatabaseHandover {
            cause: match handover.cause {
                HandoverCause::Switchover => api::DatabaseHandoverCause::Switchover,
                HandoverCause::NodeLost => api::DatabaseHandoverCause::NodeLost,
                HandoverCause::ServerDown => api::DatabaseHandoverCause::ServerDown,
                HandoverCause::Forced => api::DatabaseHandoverCause::Forced,
            },
            from: state.volume_node_name(handover.from),
            to: state.volume_node_name(handover.to),
            at: handover.at,
            succeeded: handover.succeeded,
        }),
    })
}

/// Returns the role of an allocation that runs an instance of a database with a standby.
pub(super) fn role(state: &State, alloc: &Alloc) -> Option<api::DatabaseRole> {
    let role = standby::role_of(state, alloc).filter(|_| !alloc.has_ended())?;
    Some(match role {
        Role::Standby => api::DatabaseRole::Standby,
        Role::Primary => api::DatabaseRole::Primary,
    })
}
