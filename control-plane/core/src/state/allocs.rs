//! Stored allocations, and the record of their failures in each slot.

use std::sync::Arc;

use optimus_common::protocol::{AllocStatus, ONE_OFF_SLOT, Phase, RELEASE_SLOT};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{AllocId, NodeId, Reason, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::State;
use super::tables::is_false;

/// An allocation: the scheduler's record of one replica placed on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alloc {
    pub id: AllocId,
    pub key: WorkloadKey,
    /// The slot number, [`RELEASE_SLOT`] for a release command, or [`ONE_OFF_SLOT`].
    pub index: u32,
    pub release: u64,
    pub node: NodeId,
    /// The host port for each of the spec's ports, in spec order.
    pub ports: Vec<(String, u16)>,
    /// Kind and ID of each assigned device.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<(String, String)>,
    /// Desired state; `false` means stop. Only the reconciler writes it.
    pub run: bool,
    /// The reason why the allocation should stop.
    #[serde(default)]
    pub stop_reason: Option<Reason>,
    pub created_at: Timestamp,
    /// Observed state: the agent's last report. Only reports write it. `ready_since` is replaced by the report's commit
    /// time, because node clocks differ and `min_ready` is measured by the leader's clock.
    #[serde(default)]
    pub status: Option<Arc<AllocStatus>>,
    /// Marked for migration. It is replaced like a replica of an older release, and does not count as a failure.
    #[serde(default, skip_serializing_if = "is_false")]
    pub migrate: bool,
    /// Time since which the allocation gets no new requests, before it is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining_since: Option<Timestamp>,
    /// The first endpoint generation without this allocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unrouted_at: Option<u64>,
    /// The settings of a one-off replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_off: Option<Box<super::OneOff>>,
}

/// Consecutive failures of a slot's allocations on their nodes. Determines the backoff before the next placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotFailures {
    pub release: u64,
    pub count: u32,
    pub last_at: Timestamp,
    /// Nodes on which the failures occurred, newest last; at most [`FAILED_NODES_KEPT`]. Other nodes are tried first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// The record for a second release, when two run side by side.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other: Option<Box<SlotFailures>>,
}

impl SlotFailures {
    /// Returns the record for one release.
    pub fn for_release(&self, release: u64) -> Option<&SlotFailures> {
        if self.release == release {
            Some(self)
        } else {
            self.other
                .as_deref()
                .filter(|other| other.release == release)
        }
    }

    /// Returns the record without the failures of `release`.
    pub fn without(mut self, release: u64) -> Option<SlotFailures> {
        let other = self.other.take().filter(|other| other.release != release);
        if self.release == release {
            other.map(|other| *other)
        } else {
            Some(SlotFailures { other, ..self })
        }
    }
}

pub const FAILED_NODES_KEPT: usize = 32;

impl Alloc {
    /// Returns the number that a named port, or else the first, has inside the replica.
    pub fn inner_port(
        &self,
        spec: &optimus_common::spec::WorkloadSpec,
        name: Option<&str>,
    ) -> Option<u16> {
        let mut exposed = spec.network.expose.iter();
        if let Some(port) = exposed
            .find(|port| name.map_or(self.ports.is_empty(), |name| name == port.name.as_str()))
        {
            return Some(port.port);
        }
        let (name, host) =
            (self.ports.iter()).find(|(own, _)| name.is_none_or(|name| name == own))?;
        Some(
            spec.container()
                .map_or(*host, |found| found.inner_port(name, *host)),
        )
    }

    /// Returns whether the allocation should not run and has stopped, so that only its record remains.
    pub fn has_ended(&self) -> bool {
        !self.run && self.phase().is_terminal()
    }
    /// Returns whether the allocation still holds resources on its node. An agent never restarts an allocation that it
    /// has reported as terminal, even if no stop was requested.
    pub fn holds_resources(&self) -> bool {
        !self.phase().is_terminal()
    }
    pub fn phase(&self) -> Phase {
        self.status.as_ref().map_or(Phase::Pending, |s| s.phase)
    }
    /// Returns whether the allocation runs a release command rather than a replica.
    pub fn is_release_step(&self) -> bool {
        self.index == RELEASE_SLOT
    }
    pub fn is_one_off(&self) -> bool {
        self.index == ONE_OFF_SLOT
    }
    /// Returns whether the allocation runs a release command or a one-off command, which is never repeated.
    pub fn is_command(&self) -> bool {
        self.is_release_step() || self.is_one_off()
    }
    /// Returns whether the allocation can receive traffic. A command never can.
    pub fn is_ready(&self) -> bool {
        !self.is_command()
            && self
                .status
                .as_ref()
                .is_some_and(|s| s.ready && s.phase == Phase::Running)
    }

    /// Returns whether the replica of a service exited successfully and is not restarted. It still counts as ready.
    pub fn is_completed(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.is_completed())
    }
    /// Returns whether the allocation runs with other limits than those of `spec`, because its agent has not applied
    /// them yet or cannot.
    pub fn awaits_limits(&self, spec: &WorkloadSpec) -> bool {
        let reported = self
            .status
            .as_ref()
            .filter(|s| s.phase == Phase::Running)
            .and_then(|s| s.limits);
        reported.is_some_and(|mut limits| {
            // An agent from before CPU ranges enforces the limit, but never reports the request.
            limits.cpu_request = limits.cpu_request.or(spec.resources.cpu_request);
            limits != spec.resources
        })
    }
    /// Returns whether the allocation is draining its traffic or is marked for migration.
    pub fn is_leaving(&self) -> bool {
        self.migrate || self.draining_since.is_some()
    }
    /// Returns the short name, such as `web-0` or `web-release`.
    pub fn name(&self) -> String {
        format!("{}-{}", self.key.workload, self.slot_name())
    }
    /// Returns the full name, such as `shop/prod/web-0`.
    pub fn subject(&self) -> String {
        format!("{}-{}", self.key, self.slot_name())
    }
    fn slot_name(&self) -> String {
        if self.is_release_step() {
            "release".to_owned()
        } else if self.is_one_off() {
            "run".to_owned()
        } else {
            self.index.to_string()
        }
    }
}

/// Returns whether the allocation's node is up.
pub fn is_node_reachable(state: &State, alloc: &Alloc) -> bool {
    state.nodes.get(&alloc.node).is_some_and(|n| n.up)
}
