//! Service discovery: sends an agent the endpoints of only those workloads that its replicas' config files refer to.

use std::collections::BTreeSet;

use optimus_api_types::v1::Endpoint;
use optimus_common::protocol::{Blob, ServiceList};
use optimus_common::spec::config_template::{Service, ServiceReplica};
use optimus_common::{NodeId, WorkloadKey};
use optimus_core::reconciler::desired_allocs;
use optimus_core::state::State;

/// Maximum number of replicas sent per workload, in name order.
const REPLICAS_MAX: usize = 1000;

/// The discovery data that one session has sent.
#[derive(Default)]
pub struct SentServices {
    /// The workloads that the node's replicas refer to.
    referenced: BTreeSet<WorkloadKey>,
    /// The endpoint generation last sent for each workload.
    generations: Vec<Option<u64>>,
}

impl SentServices {
    /// Recomputes the referenced workloads. The cost is proportional to the node's desired set, so call this only when
    /// that changes.
    pub fn refresh(&mut self, state: &State, node: NodeId) {
        let releases: BTreeSet<_> = desired_allocs(state, node)
            .map(|alloc| (&alloc.key, alloc.release))
            .collect();
        let releases = releases
            .into_iter()
            .filter_map(|(key, release)| state.release(key, release));
        let named = releases.flat_map(|release| {
            let sibling = move |name: &optimus_common::Name| WorkloadKey {
                workload: name.clone(),
                ..release.key.clone()
            };
            release.spec.referenced_services().into_iter().map(sibling)
        });
        let named = named.collect();
        if self.referenced != named {
            self.referenced = named;
            self.generations = vec![];
        }
    }

    /// Returns the update to send, or `None` if nothing has changed.
    pub fn pending_update(&mut self, state: &State) -> Option<ServiceList> {
        let now: Vec<Option<u64>> = self
            .referenced
            .iter()
            .map(|key| state.routes.get(key).copied())
            .collect();
        if now == self.generations {
            return None;
        }
        self.generations = now;
        Some(ServiceList {
            services: Blob::encode(
                &self
                    .referenced
                    .iter()
                    .map(|key| service(state, key))
                    .collect::<Vec<_>>(),
            ),
        })
    }
}

fn service(state: &State, key: &WorkloadKey) -> Service {
    let mut replicas = optimus_core::endpoints::endpoint_set(state, key)
        .map(|set| set.endpoints)
        .unwrap_or_default();
    replicas.sort_by(|a, b| (&a.name, a.alloc).cmp(&(&b.name, b.alloc)));
    // A canary that gets no traffic is left out of discovery too.
    let serving = replicas
        .into_iter()
        .filter(|replica| replica.weight > 0)
        .take(REPLICAS_MAX);
    let to_replica = |Endpoint {
                          alloc,
                          name,
                          release: _,
                          address,
                          ports,
                          weight: _,
                      }: Endpoint| {
        let first = state
            .allocs
            .get(&alloc)
            .and_then(|row| row.ports.first())
            .map(|(_, port)| *port)?;
        Some(ServiceReplica {
            name,
            address,
            port: first,
            ports,
        })
    };
    Service {
        key: key.clone(),
        replicas: serving.filter_map(to_replica).collect(),
    }
}
