//! `optimus deploy --dry-run`: shows the changes that a deploy would make.

use std::collections::BTreeMap;

use optimus_api_types::environments::Environment;
use optimus_api_types::v1::{
    DeployRequest, DeployResponse, PlanResponse, PlannedWorkload, Workload,
};
use optimus_common::spec::{ProjectSpec, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};
use serde_json::Value;

use crate::client::change::Change;
use crate::client::{Session, deploy_check, target};
use crate::commands::prune;
use crate::ui::error::{Exit, Failure};
use crate::ui::{change_report, hazards};

/// Maximum number of differences per workload that `--dry-run` lists.
const DIFFERENCES_MAX: usize = 30;

/// Asks the server what a deploy would do. It runs the same checks as for a real one, on a copy of its state.
pub(super) async fn request(
    session: &Session,
    request: &DeployRequest,
) -> Result<DeployResponse, Failure> {
    let query = [("dry_run", "true".to_owned())];
    let change = Change::post(super::deploy::PATH, "cannot preview the deploy").query(&query);
    Ok(change.send(session, request).await?.value)
}

/// Prints what the server would do, and the fields in which the file differs from the deployed spec.
pub(super) async fn dry_run(
    session: &Session,
    request: &DeployRequest,
    prunes: bool,
) -> Result<(), Failure> {
    let headline = "cannot preview the deploy";
    let response = self::request(session, request).await?;
    hazards::announce(&session.terminal, &response.hazards);
    // The preview is useful without the plan, so a failed request is ignored.
    let planned = session
        .client
        .post_query::<PlanResponse>("/v1/plan", &[], request, "cannot plan the deploy")
        .await;
    let (planned, reports, public) = planned
        .map(|plan| (plan.value.workloads, plan.value.reports, plan.value.public))
        .unwrap_or_else(|_| (vec![], response.reports.clone(), vec![]));
    warn_of_obstacles(session, &planned);
    prune::note_rename(&session.terminal, request, &response);
    let mut plan = Vec::new();
    let ProjectSpec {
        project,
        environment,
        mut workloads,
    } = request.spec.clone();
    apply_environment_defaults(session, request, &mut workloads).await?;
    for (workload, wanted) in &workloads {
        let key = WorkloadKey {
            project: project.clone(),
            environment: environment.clone(),
            workload: workload.clone(),
        };
        let deployed = match session
            .client
            .get::<Workload>(&target::path(&key), &[], headline)
            .await
        {
            Ok(response) => Some(response.value),
            Err(failure) if failure.exit == Exit::NotFound => None,
            Err(failure) => return Err(failure),
        };
        let json = |value| {
            serde_json::to_value(value)
                .map_err(|error| Failure::new(Exit::Failed, headline).because(error.to_string()))
        };
        let mut changes = Vec::new();
        if reports
            .get(workload)
            .is_some_and(|report| !report.overrides.is_empty())
        {
            // Only the server knows the spec that results from the file and the overrides.
            let parse = |text: &Option<String>| {
                text.as_deref()
                    .and_then(|text| text.parse::<Value>().ok())
                    .unwrap_or_default()
            };
            let merged = planned
                .iter()
                .filter(|planned| planned.key == key)
                .flat_map(|planned| &planned.changes);
            changes.extend(
                merged.map(|change| (change.field.clone(), parse(&change.from), parse(&change.to))),
            );
        } else if let Some(deployed) = &deployed {
            let mut wanted = wanted.clone();
            let mut spec = (*deployed.spec).clone();
            // The workload may have been scaled since. A file without `copies` keeps the current count.
            spec.replicas = Some(deployed.replicas_desired);
            wanted.replicas = wanted.replicas.or(spec.replicas);
            spec.set_recorded_image(None);
            diff_json("", &json(&spec)?, &json(&wanted)?, &mut changes);
        }
        let verdict = match deployed {
            None => "new",
            Some(_) if response.unchanged.contains(&key) => "unchanged",
            Some(_) => "changed",
        };
        plan.push((key, verdict, changes));
    }
    if session.terminal.json {
        let items: Vec<Value> = plan
            .iter()
            .map(|(key, verdict, changes)| {
                let changes: Vec<Value> =
                    changes.iter().map(|(field, from, to)| serde_json::json!({"field": field, "from": from, "to": to})).collect();
                serde_json::json!({"workload": key.to_string(), "verdict": verdict, "changes": changes})
            })
            .collect();
        session.terminal.json_document(
            &serde_json::json!({ "items": items, "dropped": response.dropped, "reports": reports, "hazards": response.hazards }),
        )?;
        return Ok(());
    }
    let paint = session.terminal.stdout_paint();
    for (key, verdict, changes) in &plan {
        session
            .terminal
            .line(&format!("{} {key}", paint.bold(verdict)))?;
        if let Some(report) = reports.get(&key.workload) {
            change_report::print(&session.terminal, report)?;
            continue;
        }
        for (field, from, to) in changes.iter().take(DIFFERENCES_MAX) {
            session.terminal.line(&format!(
                "  {field}: {} -> {}",
                paint.bad(&format_value(from)),
                paint.good(&format_value(to))
            ))?;
        }
        if changes.len() > DIFFERENCES_MAX {
            session
                .terminal
                .line(&format!("  and {} more", changes.len() - DIFFERENCES_MAX))?;
        }
    }
    super::plan::print_public(&public, &session.terminal)?;
    if prunes {
        prune::show_overrides(session, &response.dropped).await?;
        for key in &response.dropped {
            session.terminal.line(&format!(
                "{} {key} (volumes are kept)",
                paint.bold("remove")
            ))?;
        }
    } else {
        prune::announce(&session.terminal, &response.dropped, &response.kept_running);
    }
    session.terminal.note("dry run: nothing was deployed");
    Ok(())
}

/// Warns of replicas that would not fit.
fn warn_of_obstacles(session: &Session, planned: &[PlannedWorkload]) {
    for workload in planned {
        let blocker = workload
            .waits
            .as_ref()
            .filter(|reason| !reason.detail.is_benign());
        let need = workload.unmet_need.as_ref();
        let need = need.map(|need| format!("{}; {}", need.message, need.hint));
        if let Some(obstacle) = need
            .as_ref()
            .or(workload.unplaced.first())
            .or(blocker.map(|reason| &reason.message))
        {
            deploy_check::warn(session, &workload.key, obstacle);
        }
    }
}

/// Fills in the fields that the workloads inherit from their environment, if it exists and has defaults.
async fn apply_environment_defaults(
    session: &Session,
    request: &DeployRequest,
    workloads: &mut BTreeMap<Name, WorkloadSpec>,
) -> Result<(), Failure> {
    if request.unsaid.values().any(|left| left.secrets) {
        // Only the server knows which secrets exist and which of them apply.
        let plan = session
            .client
            .post::<PlanResponse>("/v1/plan", request, "cannot plan the deploy")
            .await?
            .value;
        *workloads = plan.spec.workloads;
        return Ok(());
    }
    let path = format!(
        "/v1/projects/{}/envs/{}",
        request.spec.project, request.spec.environment
    );
    let rules = match session
        .client
        .get::<Environment>(&path, &[], "cannot read the environment")
        .await
    {
        Ok(response) => response.value.rules,
        Err(failure) if failure.exit == Exit::NotFound => return Ok(()),
        Err(failure) => return Err(failure),
    };
    for (name, inherited) in &request.unsaid {
        workloads
            .get_mut(name)
            .into_iter()
            .for_each(|spec| rules.apply_defaults(spec, *inherited));
    }
    Ok(())
}

/// Collects the leaf values that differ, with their dotted field paths.
fn diff_json(field: &str, from: &Value, to: &Value, found: &mut Vec<(String, Value, Value)>) {
    match (from, to) {
        (Value::Object(from), Value::Object(to)) => {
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
                diff_json(
                    &path,
                    from.get(name).unwrap_or(&Value::Null),
                    to.get(name).unwrap_or(&Value::Null),
                    found,
                );
            }
        }
        (from, to) if from == to => {}
        (from, to) => found.push((field.to_owned(), from.clone(), to.clone())),
    }
}

/// Formats a value on one line.
fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "unset".to_owned(),
        value => crate::ui::error::escape_control(&value.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn differences_are_named_by_their_field() {
        let mut found = Vec::new();
        let from = json!({"a": {"b": 1, "c": 2}, "gone": true, "same": [1]});
        let to = json!({"a": {"b": 1, "c": 3}, "new": "x", "same": [1]});
        diff_json("", &from, &to, &mut found);
        let lines: Vec<String> = found
            .iter()
            .map(|(field, from, to)| {
                format!("{field}: {} -> {}", format_value(from), format_value(to))
            })
            .collect();
        assert_eq!(
            lines,
            ["a.c: 2 -> 3", "gone: true -> unset", "new: unset -> \"x\""]
        );
    }
}
