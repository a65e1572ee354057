//! Repository storage in an S3 or S3-compatible bucket. restic opens it with `restic -r s3:ENDPOINT/BUCKET/PREFIX`.
//!
//! Each upload carries a checksum of its content, so the server stores it completely or not at all.

use std::error::Error;
use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::StreamExt as _;
use md5::{Digest as _, Md5};
use optimus_common::backup::S3Location;
use optimus_common::time::Timestamp;
use optimus_common::wal::is_valid_path;
use reqwest::{Client, Method, RequestBuilder, StatusCode, header};
use rustic_core::Id;
use rusty_s3::actions::{ListObjectsV2, S3Action};
use rusty_s3::{Bucket, Credentials, UrlStyle};
use tokio::runtime::Runtime;

use super::throttle::{Throttle, split_into_chunks};
use super::{Kind, Storage, WalFile, retry_delays};

/// Validity of a presigned URL. Each attempt is signed separately.
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Request timeout, in addition to the transfer time at [`MIN_RATE`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Lowest supported transfer rate in bytes per second. Network backups are impractical below it.
const MIN_RATE: u64 = 64 << 10;
/// Longest `Retry-After` delay that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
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

#[derive(Debug)]
pub struct S3Storage {
    bucket: Bucket,
    credentials: Credentials,
    /// Key prefix, including the trailing slash.
    prefix: String,
    client: Client,
    throttle: Throttle,
    runtime: Runtime,
}

/// A response that is not retried.
struct S3Response {
    status: StatusCode,
    code: String,
    body: Bytes,
}

fn invalid_input(error: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error)
}

/// Formats an error with its causes, as the innermost one is most useful. Omits the URL, which contains the signature.
fn describe_error(error: reqwest::Error) -> String {
    let error = error.without_url();
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(next) = cause {
        text = format!("{text}: {next}");
        cause = next.source();
    }
    text
}

/// Returns the text of an XML element. The elements read here are never nested.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let rest = xml.split_once(&format!("<{name}>")).map_or("", |(_, rest)| rest);
    rest.split_once("</").map_or("", |(text, _)| text)
}

impl S3Storage {
    pub fn new(destination: &S3Location, upload_throttle: Throttle) -> io::Result<Self> {
        let S3Location { endpoint, region, bucket, prefix, key_id, secret } = destination;
        // The `optimus` binary installs the provider, but this crate's tests do not.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let endpoint: reqwest::Url = endpoint.parse().map_err(invalid_input)?;
        Ok(S3Storage {
            bucket: Bucket::new(endpoint, UrlStyle::Path, bucket.clone(), region.clone()).map_err(invalid_input)?,
            credentials: Credentials::new(key_id.reveal(), secret.reveal()),
            prefix: prefix.clone(),
            client: Client::builder()
                .http1_only()
                .connect_timeout(CONNECT_TIMEOUT)
                .build()
                .map_err(|error| invalid_input(describe_error(error)))?,
            throttle: upload_throttle,
            runtime: tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?,
        })
    }

    fn error_message(&self, path: &str, error: impl std::fmt::Display) -> String {
        format!("{}{path}: {error}", self.location())
    }

    /// Sends a request, retrying transient failures.
    fn send(&self, path: &str, size: u64, request: &dyn Fn() -> RequestBuilder) -> io::Result<S3Response> {
        let mut delays = retry_delays();
        loop {
            let timeout = REQUEST_TIMEOUT + Duration::from_secs(size / self.throttle.min_rate(MIN_RATE));
            let result = self.runtime.block_on(async {
                let response = request().timeout(timeout).send().await?;
                let (status, retry_after) = (response.status(), response.headers().get(header::RETRY_AFTER).cloned());
                Ok::<_, reqwest::Error>((status, retry_after, response.bytes().await?))
            });
            let (reason, retry_after) = match result {
                Ok((status, _, body)) if status.is_success() => return Ok(S3Response { status, code: String::new(), body }),
                Ok((status, retry_after, body)) => {
                    let code = element(&String::from_utf8_lossy(&body), "Code").to_owned();
                    let is_transient =
                        status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS || RETRYABLE_CODES.contains(&&*code);
                    if !is_transient {
                        return Ok(S3Response { status, code, body });
                    }
                    let seconds = retry_after.and_then(|retry_after| retry_after.to_str().ok()?.parse().ok()).map(Duration::from_secs);
                    (format!("{status} {code}"), seconds.map(|retry_after| retry_after.min(RETRY_AFTER_MAX)))
                }
                Err(error) => (describe_error(error), None),
            };
            match delays.next() {
                Some(delay) => std::thread::sleep(retry_after.unwrap_or_default().max(delay)),
                None => return Err(io::Error::other(self.error_message(path, reason))),
            }
        }
    }

    /// Like `send`, but treats any status other than success as an error.
    fn send_ok(&self, path: &str, size: u64, request: &dyn Fn() -> RequestBuilder) -> io::Result<S3Response> {
        let response = self.send(path, size, request)?;
        if response.status.is_success() { Ok(response) } else { Err(self.status_error(path, &response)) }
    }

    fn status_error(&self, path: &str, S3Response { status, code, body }: &S3Response) -> io::Error {
        let kind = match *status {
            StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => io::ErrorKind::PermissionDenied,
            _ => io::ErrorKind::Other,
        };
        let text = String::from_utf8_lossy(body);
        let message = element(&text, "Message").chars().take(200).collect::<String>();
        let hint = if kind == io::ErrorKind::PermissionDenied {
            "; check that the access keys are correct and have access to this bucket"
        } else {
            ""
        };
        io::Error::new(kind, self.error_message(path, format!("the server returned {status} {code} {message}{hint}")))
    }

    fn request<'a>(&self, method: Method, action: &impl S3Action<'a>) -> RequestBuilder {
        self.client.request(method, action.sign(SIGNATURE_TTL))
    }

    /// Downloads a file, or a byte range of it, by its path in the repository.
    fn get(&self, path: &str, range: Option<(u64, u64)>) -> io::Result<Bytes> {
        let object = format!("{}{path}", self.prefix);
        let size = range.map_or(0, |(from, to)| to - from);
        let request = || {
            let request = self.request(Method::GET, &self.bucket.get_object(Some(&self.credentials), &object));
            match range {
                Some((from, to)) => request.header(header::RANGE, format!("bytes={from}-{}", to - 1)),
                None => request,
            }
        };
        let response = self.send_ok(path, size, &request)?;
        match range {
            // A server may ignore the range and return the whole file.
            Some((from, to)) if response.status == StatusCode::OK && response.body.len() as u64 >= to => {
                Ok(response.body.slice(from as usize..to as usize))
            }
            Some((from, to)) if response.body.len() as u64 != to - from => {
                Err(io::Error::new(io::ErrorKind::UnexpectedEof, self.error_message(path, "the file is truncated")))
            }
            _ => Ok(response.body),
        }
    }

    /// Uploads a file. With `create_only`, an existing file is not replaced.
    fn put(&self, path: &str, content: &[Bytes], create_only: bool) -> io::Result<()> {
        let object = format!("{}{path}", self.prefix);
        let mut digest = Md5::new();
        content.iter().for_each(|part| digest.update(part));
        let digest = STANDARD.encode(digest.finalize());
        let length: u64 = content.iter().map(|part| part.len() as u64).sum();
        let request = || {
            let mut put = self.bucket.put_object(Some(&self.credentials), &object);
            put.headers_mut().insert("content-md5", digest.as_str());
            let throttle = self.throttle.clone();
            let body = futures_util::stream::iter(split_into_chunks(content)).then(move |chunk| {
                let delay = throttle.reserve(chunk.len());
                async move {
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    Ok::<_, io::Error>(chunk)
                }
            });
            let request = self.request(Method::PUT, &put).header("content-md5", &digest).header(header::CONTENT_LENGTH, length);
            let request = if create_only { request.header(header::IF_NONE_MATCH, "*") } else { request };
            request.body(reqwest::Body::wrap_stream(body))
        };
        let response = self.send(path, length, &request)?;
        match response.status {
            status if status.is_success() => Ok(()),
            // An earlier attempt may have succeeded, with its response lost.
            StatusCode::PRECONDITION_FAILED if self.get(path, None)? == content.concat() => Ok(()),
            StatusCode::PRECONDITION_FAILED => Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                self.error_message(path, "the object already exists with different content"),
            )),
            _ => Err(self.status_error(path, &response)),
        }
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let object = format!("{}{path}", self.prefix);
        let request = || self.request(Method::DELETE, &self.bucket.delete_object(Some(&self.credentials), &object));
        let response = self.send(path, 0, &request)?;
        let gone = response.status.is_success() || response.status == StatusCode::NOT_FOUND;
        if gone { Ok(()) } else { Err(self.status_error(path, &response)) }
    }

    /// Lists the objects that start with `path`, as the rest of the key and the size.
    fn list_prefix(&self, path: &str) -> io::Result<Vec<(String, u64)>> {
        let full_prefix = format!("{}{path}", self.prefix);
        let (mut found, mut next) = (Vec::new(), None::<String>);
        loop {
            let request = || {
                let mut list = self.bucket.list_objects_v2(Some(&self.credentials));
                list.with_prefix(full_prefix.as_str());
                if let Some(next) = &next {
                    list.with_continuation_token(next.as_str());
                }
                self.request(Method::GET, &list)
            };
            let body = self.send_ok(path, 0, &request)?.body;
            let page = std::str::from_utf8(&body).map_err(|error| error.to_string());
            let page = page.and_then(|text| ListObjectsV2::parse_response(text).map_err(|error| error.to_string()));
            let page = page.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, self.error_message(path, error)))?;
            for object in page.contents {
                let Some(rest) = object.key.strip_prefix(&full_prefix) else { continue };
                let size =
                    object.size.ok_or_else(|| io::Error::other(self.error_message(path, "the server's listing has no object sizes")))?;
                found.push((rest.to_owned(), size));
            }
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(found);
            }
        }
    }
}

/// Returns the key of a WAL file. The timestamp is part of it, because buckets do not preserve file times.
fn wal_path(name: &str, file: &WalFile) -> String {
    format!("wal/{name}/{}.{}", file.path, file.at.0)
}

impl Storage for S3Storage {
    fn location(&self) -> String {
        format!("s3://{}/{}", self.bucket.name(), self.prefix)
    }

    /// A bucket has no directories.
    fn create(&self) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        if kind == Kind::Config {
            let found = self.list_prefix(kind.dir())?;
            return Ok(found.into_iter().filter(|(rest, _)| rest.is_empty()).map(|(_, size)| (Id::default(), size)).collect());
        }
        let id = |rest: &str| rest.rsplit('/').next().filter(|name| name.len() == 64).and_then(|name| name.parse().ok());
        let found = self.list_prefix(&format!("{}/", kind.dir()))?;
        Ok(found.into_iter().filter_map(|(rest, size)| Some((id(&rest)?, size))).collect())
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        self.get(&kind.path(id), None)
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        if length == 0 {
            return Ok(Bytes::new());
        }
        self.get(&kind.path(id), Some((offset, offset + length as u64)))
    }

    /// All files but `config` are content-addressed, so overwriting them is harmless.
    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        self.put(&kind.path(id), &content, kind == Kind::Config)
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.delete(&kind.path(id))
    }

    /// An interrupted upload leaves nothing behind.
    fn sweep(&self) -> io::Result<()> {
        Ok(())
    }

    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        let file = |(rest, size): (String, u64)| {
            let (path, at) = rest.rsplit_once('.')?;
            Some(WalFile { at: Timestamp(at.parse().ok()?), path: path.to_owned(), size }).filter(|file| is_valid_path(&file.path))
        };
        let mut found: Vec<WalFile> = self.list_prefix(&format!("wal/{name}/"))?.into_iter().filter_map(file).collect();
        found.sort();
        Ok(found)
    }

    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        // Request a range, so that the timeout scales with the size.
        self.get(&wal_path(name, file), (file.size > 0).then_some((0, file.size)))
    }

    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()> {
        self.put(&wal_path(name, file), &[content], false) // the timestamp in the key implies the same content
    }

    fn remove_wal(&self, name: &str, file: &WalFile) -> io::Result<()> {
        self.delete(&wal_path(name, file))
    }
}
