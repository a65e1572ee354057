//! Selects the part of a project's log history that a command applies to.

use std::fmt;

use optimus_api_types::environments::Project;
use optimus_api_types::v1::LogPage;
use optimus_common::Name;
use serde::de::DeserializeOwned;

use super::Query;
use crate::client::target::{self, ResolvedTarget, TargetName};
use crate::client::{Client, Session};
use crate::project::Scope;
use crate::ui::error::{Exit, Failure};

/// Maximum number of projects that are searched for a removed workload, or named in an error.
const PROJECTS_MAX: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryScope {
    pub project: Name,
    pub environment: Option<Name>,
    pub workload: Option<Name>,
    pub replica: Option<Name>,
}

impl From<ResolvedTarget> for HistoryScope {
    fn from(ResolvedTarget { key, replica }: ResolvedTarget) -> Self {
        HistoryScope {
            project: key.project,
            environment: Some(key.environment),
            workload: Some(key.workload),
            replica,
        }
    }
}

impl fmt::Display for HistoryScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let project = &self.project;
        match (&self.environment, &self.workload) {
            (Some(environment), Some(workload)) => write!(f, "{project}/{environment}/{workload}"),
            (Some(environment), None) => write!(f, "{project}/{environment}"),
            (None, Some(workload)) => write!(f, "{workload} in project {project}"),
            (None, None) => write!(f, "project {project}"),
        }
    }
}

impl HistoryScope {
    pub fn whole(project: Name, environment: Option<Name>) -> Self {
        HistoryScope {
            project,
            environment,
            workload: None,
            replica: None,
        }
    }

    /// Resolves the name of a workload or replica, which may have been removed. Without a name, selects the project and
    /// environment in scope.
    pub async fn resolve(session: &Session, name: Option<&str>) -> Result<Self, Failure> {
        let Some(name) = name else {
            return Box::pin(Self::resolve_project(session)).await;
        };
        match Box::pin(target::resolve_to_read(
            &session.client,
            name,
            &session.scope,
            &session.defaults,
        ))
        .await
        {
            Err(failure) if failure.exit == Exit::NotFound => {
                Box::pin(Self::find_removed(session, name))
                    .await?
                    .ok_or(failure)
            }
            found => found.map(Self::from),
        }
    }

    /// Like [`HistoryScope::resolve`], for a command that cannot be limited to one replica.
    pub async fn resolve_workload(session: &Session, name: Option<&str>) -> Result<Self, Failure> {
        let scope = Self::resolve(session, name).await?;
        match &scope.replica {
            None => Ok(scope),
            Some(replica) => Err(Failure::usage(format!(
                "`{replica}` is a replica, not a workload"
            ))
            .hint(format!("name its workload, {scope}"))),
        }
    }

    async fn resolve_project(session: &Session) -> Result<Self, Failure> {
        let projects = list_projects(session).await?;
        let mut found = candidates(&projects, &session.scope, &session.defaults)
            .find(|found| !found.is_empty())
            .unwrap_or_default();
        let local = session.project_scope().project;
        if let Some(at) = found
            .iter()
            .position(|scope| local.as_ref() == Some(&scope.project))
        {
            return Ok(found.swap_remove(at));
        }
        if found.len() > 1 {
            let mut failure = Failure::usage("cannot search the logs of several projects at once")
                .hint("name a workload, or select a project with --project");
            let names = found.iter().take(PROJECTS_MAX);
            failure.detail = names.map(|scope| scope.project.to_string()).collect();
            return Err(failure);
        }
        found.pop().ok_or_else(|| {
            Failure::new(Exit::NotFound, "cannot search the logs")
                .because("there is no such project or environment")
                .hint("`optimus projects` lists the projects and their environments")
        })
    }

    /// Looks for the history of a workload that no longer exists, or of one of its replicas.
    async fn find_removed(session: &Session, text: &str) -> Result<Option<Self>, Failure> {
        let target = TargetName::parse(text)?;
        let Ok(projects) = list_projects(session).await else {
            return Ok(None);
        };
        let as_workload = (target.name.clone(), None);
        let as_replica = target
            .workload_of_replica()
            .map(|workload| (workload, Some(target.name.clone())));
        let scope = target.scope.or(&session.scope);
        for (workload, replica) in std::iter::once(as_workload).chain(as_replica) {
            for group in candidates(&projects, &scope, &session.defaults) {
                let mut found = Vec::new();
                for whole in group.into_iter().take(PROJECTS_MAX) {
                    let candidate = HistoryScope {
                        workload: Some(workload.clone()),
                        replica: replica.clone(),
                        ..whole
                    };
                    if candidate.has_history(&session.client).await? {
                        found.push(candidate);
                    }
                }
                if found.len() > 1 {
                    return Err(Failure::usage(format!("`{text}` is ambiguous"))
                        .because("several projects have logs of a removed workload of that name")
                        .hint("use the full name, or pass --project and --env"));
                }
                if !found.is_empty() {
                    return Ok(found.pop());
                }
            }
        }
        Ok(None)
    }

    async fn has_history(&self, client: &Client) -> Result<bool, Failure> {
        let query = vec![("limit", "0".to_owned()), ("source", "all".to_owned())];
        match self.get::<LogPage>(client, "logs", query).await {
            Ok(page) => Ok(page.coverage.history_from.is_some()),
            Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Reads the project's `logs`, `errors` or `requests` within this scope.
    pub async fn get<T: DeserializeOwned>(
        &self,
        client: &Client,
        resource: &str,
        mut query: Query,
    ) -> Result<T, Failure> {
        for (parameter, name) in [
            ("environment", &self.environment),
            ("workload", &self.workload),
            ("replica", &self.replica),
        ] {
            query.extend(name.as_ref().map(|name| (parameter, name.to_string())));
        }
        let path = format!("/v1/projects/{}/{resource}", self.project);
        let headline = format!("cannot read the {resource} of {self}");
        let response = Box::pin(client.get(&path, &query, &headline)).await;
        Ok(response?.value)
    }

    /// Returns the name that tells a workload from the others in this scope, unless there are no others.
    pub fn label(&self, environment: &Name, workload: &Name) -> Option<String> {
        match (&self.environment, &self.workload) {
            (Some(_), Some(_)) => None,
            (Some(_), None) => Some(workload.to_string()),
            (None, _) => Some(format!("{environment}/{workload}")),
        }
    }
}

async fn list_projects(session: &Session) -> Result<Vec<Project>, Failure> {
    let listed = session
        .client
        .list("/v1/projects", &[], "cannot list the projects");
    Ok(Box::pin(listed).await?.items)
}

/// Yields the projects that match `scope` as narrowed by the defaults, and then those that match `scope` alone.
fn candidates(
    projects: &[Project],
    scope: &Scope,
    defaults: &Scope,
) -> impl Iterator<Item = Vec<HistoryScope>> {
    let narrowed = scope
        .intersect(defaults)
        .filter(|narrowed| narrowed != scope);
    narrowed.into_iter().chain([scope.clone()]).map(|scope| {
        let is_named = |project: &&Project| {
            scope
                .project
                .as_ref()
                .is_none_or(|name| *name == project.name)
        };
        let has_environment = |project: &&Project| {
            let wanted = scope.environment.as_ref();
            wanted.is_none_or(|name| project.environments.contains(name))
        };
        projects
            .iter()
            .filter(is_named)
            .filter(has_environment)
            .map(|project| HistoryScope::whole(project.name.clone(), scope.environment.clone()))
            .collect()
    })
}
