//! Refuses a change that gives a workload a [privilege](crate::privileges) which no administrator has granted.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::WorkloadKey;
use optimus_common::privilege::{Privilege, PrivilegeGrant};
use optimus_common::spec::WorkloadSpec;

use super::requirements::Specs;
use super::{Facts, Refusal, Trial};
use crate::privileges;

/// Maximum number of workloads that a refusal lists.
const LISTED_MAX: usize = 20;

/// Checks what the request asks for, and what its trial has led to. The trial shows which release a rollback selects and which
/// other workloads follow. The request counts too, because the commit may succeed where the trial was refused.
pub(super) fn check(trial: &Trial<'_>, facts: &Facts, specs: &Specs<'_>) -> Result<(), Refusal> {
    let (before, after) = (trial.before, &trial.after);
    let requested = (specs.iter()).map(|(key, spec)| (*key, &**spec, privileges::used_by(spec)));
    let resulting = trial.changed().filter_map(|row| {
        let newest: &WorkloadSpec = &after.release(&row.key, row.newest)?.spec;
        let had = privileges::in_use(before, &row.key);
        Some((
            &row.key,
            newest,
            &privileges::in_use(after, &row.key) - &had,
        ))
    });
    let mut needed: BTreeMap<WorkloadKey, BTreeSet<Privilege>> = BTreeMap::new();
    for (key, spec, wanted) in requested.chain(resulting) {
        let missing = privileges::missing(before, key, spec, wanted);
        if missing.is_empty() {
            continue;
        }
        if privileges::is_confined(before, key) {
            return Err(Refusal::PrivilegedPreview(Box::new(PrivilegeGrant {
                key: key.clone(),
                privileges: missing,
            })));
        }
        if facts.is_administrator {
            continue;
        }
        // A grant would not help.
        if let Some(forbidden) = before.policy_refuses_deploy(key, spec) {
            return Err(Refusal::Forbidden(Box::new(forbidden)));
        }
        let grantee = privileges::grantee(key, spec);
        needed.entry(grantee).or_default().extend(missing);
    }
    if needed.is_empty() {
        return Ok(());
    }
    let listed = needed.into_iter().take(LISTED_MAX);
    let grants = listed.map(|(key, privileges)| PrivilegeGrant { key, privileges });
    Err(Refusal::NotGranted(grants.collect()))
}
