//! Converts release rows to API types.

use optimus_api_types::releases as api;
use optimus_common::spec::Kind;

use crate::state::{Feature, Release, State, Verdict};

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
    } = row;
    api::Release {
        key: key.clone(),
        number: *number,
        created_at: *created_at,
        current: state
            .workload(key)
            .is_some_and(|workload| workload.release == *number),
        copies: state
            .allocs_of(key)
            .filter(|alloc| alloc.release == *number && !alloc.has_ended())
            .count() as u32,
        spec: (**spec).clone(),
        verdict: verdict(state, row),
        secrets: secrets.clone(),
        promoted_from: origin.as_ref().map(super::origin),
        commit: commit.as_deref().cloned(),
        source: source.as_deref().filter(|_| with_source).map(str::to_owned),
        drift: None, // Filled in from the file when a single release is requested.
    }
}

fn verdict(state: &State, row: &Release) -> Option<api::ReleaseVerdict> {
    if row.spec.kind == Kind::Job || !state.supports(Feature::Verdicts) {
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
        served_requests: record.served.is_some(),
        failing_since: record.is_failing.then_some(record.failing_changed_at),
    })
}
