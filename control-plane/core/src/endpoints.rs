//! Service endpoints for routers, and the routers' acknowledgements.
//!
//! An endpoint set is a function of the state. Its **generation** is the index at which it last changed. A router that
//! acknowledges a generation also acknowledges all earlier ones. A serving replica is stopped only after every live
//! router has acknowledged a set without it, or after two seconds. `docs/reference/endpoints.md` describes the protocol.

use optimus_api_types::v1::{Endpoint, EndpointSet};
use optimus_common::protocol::Phase;
use optimus_common::spec::Strategy;
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::future_timestamps::zero_if_future;
use crate::standby;
use crate::state::{Alloc, RouterRow, State, is_node_reachable};

/// A router that is silent for this long is no longer awaited, and is removed.
pub const ROUTER_TIMEOUT: Span = Span::secs(300);
/// Weight of a replica when traffic is not split between releases.
pub const DEFAULT_WEIGHT: u32 = 100;
/// The start of the router name under which a server acknowledges for all the proxies that are connected to it.
pub const PROXY_ROUTER_PREFIX: &str = "optimus-proxies/";

/// Returns the endpoints of a workload, or `None` if the workload does not exist. Only replicas with host ports are
/// listed, because an external router cannot reach exposed ports.
pub fn endpoint_set(state: &State, key: &WorkloadKey) -> Option<EndpointSet> {
    state.workload(key)?;
    let to_endpoint = |(a, weight): (&Alloc, u32)| Endpoint {
        alloc: a.id,
        name: a.name(),
        release: a.release,
        address: state
            .nodes
            .get(&a.node)
            .map(|n| n.facts.address.clone())
            .unwrap_or_default(),
        ports: a.ports.iter().cloned().collect(),
        weight,
    };
    let endpoints = weighted_replicas(state, key, |a| !a.ports.is_empty())
        .into_iter()
        .map(to_endpoint)
        .collect();
    Some(EndpointSet {
        key: key.clone(),
        generation: state.routes.get(key).copied().unwrap_or(0),
        endpoints,
    })
}

/// Returns the replicas that proxies send traffic to, with their weights. This includes replicas that have only
/// exposed ports.
pub fn serving<'s>(state: &'s State, key: &WorkloadKey) -> Vec<(&'s Alloc, u32)> {
    weighted_replicas(state, key, |a| has_ports(state, a))
}

/// Returns the running replicas of a service that is reachable on all ports, for when none of them is ready. Members of
/// a cluster often become ready only after they have reached each other by name.
pub fn unready<'s>(state: &'s State, key: &'s WorkloadKey) -> Vec<&'s Alloc> {
    let is_running = |a: &&Alloc| {
        a.run
            && a.phase() == Phase::Running
            && !a.is_command()
            && !a.is_completed()
            && a.draining_since.is_none()
            && is_node_reachable(state, a)
            && state
                .release(key, a.release)
                .is_some_and(|release| release.spec.network.all_ports)
    };
    state
        .allocs_of(key)
        .map(|a| &**a)
        .filter(is_running)
        .collect()
}

/// Returns whether a replica has a host port or an exposed port, or is reachable on all ports.
pub fn has_ports(state: &State, alloc: &Alloc) -> bool {
    let exposes = || {
        state
            .release(&alloc.key, alloc.release)
            .is_some_and(|release| {
                release.spec.network.all_ports || !release.spec.network.expose.is_empty()
            })
    };
    !alloc.is_command() && (!alloc.ports.is_empty() || exposes())
}

fn weighted_replicas<'s>(
    state: &'s State,
    key: &WorkloadKey,
    is_routable: impl Fn(&Alloc) -> bool,
) -> Vec<(&'s Alloc, u32)> {
    let Some(workload) = state.workload(key) else {
        return Vec::new();
    };
    let is_reachable = |a: &Alloc| state.nodes.get(&a.node).is_some_and(|n| n.up);
    let is_ready = standby::accepts_clients(state, key);
    let serves = |a: &&Alloc| {
        a.run && is_ready(a) && !a.is_completed() && a.draining_since.is_none() && is_routable(a)
    };
    let mut replicas: Vec<&Alloc> = state
        .allocs_of(&workload.key)
        .map(|a| &**a)
        .filter(serves)
        .collect();
    // Clients may still reach a node that the control plane cannot, so a possibly dead endpoint is better than none.
    if replicas.iter().any(|a| is_reachable(a)) {
        replicas.retain(|a| is_reachable(a));
    }
    let deployment = workload
        .deployment
        .and_then(|id| state.deployments.get(&id))
        .filter(|d| !d.phase.is_final());
    let share = deployment.and_then(|d| Some((d.release, d.weight?)));
    let is_new = |a: &Alloc| share.is_some_and(|(release, _)| a.release == release);
    let (new, old) = weights(share.map(|(_, weight)| weight), || {
        let new = replicas.iter().filter(|a| is_new(a)).count() as u32;
        (new, replicas.len() as u32 - new)
    });
    // Only a user may switch to a manual blue-green release, even while no old replica is ready.
    let awaits_promotion = deployment.is_some_and(|d| {
        d.strategy == Strategy::BlueGreen
            && d.weight == Some(0)
            && !d.promoted
            && state
                .release(key, d.release)
                .is_some_and(|release| !release.spec.update.auto_promote)
    });
    let new = if awaits_promotion { 0 } else { new };
    replicas
        .into_iter()
        .map(|a| (a, if is_new(a) { new } else { old }))
        .collect()
}

/// Returns the per-replica weights of the new and old release, so that the new replicas together receive `percent` of
/// the traffic.
fn weights(percent: Option<u32>, count: impl Fn() -> (u32, u32)) -> (u32, u32) {
    let (Some(percent), (new, old)) = (percent, count()) else {
        return (DEFAULT_WEIGHT, DEFAULT_WEIGHT);
    };
    // If only one release has replicas, it gets all traffic.
    if new == 0 || old == 0 {
        return (DEFAULT_WEIGHT, DEFAULT_WEIGHT);
    }
    let percent = percent.min(100);
    let (new, old) = (percent * old, (100 - percent) * new);
    let divisor = gcd(new, old).max(1);
    (new / divisor, old / divisor)
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Returns the routers that have reported within [`ROUTER_TIMEOUT`].
fn live_routers(state: &State, now: Timestamp) -> impl Iterator<Item = &RouterRow> {
    state.routers.values().filter(move |row| is_live(row, now))
}

fn is_live(router: &RouterRow, now: Timestamp) -> bool {
    now.since(zero_if_future(router.acked_at, now)) < ROUTER_TIMEOUT
}

/// Returns whether every live router has acknowledged the workload's current endpoints.
pub fn acknowledged(state: &State, key: &WorkloadKey, now: Timestamp) -> bool {
    let generation = state.routes.get(key).copied().unwrap_or(0);
    live_routers(state, now).all(|row| row.generation >= generation)
}

/// Like `acknowledged`, but only for the built-in proxies.
pub fn acknowledged_by_proxies(state: &State, key: &WorkloadKey, now: Timestamp) -> bool {
    let generation = state.routes.get(key).copied().unwrap_or(0);
    state
        .routers
        .iter()
        .filter(|(name, row)| name.starts_with(PROXY_ROUTER_PREFIX) && is_live(row, now))
        .all(|(_, row)| row.generation >= generation)
}

/// Returns whether routers may be sending requests to a replica.
pub(crate) fn is_routed(state: &State, alloc: &Alloc, now: Timestamp) -> bool {
    let serves = alloc.run && alloc.is_ready() && has_ports(state, alloc);
    serves
        && state.nodes.get(&alloc.node).is_some_and(|n| n.up)
        && live_routers(state, now).next().is_some()
}

/// Returns whether every live router has acknowledged the removal of a replica.
pub(crate) fn is_removal_acknowledged(state: &State, alloc: &Alloc, now: Timestamp) -> bool {
    alloc
        .unrouted_at
        .is_none_or(|generation| live_routers(state, now).all(|row| row.generation >= generation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_give_exact_traffic_split() {
        for (percent, new, old) in [
            (10, 2, 10),
            (50, 1, 9),
            (1, 3, 7),
            (0, 2, 2),
            (100, 4, 4),
            (33, 10_000, 9_999),
        ] {
            let (for_new, for_old) = weights(Some(percent), || (new, old));
            let all_new = u64::from(for_new) * u64::from(new);
            let all_old = u64::from(for_old) * u64::from(old);
            assert_eq!(
                all_new * 100,
                (all_new + all_old) * u64::from(percent),
                "{percent} % of {new} and {old}"
            );
        }
        assert_eq!(
            weights(Some(0), || (3, 0)),
            (DEFAULT_WEIGHT, DEFAULT_WEIGHT),
            "the only release with replicas gets all traffic"
        );
        assert_eq!(weights(None, || (3, 3)), (DEFAULT_WEIGHT, DEFAULT_WEIGHT));
    }
}
