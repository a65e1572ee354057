//! The request context passed to handlers, with helpers for reading state and building responses.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Query;
use axum::response::Response;
use http::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, StatusCode};
use optimus_common::{Name, Span, Timestamp, WorkloadKey};
use optimus_control_plane::store::Store;
use optimus_core::state::{ObjectRef, State};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::access::{self, Authorized};
use super::preconditions;
use super::route::{Route, version_of};
use super::state::ApiState;
use super::trace::RequestTrace;
use crate::auth::{Permission, Principal, Scope};
use crate::json::to_json;
use crate::listing::options::{self, ListOptions, ListPage};
use crate::listing::paging::PageRequest;
use crate::log_access::LogAccess;
use crate::middleware::concurrency_limit::Permit;
use crate::problem::ApiError;

pub const OPTIMUS_INDEX: HeaderName = HeaderName::from_static("optimus-index");
/// Header on responses to stale reads that gives the age of this server's state: a duration, or `unknown` if the server
/// has not caught up since it started.
pub const OPTIMUS_STALENESS: HeaderName = HeaderName::from_static("optimus-staleness");
pub const OPTIMUS_LEADER: HeaderName = HeaderName::from_static("optimus-leader");

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Reflects every write acknowledged before the request. This is the default and requires a leader.
    #[default]
    Linearizable,
    /// Reads this server's local state, whether or not it is the leader.
    Stale,
}

/// A read's freshness requirements.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Freshness {
    pub consistency: Option<Consistency>,
    pub min_index: Option<u64>,
    pub max_staleness: Option<Span>,
}

/// Maximum time to wait for `min_index`. A linearizable read has the same limit.
pub const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Context of one authorized request.
pub(crate) struct Ctx {
    pub shared: Arc<ApiState>,
    pub trace: Arc<RequestTrace>,
    pub route: &'static Route,
    pub authorized: Authorized,
    /// API version: 1, 2 and so on.
    pub version: u8,
    /// Time at which the request arrived. Views use it as "now", so two renderings of one request differ only if the
    /// state has changed.
    pub received_at: Timestamp,
    /// The hazards that the request [accepts](super::accept).
    pub accepted: optimus_api_types::v1::HazardNames,
    list_options: ListOptions,
    params: Vec<(String, String)>,
    pub parts: Parts,
    /// The mutex is only needed because a body is not `Sync` and a handler's future must be `Send`.
    body: Mutex<Option<Body>>,
    /// The bytes that identify a retry, if the body was replaced.
    original_body: Option<Vec<u8>>,
    /// If set, reads use this state regardless of the requested consistency.
    pinned_state: Option<Arc<State>>,
    /// Age of the state used by a stale read. Unset for other reads.
    staleness: OnceLock<Option<Span>>,
    /// Caches the last argument and result of [`Ctx::can_see`].
    visibility_cache: Mutex<Option<(WorkloadKey, bool)>>,
}

impl Ctx {
    pub fn new(
        shared: Arc<ApiState>,
        trace: Arc<RequestTrace>,
        route: &'static Route,
        authorized: Authorized,
        list_options: ListOptions,
        params: Vec<(String, String)>,
        request: Request<Body>,
    ) -> Self {
        let (parts, body) = request.into_parts();
        let version = version_of(parts.uri.path());
        let received_at = shared.deps.store.env.clock.now();
        Ctx {
            shared,
            trace,
            route,
            authorized,
            version,
            received_at,
            accepted: Default::default(),
            list_options,
            params,
            parts,
            body: Mutex::new(Some(body)),
            original_body: None,
            pinned_state: None,
            staleness: OnceLock::new(),
            visibility_cache: Mutex::default(),
        }
    }

    /// Clones the request without its body. The clone reads from `state` if given, and otherwise with the requested
    /// consistency.
    pub fn clone_with_state(&self, state: Option<Arc<State>>) -> Self {
        Ctx {
            shared: self.shared.clone(),
            trace: self.trace.clone(),
            route: self.route,
            authorized: self.authorized.clone(),
            version: self.version,
            received_at: self.received_at,
            accepted: self.accepted.clone(),
            list_options: self.list_options.clone(),
            params: self.params.clone(),
            parts: self.parts.clone(),
            body: Mutex::default(),
            original_body: None,
            pinned_state: state,
            staleness: OnceLock::new(),
            visibility_cache: Mutex::default(),
        }
    }

    pub fn principal(&self) -> &Principal {
        &self.authorized.principal
    }

    /// Returns the workload text that the response may contain.
    pub fn log_access(&self) -> LogAccess {
        LogAccess::new(self.principal(), self.authorized.scope.as_ref())
    }

    /// Serializes a response body, without the workload text that the principal may not read.
    pub fn render<T: Serialize>(&self, value: &T) -> Result<Vec<u8>, ApiError> {
        let json = self.log_access().encode(value);
        json.map(String::into_bytes).map_err(ApiError::internal)
    }

    /// Returns whether the principal may see a workload. Lists call this for every row.
    pub fn can_see(&self, key: &WorkloadKey) -> bool {
        // Rows of the same environment are usually adjacent.
        let mut last = self.visibility_cache.lock();
        if let Some((cached_key, visible)) = &*last
            && cached_key.project == key.project
            && cached_key.environment == key.environment
        {
            return *visible;
        }
        let visible = self.principal().can_see(&key.project, &key.environment);
        *last = Some((key.clone(), visible));
        visible
    }

    /// Checks a permission in a scope that is named only in the body or the query. A denial is audited.
    pub fn require(&self, permission: Permission, at: &Scope) -> Result<(), ApiError> {
        if self.principal().may(permission, at) {
            return Ok(());
        }
        let error = access::denial_error(self.principal(), permission, at);
        let actor = access::actor(
            &self.trace,
            Some(self.principal()),
            self.route,
            self.parts.uri.path(),
        );
        self.shared
            .audit_buffer
            .record_denial(self.store(), actor, error.to_string());
        Err(error.into())
    }

    pub fn store(&self) -> &Store {
        &self.shared.deps.store
    }

    /// Returns a decoded path parameter. `name` is its name in the route template.
    pub fn param(&self, name: &str) -> Result<&str, ApiError> {
        let found = self.params.iter().find(|(n, _)| n == name);
        found
            .map(|(_, value)| value.as_str())
            .ok_or_else(|| ApiError::internal(format!("the route has no parameter {name}")))
    }

    /// Parses a path parameter as a [`Name`].
    pub fn name(&self, param: &str) -> Result<Name, ApiError> {
        Name::new(self.param(param)?)
            .map_err(|error| ApiError::bad_request(format!("{param}: {error}")))
    }

    /// Returns the workload key from `/v1/projects/{project}/envs/{env}/workloads/{workload}…`.
    pub fn workload_key(&self) -> Result<WorkloadKey, ApiError> {
        Ok(WorkloadKey {
            project: self.name("project")?,
            environment: self.name("env")?,
            workload: self.name("workload")?,
        })
    }

    /// Parses the query parameters. Unknown, duplicate and malformed ones are rejected.
    pub fn query<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        Query::<T>::try_from_uri(&self.parts.uri)
            .map(|Query(query)| query)
            .map_err(|rejection| {
                ApiError::bad_request(format!("query: {}", root_cause(&rejection)))
            })
    }

    /// Takes the body, for use with [`crate::json`]. Later calls return an empty body.
    pub fn take_body(&mut self) -> Body {
        self.body.get_mut().take().unwrap_or_else(Body::empty)
    }

    pub fn set_body(&mut self, body: Body) {
        self.body = Mutex::new(Some(body));
    }

    /// Replaces the body that the handler sees. `original` is still used to recognize a retry of the request.
    pub fn replace_body(&mut self, body: Vec<u8>, original: Vec<u8>) {
        self.set_body(Body::from(body));
        self.original_body = Some(original);
    }

    /// Returns the bytes that identify a retry, if the body was replaced.
    pub fn original_body(&self) -> Option<&[u8]> {
        self.original_body.as_deref()
    }

    /// Returns a state snapshot that meets the freshness requirements.
    pub async fn read(&self, freshness: Freshness) -> Result<Arc<State>, ApiError> {
        if let Some(state) = &self.pinned_state {
            return Ok(state.clone());
        }
        let confirmed = async {
            match freshness.consistency.unwrap_or_default() {
                Consistency::Linearizable => Ok(self.store().read_barrier().await?),
                Consistency::Stale => Ok(()),
            }
        };
        let reached = async {
            match freshness.min_index {
                Some(index) => self.wait_for_index(index).await,
                None => Ok(()),
            }
        };
        tokio::try_join!(confirmed, reached)?;
        if freshness.consistency == Some(Consistency::Stale) {
            let age = self.store().status().leader_age.map(Span::from);
            if let Some(max_age) = freshness
                .max_staleness
                .filter(|max_age| age.is_none_or(|age| age > *max_age))
            {
                let age =
                    age.map_or_else(|| "of unknown age".to_owned(), |age| format!("{age} old"));
                return Err(ApiError::behind(format!(
                    "this server's state is {age}, but the requested maximum staleness is {max_age}"
                )));
            }
            let _ = self.staleness.set(age); // a request normally reads once; with two reads, the first is the older
        }
        Ok(self.store().state())
    }

    /// Waits until this server has applied `index`.
    async fn wait_for_index(&self, index: u64) -> Result<(), ApiError> {
        let mut applied = self.store().applied();
        let reached = applied.wait_for(|at| *at >= index);
        match tokio::time::timeout(CATCH_UP_MAX, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(optimus_control_plane::store::ProposeError::Stopping.into()),
            Err(_) => {
                let at = *self.store().applied().borrow();
                Err(ApiError::behind(format!(
                    "this server is at index {at}, behind the requested index {index}"
                )))
            }
        }
    }

    /// Turns the request into a long poll or stream: releases its in-flight permit and acquires a waiter permit, which
    /// is held until it is dropped.
    pub fn begin_wait(&self) -> Result<Permit, ApiError> {
        let permit = self
            .shared
            .waiters
            .try_acquire_for(self.principal().name())?;
        let _ = self.trace.waited.set(());
        self.trace.release_permit();
        Ok(permit)
    }

    /// Returns the requested page of a list, together with the list options.
    pub fn page_request(
        &self,
        size: Option<u32>,
        token: Option<&str>,
        scope: String,
    ) -> Result<PageRequest, ApiError> {
        PageRequest::new(
            size,
            token,
            scope,
            self.list_options.clone(),
            self.log_access(),
        )
    }

    /// Responds with one page of a list and an ETag of its contents, or with 304 if the client's ETag matches.
    pub fn page(&self, page: &ListPage) -> Result<Response, ApiError> {
        // `PageRequest` has already filtered the items.
        let body = to_json(page)?;
        Ok(self.respond_with_etag(page.index(), etag(options::without_index(&body)), body))
    }

    /// Responds with 200 and a JSON body that was read at `index`.
    pub fn json<T: Serialize>(&self, index: u64, value: &T) -> Result<Response, ApiError> {
        Ok(self.json_bytes(index, self.render(value)?))
    }

    pub fn json_bytes(&self, index: u64, body: Vec<u8>) -> Response {
        let mut response = Response::new(Body::from(body));
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.add_state_headers(&mut response, index);
        response
    }

    /// Responds with one object and its ETag, or with 304 if the client's ETag matches.
    ///
    /// The ETag covers the response bytes as well as the object's revision, because a workload's view includes observed
    /// values (ready replicas) that change without a new revision.
    pub fn object<T: Serialize>(&self, state: &State, value: &T) -> Result<Response, ApiError> {
        self.object_for_row(
            state,
            preconditions::target_row(self, state)?.as_ref(),
            value,
        )
    }

    /// Like [`Ctx::object`], for handlers that already know the object's row.
    pub fn object_for_row<T: Serialize>(
        &self,
        state: &State,
        row: Option<&ObjectRef>,
        value: &T,
    ) -> Result<Response, ApiError> {
        let body = self.render(value)?;
        let tag = preconditions::object_etag(row.and_then(|row| state.etag(row)), &etag(&body));
        Ok(self.respond_with_etag(state.index, tag, body))
    }

    /// Like [`Ctx::object`], for an object that the request has changed. Never responds with 304, because the request's
    /// preconditions referred to the previous version.
    pub fn changed_object<T: Serialize>(
        &self,
        index: u64,
        state: &State,
        value: &T,
    ) -> Result<Response, ApiError> {
        let row = preconditions::target_row(self, state)?;
        let body = self.render(value)?;
        let tag = preconditions::object_etag(row.and_then(|row| state.etag(&row)), &etag(&body));
        Ok(with_tag(self.json_bytes(index, body), tag))
    }

    fn respond_with_etag(&self, index: u64, tag: String, body: Vec<u8>) -> Response {
        let response = if self.matches_if_none_match(&tag) {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            self.add_state_headers(&mut response, index);
            response
        } else {
            self.json_bytes(index, body)
        };
        with_tag(response, tag)
    }

    /// Returns whether `If-None-Match` matches `tag`. Only the content hash is compared, since the content includes the
    /// revision.
    pub fn matches_if_none_match(&self, tag: &str) -> bool {
        let content_hash = |tag: &str| {
            tag.trim()
                .trim_start_matches("W/")
                .trim_matches('"')
                .rsplit('-')
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        self.if_none_match().is_some_and(|tags| {
            tags.split(',')
                .any(|given| given.trim() == "*" || content_hash(given) == content_hash(tag))
        })
    }

    pub fn if_none_match(&self) -> Option<&str> {
        self.parts.headers.get(IF_NONE_MATCH)?.to_str().ok()
    }

    /// Adds the index, leader and staleness headers. Used for every response that was read from the state.
    pub fn add_state_headers(&self, response: &mut Response, index: u64) {
        let headers = response.headers_mut();
        headers.insert(OPTIMUS_INDEX, HeaderValue::from(index));
        if let Some(age) = self.staleness.get() {
            let age = age.map_or_else(|| "unknown".to_owned(), |age| age.to_string());
            headers.insert(
                OPTIMUS_STALENESS,
                HeaderValue::try_from(age).expect("a formatted duration is a valid header value"),
            );
        }
        if let Some(leader) = self.store().leader() {
            headers.insert(OPTIMUS_LEADER, HeaderValue::from(leader));
        }
    }
}

/// Computes a strong ETag from a response body.
pub(crate) fn etag(body: &[u8]) -> String {
    format!("\"{}\"", &blake3::hash(body).to_hex()[..32])
}

fn with_tag(mut response: Response, tag: String) -> Response {
    response.headers_mut().insert(
        ETAG,
        HeaderValue::try_from(tag).expect("a quoted hex string is a valid header value"),
    );
    response
}

/// Returns the innermost error's message, which omits the library's wrapper text.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
