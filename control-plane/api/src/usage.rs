//! Builds the rows of resource usage that the REST API and the stream both return.

use std::time::Duration;

use optimus_api_types::usage::{UsageAllocation, UsageRow};
use optimus_common::{Bytes, NodeId, WorkloadKey};
use optimus_control_plane::telemetry::usage::{NodeUsage, UsageSample};
use optimus_core::state::State;
use serde::Deserialize;
use utoipa::ToSchema;

/// The kind of object to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Of)]
pub(crate) enum UsageSubject {
    #[default]
    Allocations,
    Nodes,
}

/// Returns the last reported usage of a node, or of the selected replicas on it. `now` is this server's monotonic time.
pub(crate) fn usage_rows(
    state: &State,
    node: NodeId,
    usage: &NodeUsage,
    now: Duration,
    subject: UsageSubject,
    is_selected: &dyn Fn(&WorkloadKey) -> bool,
) -> Vec<UsageRow> {
    let Some(node) = state.nodes.get(&node) else {
        return vec![];
    };
    let row = |sample: &UsageSample, allocation, cpu_limit, memory_limit| UsageRow {
        node: node.id,
        node_name: node.facts.name.clone(),
        allocation,
        age: now.saturating_sub(usage.received_at).into(),
        cpu: sample.cpu,
        cpu_limit,
        memory: sample.stats.memory_working().map(Bytes),
        memory_limit,
        pids: sample.stats.pids,
    };
    let replica_rows = || {
        usage.allocs.iter().filter_map(|(id, sample)| {
            let alloc = state
                .allocs
                .get(id)
                .filter(|alloc| is_selected(&alloc.key))?;
            let limits = state.spec_of(alloc)?.resources;
            let replica = UsageAllocation {
                id: *id,
                name: alloc.name(),
                key: alloc.key.clone(),
            };
            Some(row(sample, Some(replica), limits.cpu, limits.memory_limit))
        })
    };
    match subject {
        UsageSubject::Nodes => vec![row(&usage.host, None, node.facts.cpu, node.facts.memory)],
        UsageSubject::Allocations => replica_rows().collect(),
    }
}
