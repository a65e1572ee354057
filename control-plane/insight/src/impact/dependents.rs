//! Extends the outage of a service to the workloads that use it.

use std::collections::BTreeMap;

use optimus_api_types::v1::{ImpactKind, ImpactOutcome};
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{Name, Span, WorkloadKey};
use optimus_core::state::State;

use super::workloads::kind_of;
use super::{Finding, Verdict};

/// Adds or worsens the findings of direct and indirect clients. Returns the number of pairs that it checked.
pub(super) fn add(state: &State, findings: &mut Vec<Finding>) -> usize {
    let mut positions: BTreeMap<WorkloadKey, usize> = findings
        .iter()
        .enumerate()
        .filter(|(_, found)| {
            matches!(
                found.impact.kind,
                ImpactKind::Workload | ImpactKind::Database
            )
        })
        .filter_map(|(position, found)| Some((found.owner.clone()?, position)))
        .collect();
    let mut pending: Vec<WorkloadKey> = positions.keys().cloned().collect();
    let mut checked = 0;
    while let Some(key) = pending.pop() {
        let used = &findings[positions[&key]].impact;
        let is_job = state
            .target_spec_of(&key)
            .is_none_or(|spec| spec.kind == Kind::Job);
        if is_job || used.outcome < ImpactOutcome::Pauses {
            continue;
        }
        let pause = used.pause;
        for row in state.workloads_in(&key.project, &key.environment) {
            checked += 1;
            let spec = state.target_spec_of(&row.key);
            let Some(spec) = spec.filter(|spec| uses(spec, &key.workload)) else {
                continue;
            };
            if row.stopped || row.key == key {
                continue;
            }
            let inherited = inherit(&key.workload, pause);
            let Some(own) = positions.get(&row.key).map(|at| &mut findings[*at].impact) else {
                positions.insert(row.key.clone(), findings.len());
                findings.push(inherited.of(kind_of(spec), &row.key));
                pending.push(row.key.clone());
                continue;
            };
            // A finding only gets worse, so a cycle of dependencies ends.
            if (inherited.outcome, inherited.pause) > (own.outcome, own.pause) {
                own.outcome = inherited.outcome;
                own.pause = inherited.pause;
                own.detail = format!("{}; {}", own.detail, inherited.detail);
                pending.push(row.key.clone());
            }
        }
    }
    checked
}

fn uses(client: &WorkloadSpec, name: &Name) -> bool {
    client.update.after.contains(name)
        || client.bindings.databases.contains_key(name)
        || client.mentions_host(name.as_str())
}

fn inherit(name: &Name, pause: Option<Span>) -> Verdict {
    match pause {
        Some(pause) => Verdict::pauses(pause, format!("work that needs {name} waits or fails")),
        None => Verdict::new(
            ImpactOutcome::AtRisk,
            format!("work that needs {name} fails for as long as {name} does"),
        ),
    }
}
