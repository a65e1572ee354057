//! Handlers for the stored tokens of git hosts, and for the repositories and branches that they reach.

use std::time::Duration;

use axum::response::Response;
use optimus_api_types::git_hosts::{
    GitHost, GitHostGrantRequest, GitHostRequest, HostedRepositories, HostedRepository,
    RepositoryBranches,
};
use optimus_api_types::pipelines::GitHostKind;
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::Name;
use optimus_control_plane::egress_policy;
use optimus_control_plane::git::{GitError, Remote, RemoteUrl};
use optimus_core::state::{
    self, Command, GRANTED_REPOSITORIES_MAX, GitHostChange, POLLED_REFS_MAX, State,
    is_repository_pattern,
};
use tokio::time::Instant;

use super::repositories::validate::base_url;
use super::repositories::{before_deadline, git_client, git_error};
use super::settings::{commit_removal, read_body};
use super::{ListQuery, reads};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Time limit for the calls to the git host in one request.
const HOST_TIMEOUT: Duration = Duration::from_secs(18);

fn is_admin(ctx: &Ctx) -> bool {
    ctx.principal().may(Permission::Admin, &Scope::Everything)
}

/// Returns `None` if the caller may use the token in no project.
fn to_api(ctx: &Ctx, name: &Name, row: &state::GitHost) -> Option<GitHost> {
    let state::GitHost {
        url,
        kind,
        api_url,
        token: _,
        mut grants,
        changed_at,
    } = row.clone();
    grants.retain(|project, _| {
        ctx.principal()
            .may(Permission::Deploy, &Scope::Project(project.clone()))
    });
    (is_admin(ctx) || !grants.is_empty()).then(|| GitHost {
        name: name.clone(),
        url,
        kind,
        api_url,
        grants,
        changed_at,
    })
}

fn find<'s>(state: &'s State, name: &Name) -> Result<&'s state::GitHost, ApiError> {
    let row = state.git_hosts.get(name).map(|row| &**row);
    row.ok_or_else(|| not_found(name))
}

fn not_found(name: &Name) -> ApiError {
    ApiError::not_found(format!("git host {name} not found"))
        .hint("`optimus repo token ls` lists the hosts that you may use")
}

/// Returns a repository's URL on a host, for the calls that concern the host as a whole.
fn any_repository(host_url: &str) -> Result<RemoteUrl, ApiError> {
    RemoteUrl::parse(&format!("{host_url}/owner/name")).map_err(git_error)
}

fn api_error(error: &GitError) -> ApiError {
    ApiError::new(
        http::StatusCode::UNPROCESSABLE_ENTITY,
        optimus_common::reason::code::BAD_REQUEST,
        format!("failed to list the repositories: {error}"),
    )
}

/// List the git hosts that have a stored token. Only administrators see those without a grant for a project of theirs.
#[utoipa::path(get, path = "/v1/git-hosts", tag = "pipelines", operation_id = "list_git_hosts", params(ListQuery),
    responses((status = 200, body = Page<GitHost>)))]
pub(crate) async fn list_git_hosts(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "git hosts")?;
    let after = request.after.clone().unwrap_or_default();
    let state = ctx.read(query.fresh()).await?;
    let rows = (state.git_hosts.iter())
        .filter(|(name, _)| name.as_str() > after.as_str())
        .filter_map(|(name, row)| to_api(&ctx, name, row));
    ctx.page(&request.list(state.index, rows, |host| host.name.to_string(), Some)?)
}

/// Store or replace the access token of a git host, after checking that it can list repositories.
///
/// The token is sent only to `url` and `api_url`. The grants are kept unless `url` changes.
#[utoipa::path(post, path = "/v1/git-hosts/{host}", tag = "pipelines", operation_id = "store_git_host", params(ChangeQuery),
    request_body = GitHostRequest, responses((status = 200, body = GitHost)))]
pub(crate) async fn store_git_host(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let name = ctx.name("host")?;
    let (bytes, request) = read_body::<GitHostRequest>(&mut ctx).await?;
    let url = base_url("url", &request.url)?;
    let api_url = (request.api_url.as_deref())
        .map(|text| base_url("api_url", text))
        .transpose()?;
    for address in [&url].into_iter().chain(&api_url) {
        egress_policy::check_url(address, ctx.shared.deps.webhooks.allows_loopback())
            .map_err(|why| ApiError::bad_request(why.to_string()))?;
    }
    let git = git_client(&ctx);
    let deadline = Instant::now() + HOST_TIMEOUT;
    let mut remote = Remote {
        api_url,
        token: Some(request.token.clone()),
        ..Remote::new(any_repository(&url)?, GitHostKind::Git)
    };
    remote.host = match request.kind {
        Some(kind) => kind,
        None => (tokio::time::timeout_at(deadline, git.detect_host(&remote)).await)
            .unwrap_or(GitHostKind::Git),
    };
    let api_url = (remote.api_url.clone()).or_else(|| remote.url.default_api_url(remote.host));
    let api_url = api_url
        .filter(|_| remote.host != GitHostKind::Git)
        .ok_or_else(|| {
            ApiError::bad_request(format!(
                "{url} did not answer as GitHub, GitLab, Gitea or Forgejo"
            ))
            .hint("check the URL and the token, or select the kind of host")
        })?;
    before_deadline(deadline, git.list_repositories(&remote, 1))
        .await
        .map_err(|error| api_error(&error))?;
    let secrets = &ctx.shared.deps.secrets;
    // The stored request fingerprint must reveal nothing about the token.
    let fingerprint = RequestFingerprint::from_request(&ctx, &secrets.keyed_digest(&bytes))?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        if let Some((other, _)) =
            (state.git_hosts.iter()).find(|(other, row)| row.url == url && **other != name)
        {
            return Err(ApiError::conflict(format!(
                "git host {other} already has a token for {url}"
            ))
            .hint("replace that token instead"));
        }
        let sealed = secrets.seal(state, &state::GitHost::secret_key(&name), &request.token);
        let (sealed, data_key) = sealed.map_err(ApiError::internal)?;
        let change = GitHostChange::Set {
            url,
            kind: remote.host,
            api_url,
            sealed,
            data_key,
        };
        Ok(Command::GitHost {
            name: name.clone(),
            change,
        })
    })
    .await?;
    committed.respond(&ctx, &to_api(&ctx, &name, find(&committed.state, &name)?))
}

/// Delete the stored token of a git host. The connections that use it lose their access at once.
#[utoipa::path(delete, path = "/v1/git-hosts/{host}", tag = "pipelines", operation_id = "remove_git_host", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_git_host(ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("host")?;
    commit_removal(
        ctx,
        Command::GitHost {
            name,
            change: GitHostChange::Remove,
        },
    )
    .await
}

/// Set the repositories for which a project may use the token of a git host, as its own repository or as submodules.
#[utoipa::path(post, path = "/v1/git-hosts/{host}:grant", tag = "pipelines", operation_id = "grant_git_host", params(ChangeQuery),
    request_body = GitHostGrantRequest, responses((status = 200, body = GitHost)))]
pub(crate) async fn grant_git_host(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let name = ctx.name("host")?;
    let (
        bytes,
        GitHostGrantRequest {
            project,
            repositories,
        },
    ) = read_body(&mut ctx).await?;
    if repositories.len() > GRANTED_REPOSITORIES_MAX
        || !repositories
            .iter()
            .all(|pattern| is_repository_pattern(pattern))
    {
        return Err(ApiError::bad_request(format!(
            "`repositories` must have at most {GRANTED_REPOSITORIES_MAX} entries such as acme/shop, acme/* or *"
        )));
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        find(state, &name)?;
        Ok(Command::GitHost {
            name: name.clone(),
            change: GitHostChange::Grant {
                project,
                repositories,
            },
        })
    })
    .await?;
    committed.respond(&ctx, &to_api(&ctx, &name, find(&committed.state, &name)?))
}

/// Returns whether the caller may use the token for a repository. An administrator could grant any.
fn may_use(ctx: &Ctx, host: &state::GitHost, url: &str) -> bool {
    let is_granted = |project: &Name| {
        host.allows(project, url)
            && ctx
                .principal()
                .may(Permission::Deploy, &Scope::Project(project.clone()))
    };
    host.repository_at(url).is_some() && (is_admin(ctx) || host.grants.keys().any(is_granted))
}

reads! {
    RepositoriesQuery {
        /// The `next_page` of the previous page.
        #[param(minimum = 1)]
        pub page: Option<u32>,
    }
}

/// List the repositories of a git host that are granted to your projects. An administrator sees all that the token reads.
#[utoipa::path(get, path = "/v1/git-hosts/{host}/repositories", tag = "pipelines", operation_id = "list_hosted_repositories",
    params(RepositoriesQuery), responses((status = 200, body = HostedRepositories)))]
pub(crate) async fn list_hosted_repositories(ctx: Ctx) -> Result<Response, ApiError> {
    let query: RepositoriesQuery = ctx.query()?;
    let name = ctx.name("host")?;
    let state = ctx.read(query.fresh()).await?;
    let host = find(&state, &name)?;
    to_api(&ctx, &name, host).ok_or_else(|| not_found(&name))?;
    let remote = Remote::on_host(
        &*ctx.shared.deps.secrets,
        &state,
        (&name, host),
        any_repository(&host.url)?,
    );
    let remote = remote.map_err(ApiError::internal)?;
    let number = query.page.unwrap_or(1).max(1);
    let git = git_client(&ctx);
    let page = before_deadline(
        Instant::now() + HOST_TIMEOUT,
        git.list_repositories(&remote, number),
    )
    .await;
    let page = page.map_err(|error| api_error(&error))?;
    // The host's own clone URLs may name an address that the token is not stored for.
    let repositories = (page.names.into_iter())
        .map(|name| HostedRepository {
            url: format!("{}/{name}", host.url),
            name,
        })
        .filter(|repository| may_use(&ctx, host, &repository.url))
        .collect();
    let next_page = number.checked_add(1).filter(|_| page.has_next_page);
    ctx.json(
        state.index,
        &HostedRepositories {
            repositories,
            next_page,
        },
    )
}

reads! {
    BranchesQuery {
        /// The repository's name, such as `acme/shop`.
        pub repository: String,
    }
}

/// List the branches of a repository that you may use on a git host.
#[utoipa::path(get, path = "/v1/git-hosts/{host}/branches", tag = "pipelines", operation_id = "list_hosted_branches",
    params(BranchesQuery), responses((status = 200, body = RepositoryBranches)))]
pub(crate) async fn list_hosted_branches(ctx: Ctx) -> Result<Response, ApiError> {
    let query: BranchesQuery = ctx.query()?;
    let name = ctx.name("host")?;
    let state = ctx.read(query.fresh()).await?;
    let host = find(&state, &name)?;
    to_api(&ctx, &name, host).ok_or_else(|| not_found(&name))?;
    let url = format!("{}/{}", host.url, query.repository);
    if !may_use(&ctx, host, &url) {
        return Err(ApiError::not_found(format!(
            "the repository is not granted to a project of yours on git host {name}"
        ))
        .hint("an administrator can grant it with `optimus repo token grant`"));
    }
    let url = RemoteUrl::parse(&url).map_err(git_error)?;
    let remote = Remote::on_host(&*ctx.shared.deps.secrets, &state, (&name, host), url)
        .map_err(ApiError::internal)?;
    let git = git_client(&ctx);
    let refs = before_deadline(Instant::now() + HOST_TIMEOUT, git.list_refs(&remote))
        .await
        .map_err(git_error)?;
    let names = refs
        .refs
        .keys()
        .filter_map(|name| name.strip_prefix("refs/heads/"));
    let branches = names.take(POLLED_REFS_MAX).map(str::to_owned).collect();
    ctx.json(
        state.index,
        &RepositoryBranches {
            default_branch: refs.default_branch,
            branches,
        },
    )
}
