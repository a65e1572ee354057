//! Connects a repository: checks that it can be read, stores the connection and registers the webhook.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::{HeaderMap, Uri};
use optimus_api_types::pipelines::{
    ConnectRepositoryRequest, ConnectRepositoryResponse, DEFAULT_PIPELINE_ENVIRONMENT,
    DEFAULT_PIPELINE_ROLE, GitHostKind, GitRef, PipelineTrigger, PreviewSettings,
    RepositorySettings,
};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Span};
use optimus_control_plane::git::hosts::HostApi;
use optimus_control_plane::git::{
    DeployKey, Git, GitError, Remote, RemoteUrl, generate_webhook_secret,
};
use optimus_core::ingress;
use optimus_core::pipelines::authority::{excluded_branch_warning, widened_access};
use optimus_core::state::{
    ApplyResult, Command, EnvironmentKey, NewPipelineRun, PipelineChange, Repository,
    RepositoryCredentials, RepositorySecret, SecretVersion, State, WrappedDataKey,
};
use optimus_insight::view;
use tokio::time::Instant;

use super::{
    WEBHOOK_TIMEOUT, before_deadline, find_repository, git_client, git_error, remove_webhook,
    require_role, validate,
};
use crate::auth::{Permission, Scope};
use crate::middleware::ingress::Scheme;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, as_caller, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::v1::access::{find_role, read_body};
use crate::v1::environments::check_rules;

/// Time limit for all calls to the git host before the connection is stored.
const PROBE_TIMEOUT: Duration = Duration::from_secs(18);
/// Time limit for finding the commit of the first run.
const FIRST_RUN_TIMEOUT: Duration = Duration::from_secs(3);
/// The poll interval of a plain git host, which sends no webhooks.
const POLL_INTERVAL_DEFAULT: Span = Span::secs(60);
/// The default branch of a repository that is empty or cannot be read yet.
const FALLBACK_BRANCH: &str = "main";

/// Connect a git repository to a project, or replace the project's connection.
///
/// The caller must hold all permissions of the pipeline's role in the project. If the repository is already connected,
/// its token, host, deploy key, host keys, webhook URL and webhook secret are kept unless the request replaces them.
/// So are the `inherit`, `comment` and `scale_to_zero` of its previews. All other omitted settings return to their defaults.
#[utoipa::path(post, path = "/v1/projects/{project}/repository", tag = "pipelines", operation_id = "connect_repository",
    params(ChangeQuery), request_body = ConnectRepositoryRequest, responses((status = 200, body = ConnectRepositoryResponse)))]
pub(crate) async fn connect_repository(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let project = ctx.name("project")?;
    let (bytes, mut request) = read_body::<ConnectRepositoryRequest>(&mut ctx).await?;
    let url = validate::normalize(&mut request, ctx.shared.deps.webhooks.allows_loopback())?;
    // Blind the body, so that the stored request fingerprint reveals nothing about the token.
    let fingerprint =
        RequestFingerprint::from_request(&ctx, &ctx.shared.deps.secrets.keyed_digest(&bytes))?;
    let before = ctx.read(Freshness::default()).await?;
    let role = request
        .role
        .clone()
        .unwrap_or_else(|| constant_name(DEFAULT_PIPELINE_ROLE));
    find_role(&before, &role)?;
    let previous = before.repository(&project);
    require_role(&ctx, &before, &project, &role)?;
    if let Some(previous) = previous {
        require_role(&ctx, &before, &project, &previous.settings.role)?;
    }

    let deploys_now = request.deploy_now && !query.dry_run;
    let mut connector = Connector {
        ctx: &ctx,
        git: git_client(&ctx),
        project: &project,
        dry_run: query.dry_run,
        warnings: Vec::new(),
    };
    let change = if fingerprint.has_stored_result(&before) {
        None
    } else {
        let variables = variables_command(&ctx, &before, &project, &request)?;
        let change = connector.prepare(&before, url, role, request).await?;
        // The variables come first, because the connection can start a run at once.
        if let Some(command) = variables.filter(|_| !query.dry_run)
            && let ApplyResult::Refused(refusal) =
                ctx.store().propose(as_caller(&ctx, command)).await?
        {
            return Err(refusal.into());
        }
        Some(change)
    };
    let command = change.map(|change| Command::Pipeline {
        project: project.clone(),
        change,
    });
    let committed = commit(&ctx, fingerprint, &query, |_| Ok(command)).await?;
    let row = find_repository(&committed.state, &project)?;

    let is_hosted = row.settings.host != GitHostKind::Git;
    let webhook_url = is_hosted.then(|| {
        format!(
            "{}/v1/git-hooks/{project}",
            row.settings.cluster_url.as_deref().unwrap_or_default()
        )
    });
    let repository = view::repository(&committed.state, row);
    let index = committed.index();
    let mut response = ConnectRepositoryResponse {
        repository,
        webhook_url,
        webhook_secret: None,
        widened_access: previous
            .map(|previous| widened_access(&previous.settings, &row.settings))
            .unwrap_or_default(),
        warnings: Vec::new(),
        index,
    };
    // A retry must not reveal the secret of a connection that has replaced its own.
    if !query.dry_run && row.hook_id.is_none() && (!committed.replayed || row.revision == index) {
        let deadline = Instant::now() + WEBHOOK_TIMEOUT;
        let address = |row: &Repository| {
            (
                row.settings.host,
                row.settings.url.clone(),
                row.settings.cluster_url.clone(),
            )
        };
        if let Some(previous) = previous.filter(|previous| address(previous) != address(row))
            && let Err(error) = before_deadline(
                deadline - WEBHOOK_TIMEOUT / 2,
                remove_webhook(&ctx, &before, previous),
            )
            .await
        {
            connector.warnings.push(format!(
                "failed to remove the previous webhook from the git host: {error}"
            ));
        }
        connector
            .set_up_webhook(&committed.state, row, deadline, &mut response)
            .await?;
    }
    if deploys_now && let Err(error) = connector.start_first_run(&committed.state, row).await {
        connector
            .warnings
            .push(format!("the first run starts with the next poll: {error}"));
    }
    response.warnings = connector.warnings;
    response
        .warnings
        .extend(excluded_branch_warning(&row.settings));
    response.warnings.extend(response.widened_access.clone());
    committed.respond(&ctx, &response)
}

/// Fills in the options that a request omits. They are on for a new connection, and an existing one keeps its own,
/// except that previews are public only if the request says so.
fn complete_previews(state: &State, project: &Name, requested: PreviewSettings) -> PreviewSettings {
    let on = Some(true);
    let previous = state.repository(project).map(|row| &row.settings.previews);
    PreviewSettings {
        require_login: requested.require_login.or(on),
        inherit: requested.inherit.or(previous.map_or(on, |row| row.inherit)),
        comment: requested.comment.or(previous.map_or(on, |row| row.comment)),
        scale_to_zero: requested
            .scale_to_zero
            .or(previous.map_or(on, |row| row.scale_to_zero)),
        ..requested
    }
}

/// Returns the command that adds the request's variables to the initial variables of its environment.
fn variables_command(
    ctx: &Ctx,
    state: &State,
    project: &Name,
    request: &ConnectRepositoryRequest,
) -> Result<Option<Command>, ApiError> {
    if request.variables.is_empty() && request.build_variables.is_empty() {
        return Ok(None);
    }
    let environment = request
        .environment
        .clone()
        .unwrap_or_else(|| constant_name(DEFAULT_PIPELINE_ENVIRONMENT));
    let scope = Scope::Environment(project.clone(), environment.clone());
    let key = EnvironmentKey {
        project: project.clone(),
        environment,
    };
    let row = state.environments.get(&key);
    let mut rules = row.map(|row| row.rules.clone()).unwrap_or_default();
    // Otherwise a user could approve their own variables as part of another user's deploy.
    let needed = if rules.protected {
        Permission::Environments
    } else {
        Permission::Deploy
    };
    ctx.require(needed, &scope)?;
    rules.initial_variables.extend(request.variables.clone());
    rules
        .initial_build_variables
        .extend(request.build_variables.iter().cloned());
    check_rules(&rules)?;
    Ok(Some(Command::SetEnvironment {
        key,
        rules,
        if_revision: Some(row.map_or(0, |row| row.revision)),
    }))
}

/// The steps of one request to connect a repository.
struct Connector<'a> {
    ctx: &'a Ctx,
    git: Git,
    project: &'a Name,
    /// If set, nothing is changed at the git host.
    dry_run: bool,
    warnings: Vec<String>,
}

impl Connector<'_> {
    /// Completes the request with defaults and with facts from the git host, and returns the change to commit.
    async fn prepare(
        &mut self,
        state: &State,
        url: RemoteUrl,
        role: Name,
        request: ConnectRepositoryRequest,
    ) -> Result<PipelineChange, ApiError> {
        let deadline = Instant::now() + PROBE_TIMEOUT;
        // Stored credentials are never sent to an address that they were not given for.
        let kept = state.repository(self.project).filter(|row| {
            row.settings.url == url.to_string()
                && (request.api_url.is_none() || request.api_url == row.settings.api_url)
        });
        let mut remote = match kept {
            Some(row) => Remote::open(&*self.ctx.shared.deps.secrets, state, row)
                .map_err(ApiError::internal)?,
            None => Remote {
                api_url: request.api_url,
                ..Remote::new(url, GitHostKind::Git)
            },
        };
        // The stored token of a git host is never copied to the connection, so that revoking its grant takes effect.
        let own_token = request
            .token
            .or(remote.token.take().filter(|_| remote.grant.is_none()));
        remote.token.clone_from(&own_token);
        remote.grant = None;
        remote.known_hosts = request.known_hosts.or(remote.known_hosts);
        let mut remote = remote
            .with_granted_token(&*self.ctx.shared.deps.secrets, state, self.project)
            .map_err(ApiError::internal)?;
        let granted_kind = remote.grant.as_ref().map(|_| remote.host);
        remote.host = match granted_kind
            .or(request.host)
            .or(kept.map(|row| row.settings.host))
        {
            Some(host) => host,
            None => tokio::time::timeout_at(deadline, self.git.detect_host(&remote))
                .await
                .unwrap_or(GitHostKind::Git),
        };
        let is_plain_git = remote.host == GitHostKind::Git;
        let previews = complete_previews(state, self.project, request.previews.unwrap_or_default());
        if is_plain_git && previews.enabled {
            let error = ApiError::bad_request(
                "previews need pull requests, which a plain git host does not have",
            );
            return Err(error.hint("if the host runs GitHub, Gitea, Forgejo or GitLab, set `host`"));
        }

        let mut public_key = kept.and_then(|row| row.credentials.public_key.clone());
        if remote.url.is_ssh() && remote.known_hosts.is_none() {
            let scanned = before_deadline(deadline, self.git.scan_known_hosts(&remote)).await;
            remote.known_hosts = Some(scanned.map_err(git_error)?);
        }
        let mut awaits_key = false;
        if remote.url.is_ssh() && remote.deploy_key.is_none() {
            let DeployKey { private, public } = DeployKey::generate(&self.ctx.store().env);
            awaits_key = !self.add_deploy_key(&remote, &public, deadline).await;
            remote.deploy_key = Some(private);
            public_key = Some(public);
        }
        let default_branch = self
            .default_branch(&remote, request.default_branch, awaits_key, deadline)
            .await?;

        let api_domain = || ingress::api_url(state);
        let settings = RepositorySettings {
            url: remote.url.to_string(),
            host: remote.host,
            api_url: remote.api_url.clone(),
            directory: request.directory,
            default_branch,
            environment: request
                .environment
                .unwrap_or_else(|| constant_name(DEFAULT_PIPELINE_ENVIRONMENT)),
            poll_interval: request
                .poll_interval
                .or(is_plain_git.then_some(POLL_INTERVAL_DEFAULT)),
            role,
            environments: request.environments,
            allowed_refs: request.allowed_refs,
            untrusted_authors: request.untrusted_authors,
            previews,
            cluster_url: request
                .webhook_url
                .or_else(|| kept?.settings.cluster_url.clone())
                .or_else(api_domain),
        };
        let mut sealer = Sealer {
            ctx: self.ctx,
            project: self.project,
            state: state.clone(),
            vault: None,
        };
        let webhook_secret = match kept.and_then(|row| row.credentials.webhook_secret.clone()) {
            _ if is_plain_git => None,
            None => sealer.seal(
                RepositorySecret::WebhookSecret,
                Some(generate_webhook_secret(&self.ctx.store().env)),
            )?,
            secret => secret,
        };
        let credentials = RepositoryCredentials {
            token: sealer.seal(RepositorySecret::Token, own_token)?,
            deploy_key: sealer.seal(RepositorySecret::DeployKey, remote.deploy_key)?,
            public_key,
            webhook_secret,
            known_hosts: remote.known_hosts,
        };
        Ok(PipelineChange::Connect {
            settings,
            credentials,
            data_key: sealer.vault,
            hook_id: None,
            by: self.ctx.principal().name().to_string(),
        })
    }

    /// Starts the run that the next poll would start.
    async fn start_first_run(&self, state: &State, row: &Repository) -> Result<(), String> {
        let branch = &row.settings.default_branch;
        let remote = Remote::open(&*self.ctx.shared.deps.secrets, state, row)
            .map_err(|error| error.to_string())?;
        let name = format!("refs/heads/{branch}");
        let head = before_deadline(
            Instant::now() + FIRST_RUN_TIMEOUT,
            self.git.resolve_ref(&remote, &name),
        )
        .await;
        let Some(sha) = head.map_err(|error| error.to_string())? else {
            return Ok(());
        };
        let run = NewPipelineRun {
            git_ref: GitRef::Branch {
                name: branch.clone(),
            },
            sha: Some(sha),
            pull_request: None,
            reopened: false,
            trigger: PipelineTrigger::Poll,
            by: None,
        };
        let command = Command::Pipeline {
            project: self.project.clone(),
            change: PipelineChange::Start(run),
        };
        match self
            .ctx
            .store()
            .propose(command)
            .await
            .map_err(|error| error.to_string())?
        {
            ApplyResult::Refused(refusal) => Err(refusal.to_string()),
            _ => Ok(()),
        }
    }

    /// Adds a new deploy key at the git host. Returns false if the user has to add it.
    async fn add_deploy_key(
        &mut self,
        remote: &Remote,
        public_key: &str,
        deadline: Instant,
    ) -> bool {
        if let Some(api) = self
            .git
            .host_api(remote)
            .filter(|api| api.has_token() && !self.dry_run)
        {
            match before_deadline(
                deadline,
                api.add_deploy_key(&format!("optimus {}", self.project), public_key),
            )
            .await
            {
                Ok(_) => return true,
                Err(error) => self
                    .warnings
                    .push(format!("failed to add the deploy key: {error}")),
            }
        }
        self.warnings.push(
            "add the deploy key to the repository with read access; runs will fail until then"
                .into(),
        );
        false
    }

    /// Checks that the repository can be read, and returns its default branch. A host that is down is only a warning if
    /// the request names the branch.
    async fn default_branch(
        &mut self,
        remote: &Remote,
        requested: Option<String>,
        awaits_key: bool,
        deadline: Instant,
    ) -> Result<String, ApiError> {
        let listed = if awaits_key {
            None
        } else {
            Some(before_deadline(deadline, self.git.list_refs(remote)).await)
        };
        let found = match listed {
            None => None,
            Some(Ok(refs)) => refs.default_branch,
            Some(Err(error @ GitError::Unavailable(_))) if requested.is_some() => {
                self.warnings.push(format!(
                    "access to the repository was not verified: {error}"
                ));
                None
            }
            Some(Err(error)) => return Err(git_error(error)),
        };
        Ok(requested.or(found).unwrap_or_else(|| {
            self.warnings.push(format!("the default branch is unknown, so {FALLBACK_BRANCH} is assumed; connect again to change it"));
            FALLBACK_BRANCH.to_owned()
        }))
    }

    /// Registers the webhook if the connection has a token and a cluster URL. Otherwise, or if that fails, puts the
    /// secret into the response so that the user can add the webhook.
    async fn set_up_webhook(
        &mut self,
        state: &State,
        row: &Repository,
        deadline: Instant,
        response: &mut ConnectRepositoryResponse,
    ) -> Result<(), ApiError> {
        let (Some(url), Some((key, sealed))) = (
            &response.webhook_url,
            row.sealed(RepositorySecret::WebhookSecret),
        ) else {
            return Ok(());
        };
        let shared = &self.ctx.shared;
        let secret = shared
            .deps
            .secrets
            .open(state, &key, sealed)
            .map_err(ApiError::internal)?;
        let remote = Remote::open(&*shared.deps.secrets, state, row).map_err(ApiError::internal)?;
        if let Some(cluster_url) = &row.settings.cluster_url {
            let is_api_domain =
                |host: &str| state.ingress.settings.api_domain.as_deref() == Some(host);
            if url.parse::<Uri>().is_ok_and(|uri| {
                shared
                    .hosts
                    .check(&uri, &HeaderMap::new(), Scheme::Https, is_api_domain)
                    .is_err()
            }) {
                self.warnings.push(format!(
                    "this server rejects requests for {cluster_url}; add its name with --allow-host"
                ));
            }
            if let Some(api) = self.git.host_api(&remote).filter(HostApi::has_token) {
                match self.register_webhook(&api, url, &secret, deadline).await {
                    Ok(index) => {
                        response.repository.webhook_registered = true;
                        response.index = index;
                        return Ok(());
                    }
                    Err(error) => self
                        .warnings
                        .push(format!("failed to register the webhook: {error}")),
                }
            }
        }
        response.webhook_secret = Some(secret.reveal().to_owned());
        Ok(())
    }

    /// Registers the webhook, and returns the index at which its ID was stored.
    async fn register_webhook(
        &self,
        api: &HostApi,
        url: &str,
        secret: &SecretValue,
        deadline: Instant,
    ) -> Result<u64, String> {
        let hook_id = before_deadline(deadline, api.register_webhook(url, secret))
            .await
            .map_err(|error| error.to_string())?;
        let command = Command::Pipeline {
            project: self.project.clone(),
            change: PipelineChange::HookRegistered { hook_id },
        };
        match self
            .ctx
            .store()
            .propose(command)
            .await
            .map_err(|error| error.to_string())?
        {
            ApplyResult::Done { index }
            | ApplyResult::Unchanged { index }
            | ApplyResult::Deployed { index, .. } => Ok(index),
            ApplyResult::Refused(refusal) => Err(refusal.to_string()),
        }
    }
}

/// Encrypts several of a connection's secrets with one data key.
struct Sealer<'a> {
    ctx: &'a Ctx,
    project: &'a Name,
    state: State,
    vault: Option<WrappedDataKey>,
}

impl Sealer<'_> {
    fn seal(
        &mut self,
        kind: RepositorySecret,
        value: Option<SecretValue>,
    ) -> Result<Option<Arc<SecretVersion>>, ApiError> {
        let Some(value) = value else { return Ok(None) };
        let key = Repository::secret_key(self.project, kind);
        let (sealed, vault) = self
            .ctx
            .shared
            .deps
            .secrets
            .seal(&self.state, &key, &value)
            .map_err(ApiError::internal)?;
        // If the state has no data key yet, each call would generate a different one.
        self.state
            .data_keys
            .insert(key.scope, Arc::new(vault.clone()));
        self.vault = Some(vault);
        Ok(Some(Arc::new(SecretVersion {
            number: 1,
            sealed,
            created_at: self.ctx.received_at,
        })))
    }
}

fn constant_name(text: &str) -> Name {
    Name::new(text).expect("the default role and environment are valid names")
}
