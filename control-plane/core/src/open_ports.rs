//! Attributes the open ports that an agent has found to their workloads.

use optimus_common::WorkloadKey;
use optimus_common::model::host_security::{IpProtocol, OpenPort, PortOwner};
use optimus_common::spec::WorkloadSpec;

use crate::state::State;

/// Names the workload behind the port of each replica, and behind each port that the proxy publishes.
pub fn assign_workloads(state: &State, ports: &mut [OpenPort]) {
    let specs = state.workloads.values().filter_map(|row| {
        let release = state.release(&row.key, row.release)?;
        Some((&row.key, &*release.spec))
    });
    let publishers: Vec<(&WorkloadKey, &WorkloadSpec)> = specs
        .filter(|(_, spec)| !spec.network.publish.is_empty())
        .collect();
    for port in ports {
        let owner = match port.replica {
            Some(id) => state.allocs.get(&id).and_then(|alloc| {
                let release = state.release(&alloc.key, alloc.release)?;
                Some((&alloc.key, &*release.spec))
            }),
            None if port.owner == PortOwner::Optimus && port.protocol == IpProtocol::Tcp => {
                let mut publishers = publishers.iter().copied();
                publishers.find(|(_, spec)| spec.network.publish.values().any(|n| *n == port.port))
            }
            None => None,
        };
        if let Some((key, spec)) = owner {
            port.assign_to(key);
            port.is_database |= spec.database.is_some();
        }
    }
}
