//! Computes the headroom for a workload's CPU and memory reservations.

use std::collections::BTreeMap;

use optimus_common::model::council::Headroom;
use optimus_common::{Bytes, Millicores, NodeId, WorkloadKey};

use crate::scheduler;
use crate::state::{Alloc, QuotaKey, State};

/// Returns the workload's replicas that should be running.
pub fn replicas<'a>(state: &'a State, key: &'a WorkloadKey) -> impl Iterator<Item = &'a Alloc> {
    state
        .allocs_of(key)
        .filter(|alloc| alloc.run && !alloc.is_release_step())
        .map(|alloc| &**alloc)
}

/// Returns the largest reservation that the environment's rules allow.
pub fn maximum(state: &State, key: &WorkloadKey) -> Headroom {
    state
        .rules_of(key)
        .map(|rules| Headroom {
            cpu: rules.maximum.cpu,
            memory: rules.maximum.memory,
        })
        .unwrap_or_default()
}

/// Returns by how much every replica's reservation can grow within the quotas.
pub fn quota_headroom(state: &State, key: &WorkloadKey) -> Headroom {
    let count = replicas(state, key).count().max(1) as u64;
    let scopes = [None, Some(key.environment.clone())].map(|environment| QuotaKey {
        project: key.project.clone(),
        environment,
    });
    let left = scopes.iter().filter_map(|scope| {
        let quota = state.quotas.get(scope)?;
        let used = scheduler::usage(state, scope);
        let cpu = quota
            .cpu
            .map(|limit| u64::from(limit.0).saturating_sub(used.cpu) / count);
        Some((
            cpu,
            quota
                .memory
                .map(|limit| limit.0.saturating_sub(used.memory) / count),
        ))
    });
    tightest(left)
}

/// Returns by how much every replica's reservation can grow on its current node.
pub fn node_headroom(state: &State, key: &WorkloadKey) -> Headroom {
    let mut counts = BTreeMap::<NodeId, u64>::new();
    replicas(state, key).for_each(|alloc| *counts.entry(alloc.node).or_default() += 1);
    tightest(counts.iter().filter_map(|(node, count)| {
        let (cpu, memory, _) = scheduler::capacity(state.nodes.get(node)?);
        let used = state.allocated_on(*node)?;
        Some((
            Some(cpu.saturating_sub(used.cpu) / count),
            Some(memory.saturating_sub(used.memory) / count),
        ))
    }))
}

/// Returns the memory limit to suggest to a workload that has reached `limit`: twice as much, but no more than its nodes
/// have. Returns `None` if they have no more.
pub fn raised_memory_limit(state: &State, key: &WorkloadKey, limit: Bytes) -> Option<Bytes> {
    let nodes = state
        .allocs_of(key)
        .filter_map(|alloc| state.nodes.get(&alloc.node));
    let largest = nodes.map(|node| scheduler::capacity(node).1).max();
    let most = largest.map_or(u64::MAX, |bytes| bytes >> 20 << 20);
    Some(Bytes(limit.0.saturating_mul(2).min(most))).filter(|raised| *raised > limit)
}

/// Returns the lowest of several bounds on CPU and memory.
fn tightest(bounds: impl Iterator<Item = (Option<u64>, Option<u64>)>) -> Headroom {
    let (cpu, memory): (Vec<_>, Vec<_>) = bounds.unzip();
    let cpu = cpu
        .into_iter()
        .flatten()
        .min()
        .map(|cpu| Millicores(u32::try_from(cpu).unwrap_or(u32::MAX)));
    Headroom {
        cpu,
        memory: memory.into_iter().flatten().min().map(Bytes),
    }
}
