//! Repeats requests from the access log against a release in the sandbox, without cookies or queries.

use std::time::Duration;

use bytes::Bytes;
use http::{StatusCode, header};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use optimus_common::backup::RecordedRequest;
use tokio_util::task::AbortOnDropHandle;

use super::sandbox::Program;
use crate::health::check::connect;

/// The first request may have to wait until a worker has loaded the application.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that is still starting responds with 502 or 503. All paths share these retries.
const RETRIES_MAX: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of requests that may time out before the rest count as failed.
const TIMEOUTS_MAX: u32 = 2;

/// Returns the requests that succeed. None does unless the service listens within `deadline`.
pub async fn successful(
    service: &Program,
    requests: &[RecordedRequest],
    deadline: Duration,
) -> Vec<RecordedRequest> {
    let mut succeeded = Vec::new();
    let Some(port) = service.http_port else {
        return succeeded;
    };
    let pid = service.run.pid();
    if !service
        .wait_until(deadline, || async move {
            connect(port, Some(pid)).await.is_ok()
        })
        .await
    {
        return succeeded;
    }
    let (mut retries, mut timeouts) = (0, 0);
    for request in requests {
        while timeouts < TIMEOUTS_MAX {
            match tokio::time::timeout(REQUEST_TIMEOUT, status(port, pid, request)).await {
                Ok(Some(StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE))
                    if retries < RETRIES_MAX =>
                {
                    retries += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
                Ok(Some(status)) if status.is_success() => succeeded.push(request.clone()),
                Ok(_) => {}
                Err(_) => timeouts += 1,
            }
            break;
        }
    }
    succeeded
}

async fn status(port: u16, pid: u32, request: &RecordedRequest) -> Option<StatusCode> {
    let stream = connect(port, Some(pid)).await.ok()?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .ok()?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    // The scheme keeps a site from redirecting to HTTPS.
    let request = http::Request::get(&request.path)
        .header(header::HOST, &request.host)
        .header(header::ACCEPT, "*/*")
        .header(header::USER_AGENT, "optimus-rehearsal")
        .header("x-forwarded-proto", "https")
        .body(Empty::<Bytes>::new());
    Some(sender.send_request(request.ok()?).await.ok()?.status())
}
