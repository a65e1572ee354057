//! Decides which host ports of a release the outside can reach. Agents apply the same rules to their replicas.

use optimus_common::spec::Port;

use super::gates::gate_of;
use crate::state::{Feature, Release, State};

/// Returns whether a release's dynamic ports are closed by default. An upgrade leaves them open until the next deploy.
pub fn closes_dynamic_ports(state: &State, release: &Release) -> bool {
    let workload = state.workload(&release.key);
    state.supports(Feature::ClosedPorts)
        && workload.is_none_or(|row| {
            row.last_open_release
                .is_none_or(|last| release.number > last)
        })
}

/// Returns whether only the cluster's nodes can reach a host port of a release.
pub fn is_closed(state: &State, release: &Release, port: &Port) -> bool {
    let spec = &release.spec;
    let is_protected = spec.is_protected(gate_of(state, &release.key).is_some());
    (is_protected || closes_dynamic_ports(state, release)) && !spec.is_port_open(port, is_protected)
}
