//! The flags that select the scope of a rule or a silence.

use optimus_api_types::alerts::AlertScope;
use optimus_common::Name;

use crate::client::{Session, target};
use crate::project::Scope;
use crate::ui::error::Failure;

#[derive(Debug, clap::Args)]
pub struct AlertScopeArgs {
    /// Apply to all nodes and the control plane
    #[arg(long, conflicts_with_all = ["project", "environment", "workload"])]
    nodes: bool,
    /// Apply to one project
    #[arg(long, short = 'p', value_name = "PROJECT")]
    project: Option<Name>,
    /// Apply to one environment of the project
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    environment: Option<Name>,
    /// Apply to one workload, such as web or shop/prod/web
    #[arg(long, value_name = "WORKLOAD")]
    workload: Option<String>,
}

impl AlertScopeArgs {
    /// Returns the selected scope, or `None` if no flag was given.
    pub async fn resolve(&self, session: &Session) -> Result<Option<AlertScope>, Failure> {
        let Self {
            nodes,
            project,
            environment,
            workload,
        } = self;
        if let Some(workload) = workload {
            let within = Scope {
                project: project.clone(),
                environment: environment.clone(),
            };
            let found =
                target::resolve(&session.client, workload, &within, &session.defaults).await?;
            return Ok(Some(AlertScope::of_workload(&found.key)));
        }
        if environment.is_some() && project.is_none() {
            return Err(Failure::usage("--env needs --project"));
        }
        let scope = AlertScope {
            nodes: *nodes,
            project: project.clone(),
            environment: environment.clone(),
            workload: None,
        };
        Ok(Some(scope).filter(|scope| *scope != AlertScope::WORKLOADS))
    }
}
