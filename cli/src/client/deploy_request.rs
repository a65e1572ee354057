//! Sends a deploy, and repeats it while a node is pulling an image whose volumes the deploy must know.

use std::time::Instant;

use optimus_api_types::v1::{DeployRequest, DeployResponse};
use optimus_common::reason::code;
use optimus_common::spec::PULL_DURATION_MAX;
use serde::de::DeserializeOwned;

use super::{ApiResponse, Session};
use crate::ui::error::Failure;

pub async fn send(
    session: &Session,
    query: &[(&str, String)],
    request: &DeployRequest,
    headline: &str,
) -> Result<ApiResponse<DeployResponse>, Failure> {
    while_pulling(session, || {
        post(session, "/v1/deploy", query, request, headline)
    })
    .await
}

/// Repeats a request for as long as the server reports a pull in progress.
pub async fn while_pulling<T, F: Future<Output = Result<T, Failure>>>(
    session: &Session,
    request: impl Fn() -> F,
) -> Result<T, Failure> {
    let started = Instant::now();
    loop {
        match request().await {
            Err(failure)
                if failure.code.as_deref() == Some(code::IMAGE_PENDING.code)
                    && started.elapsed() < PULL_DURATION_MAX.as_duration() =>
            {
                failure
                    .causes
                    .iter()
                    .for_each(|cause| session.terminal.note(cause));
            }
            result => return result,
        }
    }
}

/// Posts a deploy or a plan. An older server records neither volumes nor files, and gets the request without them.
pub async fn post<T: DeserializeOwned>(
    session: &Session,
    path: &str,
    query: &[(&str, String)],
    request: &DeployRequest,
    headline: &str,
) -> Result<ApiResponse<T>, Failure> {
    let mut request = request.clone();
    loop {
        let result = session
            .client
            .post_query(path, query, &request, headline)
            .await;
        let is_unknown = |field: &str| {
            let text = format!("`/{field}` is not a known field");
            result
                .as_ref()
                .is_err_and(|failure| failure.causes.iter().any(|cause| cause.contains(&text)))
        };
        if request.compose.is_some() && is_unknown("compose") {
            request.compose = None;
        } else if request.volume_sources.is_some() && is_unknown("volume_sources") {
            request.volume_sources = None;
        } else {
            return result;
        }
    }
}
