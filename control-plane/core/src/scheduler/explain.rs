//! Explains on demand why a replica was placed on a node, or could not be placed.

use std::collections::BTreeMap;

use optimus_common::reason::{NodeRefusal, Refusal, RefusalCount};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, Reason, Timestamp, WorkloadKey};
use uuid::Uuid;

use super::view::{Ask, Judged, View};
use crate::state::State;

/// Maximum number of nodes listed individually. In larger clusters, nodes are counted by reason.
const NODES_NAMED: usize = 10;
/// Maximum number of reasons reported.
const REASONS_TOLD: usize = 6;

/// Returns every node with its score or the reason why it is infeasible, best first.
pub fn judge(state: &State, key: &WorkloadKey, spec: &WorkloadSpec, now: Timestamp) -> Vec<Judged> {
    View::of(state, now).judge(Ask { key, spec, alloc: AllocId(Uuid::nil()), troubled: &[] })
}

/// Returns why no node can take a replica, or `None` if one can.
pub fn why_nowhere(state: &State, key: &WorkloadKey, spec: &WorkloadSpec, now: Timestamp) -> Option<Reason> {
    if state.nodes.is_empty() {
        return Some(Reason::NoNodes);
    }
    let mut view = View::of(state, now);
    if let Err(Refusal::Quota { scope, what, asked, left }) = view.allowed(key, spec) {
        return Some(Reason::OverQuota { scope, what, asked, left });
    }
    view.batch(key, spec);
    let mut refusals = Vec::new();
    let mut counts: BTreeMap<String, RefusalCount> = BTreeMap::new();
    let few = view.rows.len() <= NODES_NAMED;
    for (at, row) in view.rows.iter().enumerate() {
        let refusal = view.refusal(at)?;
        if few {
            refusals.push(NodeRefusal { node: row.node.facts.name.clone(), refusal });
            continue;
        }
        match counts.get_mut(&sort_of(&refusal)) {
            None => {
                let nearest = NodeRefusal { node: row.node.facts.name.clone(), refusal };
                counts.insert(sort_of(&nearest.refusal), RefusalCount { nodes: 1, nearest });
            }
            Some(count) => {
                count.nodes += 1;
                if missing(&refusal) < missing(&count.nearest.refusal) {
                    count.nearest = NodeRefusal { node: row.node.facts.name.clone(), refusal };
                }
            }
        }
    }
    let mut counts: Vec<RefusalCount> = counts.into_values().collect();
    counts.sort_by_key(|c| std::cmp::Reverse(c.nodes));
    counts.truncate(REASONS_TOLD);
    Some(Reason::NoNodeFits { nodes: refusals, counts })
}

/// Returns the key under which similar reasons are counted together.
fn sort_of(refusal: &Refusal) -> String {
    match refusal {
        Refusal::NodeDown => "down".into(),
        Refusal::Cordoned => "cordoned".into(),
        Refusal::Cpu { .. } => "cpu".into(),
        Refusal::Memory { .. } => "memory".into(),
        Refusal::Disk { .. } => "disk".into(),
        Refusal::PortReserved { port } => format!("port {port}"),
        Refusal::NoFreePort => "ports".into(),
        Refusal::DriverMissing { driver } => format!("driver {driver}"),
        Refusal::Constraint { rule, .. } => format!("rule {rule}"),
        Refusal::Architecture { .. } => "arch".into(),
        Refusal::Pool { .. } => "pool".into(),
        Refusal::Devices { kind, .. } => format!("devices {kind}"),
        Refusal::VolumeMissing { volume } | Refusal::VolumeElsewhere { volume, .. } | Refusal::VolumeInUse { volume, .. } => {
            format!("volume {volume}")
        }
        Refusal::DistinctHosts => "distinct".into(),
        Refusal::Quota { what, .. } => format!("quota {what}"),
    }
}

/// Returns the amount of the resource that is missing, or 0 if the reason has no amount.
fn missing(refusal: &Refusal) -> u64 {
    match refusal {
        Refusal::Cpu { asked, free } => u64::from(asked.0.saturating_sub(free.0)),
        Refusal::Memory { asked, free } | Refusal::Disk { asked, free } => asked.0.saturating_sub(free.0),
        Refusal::Devices { asked, free, .. } => u64::from(asked.saturating_sub(*free)),
        _ => 0,
    }
}

impl View<'_> {
    /// Returns why a node cannot take a replica of the current batch's workload.
    fn refusal(&self, at: usize) -> Option<Refusal> {
        self.current()?.judge(self.state, self.now, &self.rows[at], at).err()
    }
}
