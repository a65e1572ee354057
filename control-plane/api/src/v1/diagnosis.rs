//! Handlers for diagnosing workloads.

use std::cmp::Reverse;

use axum::response::Response;
use futures_util::future::join_all;
use optimus_api_types::diagnosis::{Diagnosis, DiagnosisList};
use optimus_common::{Name, WorkloadKey};
use optimus_control_plane::diagnosis::diagnose_with_logs;
use optimus_core::access::Scope;
use optimus_core::state::State;
use optimus_insight::diagnosis::{Suspicion, name_missing_variable, suspicion};
use optimus_insight::problems::Health;

use super::{reads, workloads};
use crate::auth::Permission;
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::context::Ctx;

/// Maximum number of workloads diagnosed in one request.
const DIAGNOSED_MAX: usize = 20;
/// Number of workloads diagnosed concurrently. It bounds the open requests to agents.
const CONCURRENT_MAX: usize = 5;

reads! {
    DiagnosesQuery {
        /// Filter by project.
        pub project: Option<Name>,
        /// Filter by environment name.
        pub environment: Option<Name>,
    }
}

reads! {
    DiagnosisQuery {
        /// Use only the evidence about this release, such as one whose deployment has failed.
        pub release: Option<u64>,
    }
}

async fn diagnose(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    release: Option<u64>,
) -> Option<Diagnosis> {
    let deps = &ctx.shared.deps;
    let now = ctx.store().env.clock.now();
    let may_name = |other: &WorkloadKey| ctx.can_see(other);
    let mut diagnosis = diagnose_with_logs(
        state,
        &*deps.agents,
        &deps.telemetry,
        key,
        release,
        &may_name,
        now,
    )
    .await?;
    if !ctx
        .principal()
        .may(Permission::Logs, &Scope::for_workload(key))
    {
        diagnosis.log_lines.clear();
        diagnosis.error = None;
    }
    if let (Some(finding), Some(error)) = (diagnosis.findings.first_mut(), &diagnosis.error) {
        diagnosis.missing_variable = name_missing_variable(finding, error);
    }
    Some(diagnosis)
}

/// Diagnose a workload: find the cause of its problem, with the evidence and a fix. Log lines are included only with the
/// `logs` permission.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:diagnose", tag = "workloads",
    operation_id = "diagnose_workload", params(DiagnosisQuery), responses((status = 200, body = Diagnosis)))]
pub(crate) async fn diagnose_workload(ctx: Ctx) -> Result<Response, ApiError> {
    let query: DiagnosisQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(query.fresh()).await?;
    workloads::find_workload(&state, &key)?;
    let diagnosis = diagnose(&ctx, &state, &key, query.release)
        .await
        .ok_or_else(|| ApiError::not_found(format!("workload {key} not found")))?;
    ctx.json(state.index, &diagnosis)
}

/// Diagnose the workloads that you may see. At most 20 are examined, those with the most serious symptoms first.
#[utoipa::path(get, path = "/v1/diagnosis", tag = "workloads", operation_id = "diagnose_workloads", params(DiagnosesQuery),
    responses((status = 200, body = DiagnosisList)))]
pub(crate) async fn diagnose_workloads(ctx: Ctx) -> Result<Response, ApiError> {
    let query: DiagnosesQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let now = ctx.store().env.clock.now();
    let observation = ctx.shared.deps.telemetry.latest(now);
    let is_selected = |key: &&WorkloadKey| {
        query
            .project
            .as_ref()
            .is_none_or(|name| *name == key.project)
            && query
                .environment
                .as_ref()
                .is_none_or(|name| *name == key.environment)
            && ctx.can_see(key)
    };
    let mut ranked: Vec<_> = run_blocking(|| {
        let health = Health::new(&state, observation.as_deref(), now);
        let urgency = |key: &WorkloadKey| {
            let problems = health.workload(state.workload(key)?);
            if problems.iter().any(|problem| !problem.is_notice()) {
                return Some(Suspicion::Failing);
            }
            suspicion(&state, observation.as_deref(), key, now)
        };

        state
            .workloads
            .keys()
            .filter(is_selected)
            .map(|key| (urgency(key), key))
            .collect()
    });
    ranked.sort_by_key(|(urgency, _)| Reverse(*urgency));
    let (examined, rest) = ranked.split_at(ranked.len().min(DIAGNOSED_MAX));
    let skipped = rest.iter().filter(|(urgency, _)| urgency.is_some()).count() as u32;
    let mut items = Vec::new();
    let mut gaps = Vec::new();
    for batch in examined.chunks(CONCURRENT_MAX) {
        let mut pending = Vec::new();
        for (_, key) in batch {
            pending.push(diagnose(&ctx, &state, key, None));
        }
        for diagnosis in join_all(pending).await.into_iter().flatten() {
            if diagnosis.findings.is_empty() {
                gaps.extend(
                    diagnosis
                        .gaps
                        .iter()
                        .map(|gap| format!("{}: {gap}", diagnosis.key)),
                );
            } else {
                items.push(diagnosis);
            }
        }
    }
    ctx.json(
        state.index,
        &DiagnosisList {
            items,
            checked: ranked.len() as u32,
            skipped,
            gaps,
        },
    )
}
