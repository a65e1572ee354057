//! Reports the workloads that were dropped from a project file, and removes them for `optimus deploy --prune`.

use std::time::Duration;

use optimus_api_types::v1::{
    ActionResponse, DeployRequest, DeployResponse, Deployment, DeploymentPhase, HazardName,
    Workload, WorkloadSettings,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Name, WorkloadKey};

use crate::client::{Session, target};
use crate::commands::overrides::change::settings_path;
use crate::ui::change_report;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

/// Interval between checks of the deployments that a dropped workload must stop for.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// A dropped workload that holds a volume or a fixed port that the deploy needs, as after a rename.
struct Blocker {
    key: WorkloadKey,
    /// The deployments that need it to stop, in their last known state.
    successors: Vec<Deployment>,
    is_stopped: bool,
}

fn names(keys: &[WorkloadKey]) -> String {
    keys.iter()
        .map(WorkloadKey::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Says what becomes of the dropped workloads that are not removed. Those in `kept` keep running.
pub fn announce(terminal: &Terminal, dropped: &[WorkloadKey], kept: &[Name]) {
    let (running, stopped): (Vec<_>, Vec<_>) =
        (dropped.iter().cloned()).partition(|key| kept.contains(&key.workload));
    if !stopped.is_empty() {
        terminal.note(&format!(
            "no longer in the project file, and stopped after a successful deploy: {}",
            names(&stopped)
        ));
    }
    if !running.is_empty() {
        let text = format!(
            "no longer in the project file, but kept running as a database or because it is in use: {}",
            names(&running)
        );
        change_report::warn(terminal, &text);
    }
    if !dropped.is_empty() {
        terminal.note(
            "  hint: `optimus deploy --prune` removes dropped workloads and keeps their volumes",
        );
    }
}

/// Explains what a rename loses, if the deploy of a Compose file both drops and adds a service.
pub fn note_rename(terminal: &Terminal, request: &DeployRequest, response: &DeployResponse) {
    let adds_service = response.deployments.iter().any(|row| row.release == 1);
    if request.volume_sources.is_some() && adds_service && !response.dropped.is_empty() {
        terminal.note(&format!(
            "note: a renamed service keeps only named volumes; any anonymous or image volumes of {} are kept, but not reused",
            names(&response.dropped)
        ));
    }
}

/// Prints the overrides that a removal would delete. They exist nowhere else, and a renamed workload does not get them.
pub async fn show_overrides(session: &Session, dropped: &[WorkloadKey]) -> Result<(), Failure> {
    for key in dropped {
        let headline = format!("cannot read the overrides of {key}");
        let settings = match session
            .client
            .get::<WorkloadSettings>(&settings_path(key), &[], &headline)
            .await
        {
            Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => continue,
            response => response?.value,
        };
        if settings.overrides.is_empty() {
            continue;
        }
        let warning = format!(
            "removing {key} deletes these overrides; after a rename, add them to the project file:"
        );
        change_report::warn(&session.terminal, &warning);
        for line in settings.overrides_toml.lines() {
            session
                .terminal
                .note(&format!("  {}", escape_control(line)));
        }
    }
    Ok(())
}

/// Asks the user to confirm the removal of the workloads that the deploy would drop.
pub fn confirm(terminal: &Terminal, dropped: &[WorkloadKey], yes: bool) -> Result<(), Failure> {
    if dropped.is_empty() {
        return Ok(());
    }
    let warning = format!(
        "After the deploy succeeds, this will remove {}, with all releases. Volumes are kept. A workload whose volume or port is taken over will stop first.",
        names(dropped)
    );
    confirm_required(terminal, yes, &warning)
}

/// Runs `follow`, and meanwhile stops each `confirmed` workload that is in the way of a deployment. The workload keeps
/// running while that deployment waits for an approval or a build.
pub async fn stop_blockers_during(
    session: &Session,
    request: &DeployRequest,
    response: &DeployResponse,
    confirmed: &[WorkloadKey],
    follow: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut blockers = find_blockers(session, request, response, confirmed).await?;
    for blocker in &mut blockers {
        blocker.stop_if_due(session).await?;
    }
    let outcome = tokio::select! {
        outcome = follow => outcome,
        Err(failure) = stop_when_due(session, &mut blockers) => Err(failure),
    };
    // A dropped workload may be the cause of the failure.
    if outcome.is_err() && confirmed.is_empty() {
        announce(&session.terminal, &response.dropped, &response.kept_running);
    }
    let has_failed = outcome
        .as_ref()
        .is_err_and(|failure| failure.exit == Exit::DeploymentFailed);
    for Blocker {
        key, is_stopped, ..
    } in blockers
    {
        match (is_stopped, has_failed) {
            (true, true) => session.terminal.note(&format!(
                "{key} stays stopped\n  hint: to return to it, stop the workload that replaces it, then run `optimus restart {key}`"
            )),
            (false, false) => session.terminal.note(&format!(
                "{key} keeps running, and the deployment that needs its volume or port will wait for it\n  hint: once that deployment has started, run `optimus deploy --prune` again or `optimus stop {key}`"
            )),
            _ => {}
        }
    }
    outcome
}

async fn find_blockers(
    session: &Session,
    request: &DeployRequest,
    response: &DeployResponse,
    confirmed: &[WorkloadKey],
) -> Result<Vec<Blocker>, Failure> {
    let has_claims = |spec: &WorkloadSpec| {
        !spec.placement.volumes.is_empty() || spec.ports.iter().any(|port| port.fixed.is_some())
    };
    let mut blockers = Vec::new();
    if confirmed.is_empty() || !request.spec.workloads.values().any(has_claims) {
        return Ok(blockers);
    }
    let headline = "cannot check the deployment";
    let mut deployments = response.deployments.clone();
    for key in &response.unchanged {
        let workload = session
            .client
            .get::<Workload>(&target::path(key), &[], headline)
            .await?
            .value;
        deployments.extend(workload.deployment.filter(|row| row.phase.is_forward()));
    }
    for key in confirmed {
        let path = target::path(key);
        let old = match session.client.get::<Workload>(&path, &[], headline).await {
            Err(failure) if failure.exit == Exit::NotFound => continue,
            found => found?.value.spec,
        };
        let mut successors = deployments.clone();
        successors.retain(|row| {
            let new = request.spec.workloads.get(&row.key.workload);
            new.is_some_and(|new| blocks(&old, new))
        });
        if !successors.is_empty() {
            blockers.push(Blocker {
                key: key.clone(),
                successors,
                is_stopped: false,
            });
        }
    }
    Ok(blockers)
}

fn blocks(old: &WorkloadSpec, new: &WorkloadSpec) -> bool {
    let holds_volume = old.placement.volumes.iter().any(|name| {
        let both_share = old.placement.shared.contains(name) && new.placement.shared.contains(name);
        new.placement.volumes.contains(name) && !both_share
    });
    let mut ports = old.ports.iter().filter(|port| port.fixed.is_some());
    holds_volume || ports.any(|port| new.ports.iter().any(|other| other.fixed == port.fixed))
}

async fn stop_when_due(session: &Session, blockers: &mut [Blocker]) -> Result<(), Failure> {
    while blockers.iter().any(|blocker| !blocker.is_stopped) {
        tokio::time::sleep(POLL_INTERVAL).await;
        for blocker in &mut *blockers {
            if !blocker.is_stopped {
                blocker.refresh(session).await;
                blocker.stop_if_due(session).await?;
            }
        }
    }
    Ok(())
}

impl Blocker {
    async fn refresh(&mut self, session: &Session) {
        for row in &mut self.successors {
            let path = format!("/v1/deployments/{}", row.id);
            let headline = "cannot check the deployment";
            // Following the same deployment reports an error that lasts.
            if let Ok(response) = session.client.get::<Deployment>(&path, &[], headline).await {
                *row = response.value;
            }
        }
    }

    async fn stop_if_due(&mut self, session: &Session) -> Result<(), Failure> {
        let has_started = |row: &Deployment| match row.phase {
            DeploymentPhase::Held | DeploymentPhase::Building => false,
            phase => phase.is_forward() || phase == DeploymentPhase::Succeeded,
        };
        if !self.successors.iter().all(has_started) {
            return Ok(());
        }
        let key = &self.key;
        let path = format!("{}:stop", target::path(key));
        // The deploy that drops the workload has been admitted with its files.
        let body = serde_json::json!({"accept": [HazardName::LostFiles]});
        session
            .client
            .post::<ActionResponse>(&path, &body, &format!("cannot stop {key}"))
            .await?;
        session.terminal.note(&format!(
            "stopping {key}, whose volume or port another workload takes over"
        ));
        self.is_stopped = true;
        Ok(())
    }
}

/// Removes the `confirmed` workloads that `response` still reports as dropped, unless a deployment is incomplete.
pub async fn remove(
    session: &Session,
    response: &DeployResponse,
    confirmed: &[WorkloadKey],
) -> Result<(), Failure> {
    let (removed, kept): (Vec<WorkloadKey>, Vec<WorkloadKey>) = response
        .dropped
        .iter()
        .cloned()
        .partition(|key| confirmed.contains(key));
    announce(&session.terminal, &kept, &response.kept_running);
    if removed.is_empty() {
        return Ok(());
    }
    if let Some(key) = first_incomplete(session, response).await? {
        session.terminal.note(&format!(
            "not removing {}: the deployment of {key} is not complete",
            names(&removed)
        ));
        session
            .terminal
            .note("  hint: run `optimus deploy --prune` again when it is");
        return Ok(());
    }
    for key in removed {
        match session
            .client
            .delete::<ActionResponse>(&target::path(&key), &format!("cannot remove {key}"))
            .await
        {
            Err(failure) if failure.exit != Exit::NotFound => return Err(failure),
            _ => session.terminal.note(&format!(
                "removed {key}, which is no longer in the project file"
            )),
        }
    }
    Ok(())
}

/// Returns a workload of the deploy that still waits, for example for promotion or approval, or that was rolled back.
async fn first_incomplete(
    session: &Session,
    response: &DeployResponse,
) -> Result<Option<WorkloadKey>, Failure> {
    for key in response
        .deployments
        .iter()
        .map(|deployment| &deployment.key)
        .chain(&response.unchanged)
    {
        let workload = session
            .client
            .get::<Workload>(&target::path(key), &[], "cannot check the deployment")
            .await?
            .value;
        let is_complete = |phase: DeploymentPhase| match response.unchanged.contains(key) {
            true => phase.is_final(),
            false => phase == DeploymentPhase::Succeeded,
        };
        if workload
            .deployment
            .is_some_and(|deployment| !is_complete(deployment.phase))
        {
            return Ok(Some(key.clone()));
        }
    }
    Ok(None)
}
