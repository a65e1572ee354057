//! Sends a request to a replica, and to another one if that is safe.
//!
//! A request that was never sent is always retried. One that may have reached the replica is repeated only if its
//! method is idempotent, it has no body, and the service's retry budget allows it.

use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper_util::rt::TokioIo;
use optimus_common::Name;

use super::abandoned::PendingRequest;
use super::early_response::ReplicaStream;
use super::limits::{self, Limit, RESPONSE_HEAD_MAX};
use super::response::ReplicaBody;
use crate::shared::Shared;
use crate::table::backend::{Backend, Endpoint};
use crate::table::body::{RequestBody, Upload};
use crate::table::breaker::Outcome;
use crate::table::pool::Sender;
use crate::upstream::{self, Attempts};

/// Maximum number of times that a request is repeated after it may have reached a replica.
const REPEATS_MAX: u32 = 2;
/// Interval at which a waiting request checks its timeout and the replica's node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason that no replica answered.
pub struct Failure {
    pub status: StatusCode,
    pub reason: String,
}

/// The failure of one attempt.
enum AttemptError {
    NotSent(Box<Request<RequestBody>>),
    /// The connection broke or the response was invalid.
    Broken,
    HeadersTooLarge,
    NodeLost,
    TimedOut,
}

/// Forwards a request whose headers are final. Its version selects the protocol to the replica. `port` replaces the service's
/// HTTP port.
///
/// `last` is set to each replica that is tried, so the caller knows it even if this future is dropped.
pub async fn forward(
    shared: &Shared,
    mut attempts: Attempts,
    port: Option<&Name>,
    mut request: Request<RequestBody>,
    last: &mut Option<Endpoint>,
) -> Result<Response<ReplicaBody>, Failure> {
    let upload = request.body().upload();
    let is_repeatable = upload.is_none() && request.method().is_idempotent();
    let mut repeats = 0;
    while let Some(lease) = attempts.next(shared).await {
        let endpoint = &lease.0;
        *last = Some(endpoint.clone());
        let backend = Arc::clone(&attempts.backend);
        let fail = |status, reason: &str| {
            Err(Failure {
                status,
                reason: reason.to_owned(),
            })
        };
        let pooled = endpoint.health.pool.lock().of_port(port).take(
            request.version(),
            is_repeatable,
            Instant::now(),
        );
        let is_reused = pooled.is_some();
        let mut sender = match pooled {
            Some(sender) => sender,
            // Boxed, because most requests reuse a connection and should not carry this future's size.
            None => {
                match Box::pin(connect(shared, &backend, endpoint, port, request.version())).await {
                    Ok(sender) => sender,
                    Err(error) => {
                        tracing::debug!(%error, replica = endpoint.replica().map(|replica| &replica.name), "failed to connect");
                        endpoint.report(Outcome::Unreachable);
                        attempts.failed(shared, endpoint);
                        continue;
                    }
                }
            }
        };
        let copy = (is_repeatable && repeats < REPEATS_MAX).then(|| copy_head(&request));
        let error = match exchange(
            shared,
            &backend,
            endpoint,
            &mut sender,
            request,
            upload.as_deref(),
            copy.is_some(),
        )
        .await
        {
            Ok(response) => {
                endpoint.report(if matches!(response.status().as_u16(), 502..=504) {
                    Outcome::Failure
                } else {
                    Outcome::Success
                });
                if let (Sender::Http2(_, last_upload), Some(upload)) = (&mut sender, &upload) {
                    *last_upload = Arc::downgrade(upload);
                }
                let is_success = response.status().is_success();
                return Ok(response.map(|body| ReplicaBody {
                    body,
                    lease,
                    port: port.cloned(),
                    connection: Some(sender),
                    has_ended: false,
                    is_success,
                    upload,
                    revocation: Default::default(),
                }));
            }
            Err(error) => error,
        };
        if let Some(status) = upload.as_ref().and_then(|upload| upload.failure.get()) {
            return match backend.policy.max_body {
                Some(limit) if *status == StatusCode::PAYLOAD_TOO_LARGE => fail(
                    *status,
                    &format!("the request body exceeds ingress.max_body ({limit})"),
                ),
                _ => fail(
                    *status,
                    "the request body is incomplete, or its trailers or chunk extensions exceed 16 KiB",
                ),
            };
        }
        let timeout = backend.policy.timeout;
        request = match error {
            // The replica closed an idle connection, which says nothing about its health.
            AttemptError::NotSent(request) if is_reused => *request,
            AttemptError::NotSent(request) => {
                attempts.failed(shared, endpoint);
                *request
            }
            AttemptError::TimedOut
                if upload
                    .as_ref()
                    .is_some_and(|upload| upload.awaits_client.load(Ordering::Relaxed)) =>
            {
                return fail(
                    StatusCode::REQUEST_TIMEOUT,
                    &format!("the request body stalled for ingress.timeout ({timeout})"),
                );
            }
            AttemptError::TimedOut => {
                endpoint.report(Outcome::Failure);
                return fail(
                    StatusCode::GATEWAY_TIMEOUT,
                    &format!("the service did not respond within ingress.timeout ({timeout})"),
                );
            }
            AttemptError::HeadersTooLarge => {
                // The replica works, and another one would send the same response.
                endpoint.report(Outcome::Success);
                let limit = Limit::ResponseHead;
                return fail(limit.status(), &limit.to_string());
            }
            AttemptError::Broken | AttemptError::NodeLost => {
                endpoint.report(if matches!(error, AttemptError::NodeLost) {
                    Outcome::Unreachable
                } else {
                    Outcome::Failure
                });
                let may_retry =
                    copy.is_some() && backend.activity.records.lock().retries.try_retry();
                let Some(copy) = copy.filter(|_| may_retry) else {
                    return fail(
                        StatusCode::BAD_GATEWAY,
                        "the connection to the service failed",
                    );
                };
                repeats += 1;
                if backend.endpoints.len() > 1 {
                    attempts.failed(shared, endpoint);
                }
                copy
            }
        };
    }
    Err(match last {
        Some(_) => Failure {
            status: StatusCode::BAD_GATEWAY,
            reason: "no replica of the service could be reached".into(),
        },
        None => Failure {
            status: StatusCode::SERVICE_UNAVAILABLE,
            reason: "the service has no ready replica".into(),
        },
    })
}

async fn connect(
    shared: &Shared,
    backend: &Backend,
    endpoint: &Endpoint,
    port: Option<&Name>,
    version: Version,
) -> io::Result<Sender> {
    let stream = upstream::dial_http(shared, backend, endpoint, port).await?;
    let io = TokioIo::new(ReplicaStream::new(stream));
    if version == Version::HTTP_2 {
        let (sender, connection) = limits::http2_client()
            .handshake(io)
            .await
            .map_err(io::Error::other)?;
        tokio::spawn(connection);
        return Ok(Sender::Http2(sender, Weak::new()));
    }
    let (sender, connection) = limits::http1_client()
        .handshake(io)
        .await
        .map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    Ok(Sender::Http1(sender))
}

/// Sends the request and waits for the response headers.
async fn exchange(
    shared: &Shared,
    backend: &Backend,
    endpoint: &Endpoint,
    sender: &mut Sender,
    request: Request<RequestBody>,
    upload: Option<&Upload>,
    can_retry: bool,
) -> Result<Response<Incoming>, AttemptError> {
    // A gRPC server sends its headers with the first message, which may take any time. The client and the server enforce
    // the call's deadline, and a call without one is expected to be quiet.
    let is_grpc = request.version() == Version::HTTP_2;
    let expects_response = !is_grpc || request.headers().contains_key("grpc-timeout");
    let send = async {
        let sent = match sender {
            Sender::Http1(sender) => sender.try_send_request(request).await,
            Sender::Http2(sender, _) => sender.try_send_request(request).await,
        };
        let response = sent.map_err(|mut error: TrySendError<_>| match error.take_message() {
            Some(request) => AttemptError::NotSent(Box::new(request)),
            None if error.error().is_parse_too_large() => AttemptError::HeadersTooLarge,
            None => AttemptError::Broken,
        })?;
        if is_grpc && limits::are_too_large(response.headers(), RESPONSE_HEAD_MAX) {
            return Err(AttemptError::HeadersTooLarge);
        }
        Ok(response)
    };
    let watch = async {
        let timeout = match is_grpc {
            true => Duration::MAX,
            false => backend.policy.timeout.as_duration(),
        };
        let mut since = Instant::now();
        let mut is_reported = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL.min(timeout.saturating_sub(since.elapsed()))).await;
            if upload.is_some_and(|upload| upload.advanced.swap(false, Ordering::Relaxed)) {
                since = Instant::now();
            } else if since.elapsed() >= timeout {
                return AttemptError::TimedOut;
            }
            let remote = endpoint
                .replica()
                .filter(|replica| !shared.is_local(replica.node));
            let node =
                remote.and_then(|replica| shared.table.load().nodes.get(&replica.node).cloned());
            if let Some(node) = node
                && !is_reported
                && !Box::pin(node.is_alive()).await
            {
                if can_retry {
                    return AttemptError::NodeLost;
                }
                // The outage may be brief. Otherwise, the connection's liveness check ends the request.
                endpoint.report(Outcome::Unreachable);
                is_reported = true;
            }
        }
    };
    let mut pending = PendingRequest::new(backend, endpoint, upload, expects_response);
    let result = tokio::select! {
        biased;
        response = pin!(send) => response,
        error = pin!(watch) => Err(error),
    };
    pending.finish();
    result
}

fn copy_head(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    copy
}
