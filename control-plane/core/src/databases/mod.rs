//! Decisions about managed databases. One without a standby is an ordinary service to the scheduler and backups.

pub mod checkup;
pub mod upgrade;

use std::sync::Arc;

use optimus_common::protocol::Phase;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::DatabaseDriver;
use optimus_common::{NodeId, WorkloadKey};

use crate::scheduler::check_constraints;
use crate::standby;
use crate::state::{Alloc, DataFormat, DatabaseError, Node, Release, State, VolumeKey};

/// Returns the target release of a database, or `None` if the workload is not one.
pub fn release<'s>(state: &'s State, key: &WorkloadKey) -> Option<&'s Arc<Release>> {
    let row = state.workload(key).filter(|row| !row.removing)?;
    state
        .release(key, row.release)
        .filter(|release| release.spec.database.is_some())
}

/// Returns the replica that serves clients. Those of an upgrade serve none.
pub fn ready_replica<'s>(state: &'s State, key: &'s WorkloadKey) -> Option<&'s Arc<Alloc>> {
    let is_reachable = |alloc: &Alloc| state.nodes.get(&alloc.node).is_some_and(|node| node.up);
    let is_step = |alloc: &Alloc| {
        let release = state.release(key, alloc.release);
        release.is_some_and(|release| upgrade::is_step(&release.spec))
    };
    if standby::down_primary_slot(state, key).is_some() {
        return None;
    }
    let accepts_clients = standby::accepts_clients(state, key);
    state
        .allocs_of(key)
        .filter(|alloc| alloc.run && is_reachable(alloc) && !is_step(alloc))
        .find(|alloc| alloc.is_ready() && accepts_clients(alloc))
}

/// Returns the workloads whose target release refers to a database in `env`.
pub fn clients<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
) -> impl Iterator<Item = &'s WorkloadKey> {
    let workloads = state.workloads_in(&key.project, &key.environment);
    workloads
        .filter(|row| {
            let release = state
                .release(&row.key, row.release)
                .filter(|_| !row.removing);
            release
                .is_some_and(|release| release.spec.bindings.databases.contains_key(&key.workload))
        })
        .map(|row| &row.key)
}

/// Returns the name of the database that a volume would belong to.
pub fn owner_of(volume: &VolumeKey) -> Option<WorkloadKey> {
    Some(WorkloadKey {
        project: volume.project.clone(),
        environment: volume.environment.clone(),
        workload: volume.name.as_str().strip_suffix("-data")?.parse().ok()?,
    })
}

/// Returns the node of a database's volume. With a standby, that is the primary's.
pub fn volume_node(state: &State, key: &WorkloadKey) -> Option<NodeId> {
    Some(state.volumes.get(&VolumeKey::of_database(key)?)?.node)
}

/// Returns the number of replicas that a running database has, or `None` for another workload.
pub(crate) fn replica_count(spec: &WorkloadSpec) -> Option<u32> {
    spec.database
        .as_ref()
        .map(|_| 1 + u32::from(spec.has_standby()))
}

fn stable_spec<'s>(state: &'s State, key: &WorkloadKey) -> Option<&'s WorkloadSpec> {
    Some(&state.release(key, state.workload(key)?.stable?)?.spec)
}

/// Returns the format of the newest release that has started a replica, and so may have created data.
fn started_format(state: &State, key: &WorkloadKey) -> Option<DataFormat> {
    let started = state.allocs_of(key).filter(|alloc| {
        let status = alloc.status.as_ref();
        status.is_some_and(|status| status.phase == Phase::Running || status.last_exit.is_some())
    });
    let release = started.map(|alloc| alloc.release).max()?;
    DataFormat::of(&state.release(key, release)?.spec)
}

/// Returns the format of the data in a database's volume. It is unknown until the database is ready, so that a wrong
/// version or driver can still be corrected. The replica checks the data itself too.
pub fn data_format(state: &State, key: &WorkloadKey) -> Option<DataFormat> {
    let before_upgrade = upgrade::in_progress(state, key)
        .and_then(|upgrade| Some(&*state.release(key, upgrade.release)?.spec));
    let format = before_upgrade
        .or_else(|| stable_spec(state, key))
        .and_then(DataFormat::of);
    let format = format.or_else(|| state.databases.retained.get(key).cloned())?;
    state
        .volumes
        .contains_key(&VolumeKey::of_database(key)?)
        .then_some(format)
}

/// Returns whether any node has reported what it can run. A node has only a name until its agent first connects.
pub fn has_node_facts(state: &State) -> bool {
    state
        .nodes
        .values()
        .any(|node| !node.facts.drivers.is_empty())
}

/// Chooses a database's driver and the kind of its port. Both stay the same once the database has data, and so does a
/// version that it was upgraded to.
pub fn adapt_to_cluster(state: &State, key: &WorkloadKey, spec: &mut WorkloadSpec) {
    let Some(required) = spec.database.as_ref().map(|database| database.driver) else {
        return;
    };
    let has_names = |node: &Arc<Node>| {
        node.facts
            .proxy
            .as_ref()
            .is_some_and(|proxy| proxy.service_names)
    };
    // An existing volume leaves no choice of node, even while that node is down.
    let home = volume_node(state, key).filter(|node| state.nodes.contains_key(node));
    let nodes = || {
        let all = state.nodes.values();
        all.filter(|node| home.is_none_or(|home| node.id == home))
    };
    let format = data_format(state, key).or_else(|| started_format(state, key));
    let driver = required
        .or(format.map(|format| format.driver))
        .unwrap_or_else(|| {
            let mut container = spec.clone();
            container.set_database_driver(DatabaseDriver::Container);
            let mut nodes = nodes().filter(|node| (node.up || home.is_some()) && has_names(node));
            match nodes.any(|node| check_constraints(node, &container).is_ok()) {
                true => DatabaseDriver::Container,
                false => DatabaseDriver::Process,
            }
        });
    spec.set_database_driver(driver);
    upgrade::keep_version(state, key, spec);
    let is_private = match stable_spec(state, key) {
        Some(stable) => stable.ports.is_empty(),
        None => {
            driver == DatabaseDriver::Container || !has_node_facts(state) || nodes().any(has_names)
        }
    };
    // A standby reaches its primary by the service name.
    spec.set_database_port(is_private || spec.has_standby());
}

/// Returns whether an unfinished restore creates this database.
fn is_being_restored(state: &State, key: &WorkloadKey) -> bool {
    let rows = state.backups.iter();
    rows.filter(|(source, _)| source.project == key.project)
        .flat_map(|(_, row)| row.live())
        .any(|run| run.new_database.as_ref().is_some_and(|new| new.key == *key))
}

/// Refuses a spec that could not open the data of the workload that it replaces.
pub(crate) fn check_deploy(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Result<(), DatabaseError> {
    if upgrade::in_progress(state, key).is_some() {
        return Err(DatabaseError::Upgrading(key.clone()));
    }
    if stable_spec(state, key)
        .is_some_and(|stable| stable.database.is_some() != spec.database.is_some())
    {
        return Err(DatabaseError::KindChanged(key.clone()));
    }
    if spec.database.is_some() && volume_node(state, key).is_none() && is_being_restored(state, key)
    {
        return Err(DatabaseError::BeingRestored(key.clone()));
    }
    match DataFormat::of(spec).and_then(|to| Some((data_format(state, key)?, to))) {
        Some((from, to)) if from != to => Err(DatabaseError::FormatChanged {
            key: key.clone(),
            from,
            to,
        }),
        _ => Ok(()),
    }
}
