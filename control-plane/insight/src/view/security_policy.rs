//! Lists the workloads that violate their project's security policy, and the privileges that they are granted.

use std::collections::BTreeSet;

use optimus_api_types::security_policy::{
    GrantedPrivilege, SecurityPolicyStatus, SecurityViolation,
};
use optimus_common::{Name, WorkloadKey};
use optimus_core::privileges;
use optimus_core::state::{PolicyViolation, State};

/// Maximum number of violations listed, and of grants.
const LISTED_MAX: usize = 1000;

/// Returns a project's policy, with the violations of each release that is current or still has a replica.
pub fn security_policy(state: &State, project: &Name) -> SecurityPolicyStatus {
    let mut violations = Vec::new();
    for row in state
        .workloads
        .values()
        .filter(|row| row.key.project == *project)
    {
        let live = state.allocs_of(&row.key).filter(|alloc| !alloc.has_ended());
        let numbers: BTreeSet<u64> = live
            .map(|alloc| alloc.release)
            .chain([row.release])
            .collect();
        for release in numbers
            .into_iter()
            .filter_map(|number| state.release(&row.key, number))
        {
            let found = state.policy_violations(project, &release.spec);
            violations.extend(found.into_iter().map(|violation| SecurityViolation {
                key: row.key.clone(),
                release: release.number,
                confirmed: violation != PolicyViolation::UnverifiedUser,
                message: violation.to_string(),
            }));
        }
    }
    let violations_total = violations.len() as u32;
    violations.truncate(LISTED_MAX);
    let mut grants = grants(state, project);
    let grants_total = grants.len() as u32;
    grants.truncate(LISTED_MAX);
    SecurityPolicyStatus {
        project: project.clone(),
        policy: state.security_policy(project),
        violations,
        violations_total,
        grants,
        grants_total,
    }
}

fn grants(state: &State, project: &Name) -> Vec<GrantedPrivilege> {
    let all = state.workloads.keys().chain(state.privilege_grants.keys());
    let keys: BTreeSet<&WorkloadKey> = all.filter(|key| key.project == *project).collect();
    let mut grants = Vec::new();
    for key in keys {
        let used = privileges::in_use(state, key);
        let stored = state.privilege_grants.get(key).cloned().unwrap_or_default();
        grants.extend(used.union(&stored).map(|privilege| GrantedPrivilege {
            key: key.clone(),
            privilege: privilege.to_string(),
            in_use: used.contains(privilege),
            explicit: stored.contains(privilege),
        }));
    }
    grants
}
