//! Resolves the run that a command names.

use std::fmt;
use std::str::FromStr;

use optimus_api_types::pipelines::{PipelineRun, PipelineStatus};
use optimus_common::Name;

use crate::client::Session;
use crate::commands::repo::select_project;
use crate::ui::error::{Exit, Failure};

/// A run on the command line: `12` or `shop/12`.
#[derive(Debug, Clone)]
pub(super) struct RunArg {
    project: Option<Name>,
    number: u64,
}

impl FromStr for RunArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (project, number) = text
            .split_once('/')
            .map_or((None, text), |(project, number)| (Some(project), number));
        Ok(RunArg {
            project: project
                .map(Name::new)
                .transpose()
                .map_err(|error| format!("invalid project name: {error}"))?,
            number: number
                .parse()
                .map_err(|_| "expected a run number, such as 12 or shop/12")?,
        })
    }
}

impl RunArg {
    pub async fn resolve(&self, session: &Session) -> Result<RunId, Failure> {
        let project = match (&self.project, &session.scope.project) {
            (Some(named), Some(flag)) if named != flag => {
                return Err(Failure::usage(format!(
                    "run {named}/{} conflicts with --project {flag}",
                    self.number
                )));
            }
            (Some(named), _) => named.clone(),
            (None, _) => select_project(session).await?,
        };
        Ok(RunId {
            project,
            number: self.number,
        })
    }
}

/// Identifies a run. It is displayed in the form that commands accept.
pub(super) struct RunId {
    project: Name,
    number: u64,
}

impl RunId {
    pub fn of(run: &PipelineRun) -> Self {
        RunId {
            project: run.project.clone(),
            number: run.number,
        }
    }

    pub fn path(&self) -> String {
        format!(
            "/v1/projects/{}/pipeline-runs/{}",
            self.project, self.number
        )
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.number)
    }
}

/// Fetches the named run, or else the project's latest run that was not skipped.
pub(super) async fn fetch_run(
    session: &Session,
    named: Option<&RunArg>,
) -> Result<PipelineRun, Failure> {
    if let Some(named) = named {
        let id = named.resolve(session).await?;
        return Ok(session
            .client
            .get(&id.path(), &[], &format!("cannot read pipeline run {id}"))
            .await?
            .value);
    }
    let project = select_project(session).await?;
    let query = [("project", project.to_string())];
    let runs = session
        .client
        .list::<PipelineRun>("/v1/pipeline-runs", &query, "cannot list the pipeline runs")
        .await?
        .items;
    runs.into_iter()
        .min_by_key(|run| run.status == PipelineStatus::Skipped)
        .ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format!("project {project} has no pipeline runs"),
            )
            .hint(format!("optimus pipelines run -p {project}"))
        })
}
