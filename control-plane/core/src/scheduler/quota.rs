//! Enforces the resource quotas of projects and environments.

use optimus_common::WorkloadKey;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::WorkloadSpec;

use super::report::Report;
use crate::state::{Quota, QuotaKey, ReservedResources, State};

/// Returns the resources that a project or environment reserves on reachable nodes.
pub fn usage(state: &State, key: &QuotaKey) -> ReservedResources {
    let all = state.usage_by_environment(&key.project);
    let mut sum = ReservedResources::default();
    for (environment, usage) in all {
        if key
            .environment
            .as_ref()
            .is_none_or(|wanted| wanted == environment)
        {
            sum.add(usage);
        }
    }
    sum
}

/// Returns the quotas that apply to a workload, the environment's first.
fn quotas_of<'s>(
    state: &'s State,
    key: &WorkloadKey,
) -> impl Iterator<Item = (QuotaKey, &'s Quota)> {
    let scope = |environment| QuotaKey {
        project: key.project.clone(),
        environment,
    };
    [scope(Some(key.environment.clone())), scope(None)]
        .into_iter()
        .filter_map(|key| {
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
    report_quotas(state, key, spec, used, &mut Err)
}

pub(super) fn report_quotas(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    used: impl Fn(&QuotaKey) -> ReservedResources,
    report: &mut impl Report,
) -> Result<(), InfeasibleReason> {
    if state.quotas.is_empty() {
        return Ok(());
    }
    let requested = ReservedResources::for_replica(Some(spec));
    for (key, quota) in quotas_of(state, key) {
        let used = used(&key);
        let limits = [
            (
                "cpu",
                quota.cpu.map(|c| u64::from(c.0)),
                used.cpu,
                requested.cpu,
            ),
            (
                "memory",
                quota.memory.map(|b| b.0),
                used.memory,
                requested.memory,
            ),
            ("disk", quota.disk.map(|b| b.0), used.disk, requested.disk),
            (
                "copies",
                quota.replicas.map(u64::from),
                used.replicas,
                requested.replicas,
            ),
            (
                "devices",
                quota.devices.map(u64::from),
                used.devices,
                requested.devices,
            ),
        ];
        for (what, limit, used, requested) in limits {
            let Some(limit) = limit else { continue };
            let remaining = limit.saturating_sub(used);
            if requested > remaining {
                report(InfeasibleReason::Quota {
                    scope: key.to_string(),
                    resource: what.into(),
                    requested,
                    remaining,
                })?;
            }
        }
    }
    Ok(())
}
