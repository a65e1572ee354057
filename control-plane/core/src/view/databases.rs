//! The API's view of managed databases.

use optimus_api_types::v1 as api;
use optimus_common::spec::database::DatabaseDriver;
use optimus_common::{Timestamp, WorkloadKey};

use crate::databases;
use crate::state::State;

/// Returns `None` unless the workload is a database.
pub fn database(state: &State, key: &WorkloadKey, now: Timestamp) -> Option<api::Database> {
    let spec = &databases::release(state, key)?.spec;
    let database = spec.database.as_ref()?;
    let backups = state
        .backups
        .get(key)
        .map(|row| super::backups(state, key, row));
    let backups = backups.as_ref();
    let archives = || backups.iter().flat_map(|backups| &backups.wal_destinations);
    let newest = backups
        .and_then(|backups| backups.newest.as_ref())
        .map(|point| point.at);
    let is_up_to_date = newest.is_some() && archives().any(|archive| archive.up_to_date);
    let archived = archives().filter_map(|archive| archive.recovery_point);
    let workload = state.workload(key)?;
    let phase = match super::workload(state, workload, now).phase {
        // A workload without replicas counts as ready, but such a database serves no client.
        api::WorkloadPhase::Ready if workload.replicas == 0 => api::WorkloadPhase::Stopped,
        phase => phase,
    };
    Some(api::Database {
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
        backup_concern: backups.and_then(|backups| backups.concern.clone()),
        rotating_since: state
            .databases
            .rotations
            .get(key)
            .map(|rotation| rotation.since),
        usage: None,
    })
}
