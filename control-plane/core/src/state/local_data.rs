//! The recorded nodes of host paths and engine volumes. Like a volume, such data ties its users to one node.
//!
//! A workload's row appears at a deploy, and outlives the workload, because the data does. Only the workloads of one
//! environment count as users of the same data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use optimus_common::spec::placement::ValuePredicate;
use optimus_common::spec::{
    Constraint, Kind, MountSource, WorkloadSpec, is_system_path, normalize_host_path,
};
use optimus_common::{Name, NodeId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Alloc, Feature, State};

/// Data that exists separately on each node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataSource {
    HostPath(PathBuf),
    EngineVolume(String),
}

/// A workload's mount of local data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataUse {
    pub source: DataSource,
    pub is_writable: bool,
}

/// The node on which a workload has used some data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataTie {
    pub data: DataUse,
    pub node: NodeId,
}

/// The local data of one workload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalData {
    /// Oldest first. A tie remains when its mount is removed, so that a rollback finds the data.
    pub ties: Vec<DataTie>,
    /// Whether the replicas were already on several nodes when the workload would have been tied.
    pub spans_nodes: bool,
    /// The index of the deploy that created the workload, or that tied it to the node where it ran.
    pub since: u64,
}

impl DataSource {
    /// Returns whether both have files in common.
    pub fn overlaps(&self, other: &DataSource) -> bool {
        match (self, other) {
            (DataSource::HostPath(a), DataSource::HostPath(b)) => {
                a.starts_with(b) || b.starts_with(a)
            }
            _ => self == other,
        }
    }

    fn is_declared_shared(&self, spec: &WorkloadSpec) -> bool {
        let (DataSource::HostPath(path), Some(container)) = (self, spec.container()) else {
            return false;
        };
        let mut shared = container.options.shared_paths.iter();
        shared.any(|shared| path.starts_with(normalize_host_path(shared)))
    }
}

impl fmt::Display for DataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DataSource::HostPath(path) => write!(f, "host path {}", path.display()),
            DataSource::EngineVolume(name) => write!(f, "engine volume {name}"),
        }
    }
}

impl DataUse {
    /// Returns the mounts of a spec that differ between nodes.
    pub fn all_of(spec: &WorkloadSpec) -> Vec<DataUse> {
        let mounts = spec.container().into_iter().flat_map(|found| &found.mounts);
        let uses = mounts.filter_map(|mount| {
            let source = match &mount.source {
                MountSource::Path(path) if !is_system_path(path) => {
                    DataSource::HostPath(normalize_host_path(path))
                }
                MountSource::Volume(name) => DataSource::EngineVolume(name.clone()),
                _ => return None,
            };
            let is_writable = !mount.read_only;
            Some(DataUse {
                source,
                is_writable,
            })
        });
        uses.filter(|data| !data.source.is_declared_shared(spec))
            .collect()
    }

    /// Returns whether one of two users must see what the other writes.
    pub fn is_shared_with(&self, other: &DataUse) -> bool {
        (self.is_writable || other.is_writable) && self.source.overlaps(&other.source)
    }
}

/// Returns the constraint with which a spec names its node. It takes precedence over the recorded node.
pub fn node_pin(spec: &WorkloadSpec) -> Option<&Constraint> {
    spec.placement.constraints.iter().find(|rule| {
        rule.attribute.is_node_specific() && matches!(rule.test, ValuePredicate::Equal(_))
    })
}

/// Returns the command that runs a workload on another node, with the files of that node.
pub fn pin_command(key: &WorkloadKey) -> String {
    format!("optimus set {key} 'constraints=[\"node.name = NODE\"]'")
}

/// Returns the most replicas that a spec asks for, if it says.
fn stated_replicas(spec: &WorkloadSpec) -> Option<u32> {
    spec.autoscale
        .as_ref()
        .map(|policy| policy.max)
        .or(spec.replicas)
}

/// Returns whether a spec asks for replicas on several nodes, each with the data of its own node.
fn asks_for_several_nodes(spec: &WorkloadSpec, replicas: u32) -> bool {
    let stated = stated_replicas(spec).unwrap_or(1);
    let is_spread = spec.placement.distinct_hosts || !spec.placement.spread.is_empty();
    let has_fixed_port = spec.ports.iter().any(|port| port.fixed.is_some());
    spec.kind == Kind::Daemon
        || spec.has_standby()
        || (is_spread && stated.max(replicas) > 1)
        || (has_fixed_port && stated > 1)
}

impl State {
    /// Returns the rows of the environment of `key`, including those of removed workloads.
    pub fn local_data_beside<'s>(
        &'s self,
        key: &'s WorkloadKey,
    ) -> impl Iterator<Item = (&'s WorkloadKey, &'s Arc<LocalData>)> + 's {
        // No valid name sorts before this one.
        let first = (!self.local_data.is_empty())
            .then(|| Name::new("a").ok())
            .flatten();
        let rows = first.into_iter().flat_map(move |workload| {
            self.local_data.range(
                WorkloadKey {
                    workload,
                    ..key.clone()
                }..,
            )
        });
        rows.take_while(move |(other, _)| {
            other.project == key.project && other.environment == key.environment
        })
    }

    /// Returns the spec of a workload's target release.
    pub fn target_spec_of(&self, key: &WorkloadKey) -> Option<&WorkloadSpec> {
        Some(&self.release(key, self.workload(key)?.release)?.spec)
    }

    /// Returns whether a workload is exempt from ties.
    pub fn may_span_nodes(&self, key: &WorkloadKey) -> bool {
        let replicas = self.workload(key).map_or(1, |row| row.replicas);
        self.local_data.get(key).is_some_and(|row| row.spans_nodes)
            || self
                .target_spec_of(key)
                .is_some_and(|spec| asks_for_several_nodes(spec, replicas))
    }

    /// Returns the other workloads of the environment that can be tied, with their target specs.
    pub fn tiable_neighbours<'s>(
        &'s self,
        key: &'s WorkloadKey,
    ) -> impl Iterator<Item = (&'s WorkloadKey, &'s WorkloadSpec)> + 's {
        self.workloads_in(&key.project, &key.environment)
            .filter(move |row| row.key != *key && !row.removing && !self.may_span_nodes(&row.key))
            .filter_map(move |row| Some((&row.key, self.target_spec_of(&row.key)?)))
    }

    /// Returns the mounts of a spec that need a node: the writable ones, and those that another workload writes.
    pub fn local_data_of(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Vec<DataUse> {
        let mut uses = DataUse::all_of(spec);
        if uses.iter().all(|data| data.is_writable) {
            return uses;
        }
        let recorded = self.local_data_beside(key).flat_map(|(_, row)| &row.ties);
        let others: Vec<DataUse> = self
            .tiable_neighbours(key)
            .flat_map(|(_, spec)| DataUse::all_of(spec))
            .chain(recorded.map(|tie| tie.data.clone()))
            .collect();
        uses.retain(|data| {
            data.is_writable || others.iter().any(|other| data.is_shared_with(other))
        });
        uses
    }

    /// Returns the node on which a workload finds `data`: where it used the data before, or else where another did.
    pub fn data_node(&self, key: &WorkloadKey, data: &DataUse) -> Option<NodeId> {
        let own = self
            .local_data
            .get(key)
            .into_iter()
            .flat_map(|row| &row.ties);
        let own = own
            .filter(|tie| tie.data.source.overlaps(&data.source))
            .min_by_key(|tie| tie.data.source != data.source);
        if let Some(tie) = own {
            return Some(tie.node);
        }
        let ties = self.local_data_beside(key).flat_map(|(other, row)| {
            let is_removed = self.workload(other).is_none();
            row.ties.iter().map(move |tie| (is_removed, tie))
        });
        ties.filter(|(is_removed, tie)| {
            tie.data.is_shared_with(data) && (!is_removed || self.nodes.contains_key(&tie.node))
        })
        .min_by_key(|(is_removed, tie)| (*is_removed, !tie.data.is_writable))
        .map(|(_, tie)| tie.node)
    }

    /// Returns the row that a deploy of `spec` at `index` gives a workload, if it needs one.
    pub fn local_data_after_deploy(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        index: u64,
    ) -> Option<LocalData> {
        let existing = self.local_data.get(key);
        let is_local = |spec: &WorkloadSpec| {
            spec.network_owner().is_some() || !DataUse::all_of(spec).is_empty()
        };
        let needs_row =
            existing.is_some() || is_local(spec) || self.target_spec_of(key).is_some_and(is_local);
        if !needs_row || spec.kind == Kind::Daemon || !self.had(Feature::LocalData) {
            return None;
        }
        let mut row = existing
            .map(|row| LocalData::clone(row))
            .unwrap_or_default();
        match self.workload(key) {
            // The records of a removed workload yield to what has happened to its data since.
            None => {
                row.ties.retain(|tie| {
                    self.nodes.contains_key(&tie.node) && !self.is_tied_by_another(key, &tie.data)
                });
                row.spans_nodes = false;
                row.since = index;
            }
            Some(workload)
                if existing.is_none() || (row.ties.is_empty() && self.may_span_nodes(key)) =>
            {
                let replicas = stated_replicas(spec).unwrap_or(workload.replicas);
                let ties = self.ties_in_use(key, spec.kind, replicas);
                let nodes: BTreeSet<NodeId> = ties.iter().map(|tie| tie.node).collect();
                row.spans_nodes = nodes.len() > 1;
                if nodes.len() == 1 && !asks_for_several_nodes(spec, replicas) {
                    row.ties = ties;
                    row.since = index;
                }
            }
            Some(_) => {}
        }
        row.ties
            .retain(|tie| !tie.data.source.is_declared_shared(spec));
        Some(row)
    }

    fn is_tied_by_another(&self, key: &WorkloadKey, data: &DataUse) -> bool {
        self.local_data_beside(key)
            .filter(|(other, _)| *other != key && self.workload(other).is_some())
            .any(|(_, row)| row.ties.iter().any(|tie| tie.data.is_shared_with(data)))
    }

    /// Returns where the latest replicas of a workload have used their local data.
    fn ties_in_use(&self, key: &WorkloadKey, kind: Kind, replicas: u32) -> Vec<DataTie> {
        let replicas = replicas.max(1);
        let mut latest: BTreeMap<u32, &Alloc> = BTreeMap::new();
        for alloc in self.allocs_of(key).filter(|alloc| !alloc.is_command()) {
            // Each run of a job has slots of its own.
            let slot = if kind == Kind::Job {
                alloc.index % replicas
            } else {
                alloc.index
            };
            let is_later =
                |other: &&Alloc| (alloc.run, alloc.created_at) >= (other.run, other.created_at);
            if slot < replicas
                && self.nodes.contains_key(&alloc.node)
                && latest.get(&slot).is_none_or(is_later)
            {
                latest.insert(slot, alloc);
            }
        }
        let mut ties = Vec::new();
        let places: BTreeSet<(u64, NodeId)> = latest
            .values()
            .map(|alloc| (alloc.release, alloc.node))
            .collect();
        for (release, node) in places {
            let uses = self
                .release(key, release)
                .map(|found| self.local_data_of(key, &found.spec));
            for data in uses.into_iter().flatten() {
                // A job's last run was on an arbitrary node, so the node of a service counts for more.
                if kind != Kind::Job || !self.is_tied_by_another(key, &data) {
                    ties.push(DataTie { data, node });
                }
            }
        }
        ties
    }
}
