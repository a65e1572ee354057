//! Handlers for the git repositories that are connected to projects.

pub(super) mod approval;
pub(crate) mod connect;
pub(super) mod validate;

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::pipelines::Repository;
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::Name;
use optimus_common::reason::code;
use optimus_control_plane::git::{Git, GitError, Remote};
use optimus_core::state::{self, Command, PipelineChange, State};
use optimus_insight::view;
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::IntoParams;

use super::access::require_all_permissions;
use super::{ReadQuery, actions, reads};
use crate::auth::{Permission, Scope};
use crate::listing::paging::PageRequest;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Time limit for changing webhooks at the git host.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(8);

reads! {
    /// Query for a list of objects that belong to a whole project.
    ProjectQuery pages {
        /// Filter by project.
        pub project: Option<Name>,
    }
}

impl ProjectQuery {
    /// Returns the requested page of the list named `of`.
    pub fn page(&self, ctx: &Ctx, of: &str) -> Result<PageRequest, ApiError> {
        self.page_of(ctx, format!("{of} {:?}", self.project))
    }

    /// Returns whether a project matches the filter and the caller may view all of it. A pipeline spans environments,
    /// so access to one of them is not enough.
    pub fn selects(&self, ctx: &Ctx, project: &Name) -> bool {
        self.project.as_ref().is_none_or(|name| name == project)
            && ctx
                .principal()
                .may(Permission::View, &Scope::Project(project.clone()))
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct DisconnectQuery {
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// If the repository is already disconnected, stop waiting for the removal of its jobs and previews.
    #[serde(default)]
    pub force: bool,
}

/// List the connected repositories, by project.
#[utoipa::path(get, path = "/v1/repositories", tag = "pipelines", operation_id = "list_repositories", params(ProjectQuery),
    responses((status = 200, body = Page<Repository>)))]
pub(crate) async fn list_repositories(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ProjectQuery = ctx.query()?;
    let request = query.page(&ctx, "repositories")?;
    let state = ctx.read(query.fresh()).await?;
    let rows = state
        .pipelines
        .repositories
        .values()
        .filter(|row| !row.disconnecting && query.selects(&ctx, &row.project));
    let rows = rows.filter(|row| {
        request
            .after
            .as_deref()
            .is_none_or(|after| row.project.as_str() > after)
    });
    ctx.page(&request.list(
        state.index,
        rows,
        |row| row.project.to_string(),
        |row| Some(view::repository(&state, row)),
    )?)
}

/// Get a project's repository connection. Its secrets are not returned.
#[utoipa::path(get, path = "/v1/projects/{project}/repository", tag = "pipelines", operation_id = "get_repository", params(ReadQuery),
    responses((status = 200, body = Repository)))]
pub(crate) async fn get_repository(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let project = ctx.name("project")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(
        &state,
        &view::repository(&state, find_repository(&state, &project)?),
    )
}

/// Disconnect a project's repository.
///
/// Its runs are cancelled, and its previews, its jobs and the webhook that the cluster registered are removed. Deployed
/// workloads keep running. The caller must hold all permissions of the pipeline's role.
#[utoipa::path(delete, path = "/v1/projects/{project}/repository", tag = "pipelines", operation_id = "disconnect_repository",
    params(DisconnectQuery), responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn disconnect_repository(mut ctx: Ctx) -> Result<Response, ApiError> {
    let DisconnectQuery { dry_run, force } = ctx.query()?;
    let project = ctx.name("project")?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let before = ctx.read(Freshness::default()).await?;
    let disconnect = |state: &State| {
        let row = state
            .pipelines
            .repositories
            .get(&project)
            .ok_or_else(|| not_connected(&project))?;
        require_role(&ctx, state, &project, &row.settings.role)?;
        Ok((force || !row.disconnecting).then(|| Command::Pipeline {
            project: project.clone(),
            change: PipelineChange::Disconnect,
        }))
    };
    let committed = commit(
        &ctx,
        RequestFingerprint::from_request(&ctx, &bytes)?,
        &ChangeQuery { dry_run },
        disconnect,
    )
    .await?;
    if let Some(row) = before
        .repository(&project)
        .filter(|_| !dry_run && !committed.replayed)
    {
        // A webhook that stays behind is harmless, because its deliveries are rejected from now on.
        if let Err(error) = before_deadline(
            Instant::now() + WEBHOOK_TIMEOUT,
            remove_webhook(&ctx, &before, row),
        )
        .await
        {
            tracing::warn!(%project, %error, "failed to remove the webhook of a disconnected repository");
        }
    }
    committed.respond_removed(&ctx)
}

pub(super) fn find_repository<'a>(
    state: &'a State,
    project: &Name,
) -> Result<&'a Arc<state::Repository>, ApiError> {
    state
        .repository(project)
        .ok_or_else(|| not_connected(project))
}

fn not_connected(project: &Name) -> ApiError {
    ApiError::not_found(format!("project {project} has no connected repository"))
        .hint("connect one with `optimus repo connect URL`")
}

/// Fails unless the caller holds every permission that a pipeline with `role` has in the project.
fn require_role(ctx: &Ctx, state: &State, project: &Name, role: &Name) -> Result<(), ApiError> {
    let permissions = state
        .access
        .permissions(role)
        .iter()
        .filter(|permission| *permission != Permission::Approve)
        .collect();
    require_all_permissions(
        ctx.principal(),
        permissions,
        &Scope::Project(project.clone()),
    )
}

/// Removes a connection's webhook from the git host, if the cluster registered it.
async fn remove_webhook(ctx: &Ctx, state: &State, row: &state::Repository) -> Result<(), GitError> {
    let Some(id) = row.hook_id else { return Ok(()) };
    let remote = Remote::open(&*ctx.shared.deps.secrets, state, row)?;
    let Some(api) = git_client(ctx).host_api(&remote) else {
        return Ok(());
    };
    api.remove_webhook(id).await
}

pub(super) fn git_client(ctx: &Ctx) -> Git {
    Git::new(ctx.shared.deps.webhooks.allows_loopback())
}

/// Limits a call to a git host, whose own time limits can add up to more than that of the API request.
pub(super) async fn before_deadline<T>(
    deadline: Instant,
    call: impl Future<Output = Result<T, GitError>>,
) -> Result<T, GitError> {
    let result = tokio::time::timeout_at(deadline, call).await;
    result.unwrap_or_else(|_| {
        Err(GitError::Unavailable(
            "the git host did not respond in time".into(),
        ))
    })
}

/// Reports a git failure without a 5xx status, on which clients would retry against other servers.
pub(super) fn git_error(error: GitError) -> ApiError {
    let hint = match error {
        GitError::Invalid(detail) => return ApiError::bad_request(detail),
        GitError::Unavailable(_) => "check that the servers can reach the git host, then try again",
        GitError::Denied(_) | GitError::NotFound(_) => {
            "check the URL; a private repository needs an access token or an SSH URL"
        }
        GitError::Local(_) => {
            "check that git is installed on the servers and that their disks have free space"
        }
    };
    ApiError::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        code::BAD_REQUEST,
        format!("failed to read the repository: {error}"),
    )
    .hint(hint)
}
