//! The in-process API client of pipelines. Its requests pass the same routes, permission checks, validation and audit
//! logging as a user's requests.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use optimus_common::api::v1::Problem;
use optimus_common::{Name, WorkloadKey};
use optimus_control_plane::store::Store;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tower::ServiceExt as _;

use crate::auth::{Permissions, Principal, Scope};
use crate::request::idempotency::IDEMPOTENCY_KEY;
use crate::request::state::ApiState;
use crate::request::trace::RequestTrace;

/// Maximum size of a response body.
const RESPONSE_MAX: usize = 32 << 20;

/// This server's API, as the pipeline tasks see it.
#[derive(Clone)]
pub(crate) struct LocalApi {
    /// The services of the server, such as `shared.deps.secrets`.
    pub shared: Arc<ApiState>,
    router: Router,
}

impl LocalApi {
    pub fn new(shared: Arc<ApiState>, router: Router) -> Self {
        LocalApi { shared, router }
    }

    pub fn store(&self) -> &Store {
        &self.shared.deps.store
    }

    /// Returns a client that acts as `pipeline:<project>`, with `permissions` in `scopes`. It never has `approve`, and
    /// scopes outside the project are ignored.
    pub fn client(&self, project: &Name, permissions: Permissions, scopes: Vec<Scope>) -> Client {
        Client { api: self.clone(), principal: Principal::pipeline(project, permissions, scopes) }
    }
}

/// A failed API call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CallError {
    pub status: StatusCode,
    /// The problem's detail and its first field errors, for display.
    pub message: String,
    /// Whether the same call may succeed later, for example after an election.
    pub retryable: bool,
}

impl CallError {
    fn internal(cause: impl std::fmt::Display) -> Self {
        CallError { status: StatusCode::INTERNAL_SERVER_ERROR, message: format!("internal API call failed: {cause}"), retryable: false }
    }

    fn from_problem(status: StatusCode, problem: Problem) -> Self {
        /// Maximum number of field errors that a message lists.
        const FIELD_ERRORS_MAX: usize = 3;
        let Problem { title, detail, errors, retryable, .. } = problem;
        // A detail of several lines quotes the project file, and is unreadable as a run's one-line reason.
        let mut message = if detail.contains('\n') && !errors.is_empty() { title } else { detail };
        for error in errors.iter().take(FIELD_ERRORS_MAX) {
            if !message.contains(&error.message) {
                message = format!("{message}; `{}`: {}", error.pointer, error.message);
            }
        }
        CallError { status, message, retryable }
    }

    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }
}

/// Calls the API as the pipeline of one project.
#[derive(Clone)]
pub(crate) struct Client {
    api: LocalApi,
    principal: Principal,
}

impl Client {
    /// Sends a request with a JSON body and parses the response. Use [`serde::de::IgnoredAny`] to discard the response.
    /// Calls with the same idempotency `key` take effect once, and must have the same method, path and body.
    pub async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        key: Option<&str>,
        body: &(impl Serialize + Sync),
    ) -> Result<T, CallError> {
        let body = serde_json::to_vec(body).map_err(CallError::internal)?;
        parse(&self.send(method, path, key, Some(("application/json", body.into()))).await?)
    }

    /// Removes an object. An object that does not exist counts as removed.
    pub async fn delete(&self, path: &str) -> Result<(), CallError> {
        match self.send(Method::DELETE, path, None, None).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends binary data with PUT and parses the response.
    pub async fn put_bytes<T: DeserializeOwned>(&self, path: &str, bytes: Bytes) -> Result<T, CallError> {
        parse(&self.send(Method::PUT, path, None, Some(("application/octet-stream", bytes))).await?)
    }

    async fn send(&self, method: Method, path: &str, key: Option<&str>, body: Option<(&'static str, Bytes)>) -> Result<Bytes, CallError> {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(key) = key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        let request = match body {
            Some((content_type, bytes)) => request.header(CONTENT_TYPE, content_type).body(Body::from(bytes)),
            None => request.body(Body::empty()),
        };
        let mut request = request.map_err(CallError::internal)?;
        let request_id = self.api.store().env.new_id().to_string();
        let trace = RequestTrace::in_process(self.principal.clone(), request_id, request.uri().path());
        request.extensions_mut().insert(Arc::new(trace));
        let Ok(response) = self.api.router.clone().oneshot(request).await;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_MAX).collect().await.map_err(CallError::internal)?.to_bytes();
        if status.is_success() { Ok(body) } else { Err(CallError::from_problem(status, parse(&body)?)) }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, CallError> {
    serde_json::from_slice(body).map_err(CallError::internal)
}

/// Returns the API path of a workload.
pub(crate) fn workload_path(key: &WorkloadKey) -> String {
    format!("/v1/projects/{}/envs/{}/workloads/{}", key.project, key.environment, key.workload)
}

#[cfg(test)]
mod tests {
    use optimus_common::spec::FieldError;

    use super::*;

    #[test]
    fn quoted_project_file_is_replaced_by_its_field_errors() {
        let problem = Problem {
            title: "the project file is not valid".into(),
            detail: "unknown key `replcas`\n8 | replcas = 2".into(),
            errors: vec![FieldError { pointer: "/replcas".into(), message: "unknown key `replcas`".into() }],
            ..Problem::default()
        };
        let error = CallError::from_problem(StatusCode::UNPROCESSABLE_ENTITY, problem);
        assert_eq!(error.message, "the project file is not valid; `/replcas`: unknown key `replcas`");
    }
}
