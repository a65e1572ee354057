//! Routes a request to its handler, checks its permission and applies the time limit.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::RawPathParams;
use axum::response::Response;
use axum::{RequestExt, Router};
use http::{HeaderValue, Method, Request};

use super::{error_pages, versions};
use crate::auth::{self, AuthMethod};
use crate::listing::options::ListOptions;
use crate::middleware::compress;
use crate::middleware::rate_limit::RateLimitKey;
use crate::problem::{ApiError, DOCS_PREFIX};
use crate::request::context::Ctx;
use crate::request::idempotency::{self, IDEMPOTENCY_KEY};
use crate::request::route::{Route, TimeoutClass, split_verb, version_of};
use crate::request::state::ApiState;
use crate::request::trace::{RequestTrace, truncate_path};
use crate::request::{access, watch};
use crate::{console, stream};

/// The deprecation date in seconds since 1970, and the earliest date on which v1 may be removed.
const DEPRECATED_SINCE: &str = "@1797465600";
const SUNSET: &str = "Fri, 31 Dec 2027 00:00:00 GMT";

/// Builds the router. Each path has one entry, which selects the route by custom verb and method.
pub(crate) fn router(shared: Arc<ApiState>, console: console::Console) -> Router {
    let mut paths: BTreeMap<&'static str, Vec<&'static Route>> = BTreeMap::new();
    for route in shared.routes {
        for path in route.later_paths.iter().chain([&route.path]) {
            paths.entry(split_verb(path).0).or_default().push(route);
        }
    }
    let mut router = Router::new();
    for (path, routes) in paths {
        let shared = shared.clone();
        let routes = Arc::new(PathRoutes::new(path, routes));
        router = router.route(
            path,
            axum::routing::any(move |request: Request<Body>| {
                let shared = shared.clone();
                let routes = routes.clone();
                async move {
                    let trace = request_trace(&request);
                    match dispatch(shared, &routes, request).await {
                        Ok(response) => response,
                        Err(error) => trace.error_response(error),
                    }
                }
            }),
        );
    }
    let router = router.fallback(async move |request: Request<Body>| {
        let trace = request_trace(&request);
        if let Some(code) = request.uri().path().strip_prefix(DOCS_PREFIX) {
            let _ = trace.route.set("/errors/{code}");
            return error_pages::serve(request.method(), code)
                .unwrap_or_else(|error| trace.error_response(error));
        }
        if let Some(page) = console::try_serve(&console, &request) {
            let _ = trace.route.set("console");
            return page;
        }
        let error = ApiError::not_found(format!(
            "path {} not found",
            truncate_path(request.uri().path())
        ));
        trace.error_response(error.hint("GET /v1/openapi.json lists every path"))
    });
    router.layer(compress::layer())
}

fn request_trace(request: &Request<Body>) -> Arc<RequestTrace> {
    request
        .extensions()
        .get::<Arc<RequestTrace>>()
        .expect("the pipeline puts a trace into every request")
        .clone()
}

/// Selects the route, checks its permission and runs its handler under the time limit.
async fn dispatch(
    shared: Arc<ApiState>,
    routes: &PathRoutes,
    mut request: Request<Body>,
) -> Result<Response, ApiError> {
    let trace = request_trace(&request);
    let params = request
        .extract_parts::<RawPathParams>()
        .await
        .map_err(|rejection| {
            ApiError::bad_request(format!(
                "the path is malformed: {}",
                rejection.body_text().to_lowercase()
            ))
        })?;
    let mut params: Vec<(String, String)> = params
        .iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();

    let route = routes.choose(request.method(), &mut params)?;
    let version = version_of(request.uri().path());
    let _ = trace
        .route
        .set(route.path_in(version).unwrap_or(route.path));
    versions::check_client(route, request.headers())?;
    versions::check_cluster(route, &shared.deps.store).await?;
    stream::redeem_ticket(
        &shared.streams,
        &mut request,
        shared.deps.store.env.clock.now(),
    )?;
    let authorized = access::authorize(
        &shared,
        &trace,
        route,
        &params,
        (request.method(), request.headers(), request.uri().path()),
    )
    .await?;
    let is_authenticated = !authorized.principal.is_anonymous();
    if is_authenticated {
        trace.assign_user(&shared, authorized.principal.name())?;
        if let auth::PrincipalKind::User(_, AuthMethod::Key(id)) = authorized.principal.kind() {
            trace.check_rate(&shared, RateLimitKey::Key(*id))?;
        }
        trace.check_rate(
            &shared,
            RateLimitKey::User(authorized.principal.name().clone()),
        )?;
    }

    // Always reject a malformed key, even on routes where a retry would get the same response without one.
    if let Some(key) = request.headers().get(IDEMPOTENCY_KEY) {
        idempotency::parse_key(key)?;
    }
    let options = ListOptions::extract(
        request.uri_mut(),
        route.timeout == TimeoutClass::Normal,
        || route.item_schema(),
    )?;
    let wait = watch::parse_long_poll(options.index, options.wait, request.headers())?;
    let limit = wait
        .map_or(route.timeout, |_| TimeoutClass::LongPoll)
        .limit(shared.limits.request);
    let ctx = Ctx::new(
        shared.clone(),
        trace.clone(),
        route,
        authorized,
        options,
        params,
        request,
    );
    let audit = access::audit_context(&trace, &ctx.authorized, route, &ctx.parts);
    let log_access = ctx.log_access();
    let response: Pin<Box<dyn Future<Output = _> + Send>> = match wait {
        None if crate::request::accept::is_field_of(route) => Box::pin(async move {
            let mut ctx = ctx;
            crate::request::accept::take(&mut ctx).await?;
            (route.handler)(ctx).await
        }),
        None => (route.handler)(ctx),
        Some(wait) => Box::pin(watch::poll_list(ctx, wait)),
    };
    let handled = tokio::time::timeout(limit, response);
    let handled = match &audit {
        Some(audit) => audit.scope(handled).await,
        None => handled.await,
    };
    let response = handled.unwrap_or_else(|_| Err(ApiError::timed_out(limit)));
    if let Some(audit) = &audit {
        access::audit_if_unlogged(&shared, audit, &response);
    }
    let mut response = response.map_err(|mut error| {
        log_access.filter_message(&mut error.detail);
        if let Some(hint) = &mut error.hint {
            log_access.filter_message(hint);
        }
        error
    })?;
    if is_authenticated && let Some(servers) = server_addresses(&shared) {
        response.headers_mut().insert("optimus-servers", servers);
    }
    if let Some(successor) = route.successor() {
        let headers = response.headers_mut();
        headers.insert("deprecation", HeaderValue::from_static(DEPRECATED_SINCE));
        headers.insert("sunset", HeaderValue::from_static(SUNSET));
        let link = HeaderValue::try_from(format!("<{successor}>; rel=\"successor-version\""))
            .expect("a path is a valid header value");
        headers.insert("link", link);
    }
    Ok(response)
}

/// Lists the API addresses of the servers, so that clients can fail over without a request of their own.
fn server_addresses(shared: &ApiState) -> Option<HeaderValue> {
    let state = shared.deps.store.state();
    let members = state.servers.values().filter(|server| !server.leaving);
    let addresses: Vec<&str> = members.map(|server| server.api.as_str()).collect();
    if addresses.is_empty() {
        return None;
    }
    HeaderValue::try_from(addresses.join(", ")).ok()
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
        let routes: Vec<_> = routes
            .into_iter()
            .map(|route| (split_verb(route.path).1, route))
            .collect();
        let has_verbs = path.ends_with('}') && routes.iter().any(|(verb, _)| verb.is_some());
        PathRoutes { routes, has_verbs }
    }

    /// Selects the route by method and custom verb, and strips the verb from the last parameter.
    fn choose(
        &self,
        method: &Method,
        params: &mut [(String, String)],
    ) -> Result<&'static Route, ApiError> {
        let verb = params
            .last_mut()
            .filter(|_| self.has_verbs)
            .and_then(|(_, value)| {
                let at = value.rfind(':')?;
                let verb = value[at + 1..].to_owned();
                value.truncate(at);
                Some(verb)
            });
        let requested_verb = verb.as_deref();
        let candidates = || {
            self.routes
                .iter()
                .filter(move |(route_verb, _)| *route_verb == requested_verb)
                .map(|(_, route)| *route)
        };
        // HEAD is served by the GET route; the middleware drops the body.
        let route_method = if method == Method::HEAD {
            &Method::GET
        } else {
            method
        };
        if let Some(route) = candidates().find(|route| route.method == *route_method) {
            return Ok(route);
        }
        let mut allow = candidates()
            .map(|route| route.method.as_str())
            .collect::<Vec<_>>()
            .join(", ");
        if allow.is_empty() {
            return Err(ApiError::not_found(match requested_verb {
                Some(verb) => format!("unknown action `:{}` for this path", truncate_path(verb)),
                None => "this path requires an `:action` suffix".into(),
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
    use crate::routes::table;

    #[test]
    fn verb_and_method_choose_among_the_routes_of_a_path() {
        let path = "/v1/projects/{project}/envs/{env}/workloads/{workload}";
        let routes = PathRoutes::new(
            path,
            table()
                .iter()
                .filter(|route| split_verb(route.path).0 == path)
                .collect(),
        );
        let choose = |method: Method, last: &str| {
            let mut params = [("workload".to_owned(), last.to_owned())];
            let chosen = routes
                .choose(&method, &mut params)
                .map(|route| route.path)
                .map_err(|error| error.status.as_u16());
            (chosen, params[0].1.clone())
        };
        assert_eq!(choose(Method::HEAD, "web"), (Ok(path), "web".to_owned()));
        assert_eq!(
            choose(Method::POST, "web:scale"),
            (Ok(&*format!("{path}:scale")), "web".to_owned())
        );
        assert_eq!(choose(Method::GET, "web:scale").0, Err(405));
        assert_eq!(choose(Method::POST, "web:scal").0, Err(404));
    }
}
