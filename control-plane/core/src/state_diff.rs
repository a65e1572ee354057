//! Computes which user-visible objects differ between two states.
//!
//! States share their rows, so the cost is proportional to the changes and not to the size of the state.

use std::collections::BTreeSet;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use optimus_common::{AllocId, DeploymentId, NodeId, WorkloadKey};

use crate::ingress::{route_rivals, urls_of};
use crate::state::State;

/// An object whose API view may have changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangedObject {
    Workload(WorkloadKey),
    Replica(WorkloadKey, AllocId),
    Deployment(DeploymentId),
    Node(NodeId),
}

/// Returns every object whose view may differ between two states, including removed objects.
pub fn between(old: &State, new: &State) -> BTreeSet<ChangedObject> {
    let mut changed = BTreeSet::new();
    for (before, after) in differences(&old.allocs, &new.allocs) {
        let Some(row) = after.or(before) else {
            continue;
        };
        changed.insert(ChangedObject::Replica(row.key.clone(), row.id));
        changed.insert(ChangedObject::Workload(row.key.clone()));
        // A deployment's progress includes its replicas.
        if let Some(id) = new
            .workload(&row.key)
            .and_then(|workload| workload.deployment)
        {
            changed.insert(ChangedObject::Deployment(id));
        }
        let holds = |row: Option<&std::sync::Arc<crate::state::Alloc>>| {
            row.map(|row| (row.has_ended(), row.holds_resources(), row.release))
        };
        if holds(before) != holds(after) {
            changed.insert(ChangedObject::Node(row.node));
        }
    }
    // A workload's problems depend on the records of its releases.
    for item in old.verdicts.diff(&new.verdicts) {
        let (DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. }) = item;
        changed.insert(ChangedObject::Workload(key.clone()));
    }
    for item in old.local_data.diff(&new.local_data) {
        let (DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. }) = item;
        changed.insert(ChangedObject::Workload(key.clone()));
    }
    for (before, after) in differences(&old.workloads, &new.workloads) {
        let Some(row) = after.or(before) else {
            continue;
        };
        changed.insert(ChangedObject::Workload(row.key.clone()));
        changed.extend(
            [old, new]
                .into_iter()
                .flat_map(|state| route_rivals(state, &row.key))
                .map(ChangedObject::Workload),
        );
    }
    for item in old.databases.pairs.diff(&new.databases.pairs) {
        let (DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. }) = item;
        changed.insert(ChangedObject::Workload(key.clone()));
    }
    // These inputs of every URL rarely change, so a full scan is acceptable.
    let before = &old.ingress;
    let after = &new.ingress;
    if before.settings != after.settings
        || before.certificates != after.certificates
        || old.ingress_ports() != new.ingress_ports()
    {
        changed.extend(
            new.workloads
                .keys()
                .filter(|key| urls_of(old, key) != urls_of(new, key))
                .cloned()
                .map(ChangedObject::Workload),
        );
    }
    for (before, after) in differences(&old.deployments, &new.deployments) {
        let Some(row) = after.or(before) else {
            continue;
        };
        changed.insert(ChangedObject::Deployment(row.id));
        changed.insert(ChangedObject::Workload(row.key.clone()));
    }
    // A pipeline labels a release with its commit after the deployment has started.
    for (_, after) in differences(&old.pipelines.runs, &new.pipelines.runs) {
        let releases = after
            .into_iter()
            .flat_map(|run| &run.stages)
            .flat_map(|stage| &stage.releases);
        let commit = |state: &State, id: &DeploymentId| {
            state
                .deployments
                .get(id)
                .and_then(|row| state.release(&row.key, row.release)?.commit.clone())
        };
        let relabelled = releases
            .filter_map(|release| release.deployment)
            .filter(|id| commit(old, id) != commit(new, id));
        changed.extend(relabelled.map(ChangedObject::Deployment));
    }
    for (before, after) in differences(&old.builds, &new.builds) {
        let Some(row) = after.or(before) else {
            continue;
        };
        // The build is the reason why these deployments have not started.
        for workload in row.wanted_by.iter().filter_map(|key| new.workload(key)) {
            changed.extend(workload.held.map(ChangedObject::Deployment));
        }
    }
    for (before, after) in differences(&old.runs, &new.runs) {
        changed.extend(
            after
                .or(before)
                .map(|run| ChangedObject::Workload(run.job.clone())),
        );
    }
    for (before, after) in differences(&old.nodes, &new.nodes) {
        let Some(row) = after.or(before) else {
            continue;
        };
        changed.insert(ChangedObject::Node(row.id));
        // A replica's view shows whether its node is up.
        if before.map(|row| row.up) != after.map(|row| row.up) {
            for alloc in new.allocs_on(row.id).filter(|alloc| !alloc.has_ended()) {
                changed.insert(ChangedObject::Replica(alloc.key.clone(), alloc.id));
                changed.insert(ChangedObject::Workload(alloc.key.clone()));
            }
        }
    }
    changed
}

/// Yields the old and new row for each key whose row differs.
fn differences<'a, K: Ord + Clone, V: PartialEq + Clone>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(_, row) => (None, Some(row)),
        DiffItem::Update {
            old: (_, old),
            new: (_, new),
        } => (Some(old), Some(new)),
        DiffItem::Remove(_, row) => (Some(row), None),
    })
}
