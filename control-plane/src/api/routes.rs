//! The route table and request dispatch.
//!
//! A route's method, path and documentation come from the `#[utoipa::path]` annotation on its handler. A route cannot
//! be listed without the [`Permission`] that it requires. The router, the OpenAPI document and the tests are all built
//! from this table.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::RawPathParams;
use axum::response::Response;
use axum::{RequestExt, Router};
use http::{HeaderValue, Method, Request};
use utoipa::openapi::RefOr;
use utoipa::openapi::path::{HttpMethod, Operation};
use utoipa::openapi::schema::Schema;

use super::ApiState;
use super::context::Ctx;
use super::idempotency::IDEMPOTENCY_KEY;
use super::list_options::{ItemSchema, ListOptions};
use super::middleware::{RequestTrace, truncate_path};
use super::openapi::LATEST_VERSION;
use super::problem::ApiError;
use super::rate_limit::RateLimitKey;
use super::{access, compress, console, idempotency, logs, stream, v1, watch};
use crate::auth::{self, AuthMethod, Permission};

/// A route handler. It runs after the permission check.
pub(crate) type Handler = fn(Ctx) -> Pin<Box<dyn Future<Output = Result<Response, ApiError>> + Send>>;

/// Selects the time limit for a handler to start its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeoutClass {
    /// [`REQUEST_TIMEOUT`].
    Plain,
    /// Supports long polling, which adds up to [`super::watch::WAIT_MAX`].
    Waits,
}

/// Time limit for a handler to start its response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl TimeoutClass {
    fn limit(self, request: Duration) -> Duration {
        match self {
            TimeoutClass::Plain => request,
            TimeoutClass::Waits => request + super::watch::WAIT_MAX,
        }
    }
}

/// Determines the scope in which a route's permission is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScopeSource {
    /// The project and environment in the path, or the whole cluster if the path has neither.
    Path,
    /// Each row's own scope. The handler returns or accepts only rows that the principal may access.
    Rows,
}

/// One operation of the API.
pub struct Route {
    pub method: Method,
    /// The documented path, such as `/v1/projects/{project}/envs/{env}/workloads/{workload}:scale`.
    pub path: &'static str,
    /// The paths in later API versions that have this route, starting with v2.
    pub later_paths: Vec<&'static str>,
    pub permission: Permission,
    pub timeout: TimeoutClass,
    pub scope_source: ScopeSource,
    pub(crate) handler: Handler,
    pub(crate) operation: Operation,
    /// Collects the schemas that the route refers to, directly or indirectly. They are not kept in memory, because
    /// those of all routes take 100 MB.
    pub(crate) schemas: fn(&mut Vec<(String, RefOr<Schema>)>),
    /// The fields of the list's items, computed when a request first needs them.
    pub(crate) fields: OnceLock<Option<ItemSchema>>,
}

macro_rules! route {
    ($($module:ident)::+ => $handler:ident, $permission:ident, $timeout:ident) => {
        route!($($module)::+ => $handler, $permission, $timeout, Path)
    };
    ($($module:ident)::+ => $handler:ident, $permission:ident, $timeout:ident, $scope_source:ident) => {
        pastey::paste! {{
            type Documented = $($module)::+::[<__path_ $handler>];
            Route {
                method: method(&<Documented as utoipa::Path>::methods()),
                path: <Documented as utoipa::Path>::path().leak(),
                later_paths: paths_after_v1(&<Documented as utoipa::Path>::path()),
                permission: Permission::$permission,
                timeout: TimeoutClass::$timeout,
                scope_source: ScopeSource::$scope_source,
                handler: |ctx| Box::pin($($module)::+::$handler(ctx)),
                operation: <Documented as utoipa::Path>::operation(),
                schemas: <Documented as utoipa::__dev::SchemaReferences>::schemas,
                fields: OnceLock::new(),
            }
        }}
    };
}

/// Routes that exist only in v1, each with its successor.
const ENDS_WITH_V1: [(&str, &str); 1] = [("/v1/status", "/v2/fleet/summary")];
/// The deprecation date in seconds since 1970, and the earliest date on which v1 may be removed.
const DEPRECATED_SINCE: &str = "@1797465600";
const SUNSET: &str = "Fri, 31 Dec 2027 00:00:00 GMT";

/// Returns the API version of a path. Unversioned paths are the same in all versions and count as 1.
pub(crate) fn version_of(path: &str) -> u8 {
    path.strip_prefix("/v").and_then(|rest| rest.split('/').next()?.parse().ok()).unwrap_or(1)
}

/// Returns a route's paths in the versions after v1.
fn paths_after_v1(path: &str) -> Vec<&'static str> {
    let Some(rest) = path.strip_prefix("/v1/").filter(|_| ENDS_WITH_V1.iter().all(|(ends, _)| *ends != path)) else { return vec![] };
    (2..=LATEST_VERSION).map(|version| &*format!("/v{version}/{rest}").leak()).collect()
}

impl Route {
    /// Returns the route's path in `version`, if it exists there. Unversioned routes exist in all versions.
    pub fn path_in(&self, version: u8) -> Option<&'static str> {
        match version {
            1 => Some(self.path),
            _ if !self.path.starts_with("/v1/") => Some(self.path),
            _ => self.later_paths.get(usize::from(version) - 2).copied(),
        }
    }

    /// Returns the path that replaces this route, if it is deprecated.
    pub fn successor(&self) -> Option<&'static str> {
        ENDS_WITH_V1.iter().find(|(ends, _)| *ends == self.path).map(|(_, successor)| *successor)
    }
}

fn method(methods: &[HttpMethod]) -> Method {
    match methods {
        [HttpMethod::Get] => Method::GET,
        [HttpMethod::Post] => Method::POST,
        [HttpMethod::Delete] => Method::DELETE,
        [HttpMethod::Put] => Method::PUT,
        [HttpMethod::Patch] => Method::PATCH,
        other => unreachable!("a handler is annotated with one method of GET, POST, PUT, PATCH and DELETE, not {}", other.len()),
    }
}

/// Generates a PATCH route for every path that has a GET and a PUT with a JSON body.
fn patch_routes(routes: &[Route]) -> Vec<Route> {
    let is_read = |path: &str| routes.iter().any(|route| route.method == Method::GET && route.path == path);
    let replaces = |route: &&Route| {
        let body = route.operation.request_body.as_ref();
        route.method == Method::PUT && matches!(body, Some(RefOr::T(body)) if body.content.contains_key("application/json"))
    };
    let patch = |whole: &Route| {
        let mut operation = whole.operation.clone();
        operation.operation_id = operation.operation_id.map(|id| id.replacen("set_", "patch_", 1));
        operation.summary = operation.summary.map(|summary| format!("In part: {summary}"));
        Route {
            method: Method::PATCH,
            path: whole.path,
            later_paths: whole.later_paths.clone(),
            permission: whole.permission,
            timeout: whole.timeout,
            scope_source: whole.scope_source,
            handler: |ctx| Box::pin(v1::patch::patch(ctx)),
            operation,
            schemas: |_| {},
            fields: OnceLock::new(),
        }
    };
    routes.iter().filter(replaces).filter(|route| is_read(route.path)).map(patch).collect()
}

/// Returns every route of the API. The table is built once per process, because it leaks its paths.
pub fn table() -> &'static [Route] {
    static TABLE: OnceLock<Vec<Route>> = OnceLock::new();
    TABLE.get_or_init(|| {
        let mut routes = vec![
            route!(v1::system => healthz, Public, Plain),
            route!(v1::system => readyz, Public, Plain),
            route!(v1::system => version, Public, Plain),
            route!(v1::system => metrics, Metrics, Plain),
            route!(v1::system => openapi, View, Plain, Rows),
            route!(v1::system => status, View, Plain, Rows),
            route!(v1::deploy => deploy, Deploy, Plain, Rows),
            route!(v1::plan => plan, Deploy, Plain, Rows),
            route!(v1::batch => batch, View, Plain, Rows),
            route!(v1::project_files => read_project_file, Deploy, Plain, Rows),
            route!(v1::workloads => list_workloads, View, Waits, Rows),
            route!(v1::artifacts => list_artifacts, Deploy, Plain),
            route!(v1::artifacts => get_artifact, Deploy, Plain, Rows),
            route!(v1::artifacts => put_artifact, Deploy, Plain, Rows),
            route!(v1::analytics => get_analytics, Metrics, Plain),
            route!(v1::fleet => get_fleet_summary, View, Plain, Rows),
            route!(v1::fleet => summarize_workloads, View, Plain, Rows),
            route!(v1::fleet => fleet_metrics, Nodes, Plain),
            route!(v1::workloads => get_workload, View, Waits),
            route!(v1::workloads => explain_workload, View, Plain),
            route!(v1::deploy => patch_workload, Deploy, Plain),
            route!(v1::actions => remove_workload, Remove, Plain),
            route!(v1::actions => scale_workload, Scale, Plain),
            route!(v1::actions => restart_workload, Restart, Plain),
            route!(v1::actions => stop_workload, Stop, Plain),
            route!(v1::deployment_actions => promote, Deploy, Plain),
            route!(v1::deployment_actions => pause, Deploy, Plain),
            route!(v1::deployment_actions => resume, Deploy, Plain),
            route!(v1::deployment_actions => abort, Deploy, Plain),
            route!(v1::deployment_actions => retry, Deploy, Plain),
            route!(v1::deployment_actions => rollback, Deploy, Plain),
            route!(v1::deployment_actions => approve, Approve, Plain),
            route!(v1::allocations => list_workload_allocations, View, Plain),
            route!(v1::allocations => list_allocations, View, Plain, Rows),
            route!(v1::allocations => get_allocation, View, Plain),
            route!(v1::allocations => explain_allocation, View, Plain),
            route!(v1::attach => exec, Exec, Plain),
            route!(v1::attach => run_action, Actions, Plain),
            route!(v1::attach => forward, Forward, Plain),
            route!(v1::attach => download, Files, Plain),
            route!(v1::attach => upload, Files, Plain),
            route!(v1::attach => signal, Signal, Plain),
            route!(v1::attach => list_checks, View, Plain),
            route!(logs => workload_logs, Logs, Plain),
            route!(v1::releases => list_releases, View, Plain),
            route!(v1::releases => get_release, View, Plain),
            route!(v1::deployments => list_deployments, View, Plain, Rows),
            route!(v1::deployments => get_deployment, View, Waits, Rows),
            route!(v1::builds => list_builds, View, Plain, Rows),
            route!(v1::builds => get_build, View, Waits, Rows),
            route!(v1::builds => cancel_build, Deploy, Plain, Rows),
            route!(v1::builds => build_logs, Logs, Plain, Rows),
            route!(v1::operations => list_operations, View, Plain, Rows),
            route!(v1::operations => get_operation, View, Waits, Rows),
            route!(v1::operations => cancel_operation, Deploy, Plain, Rows),
            route!(v1::endpoints => list_endpoints, View, Waits, Rows),
            route!(v1::endpoints => ack_endpoints, Route, Plain),
            route!(v1::nodes => list_nodes, Nodes, Plain),
            route!(v1::nodes => get_node, Nodes, Plain),
            route!(v1::nodes => remove_node, NodesAdmin, Plain),
            route!(v1::operate => patch_node, NodesAdmin, Plain),
            route!(v1::usage => get_usage, View, Plain, Rows),
            route!(v1::usage => node_metrics, Nodes, Plain),
            route!(v1::usage => allocation_metrics, View, Plain),
            route!(v1::usage => federate, Metrics, Plain),
            route!(v1::operate => label_node, NodesAdmin, Plain),
            route!(v1::operate => set_node_pool, NodesAdmin, Plain),
            route!(v1::operate => cordon_node, NodesAdmin, Plain),
            route!(v1::operate => uncordon_node, NodesAdmin, Plain),
            route!(v1::operate => drain_node, NodesAdmin, Plain),
            route!(v1::operate => cancel_drain, NodesAdmin, Plain),
            route!(v1::operate => preview_drain, Nodes, Plain),
            route!(v1::operate => get_rebalance, Nodes, Plain),
            route!(v1::operate => set_rebalance, NodesAdmin, Plain),
            route!(v1::operate => rebalance, NodesAdmin, Plain),
            route!(v1::placing => list_quotas, View, Plain, Rows),
            route!(v1::placing => get_project_quota, View, Plain),
            route!(v1::placing => set_project_quota, Quotas, Plain),
            route!(v1::placing => remove_project_quota, Quotas, Plain),
            route!(v1::placing => get_environment_quota, View, Plain),
            route!(v1::placing => set_environment_quota, Quotas, Plain),
            route!(v1::placing => remove_environment_quota, Quotas, Plain),
            route!(v1::placing => list_pools, Nodes, Plain),
            route!(v1::placing => get_pool, Nodes, Plain),
            route!(v1::placing => set_pool, NodesAdmin, Plain),
            route!(v1::placing => remove_pool, NodesAdmin, Plain),
            route!(v1::placing => list_volumes, View, Plain, Rows),
            route!(v1::placing => get_volume, View, Plain),
            route!(v1::placing => set_volume, Volumes, Plain),
            route!(v1::placing => remove_volume, Volumes, Plain),
            route!(v1::secrets => list_secrets, View, Plain, Rows),
            route!(v1::secrets => get_secret, View, Plain),
            route!(v1::secrets => set_secret, Secrets, Plain),
            route!(v1::secrets => remove_secret, Secrets, Plain),
            route!(v1::backups => list_backups, View, Plain, Rows),
            route!(v1::backups => list_recovery_points, View, Plain),
            route!(v1::backups => get_backup_run, View, Waits),
            route!(v1::backups => get_backup_progress, View, Plain),
            route!(v1::backups => back_up, Backup, Plain),
            route!(v1::backups => restore, Backup, Plain),
            route!(v1::backups => check_backups, Backup, Plain),
            route!(v1::backups => drill_backup, Backup, Plain),
            route!(v1::backups => remove_backups, Backup, Plain),
            route!(v1::backups => preview_restore, Backup, Plain),
            route!(v1::backups => list_backup_files, Backup, Plain),
            route!(v1::backups => download_backup, Backup, Plain),
            route!(v1::backups => get_backup_usage, Backup, Plain),
            route!(v1::backups => list_backup_repositories, View, Plain, Rows),
            route!(v1::backup_keys => rotate_backup_key, Secrets, Plain),
            route!(v1::backup_keys => get_recovery_key, View, Plain),
            route!(v1::backup_keys => set_recovery_key, Admin, Plain),
            route!(v1::projects => list_projects, View, Plain, Rows),
            route!(v1::projects => get_project, View, Plain, Rows),
            route!(v1::environments => list_environments, View, Plain, Rows),
            route!(v1::environments => get_environment, View, Plain),
            route!(v1::environments => set_environment, Environments, Plain),
            route!(v1::environments => remove_environment, Environments, Plain),
            route!(v1::environments => diff_environments, View, Plain),
            route!(v1::environments => promote_releases, Deploy, Plain),
            route!(v1::jobs => list_jobs, View, Plain, Rows),
            route!(v1::jobs => get_job, View, Plain),
            route!(v1::jobs => list_runs, View, Plain),
            route!(v1::jobs => get_run, View, Waits),
            route!(v1::jobs => start_run, Run, Plain),
            route!(v1::jobs => cancel_run, Run, Plain),
            route!(v1::tokens => create_join_token, Tokens, Plain),
            route!(v1::tokens => list_join_tokens, Tokens, Plain),
            route!(v1::tokens => revoke_join_token, Tokens, Plain),
            route!(v1::sessions => create_login_code, Admin, Plain),
            route!(v1::sessions => log_in, Public, Plain),
            route!(v1::sessions => log_out, Own, Plain),
            route!(v1::sessions => list_sessions, Own, Plain),
            route!(v1::sessions => get_session, Own, Plain),
            route!(v1::sessions => revoke_session, Own, Plain),
            route!(v1::sessions => create_tokens, Public, Plain),
            route!(v1::sessions => jwks, Public, Plain),
            route!(v1::sessions => openid_configuration, Public, Plain),
            route!(v1::providers => login_options, Public, Plain),
            route!(v1::providers => begin_login, Public, Plain),
            route!(v1::providers => admit_device, Own, Plain),
            route!(v1::providers => list_identity_providers, Access, Plain),
            route!(v1::providers => get_identity_provider, Access, Plain),
            route!(v1::providers => set_identity_provider, Admin, Plain),
            route!(v1::providers => remove_identity_provider, Admin, Plain),
            route!(v1::providers => replace_signing_keys, Admin, Plain),
            route!(v1::providers => get_identity_issuer, Own, Plain),
            route!(v1::providers => set_identity_issuer, Admin, Plain),
            route!(v1::access => whoami, Own, Plain),
            route!(v1::access => change_password, Own, Plain),
            route!(v1::access => check_access, Own, Plain),
            route!(v1::access => list_users, Access, Plain),
            route!(v1::access => get_user, Access, Plain),
            route!(v1::access => add_user, Access, Plain),
            route!(v1::access => set_user, Access, Plain),
            route!(v1::access => remove_user, Access, Plain),
            route!(v1::access => list_roles, Own, Plain),
            route!(v1::access => get_role, Own, Plain),
            route!(v1::access => set_role, Access, Plain),
            route!(v1::access => remove_role, Access, Plain),
            route!(v1::access => list_bindings, Access, Plain, Rows),
            route!(v1::access => bind_role, Access, Plain, Rows),
            route!(v1::access => unbind_role, Access, Plain, Rows),
            route!(v1::keys => list_keys, Own, Plain),
            route!(v1::keys => get_key, Own, Plain),
            route!(v1::keys => create_key, Own, Plain),
            route!(v1::keys => revoke_key, Own, Plain),
            route!(v1::audit => list_audit, Audit, Plain),
            route!(v1::audit => get_audit_head, Audit, Plain),
            route!(v1::export => snapshot, Admin, Plain),
            route!(v1::events => list_events, Events, Plain, Rows),
            route!(v1::webhooks => list_webhooks, Webhooks, Plain),
            route!(v1::webhooks => get_webhook, Webhooks, Plain),
            route!(v1::webhooks => set_webhook, Webhooks, Plain),
            route!(v1::webhooks => remove_webhook, Webhooks, Plain),
            route!(v1::webhooks => test_webhook, Webhooks, Plain),
            route!(stream => stream, View, Plain, Rows),
            route!(stream => create_stream_ticket, View, Plain, Rows),
            route!(v1::cluster => get_cluster, Cluster, Plain),
            route!(v1::cluster => state_digest, ClusterAdmin, Plain),
            route!(v1::cluster => transfer_leader, ClusterAdmin, Plain),
            route!(v1::cluster => rotate_ca, ClusterAdmin, Plain),
            route!(v1::cluster => resume_cluster, ClusterAdmin, Plain),
            route!(v1::cluster => rotate_root_key, ClusterAdmin, Plain),
            route!(v1::cluster => remove_server, ClusterAdmin, Plain),
        ];
        routes.extend(patch_routes(&routes));
        routes
    })
}

pub(crate) fn find(method: &Method, path: &str) -> Option<&'static Route> {
    table().iter().find(|route| route.method == *method && route.path == path)
}

/// Splits `…/{workload}:scale` into the path that the router matches and the custom verb.
pub(crate) fn split_verb(path: &str) -> (&str, Option<&str>) {
    match path.rsplit_once("}:") {
        Some((head, verb)) => (&path[..head.len() + 1], Some(verb)),
        None => (path, None),
    }
}

/// Builds the router. Each path has one entry, which selects the route by custom verb and method.
pub(crate) fn router(shared: Arc<ApiState>) -> Router {
    let mut paths: BTreeMap<&'static str, Vec<&'static Route>> = BTreeMap::new();
    for route in table() {
        for path in route.later_paths.iter().chain([&route.path]) {
            paths.entry(split_verb(path).0).or_default().push(route);
        }
    }
    let mut router = Router::new();
    for (path, routes) in paths {
        let (shared, routes) = (shared.clone(), Arc::new(PathRoutes::new(path, routes)));
        router = router.route(
            path,
            axum::routing::any(move |request: Request<Body>| {
                let (shared, routes) = (shared.clone(), routes.clone());
                async move {
                    let trace = request_trace(&request);
                    match dispatch(shared, &routes, request).await {
                        Ok(response) => response,
                        Err(error) => error.into_response(&trace),
                    }
                }
            }),
        );
    }
    let router = router.fallback(|request: Request<Body>| async move {
        let trace = request_trace(&request);
        if let Some(page) = console::try_serve(&request) {
            let _ = trace.route.set("console");
            return page;
        }
        ApiError::not_found(format!("there is no {}", truncate_path(request.uri().path())))
            .hint("GET /v1/openapi.json lists every path")
            .into_response(&trace)
    });
    router.layer(compress::layer())
}

fn request_trace(request: &Request<Body>) -> Arc<RequestTrace> {
    request.extensions().get::<Arc<RequestTrace>>().expect("the gate puts a trace into every request").clone()
}

/// Selects the route, checks its permission and runs its handler under the time limit.
async fn dispatch(shared: Arc<ApiState>, routes: &PathRoutes, mut request: Request<Body>) -> Result<Response, ApiError> {
    let trace = request_trace(&request);
    let params = request
        .extract_parts::<RawPathParams>()
        .await
        .map_err(|rejection| ApiError::bad_request(format!("the path is malformed: {}", rejection.body_text().to_lowercase())))?;
    let mut params: Vec<(String, String)> = params.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

    let route = routes.choose(request.method(), &mut params)?;
    let version = version_of(request.uri().path());
    let _ = trace.route.set(route.path_in(version).unwrap_or(route.path));
    stream::redeem_ticket(&shared.streams, &mut request, shared.deps.store.env.clock.now())?;
    let authorized =
        access::authorize(&shared, &trace, route, &params, (request.method(), request.headers(), request.uri().path())).await?;
    if !authorized.principal.is_anonymous() {
        trace.assign_user(&shared, authorized.principal.name())?;
        if let auth::PrincipalKind::User(_, AuthMethod::Key(id)) = authorized.principal.kind() {
            trace.check_rate(&shared, RateLimitKey::Key(*id))?;
        }
        trace.check_rate(&shared, RateLimitKey::User(authorized.principal.name().clone()))?;
    }

    // Always reject a malformed key, even on routes where a retry would get the same response without one.
    if let Some(key) = request.headers().get(IDEMPOTENCY_KEY) {
        idempotency::parse_key(key)?;
    }
    let options = ListOptions::extract(request.uri_mut(), route)?;
    let wait = watch::parse_long_poll(options.index, options.wait, request.headers())?;
    let limit = wait.map_or(route.timeout, |_| TimeoutClass::Waits).limit(shared.limits.request);
    let ctx = Ctx::new(shared.clone(), trace.clone(), route, authorized, options, params, request);
    let audit = access::audit_context(&trace, &ctx.authorized, route, &ctx.parts);
    let answer: Pin<Box<dyn Future<Output = _> + Send>> = match wait {
        None => (route.handler)(ctx),
        Some(wait) => Box::pin(watch::poll_list(ctx, wait)),
    };
    let handled = tokio::time::timeout(limit, answer);
    let handled = match &audit {
        Some(audit) => audit.scope(handled).await,
        None => handled.await,
    };
    let answer = handled.unwrap_or_else(|_| Err(ApiError::timed_out(limit)));
    if let Some(audit) = &audit {
        access::audit_if_unlogged(&shared, audit, &answer);
    }
    let mut answer = answer?;
    if let Some(successor) = route.successor() {
        let headers = answer.headers_mut();
        headers.insert("deprecation", HeaderValue::from_static(DEPRECATED_SINCE));
        headers.insert("sunset", HeaderValue::from_static(SUNSET));
        let link = HeaderValue::try_from(format!("<{successor}>; rel=\"successor-version\"")).expect("a path fits a header");
        headers.insert("link", link);
    }
    Ok(answer)
}

/// The routes that share one path.
struct PathRoutes {
    /// Each route with its custom verb, such as `scale`.
    routes: Vec<(Option<&'static str>, &'static Route)>,
    /// Whether a custom verb may follow the last parameter. Names never contain a colon.
    has_verbs: bool,
}

impl PathRoutes {
    fn new(path: &str, routes: Vec<&'static Route>) -> Self {
        let routes: Vec<_> = routes.into_iter().map(|route| (split_verb(route.path).1, route)).collect();
        let has_verbs = path.ends_with('}') && routes.iter().any(|(verb, _)| verb.is_some());
        PathRoutes { routes, has_verbs }
    }

    /// Selects the route by method and custom verb, and strips the verb from the last parameter.
    fn choose(&self, method: &Method, params: &mut [(String, String)]) -> Result<&'static Route, ApiError> {
        let verb = params.last_mut().filter(|_| self.has_verbs).and_then(|(_, value)| {
            let at = value.rfind(':')?;
            let verb = value[at + 1..].to_owned();
            value.truncate(at);
            Some(verb)
        });
        let asked = verb.as_deref();
        let candidates = || self.routes.iter().filter(move |(of, _)| *of == asked).map(|(_, route)| *route);
        // HEAD is served by the GET route; the middleware drops the body.
        let wanted = if method == Method::HEAD { &Method::GET } else { method };
        if let Some(route) = candidates().find(|route| route.method == *wanted) {
            return Ok(route);
        }
        let mut allow = candidates().map(|route| route.method.as_str()).collect::<Vec<_>>().join(", ");
        if allow.is_empty() {
            return Err(ApiError::not_found(match asked {
                Some(verb) => format!("there is no action `:{}` here", truncate_path(verb)),
                None => "there is only an action here, no object".into(),
            }));
        }
        if allow.contains("GET") {
            allow.push_str(", HEAD");
        }
        Err(ApiError::method_not_allowed(method, allow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_verb_is_split_from_the_path() {
        assert_eq!(split_verb("/a/{b}:scale"), ("/a/{b}", Some("scale")));
        assert_eq!(split_verb("/a/{b}"), ("/a/{b}", None));
        assert_eq!(split_verb("/healthz"), ("/healthz", None));
    }

    #[test]
    fn verb_and_method_choose_among_the_routes_of_a_path() {
        let path = "/v1/projects/{project}/envs/{env}/workloads/{workload}";
        let routes = PathRoutes::new(path, table().iter().filter(|route| split_verb(route.path).0 == path).collect());
        let choose = |method: Method, last: &str| {
            let mut params = [("workload".to_owned(), last.to_owned())];
            let chosen = routes.choose(&method, &mut params).map(|route| route.path).map_err(|error| error.status.as_u16());
            (chosen, params[0].1.clone())
        };
        assert_eq!(choose(Method::HEAD, "web"), (Ok(path), "web".to_owned()));
        assert_eq!(choose(Method::POST, "web:scale"), (Ok(&*format!("{path}:scale")), "web".to_owned()));
        assert_eq!(choose(Method::GET, "web:scale").0, Err(405));
        assert_eq!(choose(Method::POST, "web:scal").0, Err(404));
    }

    #[test]
    fn route_exists_in_every_version_unless_deprecated() {
        let find = |path: &str| table().iter().find(|route| route.path == path).expect("a route");
        assert_eq!(find("/v1/workloads").path_in(2), Some("/v2/workloads"));
        assert_eq!(find("/healthz").path_in(2), Some("/healthz"));
        assert_eq!(find("/v1/status").path_in(2), None);
        for (ends, successor) in ENDS_WITH_V1 {
            assert!(find(ends).later_paths.is_empty());
            assert!(table().iter().any(|route| route.later_paths.contains(&successor)), "{successor} leads nowhere");
        }
    }

    #[test]
    fn routes_are_unique() {
        let mut seen = std::collections::BTreeSet::new();
        for route in table() {
            assert!(seen.insert((route.path, route.method.as_str())), "{} {} is listed twice", route.method, route.path);
        }
    }

    #[test]
    fn only_health_version_and_login_routes_are_public() {
        let public: Vec<_> = table().iter().filter(|r| r.permission == Permission::Public).map(|r| r.path).collect();
        let ways_in = [
            "/v1/sessions",
            "/v1/tokens",
            "/.well-known/jwks.json",
            "/.well-known/openid-configuration",
            "/v1/login-options",
            "/v1/identity-providers/{provider}:begin",
        ];
        assert_eq!(public, [["/healthz", "/readyz", "/v1/version"].as_slice(), &ways_in].concat());
    }
}
