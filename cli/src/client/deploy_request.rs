//! Sends a deploy, and repeats it while a node is pulling an image whose volumes the deploy must know.

use std::time::Instant;

use optimus_api_types::v1::{DeployRequest, DeployResponse};
use optimus_common::reason::code;
use optimus_common::spec::PULL_DURATION_MAX;

use super::{ApiResponse, Session};
use crate::ui::error::Failure;

pub async fn send(
    session: &Session,
    query: &[(&str, String)],
    request: &DeployRequest,
    headline: &str,
) -> Result<ApiResponse<DeployResponse>, Failure> {
    while_pulling(session, || {
        session
            .client
            .post_query("/v1/deploy", query, request, headline)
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
