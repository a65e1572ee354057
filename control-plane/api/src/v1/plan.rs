//! Deploy plans: previews of a deploy, and the check that a deploy still matches its plan.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{
    DeployRequest, PlanResponse, PlannedMove, PlannedWorkload, ReasonView, SpecChange,
};
use optimus_common::spec::{ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, Name, Reason, Timestamp, WorkloadKey};
use optimus_core::dry_run::{
    DeployPlan, PlannedAction, PlannedChangeKind, WorkloadDryRun, plan_deploy,
};
use optimus_core::settings;
use optimus_core::state::State;
use optimus_core::state::command::DeployItem;
use optimus_insight::view;
use serde::Serialize;
use serde_json::Value;

use super::deploy::{self, validate_request, with_overrides};
use crate::auth::{Permission, Scope};
use crate::json::{self, to_json};
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::admission;
use crate::request::context::{Ctx, Freshness};

/// Maximum number of moves listed per workload. The counts include all moves.
const LISTED_MOVES_MAX: usize = 1000;
/// Maximum number of changed fields listed per workload.
const LISTED_CHANGES_MAX: usize = 200;

/// Preview a deploy of a project file: which replicas would start and stop, where and why. Changes nothing.
///
/// Pass the response's `digest` as `if_plan` in a deploy to have it either follow this plan exactly or fail.
#[utoipa::path(post, path = "/v1/plan", tag = "workloads", operation_id = "plan", request_body = DeployRequest,
    responses((status = 200, body = PlanResponse)))]
pub(crate) async fn plan(mut ctx: Ctx) -> Result<Response, ApiError> {
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let mut request: DeployRequest = json::parse(&bytes)?;
    validate_request(&request)?;
    ctx.require(
        Permission::Deploy,
        &Scope::Environment(
            request.spec.project.clone(),
            request.spec.environment.clone(),
        ),
    )?;
    deploy::inspect_images(&ctx, &mut request, super::image_declarations::Pulls::None).await?;
    // A plan describes the deploy, whatever it must match.
    request.if_plan = None;
    request.if_revision = None;
    let state = ctx.read(Freshness::default()).await?;
    let mut prepared = deploy::prepare(&ctx, &state, &request, Default::default())?;
    prepared.request.is_draft = true;
    let verdict = admission::decide(&ctx, &state, prepared.request).await?;
    let now = ctx.store().env.clock.now();
    let response = PlanResponse {
        dropped: prepared.effects.dropped,
        kept_running: prepared.effects.kept_running,
        hazards: verdict.hazards,
        ..build_plan(
            &prepared.state,
            &prepared.spec,
            request.source.as_deref(),
            now,
        )?
    };
    ctx.json(state.index, &response)
}

/// Checks that a deploy still matches the plan with this digest, and that the plan was complete.
pub(crate) fn check_planned(planned: &PlanResponse, digest: &str) -> Result<(), ApiError> {
    if planned.digest != digest {
        return Err(ApiError::conflict(
            "the plan is out of date: the deploy would now make different changes",
        )
        .hint("create a new plan"));
    }
    if planned.truncated {
        return Err(ApiError::conflict(
            "the plan was too large to simulate completely, so it cannot be enforced",
        )
        .hint("deploy without a plan"));
    }
    Ok(())
}

/// Simulates a deploy on `state`.
pub(crate) fn build_plan(
    state: &State,
    spec: &ProjectSpec,
    source: Option<&str>,
    now: Timestamp,
) -> Result<PlanResponse, ApiError> {
    let source: Option<Arc<str>> = source.map(Into::into);
    let key = |workload: &Name| WorkloadKey {
        project: spec.project.clone(),
        environment: spec.environment.clone(),
        workload: workload.clone(),
    };
    let items = spec
        .workloads
        .iter()
        .enumerate()
        .map(|(n, (workload, spec))| DeployItem {
            key: key(workload),
            spec: Arc::new(spec.clone()),
            source: source.clone(),
            file: None,
            // Placeholder id, used only within the simulation.
            deployment: DeploymentId(uuid::Uuid::from_u128(n as u128)),
            provenance: Default::default(),
        });
    let merged = with_overrides(state, spec)?;
    // The simulation may place thousands of replicas, one at a time.
    let plan = run_blocking(|| plan_deploy(state, items.collect(), now))?;
    let reports = plan.workloads.iter().filter_map(|planned| {
        let key = &planned.key;
        let workload = state.workload(key)?;
        let mut after = state.merged_release(key, spec.workloads.get(&key.workload)?)?;
        after.spec = state.with_declarations(key, after.spec);
        after.spec = optimus_core::build_variables::planned(state, key, after.spec);
        after.secrets = state.secret_versions(key, &after.spec);
        let mut report = settings::report(
            state.release(key, workload.release)?,
            &after,
            Some(workload.replicas),
        );
        if let Some(pending) = state.edit_base(key).filter(|base| base.held) {
            settings::add_replaced(&mut report, pending, &after);
        }
        settings::add_planned_ties(&mut report, state, key, &after.spec);
        if matches!(planned.action, PlannedAction::Unchanged) {
            report.changes.clear();
        }
        Some((key.workload.clone(), report))
    });
    Ok(PlanResponse {
        reports: reports.collect(),
        ..describe(state, &plan, spec, &merged)?
    })
}

/// Converts the simulated deploy of `spec`, which runs as `merged`, to a response without reports.
pub(super) fn describe(
    state: &State,
    plan: &DeployPlan,
    spec: &ProjectSpec,
    merged: &ProjectSpec,
) -> Result<PlanResponse, ApiError> {
    let mut workloads: Vec<PlannedWorkload> = plan
        .workloads
        .iter()
        .map(|planned| to_api(state, planned, &merged.workloads))
        .collect();
    let digest = blake3::hash(&to_json(&(
        without_deadlines(&workloads),
        plan.truncated,
        spec,
    ))?)
    .to_hex()
    .to_string();
    for planned in &mut workloads {
        planned.moves.truncate(LISTED_MOVES_MAX); // the digest covers all moves
        let spec = merged.workloads.get(&planned.key.workload);
        planned.unmet_need = spec.and_then(|spec| view::planned_need(state, &planned.key, spec));
        planned.downloads = spec.map_or(vec![], |spec| view::planned_downloads(state, spec));
    }
    let public = plan.workloads.iter().filter_map(|planned| {
        Some(view::public_addresses(
            state,
            &planned.key,
            merged.workloads.get(&planned.key.workload)?,
        ))
    });
    Ok(PlanResponse {
        public: public.flatten().collect(),
        index: plan.index,
        digest,
        truncated: plan.truncated,
        workloads,
        dropped: vec![],
        kept_running: vec![],
        hazards: vec![],
        reports: BTreeMap::new(),
        spec: spec.clone(),
    })
}

/// Clears approval deadlines, which count from the start of the deployment, so that the digest does not depend on the
/// time of planning.
fn without_deadlines(workloads: &[PlannedWorkload]) -> Vec<PlannedWorkload> {
    let mut workloads = workloads.to_vec();
    for waits in workloads
        .iter_mut()
        .filter_map(|planned| planned.waits.as_mut())
    {
        if matches!(waits.detail, Reason::AwaitingApproval { .. }) {
            *waits = ReasonView::from(&Reason::AwaitingApproval {
                host_owners: vec![],
                until: Timestamp(0),
            });
        }
    }
    workloads
}

fn to_api(
    state: &State,
    planned: &WorkloadDryRun,
    specs: &BTreeMap<Name, WorkloadSpec>,
) -> PlannedWorkload {
    let WorkloadDryRun {
        key,
        action,
        release,
        moves,
        waits,
        unplaced,
    } = planned;
    let existing = state.workload(key);
    let strategy = specs
        .get(&key.workload)
        .map(|spec| spec.update.strategy.as_str())
        .unwrap_or_default();
    let mut changes = Vec::new();
    if let (Some(workload), Some(wanted)) = (existing, specs.get(&key.workload))
        && let Some(release) = state.release(key, workload.release)
    {
        // The replica count may have been scaled since the release. A file without `replicas` keeps it.
        let old = WorkloadSpec {
            replicas: Some(workload.replicas),
            ..(*release.spec).clone()
        };
        let new = WorkloadSpec {
            replicas: wanted.replicas.or(old.replicas),
            ..wanted.clone()
        };
        changes = differences(&old, &new);
    }
    let previous_replicas = existing.map_or(0, |w| w.replicas);
    let listed = moves.iter().map(|m| PlannedMove {
        replica: match m.kind {
            PlannedChangeKind::ReleaseCommand => format!("{}-release", key.workload),
            _ => format!("{}-{}", key.workload, m.slot),
        },
        action: match m.kind {
            PlannedChangeKind::Place => "place",
            PlannedChangeKind::Stop(_) => "stop",
            PlannedChangeKind::Adopt => "in_place",
            PlannedChangeKind::ReleaseCommand => "release_command",
        }
        .into(),
        release: m.release,
        node: m.node,
        node_name: state.nodes.get(&m.node).map(|n| n.facts.name.clone()),
        reason: match &m.kind {
            PlannedChangeKind::Stop(reason) => Some(reason.to_string()),
            PlannedChangeKind::Place if existing.is_none() => Some("new workload".into()),
            PlannedChangeKind::Place if m.slot >= previous_replicas => Some("scaling up".into()),
            PlannedChangeKind::Place => existing
                .filter(|w| w.release != m.release)
                .map(|w| format!("replaces release {}", w.release)),
            PlannedChangeKind::Adopt => Some("no restart needed".into()),
            PlannedChangeKind::ReleaseCommand => Some("before the first replica starts".into()),
        },
    });
    let count = |wanted: fn(&PlannedChangeKind) -> bool| {
        moves.iter().filter(|m| wanted(&m.kind)).count() as u32
    };
    PlannedWorkload {
        key: key.clone(),
        action: match action {
            PlannedAction::Create => "create",
            PlannedAction::Update => "update",
            PlannedAction::InPlace => "in_place",
            PlannedAction::Unchanged => "unchanged",
        }
        .into(),
        release: *release,
        revision: existing.map(|w| w.revision),
        strategy: strategy.into(),
        replica_range: specs
            .get(&key.workload)
            .and_then(|spec| spec.autoscale.as_ref())
            .map(|policy| format!("{}..{}", policy.min, policy.max)),
        changes,
        placed: count(|change| matches!(change, PlannedChangeKind::Place)),
        stopped: count(|change| matches!(change, PlannedChangeKind::Stop(_))),
        in_place: count(|change| matches!(change, PlannedChangeKind::Adopt)),
        moves: listed.collect(),
        waits: waits.as_ref().map(ReasonView::from),
        unplaced: unplaced
            .iter()
            .map(|(slot, reason)| format!("{}-{slot}: {reason}", key.workload))
            .collect(),
        unmet_need: None, // set later, because the digest must not cover it
        downloads: vec![],
    }
}

/// Returns the leaf fields in which two values differ, as dotted paths; at most 200.
pub(crate) fn differences(from: &impl Serialize, to: &impl Serialize) -> Vec<SpecChange> {
    let mut changes = Vec::new();
    let json = |value: Result<Value, _>| value.unwrap_or(Value::Null);
    collect_differences(
        "",
        &json(serde_json::to_value(from)),
        &json(serde_json::to_value(to)),
        &mut changes,
    );
    // Of a recorded image, only a change of the ID means something to a user.
    changes.retain(|change| {
        let recorded = change.field.split_once("container.resolved");
        recorded.is_none_or(|(_, field)| field == ".id")
    });
    changes.truncate(LISTED_CHANGES_MAX);
    changes
}

fn collect_differences(field: &str, from: &Value, to: &Value, changes: &mut Vec<SpecChange>) {
    if let (Value::Object(from), Value::Object(to)) = (from, to) {
        let mut names: Vec<&String> = from
            .keys()
            .chain(to.keys().filter(|name| !from.contains_key(*name)))
            .collect();
        names.sort();
        for name in names {
            let path = if field.is_empty() {
                name.clone()
            } else {
                format!("{field}.{name}")
            };
            collect_differences(
                &path,
                from.get(name).unwrap_or(&Value::Null),
                to.get(name).unwrap_or(&Value::Null),
                changes,
            );
        }
    } else if from != to {
        let text = |value: &Value| (!value.is_null()).then(|| value.to_string());
        changes.push(SpecChange {
            field: field.to_owned(),
            from: text(from),
            to: text(to),
        });
    }
}
