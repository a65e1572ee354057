//! Reads the deployed workloads of a project, so that its detected processes keep their service names.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::spec::{DEFAULT_ENVIRONMENT, ProjectSpec, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};
use optimus_detect::{DeployedWorkloads, Detected};
use serde::Deserialize;

use super::{Session, first_deploy, needs};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::change_report::warn;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;
use crate::ui::remote_text::plain_text;

/// Time that `optimus init`, which also works offline, waits for the cluster.
pub const INIT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct Listed {
    #[serde(flatten)]
    key: WorkloadKey,
    spec: Arc<WorkloadSpec>,
}

/// Returns the workloads of the project that the caller may view.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn deployed(session: &Session, project: &Name) -> Result<DeployedWorkloads, Failure> {
    let query = [
        ("project", project.to_string()),
        ("fields", "project,environment,workload,spec".to_owned()),
    ];
    let headline = "cannot list the project's services";
    match session
        .client
        .list::<Listed>("/v1/workloads", &query, headline)
        .await
    {
        Ok(page) => Ok(page
            .items
            .into_iter()
            .map(|item| (item.key, item.spec))
            .collect()),
        Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => {
            Ok(DeployedWorkloads::new())
        }
        Err(failure) => Err(failure),
    }
}

/// Gives the processes their deployed names and databases, and new databases a version that can run, if a cluster is
/// configured.
pub async fn keep_in_init(
    global: &GlobalArgs,
    terminal: Terminal,
    application: &Name,
    detected: &mut Detected,
) {
    let Ok(session) = Session::open(global, &ScopeArgs::default(), terminal) else {
        return;
    };
    let environment =
        Name::new(DEFAULT_ENVIRONMENT).expect("the default environment is a valid name");
    let project = ProjectSpec {
        project: application.clone(),
        environment: environment.clone(),
        workloads: Default::default(),
    };
    let read = Box::pin(async {
        let set = first_deploy::set_variables(&session, &project, detected).await?;
        let workloads = deployed(&session, application).await?;
        for need in needs::fit_proposals(&session, detected).await {
            let text = format!("{}; {}", need.message, need.hint);
            warn(&terminal, &plain_text(&text));
        }
        Ok::<_, Failure>((workloads, set))
    });
    let answer = tokio::time::timeout(INIT_TIMEOUT, read).await;
    match answer {
        Ok(Ok((workloads, set))) => {
            // A syntax error is among the notes that `init` prints.
            let _ = detected.adapt(application, &environment, &workloads, &set);
            detected.app.is_labelled = false;
            // The file of a deployed application keeps its labels, so that deploying it changes no database.
            detected.first_deploy.is_labelled = !detected.first_deploy.is_first;
        }
        _ => terminal.note("note: the cluster did not answer; if this project is deployed, check that the file has its service names"),
    }
}
