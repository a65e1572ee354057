//! The in-process API client of pipelines. Its requests pass the same routes, permission checks, validation and audit
//! logging as a user's requests.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Request};
use http_body_util::{BodyExt as _, Limited};
use optimus_api_types::environments::PromoteRequest;
use optimus_api_types::v1::{
    Accepting, Artifact, DeployRequest, DeployResponse, DeploymentActionRequest, NeedsResponse,
    ReadFileRequest, ReadFileResponse, RunRequest, RunResponse, SecretRequest,
};
use optimus_common::artifact::Digest;
use optimus_common::env::Env;
use optimus_common::{Name, WorkloadKey};
use optimus_core::state::VolumeKey;
use optimus_pipelines::{Call, CallError, Caller, PipelineApi};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tower::ServiceExt as _;

use crate::auth::Principal;
use crate::request::idempotency::IDEMPOTENCY_KEY;
use crate::request::trace::RequestTrace;

/// Maximum size of a response body.
const RESPONSE_MAX: usize = 32 << 20;

/// Implements [`PipelineApi`] by sending requests to this server's router.
#[derive(Clone)]
pub(crate) struct LocalApi {
    env: Env,
    router: Router,
}

/// The part of a promotion's response that is not in the state.
#[derive(Deserialize)]
struct PromoteWarnings {
    #[serde(default)]
    warnings: Vec<String>,
}

impl PipelineApi for LocalApi {
    fn read_project_file(
        &self,
        caller: Caller,
        request: &ReadFileRequest,
    ) -> Call<ReadFileResponse> {
        parse_body(self.send_json(
            caller,
            Method::POST,
            "/v1/project-files:read".into(),
            request,
        ))
    }

    fn upload_artifact_part(
        &self,
        caller: Caller,
        digest: Digest,
        offset: usize,
        size: usize,
        part: Bytes,
    ) -> Call<Artifact> {
        let path = format!("/v1/artifacts/{digest}?offset={offset}&size={size}");
        parse_body(self.send(
            caller,
            Method::PUT,
            path,
            Some(("application/octet-stream", part)),
        ))
    }

    fn check_needs(&self, caller: Caller, request: &DeployRequest) -> Call<NeedsResponse> {
        parse_body(self.send_json(caller, Method::POST, "/v1/needs:check".into(), request))
    }

    fn deploy(&self, caller: Caller, request: &DeployRequest) -> Call<DeployResponse> {
        parse_body(self.send_json(caller, Method::POST, "/v1/deploy".into(), request))
    }

    fn promote(&self, caller: Caller, to: &Name, request: &PromoteRequest) -> Call<Vec<String>> {
        let path = format!("{}:promote", environment_path(&caller.project, to));
        let call =
            parse_body::<PromoteWarnings>(self.send_json(caller, Method::POST, path, request));
        Box::pin(async move { call.await.map(|response| response.warnings) })
    }

    fn abort_deployment(
        &self,
        caller: Caller,
        workload: &WorkloadKey,
        request: &DeploymentActionRequest,
    ) -> Call<()> {
        discard_body(self.send_json(
            caller,
            Method::POST,
            format!("{}:abort", workload_path(workload)),
            request,
        ))
    }

    fn roll_back(
        &self,
        caller: Caller,
        workload: &WorkloadKey,
        request: &DeploymentActionRequest,
    ) -> Call<()> {
        discard_body(self.send_json(
            caller,
            Method::POST,
            format!("{}:rollback", workload_path(workload)),
            request,
        ))
    }

    fn run_job(&self, caller: Caller, workload: &WorkloadKey) -> Call<u64> {
        let call = parse_body::<RunResponse>(self.send_json(
            caller,
            Method::POST,
            format!("{}:run", workload_path(workload)),
            &RunRequest::default(),
        ));
        Box::pin(async move { call.await.map(|response| response.run.number) })
    }

    fn stop_workload(&self, caller: Caller, workload: &WorkloadKey) -> Call<()> {
        discard_body(self.send_json(
            caller,
            Method::POST,
            format!("{}:stop", workload_path(workload)),
            &serde_json::Map::new(),
        ))
    }

    fn remove_workload(&self, caller: Caller, workload: &WorkloadKey) -> Call<()> {
        self.delete(caller, workload_path(workload))
    }

    fn remove_volume(&self, caller: Caller, volume: &VolumeKey, delete_files: bool) -> Call<()> {
        let environment = environment_path(&volume.project, &volume.environment);
        self.delete(
            caller,
            format!("{environment}/volumes/{}?files={delete_files}", volume.name),
        )
    }

    fn set_secret(
        &self,
        caller: Caller,
        environment: &Name,
        name: &str,
        request: &SecretRequest,
    ) -> Call<()> {
        let path = format!(
            "{}/secrets/{name}",
            environment_path(&caller.project, environment)
        );
        discard_body(self.send_json(caller, Method::PUT, path, request))
    }
}

impl LocalApi {
    pub fn new(env: Env, router: Router) -> Self {
        LocalApi { env, router }
    }

    /// Removes an object. An object that does not exist counts as removed.
    fn delete(&self, caller: Caller, path: String) -> Call<()> {
        let call = self.send(caller, Method::DELETE, path, None);
        Box::pin(async move {
            match call.await {
                Err(error) if !error.is_not_found() => Err(error),
                _ => Ok(()),
            }
        })
    }

    fn send_json(
        &self,
        caller: Caller,
        method: Method,
        path: String,
        body: &impl Serialize,
    ) -> Call<Bytes> {
        let accepting = Accepting {
            body,
            accept: &caller.accepted,
        };
        match serde_json::to_vec(&accepting) {
            Ok(body) => self.send(
                caller,
                method,
                path,
                Some(("application/json", body.into())),
            ),
            Err(error) => Box::pin(std::future::ready(Err(CallError::internal(error)))),
        }
    }

    fn send(
        &self,
        caller: Caller,
        method: Method,
        path: String,
        body: Option<(&'static str, Bytes)>,
    ) -> Call<Bytes> {
        Box::pin(self.clone().dispatch(caller, method, path, body))
    }

    async fn dispatch(
        self,
        caller: Caller,
        method: Method,
        path: String,
        body: Option<(&'static str, Bytes)>,
    ) -> Result<Bytes, CallError> {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(key) = caller.idempotency_key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        let request = match body {
            Some((content_type, bytes)) => request
                .header(CONTENT_TYPE, content_type)
                .body(Body::from(bytes)),
            None => request.body(Body::empty()),
        };
        let mut request = request.map_err(CallError::internal)?;
        let request_id = self.env.new_id().to_string();
        let principal = Principal::pipeline(&caller.project, caller.permissions, caller.scopes);
        let trace = RequestTrace::in_process(principal, request_id, request.uri().path());
        request.extensions_mut().insert(Arc::new(trace));
        let Ok(response) = self.router.oneshot(request).await;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_MAX)
            .collect()
            .await
            .map_err(CallError::internal)?
            .to_bytes();
        if status.is_success() {
            Ok(body)
        } else {
            Err(CallError::from_problem(status, parse(&body)?))
        }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, CallError> {
    serde_json::from_slice(body).map_err(CallError::internal)
}

fn parse_body<T: DeserializeOwned + 'static>(call: Call<Bytes>) -> Call<T> {
    Box::pin(async move { parse(&call.await?) })
}

fn discard_body(call: Call<Bytes>) -> Call<()> {
    Box::pin(async move { call.await.map(drop) })
}

fn environment_path(project: &Name, environment: &Name) -> String {
    format!("/v1/projects/{project}/envs/{environment}")
}

fn workload_path(key: &WorkloadKey) -> String {
    format!(
        "{}/workloads/{}",
        environment_path(&key.project, &key.environment),
        key.workload
    )
}
