//! Converts release rows to API types.

use optimus_api_types::releases as api;
use optimus_api_types::v1::OtherRollback;
use optimus_common::WorkloadKey;
use optimus_common::spec::Kind;
use optimus_core::deployments::rollback::plan_deploy;
use optimus_core::state::{LeftAlone, Release, State, Verdict};

pub fn release(state: &State, row: &Release, with_source: bool) -> api::Release {
    let Release {
        key,
        number,
        spec,
        source,
        created_at,
        force_restart: _,
        secrets,
        held: _,
        origin,
        commit,
        overrides: _,
        is_from_compose: _,
    } = row;
    let current = state.workload(key).filter(|row| row.release == *number);
    api::Release {
        key: key.clone(),
        number: *number,
        created_at: *created_at,
        current: current.is_some(),
        replicas: state
            .allocs_of(key)
            .filter(|alloc| alloc.release == *number && !alloc.has_ended())
            .count() as u32,
        spec: (**spec).clone(),
        verdict: verdict(state, row),
        deployed_with: (current.into_iter())
            .flat_map(|row| plan_deploy(state, row, false).others)
            .map(|step| step.key.workload)
            .collect(),
        secrets: secrets.clone(),
        promoted_from: origin.as_ref().map(super::origin),
        commit: commit.as_deref().cloned(),
        source: source.as_deref().filter(|_| with_source).map(str::to_owned),
        drift: None, // Filled in from the file when a single release is requested.
    }
}

/// Describes what the rollback of a whole deploy, which led from `before` to `after`, did to the workloads beside `key`.
pub fn other_rollbacks(
    before: &State,
    after: &State,
    key: &WorkloadKey,
    is_code_only: bool,
) -> Vec<OtherRollback> {
    let steps = (before.workload(key).into_iter())
        .flat_map(|row| plan_deploy(before, row, is_code_only).others);
    let others = steps.filter_map(|step| {
        let old = before.workload(&step.key)?;
        let returned = after
            .workload(&old.key)
            .filter(|new| new.release != old.release);
        let left_alone = step.target.err().unwrap_or(LeftAlone::Refused);
        let deployment = returned.and_then(|new| after.deployments.get(&new.deployment?));
        Some(OtherRollback {
            key: old.key.clone(),
            release: old.release,
            to: returned.map(|new| new.release),
            left_alone: returned.is_none().then(|| left_alone.to_string()),
            deployment: deployment.map(|row| super::deployment(after, row)),
            report: returned.and_then(|_| optimus_core::settings::action_report(after, old)),
        })
    });
    others.collect()
}

pub(super) fn verdict(state: &State, row: &Release) -> Option<api::ReleaseVerdict> {
    if row.spec.kind == Kind::Job {
        return None;
    }
    let record = state
        .verdicts_of(&row.key)
        .releases
        .get(&row.number)
        .cloned()
        .unwrap_or_default();
    let (status, at, reason) = match record.verdict {
        Verdict::Unverified => (api::VerdictStatus::Unverified, None, None),
        Verdict::Working { at } => (api::VerdictStatus::Working, Some(at), None),
        Verdict::Rejected { at, reason } => (
            api::VerdictStatus::Rejected,
            Some(at),
            Some(reason.to_string()),
        ),
    };
    Some(api::ReleaseVerdict {
        status,
        at,
        reason,
        not_started: row.held
            && record.ran_at.is_none()
            && status == api::VerdictStatus::Unverified,
        served_requests: record.served.is_some(),
        failing_since: record.is_failing.then_some(record.failing_changed_at),
        last_failed_at: record.is_failing.then_some(record.last_failed_at),
    })
}
