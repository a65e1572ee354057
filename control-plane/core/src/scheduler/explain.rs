//! Explains on demand why a replica was placed on a node, or could not be placed.

use std::collections::BTreeMap;

use optimus_common::reason::{InfeasibleNode, InfeasibleNodeCount, InfeasibleReason};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, Reason, Timestamp, WorkloadKey};
use uuid::Uuid;

use super::colocation::Colocation;
use super::decisive_failure;
use super::needs::unmet_run_need;
use super::view::{NodeEvaluation, PlacementRequest, SchedulerView};
use crate::state::State;

/// Maximum number of nodes listed individually. In larger clusters, nodes are counted by reason.
const MAX_NODES_LISTED: usize = 10;
/// Maximum number of reasons reported.
const MAX_REASONS: usize = 6;

/// Returns every node with its score or the reason why it is infeasible, best first.
pub fn explain_placement(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    now: Timestamp,
) -> Vec<NodeEvaluation> {
    let mut evaluations = SchedulerView::new(state, now).evaluate_nodes(PlacementRequest {
        key,
        spec,
        alloc: AllocId(Uuid::nil()),
        avoid_nodes: &[],
    });
    for evaluation in &mut evaluations {
        if let (Err(reason), Some(node)) =
            (&mut evaluation.result, state.nodes.get(&evaluation.node))
        {
            *reason = decisive_failure(state, node, key, spec, reason.clone(), now);
        }
    }
    evaluations
}

/// Returns why no node can take a replica, or `None` if one can.
pub fn unschedulable_reason(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    now: Timestamp,
) -> Option<Reason> {
    if let Some(reason) = data_wait_reason(state, key, spec) {
        return Some(reason);
    }
    if state.nodes.is_empty() {
        return Some(Reason::NoNodes);
    }
    let mut view = SchedulerView::new(state, now);
    if let Err(InfeasibleReason::Quota {
        scope,
        resource: what,
        requested,
        remaining,
    }) = view.check_quota_and_volumes(key, spec)
    {
        return Some(Reason::OverQuota {
            scope,
            resource: what,
            requested,
            remaining,
        });
    }
    view.batch(key, spec);
    let mut refusals = Vec::new();
    let mut counts: BTreeMap<String, InfeasibleNodeCount> = BTreeMap::new();
    let lists_nodes = view.rows.len() <= MAX_NODES_LISTED;
    for (index, row) in view.rows.iter().enumerate() {
        let first = view.infeasible_reason(index)?;
        let refusal = decisive_failure(state, row.node, key, spec, first, now);
        if lists_nodes {
            refusals.push(InfeasibleNode {
                node: row.node.facts.name.clone(),
                reason: refusal,
            });
            continue;
        }
        match counts.get_mut(&group_key(&refusal)) {
            None => {
                let nearest = InfeasibleNode {
                    node: row.node.facts.name.clone(),
                    reason: refusal,
                };
                counts.insert(
                    group_key(&nearest.reason),
                    InfeasibleNodeCount { nodes: 1, nearest },
                );
            }
            Some(count) => {
                count.nodes += 1;
                if shortfall(&refusal) < shortfall(&count.nearest.reason) {
                    count.nearest = InfeasibleNode {
                        node: row.node.facts.name.clone(),
                        reason: refusal,
                    };
                }
            }
        }
    }
    let mut counts: Vec<InfeasibleNodeCount> = counts.into_values().collect();
    counts.sort_by_key(|c| std::cmp::Reverse(c.nodes));
    counts.truncate(MAX_REASONS);
    Some(Reason::NoNodeFits {
        nodes: refusals,
        counts,
        need: unmet_run_need(state, key, spec).map(Box::new),
    })
}

/// Reports a volume or local data of the spec that no node can provide now.
pub(super) fn data_wait_reason(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Option<Reason> {
    state
        .volume_wait_reason(key, spec)
        .or_else(|| Colocation::of(state, key, spec).wait_reason(state, key))
}

/// Returns the key under which similar reasons are counted together.
fn group_key(refusal: &InfeasibleReason) -> String {
    match refusal {
        InfeasibleReason::NodeDown => "down".into(),
        InfeasibleReason::Cordoned => "cordoned".into(),
        InfeasibleReason::DiskFull => "disk full".into(),
        InfeasibleReason::EngineDown => "engine down".into(),
        InfeasibleReason::Cpu { .. } => "cpu".into(),
        InfeasibleReason::Memory { .. } => "memory".into(),
        InfeasibleReason::Disk { .. } => "disk".into(),
        InfeasibleReason::PortReserved { port } => format!("port {port}"),
        InfeasibleReason::NoFreePort => "ports".into(),
        InfeasibleReason::DriverMissing { driver } => format!("driver {driver}"),
        InfeasibleReason::Constraint { rule, .. } => format!("rule {rule}"),
        InfeasibleReason::Architecture { .. } => "arch".into(),
        InfeasibleReason::Pool { .. } => "pool".into(),
        InfeasibleReason::Devices { kind, .. } => format!("devices {kind}"),
        InfeasibleReason::VolumeMissing { volume }
        | InfeasibleReason::VolumeElsewhere { volume, .. }
        | InfeasibleReason::VolumeInUse { volume, .. } => {
            format!("volume {volume}")
        }
        InfeasibleReason::DistinctHosts => "distinct".into(),
        InfeasibleReason::Quota { resource: what, .. } => format!("quota {what}"),
    }
}

/// Returns the amount of the resource that is missing, or 0 if the reason has no amount.
fn shortfall(refusal: &InfeasibleReason) -> u64 {
    match refusal {
        InfeasibleReason::Cpu { requested, free } => u64::from(requested.0.saturating_sub(free.0)),
        InfeasibleReason::Memory { requested, free }
        | InfeasibleReason::Disk { requested, free } => requested.0.saturating_sub(free.0),
        InfeasibleReason::Devices {
            requested, free, ..
        } => u64::from(requested.saturating_sub(*free)),
        _ => 0,
    }
}

impl SchedulerView<'_> {
    /// Returns why a node cannot take a replica of the current batch's workload.
    fn infeasible_reason(&self, index: usize) -> Option<InfeasibleReason> {
        self.current_batch()?
            .check(self.state, self.now, &self.rows[index], index)
            .err()
    }
}
