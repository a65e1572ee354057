//! Receives and interprets the responses of S3 and S3-compatible servers.

use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use reqwest::{RequestBuilder, StatusCode, header};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use tokio::time::{Instant, timeout, timeout_at};

/// Request timeout, in addition to the transfer time at [`MIN_RATE`].
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Lowest supported transfer rate in bytes per second. Network backups are impractical below it.
pub(super) const MIN_RATE: u64 = 64 << 10;
/// Longest `Retry-After` delay that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// Maximum memory that is reserved for a body on the strength of its `Content-Length`.
const RESERVE_MAX: u64 = 64 << 20;
const TRUNCATED: &str = "<IsTruncated>true</IsTruncated>";
/// Error codes of 4xx responses that are transient.
const RETRYABLE_CODES: [&str; 7] = [
    "RequestTimeout",
    "BadDigest",
    "IncompleteBody",
    "XAmzContentSHA256Mismatch",
    "OperationAborted",
    "ConditionalRequestConflict",
    "SlowDown",
];

pub(super) struct S3Response {
    pub status: StatusCode,
    /// The S3 error code. Empty on success.
    pub code: String,
    pub retry_after: Option<Duration>,
    pub body: Bytes,
}

pub(super) struct Listing {
    pub page: ListObjectsV2Response,
    pub is_truncated: bool,
}

impl S3Response {
    /// Sends a request whose body may take `upload_time`. The timeout of the download grows with the bytes received.
    pub async fn receive(request: RequestBuilder, upload_time: Duration) -> Result<Self, String> {
        let response = timeout(REQUEST_TIMEOUT + upload_time, request.send()).await;
        let mut response = response
            .map_err(|_| "timed out waiting for a response")?
            .map_err(describe_error)?;
        let status = response.status();
        let started = Instant::now();
        let seconds = response
            .headers()
            .get(header::RETRY_AFTER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let retry_after = seconds.map(|seconds| Duration::from_secs(seconds).min(RETRY_AFTER_MAX));
        let mut body =
            Vec::with_capacity(response.content_length().unwrap_or(0).min(RESERVE_MAX) as usize);
        loop {
            let chunk = timeout_at(started + download_timeout(body.len()), response.chunk()).await;
            let chunk = chunk.map_err(|_| {
                format!(
                    "timed out: the download is slower than {} KiB/s",
                    MIN_RATE >> 10
                )
            })?;
            let Some(chunk) = chunk.map_err(describe_error)? else {
                break;
            };
            body.extend_from_slice(&chunk);
        }
        let code = if status.is_success() {
            String::new()
        } else {
            element(&String::from_utf8_lossy(&body), "Code").to_owned()
        };
        Ok(S3Response {
            status,
            code,
            retry_after,
            body: body.into(),
        })
    }

    /// Returns whether the same request may succeed later. A feature that the server does not implement never will.
    pub fn is_transient(&self) -> bool {
        (self.status.is_server_error() && self.status != StatusCode::NOT_IMPLEMENTED)
            || self.status == StatusCode::TOO_MANY_REQUESTS
            || RETRYABLE_CODES.contains(&&*self.code)
    }

    pub fn has_expired_token(&self) -> bool {
        matches!(&*self.code, "ExpiredToken" | "TokenRefreshRequired")
    }
}

/// Returns how long after its start a download may receive more data, once it has `received` bytes.
pub(super) fn download_timeout(received: usize) -> Duration {
    REQUEST_TIMEOUT + Duration::from_secs(received as u64 / MIN_RATE)
}

/// Formats an error with its causes, as the innermost one is most useful. Omits the URL, which contains the signature.
pub(super) fn describe_error(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        text = format!("{text}: {next}");
        cause = next.source();
    }
    text
}

/// Returns the text of an XML element. The elements read here are never nested.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let rest = xml
        .split_once(&format!("<{name}>"))
        .map_or("", |(_, rest)| rest);
    rest.split_once("</").map_or("", |(text, _)| text)
}

/// Parses a page of a listing in any XML namespace. rusty-s3 accepts only Amazon's, and Google Cloud Storage uses another.
pub(super) fn parse_listing(body: &[u8]) -> Result<Listing, String> {
    let text = std::str::from_utf8(body).map_err(|error| error.to_string())?;
    let children = text
        .split_once("<ListBucketResult")
        .and_then(|(_, rest)| rest.split_once('>'));
    let (_, children) = children.ok_or("the server's response is not a bucket listing")?;
    // rusty-s3 rejects a truncated page that has no continuation token.
    let is_truncated = children.contains(TRUNCATED);
    let children = children.replace(TRUNCATED, "");
    let text =
        format!("<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{children}");
    let page = ListObjectsV2::parse_response(&text).map_err(|error| error.to_string())?;
    Ok(Listing { page, is_truncated })
}
