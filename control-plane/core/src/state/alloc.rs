//! Predicates and names derived from a single allocation row.

use optimus_common::protocol::{Phase, RELEASE_SLOT};
use optimus_common::spec::WorkloadSpec;

use super::Alloc;

impl Alloc {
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
    /// Returns whether the allocation can receive traffic. A release command never can.
    pub fn is_ready(&self) -> bool {
        !self.is_release_step() && self.status.as_ref().is_some_and(|s| s.ready && s.phase == Phase::Running)
    }
    /// Returns whether the allocation runs with other limits than those of `spec`, because its agent has not applied
    /// them yet or cannot.
    pub fn awaits_limits(&self, spec: &WorkloadSpec) -> bool {
        let reported = self.status.as_ref().filter(|s| s.phase == Phase::Running).and_then(|s| s.limits);
        reported.is_some_and(|limits| limits != spec.resources)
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
        if self.is_release_step() { "release".to_owned() } else { self.index.to_string() }
    }
}
