//! Tracks endpoint generations and the routers' acknowledgements.

use super::*;
use crate::endpoints::{PROXY_ROUTER_PREFIX, ROUTER_TIMEOUT, has_ports};
use crate::future_timestamps::zero_if_future;
use crate::state::Sample;

/// An identical acknowledgement within this time is ignored.
const ACK_DEDUP_WINDOW: Span = Span::secs(30);

impl Applier<'_> {
    /// Starts a new endpoint generation for a workload.
    pub(super) fn bump_endpoints(&mut self, key: &WorkloadKey) {
        self.state.routes.insert(key.clone(), self.index);
    }

    /// Calls [`Applier::bump_endpoints`] for each workload with a serving replica on the node.
    pub(super) fn bump_endpoints_on(&mut self, node: NodeId) {
        let serves = |a: &&Arc<Alloc>| a.run && a.is_ready() && has_ports(self.state, a);
        let keys: Vec<WorkloadKey> = self
            .state
            .allocs_on(node)
            .filter(serves)
            .map(|a| a.key.clone())
            .collect();
        for key in keys {
            self.bump_endpoints(&key);
        }
    }

    /// Adds a router's traffic counts to the canary analysis. Counts for replicas that are not being compared are
    /// ignored.
    pub(super) fn count_traffic(
        &mut self,
        router: String,
        generation: u64,
        counts: Vec<(AllocId, Sample)>,
    ) -> ApplyResult {
        let acked = self.ack_endpoints(router, generation);
        if matches!(acked, ApplyResult::Refused(_)) {
            return acked;
        }
        let mut counted = false;
        for (alloc, sample) in counts {
            let Some(alloc) = self.state.allocs.get(&alloc) else {
                continue;
            };
            let deployment_id = self
                .state
                .workloads
                .get(&alloc.key)
                .and_then(|w| w.deployment);
            let Some(row) = deployment_id.and_then(|id| self.state.deployments.get_mut(&id)) else {
                continue;
            };
            let compared = row.keeps_old()
                && matches!(
                    row.phase,
                    DeploymentPhase::Baking | DeploymentPhase::Promoting
                );
            let row = if compared {
                Arc::make_mut(row)
            } else {
                continue;
            };
            let side = match alloc.release {
                release if release == row.release => &mut row.traffic.new,
                release if Some(release) == row.from_release => &mut row.traffic.old,
                _ => continue,
            };
            side.add(&sample);
            counted = true;
        }
        if counted { self.done() } else { acked }
    }

    pub(super) fn ack_endpoints(&mut self, router: String, generation: u64) -> ApplyResult {
        let at = self.at;
        retain(&mut self.state.routers, |name, row| {
            *name == router || at.since(zero_if_future(row.acked_at, at)) < ROUTER_TIMEOUT
        });
        let generation = generation.min(self.index);
        let previous = self.state.routers.get(&router).copied();
        // From level 5, the proxies' routers have their own limit, so that external routers cannot crowd them out.
        let separate_limits = self.state.had(Feature::ProxyRouters);
        let is_proxy = |name: &str| separate_limits && name.starts_with(PROXY_ROUTER_PREFIX);
        if previous.is_none()
            && self
                .state
                .routers
                .keys()
                .filter(|name| is_proxy(name) == is_proxy(&router))
                .count()
                >= ROUTERS_MAX
        {
            return too_many("routers", ROUTERS_MAX as u64);
        }
        // A lower generation is accepted, because the router may have lost its state.
        if previous.is_some_and(|row| {
            row.generation == generation
                && at.since(zero_if_future(row.acked_at, at)) < ACK_DEDUP_WINDOW
        }) {
            return self.unchanged();
        }
        self.state.routers.insert(
            router,
            RouterRow {
                generation,
                acked_at: at,
            },
        );
        self.done()
    }
}
