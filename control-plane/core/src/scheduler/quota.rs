//! Enforces the resource quotas of projects and environments.

use optimus_common::WorkloadKey;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::WorkloadSpec;

use crate::state::{Quota, QuotaKey, State};

/// The total resources reserved by a set of allocations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReservedResources {
    /// Millicores.
    pub cpu: u64,
    /// Bytes.
    pub memory: u64,
    /// Bytes.
    pub disk: u64,
    pub copies: u64,
    pub devices: u64,
}

impl ReservedResources {
    /// Returns the reservation of one replica. If its release is gone, only the replica is counted.
    pub fn for_replica(spec: Option<&WorkloadSpec>) -> ReservedResources {
        let Some(spec) = spec else { return ReservedResources { copies: 1, ..ReservedResources::default() } };
        ReservedResources {
            cpu: u64::from(spec.resources.cpu.0),
            memory: spec.resources.memory_request.0,
            disk: spec.placement.disk.0,
            copies: 1,
            devices: spec.placement.devices.iter().map(|d| u64::from(d.count)).sum(),
        }
    }

    pub fn add(&mut self, other: &ReservedResources) {
        let ReservedResources { cpu, memory, disk, copies, devices } = other;
        self.cpu = self.cpu.saturating_add(*cpu);
        self.memory = self.memory.saturating_add(*memory);
        self.disk = self.disk.saturating_add(*disk);
        self.copies = self.copies.saturating_add(*copies);
        self.devices = self.devices.saturating_add(*devices);
    }

    pub fn subtract(&mut self, other: &ReservedResources) {
        let ReservedResources { cpu, memory, disk, copies, devices } = other;
        self.cpu = self.cpu.saturating_sub(*cpu);
        self.memory = self.memory.saturating_sub(*memory);
        self.disk = self.disk.saturating_sub(*disk);
        self.copies = self.copies.saturating_sub(*copies);
        self.devices = self.devices.saturating_sub(*devices);
    }
}

/// Returns the resources that a project or environment reserves on reachable nodes.
pub fn usage(state: &State, key: &QuotaKey) -> ReservedResources {
    let all = state.usage_by_environment(&key.project);
    let mut sum = ReservedResources::default();
    for (environment, usage) in all {
        if key.environment.as_ref().is_none_or(|wanted| wanted == environment) {
            sum.add(usage);
        }
    }
    sum
}

/// Returns the quotas that apply to a workload, the environment's first.
fn quotas_of<'s>(state: &'s State, key: &WorkloadKey) -> impl Iterator<Item = (QuotaKey, &'s Quota)> {
    let scope = |environment| QuotaKey { project: key.project.clone(), environment };
    [scope(Some(key.environment.clone())), scope(None)].into_iter().filter_map(|key| {
        let quota = state.quotas.get(&key)?;
        Some((key, &**quota))
    })
}

/// Checks that one more replica stays within all of the workload's quotas. `used` returns the usage under a quota:
/// [`usage`] plus the changes of the plan in progress.
pub fn check_quotas(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    used: impl Fn(&QuotaKey) -> ReservedResources,
) -> Result<(), InfeasibleReason> {
    if state.quotas.is_empty() {
        return Ok(());
    }
    let asked = ReservedResources::for_replica(Some(spec));
    for (key, quota) in quotas_of(state, key) {
        let used = used(&key);
        let limits = [
            ("cpu", quota.cpu.map(|c| u64::from(c.0)), used.cpu, asked.cpu),
            ("memory", quota.memory.map(|b| b.0), used.memory, asked.memory),
            ("disk", quota.disk.map(|b| b.0), used.disk, asked.disk),
            ("copies", quota.copies.map(u64::from), used.copies, asked.copies),
            ("devices", quota.devices.map(u64::from), used.devices, asked.devices),
        ];
        for (what, limit, used, asked) in limits {
            let Some(limit) = limit else { continue };
            let left = limit.saturating_sub(used);
            if asked > left {
                return Err(InfeasibleReason::Quota { scope: key.to_string(), what: what.into(), asked, left });
            }
        }
    }
    Ok(())
}
