//! Converts the agents' counters, the ingress's request counters and the state into an [`Observation`]. It does no I/O.

mod request_rates;
#[cfg(test)]
mod tests;
mod usage_rates;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::spec::{Kind, Resources, WorkloadSpec};
use optimus_common::{AllocId, NodeId, Timestamp};
use optimus_core::observation::Observation;
use optimus_core::request_failures::RequestWindows;
use optimus_core::state::{Alloc, Node, State, Workload};
use optimus_core::{ingress, scheduler};

use self::request_rates::{RequestRates, RequestTracker};
use self::usage_rates::NodeRates;
use super::requests::RequestCounters;
use super::usage::NodeUsage;

/// The gauges for which a workload has the sum of its replicas' values. For the others it has the maximum.
const SUMMED: [Gauge; 2] = [Gauge::Cpu, Gauge::Memory];

/// The counters that the servers have at one time.
#[derive(Debug, Clone, Default)]
pub struct Readings {
    pub at: Timestamp,
    /// The same time on the monotonic clock.
    pub monotonic: Duration,
    /// The nodes that have reported recently.
    pub usages: BTreeMap<NodeId, NodeUsage>,
    pub requests: Vec<RequestCounters>,
    /// The servers that responded.
    pub servers: BTreeSet<u64>,
}

/// Remembers the previous counters, from which rates are computed.
#[derive(Default)]
pub struct Observer {
    nodes: BTreeMap<NodeId, NodeRates>,
    requests: RequestTracker,
    windows: RequestWindows,
    rejections: RequestWindows,
}

impl Observer {
    /// Returns the gauges for the time since the previous call. The first call has no request gauges.
    pub fn observe(&mut self, state: &State, readings: Readings) -> Observation {
        let Readings {
            at,
            monotonic,
            usages,
            requests,
            servers,
        } = readings;
        let mut previous = std::mem::take(&mut self.nodes);
        self.nodes = usages
            .iter()
            .map(|(node, usage)| (*node, NodeRates::new(usage, previous.remove(node))))
            .collect();
        let requests = self.requests.advance(requests, monotonic, |server| {
            state.servers.contains_key(&server)
        });
        let failing_requests = self.windows.advance(state, requests.responses(), at);
        let nodes = self.nodes.iter().filter_map(|(id, rates)| {
            Some((*id, node_gauges(state, state.nodes.get(id)?, rates.host())))
        });
        let mut replicas = Vec::new();
        let mut workloads = Vec::new();
        for workload in state.workloads.values() {
            let gauges = self.workload_gauges(state, workload, &requests, &mut replicas);
            if gauges != Gauges::default() {
                workloads.push((workload.key.clone(), gauges));
            }
        }
        Observation {
            at,
            nodes: nodes.collect(),
            replicas: replicas.into_iter().collect(),
            workloads: workloads.into_iter().collect(),
            failing_requests,
            unrecovered: self.windows.unrecovered(state),
            rejected_requests: self.rejections.advance(state, requests.rejections(), at),
            still_rejecting: self.rejections.unrecovered(state),
            servers,
            logs: Default::default(),
            hosts: BTreeMap::new(),
        }
    }

    /// Returns a workload's gauges, and appends those of its measured replicas to `replicas`.
    fn workload_gauges(
        &self,
        state: &State,
        workload: &Workload,
        requests: &RequestRates,
        replicas: &mut Vec<(AllocId, Gauges)>,
    ) -> Gauges {
        let mut total = Gauges::default();
        let Some(spec) = state
            .release(&workload.key, workload.release)
            .map(|release| &*release.spec)
        else {
            return total;
        };
        let mut ready = 0_u32;
        let mut cpu_limit = 0.0;
        for alloc in state
            .allocs_of(&workload.key)
            .filter(|alloc| alloc.holds_resources() && !alloc.is_release_step())
        {
            let is_ready = alloc.run
                && alloc.is_ready()
                && state.nodes.get(&alloc.node).is_some_and(|node| node.up);
            ready += u32::from(is_ready);
            let Some(node) = self.nodes.get(&alloc.node) else {
                continue;
            };
            // A replica that crashes on a full volume has no usage, but its volume still counts.
            let disk_percent = fullest_volume_percent(alloc);
            combine(&mut total, Gauge::DiskPercent, disk_percent);
            let Some(mut gauges) = node.replica(alloc.id) else {
                continue;
            };
            let mut limits = limits(state, alloc, workload, spec);
            // The limit of a range can exceed the node's cores, and an alert on its share must still be able to fire.
            if let Some(host) = state.nodes.get(&alloc.node) {
                limits.cpu = limits.cpu.min(host.facts.cpu).max(limits.reserved_cpu());
            }
            set_shares(&mut gauges, limits.cpu.0.into(), limits.memory_limit.0);
            for (of_replica, gauge) in [
                (Gauge::ReplicaCpu, Gauge::Cpu),
                (Gauge::ReplicaMemory, Gauge::Memory),
            ] {
                gauges.set(of_replica, gauges.get(gauge).unwrap_or(f64::NAN));
            }
            cpu_limit += gauges
                .get(Gauge::Cpu)
                .map_or(0.0, |_| f64::from(limits.cpu.0));
            gauges
                .iter()
                .for_each(|(gauge, value)| combine(&mut total, gauge, value));
            replicas.push((
                alloc.id,
                gauges
                    .with(Gauge::DiskPercent, disk_percent)
                    .with(Gauge::ReadyReplicas, u8::from(is_ready).into()),
            ));
        }
        total.set(Gauge::CpuPercent, percent(total.get(Gauge::Cpu), cpu_limit));
        let should_run = spec.kind != Kind::Job && !workload.stopped && !workload.removing;
        if should_run || ready > 0 {
            total.set(Gauge::ReadyReplicas, ready.into());
        }
        requests.set_gauges(
            &workload.key,
            || should_run && ingress::has_route(state, &workload.key),
            &mut total,
        );
        total
    }
}

fn node_gauges(state: &State, node: &Node, mut gauges: Gauges) -> Gauges {
    let facts = &node.facts;
    let allocated = scheduler::allocated_resources(state, node.id);
    set_shares(&mut gauges, facts.cpu.0.into(), facts.memory.0);
    // Replicas cannot use the host's own reserve.
    let cpu = percent(
        Some(allocated.cpu as f64),
        facts.cpu.0.saturating_sub(facts.reserved.cpu.0).into(),
    );
    let memory = percent(
        Some(allocated.memory as f64),
        facts.memory.0.saturating_sub(facts.reserved.memory.0) as f64,
    );
    gauges.with(Gauge::ReservedPercent, cpu.max(memory))
}

/// Returns the limits that apply to a replica now. They differ from those of `spec` during a deployment.
fn limits(state: &State, alloc: &Alloc, workload: &Workload, spec: &WorkloadSpec) -> Resources {
    let of_older_release = || {
        (alloc.release != workload.release)
            .then(|| state.release(&alloc.key, alloc.release))
            .flatten()
    };
    let reported = alloc.status.as_ref().and_then(|status| status.limits);
    reported
        .or_else(|| of_older_release().map(|release| release.spec.resources))
        .unwrap_or(spec.resources)
}

/// Returns NaN if the replica has no volume with a size.
fn fullest_volume_percent(alloc: &Alloc) -> f64 {
    let volumes = alloc.status.iter().flat_map(|status| &status.volumes);
    volumes
        .filter_map(|volume| Some(percent(Some(volume.used.0 as f64), volume.size?.0 as f64)))
        .fold(f64::NAN, f64::max)
}

fn set_shares(gauges: &mut Gauges, cpu: u64, memory: u64) {
    gauges.set(
        Gauge::CpuPercent,
        percent(gauges.get(Gauge::Cpu), cpu as f64),
    );
    gauges.set(
        Gauge::MemoryPercent,
        percent(gauges.get(Gauge::Memory), memory as f64),
    );
}

/// Returns NaN if the share is unknown. [`Gauges::set`] treats that as not measured, and `f64::max` ignores it.
fn percent(part: Option<f64>, whole: f64) -> f64 {
    part.filter(|_| whole > 0.0)
        .map_or(f64::NAN, |part| part * 100.0 / whole)
}

/// Adds a replica's value to its workload's gauges.
fn combine(total: &mut Gauges, gauge: Gauge, value: f64) {
    let combined = total.get(gauge).map_or(value, |before| {
        if SUMMED.contains(&gauge) {
            before + value
        } else {
            before.max(value)
        }
    });
    total.set(gauge, combined);
}
