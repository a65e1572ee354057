//! Feasibility checks for placements. They run when a plan is made and again when it is committed.

use std::sync::Arc;

use optimus_common::injected_bugs::is_injected;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{AllocId, Bytes, Millicores, Name, NodeId, Timestamp, WorkloadKey};

use super::colocation::Colocation;
use super::report::Report;
use super::{conditions, constraint, device, ingress_ports, quota};
use crate::state::{
    Alloc, AllocatedResources, Node, OneOffVolumes, QuotaKey, ReservedResources, State, VolumeKey,
    VolumeLocation,
};

/// Returns the resources held on a node, from an index in the state. An allocation holds its resources until it is
/// reported as ended.
pub fn allocated_resources(state: &State, node: NodeId) -> AllocatedResources {
    state
        .allocated_on(node)
        .map_or_else(AllocatedResources::default, |t| {
            AllocatedResources::clone(t)
        })
}

/// Returns a node's allocatable CPU, memory and disk, excluding what is reserved for the host.
pub fn capacity(node: &Node) -> (u64, u64, u64) {
    let facts = &node.facts;
    let host_reserved = &node.facts.reserved;
    (
        u64::from(facts.cpu.0).saturating_sub(u64::from(host_reserved.cpu.0)),
        facts.memory.0.saturating_sub(host_reserved.memory.0),
        facts.disk.0.saturating_sub(host_reserved.disk.0),
    )
}

/// Checks whether a node can take one more replica of a release, using `ports` if they are already chosen.
///
/// CPU, memory and disk are reserved without overcommit, based on `cpu`, the memory request and `disk`.
pub fn fits(
    state: &State,
    node: NodeId,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    ports: Option<&[(String, u16)]>,
    now: Timestamp,
) -> Result<(), InfeasibleReason> {
    let Some(row) = state.nodes.get(&node) else {
        return Err(InfeasibleReason::NodeDown);
    };
    quota::check_quotas(state, key, spec, |scope| quota::usage(state, scope))?;
    report_node(state, row, key, spec, ports, now, &mut Err)
}

/// Like [`fits`], for a replica that starts beside `old` and will replace it. The two share one reservation of CPU and
/// memory. A node that is beyond its reservations in this way takes no further replica until `old` has ended.
pub fn fits_beside(
    state: &State,
    old: &Alloc,
    spec: &WorkloadSpec,
    ports: Option<&[(String, u16)]>,
    now: Timestamp,
) -> Result<(), InfeasibleReason> {
    let node = (state.nodes.get(&old.node)).ok_or(InfeasibleReason::NodeDown)?;
    quota::check_quotas(state, &old.key, spec, |scope| quota::usage(state, scope))?;
    report_node(
        state,
        node,
        &old.key,
        spec,
        ports,
        now,
        &mut |reason| match reason {
            InfeasibleReason::Cpu { .. } | InfeasibleReason::Memory { .. } => Ok(()),
            other => Err(other),
        },
    )?;
    let shared = sharing_with(state, &allocated_resources(state, old.node), old);
    check_resources(node, &shared, spec, ports, now)
}

/// Returns a node's totals without the CPU and memory that `old` reserves. Its ports, disk and devices stay taken.
pub(super) fn sharing_with(
    state: &State,
    allocated: &AllocatedResources,
    old: &Alloc,
) -> AllocatedResources {
    let mut shared = allocated.clone();
    if let Some(spec) = state.spec_of(old) {
        let rest = allocated.without(old, &spec);
        shared.cpu = rest.cpu;
        shared.memory = rest.memory;
    }
    shared
}

/// Reports the failed checks of [`fits`], except for quotas, which do not depend on the node.
pub(super) fn report_node(
    state: &State,
    node: &Node,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    ports: Option<&[(String, u16)]>,
    now: Timestamp,
    report: &mut impl Report,
) -> Result<(), InfeasibleReason> {
    report_schedulable(node, report)?;
    constraint::report_constraints(node, spec, report)?;
    conditions::report_conditions(state, node, spec, report)?;
    report_volumes(state, node.id, key, spec, None, report)?;
    Colocation::of(state, key, spec)
        .check(state, node)
        .or_else(&mut *report)?;
    ingress_ports::check(state, node, key, spec).or_else(&mut *report)?;
    if spec.placement.distinct_hosts
        && state
            .replicas_on(node.id)
            .any(|a| a.key == *key && a.holds_resources())
    {
        report(InfeasibleReason::DistinctHosts)?;
    }
    let empty = Arc::new(AllocatedResources::default());
    report_resources(
        node,
        state.allocated_on(node.id).unwrap_or(&empty),
        spec,
        ports,
        now,
        report,
    )
}

/// Checks that the spec's volumes are on the node and not in exclusive use. The allocation `ignored` is treated as
/// ended.
pub(crate) fn check_volumes(
    state: &State,
    node: NodeId,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    ignored: Option<AllocId>,
) -> Result<(), InfeasibleReason> {
    report_volumes(state, node, key, spec, ignored, &mut Err)
}

fn report_volumes(
    state: &State,
    node: NodeId,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    ignored: Option<AllocId>,
    report: &mut impl Report,
) -> Result<(), InfeasibleReason> {
    for name in &spec.placement.volumes {
        let volume = VolumeKey {
            project: key.project.clone(),
            environment: key.environment.clone(),
            name: name.clone(),
        };
        match state.volume_location(&volume) {
            VolumeLocation::Anywhere => {}
            VolumeLocation::Missing => report(InfeasibleReason::VolumeMissing {
                volume: name.to_string(),
            })?,
            VolumeLocation::MovingTo(to) => {
                let by = format!("its move to {}", state.volume_node_name(to));
                report(InfeasibleReason::VolumeInUse {
                    volume: name.to_string(),
                    by,
                })?;
            }
            // A standby has a volume of the same name on its own node.
            VolumeLocation::On(host) if host != node && !spec.has_standby() => {
                report(InfeasibleReason::VolumeElsewhere {
                    volume: name.to_string(),
                    node: state.volume_node_name(host),
                })?;
            }
            VolumeLocation::On(_) => {
                // Jobs may use a volume alongside its holder.
                let conflicts = |alloc: &&Arc<Alloc>| {
                    let release = state
                        .release(&alloc.key, alloc.release)
                        .filter(|r| r.spec.kind != Kind::Job && !alloc.is_release_step())
                        .filter(|_| {
                            alloc
                                .one_off
                                .as_ref()
                                .is_none_or(|one_off| one_off.volumes == OneOffVolumes::Exclusive)
                        });
                    let all_share = |holder_spec: &WorkloadSpec| {
                        [holder_spec, spec]
                            .iter()
                            .all(|of| of.placement.shared.contains(name))
                    };
                    // A replica on the volume's previous, unreachable node has only the old files.
                    alloc.node == node
                        && Some(alloc.id) != ignored
                        && release.is_some_and(|r| !all_share(&r.spec))
                };
                if spec.kind != Kind::Job
                    && let Some(holder) = state.volume_holders(&volume).find(conflicts)
                {
                    report(InfeasibleReason::VolumeInUse {
                        volume: name.to_string(),
                        by: holder.subject(),
                    })?;
                }
            }
        }
    }
    Ok(())
}

/// Returns the volumes that a replica claims, each with whether it is shared. Jobs claim none, because they may use a
/// volume alongside its holder.
pub(crate) fn volumes_held<'s>(
    key: &'s WorkloadKey,
    spec: &'s WorkloadSpec,
) -> impl Iterator<Item = (VolumeKey, bool)> + 's {
    let key_of = move |name: &Name| VolumeKey {
        project: key.project.clone(),
        environment: key.environment.clone(),
        name: name.clone(),
    };
    let held = spec
        .placement
        .volumes
        .iter()
        .filter(move |_| spec.kind != Kind::Job);
    held.map(move |name| (key_of(name), spec.placement.shared.contains(name)))
}

/// Runs the node-local checks of [`fits`] against the given resource totals.
pub fn fits_with(
    node: &Node,
    allocated: &AllocatedResources,
    spec: &WorkloadSpec,
    ports: Option<&[(String, u16)]>,
    now: Timestamp,
) -> Result<(), InfeasibleReason> {
    check_schedulable(node)?;
    constraint::check_constraints(node, spec)?;
    check_resources(node, allocated, spec, ports, now)
}

/// Checks that the node is up and not cordoned.
pub(crate) fn check_schedulable(node: &Node) -> Result<(), InfeasibleReason> {
    report_schedulable(node, &mut Err)
}

fn report_schedulable(node: &Node, report: &mut impl Report) -> Result<(), InfeasibleReason> {
    if !node.up {
        report(InfeasibleReason::NodeDown)?;
    }
    if node.cordoned {
        report(InfeasibleReason::Cordoned)?;
    }
    Ok(())
}

/// Checks the resources that each allocation uses up: CPU, memory, disk, devices and ports.
pub(crate) fn check_resources(
    node: &Node,
    allocated: &AllocatedResources,
    spec: &WorkloadSpec,
    ports: Option<&[(String, u16)]>,
    now: Timestamp,
) -> Result<(), InfeasibleReason> {
    report_resources(node, allocated, spec, ports, now, &mut Err)
}

pub(super) fn report_resources(
    node: &Node,
    allocated: &AllocatedResources,
    spec: &WorkloadSpec,
    ports: Option<&[(String, u16)]>,
    now: Timestamp,
    report: &mut impl Report,
) -> Result<(), InfeasibleReason> {
    let (cpu, memory, disk) = capacity(node);
    let free_cpu = cpu.saturating_sub(allocated.cpu);
    if u64::from(spec.resources.reserved_cpu().0) > free_cpu {
        report(InfeasibleReason::Cpu {
            requested: spec.resources.reserved_cpu(),
            free: Millicores(u32::try_from(free_cpu).unwrap_or(u32::MAX)),
        })?;
    }
    let free_memory = memory.saturating_sub(allocated.memory);
    if spec.resources.memory_request.0 > free_memory {
        report(InfeasibleReason::Memory {
            requested: spec.resources.memory_request,
            free: Bytes(free_memory),
        })?;
    }
    let free_disk = disk.saturating_sub(allocated.disk);
    if spec.placement.disk.0 > free_disk {
        report(InfeasibleReason::Disk {
            requested: spec.placement.disk,
            free: Bytes(free_disk),
        })?;
    }
    if !spec.placement.devices.is_empty() {
        device::select_or_report(node, &allocated.devices, &spec.placement.devices, report)?;
    }
    match ports {
        None => report_ports(node, allocated, spec, now, report),
        Some(chosen) => check_chosen_ports(node, allocated, spec, chosen, now).or_else(report),
    }
}

/// Returns whether an allocation can switch from spec `old` to `new` in place, keeping its ports. Both its node and the
/// quotas must allow the increase.
pub fn fits_resized(state: &State, alloc: &Alloc, old: &WorkloadSpec, new: &WorkloadSpec) -> bool {
    let Some(node) = state.nodes.get(&alloc.node) else {
        return false;
    };
    let released = ReservedResources::for_replica(Some(old));
    let used = |scope: &QuotaKey| {
        let mut used = quota::usage(state, scope);
        used.subtract(&released);
        used
    };
    let rest = allocated_resources(state, alloc.node).without(alloc, old);
    let (cpu, memory, disk) = capacity(node);
    constraint::check_constraints(node, new).is_ok()
        && quota::check_quotas(state, &alloc.key, new, used).is_ok()
        && rest.cpu + u64::from(new.resources.reserved_cpu().0) <= cpu
        && rest.memory + new.resources.memory_request.0 <= memory
        && rest.disk + new.placement.disk.0 <= disk
}

/// Checks that the fixed ports are free and that enough dynamic ports remain.
fn report_ports(
    node: &Node,
    allocated: &AllocatedResources,
    spec: &WorkloadSpec,
    now: Timestamp,
    report: &mut impl Report,
) -> Result<(), InfeasibleReason> {
    let mut fixed = 0;
    for (at, port) in spec.ports.iter().enumerate() {
        let Some(number) = port.fixed else { continue };
        fixed += 1;
        if allocated.ports.contains_key(&number)
            || spec.ports[..at].iter().any(|p| p.fixed == Some(number))
        {
            report(InfeasibleReason::PortReserved { port: number })?;
        }
    }
    let dynamic = spec.ports.len() - fixed;
    if dynamic == 0 {
        return Ok(());
    }
    let (first, last) = node.facts.ports;
    let range = (usize::from(last) + 1).saturating_sub(usize::from(first));
    // Most nodes have plenty of free ports, so skip the count.
    if range >= allocated.ports.len() + node.blocked_ports.len() + fixed + dynamic {
        return Ok(());
    }
    let is_fixed = |port: u16| spec.ports.iter().any(|p| p.fixed == Some(port));
    let free = (first..=last)
        .filter(|p| is_free(node, allocated, *p, now) && !is_fixed(*p))
        .take(dynamic)
        .count();
    if free < dynamic {
        report(InfeasibleReason::NoFreePort)
    } else {
        Ok(())
    }
}

/// Checks that the ports chosen during planning match the spec and are still free.
fn check_chosen_ports(
    node: &Node,
    allocated: &AllocatedResources,
    spec: &WorkloadSpec,
    chosen: &[(String, u16)],
    now: Timestamp,
) -> Result<(), InfeasibleReason> {
    let (first, last) = node.facts.ports;
    let mut used = std::collections::BTreeSet::new();
    for (name, number) in chosen {
        let is_available = match spec
            .ports
            .iter()
            .find(|port| port.name.as_str() == name)
            .map(|port| port.fixed)
        {
            None => false,
            Some(Some(fixed)) => fixed == *number && !allocated.ports.contains_key(number),
            Some(None) => (first..=last).contains(number) && is_free(node, allocated, *number, now),
        };
        if !is_available || !used.insert(*number) {
            return Err(InfeasibleReason::PortReserved { port: *number });
        }
    }
    Ok(())
}

fn is_free(node: &Node, allocated: &AllocatedResources, port: u16, now: Timestamp) -> bool {
    (!allocated.ports.contains_key(&port) || is_injected("ports-double-booked"))
        && !node.is_port_blocked(port, now)
}

/// Chooses an allocation's host ports. Fixed ports are used as requested. The search for dynamic ports starts at an
/// offset derived from the allocation ID, so that a port that was just released is not reused immediately.
pub(crate) fn choose_ports(
    node: &Node,
    allocated: &AllocatedResources,
    spec: &WorkloadSpec,
    alloc: AllocId,
    now: Timestamp,
) -> Option<Vec<(String, u16)>> {
    let mut used: Vec<u16> = spec.ports.iter().filter_map(|p| p.fixed).collect();
    let mut chosen = Vec::with_capacity(spec.ports.len());
    for port in &spec.ports {
        let number = match port.fixed {
            Some(fixed) => fixed,
            None => {
                let (first, last) = node.facts.ports;
                let range = u32::from(last.checked_sub(first)?) + 1;
                // The low bits of the ID are random.
                let start = (alloc.0.as_u128() as u32) % range;
                let free = (0..range)
                    .map(|n| first + ((start + n) % range) as u16)
                    .find(|p| is_free(node, allocated, *p, now) && !used.contains(p))?;
                used.push(free);
                free
            }
        };
        chosen.push((port.name.to_string(), number));
    }
    Some(chosen)
}
