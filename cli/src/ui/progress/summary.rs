//! The summary that ends a deploy: one line for each workload, whatever its outcome.

use optimus_api_types::v1::{Deployment, DeploymentPhase};
use optimus_common::WorkloadKey;

use super::headline;
use crate::ui::output::{Paint, format_elapsed, now, pluralize};

/// One of the styles of [`Paint`].
type Style = fn(Paint, &str) -> String;

/// Returns the lines of the summary, ordered by workload.
pub fn summary_lines(
    deployments: &[Deployment],
    unchanged: &[WorkloadKey],
    unhealthy: &[WorkloadKey],
    paint: Paint,
) -> Vec<String> {
    let mut rows: Vec<(&WorkloadKey, (&str, Style), String)> = deployments
        .iter()
        .map(|deployment| match rolled_back_by(deployments, deployment) {
            Some(cause) => (
                &deployment.key,
                (DeploymentPhase::RolledBack.as_str(), Paint::bad as Style),
                format!(
                    "{} release {}: rolled back with {}",
                    deployment.key, deployment.release, cause.workload
                ),
            ),
            None => (&deployment.key, outcome(deployment), describe(deployment)),
        })
        .collect();
    rows.extend(unchanged.iter().map(|key| {
        (
            key,
            ("unchanged", Paint::dim as Style),
            format!("{key}: already up to date"),
        )
    }));
    for (_, label, _) in rows.iter_mut().filter(|(key, ..)| unhealthy.contains(key)) {
        *label = ("unhealthy", Paint::bad as Style);
    }
    rows.sort_by_key(|(key, ..)| *key);
    let width = rows
        .iter()
        .map(|(_, (label, _), _)| label.len())
        .max()
        .unwrap_or(0);
    rows.into_iter()
        .map(|(_, (label, style), text)| {
            format!("{} {text}", style(paint, &format!("{label:<width$}")))
        })
        .collect()
}

/// Returns the workload whose failure has undone a deployment that was last seen to have succeeded.
fn rolled_back_by<'a>(deployments: &'a [Deployment], done: &Deployment) -> Option<&'a WorkloadKey> {
    let names_it = |row: &&Deployment| {
        (&row.key.project, &row.key.environment) == (&done.key.project, &done.key.environment)
            && (row.also_rolled_back.iter()).any(|name| name == done.key.workload.as_str())
    };
    let cause = deployments.iter().find(names_it)?;
    (done.phase == DeploymentPhase::Succeeded).then_some(&cause.key)
}

fn outcome(deployment: &Deployment) -> (&'static str, Style) {
    match deployment.phase {
        DeploymentPhase::Succeeded => ("deployed", Paint::good),
        DeploymentPhase::Failed | DeploymentPhase::RolledBack | DeploymentPhase::RollingBack => {
            (deployment.phase.as_str(), Paint::bad)
        }
        DeploymentPhase::Superseded | DeploymentPhase::Cancelled => {
            (deployment.phase.as_str(), Paint::dim)
        }
        _ if deployment.is_settled() => ("waiting", Paint::busy),
        _ => ("in progress", Paint::busy),
    }
}

fn describe(deployment: &Deployment) -> String {
    let Deployment {
        key,
        release,
        phase,
        ready,
        desired: wanted,
        from_release,
        ..
    } = deployment;
    if phase.is_forward() {
        return headline(deployment);
    }
    if *phase == DeploymentPhase::Succeeded {
        let time = format_elapsed(
            deployment
                .ended_at
                .unwrap_or_else(now)
                .since(deployment.created_at),
        );
        // A job has no replicas to count.
        let replicas = if *wanted == 0 {
            String::new()
        } else {
            format!(
                ": {} ready",
                pluralize((*ready).into(), "replica", "replicas")
            )
        };
        return format!("{key} release {release}{replicas} in {time}");
    }
    // The error above the summary has the reason.
    let restored = from_release
        .filter(|_| *phase == DeploymentPhase::RolledBack)
        .map(|from| match wanted {
            0 => format!("; release {from} was restored, and a run that took place is not undone"),
            _ => format!("; release {from} was restored"),
        });
    format!("{key} release {release}{}", restored.unwrap_or_default())
}
